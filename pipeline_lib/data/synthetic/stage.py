"""Write a synthetic dataset: H.264 videos, their annotations and a completion marker."""

import io
import struct
import subprocess
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.artifacts.atomic import named_faults, write_bytes
from pipeline_lib.artifacts.layout import SYNTHETIC
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import distribution_versions
from pipeline_lib.artifacts.sealing import file_digest, read_sealed_json, write_sealed_json
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.data.synthetic.videos import HEADER, SUBSETS, Scene, keyframe_rows, render, sample_scene, true_flow
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable, ffmpeg_version
from pipeline_lib.utils.errors import UserError

MARKER = SYNTHETIC
"""Written last, with the digest of every other file. A folder without it is incomplete."""
MODULES = ("pipeline_lib.data.synthetic.stage",)
"""The modules in this stage's fingerprint."""

# One thread and no version strings, so that the bytes depend only on the frames and the encoder.
_ENCODE = (
    *("-an", "-c:v", "libx264", "-preset", "veryfast", "-crf", "18", "-pix_fmt", "yuv420p", "-threads", "1"),
    *("-map_metadata", "-1", "-fflags", "+bitexact", "-flags:v", "+bitexact", "-movflags", "+faststart", "-f", "mp4"),
)


def _turn_display(video: bytes) -> bytes:
    """Set the display matrix of an mp4's only track to a clockwise quarter turn (ISO/IEC 14496-12, 8.3.2)."""
    position = video.index(b"tkhd") + 4
    # Version 0 has 32-bit times, version 1 has 64-bit ones; the matrix follows 16 further bytes.
    matrix = position + 4 + (20 if video[position] == 0 else 32) + 16
    turned = struct.pack(">9i", 0, 0x10000, 0, -0x10000, 0, 0, 0, 0, 0x40000000)
    return video[:matrix] + turned + video[matrix + len(turned) :]


def encode(frames: npt.NDArray[np.uint8], fps: int, rotated: bool, path: Path, executable: str | Path) -> None:
    """Encode a video atomically as an H.264 MP4.

    Args:
        frames: (T, H, W, 3) RGB in display orientation, with even H and W.
        fps: Frame rate.
        rotated: Store the frames rotated, with a display matrix that undoes the rotation.
        path: Output file.
        executable: The ffmpeg to run.
    """
    if rotated:
        frames = np.ascontiguousarray(np.rot90(frames, axes=(1, 2)))
    height, width = frames.shape[1:3]
    temporary = path.with_name(f".{path.name}.encoding")
    path.parent.mkdir(parents=True, exist_ok=True)
    source = ("-f", "rawvideo", "-pix_fmt", "rgb24", "-video_size", f"{width}x{height}")
    command = [str(executable), "-nostdin", "-v", "error", "-y", *source, "-framerate", str(fps)]
    result = subprocess.run(
        [*command, "-i", "pipe:0", *_ENCODE, f"file:{temporary}"],
        input=frames.tobytes(),
        capture_output=True,
        check=False,
    )
    if result.returncode != 0:
        temporary.unlink(missing_ok=True)
        # ffmpeg may have found no room. Then the same bytes find none either, and that error says it better.
        with named_faults(path):
            temporary.write_bytes(frames.tobytes())
        temporary.unlink()
        raise UserError(
            f"{executable} could not encode {path}: {result.stderr.decode(errors='replace').strip()}. The synthetic "
            "dataset needs an ffmpeg with libx264; the one that the package imageio-ffmpeg brings has it. "
            "If the environment variable IMAGEIO_FFMPEG_EXE names another, remove it."
        )
    content = temporary.read_bytes()
    temporary.unlink()
    write_bytes(path, _turn_display(content) if rotated else content)


def write_flow(scene: Scene, path: Path) -> None:
    """Write a scene's true flow as ``.npz``: ``flow`` float32 (T − 1, H, W, 2) in pixels, ``valid`` bool."""
    flow, valid = true_flow(scene)
    buffer = io.BytesIO()
    np.savez_compressed(buffer, flow=flow, valid=valid)
    write_bytes(path, buffer.getvalue())


def video_path(subset: str, index: int) -> str:
    """Return a video's relative path, which does not reveal its class."""
    return f"{subset}/{subset}_{index:06d}.mp4"


def generate(
    name: str, synthetic: SyntheticConfig, output: Path, num_threads: int = 1, flow: bool = False
) -> dict[str, Any]:
    """Generate a synthetic dataset and return the content of ``synthetic.json``.

    Writes ``train/*.mp4`` and ``validation/*.mp4``, then ``train.csv`` and ``validation.csv`` (a relative ``path`` and
    a ``label``; one row per box for multi-object videos), and finally ``synthetic.json`` with all their digests.

    Args:
        name: Dataset name, for messages.
        synthetic: The generator's settings.
        output: Output folder.
        num_threads: Number of videos rendered in parallel. It does not affect the output.
        flow: Also write the ground-truth flow to ``flow/{subset}/*.npz``.
    """
    _check_ours(output)
    executable = ffmpeg_executable()
    sizes = {"train": synthetic.num_train, "validation": synthetic.num_validation}
    lists = {subset: output / f"{subset}.csv" for subset in SUBSETS}
    cv2.setNumThreads(1)

    def make(subset: str, index: int) -> tuple[list[str], dict[str, str]]:
        scene = sample_scene(synthetic, subset, index)
        path = video_path(subset, index)
        encode(render(scene), scene.fps, scene.rotated, output / path, executable)
        digests = {path: file_digest(output / path)}
        if flow:
            flow_path = f"flow/{Path(path).with_suffix('.npz')}"
            write_flow(scene, output / flow_path)
            digests[flow_path] = file_digest(output / flow_path)
        if synthetic.num_objects == 1:
            return [f"{path},{scene.label}"], digests
        return keyframe_rows(
            scene, path, np.random.default_rng([synthetic.seed, SUBSETS.index(subset), index])
        ), digests

    with Stage("generate", MODULES, output / MARKER, lists.values()) as stage:
        if stage.reuse(
            synthetic.model_dump(mode="json") | {"flow": flow},
            {},
            {"ffmpeg": ffmpeg_version()} | distribution_versions(["numpy", "opencv-contrib-python-headless"]),
        ):
            content = read_sealed_json(output / MARKER)
            if all((output / path).is_file() for path in content["files"]):
                return content
        for stale in (output / MARKER, *lists.values()):
            stale.unlink(missing_ok=True)
        digests: dict[str, str] = {}
        rows = {subset: ["path,label" if synthetic.num_objects == 1 else HEADER] for subset in SUBSETS}
        jobs = [(subset, index) for subset in SUBSETS for index in range(sizes[subset])]
        pool = ThreadPoolExecutor(num_threads)
        try:
            with Progress(f"generate {name}", len(jobs), "videos") as progress:
                for (subset, _), (listed, made) in zip(jobs, pool.map(make, *zip(*jobs, strict=True)), strict=True):
                    rows[subset] += listed
                    digests |= made
                    progress.advance()
        finally:
            # Otherwise an error or an interrupt would wait for every video that is still queued.
            pool.shutdown(cancel_futures=True)
        _remove_other_files(output, digests)
        for subset, listing in lists.items():
            write_bytes(listing, ("\n".join(rows[subset]) + "\n").encode())
            digests[listing.name] = file_digest(listing)
        marker = {"provenance": stage.record, "files": dict(sorted(digests.items()))}
        write_sealed_json(output / MARKER, marker)
        stage.finish({"videos": len(jobs)}, [output / path for path in digests])
    return marker


def _check_ours(output: Path) -> None:
    """Raise ``UserError`` if the folder has videos or CSV files that we did not generate and would delete."""
    if any((output / name).exists() for name in (MARKER, f".{MARKER}.lock")):
        return
    names = (*SUBSETS, *(f"{subset}.csv" for subset in SUBSETS), "flow")
    taken = [name for name in names if (output / name).exists()]
    if taken:
        raise UserError(
            f"{output} holds {', '.join(taken)}, which were not generated and would be lost. Name another folder."
        )


def _remove_other_files(output: Path, digests: Mapping[str, str]) -> None:
    """Delete videos and flow of an earlier, larger or interrupted run."""
    for folder in (*SUBSETS, "flow"):
        for path in sorted((output / folder).rglob("*")):
            if path.is_file() and path.relative_to(output).as_posix() not in digests:
                path.unlink()

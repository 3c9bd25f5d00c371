"""Write a synthetic dataset: H.264 videos, their annotations and a completion marker."""

import struct
from concurrent.futures import ThreadPoolExecutor
from itertools import starmap
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.artifacts.atomic import atomic_path, write_bytes
from pipeline_lib.artifacts.checksums import file_digest, read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import SYNTHETIC
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic import dead_leaves
from pipeline_lib.synthetic.videos import HEADER, SUBSETS, keyframe_rows, render, sample_scene
from pipeline_lib.utils.errors import UserError

MODULES = ("pipeline_lib.synthetic.stage",)
"""The modules in this stage's fingerprint."""

# One thread and no version strings, so that the bytes depend only on the frames and the encoder.
# With its macroblock tree, x264 does not give the same bytes when one process encodes several small videos.
_ENCODER_OPTIONS = {"preset": "veryfast", "threads": "1", "mbtree": "0", "flags": "+bitexact"}
_CONTAINER_OPTIONS = {"fflags": "+bitexact", "movflags": "+faststart"}


def _turn_display(video: bytes) -> bytes:
    """Set the display matrix of an mp4's only track to a clockwise quarter turn (ISO/IEC 14496-12, 8.3.2)."""
    position = video.index(b"tkhd") + 4
    # Version 0 has 32-bit times, version 1 has 64-bit ones; the matrix follows 16 further bytes.
    matrix = position + 4 + (20 if video[position] == 0 else 32) + 16
    turned = struct.pack(">9i", 0, 0x10000, 0, -0x10000, 0, 0, 0, 0, 0x40000000)
    return video[:matrix] + turned + video[matrix + len(turned) :]


def encode(frames: npt.NDArray[np.uint8], fps: int, rotated: bool, path: Path, crf: int = 18) -> None:
    """Write an H.264 MP4 atomically.

    Args:
        frames: uint8 (T, H, W, 3) RGB with even H and W.
        fps: The frame rate.
        rotated: Whether to store the frames rotated, with a display matrix that undoes the rotation.
        path: The file to write.
        crf: x264's constant rate factor. Lower is better.
    """
    if rotated:
        frames = np.rot90(frames, axes=(1, 2))
    height, width = frames.shape[1:3]

    with atomic_path(path) as temporary:
        # Starting ffmpeg would take several times as long as encoding so small a video.
        with av.open(f"file:{temporary}", "w", "mp4", container_options=_CONTAINER_OPTIONS) as container:
            options = _ENCODER_OPTIONS | {"crf": str(crf)}
            stream = container.add_stream("libx264", fps, options, width=width, height=height)
            for frame in frames:
                container.mux(stream.encode(av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), "rgb24")))
            container.mux(stream.encode())
        if rotated:
            temporary.write_bytes(_turn_display(temporary.read_bytes()))


def video_path(subset: str, index: int) -> str:
    """Return a video's relative path, which does not reveal its class."""
    return f"{subset}/{subset}_{index:06d}.mp4"


def generate(name: str, synthetic: SyntheticConfig, output: Path, num_threads: int = 1) -> dict[str, Any]:
    """Generate a synthetic dataset and return the content of ``synthetic.json``. Threads do not affect the bytes.

    Writes ``train/*.mp4`` and ``validation/*.mp4``, then ``train.csv`` and ``validation.csv`` (a relative ``path`` and
    a ``label``; one row per box for multi-object videos), and finally ``synthetic.json`` with all their digests.

    Args:
        name: The dataset's name, shown with the progress.
        synthetic: Its family, size and seed.
        output: The folder to write into. Videos of an earlier run are replaced.
        num_threads: Number of videos rendered at once.
    """
    _check_overwrite(output)
    sizes = {"train": synthetic.num_train, "validation": synthetic.num_validation}
    lists = {subset: output / f"{subset}.csv" for subset in SUBSETS}
    cv2.setNumThreads(1)

    def make(subset: str, index: int) -> list[str]:
        path = video_path(subset, index)
        generator = np.random.default_rng([synthetic.seed, SUBSETS.index(subset), index])
        if synthetic.family == "dead_leaves":
            camera_moves = index % 2 == 1
            gray = dead_leaves.render_dead_leaves(generator, synthetic.num_frames, synthetic.short_side, camera_moves)
            # Nearly lossless, because compression artifacts would show in the flow.
            encode(gray[..., None].repeat(3, axis=3), dead_leaves.FPS, False, output / path, crf=4)
            return [f"{path},{'moving_camera' if camera_moves else 'still_camera'}"]
        scene = sample_scene(synthetic, subset, index)
        encode(render(scene), scene.fps, scene.rotated, output / path)
        if synthetic.num_objects == 1:
            return [f"{path},{scene.label}"]
        return keyframe_rows(scene, path, generator)

    with Stage("generate", MODULES, output / SYNTHETIC, lists.values()) as stage:
        versions = distribution_versions(["av", "numpy", "opencv-contrib-python-headless"])
        if stage.reuse(synthetic.model_dump(mode="json"), {}, versions):
            content = read_checked_json(output / SYNTHETIC)
            if all((output / path).is_file() for path in content["files"]):
                return content

        for stale in (output / SYNTHETIC, *lists.values()):
            stale.unlink(missing_ok=True)
        rows = {subset: ["path,label" if synthetic.num_objects == 1 else HEADER] for subset in SUBSETS}
        jobs = [(subset, index) for subset in SUBSETS for index in range(sizes[subset])]
        with ThreadPoolExecutor(num_threads) as pool, Progress(f"generate {name}", len(jobs), "videos") as progress:
            # On an error or an interrupt, the iterator cancels the videos that are still queued.
            for (subset, _), video_rows in zip(jobs, pool.map(make, *zip(*jobs, strict=True)), strict=True):
                rows[subset] += video_rows
                progress.advance()

        digests = {path: file_digest(output / path) for path in starmap(video_path, jobs)}
        # Delete the videos of an earlier, larger or interrupted run.
        for subset in SUBSETS:
            for file in (output / subset).rglob("*"):
                if file.is_file() and file.relative_to(output).as_posix() not in digests:
                    file.unlink()

        for subset, listing in lists.items():
            write_bytes(listing, ("\n".join(rows[subset]) + "\n").encode())
            digests[listing.name] = file_digest(listing)
        marker = {"provenance": stage.record, "files": digests}
        write_checked_json(output / SYNTHETIC, marker)
        stage.finish({"videos": len(jobs)}, [output / path for path in digests])
    return marker


def _check_overwrite(output: Path) -> None:
    """Raise ``UserError`` if the folder has videos or CSV files that we did not generate and would delete."""
    if any((output / name).exists() for name in (SYNTHETIC, f".{SYNTHETIC}.lock")):
        return
    names = (*SUBSETS, *(f"{subset}.csv" for subset in SUBSETS))
    existing = [name for name in names if (output / name).exists()]
    if existing:
        raise UserError(
            f"{output} holds {', '.join(existing)}, which were not generated and would be lost. Name another folder."
        )

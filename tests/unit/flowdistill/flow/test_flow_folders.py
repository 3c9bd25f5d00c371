"""Compare `flowdistill flow` with denseflow's conventions, OpenCV's decoder and flow, and the workflow's readers."""

import csv
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path

import cv2
import numpy as np
import psutil
import pytest
import torch
from desktop import wait_until
from hypothesis import given, settings
from hypothesis import strategies as st
from rawframes import denseflow_bytes
from small_fit import write_video

from flowdistill.__main__ import main
from flowdistill.flow import files
from flowdistill.flow.estimators import CpuEstimator
from flowdistill.flow.files import FileFormat
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import DatasetConfig, FrameFormat, Motion
from pipeline_lib.config.job_specs import FramesSpec, ManifestSpec, MotionSpec
from pipeline_lib.datasets.custom import read_rawframes
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.motion.extract import extract_motion
from pipeline_lib.motion.precomputed import pack_motion
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.motion.self_test import SHIFT, moving_texture
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.flow_folders import read_records
from pipeline_lib.video.shards import Shard

CHEAP = ("--method", "frame_difference")


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def flow(*words: str | Path) -> int:
    return main(["flow", *map(str, words), "--cores", "2"])


def texture_video(path: str | Path, num_frames: int = 6) -> Path:
    """Write a texture that moves by ``SHIFT`` pixels to the right."""
    return write_video(Path(path), moving_texture(num_frames, 48, 64))


def noise_video(path: str | Path, num_frames: int = 4, seed: int = 0) -> Path:
    return write_video(Path(path), np.random.default_rng(seed).integers(0, 256, (num_frames, 16, 16, 3), np.uint8))


def contents(root: str | Path) -> dict[str, bytes]:
    """Read every file of an output folder, including unfinished ones, except for its bookkeeping."""
    paths = (path for path in Path(root).rglob("*") if path.is_file() and ".flowdistill" not in str(path))
    return {path.relative_to(root).as_posix(): path.read_bytes() for path in paths}


def reported(report: str, root: str = "out") -> set[str]:
    """Return the stems of the videos in one of the reports."""
    path = Path(root, ".flowdistill", f"{report}.csv")
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return {Path(row["video"]).stem for row in csv.DictReader(lines)}


def ffmpeg(*words: str | Path) -> None:
    subprocess.run([ffmpeg_executable(), "-nostdin", "-v", "error", "-y", *words], check=True)


def opencv_frames(video: Path) -> list[np.ndarray]:
    capture = cv2.VideoCapture(str(video))
    frames = []
    while (frame := capture.read()[1]) is not None:
        frames.append(frame)
    return frames


def read_like_mmaction2(folder: Path, index: int, template: str = "flow_{}_{:05d}.jpg") -> np.ndarray:
    """Read (H, W, 2) bytes as ``RawFrameDecode`` does for the modality ``Flow``."""
    return np.dstack([cv2.imread(str(folder / template.format(axis, index)), cv2.IMREAD_GRAYSCALE) for axis in "xy"])


@given(st.floats(-100, 100, width=32), st.sampled_from([1, 15, 20, 32]))
def test_quantization_matches_denseflow(value: float, bound: int) -> None:
    # Python's round, like cvRound, rounds ties to even.
    expected = 255 if value > bound else 0 if value < -bound else round(255 * (value + bound) / (2 * bound))
    assert FileFormat(("u", "v"), 1, bound).convert(torch.tensor(value)).item() == expected


def test_nested_videos_get_the_denseflow_layout_and_opencv_flow() -> None:
    # The pairs span several chunks, and the motion changes from one pair to the next.
    frames = moving_texture(40, 48, 64)[np.cumsum([0, 1, 2] * 7)]
    video = write_video(Path("videos/train/jump/a.b.mp4"), frames)
    assert flow("videos", "-o", "out", "--method", "farneback", "--frames") == 0

    folder = Path("out/train/jump/a.b")
    names = [f"img_{t:05d}.jpg" for t in range(21)] + [f"flow_{axis}_{t:05d}.jpg" for axis in "xy" for t in range(20)]
    assert sorted(contents("out")) == sorted(f"train/jump/a.b/{name}" for name in names)
    frames = opencv_frames(video)
    gray = [cv2.cvtColor(frame, cv2.COLOR_BGR2GRAY) for frame in frames]
    for t in range(20):
        field = cv2.calcOpticalFlowFarneback(gray[t], gray[t + 1], None, 0.5**0.5, 5, 10, 2, 7, 1.5, 256)
        assert np.abs(read_like_mmaction2(folder, t) - denseflow_bytes(field).astype(float)).mean() < 0.5
        # The two decoders interpolate the chroma of this colorful texture differently.
        image = cv2.imread(str(folder / f"img_{t:05d}.jpg"))
        assert cv2.absdiff(image, frames[t]).mean() < 10
        assert cv2.absdiff(cv2.cvtColor(image, cv2.COLOR_BGR2GRAY), gray[t]).mean() < 3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "template", "numbers", "pixels"),
    [
        ("--frame-offset 2", "flow_{}_p2_{:05d}.jpg", range(4), 2 * SHIFT),
        ("--frame-offset -2", "flow_{}_m2_{:05d}.jpg", range(2, 6), -2 * SHIFT),
        ("--frame-offset -1", "flow_{}_m1_{:05d}.jpg", range(1, 6), -SHIFT),
        ("--start-index 1 --method dis", "flow_{}_{:05d}.jpg", range(1, 6), SHIFT),
        ("--size 128x48", "flow_{}_{:05d}.jpg", range(5), 2 * SHIFT),
        ("--short-side 24", "flow_{}_{:05d}.jpg", range(5), SHIFT / 2),
        ("--fps 7.5", "flow_{}_{:05d}.jpg", range(2), 2 * SHIFT),
    ],
)
def test_names_and_values_follow_the_options(options: str, template: str, numbers: range, pixels: float) -> None:
    assert flow(texture_video("a.mp4"), "-o", "out", "--bound", "8", *options.split()) == 0
    assert sorted(contents("out/a")) == [template.format(axis, number) for axis in "xy" for number in numbers]
    for number in numbers:
        motion = read_like_mmaction2(Path("out/a"), number, template) / 255 * 16 - 8
        assert np.median(motion, axis=(0, 1)) == pytest.approx([pixels, 0], abs=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["tvl1", pytest.param("raft", marks=pytest.mark.media), "flow_edges"])
def test_arrays_hold_the_unquantized_motion(method: str, weights: Path) -> None:
    parameters = {
        "tvl1": "{}",
        "raft": f'{{"model": "small", "iterations": 6, "weights": "{weights / "raft-small.pth"}"}}',
        "flow_edges": '{"source": "dis"}',
    }
    video = write_video(Path("a.mp4"), moving_texture(3, 128, 130))
    assert flow(video, "-o", "out", "--format", "npy", "--method", method, "--parameters", parameters[method]) == 0
    (file,) = Path("out/a").glob("[!.]*")
    motion = np.load(file, mmap_mode="r")
    expected = [0] if method == "flow_edges" else [SHIFT, 0]
    assert motion.dtype == np.float32 and motion.shape == (2, len(expected), 128, 130)
    assert np.median(motion, axis=(0, 2, 3)) == pytest.approx(expected, abs=0.3)
    assert len(np.unique(motion)) > 256


def test_bad_videos_are_reported_and_do_not_stop_the_others() -> None:
    noise_video("videos/good.mp4")
    noise_video("videos/still.mp4", num_frames=1)
    whole = noise_video("videos/cut.mkv", num_frames=30).read_bytes()
    Path("videos/cut.mkv").write_bytes(whole[: len(whole) // 2])
    Path("videos/page.mp4").write_text("<html>")
    assert flow("videos", "-o", "out", *CHEAP) == 1
    assert sorted(path.name for path in Path("out").iterdir()) == [".flowdistill", "good"]
    with open("out/.flowdistill/failed.csv", encoding="utf-8") as file:
        problems = {Path(row["video"]).stem: row["problem"].partition(":")[0] for row in csv.DictReader(file)}
    assert problems == {"still": "too short", "cut": "truncated", "page": "not a video"}

    assert flow("videos/cut.mkv", "-o", "out", *CHEAP, "--on-decode-error", "keep") == 0
    assert 5 < len(contents("out/cut")) < 20
    # Another list of videos leaves the other rows alone.
    assert reported("failed") == {"still", "page"} and reported("adjusted") == {"cut"}


@pytest.mark.slow
def test_videos_with_the_same_name_never_share_a_folder() -> None:
    for seed, name in enumerate(["x/a.mp4", "x/a.mkv", "x/b.mp4", "x/b/a.mp4", "y/b.mp4"]):
        noise_video(f"videos/{name}", 3 + seed)
    assert flow("videos", "-o", "out", *CHEAP) == 0
    lengths = {name: len(contents(f"out/{name}")) for name in ["x/a.mp4", "x/a.mkv", "x/b.mp4", "x/b/a", "y/b"]}
    assert list(lengths.values()) == [2, 3, 4, 5, 6]

    # A new video does not take the name of a finished one.
    noise_video("videos/y/b.mkv", 9)
    assert flow("videos", "-o", "out", *CHEAP) == 0
    assert {path.name: len(contents(path)) for path in Path("out/y").iterdir()} == {"b": 6, "b.mkv": 8}

    assert flow("videos/x/b.mp4", "videos/y/b.mp4", "-o", "flat", *CHEAP) == 2
    assert flow("videos/x/b.mp4", "-o", "flat", *CHEAP) == 0
    assert flow("videos/y/b.mp4", "-o", "flat", *CHEAP) == 2 and len(contents("flat")) == 4
    assert flow("videos/*/b.mp4", "-o", "classes", "--class-folder", *CHEAP) == 0
    assert [len(contents(f"classes/{name}/b")) for name in "xy"] == [4, 6]


@pytest.mark.slow
def test_nothing_is_replaced_without_the_overwrite_flag() -> None:
    noise_video("videos/a.mp4")
    assert flow("videos", "-o", "out", *CHEAP, "--frames") == 0
    before = contents("out")
    assert flow("videos", "-o", "out", *CHEAP, "--bound", "9") == 2
    assert flow(noise_video("b.mp4"), "-o", "out", *CHEAP, "--bound", "9") == 2
    noise_video("videos/a.mp4", seed=1)
    assert flow("videos", "-o", "out", *CHEAP) == 2
    assert contents("out") == before

    # The frames of the old video would not match, and are never deleted without being written again.
    assert flow("videos", "-o", "out", *CHEAP, "--overwrite") == 2
    Path("out/a/notes.txt").write_text("mine")
    assert flow("videos", "-o", "out", *CHEAP, "--frames") == flow("videos", "-o", "fresh", *CHEAP, "--frames") == 0
    assert contents("out") == contents("fresh") | {"a/notes.txt": b"mine"}

    # Without the record, the files could be anybody's.
    Path("out/a/.flowdistill.json").unlink()
    assert flow("videos", "-o", "out", *CHEAP, "--frames", "--overwrite") == 2


def test_motion_is_added_to_existing_frames_which_stay_as_they_are() -> None:
    video = noise_video("videos/jump/a.mp4")
    Path("out/jump/a").mkdir(parents=True)
    ffmpeg("-i", video, "out/jump/a/img_%05d.jpg")
    frames = contents("out")

    Path("list.txt").write_text("out/jump/a\n")
    assert flow("list.txt", "-o", "out", *CHEAP) == 0
    assert flow("videos", "-o", "out", *CHEAP, "--frame-offset", "2", "--frames") == 0
    assert reported("adjusted") == {"a"}
    added = [f"difference_{t:05d}.jpg" for t in range(3)] + [f"difference_p2_{t:05d}.jpg" for t in range(2)]
    assert contents("out").keys() - frames.keys() == {f"jump/a/{name}" for name in added}
    assert contents("out").items() > frames.items()


@pytest.mark.slow
def test_outputs_that_share_a_folder_always_show_the_same_frames() -> None:
    noise_video("videos/a.mp4", 12)
    assert flow("videos", "-o", "out", *CHEAP, "--frames") == flow("out", "-o", "out", *CHEAP, "--format", "npy") == 0
    before = contents("out")
    slower = ("videos", "-o", "out", *CHEAP, "--frame-offset", "2", "--fps", "5")
    assert flow(*slower) == flow(*slower, "--overwrite") == flow(*slower, "--frames") == 2
    assert contents("out") == before
    assert flow(*slower, "--frames", "--overwrite") == flow(*slower, "--frames", "-o", "fresh") == 0
    assert contents("out") == contents("fresh")

    # Frames that somebody has extracted again are theirs, although they have our names.
    ffmpeg("-i", "videos/a.mp4", "-start_number", "0", "out/a/img_%05d.jpg")
    before = contents("out")
    assert flow(*slower, "--frames", "--overwrite", "--bound", "9") == 1
    assert contents("out") == before


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rate", "filters", "is_named"),
    [
        ("30", "null", False),
        ("50", "null", False),
        ("24", "null", True),
        ("7", "null", True),
        ("30", "select='lt(t,2)+not(mod(n,2))'", True),
        ("60", "select='lt(t,1)+gte(t,2)'", True),
    ],
)
def test_the_frame_rate_is_the_one_that_was_asked_for(rate: str, filters: str, is_named: bool) -> None:
    # The gray level tells the time.
    source = f"color=s=32x32:r={rate}:d=4,geq=lum=16+50*T:cb=128:cr=128"
    ffmpeg("-f", "lavfi", "-i", source, "-vf", filters, "-fps_mode", "vfr", "-qp", "0", "a.mp4")
    assert flow("a.mp4", "-o", "out", *CHEAP, "--frames", "--fps", "30") == 0

    levels = np.array([cv2.imread(str(path)).mean() for path in sorted(Path("out/a").glob("img_*"))])
    errors = levels * 219 / 255 / 50 - np.arange(len(levels)) / 30
    assert len(levels) == pytest.approx(120, abs=1)
    assert np.abs(errors[np.r_[:29, 61:119]]).max() < 0.04 + 1 / min(int(rate), 15)
    assert reported("adjusted") == ({"a"} if is_named else set())


@pytest.mark.slow
def test_frames_have_the_size_that_opencv_reads_or_the_video_is_named() -> None:
    Path("videos").mkdir()
    source = ("-f", "lavfi", "-i", "testsrc2=s=64x48:r=10:d=0.4")
    ffmpeg(*source, "-vf", "setsar=4/3", "videos/anamorphic.mp4")
    ffmpeg(*source, "-vf", "setfield=tff", "-flags", "+ildct+ilme", "videos/interlaced.mp4")
    ffmpeg("-display_rotation", "90", "-i", "videos/anamorphic.mp4", "-c", "copy", "videos/rotated.mp4")
    assert flow("videos", "-o", "out", *CHEAP) == 0
    for video in Path("videos").iterdir():
        assert cv2.imread(f"out/{video.stem}/difference_00000.jpg").shape == opencv_frames(video)[0].shape
    assert reported("adjusted") == {"interlaced"}


@pytest.mark.slow
def test_finished_motion_is_not_computed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    noise_video("videos/a.mp4")
    assert flow("videos", "-o", "expected", *CHEAP, "--frames") == flow("videos", "-o", "out", *CHEAP) == 0
    monkeypatch.setattr(CpuEstimator, "__call__", None)
    shutil.copytree("videos", "moved")
    Path("out").rename("moved out")
    assert flow("moved", "-o", "moved out", *CHEAP) == flow("moved", "-o", "moved out", *CHEAP, "--frames") == 0
    assert contents("moved out") == contents("expected")


class Interruption(Exception):  # noqa: N818
    pass


STEPS = st.one_of(
    st.tuples(st.just("replace"), st.integers(2, 30)),
    st.tuples(st.just("interrupt"), st.integers(0, 4)),
    st.tuples(st.just("interrupt publishing"), st.integers(0, 70)),
    st.tuples(st.just("options"), st.sampled_from(["--format npy", "--frame-offset -1", "--bound 99", "--fps 20"])),
    st.tuples(st.just("delete"), st.integers(0, 99)),
    st.tuples(st.just("run"), st.just(0)),
)


@pytest.mark.slow
@settings(max_examples=25)
@given(st.lists(STEPS, min_size=2, max_size=6))
def test_any_sequence_of_edits_and_interruptions_ends_like_a_fresh_run(steps: list[tuple[str, int | str]]) -> None:
    root = Path(tempfile.mkdtemp(dir="."))
    noise_video(root / "videos/c/a.mp4", 30)
    noise_video(root / "videos/c/b.mp4", 12)
    options = ""
    (root / "out/c/a").mkdir(parents=True)
    (root / "out/c/a/notes.txt").write_text("mine")

    def run(output: str) -> int:
        return flow(root / "videos", "-o", root / output, *CHEAP, "--frames", "--overwrite", *options.split())

    for step, value in steps:
        if step == "replace":
            noise_video(root / "videos/c/a.mp4", value, seed=value)
        elif step == "options":
            options = value
        elif step == "delete" and (paths := sorted(root.glob("out/c/[ab]/[di]*"))):
            paths[value % len(paths)].unlink()
        elif step == "run":
            assert run("out") == 0
        elif step.startswith("interrupt"):
            target = (CpuEstimator, "__call__") if step == "interrupt" else (files, "replace_file")
            with pytest.MonkeyPatch.context() as patch, suppress(Interruption):
                patch.setattr(*target, interrupted_after(value, getattr(*target)))
                run("out")

    assert run("out") == run("fresh") == 0
    assert contents(root / "out").items() >= (contents(root / "fresh") | {"c/a/notes.txt": b"mine"}).items()
    # Whatever else is left, such as another offset, is recorded and belongs to the same frames.
    for folder in root.glob("out/c/[ab]"):
        records = read_records(folder)
        assert len({(record.digest, record.info) for record in records.values()}) == 1
        assert contents(folder).keys() <= {"notes.txt"}.union(*(record.files for record in records.values()))


def interrupted_after(num_calls: int, function: Callable) -> Callable:
    calls = iter(range(num_calls))

    def wrapper(*arguments):
        if next(calls, None) is None:
            raise Interruption
        return function(*arguments)

    return wrapper


@pytest.mark.parametrize("file_format", ["jpg", pytest.param("npy", marks=pytest.mark.slow)])
def test_motion_is_not_computed_again_after_an_interrupted_move(file_format: str) -> None:
    words = (noise_video("a.mp4"), *CHEAP, "--frames", "--format", file_format, "-o")
    Path("out/a").mkdir(parents=True)
    with pytest.MonkeyPatch.context() as patch, pytest.raises(Interruption):
        patch.setattr(files, "replace_file", interrupted_after(2, files.replace_file))
        flow(*words, "out")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(CpuEstimator, "__call__", None)
        assert flow(*words, "out") == 0
    assert len(contents("out")) == {"jpg": 4 + 3, "npy": 4 + 1}[file_format]


@pytest.mark.slow
def test_processes_share_a_folder_and_take_over_from_a_killed_one() -> None:
    for number in range(5):
        texture_video(f"videos/{number}.mp4", 300 + number)
    words = ["videos", "--method", "dis", "--frames", "--cores", "1", "-o"]

    def start() -> subprocess.Popen:
        command = [sys.executable, "-m", "flowdistill", "flow", *words, "out"]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    with start() as victim:
        try:
            wait_until(lambda: any(file.stat().st_size for file in Path("out").glob(".0.part/*/*.pairs")), 300)
            psutil.Process(victim.pid).suspend()
            survivors = [start(), start()]
            wait_until(lambda: len(list(Path("out").glob("[1-4]"))) == 4, 600)
            assert not Path("out/0").exists() and all(process.poll() is None for process in survivors)
        finally:
            victim.kill()
    outputs = [process.communicate(timeout=300)[0] for process in survivors]

    assert [process.returncode for process in survivors] == [0, 0], outputs
    assert sum(int(re.search(r"(\d+) videos? written", output)[1]) for output in outputs) == 5
    assert main(["flow", *words, "fresh"]) == 0
    assert contents("out") == contents("fresh")


@pytest.mark.slow
@pytest.mark.parametrize("file_format", ["jpg", "npy"])
def test_a_killed_run_resumes_within_a_video(file_format: str, monkeypatch: pytest.MonkeyPatch) -> None:
    words = [str(texture_video("long.mp4", 600)), "--method", "dis", "--format", file_format, "-o"]
    with subprocess.Popen([sys.executable, "-m", "flowdistill", "flow", *words, "out", "--cores", "1"]) as process:
        wait_until(lambda: any(file.stat().st_size > 20 for file in Path("out").glob(".long.part/*/*.pairs")), 300)
        process.kill()
    assert not Path("out/long").exists()
    assert flow(*words, "fresh") == 0

    num_pairs = []
    compute = CpuEstimator.__call__
    monkeypatch.setattr(CpuEstimator, "__call__", lambda *call: num_pairs.append(len(call[1]) - 1) or compute(*call))
    assert flow(*words, "out") == 0
    assert contents("out") == contents("fresh") and 0 < sum(num_pairs) < 580


@pytest.mark.slow
def test_one_video_uses_all_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    all_busy = threading.Barrier(6, timeout=60)
    compute = CpuEstimator.__call__
    monkeypatch.setattr(CpuEstimator, "__call__", lambda *call: (all_busy.wait(), compute(*call))[1])
    assert main(["flow", str(noise_video("a.mp4", 6 * 8 + 1)), "-o", "out", *CHEAP, "--cores", "6"]) == 0


def frame_shard(layout: Layout, videos: dict[str, Path]) -> Path:
    entries = [{"id": name, "path": os.fspath(path.absolute())} for name, path in videos.items()]
    write_shard_list(Path("list.json"), "d", "000", entries)
    spec = FramesSpec(dataset="d", frame_format="f", frames=FrameFormat(jpeg_quality=95), on_decode_error="reject")
    extract_frames(spec, Path("list.json"), layout.frames("d", "f", "000"), 1)
    return layout.frames("d", "f", "000")


def motion_spec(**motion) -> MotionSpec:
    return MotionSpec(dataset="d", frame_format="f", motion="m", motion_kind=Motion(**motion), device="cpu")


def stored_motion(path: Path) -> np.ndarray:
    shard = Shard(path)
    (video,) = shard.videos
    images = [decode_image(jpeg, video.height) for jpeg in shard.read(0, 0, video.num_frames)]
    return Quantization.from_record(shard.record).dequantize(np.stack(images))


@pytest.mark.slow
@pytest.mark.parametrize("offset", [1, 2, -2])
def test_the_workflow_imports_the_flow_that_it_would_compute(offset: int) -> None:
    video = write_video(Path("videos/jump/a.mp4"), moving_texture(12, 48, 64)[[0, 1, 3, 4, 7, 8, 9]])
    layout = Layout(Path("output"))
    motion = layout.motion("d", "f", "m", "000")
    spec = motion_spec(method="farneback", frame_offset=offset, bound=12.0)
    extract_motion(spec, frame_shard(layout, {"jump/a": video}), motion, 1)
    expected = stored_motion(motion)

    options = ("--method", "farneback", "--frame-offset", str(offset), "--bound", "12", "--frames")
    assert flow("videos", "-o", "out", *options) == 0

    (listed,) = read_rawframes(DatasetConfig(format="rawframes", videos=["out"])).videos
    assert (listed.id, listed.labels) == ("jump/a", ("jump",))
    imported = Layout(Path("imported"))
    frames = frame_shard(imported, {listed.id: Path("out", listed.id)})
    for name, frame_offset in (("right", offset), ("wrong", -offset)):
        spec = motion_spec(
            method="precomputed", frame_offset=frame_offset, bound=12.0, parameters={"written_bound": 12}
        )
        with pytest.raises(UserError, match="frame_offset") if (name, offset) == ("wrong", 1) else nullcontext():
            pack_motion(spec, frames, Path("list.json"), imported.motion("d", "f", name, "000"), 1)
    assert np.abs(stored_motion(imported.motion("d", "f", "right", "000")) - expected).mean() < 0.1
    assert offset == 1 or Shard(imported.motion("d", "f", "wrong", "000")).rejected


@pytest.mark.slow
def test_the_workflow_stops_if_its_settings_contradict_the_record() -> None:
    texture_video("videos/jump/a.mp4", 9)
    assert flow("videos", "-o", "out", "--method", "dis", "--frames", "--bound", "8", "--fps", "15") == 0
    # The record moves with its folder.
    Path("out/jump").rename("out/leap")
    layout = Layout(Path("output"))

    def build(fps: float) -> None:
        dataset = DatasetConfig(format="rawframes", videos=["out"], fps=fps, num_shards=1)
        build_manifest(ManifestSpec(name="d", dataset=dataset), layout.manifest_folder("d"), 1)

    def pack(written_bound: float) -> None:
        spec = motion_spec(method="precomputed", parameters={"written_bound": written_bound})
        frames = frame_shard(layout, {"leap/a": Path("out/leap/a")})
        pack_motion(spec, frames, layout.shard_list("d", "000"), layout.motion("d", "f", "m", "000"), 1)

    with pytest.raises(UserError, match=r"datasets\.d\.fps.*15 fps"):
        build(25)
    build(15)
    with pytest.raises(UserError, match=r"written_bound is 20.*bound 8"):
        pack(20)
    pack(8)
    assert np.median(stored_motion(layout.motion("d", "f", "m", "000"))[:, 0]) == pytest.approx(SHIFT, abs=0.3)


def write_frames(folder: str, frames: np.ndarray) -> None:
    """Write PNGs whose size does not depend on their pixels, and whose names do not sort in their order."""
    Path(folder).mkdir(parents=True, exist_ok=True)
    for number, frame in enumerate(frames, 8):
        cv2.imwrite(f"{folder}/{number}.png", frame, [cv2.IMWRITE_PNG_COMPRESSION, 0])


def test_folders_of_frames_are_videos() -> None:
    frames = moving_texture(4, 48, 64)
    write_frames("frames/jump/a.1", frames)
    write_frames("frames/jump/gap", frames)
    Path("frames/jump/gap/9.png").unlink()
    words = ("frames", "-o", "frames/out", "--method", "dis", "--format", "npy", "--frames")

    for images, shift in ((frames, SHIFT), (frames[::-1], -SHIFT)):
        write_frames("frames/jump/a.1", images)
        assert flow(*words) == 1
        assert [path.name for path in Path("frames/out").glob("[!.]*/*")] == ["a.1"]
        motion = np.load("frames/out/jump/a.1/flow.npy")
        assert len(motion) == 3 and np.median(motion, axis=(2, 3)) == pytest.approx(
            np.tile([shift, 0], (3, 1)), abs=0.3
        )
    assert flow("frames/jump/a.1", "-o", "other", "--fps", "5") == 2


def test_overwriting_replaces_nothing_behind_a_link() -> None:
    noise_video("videos/jump/a.mp4")
    assert flow("videos", "-o", "theirs", "--frames", *CHEAP) == 0
    before = contents("theirs")
    Path("mine").mkdir()
    Path("mine/jump").symlink_to("../theirs/jump")
    assert flow("videos", "-o", "mine", "--overwrite", "--bound", "9", *CHEAP) == 2
    assert contents("theirs") == before

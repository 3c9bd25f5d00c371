"""Test features over time: window placement, resuming, and the files that `flowdistill features` writes."""

import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from known_models import FORMAT, clock_frames, color_meter, read_clock, record
from small_tree import HEIGHT, WIDTH, frames_of, make_run, training_spec, write_video
from tiny_backbones import tiny_backbone
from torch import nn

from flowdistill import UserError, load_model
from flowdistill.__main__ import main
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.inference.features import Extractor, WindowedModel, scan
from flowdistill.runs.model_names import is_hub_model
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.models.base import ClipInput, FeatureHead, StagedNetwork
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.in_memory import JpegVideo

FRAMES = frames_of(1, 30, HEIGHT, WIDTH)


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "fps"), [("10", None), ("30000/1001", 12.0)])
def test_windows_match_their_timestamps_and_a_killed_scan_resumes(tmp_path: Path, rate: str, fps: float | None) -> None:
    # The gray level is twice the time in seconds.
    clock = f"color=s=32x32:r={rate}:d=100,format=gray,geq=lum=2*T,format=yuv420p"
    command = [ffmpeg_executable(), "-v", "error", "-f", "lavfi", "-i", clock, "-crf", "5", "-g", "50"]
    subprocess.run([*command, tmp_path / "a.mp4"], check=True)
    reader = VideoReader(tmp_path / "a.mp4", 1)
    # With this track present, the frames of the other track have to be downscaled.
    larger_format = FrameFormat(short_side=32, jpeg_quality=100)
    larger = WindowedModel(4.0, larger_format, lambda _, starts: iter(np.zeros((len(starts), 1), np.float32)))
    computed = []

    def start_times(folder: str, limit: int | None = None) -> np.ndarray:
        def embed(video: JpegVideo, starts: np.ndarray) -> Iterator[np.ndarray]:
            for start in starts:
                if len(computed) == limit:
                    raise KeyboardInterrupt
                computed.append(start)
                yield np.full(1, video[max(0, round(start * video.fps))].mean() / 2, np.float32)

        computed.clear()
        track = WindowedModel(4.0, FrameFormat(short_side=16, fps=fps, jpeg_quality=100), embed)
        rows = scan(reader, [track, larger], round(reader.fps / 2), tmp_path / folder / "key.npz")
        assert rows.attribute("seconds") == pytest.approx(100, abs=0.1)
        return rows.read("features", np.arange(len(rows)))[:, 0]

    whole = start_times("whole")
    assert len(whole) in (200, 201)
    np.testing.assert_allclose(whole[4:200], (np.arange(4, 200) + 0.5) * 0.5 - 2, atol=1.1)
    with pytest.raises(KeyboardInterrupt):
        start_times("killed", limit=130)
    # Two blocks of 30 s were finished.
    assert np.array_equal(start_times("killed"), whole) and len(computed) == len(whole) - 120
    assert np.array_equal(start_times("killed"), whole) and not computed


@pytest.mark.slow
def test_finished_files_are_reused_and_different_settings_are_never_mixed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    make_run(Layout(Path("output")), training_spec("b"))
    write_video(FRAMES, 25.0, Path("long.mkv"))
    Path("bad.mp4").write_text("no video")
    command = ["features", "b", "long.mkv", "--stride", "8", "-o"]
    assert main([*command, "features", "bad.mp4"]) == 1
    assert list(pd.read_csv("features/videos.csv")["file"].fillna("")) == ["long.npy", ""]
    assert not list(Path("features").glob("*.part"))
    features = np.load("features/long.npy")
    assert len(features) == 4
    expected = load_model("b").features(FRAMES[8:16]).numpy()
    assert np.abs(features - expected).mean(axis=1).argmin() == 1

    written = Path("features/long.npy").stat().st_mtime_ns
    assert main([*command, "features"]) == 0 and Path("features/long.npy").stat().st_mtime_ns == written
    assert main([*command, "features", "--layout", "ms-tcn"]) == 2
    assert main([*command, "transposed", "--layout", "ms-tcn"]) == 0
    np.testing.assert_array_equal(np.load("transposed/long.npy").T, features)
    Path("other").mkdir()
    write_video(FRAMES[::-1], 25.0, Path("other/long.mkv"))
    os.utime("other/long.mkv", (0, 0))
    assert main(["features", "b", "other/long.mkv", "--stride", "8", "-o", "features"]) == 1


@pytest.mark.slow
def test_features_can_be_extracted_with_a_backbone(tmp_path: Path) -> None:
    video = tmp_path / "long.mkv"
    write_video(FRAMES, 25.0, video)
    command = ["features", tiny_backbone("vit", tmp_path / "vit"), str(video)]
    assert main([*command, "-o", str(tmp_path / "features")]) == 0
    features = np.load(tmp_path / "features/long.npy")
    # The features concatenate the class token, the mean token and the moving tokens.
    assert features.shape == (2, 3 * 24) and not np.allclose(*features)

    # A window that covers the whole video gives the vector of the table.
    assert main([*command, "-o", str(tmp_path / "whole"), "--window", "100"]) == 0
    assert main([*command, "-o", str(tmp_path / "table.parquet")]) == 0
    (vector,) = pd.read_parquet(tmp_path / "table.parquet")["features"]
    np.testing.assert_allclose(np.load(tmp_path / "whole/long.npy")[0], vector, atol=0.02)
    assert main([*command, "-o", str(tmp_path / "table.parquet"), "--seed", "0"]) == 2


@pytest.fixture
def clock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a 6.1 s video that shows its own timestamp, and shorten the blocks so that it spans several."""
    monkeypatch.setattr("flowdistill.inference.features.BLOCK_SECONDS", 1.3)
    monkeypatch.setattr("flowdistill.encoders.rows.BLOCK_ROWS", 4)
    return record(tmp_path / "clock.mkv", clock_frames(61))


def test_each_model_gets_whole_windows_in_its_own_format_and_a_scan_resumes(clock: Path, tmp_path: Path) -> None:
    computed = []

    def scan_until(name: str, limit: int | None = None) -> np.ndarray:
        def embed(video: JpegVideo, starts: np.ndarray) -> Iterator[np.ndarray]:
            shown = read_clock(np.mean(list(video), axis=(1, 2, 3)))
            times = np.arange(len(video)) / video.fps + 0.05
            for start in starts:
                if len(computed) == limit:
                    raise KeyboardInterrupt
                computed.append(start)
                yield np.float32([*np.interp([start, start + 1.2], times, shown), video.height, video.fps])

        computed.clear()
        formats = FrameFormat(short_side=16, fps=5.0, jpeg_quality=100), FORMAT
        models = [WindowedModel(1.2, frame_format, embed) for frame_format in formats]
        rows = scan(VideoReader(clock, 1), models, 3, tmp_path / name)
        return rows.read("features", np.arange(len(rows)))

    whole = scan_until("whole.npz")
    edges = (0.15 + 0.3 * np.arange(21)[:, None] + [-0.6, 0.6]).clip(0.05, 6.05)
    np.testing.assert_allclose(whole[:, 4:6], edges, atol=0.04)
    np.testing.assert_allclose(whole[:18, :2], edges[:18], atol=0.04)
    np.testing.assert_allclose(whole[18:, :2], edges[18:], atol=0.14)
    assert (whole[:, [2, 3, 6, 7]] == [16, 5, 32, 10]).all()

    with pytest.raises(KeyboardInterrupt):
        scan_until("resumed.npz", limit=2 * 18)
    # Three blocks of five windows were finished, which leaves six windows for each of the two models.
    for num_computed in (12, 0):
        np.testing.assert_array_equal(scan_until("resumed.npz"), whole)
        assert len(computed) == num_computed


@pytest.mark.parametrize(("window", "transpose"), [(None, False), (3.0, True)])
def test_fixed_clips_shift_inward_and_segments_shrink_at_the_ends_of_a_video(
    clock, window, transpose, tmp_path
) -> None:
    models = [color_meter({"stride": 5}), color_meter({"spacing": "segments", "num_frames": 20})]
    Extractor(models, 4, window, transpose, 1).write(clock, tmp_path / "a.npy")
    features = np.load(tmp_path / "a.npy")
    seconds = read_clock(127.5 * ((features if transpose else features.T) + 1))
    assert seconds.shape == (6, 16)

    centers = 0.2 + 0.4 * np.arange(16)
    edges = centers + (window or 1) * np.array([[-0.5], [0.5]])
    # By default, a clip has four frames with a stride of five. Three seconds hold six of them.
    span = 2.6 if window else 1.6
    np.testing.assert_allclose(seconds[0], centers.clip(span / 2, 6.1 - span / 2), atol=0.04)
    # The centers of the segments are rounded to whole frames.
    np.testing.assert_allclose(seconds[3], edges.clip(0, 6.1).mean(axis=0), atol=0.07)
    sidecar = json.loads((tmp_path / "a.npy.json").read_text())
    assert (sidecar["start"], sidecar["fps"], sidecar["seconds"]) == pytest.approx((0, 10, 6.1))
    assert sidecar["window"] == [span, window or 1]


def test_the_output_mirrors_the_folders_of_the_input(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("flowdistill.cli.common.ModelOptions.load", lambda *_: color_meter())
    files = []
    for label, num_frames in {"one": 8, "zero": 12}.items():
        Path("clips", label).mkdir(parents=True)
        record(Path("clips", label, "1.mkv"), clock_frames(num_frames))
        files.append(f"{label}/1.npy")
        # Adding a second class does not move the file of the first.
        assert main(["features", "model", "clips", "-o", "out", "--stride", "4", "--window", "0.4"]) == 0
        assert list(pd.read_csv("out/videos.csv")["file"]) == files
    assert [len(np.load(Path("out", file))) for file in files] == [2, 3]

    record(Path("clips/one/1.avi"), clock_frames(8))
    assert main(["features", "model", "clips", "-o", "out"]) == 2


def test_a_list_that_grows_into_another_folder_leaves_one_array_per_video(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("flowdistill.cli.common.ModelOptions.load", lambda *_: color_meter())
    for name in ("one", "two"):
        Path("clips", name).mkdir(parents=True)
        record(Path("clips", name, "1.mkv"), clock_frames(8))
    assert main(["features", "model", "clips/one/1.mkv", "-o", "out"]) == 0
    written = Path("out/1.npy").stat().st_mtime_ns

    assert main(["features", "model", "clips/two/1.mkv", "clips/one/1.mkv", "-o", "out"]) == 0
    assert sorted(Path("out").rglob("*.npy")) == [Path("out/one/1.npy"), Path("out/two/1.npy")]
    assert Path("out/one/1.npy").stat().st_mtime_ns == written


def test_features_are_recomputed_only_for_a_changed_video(tmp_path: Path, caplog) -> None:
    extractor = Extractor([color_meter()], 4, None, False, 1)
    output = tmp_path / "a.npy"
    video = record(tmp_path / "b.mkv", clock_frames(4))
    extractor.write(video, output)
    assert "normalize_contrast" in caplog.text
    written = output.stat().st_mtime_ns
    extractor.write(video.rename(tmp_path / "moved.mkv"), output)
    assert output.stat().st_mtime_ns == written

    for name in ("a.mkv", "c.mkv"):
        with pytest.raises(UserError, match=r"b\.mkv"):
            extractor.write(record(tmp_path / name, clock_frames(3)), output)
    caplog.clear()
    os.utime(record(video, FRAMES[:8]), (0, 0))
    extractor.write(video, output)
    assert len(np.load(output)) == 2 and not list(tmp_path.glob("*.part"))
    assert "normalize_contrast" not in caplog.text


@pytest.mark.parametrize("name", ["a.npy", "a.part"])
def test_the_settings_of_a_folder_can_change_only_while_it_has_no_features(name: str, tmp_path: Path) -> None:
    plain, transposed = (Extractor([color_meter()], 4, None, transpose, 1) for transpose in (False, True))
    transposed.claim(tmp_path)
    plain.claim(tmp_path)
    (tmp_path / name).touch()
    plain.claim(tmp_path)
    with pytest.raises(UserError, match=r"features\.json"):
        transposed.claim(tmp_path)
    assert json.loads((tmp_path / "features.json").read_text())["layout"] == "(T, D)"


def test_incompatible_settings_are_refused_and_leave_no_files(clock: Path, tmp_path: Path) -> None:
    models = [color_meter(), color_meter(frame_format=FrameFormat(normalize_contrast=True))]
    fixed = color_meter(network=StagedNetwork({"grid": nn.AvgPool3d(1)}, FeatureHead(), ClipInput(3, num_frames=4), 3))
    with pytest.raises(UserError, match="--window"):
        Extractor([*models, fixed], 4, 2.0, False, 1)
    with pytest.raises(UserError, match="normalize_contrast"):
        Extractor(models, 4, None, False, 1).write(clock, tmp_path / "a.npy")
    assert list(tmp_path.iterdir()) == [clock]


def test_hub_models_are_distinguished_from_other_models(tmp_path: Path) -> None:
    others = ["student", "runs/a.safetensors", "torchvision/s3d", "imported/mine", str(tmp_path)]
    assert not any(map(is_hub_model, others))
    (tmp_path / "config.json").touch()
    assert all(map(is_hub_model, ["facebook/dinov2-small", "timm/resnet18.a1_in1k", str(tmp_path)]))

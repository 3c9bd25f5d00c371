"""Features over time: where their windows lie, resuming, and the files of `flowdistill features`."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from small_tree import HEIGHT, WIDTH, frames_of, make_run, training_spec, write_video
from tiny_backbones import tiny_backbone

from flowdistill import load_model
from pipeline_lib.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.data.video.in_memory import JpegVideo
from pipeline_lib.data.video.recording import VideoReader
from pipeline_lib.inference.features import WindowedModel, scan

pytestmark = pytest.mark.slow

FRAMES = frames_of(1, 30, HEIGHT, WIDTH)


@pytest.mark.parametrize(("rate", "fps"), [("10", None), ("30000/1001", 12.0)])
def test_windows_lie_at_their_times_and_a_killed_scan_resumes(tmp_path: Path, rate: str, fps: float | None) -> None:
    # The gray level is twice the time in seconds.
    clock = f"color=s=32x32:r={rate}:d=100,format=gray,geq=lum=2*T,format=yuv420p"
    command = [ffmpeg_executable(), "-v", "error", "-f", "lavfi", "-i", clock, "-crf", "5", "-g", "50"]
    subprocess.run([*command, tmp_path / "a.mp4"], check=True)
    reader = VideoReader(tmp_path / "a.mp4", 1)
    # With this track beside it, the other's frames have to be scaled down.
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


def test_files_are_finished_once_and_never_mixed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_backbone_gives_features(tmp_path: Path) -> None:
    write_video(FRAMES, 25.0, tmp_path / "long.mkv")
    backbone = tiny_backbone("vit", tmp_path / "vit")
    assert main(["features", backbone, str(tmp_path / "long.mkv"), "-o", str(tmp_path / "features")]) == 0
    features = np.load(tmp_path / "features/long.npy")
    # The class token, the mean token, and the tokens that move.
    assert features.shape == (2, 3 * 24) and not np.allclose(*features)

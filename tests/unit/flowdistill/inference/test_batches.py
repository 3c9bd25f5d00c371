"""Test ``predict`` and ``features`` on many videos: resuming after a kill, and table formats."""

import os
import shutil
import signal
import subprocess
import sys
import time
import tracemalloc
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow.parquet as pq
import pytest
from many_videos import BAD, NUM_VIDEOS, PREDICT, check_rows, make_videos

from flowdistill import Predictor, load_model
from flowdistill.__main__ import main
from flowdistill.cli.batch import expand_videos
from flowdistill.inference.batch import WRITERS, BatchRecord, Worker, run_batch
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError

COMMAND = [sys.executable, "-m", "flowdistill"]


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, dict]:
    folder = tmp_path_factory.mktemp("many")
    return folder, make_videos(folder)


@pytest.fixture
def expected(prepared: tuple[Path, dict], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> dict:
    shutil.copytree(prepared[0], tmp_path / "my work")
    monkeypatch.chdir(tmp_path / "my work")
    return dict(prepared[1])


def journal_lines() -> int:
    return sum(path.read_bytes().count(b"\n") for path in Path().rglob("journal"))


@pytest.mark.slow
def test_a_killed_run_loses_no_video_and_a_replaced_video_is_predicted_again(
    expected: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    with subprocess.Popen([*COMMAND, *PREDICT, "-o", "out.csv"], start_new_session=True) as process:
        while journal_lines() < 8 and process.poll() is None:
            time.sleep(0.01)
        os.killpg(process.pid, signal.SIGKILL)
    num_finished = journal_lines() - 1
    assert num_finished < NUM_VIDEOS and not Path("out.csv").exists()
    assert abs(expected["videos/00.mkv"][1] - expected["videos/20.mkv"][1]) > 1e-3
    for name in ("videos/00.mkv", "videos/00_new.mkv"):
        shutil.copy("videos/20.mkv", name)
        expected[name] = expected["videos/20.mkv"]
    read, videos = Predictor._read, []

    def recording_read(self, adapters, video, *options):
        videos.append(video)
        return read(self, adapters, video, *options)

    monkeypatch.setattr(Predictor, "_read", recording_read)
    assert main([*PREDICT, "-o", "out.csv"]) == 1
    assert videos[:3] == ["videos/00.mkv", "videos/00_new.mkv", BAD]
    assert len(videos) == 3 + NUM_VIDEOS - num_finished
    check_rows(pd.read_csv("out.csv"), expected)
    assert sorted(path.name for path in Path().iterdir()) == ["out.csv", "output", "videos"]


@pytest.mark.slow
def test_features_of_a_video_list_are_written_as_parquet_and_csv(expected: dict) -> None:
    videos = [BAD, "videos/07.mkv", "videos/gone.mkv", "videos/01.mkv"]
    Path("list.txt").write_text("\n".join(videos))
    for name in ("out.parquet", "out.csv"):
        assert main(["features", "b", "list.txt", "-o", name]) == 1
    parquet, csv = pd.read_parquet("out.parquet"), pd.read_csv("out.csv")
    assert list(parquet["video"]) == list(csv["video"]) == videos
    assert list(parquet["problem"].notna()) == list(csv["feature_0"].isna()) == [True, False, True, False]
    features = load_model("b").features(videos[3]).numpy()
    np.testing.assert_array_equal(parquet["features"][3], features)
    np.testing.assert_array_equal(csv.filter(like="feature_").to_numpy(np.float32)[3], features)


@pytest.mark.parametrize("url", ["s3://key:hidden@bucket/a.mp4", "https://example.com/a.mp4?X-Amz-Signature=hidden"])
def test_a_list_with_a_secret_is_refused(url: str, tmp_path: Path) -> None:
    (tmp_path / "list.txt").write_text(f"a.mp4\n{url}\n")
    with pytest.raises(UserError) as caught:
        expand_videos([str(tmp_path / "list.txt")])
    assert "hidden" not in str(caught.value)


def test_a_storage_failure_aborts_the_batch_without_rejecting_videos(tmp_path: Path) -> None:
    videos = [str(tmp_path / name) for name in "abc"]
    for video in videos:
        Path(video).touch()

    attempts = []

    def run(video: str) -> BatchRecord:
        attempts.append(video)
        if len(attempts) == 2:
            raise StorageError("no answer")
        return BatchRecord(video=video)

    with pytest.raises(StorageError):
        run_batch(tmp_path / "digest", videos, Worker(run, ""))
    stored = run_batch(tmp_path / "digest", videos, Worker(run, ""))
    assert attempts == [*videos[:2], *videos[1:]]
    assert [stored[video].read() for video in videos] == [BatchRecord(video=video) for video in videos]


@pytest.mark.slow
def test_a_parquet_table_is_not_held_in_memory(tmp_path: Path) -> None:
    count, width = 2000, 20_000
    results = (BatchRecord(video=str(row), features=np.full(width, row, np.float32).tobytes()) for row in range(count))
    tracemalloc.start()
    WRITERS[".parquet"](tmp_path / "a.parquet", results, ["video", "features"], width)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 4 * count * width / 2
    assert pq.read_metadata(tmp_path / "a.parquet").num_rows == count

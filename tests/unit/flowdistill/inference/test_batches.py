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
from flowdistill.cli.batch import expand_clips, expand_videos, select_shard
from flowdistill.cli.shards import Shard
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


def shard_of_each_video(patterns: list[str], num_shards: int) -> dict[str, int]:
    shards = [select_shard(expand_clips(patterns), Shard(number, num_shards)) for number in range(num_shards)]
    assert sorted(video for shard in shards for video in shard) == sorted(expand_clips(patterns))
    return {"/".join(Path(video).parts[-2:]): number for number, shard in enumerate(shards) for video in shard}


@pytest.mark.parametrize("num_shards", [1, 3, 8])
@pytest.mark.parametrize("pattern", ["{}", "{}/*/*.mp4", "{}/list.txt", "{}/table.csv"])
def test_a_video_stays_in_its_shard_when_others_are_added_and_the_folder_moves(pattern, num_shards, tmp_path) -> None:
    def write_folder(folder: Path, num_videos: int) -> list[str]:
        # All files have the same name, as in many datasets with one folder per recording.
        videos = [folder / f"take {number}/video.mp4" for number in reversed(range(num_videos))]
        for video in videos:
            video.parent.mkdir(parents=True)
            video.write_bytes(bytes(int(video.parent.name.split()[1])))
        (folder / "list.txt").write_text("\n".join(map(str, videos)))
        pd.DataFrame({"path": [video.relative_to(folder) for video in videos]}).to_csv(
            folder / "table.csv", index=False
        )
        return [pattern.format(folder)]

    before = shard_of_each_video(write_folder(tmp_path / "here", 60), num_shards)
    assert before == shard_of_each_video(list(map(str, tmp_path.glob("here/*/*.mp4"))), num_shards)
    after = shard_of_each_video(write_folder(tmp_path / "node/scratch", 70), num_shards)
    assert before.items() < after.items() and set(before.values()) == set(range(num_shards))


def test_a_video_that_two_arguments_name_is_in_one_shard(expected: dict) -> None:
    Path("videos").rename("inner")
    Path("outer").mkdir()
    Path("inner").rename("outer/inner")
    assert len(shard_of_each_video(["outer", "outer/inner", "missing*"], 4)) > NUM_VIDEOS


@pytest.mark.parametrize(
    ("command", "option", "output", "table"),
    [
        ("predict", [], "out.csv", "out{}.csv"),
        pytest.param("predict", ["--timeline"], "out.csv", "out{}.csv", marks=pytest.mark.slow),
        pytest.param("features", [], "out.csv", "out{}.csv", marks=pytest.mark.slow),
        pytest.param("features", [], "arrays", "arrays/videos{}.csv", marks=pytest.mark.slow),
    ],
)
def test_the_shards_together_write_what_a_single_run_writes(expected: dict, command, option, output, table) -> None:
    for path in sorted(Path("videos").iterdir())[5:]:
        path.unlink()
    Path("videos/sub").mkdir()
    Path("videos/00.mkv").rename("videos/sub/00.mkv")
    words = [command, PREDICT[1], "videos", *option, "--cores=1"]
    status = main([*words, "-o", f"single/{output}"])

    # With more shards than videos, some are empty.
    statuses = [main([*words, "-o", f"sharded/{output}", f"--shard={number}/6"]) for number in range(6)]
    assert max(statuses) == status
    sharded = pd.concat(pd.read_csv(path, dtype=str) for path in Path("sharded").glob(table.format("-?-of-6")))
    single = pd.read_csv(Path("single", table.format("")), dtype=str)
    assert sorted(sharded.to_csv(index=False).splitlines()) == sorted(single.to_csv(index=False).splitlines())

    arrays = [
        {path.relative_to(name): path.read_bytes() for path in Path(name).rglob("*.npy")}
        for name in ("single", "sharded")
    ]
    assert arrays[0] == arrays[1] and bool(arrays[0]) == (output == "arrays")


@pytest.mark.parametrize("words", ["videos --shard 8/8", "videos --shard 1", "videos --shard 0/0", "- --shard 0/2"])
def test_an_invalid_shard_is_refused(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["predict", "model", *words.split()]) == 2
    assert "--shard" in capsys.readouterr().err

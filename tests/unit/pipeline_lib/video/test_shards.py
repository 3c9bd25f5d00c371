"""Test that shards round-trip their contents, regardless of write order and interruptions."""

import pickle
import tempfile
import time
from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.utils.errors import UserError
from pipeline_lib.video import shards
from pipeline_lib.video.shards import Shard, ShardPart

VIDEOS = st.dictionaries(
    st.text(alphabet="ab-_ é", min_size=1, max_size=4),
    st.lists(st.binary(min_size=1, max_size=40), min_size=1),
    max_size=6,
)


def _write(
    path: Path, videos: dict[str, list[bytes]], order: list[str], rejected: dict[str, str] | None = None
) -> None:
    with ShardPart(path, "digest") as part:
        for id in order:
            part.append(id, videos[id], 10, 20, 25.0)
        for id, reason in (rejected or {}).items():
            part.reject(id, reason)
        part.finish({"made": "here"}, [*sorted(videos), *sorted(rejected or {})])


def test_write_order_does_not_change_the_bytes(tmp_path: Path) -> None:
    videos = {"a": [b"first", b"second"], "b": [b"third"]}
    _write(tmp_path / "in_order.h5", videos, ["a", "b"])
    _write(tmp_path / "reordered.h5", videos, ["b", "a"])
    assert (tmp_path / "reordered.h5").read_bytes() == (tmp_path / "in_order.h5").read_bytes()


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(VIDEOS, st.randoms(use_true_random=False))
def test_round_trip_and_equal_bytes_in_any_order(videos: dict[str, list[bytes]], random: object) -> None:
    with tempfile.TemporaryDirectory() as folder:
        one, two = Path(folder) / "one.h5", Path(folder) / "two.h5"
        order = sorted(videos)
        _write(one, videos, order)
        random.shuffle(order)  # type: ignore[attr-defined]
        _write(two, videos, order)
        assert one.read_bytes() == two.read_bytes()
        shard = Shard(one)
        assert [video.id for video in shard.videos] == sorted(videos)
        counts = {"videos": len(videos), "rejected": 0}
        assert shard.record == {"made": "here", "content": shard.record["content"], "counts": counts}
        assert shard.rejected == {}
        first = 0
        for position, video in enumerate(shard.videos):
            frames = videos[video.id]
            assert (video.first_frame, video.num_frames) == (first, len(frames))
            assert (video.height, video.width, video.fps) == (10, 20, 25.0)
            assert [bytes(frame) for frame in shard.read(position, 0, len(frames))] == frames
            assert [bytes(frame) for frame in shard.read(position, len(frames) - 1, len(frames))] == frames[-1:]
            assert shard.index[video.id] == position
            first += len(frames)
        shard.close()


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(st.data())
def test_a_partial_shard_truncated_anywhere_resumes_to_identical_bytes(data: st.DataObject) -> None:
    videos = {f"v{i}": [bytes([i]) * (5 + j) for j in range(3)] for i in range(4)}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _write(folder / "whole.h5", videos, sorted(videos), {"w": "bad"})
        final = folder / "cut.h5"
        with ShardPart(final, "digest") as part:
            part.reject("w", "bad")
            for id in ("v2", "v0", "v3"):
                part.append(id, videos[id], 10, 20, 25.0)
        # A kill can leave any prefix of the journal, and a blob at least as long as its last entry requires.
        journal = folder / ".cut.h5.part" / "journal"
        content = journal.read_bytes()
        journal.write_bytes(content[: data.draw(st.integers(0, len(content)))])
        with open(folder / ".cut.h5.part" / "blob", "ab") as blob:
            blob.write(b"torn" * data.draw(st.integers(0, 3)))
        with ShardPart(final, "digest") as part:
            assert part.resumed == len(part.done) == journal.read_bytes().count(b"\n")
            if "w" not in part.done:
                part.reject("w", "bad")
            for id in sorted(set(videos) - part.done):
                part.append(id, videos[id], 10, 20, 25.0)
            part.finish({"made": "here"}, [*sorted(videos), "w"])
        assert final.read_bytes() == (folder / "whole.h5").read_bytes()
        assert not (folder / ".cut.h5.part").exists()
        assert Shard(final).rejected == {"w": "bad"}


def test_a_partial_shard_from_a_different_origin_is_not_resumed(tmp_path: Path) -> None:
    with ShardPart(tmp_path / "a.h5", "one") as part:
        part.append("v", [b"x"], 1, 1, 25.0)
    with ShardPart(tmp_path / "a.h5", "one") as part:
        assert part.done == {"v"}
    with ShardPart(tmp_path / "a.h5", "two") as part:
        assert part.done == set()


def test_the_final_path_does_not_exist_until_the_shard_is_complete(tmp_path: Path) -> None:
    final = tmp_path / "a.h5"
    with ShardPart(final, "one") as part:
        part.append("v", [b"x"], 1, 1, 25.0)
        assert not final.exists()
        part.finish({}, ["v"])
    assert [path.name for path in tmp_path.iterdir()] == ["a.h5"]


def test_frames_that_arrive_in_order_are_written_once(tmp_path: Path) -> None:
    """The partial file is renamed to become the shard. Only out-of-order frames need a copy."""
    contents = []
    for name, order in (("in_order", "vw"), ("other", "wv")):
        final = tmp_path / f"{name}.h5"
        with ShardPart(final, "one") as part:
            for id in order:
                part.append(id, [id.encode() * 9999], 1, 1, 25.0)
            part.reject("x", "bad")
            written = part.blob.stat().st_ino
            part.finish({}, ["v", "w", "x"])
        assert (final.stat().st_ino == written) == (name == "in_order")
        contents.append(final.read_bytes())
    assert contents[0] == contents[1]


def test_a_shard_is_closed_before_it_is_renamed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def check(temporary: Path, final: Path) -> None:
        assert temporary not in [path.readlink() for path in Path("/proc/self/fd").iterdir() if path.is_symlink()]
        temporary.replace(final)

    monkeypatch.setattr(shards, "publish", check)
    _write(tmp_path / "a.h5", {"v": [b"x" * 99]}, ["v"])
    assert (tmp_path / "a.h5").is_file()


def test_a_kill_while_the_tables_are_written_loses_no_video(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    videos = {"v": [b"x" * 99], "w": [b"y" * 99]}
    _write(tmp_path / "whole.h5", videos, ["v", "w"])
    final = tmp_path / "killed.h5"

    def killed(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt):
        patched.setattr(shards, "publish", killed)
        _write(final, videos, ["v", "w"])
    with ShardPart(final, "digest") as part:
        assert part.resumed == 2
        part.finish({"made": "here"}, ["v", "w"])
    assert final.read_bytes() == (tmp_path / "whole.h5").read_bytes()


class Reads(NamedTuple):
    """The frames that a shard returned, and the number and bytes of the reads from its file."""

    frames: list[bytes]
    num_reads: int
    num_bytes: int


@pytest.fixture(scope="module")
def long_video(tmp_path_factory: pytest.TempPathFactory) -> tuple[Shard, list[bytes]]:
    """Write a shard with one video of 3,000 frames of about 2 KB."""
    random = np.random.default_rng(0)
    frames = [random.bytes(size) for size in random.integers(1900, 2100, 3000)]
    path = tmp_path_factory.mktemp("shard") / "long.h5"
    _write(path, {"a": frames}, ["a"])
    return Shard(path), frames


def _read_counted(shard: Shard, positions: Sequence[int]) -> Reads:
    with mock.patch.object(shards, "read_at", wraps=shards.read_at) as read_at:
        frames = [bytes(frame) for frame in shard.read_frames(positions)]
    return Reads(frames, read_at.call_count, sum(call.args[1] for call in read_at.call_args_list))


@settings(max_examples=100, deadline=None)
@given(st.integers(0, 99), st.lists(st.one_of(st.just(1), st.integers(1, 9), st.integers(1, 140)), max_size=20))
def test_any_frames_are_read_with_few_unused_bytes(
    long_video: tuple[Shard, list[bytes]], start: int, gaps: list[int]
) -> None:
    shard, stored = long_video
    positions = list(accumulate(gaps, initial=start))
    reads = _read_counted(shard, positions)
    assert reads.frames == [stored[position] for position in positions]
    assert reads.num_bytes <= 1.3 * sum(map(len, reads.frames))
    # At worst, each run of consecutive frames reads its offsets, its checksums and its frames.
    assert reads.num_reads <= 3 * (1 + sum(gap > 1 for gap in gaps))


@pytest.mark.parametrize(
    ("positions", "num_frame_reads"),
    [
        (range(100, 164), 1),
        ([round(1.2 * frame) for frame in range(64)], 1),
        (range(0, 64, 8), 8),
        ([0, 1, 2, 20, 21, 22], 2),
    ],
)
def test_a_clip_reads_its_tables_once_and_each_run_of_frames_once(
    long_video: tuple[Shard, list[bytes]], positions: Sequence[int], num_frame_reads: int
) -> None:
    assert _read_counted(long_video[0], positions).num_reads == 2 + num_frame_reads


def test_a_strided_clip_requests_all_its_frames_before_it_waits_for_one(long_video: tuple[Shard, list[bytes]]) -> None:
    calls = mock.Mock()
    calls.read_at.side_effect = shards.read_at
    calls.read_ahead.side_effect = shards.read_ahead
    with mock.patch.multiple(shards, read_at=calls.read_at, read_ahead=calls.read_ahead):
        long_video[0].read_frames(range(0, 64, 8))

    requested = set()
    num_waits = 0
    for name, arguments, _ in calls.mock_calls:
        num_waits += name == "read_at" and arguments not in requested
        requested.add(arguments)
    # The reader waits once for the tables, and once for the frames.
    assert num_waits == 2


def test_a_strided_read_verifies_its_frames(long_video: tuple[Shard, list[bytes]], tmp_path: Path) -> None:
    shard, stored = long_video
    (tmp_path / "damaged.h5").write_bytes(shard.path.read_bytes().replace(stored[16], stored[16][::-1]))
    with pytest.raises(UserError, match="frame 16"):
        Shard(tmp_path / "damaged.h5").read_frames(range(0, 64, 8))


def test_out_of_range_reads_and_invalid_shards_are_refused(tmp_path: Path) -> None:
    _write(tmp_path / "a.h5", {"v": [b"x", b"y"]}, ["v"])
    shard = Shard(tmp_path / "a.h5")
    for start, stop in ((0, 3), (-1, 1), (1, 1)):
        with pytest.raises(IndexError, match=r"\bv\b.*2"):
            shard.read(0, start, stop)
    (tmp_path / "b.h5").write_bytes(b"no HDF5")
    for name, text in (("b.h5", "b.h5"), ("absent.h5", "absent.h5")):
        with pytest.raises(UserError, match=text):
            Shard(tmp_path / name).videos  # noqa: B018


def test_a_shard_is_pickled_without_its_file_handle(tmp_path: Path) -> None:
    _write(tmp_path / "a.h5", {"v": [b"x", b"yy"]}, ["v"])
    shard = Shard(tmp_path / "a.h5")
    assert bytes(shard.read(0, 1, 2)[0]) == b"yy"
    again = pickle.loads(pickle.dumps(shard))
    assert bytes(again.read(0, 1, 2)[0]) == b"yy"


def test_a_shard_contains_no_timestamps(tmp_path: Path) -> None:
    _write(tmp_path / "a.h5", {"v": [b"x"]}, ["v"])
    time.sleep(1.1)
    _write(tmp_path / "b.h5", {"v": [b"x"]}, ["v"])
    assert (tmp_path / "a.h5").read_bytes() == (tmp_path / "b.h5").read_bytes()


def test_too_many_rejected_videos_fail_the_shard_and_are_retried(tmp_path: Path) -> None:
    final = tmp_path / "a.h5"
    with ShardPart(final, "one") as part:
        part.append("v", [b"x"], 1, 1, 25.0)
        part.reject("w", "missing: the disk is away")
        part.check_rejects(2, 0.1, "key")  # one bad video never fails a shard
        part.reject("u", "undecodable")
        part.check_rejects(3, 0.7, "key")
        with pytest.raises(UserError, match=r"(?s)2 of 3.*67%.*key.*50%.*the disk is away"):
            part.check_rejects(3, 0.5, "key")
    assert not final.exists()
    with ShardPart(final, "one") as part:
        assert part.done == {"v"} and part.rejected == {}
        part.append("w", [b"y"], 1, 1, 25.0)
        part.append("u", [b"z"], 1, 1, 25.0)
        part.check_rejects(3, 0.0, "key")
        part.finish({}, ["u", "v", "w"])
    assert [video.id for video in Shard(final).videos] == ["u", "v", "w"]

"""Test that shards round-trip their contents, regardless of write order and interruptions."""

import pickle
import tempfile
import time
from pathlib import Path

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

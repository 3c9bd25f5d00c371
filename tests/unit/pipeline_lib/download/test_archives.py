"""Test that malicious and corrupt archives leave no files behind."""

import gzip
import io
import random
import tarfile
import threading
import tracemalloc
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.download import Download
from pipeline_lib.download.session import DownloadSession, FailedError, StoppedError
from pipeline_lib.download.transfer import MAX_HEADER_BYTES, extract


def member(name: str, kind: bytes = tarfile.REGTYPE, target: str = "", content: bytes = b"x") -> tuple:
    info = tarfile.TarInfo(name)
    info.type, info.linkname = kind, target
    info.size = len(content) if kind == tarfile.REGTYPE else 0
    return info, io.BytesIO(content)


def archive(folder: Path, *members: tuple, mode: str = "w") -> Path:
    path = folder / "part_0.tar"
    with tarfile.open(path, mode) as tar:
        for info, content in members:
            tar.addfile(info, content if info.isreg() else None)
    return path


def session(folder: Path, min_free_gigabytes: float = 0.0) -> DownloadSession:
    values = {"kind": "archives", "urls": "list.txt", "min_free_gigabytes": min_free_gigabytes}
    return DownloadSession(Download.model_validate(values | {"destination": str(folder / "out")}), threading.Event())


def run(folder: Path, path: Path) -> int:
    return len(extract(path, session(folder)))


HOSTILE = {
    "absolute": [member("/tmp/evil.mp4")],
    "climbing": [member("../evil.mp4")],
    "climbing inside": [member("a/../../evil.mp4")],
    "symlink out": [member("link", tarfile.SYMTYPE, "../../evil")],
    "absolute symlink": [member("link", tarfile.SYMTYPE, "/etc/passwd")],
    "through a symlink": [member("link", tarfile.SYMTYPE, ".."), member("link/evil.mp4")],
    "hard link out": [member("link", tarfile.LNKTYPE, "../evil")],
    "symlink inside": [member("inner", tarfile.SYMTYPE, "good.mp4")],
    "hard link inside": [member("inner", tarfile.LNKTYPE, "good.mp4")],
    "device": [member("null", tarfile.CHRTYPE)],
    "pipe": [member("pipe", tarfile.FIFOTYPE)],
}


@pytest.mark.parametrize("members", HOSTILE.values(), ids=HOSTILE.keys())
def test_a_malicious_member_rejects_the_whole_archive(tmp_path, members):
    path = archive(tmp_path, member("good.mp4"), *members)
    with pytest.raises(FailedError, match="refused: "):
        run(tmp_path, path)
    assert sorted(p.relative_to(tmp_path).as_posix() for p in tmp_path.rglob("*")) == ["out", "part_0.tar"]


@pytest.mark.parametrize("mode", ["w", "w:gz", "w:bz2", "w:xz"])
def test_valid_archives_are_extracted_completely(tmp_path, mode):
    members = [member("a.mp4", content=b"1"), member("class one/b.mp4", content=b"2")]
    path = archive(tmp_path, member("class one", tarfile.DIRTYPE), *members, mode=mode)
    (tmp_path / "out").mkdir()
    (tmp_path / "out" / "a.mp4").write_bytes(b"old")
    assert run(tmp_path, path) == 2
    assert (tmp_path / "out" / "a.mp4").read_bytes() == b"1"
    assert (tmp_path / "out" / "class one" / "b.mp4").read_bytes() == b"2"
    assert not list((tmp_path / "out").glob(".*"))


CONTENT = {f"{index}.mp4": random.Random(index).randbytes(5000) for index in range(8)}
BLOCKS = 1 + -(-5000 // tarfile.BLOCKSIZE)  # per member: its header and its data


def damaged(kind: str, seed: int) -> bytes:
    choose = random.Random(seed)
    buffer = io.BytesIO()
    mode = "w" if kind in ("header", "cut", "no end") else {"bz2 flip": "w:bz2", "xz flip": "w:xz"}.get(kind, "w:gz")
    with tarfile.open(fileobj=buffer, mode=mode) as tar:
        for name, content in CONTENT.items():
            info, file = member(name, content=content)
            tar.addfile(info, file)
    data = bytearray(buffer.getvalue())
    begin = choose.randrange(1, 8) * BLOCKS * tarfile.BLOCKSIZE  # per member
    if kind.endswith("flip"):
        data[choose.randrange(100, len(data) - 100)] ^= 1 << choose.randrange(8)
    elif kind == "header":
        data[begin + choose.randrange(tarfile.BLOCKSIZE)] ^= 1 << choose.randrange(8)
    elif kind == "cut":
        del data[begin:]
    elif kind == "no end":
        del data[8 * BLOCKS * tarfile.BLOCKSIZE + choose.choice((0, 1, tarfile.BLOCKSIZE)) :]
    else:
        del data[-choose.randrange(1, 20) :]
    return bytes(data)


@pytest.mark.parametrize("kind", ["gz flip", "gz tail", "bz2 flip", "xz flip", "header", "cut", "no end"])
def test_a_corrupt_archive_is_rejected_entirely(tmp_path, kind):
    path = tmp_path / "part_0.tar"
    for seed in range(20):
        path.write_bytes(damaged(kind, seed))
        with pytest.raises(FailedError, match="tar archive"):
            run(tmp_path, path)
        assert not list((tmp_path / "out").iterdir())


def test_a_premature_end_of_archive_marker_is_an_error(tmp_path):
    """Cover a member zeroed by a power cut, two concatenated archives, and a file of zeros."""
    whole = archive(tmp_path, *[member(name, content=content) for name, content in CONTENT.items()]).read_bytes()
    size = BLOCKS * tarfile.BLOCKSIZE
    for content in (whole[:size] + bytes(size) + whole[2 * size :], whole + whole, bytes(10240), b""):
        for pack in (bytes, gzip.compress):
            (tmp_path / "part_0.tar").write_bytes(pack(content))
            with pytest.raises(FailedError, match="tar archive"):
                run(tmp_path, tmp_path / "part_0.tar")
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize(
    ("kind", "size", "message"),
    [
        (tarfile.REGTYPE, 10**18, "huge.mp4.*1000000000000000000"),
        (tarfile.REGTYPE, 10**11, "unexpected end of data"),
        # These would be read into memory.
        (tarfile.XHDTYPE, 10**9, "header"),
        (tarfile.GNUTYPE_LONGNAME, 10**9, "header"),
        # A sparse file may contain less data than its declared size.
        (tarfile.GNUTYPE_SPARSE, 512, "refused: .* special file"),
    ],
)
def test_a_huge_declared_size_is_refused_without_allocating_it(tmp_path, kind, size, message):
    info = tarfile.TarInfo("huge.mp4")
    info.size, info.type = size, kind
    content = info.tobuf(format=tarfile.GNU_FORMAT) + bytes(2048)
    for pack in (bytes, gzip.compress):
        (tmp_path / "part_0.tar").write_bytes(pack(content))
        with pytest.raises(FailedError, match=message):
            run(tmp_path, tmp_path / "part_0.tar")
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.parametrize("tar_format", [tarfile.GNU_FORMAT, tarfile.PAX_FORMAT], ids=["gnu", "pax"])
@pytest.mark.parametrize("position", [0, 1])
def test_a_compressed_header_is_not_expanded_in_memory(tmp_path, tar_format, position):
    """Unlike a truncated archive, this one has all the bytes that its header declares."""
    members = [member("good.mp4")]
    members.insert(position, member("a" * 32 * MAX_HEADER_BYTES))
    path = tmp_path / "part_0.tar"
    with tarfile.open(path, "w:gz", format=tar_format, compresslevel=1) as tar:
        for info, content in members:
            tar.addfile(info, content)

    tracemalloc.start()
    try:
        with pytest.raises(FailedError, match="header"):
            run(tmp_path, path)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 4 * MAX_HEADER_BYTES


def test_several_headers_of_one_member_share_the_limit(tmp_path):
    headers = [tarfile.TarInfo.create_pax_global_header({key: "a" * (MAX_HEADER_BYTES // 2)}) for key in "abc"]
    path = archive(tmp_path, member("good.mp4"))
    path.write_bytes(b"".join(headers) + path.read_bytes())
    with pytest.raises(FailedError, match="header"):
        run(tmp_path, path)


def test_the_limit_on_headers_applies_to_each_member_and_not_to_its_content(tmp_path):
    members = [member(f"{number}.mp4", content=bytes(2 * MAX_HEADER_BYTES)) for number in range(3)]
    for info, _ in members:
        info.pax_headers = {"comment": "a" * (MAX_HEADER_BYTES // 2)}
    assert run(tmp_path, archive(tmp_path, *members)) == 3
    assert (tmp_path / "out/2.mp4").stat().st_size == 2 * MAX_HEADER_BYTES


def test_a_name_that_looks_like_a_signature_is_not_taken_for_compression(tmp_path):
    assert run(tmp_path, archive(tmp_path, member("BZh91AY.mp4"))) == 1


def test_nothing_is_written_through_a_symlink_in_the_destination(tmp_path):
    (tmp_path / "out").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "out" / "x").symlink_to(tmp_path / "elsewhere")
    (tmp_path / "out" / "b.mp4").symlink_to(tmp_path / "elsewhere" / "b.mp4")
    with pytest.raises(FailedError, match=r"refused: .*x/y/a\.mp4"):
        run(tmp_path, archive(tmp_path, member("c.mp4"), member("x/y/a.mp4")))
    assert not (tmp_path / "out" / "c.mp4").exists()
    # A symlink at a file's path is replaced, not followed.
    assert run(tmp_path, archive(tmp_path, member("b.mp4"))) == 1
    assert (tmp_path / "out" / "b.mp4").read_bytes() == b"x" and not (tmp_path / "out" / "b.mp4").is_symlink()
    assert not list((tmp_path / "elsewhere").iterdir())


def test_extraction_ends_on_a_stop_request_or_at_the_disk_reserve(tmp_path):
    path = archive(tmp_path, member("a.mp4"))
    with pytest.raises(StoppedError):
        extract(path, session(tmp_path, 1e9))
    stopped = session(tmp_path)
    stopped.stop.set()
    with pytest.raises(StoppedError):
        extract(path, stopped)
    assert not list((tmp_path / "out").iterdir())


names = st.text(st.sampled_from("ab./\\~"), min_size=1, max_size=12)


@given(
    st.lists(st.tuples(names, st.sampled_from([tarfile.REGTYPE, tarfile.SYMTYPE, tarfile.LNKTYPE]), names), max_size=6)
)
def test_no_member_name_escapes_the_destination(tmp_path_factory, members):
    folder = tmp_path_factory.mktemp("any")
    path = archive(folder, *[member(name, kind, target) for name, kind, target in members])
    try:
        run(folder, path)
    except FailedError:
        assert not list((folder / "out").iterdir())
    except OSError:  # a file where a folder is expected
        pass
    assert {p.name for p in folder.iterdir()} == {"part_0.tar", "out"}
    root = (folder / "out").resolve()
    for extracted in (folder / "out").rglob("*"):
        assert not extracted.is_symlink() and extracted.resolve().is_relative_to(root)

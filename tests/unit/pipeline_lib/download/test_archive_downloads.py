"""Test downloading and extracting archives from a real server."""

import io
import os
import shutil
import subprocess
import sys
import tarfile

import pytest
from download_runs import CONTENT, causes, fetch, settings, url_list
from loopback_server import Resource, loopback_server


def tar_of(members: dict[str, bytes], mode: str = "w:gz") -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode=mode) as tar:
        for name, content in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))
    return buffer.getvalue()


def test_archives_in_the_cvdf_layout(tmp_path):
    """A list on the server names numbered archives of flat clips. The connection drops during their download."""
    first = {f"id{index:09d}_000000_000010.mp4": CONTENT[: 1000 + index] for index in range(20)}
    second = {f"jd{index:09d}_000000_000010.mp4": CONTENT[: 9000 + index] for index in range(20)}
    resources = {
        "/train/part_0.tar.gz": Resource(tar_of(first), drop_after=5000),
        "/train/part_1.tar.gz": Resource(tar_of(second), drop_after=50_000),
        "/train/part_2.tar.gz": Resource(tar_of(first)[:-300]),
        "/train/part_3.tar.gz": Resource(b"no archive at all"),
    }
    with loopback_server(resources) as server:
        text = "".join(f"{server.url}{path}\n" for path in resources)
        server.resources["/k400_train_path.txt"] = Resource(text.encode(), content_type="text/plain")
        download = settings(tmp_path, kind="archives", urls=f"{server.url}/k400_train_path.txt")
        summary = fetch(tmp_path, download)
        assert sorted(causes(summary)) == ["part_2.tar.gz", "part_3.tar.gz"]
        assert all(cause.startswith("no sound tar archive") for cause in causes(summary).values())
        before = dict(server.requests)
        assert fetch(tmp_path, download) == summary
        after = dict(server.requests)
        assert before.pop("/k400_train_path.txt") + 1 == after.pop("/k400_train_path.txt")
        assert before == after
    videos = {path.name: path.read_bytes() for path in (tmp_path / "videos").glob("[!.]*")}
    assert videos == first | second, "only the clips should remain"


@pytest.mark.slow
def test_two_downloads_to_one_folder_do_not_mix_their_files(tmp_path):
    videos = {f"{number}.mp4": CONTENT[number:] for number in range(40)}
    fetching = (
        "import sys; from pathlib import Path; from download_runs import fetch, settings\n"
        "urls, folder = sys.argv[1:]\n"
        "download = settings(Path(folder).parent, kind='archives', urls=urls, timeout_seconds=30.0)\n"
        "assert fetch(Path(folder), download)['done'] == 1\n"
    )
    with loopback_server({"/part.tar": Resource(tar_of(videos, "w"))}) as server:
        urls = url_list(tmp_path, server, "/part.tar")
        commands = [[sys.executable, "-c", fetching, urls, str(tmp_path / name)] for name in ("mine", "yours")]
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        both = [subprocess.Popen(command, stderr=subprocess.PIPE, text=True, env=environment) for command in commands]
        stderr = [process.communicate(timeout=120)[1] for process in both]
    assert [process.returncode for process in both] == [0, 0], stderr
    assert {path.name: path.read_bytes() for path in (tmp_path / "videos").glob("[!.]*")} == videos


def test_a_new_output_folder_does_not_download_again(tmp_path):
    with loopback_server({"/part.tar": Resource(tar_of({"a.mp4": CONTENT}))}) as server:
        download = settings(tmp_path, kind="archives", urls=url_list(tmp_path, server, "/part.tar"))
        assert fetch(tmp_path / "one", download)["done"] == 1
        assert fetch(tmp_path / "two", download)["done"] == 1
        assert server.requests["/part.tar"] == 1


def test_archives_whose_files_are_gone_are_downloaded_again(tmp_path):
    """The ledger is not enough to skip an archive, because the destination may be new or emptied."""
    resources = {
        f"/part_{part}.tar": Resource(tar_of({f"{part}_{n}.mp4": CONTENT[:99] for n in range(9)})) for part in "ab"
    }
    with loopback_server(resources) as server:
        common = {"kind": "archives", "urls": url_list(tmp_path, server, *resources)}
        for folder in ("one", "two"):
            assert fetch(tmp_path, settings(tmp_path, **common, destination=str(tmp_path / folder)))["done"] == 2
            assert len(list((tmp_path / folder).glob("[!.]*"))) == 18
        shutil.rmtree(tmp_path / "two")
        (tmp_path / "one/a_0.mp4").unlink()
        before = sum(server.requests.values())
        fetch(tmp_path, settings(tmp_path, **common, destination=str(tmp_path / "one")))
        assert sum(server.requests.values()) == before, "one missing video must not trigger a new download"
        assert fetch(tmp_path, settings(tmp_path, **common, destination=str(tmp_path / "two")))["done"] == 2
        assert len(list((tmp_path / "two").glob("[!.]*"))) == 18


def test_links_across_several_archives_cannot_escape_the_destination(tmp_path):
    """Two archives are each harmless, but their links combined would let a third write outside the destination."""

    def tar(*members: tuple[str, bytes, str]) -> bytes:
        buffer = io.BytesIO()
        with tarfile.open(fileobj=buffer, mode="w") as file:
            for name, kind, value in members:
                info = tarfile.TarInfo(name)
                info.type, info.linkname, info.mode = kind, value if kind == tarfile.SYMTYPE else "", 0o755
                info.size = len(value) if kind == tarfile.REGTYPE else 0
                file.addfile(info, io.BytesIO(value.encode()))
        return buffer.getvalue()

    folder, link, plain = tarfile.DIRTYPE, tarfile.SYMTYPE, tarfile.REGTYPE
    resources = {
        "/1.tar": Resource(tar(("x", folder, ""), ("x/y", link, "../z/w/../.."))),
        "/2.tar": Resource(tar(("z", folder, ""), ("z/w", link, "."))),
        "/3.tar": Resource(tar(("x/y", folder, ""), ("x/y/secret.txt", plain, "overwritten"))),
    }
    (tmp_path / "secret.txt").write_text("mine")
    with loopback_server(resources) as server:
        urls = url_list(tmp_path, server, *resources)
        summary = fetch(tmp_path, settings(tmp_path, kind="archives", urls=urls, workers=1))
    failures = causes(summary)
    assert set(failures) == {"1.tar", "2.tar"}
    assert "'x/y'" in failures["1.tar"] and "'z/w'" in failures["2.tar"]
    assert (tmp_path / "secret.txt").read_text() == "mine"
    assert (tmp_path / "videos" / "x" / "y" / "secret.txt").read_text() == "overwritten"
    assert not any(path.is_symlink() for path in tmp_path.rglob("*"))


def test_a_corrupt_archive_is_never_marked_done_and_can_be_retried(tmp_path):
    good = tar_of({"a.mp4": CONTENT, "b.mp4": CONTENT})
    with loopback_server({"/part.tar.gz": Resource(good[:-3])}) as server:
        download = settings(tmp_path, kind="archives", urls=url_list(tmp_path, server, "/part.tar.gz"))
        for attempt in (False, True):
            summary = fetch(tmp_path, download, retry_failed=attempt)
            assert summary["done"] == 0 and causes(summary)["part.tar.gz"].startswith("no sound tar archive")
        assert not list((tmp_path / "videos").glob("[!.]*"))
        lines = (tmp_path / "videos" / ".test.outcomes.jsonl").read_text().split()
        assert not any('"done"' in line for line in lines)
        server.resources["/part.tar.gz"].content = good
        assert fetch(tmp_path, download, retry_failed=True)["done"] == 1
        assert server.requests["/part.tar.gz"] == 3
    assert sorted(path.name for path in (tmp_path / "videos").glob("[!.]*")) == ["a.mp4", "b.mp4"]


def test_an_archive_is_not_downloaded_again_after_a_kill_before_extraction(tmp_path):
    (tmp_path / "videos").mkdir()
    (tmp_path / "videos" / "part.tar").write_bytes(tar_of({"a.mp4": CONTENT}))
    (tmp_path / "videos" / ".test.outcomes.jsonl").write_text('{"key": "part.tar", "sta')
    with loopback_server({}) as server:
        download = settings(tmp_path, kind="archives", urls=url_list(tmp_path, server, "/part.tar"))
        summary = fetch(tmp_path, download)
        assert summary["done"] == 1 and fetch(tmp_path, download) == summary
        assert not server.requests
    assert [path.name for path in (tmp_path / "videos").glob("[!.]*")] == ["a.mp4"]


def test_an_impossibly_large_file_fails_only_its_own_item(tmp_path):
    info = tarfile.TarInfo("huge.mp4")
    info.size = 10**18
    resources = {
        "/header.tar": Resource(info.tobuf(format=tarfile.GNU_FORMAT) + bytes(1024)),
        "/length.tar": Resource(tar_of({"a.mp4": CONTENT}), claims=10**18),
        "/good.tar": Resource(tar_of({"good.mp4": CONTENT})),
    }
    with loopback_server(resources) as server:
        download = settings(tmp_path, kind="archives", urls=url_list(tmp_path, server, *resources), workers=1)
        summary = fetch(tmp_path, download)
        assert (summary["done"], sorted(causes(summary))) == (1, ["header.tar", "length.tar"])
        assert "claims 1000000000000000000 bytes" in causes(summary)["length.tar"]
        before = sum(server.requests.values())
        assert fetch(tmp_path, download) == summary
        assert sum(server.requests.values()) == before
    assert (tmp_path / "videos" / "good.mp4").read_bytes() == CONTENT

"""Test the download stage against a real server: successes, retries and failures."""

import errno
import hashlib
import os
import re
import shutil
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest
from download_runs import CONTENT, causes, fetch, parts_left, settings, url_list
from loopback_server import Resource, loopback_server
from surroundings import require

from pipeline_lib.artifacts.checksums import read_checked_json
from pipeline_lib.config.download import Download
from pipeline_lib.config.job_specs import DownloadSpec
from pipeline_lib.download.summary import outcomes_file
from pipeline_lib.utils.errors import UserError


def test_every_kind_of_response(tmp_path):
    resources = {
        "/plain.mp4": Resource(CONTENT),
        "/slow.mp4": Resource(CONTENT, delay=0.3),
        "/forbidden.mp4": Resource(CONTENT, statuses=[403], forever=True),
        "/busy.mp4": Resource(CONTENT, statuses=[429, 429], retry_after="0"),
        "/ill.mp4": Resource(CONTENT, statuses=[500, 503]),
        "/dead.mp4": Resource(CONTENT, statuses=[500], forever=True),
        "/drops.mp4": Resource(CONTENT, drop_after=100_000),
        "/cut.mp4": Resource(CONTENT, drop_after=150_000, polite=True),
        "/hangs.mp4": Resource(CONTENT, stall_after=1000),
        "/page.mp4": Resource(b"<html>please log in</html>", content_type="text/html; charset=utf-8"),
        "/moved.mp4": Resource(redirect="/plain.mp4"),
        "/nothing.mp4": Resource(CONTENT, drop_after=0),
        "/a%20b.mp4": Resource(CONTENT),
    }
    with loopback_server(resources) as server:
        urls = url_list(tmp_path, server, *resources, "/gone.mp4")
        summary = fetch(tmp_path, settings(tmp_path, urls=urls))
        patterns = {
            "dead.mp4": r"HTTP 500.*\b4\b",
            "forbidden.mp4": "HTTP 403",
            "gone.mp4": "HTTP 404",
            "nothing.mp4": r"connection.*\b4\b",
            "page.mp4": "web page",
        }
        failures = causes(summary)
        assert set(failures) == set(patterns)
        for name, pattern in patterns.items():
            assert re.search(pattern, failures[name]), name
        assert (summary["items"], summary["done"], summary["failed"]) == (14, 9, 5)
        done = ["plain", "slow", "busy", "ill", "drops", "cut", "hangs", "moved", "a b"]
        for name in done:
            assert (tmp_path / "videos" / f"{name}.mp4").read_bytes() == CONTENT
        # Permanent errors are not retried. Transient errors are retried until the request succeeds.
        assert server.requests["/forbidden.mp4"] == server.requests["/gone.mp4"] == 1
        assert server.requests["/busy.mp4"] == server.requests["/ill.mp4"] == 3
        assert server.requests["/dead.mp4"] == 4
        # The file arrives in four parts of 100,000 bytes, and no byte is sent twice.
        assert server.requests["/drops.mp4"] == 4
        assert server.sent["/drops.mp4"] == len(CONTENT)
        assert server.requests["/cut.mp4"] == 3 and server.sent["/cut.mp4"] == len(CONTENT)
        assert {"bytes=100000-", "bytes=200000-", "bytes=300000-", "bytes=1000-"} <= set(server.range_headers)

        # A second run requests neither the finished nor the failed files.
        before = sum(server.requests.values())
        assert fetch(tmp_path, settings(tmp_path, urls=urls)) == summary
        assert sum(server.requests.values()) == before
        assert read_checked_json(tmp_path / "out" / "summary.json") == summary

        # Failed files are retried only on request.
        resources["/dead.mp4"].statuses = []
        summary = fetch(tmp_path, settings(tmp_path, urls=urls), retry_failed=True)
        assert sorted(causes(summary)) == ["forbidden.mp4", "gone.mp4", "nothing.mp4", "page.mp4"]
        assert server.requests["/plain.mp4"] == 2  # the request and its redirect
        assert server.requests["/forbidden.mp4"] == 2


@pytest.mark.slow
def test_dropped_connections_do_not_use_up_retries_while_the_download_progresses(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT, drop_after=10_000)}) as server:
        summary = fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, "/a.mp4"), retries=1))
        assert summary["done"] == 1 and server.requests["/a.mp4"] == 40
    assert (tmp_path / "videos" / "a.mp4").read_bytes() == CONTENT
    assert parts_left(tmp_path / "videos") == []


@pytest.mark.parametrize("broken", ["ranges", "validator"])
def test_a_download_restarts_if_the_server_does_not_support_ranges(tmp_path, broken):
    options = {broken: False}
    with loopback_server({"/a.mp4": Resource(CONTENT, drop_after=399_999, num_drops=2, **options)}) as server:
        assert fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, "/a.mp4")))["done"] == 1
        assert server.sent["/a.mp4"] == 2 * 399_999 + len(CONTENT)
    assert (tmp_path / "videos" / "a.mp4").read_bytes() == CONTENT


def test_a_file_that_changes_on_the_server_is_not_resumed(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT, drop_after=100_000, num_drops=1)}) as server:
        urls = url_list(tmp_path, server, "/a.mp4")
        stop = threading.Event()
        changed = bytes(reversed(CONTENT))

        def change() -> None:
            while not server.sent["/a.mp4"]:
                time.sleep(0.001)
            server.resources["/a.mp4"].content = changed

        thread = threading.Thread(target=change)
        thread.start()
        assert fetch(tmp_path, settings(tmp_path, urls=urls, backoff_seconds=0.2), stop=stop)["done"] == 1
        thread.join()
    assert (tmp_path / "videos" / "a.mp4").read_bytes() == changed


def test_listed_checksums_and_sizes_are_verified(tmp_path):
    sha256, md5 = hashlib.sha256(CONTENT).hexdigest(), hashlib.md5(CONTENT).hexdigest()
    with loopback_server({f"/{name}": Resource(CONTENT) for name in "abcde"}) as server:
        lines = [
            "url,path,sha256,md5,size",
            f"{server.url}/a,class one/a.mp4,{sha256},{md5},{len(CONTENT)}",
            f"{server.url}/b,b.mp4,{'0' * 64},,",
            f"{server.url}/c,c.mp4,,{'0' * 32},",
            f"{server.url}/d,d.mp4,,,12",
            f"{server.url}/e,e.mp4,{sha256.upper()},,",
        ]
        (tmp_path / "urls.csv").write_text("\n".join(lines))
        summary = fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / "urls.csv"), retries=1))
        assert server.requests["/b"] == 2, "a corrupt transfer is retried once"
    assert (tmp_path / "videos" / "class one" / "a.mp4").read_bytes() == CONTENT
    assert (tmp_path / "videos" / "e.mp4").exists()
    actual = causes(summary)
    assert actual["b.mp4"].startswith(f"damaged: sha256 is {sha256}") and "damaged: md5" in actual["c.mp4"]
    assert actual["d.mp4"] == f"the server has {len(CONTENT)} bytes, the list says 12"
    assert not (tmp_path / "videos" / "b.mp4").exists()
    assert parts_left(tmp_path / "videos") == []


def test_template_filled_from_official_annotations(tmp_path):
    annotation = tmp_path / "train.csv"
    annotation.write_text(
        "label,youtube_id,time_start,time_end,split\n"
        "air drumming,-AirDrum_02,0,10,train\nair drumming,-AirDrum_02,10,20,train\nabseiling,gone0000000,3,13,train\n"
    )
    wanted = [f"/k/air%20drumming/-AirDrum_02_{t:06d}_{t + 10:06d}.mp4" for t in (0, 10)]
    with loopback_server({path: Resource(CONTENT) for path in wanted}) as server:
        download = settings(
            tmp_path,
            template=server.url + "/k/{label}/{id}_{start:06d}_{end:06d}.mp4",
            annotations=[str(annotation)],
        )
        summary = fetch(tmp_path, download)
    assert causes(summary) == {"gone0000000_000003_000013.mp4": "HTTP 404"}
    assert (tmp_path / "videos" / "-AirDrum_02_000010_000020.mp4").read_bytes() == CONTENT


@pytest.mark.slow
def test_rate_and_worker_limits_are_respected(tmp_path):
    names = [f"/{index}.mp4" for index in range(8)]
    with loopback_server({name: Resource(CONTENT[:1000], delay=0.15) for name in names}) as server:
        fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, *names), workers=4))
        assert 2 <= server.most_active <= 4
    with loopback_server({name: Resource(CONTENT[:1000]) for name in names}) as server:
        shutil.rmtree(tmp_path / "videos")
        fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, *names), requests_per_second=20.0))
        gaps = sorted(server.times)
        assert gaps[-1] - gaps[0] >= 7 / 20 - 0.05
    with loopback_server({"/big.mp4": Resource(CONTENT)}) as server:
        begin = time.monotonic()
        fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, "/big.mp4"), megabytes_per_second=1.0))
        # The first chunk is not throttled, and each later chunk waits for the previous ones.
        assert time.monotonic() - begin >= (len(CONTENT) - 2 * 65536) / 1e6


def test_unreachable_servers_are_reported(tmp_path):
    with loopback_server({"/c.mp4": Resource(CONTENT)}) as server:
        urls = ("http://127.0.0.1:99999/a.mp4", "http://127.0.0.1:1/b.mp4", f"{server.url}/c.mp4")
        (tmp_path / "urls.txt").write_text("\n".join(urls))
        actual = causes(fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / "urls.txt"), retries=1)))
    assert actual["a.mp4"].startswith("no usable URL")
    assert "Connection refused, after 2 attempts" in actual["b.mp4"]


def test_proxy_environment_variables_are_respected(tmp_path, monkeypatch):
    """The server receives absolute URLs, like a proxy. Clusters often have no other route to the internet."""
    with loopback_server({"http://videos.example/a.mp4": Resource(CONTENT)}) as server:
        for name in ("no_proxy", "NO_PROXY", "HTTP_PROXY"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("http_proxy", server.url)
        (tmp_path / "urls.txt").write_text("http://videos.example/a.mp4\n")
        assert fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / "urls.txt")))["done"] == 1
    assert (tmp_path / "videos/a.mp4").read_bytes() == CONTENT


def test_a_network_outage_does_not_mark_videos_as_failed(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT)}) as server:
        urls = url_list(tmp_path, server, *(f"/{index}.mp4" for index in range(9)))
    download = settings(tmp_path, urls=urls, retries=1)
    with pytest.raises(UserError, match=r"0 of 9.*network"):
        fetch(tmp_path, download)
    assert (tmp_path / "videos" / ".test.outcomes.jsonl").read_text().strip() == ""
    assert not (tmp_path / "out" / "summary.json").exists()


def test_a_disk_error_does_not_mark_videos_as_failed(tmp_path, monkeypatch):
    def publish(*_: object) -> None:
        raise OSError(errno.ESTALE, "Stale file handle")

    with loopback_server({"/a.mp4": Resource(CONTENT)}) as server:
        download = settings(tmp_path, urls=url_list(tmp_path, server, "/a.mp4"))
        with monkeypatch.context() as patch:
            patch.setattr("pipeline_lib.download.transfer.publish", publish)
            with pytest.raises(UserError, match="Stale file handle"):
                fetch(tmp_path, download)
        assert fetch(tmp_path, download)["done"] == 1


@pytest.mark.slow
def test_retry_after_is_obeyed(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT, statuses=[429], retry_after="1")}) as server:
        assert fetch(tmp_path, settings(tmp_path, urls=url_list(tmp_path, server, "/a.mp4")))["done"] == 1
        assert server.times[1] - server.times[0] >= 1.0


def test_persistent_rate_limiting_stops_the_stage_without_marking_videos_as_failed(tmp_path):
    names = [f"/{index}.mp4" for index in range(20)]
    refusal = {"statuses": [429], "forever": True, "retry_after": "some day"}
    with loopback_server({name: Resource(**refusal) for name in names}) as server:
        download = settings(tmp_path, urls=url_list(tmp_path, server, *names), retries=0, workers=1)
        with pytest.raises(UserError, match=r"0 of 20.*requests_per_second"):
            fetch(tmp_path, download)
        assert sum(server.requests.values()) == 3
        assert not (tmp_path / "out" / "summary.json").exists()
        for entry in server.resources.values():
            entry.statuses, entry.content = [], CONTENT
        assert fetch(tmp_path, download)["done"] == 20


def run_command(download: Download, output: Path, **options: object) -> subprocess.Popen:
    spec = DownloadSpec(name="test", download=download).model_dump_json()
    return subprocess.Popen(
        [
            sys.executable,
            "-m",
            "pipeline_lib",
            "job",
            "download",
            "--spec",
            spec,
            "--output",
            str(output),
        ],
        stderr=subprocess.PIPE,
        text=True,
        **options,
    )


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_an_interrupted_download_resumes(tmp_path, number):
    with loopback_server({"/a.mp4": Resource(CONTENT * 5), "/b.mp4": Resource(CONTENT)}) as server:
        urls = url_list(tmp_path, server, "/a.mp4", "/b.mp4")
        slow = settings(tmp_path, urls=urls, megabytes_per_second=0.5, workers=1)
        process = run_command(slow, tmp_path / "out" / "summary.json")
        part = tmp_path / "videos" / ".a.mp4.part"
        deadline = time.monotonic() + 60
        while not (part.exists() and part.stat().st_size > 300_000):
            assert time.monotonic() < deadline and process.poll() is None
            time.sleep(0.01)
        process.send_signal(number)
        _, message = process.communicate(timeout=30)
        if number == signal.SIGTERM:
            assert process.returncode == os.EX_TEMPFAIL and message and "Traceback" not in message
        assert not (tmp_path / "out" / "summary.json").exists()
        have = part.stat().st_size
        assert 300_000 < have < 2_000_000
        assert fetch(tmp_path, settings(tmp_path, urls=urls))["done"] == 2
        assert server.range_headers == [f"bytes={have}-"]
    assert (tmp_path / "videos" / "a.mp4").read_bytes() == CONTENT * 5


def test_a_full_disk_stops_cleanly_without_marking_videos_as_failed(tmp_path):
    """A file-size limit makes the write fail in the kernel; the free-space check is tested with a reserve."""
    with loopback_server({f"/{name}.mp4": Resource(CONTENT) for name in "abc"}) as server:
        urls = url_list(tmp_path, server, "/a.mp4", "/b.mp4", "/c.mp4")
        reserve = shutil.disk_usage(tmp_path).total / 1e9
        with pytest.raises(UserError, match="min_free_gigabytes"):
            fetch(tmp_path, settings(tmp_path, urls=urls, min_free_gigabytes=reserve))
        assert server.sent == {} or sum(server.sent.values()) <= 2 * len(CONTENT)
        assert not list((tmp_path / "videos").glob("*.mp4"))
        assert fetch(tmp_path, settings(tmp_path, urls=urls))["done"] == 3


@pytest.fixture
def disk(tmp_path):
    """Mount a file system of 1 MiB, and yield its folder."""
    folder = tmp_path / "disk"
    folder.mkdir()
    require("mount")
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=1m", "none", str(folder)], capture_output=True)
    if mounted.returncode:
        # Only a separate file system can be filled safely, and containers forbid mounting even for root.
        pytest.skip("needs a small file system; run it as root, with the permission to mount")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def resize(disk: Path, num_bytes: int) -> None:
    subprocess.run(["mount", "-o", f"remount,size={num_bytes}", str(disk)], check=True)


@pytest.mark.slow
def test_a_disk_that_fills_up_while_writing(tmp_path, disk):
    # The disk cannot hold all five files.
    with loopback_server({f"/{index}.mp4": Resource(CONTENT) for index in range(5)}) as server:
        urls = url_list(tmp_path, server, *server.resources)
        small = settings(tmp_path, urls=urls, destination=str(disk / "videos"), workers=3)
        process = run_command(small, tmp_path / "out" / "summary.json")
        _, message = process.communicate(timeout=60)
        assert process.returncode == 2 and "Traceback" not in message
        assert "error: " in message
        done = sorted(path.name for path in (disk / "videos").glob("*.mp4"))
        assert len(done) <= 2
        assert all((disk / "videos" / name).read_bytes() == CONTENT for name in done)
        resize(disk, 10_000_000)
        assert fetch(tmp_path, small)["done"] == 5


@pytest.mark.parametrize("names", [["/gone.mp4"], ["/gone.mp4", "/a.mp4"]])
def test_a_disk_without_room_for_the_ledger_stops_the_download(tmp_path, disk, names):
    # The lock takes the only page, and the failure of the first item is the next thing to be written.
    resize(disk, os.sysconf("SC_PAGE_SIZE"))
    with loopback_server({"/a.mp4": Resource(CONTENT, delay=0.3)}) as server:
        urls = url_list(tmp_path, server, *names)
        small = settings(tmp_path, urls=urls, destination=str(disk / "videos"), workers=1)
        with pytest.raises(UserError, match=os.strerror(errno.ENOSPC)):
            fetch(tmp_path, small)
        assert not (tmp_path / "out" / "summary.json").exists()

        resize(disk, 10_000_000)
        summary = fetch(tmp_path, small)
    assert (summary["done"], list(causes(summary))) == (len(names) - 1, ["gone.mp4"])


def test_other_errors_of_the_ledger_are_not_blamed_on_a_full_disk(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT)}) as server:
        download = settings(tmp_path, urls=url_list(tmp_path, server, "/a.mp4"))
        outcomes_file("test", download).mkdir(parents=True)
        with pytest.raises(IsADirectoryError):
            fetch(tmp_path, download)


def test_user_mistakes_give_a_clear_error(tmp_path):
    bad = {
        "absolute.csv": "url,path\nhttp://h/a,/etc/passwd\n",
        "climbs.csv": "url,path\nhttp://h/a,../../a.mp4\n",
        "twice.txt": "http://h/x/a.mp4\nhttp://h/y/a.mp4\n",
        "nourl.txt": "file:///etc/passwd\n",
        "empty.txt": "# nothing\n",
        "size.csv": "url,size\nhttp://h/a.mp4,many\n",
    }
    for name, text in bad.items():
        (tmp_path / name).write_text(text)
        with pytest.raises(UserError):
            fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / name)))
    with pytest.raises(UserError):
        fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / "absent.txt")))
    annotation = tmp_path / "list.csv"
    annotation.write_text("youtube_id\nabc\n")
    with pytest.raises(UserError, match="entry 1"):
        fetch(tmp_path, settings(tmp_path, template="http://h/{id}_{begin}", annotations=[str(annotation)]))
    annotation.write_text("name\nabc\n")
    with pytest.raises(UserError, match="youtube_id"):
        fetch(tmp_path, settings(tmp_path, template="http://h/{id}", annotations=[str(annotation)]))


def test_a_download_is_not_written_through_a_symlink(tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "videos").mkdir()
    (tmp_path / "videos" / "x").symlink_to(tmp_path / "elsewhere")
    with loopback_server({"/a": Resource(CONTENT), "/b": Resource(CONTENT)}) as server:
        (tmp_path / "urls.csv").write_text(f"url,path\n{server.url}/a,x/a.mp4\n{server.url}/b,y/b.mp4\n")
        summary = fetch(tmp_path, settings(tmp_path, urls=str(tmp_path / "urls.csv")))
    assert summary["done"] == 1 and "reached through a link" in causes(summary)["x/a.mp4"]
    assert not list((tmp_path / "elsewhere").iterdir())


def test_a_file_that_does_not_fit_stops_the_download_without_being_marked_as_failed(tmp_path):
    disk = shutil.disk_usage(tmp_path)
    resources = {
        "/big.mp4": Resource(CONTENT, claims=(disk.free + disk.total) // 2),
        "/a.mp4": Resource(CONTENT),
        "/b.mp4": Resource(CONTENT),
    }
    with loopback_server(resources) as server:
        download = settings(tmp_path, urls=url_list(tmp_path, server, *resources), workers=1)
        with pytest.raises(UserError, match=r"0 of 3.* GB are needed"):
            fetch(tmp_path, download)
        resources["/big.mp4"].claims = None
        assert fetch(tmp_path, download)["done"] == 3


def test_a_complete_part_file_is_not_downloaded_again(tmp_path):
    with loopback_server({"/a.mp4": Resource(CONTENT)}) as server:
        urls = url_list(tmp_path, server, "/a.mp4")
        assert fetch(tmp_path, settings(tmp_path, urls=urls))["done"] == 1
        (tmp_path / "videos" / "a.mp4").rename(tmp_path / "videos" / ".a.mp4.part")
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        note = f'{server.url}/a.mp4\n"{hashlib.md5(CONTENT).hexdigest()}"\n{boot}\n0'
        (tmp_path / "videos" / ".a.mp4.part.note").write_text(note)
        assert fetch(tmp_path, settings(tmp_path, urls=urls))["done"] == 1
        assert server.sent["/a.mp4"] == len(CONTENT)
    assert (tmp_path / "videos" / "a.mp4").read_bytes() == CONTENT
    assert parts_left(tmp_path / "videos") == []

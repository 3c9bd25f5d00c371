"""Test yt-dlp against a loopback server, and the trimming of real clips with ffmpeg."""

import socket
import threading
import time
from pathlib import Path

import av
import pytest
from loopback_server import Resource, loopback_server
from test_download_stage import causes, fetch, settings

from pipeline_lib.download.session import DownloadSession, FailedError, StoppedError
from pipeline_lib.download.stage import run_download
from pipeline_lib.download.transfer import arguments, trim
from pipeline_lib.utils.errors import UserError

pytestmark = pytest.mark.media
CLIP = "aBsEiLiNg01_000000_000010.mp4"


def shape_of(path: Path) -> tuple[int, float, int, int]:
    """Decode a video and return its frame count, duration in seconds, width and height."""
    with av.open(str(path)) as container:
        stream = container.streams.video[0]
        frames = [frame.time for frame in container.decode(stream)]
        return len(frames), len(frames) / float(stream.average_rate), stream.width, stream.height


@pytest.mark.slow
def test_trimming_is_frame_accurate(tmp_path, media):
    source = media / "clips"
    video = sorted(path for path in source.iterdir() if path.suffix == ".mp4")[0]
    num_frames, seconds, width, height = shape_of(video)
    trim(video, tmp_path / "cut.mp4", 1.0, 2.0)
    cut_frames, cut_seconds, *cut_shape = shape_of(tmp_path / "cut.mp4")
    assert abs(cut_frames - num_frames / seconds) <= 1 and abs(cut_seconds - 1.0) <= 0.05
    assert cut_shape == [width, height]
    # The clip's first frame must be the source frame closest to the start time.
    with av.open(str(video)) as container:
        frames = [f.to_ndarray(format="gray").astype(float) for f in container.decode(video=0)]
    with av.open(str(tmp_path / "cut.mp4")) as container:
        first = next(container.decode(video=0)).to_ndarray(format="gray").astype(float)
    differences = [abs(frame - first).mean() for frame in frames]
    assert abs(differences.index(min(differences)) - round(num_frames / seconds)) <= 1


def test_an_interval_outside_the_video_fails(tmp_path, media):
    video = media / "kinetics_sample" / "videos" / "train" / CLIP
    for start, end, message in ((1000.0, 1010.0, "ends before"), (3.0, 3.0, "empty")):
        with pytest.raises(FailedError, match=message):
            trim(video, tmp_path / "cut.mp4", start, end)
    broken = media / "kinetics_sample" / "videos" / "train" / "hTmLpAgE_06_000020_000030.mp4"
    with pytest.raises(FailedError, match="ffmpeg"):
        trim(broken, tmp_path / "cut.mp4", 0.0, 1.0)


def test_a_full_disk_does_not_mark_a_video_as_failed(media):
    video = media / "kinetics_sample" / "videos" / "train" / CLIP
    with pytest.raises(StoppedError, match="disk"):
        trim(video, Path("/dev/full"), 0.0, 1.0)


@pytest.mark.slow
def test_clips_are_downloaded_with_yt_dlp_and_failures_are_reported(tmp_path, media):
    video = next(path for path in sorted((media / "clips").iterdir()) if path.suffix == ".mp4")
    annotation = tmp_path / "train.csv"
    annotation.write_text(
        "label,youtube_id,time_start,time_end,split\n"
        "abseiling,-bSeiling01,1,2,train\nabseiling,gOne0000001,0,10,train\nabseiling,wHole000001,900,910,train\n"
    )
    resources = {f"/{name}.mp4": Resource(video.read_bytes()) for name in ("-bSeiling01", "wHole000001")}
    with loopback_server(resources) as server:
        download = settings(
            tmp_path, kind="youtube", template=server.url + "/{id}.mp4", annotations=[str(annotation)], workers=2
        )
        summary = fetch(tmp_path, download)
        assert summary["done"] == 1
        actual = causes(summary)
        assert actual["gOne0000001_000000_000010.mp4"].startswith("Unable to download webpage: HTTP Error 404")
        assert "ends before 900" in actual["wHole000001_000900_000910.mp4"]
        _, seconds, *_ = shape_of(tmp_path / "videos" / "-bSeiling01_000001_000002.mp4")
        assert abs(seconds - 1.0) <= 0.05
        assert [path.name for path in (tmp_path / "videos").glob("[!.]*")] == ["-bSeiling01_000001_000002.mp4"]
        before = sum(server.requests.values())
        assert fetch(tmp_path, download) == summary
        assert sum(server.requests.values()) == before


@pytest.mark.slow
def test_a_bot_check_stops_the_stage(tmp_path):
    annotation = tmp_path / "ids.csv"
    annotation.write_text("id\n" + "\n".join(f"id{index}" for index in range(10)))
    resources = {f"/id{index}.mp4": Resource(statuses=[429], forever=True) for index in range(10)}
    with loopback_server(resources) as server:
        download = settings(
            tmp_path, kind="youtube", template=server.url + "/{id}.mp4", annotations=[str(annotation)], workers=1
        )
        with pytest.raises(UserError):
            fetch(tmp_path, download)
        assert len(server.requests) <= 3, "the remaining videos must not be requested"


@pytest.mark.slow
def test_a_signal_that_also_kills_ffmpeg_does_not_mark_a_video_as_failed(tmp_path, media, monkeypatch):
    video = next(path for path in sorted((media / "clips").iterdir()) if path.suffix == ".mp4").read_bytes()
    (tmp_path / "ids.csv").write_text("id,time_start,time_end\nclip,0,1\n")
    # This ffmpeg runs until the stage is interrupted and dies with it, as after Ctrl-C in a shell.
    dying = tmp_path / "ffmpeg"
    dying.write_text(
        f"#!/bin/sh\ntouch {tmp_path}/cutting\nwhile [ ! -e {tmp_path}/over ]; do sleep 0.05; done\nexit 255\n"
    )
    dying.chmod(0o755)
    monkeypatch.setattr("pipeline_lib.download.transfer.ffmpeg_executable", lambda: str(dying))
    stop = threading.Event()

    def end() -> None:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline and not (tmp_path / "cutting").exists():
            time.sleep(0.05)
        stop.set()
        (tmp_path / "over").touch()

    with loopback_server({"/clip.mp4": Resource(video)}) as server:
        template = server.url + "/{id}.mp4"
        download = settings(tmp_path, kind="youtube", template=template, annotations=[str(tmp_path / "ids.csv")])
        thread = threading.Thread(target=end)
        thread.start()
        with pytest.raises(UserError):
            run_download("test", download, tmp_path / "out/summary.json", stop=stop)
        thread.join()
        monkeypatch.undo()
        assert fetch(tmp_path, download)["done"] == 1


@pytest.mark.slow
def test_a_server_timeout_does_not_mark_videos_as_failed(tmp_path):
    """Firewalls drop packets, so the connection is not even refused."""
    (tmp_path / "ids.csv").write_text("id\nclip\n")
    with socket.create_server(("127.0.0.1", 0), backlog=0) as silent:
        port = silent.getsockname()[1]
        with socket.create_connection(("127.0.0.1", port)):
            template = f"http://127.0.0.1:{port}/{{id}}.mp4"
            download = settings(
                tmp_path, kind="youtube", template=template, annotations=[str(tmp_path / "ids.csv")], retries=0
            )
            with pytest.raises(UserError, match="network"):
                fetch(tmp_path, download)


@pytest.mark.slow
def test_the_rate_limit_applies_across_all_workers(tmp_path):
    def words(**rates: float) -> str:
        session = DownloadSession(settings(tmp_path, urls="list.txt", workers=4, **rates), threading.Event())
        return " ".join(arguments(tmp_path, session))

    limited = words(megabytes_per_second=2.0, requests_per_second=0.5)
    assert "--limit-rate 500000.0 --sleep-requests 8.0" in limited
    assert "--limit-rate" not in words() and "--sleep-requests" not in words()


@pytest.mark.slow
def test_yt_dlp_resumes_an_interrupted_download(tmp_path, media):
    video = next(path for path in sorted((media / "clips").iterdir()) if path.suffix == ".mp4").read_bytes()
    (tmp_path / "ids.csv").write_text("id\nclip\n")
    with loopback_server({"/clip.mp4": Resource(video)}) as server:
        options = {"kind": "youtube", "template": server.url + "/{id}.mp4", "annotations": [str(tmp_path / "ids.csv")]}
        slow, stop = settings(tmp_path, megabytes_per_second=len(video) / 20e6, **options), threading.Event()
        partial = tmp_path / "videos" / ".clip.mp4.partial"

        def end() -> None:
            deadline = time.monotonic() + 30
            while time.monotonic() < deadline and not any(part.stat().st_size for part in partial.glob("*.part")):
                time.sleep(0.05)
            stop.set()

        thread = threading.Thread(target=end)
        thread.start()
        with pytest.raises(UserError, match="0 of 1"):
            fetch(tmp_path, slow, stop=stop)
        thread.join()
        (part,) = partial.glob("*.part")
        have = part.stat().st_size
        assert 0 < have < len(video)
        assert fetch(tmp_path, settings(tmp_path, **options))["done"] == 1
        assert f"bytes={have}-" in server.range_headers
    assert (tmp_path / "videos" / "clip.mp4").read_bytes() == video
    assert not partial.exists()

"""Network streams from a real server: their clock, a slow consumer, and their passwords."""

import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from small_tree import HEIGHT, WIDTH, make_run, training_spec

from flowdistill import UserError, load_model
from pipeline_lib.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.data.video.ffmpeg import ffmpeg_executable
from pipeline_lib.inference.video import Stream, open_stream, sliding_windows

pytestmark = pytest.mark.slow


def free_address() -> str:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{unused.getsockname()[1]}"


@contextmanager
def camera(filters: str = "null") -> Iterator[Stream]:
    """Four seconds of H.264 at 25 fps, sent in real time. The gray level of a frame is 40 + 40 · its second."""
    address = f"tcp://{free_address()}"
    source = f"color=size={WIDTH}x{HEIGHT}:rate=25:duration=4,format=gray,geq=lum=40+40*T,{filters}"
    encoding = [
        "-fps_mode",
        "passthrough",
        "-pix_fmt",
        "yuv420p",
        "-c:v",
        "libx264",
        "-tune",
        "zerolatency",
        "-f",
        "mpegts",
        "-listen",
        "1",
    ]
    command = [ffmpeg_executable(), "-v", "error", "-re", "-f", "lavfi", "-i", source, *encoding, address]
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as server, ExitStack() as stack:
        stack.callback(server.kill)
        for _ in range(100):
            try:
                stream = stack.enter_context(open_stream(address, 0, lambda _: FrameFormat(short_side=HEIGHT)))
                break
            except UserError:
                time.sleep(0.1)
        yield stream


def test_the_time_of_a_window_survives_dropped_frames() -> None:
    with camera(r"select=not(between(n\,30\,49))") as stream:
        windows = list(sliding_windows(replace(stream, is_live=False), round(stream.fps / 2), round(stream.fps)))
    assert [window.second for window in windows] == pytest.approx([0.5, 1.5, 2.5, 3.5], abs=0.1)
    levels = [window.videos[0][-1].mean() for window in windows]
    # The second window ends in the gap, which repeats a neighbor.
    np.testing.assert_allclose(np.delete(levels, 1), [60, 140, 180], atol=6)
    np.testing.assert_allclose(stream.reader.missing, [[(1.2, 2)]], atol=0.05)


def test_a_slow_consumer_gets_the_newest_window_of_a_live_stream() -> None:
    seconds = []
    with camera() as stream:
        for window in sliding_windows(stream, length=5, step=1):
            seconds.append(window.second)
            time.sleep(0.5)
    assert len(seconds) < 30 and seconds == sorted(set(seconds))
    assert seconds[-1] == pytest.approx(4, abs=0.1)


@pytest.mark.skipif(not shutil.which("mediamtx"), reason="needs the RTSP server mediamtx, e.g. from conda-forge")
def test_the_log_of_an_rtsp_camera_survives_an_outage_a_kill_and_a_restart(tmp_path: Path) -> None:
    make_run(Layout(tmp_path), training_spec("baseline"))
    address = free_address()
    url = f"rtsp://{address}/live"
    unused = "".join(f"{protocol}: false\n" for protocol in ("rtmp", "hls", "webrtc", "srt"))
    (tmp_path / "server.yml").write_text(f"{unused}rtspAddress: {address}\nrtspTransports: [tcp]\npaths:\n  live:\n")
    source = f"-v fatal -re -f lavfi -i testsrc2=size={WIDTH}x{HEIGHT} -c:v libx264 -tune zerolatency -g 10"
    publish = [ffmpeg_executable(), *source.split(), "-rtsp_transport", "tcp", "-f", "rtsp", url]
    log = tmp_path / "log.csv"
    predict = [sys.executable, "-m", "pipeline_lib", "predict", url, "--experiment", "baseline", "--root", tmp_path]
    predict += ["--top", "1", "-o", log]

    def wait_for(condition: Callable[[pd.DataFrame], bool]) -> None:
        deadline = time.monotonic() + 120
        while not (log.exists() and condition(pd.read_csv(log))):
            assert client.poll() is None and time.monotonic() < deadline
            time.sleep(0.5)

    def start(command: list) -> subprocess.Popen:
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.DEVNULL, cwd=tmp_path))
        stack.callback(process.kill)
        return process

    began = pd.Timestamp.now("UTC")
    with ExitStack() as stack:
        start(["mediamtx", "server.yml"])
        time.sleep(3)
        publisher = start(publish)
        client = start(predict)
        wait_for(lambda rows: len(rows) >= 2)
        publisher.kill()
        wait_for(lambda rows: (rows["problem"] == "missing").sum() >= 2)
        start(publish)
        wait_for(lambda rows: rows["label"].tail(2).notna().all())

        client.kill()
        client.wait()
        before = pd.read_csv(log)
        client = start(predict)
        wait_for(lambda rows: len(rows) > len(before))
        client.terminate()
        assert client.wait(30) == 0

    rows = pd.read_csv(log)
    pd.testing.assert_frame_equal(rows.head(len(before)), before)
    assert (rows["label"].isna() == (rows["problem"] == "missing")).all() and before["second"].is_monotonic_increasing
    assert pd.to_datetime(rows["time"], utc=True).between(began, pd.Timestamp.now("UTC")).all()


def test_the_password_of_a_camera_is_never_shown(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    make_run(Layout(tmp_path), training_spec("baseline"))
    address = free_address()
    url = f"rtsp://admin:hunter2@{address}/live?token=hunter2"
    assert main(["predict", url, "--experiment", "baseline", "--root", str(tmp_path)]) == 2
    printed = capfd.readouterr()
    assert f"rtsp://{address}/live" in printed.err and "hunter2" not in printed.err + printed.out
    with pytest.raises(UserError, match="stream") as caught:
        load_model("baseline", tmp_path).predict(url)
    assert "hunter2" not in str(caught.value)

"""Test network streams and pipes: timestamps, outages, slow consumers and password redaction."""

import io
import math
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np
import pandas as pd
import pytest
from known_models import FORMAT, FPS, Pipe, clock_frames, color_meter, record
from small_tree import HEIGHT, WIDTH, make_run, training_spec
from surroundings import require

from flowdistill import UserError, load_model
from flowdistill.__main__ import main
from flowdistill.inference import video
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.video import Stream, StreamError, open_stream, sliding_windows, watch
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.video.ffmpeg import ffmpeg_executable


def free_address() -> str:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{unused.getsockname()[1]}"


@contextmanager
def camera(filters: str = "null") -> Iterator[Stream]:
    """Stream four seconds of H.264 at 25 fps in real time. The gray level at t seconds is 40 + 40 · t."""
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
                stream = stack.enter_context(open_stream(address, 0))
                break
            except UserError:
                time.sleep(0.1)
        yield stream


@pytest.mark.slow
def test_the_time_of_a_window_survives_dropped_frames() -> None:
    with camera(r"select=not(between(n\,30\,49))") as stream:
        windows = list(sliding_windows(stream, [FORMAT], length=12, step=25))
    assert [window.end for window in windows] == pytest.approx([0.5, 1.5, 2.5, 3.5, 4], abs=0.1)
    levels = [window.encode(FORMAT)[-1].mean() for window in windows]
    # The second window ends in the gap, which is filled with a neighboring frame.
    np.testing.assert_allclose(np.delete(levels, 1), [60, 140, 180, 200], atol=6)
    np.testing.assert_allclose(stream.reader.missing, [(1.2, 2)], atol=0.05)


@pytest.mark.slow
def test_a_slow_consumer_gets_the_newest_window_of_a_live_stream() -> None:
    seconds = []
    with camera() as stream:
        for window in video.newest(sliding_windows(stream, [FORMAT], length=5, step=1)):
            seconds.append(window.end)
            time.sleep(0.5)
    assert len(seconds) < 30 and seconds == sorted(set(seconds))
    assert seconds[-1] == pytest.approx(4, abs=0.1)


@pytest.mark.slow
def test_the_log_of_an_rtsp_camera_survives_an_outage_a_kill_and_a_restart(tmp_path: Path) -> None:
    require("mediamtx")
    make_run(Layout(tmp_path), training_spec("baseline"))
    address = free_address()
    url = f"rtsp://{address}/live"
    unused = "".join(f"{protocol}: false\n" for protocol in ("rtmp", "hls", "webrtc", "srt"))
    (tmp_path / "server.yml").write_text(f"{unused}rtspAddress: {address}\nrtspTransports: [tcp]\npaths:\n  live:\n")
    source = f"-v fatal -re -f lavfi -i testsrc2=size={WIDTH}x{HEIGHT} -c:v libx264 -tune zerolatency -g 10"
    publish = [ffmpeg_executable(), *source.split(), "-rtsp_transport", "tcp", "-f", "rtsp", url]
    log = tmp_path / "log.csv"
    predict = [sys.executable, "-m", "flowdistill", "predict", "baseline", url, "--root", tmp_path]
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


@pytest.mark.slow
def test_the_password_of_a_camera_is_never_shown(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    make_run(Layout(tmp_path), training_spec("baseline"))
    address = free_address()
    url = f"rtsp://admin:hunter2@{address}/live?token=hunter2"
    assert main(["predict", "baseline", url, "--root", str(tmp_path)]) == 2
    printed = capfd.readouterr()
    assert f"rtsp://{address}/live" in printed.err and "hunter2" not in printed.err + printed.out
    with pytest.raises(UserError, match="stream") as caught:
        load_model("baseline", tmp_path).predict(url)
    assert "hunter2" not in str(caught.value)


class Clock:
    """A replacement for the ``time`` module in which time passes only during ``sleep``."""

    EPOCH = 1_700_000_000.0

    def __init__(self) -> None:
        self.elapsed = 0.0

    def time(self) -> float:
        return self.EPOCH + self.elapsed

    def monotonic(self) -> float:
        return 500 + self.elapsed

    def sleep(self, seconds: float) -> None:
        assert seconds > 0 and self.elapsed < 1000
        self.elapsed += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    monkeypatch.setattr(video, "time", Clock())
    return video.time


def watch_camera(clock: Clock, script: list[float | None], reconnect: float) -> tuple[list[Prediction], list[float]]:
    """Watch a camera until ``watch`` gives up, and return the predictions and the times of the connection attempts.

    Each entry of ``script`` is an attempt. None fails. A number gives two predictions that are 3 s apart, from a
    connection whose clock is ahead by that many seconds.
    """
    attempts = []
    predictions = []

    @contextmanager
    def connect() -> Iterator[Stream]:
        attempts.append(clock.elapsed)
        skew = script.pop(0) if script else None
        if skew is None:
            raise StreamError("refused")
        connection = SimpleNamespace(start_time=clock.time() + skew)
        yield Stream(None, is_live=True, connection=connection)

    def predict(_: Stream) -> Iterator[Prediction]:
        for second in (3, 6):
            clock.sleep(3)
            yield Prediction(("a",), np.ones(1), 1, 8, second)

    with pytest.raises(StreamError, match="refused"):
        predictions.extend(watch(connect, predict, Prediction.blank(("a",)), 3, reconnect))
    return predictions, attempts


def test_outages_are_filled_with_missing_predictions_on_one_continuous_clock(clock: Clock) -> None:
    predictions, attempts = watch_camera(clock, [0, None, None, 0], reconnect=7.5)
    assert attempts == [0, 7, 9, 13, 20, 22, 26, 26.5]
    assert [prediction.second for prediction in predictions] == [3, 6, 9, 12, 16, 19, 22, 25]
    assert [prediction.second for prediction in predictions if prediction.missing] == [9, 12, 22, 25]
    assert all(prediction.time.timestamp() == clock.EPOCH + prediction.second for prediction in predictions)


def test_the_time_of_a_stream_advances_even_if_the_system_clock_is_set_back(clock: Clock) -> None:
    predictions, _ = watch_camera(clock, [0, -60], reconnect=2)
    assert [prediction.second for prediction in predictions if not prediction.missing] == [3, 6, 7.5, 10.5]


def test_the_backoff_is_bounded_and_the_first_connection_is_not_retried(clock: Clock) -> None:
    assert watch_camera(clock, [], math.inf) == ([], [0])
    _, attempts = watch_camera(clock, [0], reconnect=300)
    assert attempts[-1] == 306 and 10 < np.diff(attempts).max() < 60


@pytest.fixture
def encoded(tmp_path: Path) -> bytes:
    """Return three seconds of video in a streamable container, with a gap from 1.2 to 2.6 s."""
    return record(tmp_path / "a.nut", clock_frames(30), dropped=range(12, 26)).read_bytes()


@contextmanager
def serving(content: bytes) -> Iterator[str]:
    """Yield the address of a TCP server that sends ``content`` to one client and then shuts down."""

    def send() -> None:
        with server, server.accept()[0] as client:
            server.close()
            client.sendall(content)

    server = socket.create_server(("127.0.0.1", 0))
    server.settimeout(10)
    thread = threading.Thread(target=send)
    thread.start()
    yield f"tcp://127.0.0.1:{server.getsockname()[1]}"
    thread.join()


def test_a_url_with_a_size_but_no_duration_is_not_live(tmp_path: Path) -> None:
    path = tmp_path / "a.h264"
    subprocess.run(
        [ffmpeg_executable(), "-v", "error", "-f", "lavfi", "-i", "testsrc=size=48x32:d=1", path], check=True
    )
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=tmp_path)) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        with open_stream(f"http://127.0.0.1:{server.server_port}/a.h264", 0) as stream:
            assert not stream.is_live


def test_a_network_stream_is_live_and_keeps_its_rate_size_and_gaps(encoded: bytes, clock: Clock) -> None:
    with serving(encoded) as address, open_stream(address, 0) as stream:
        assert (stream.is_live, stream.reader.fps, stream.reader.display.size) == (True, FPS, (48, 32))
        assert list(sliding_windows(stream, [FORMAT], 6, 4))[-1].end == 3
    np.testing.assert_allclose(stream.missing, [(1.2, 2.6)])
    # All frames arrived at once, so the last one had the shortest delay.
    assert stream.time_of_day(2.9).timestamp() == pytest.approx(clock.EPOCH, abs=0.01)


@pytest.mark.usefixtures("clock")
def test_the_predictions_during_an_outage_are_missing(encoded: bytes) -> None:
    predictions = []
    with serving(encoded) as address, pytest.raises(StreamError):
        predictions.extend(color_meter().stream(address, reconnect=4))
    assert predictions[-1].missing
    assert predictions[-1].second - predictions[-2].second == pytest.approx(1)


@pytest.mark.parametrize("source", [Pipe, io.BytesIO])
def test_a_pipe_or_a_file_object_loses_no_window(encoded: bytes, source: type) -> None:
    predictions = list(color_meter().stream(source(encoded), every=0.5, reconnect=0))
    assert [prediction.second for prediction in predictions] == pytest.approx([*np.arange(0.4, 3, 0.5), 3])
    assert (predictions[0].time is not None) == (source is Pipe)


@pytest.mark.parametrize(("error", "expected"), [(OSError, StreamError), (KeyboardInterrupt, KeyboardInterrupt)])
def test_a_broken_pipe_is_not_mistaken_for_the_end_of_the_video(encoded: bytes, error: type, expected: type) -> None:
    pipe = Pipe(encoded)
    pipe.error = error
    with pytest.raises(expected):
        list(color_meter().stream(pipe))


def test_unreadable_sources_are_refused_without_revealing_secrets() -> None:
    address = free_address()
    for source, topic in (
        (Pipe(b"no video"), "ffmpeg"),
        (io.StringIO(), "rb"),
        ([], "no frame"),
        ("camera:99", "camera:99"),
        (f"rtsp://admin:hunter2@{address}/live?token=hunter2", f"^rtsp://{address}/live: "),
    ):
        with pytest.raises(UserError, match=topic):
            list(color_meter().stream(source))


@pytest.mark.parametrize("method", ["stream", "predict", "timeline"])
def test_a_camera_in_the_style_of_opencv_is_refused_with_the_right_spelling(method: str) -> None:
    for source in (0, np.int64(0), "0", "/dev/video0", cv2.VideoCapture()):
        with pytest.raises(UserError, match="camera:0"):
            getattr(color_meter(), method)(source)


def test_the_command_tells_a_camera_number_from_a_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["predict", "run", "0"]) == 2
    assert "camera:0" in capsys.readouterr().err

    Path("0").mkdir()
    main(["predict", "run", "0"])
    assert "camera:0" not in capsys.readouterr().err


def test_an_error_in_the_reading_thread_reaches_the_consumer() -> None:
    with pytest.raises(ZeroDivisionError):
        list(video.newest(1 / number for number in (1, 0)))

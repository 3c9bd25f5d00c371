"""Check that the same frames give the same windows, times, scores and warnings, however they are passed.

The models here have closed-form scores. The conformance suite checks the same property on trained models.
"""

import re
import subprocess
from pathlib import Path

import numpy as np
import pytest
from ffmpeg_command import ffmpeg
from hypothesis import given, settings
from hypothesis import strategies as st
from known_models import Pipe, clock_frames, color_meter, record
from routes import assert_clip_routes_agree, assert_damage_is_reported, damage
from small_tree import write_video
from video_corpus import Video, corpus

from flowdistill import UserError
from flowdistill.__main__ import main
from flowdistill.cli import batch
from flowdistill.inference.adapters import ClipAdapter
from flowdistill.inference.load import average_models
from flowdistill.inference.predictor import Predictor
from flowdistill.inference.video import open_stream, sliding_windows
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.loading.training_clips import source_rates, summarize_clips
from pipeline_lib.video.ffmpeg import ffmpeg_executable

RATES = st.sampled_from([8, 12.5, 15, 25, 30, 50])
FORMATS = st.builds(
    lambda rate, normalize_contrast: FrameFormat(short_side=32, normalize_contrast=normalize_contrast, **rate),
    st.sampled_from([{}, {"fps": 10}, {"fps": 25}, {"fps": 15, "decimate": True}]),
    st.booleans(),
)


def flickering(num_frames: int) -> np.ndarray:
    """Render noisy frames (T, 40, 48, 3) of random colors, so that a score depends on every frame of its clip."""
    random = np.random.default_rng(0)
    colors = random.integers(0, 200, (num_frames, 1, 1, 3), np.uint8)
    return colors + random.integers(0, 40, (num_frames, 40, 48, 3), np.uint8)


def meter(frame_format: FrameFormat | None = None) -> Predictor:
    return color_meter(frame_format=frame_format or FrameFormat(short_side=32), protocol=EvalConfig(num_clips=2))


@settings(max_examples=12, deadline=None)
@given(
    formats=st.lists(FORMATS, min_size=1, max_size=2),
    fps=RATES,
    num_frames=st.integers(3, 40),
    options=st.sampled_from([{}, {"window": 0.64}, {"window": 0.5, "every": 0.3}]),
)
def test_a_window_has_the_same_scores_by_every_route(tmp_path_factory, formats, fps, num_frames, options) -> None:
    model = average_models([meter(frame_format) for frame_format in formats])
    assert_clip_routes_agree(model, flickering(num_frames), fps, tmp_path_factory.mktemp("routes"), **options)


def test_an_array_defaults_to_the_rate_of_the_training_videos_before_resampling(tmp_path: Path) -> None:
    trained = meter(FrameFormat(short_side=32, fps=15, decimate=True)).adapter.trained
    model = Predictor(ClipAdapter(trained, training_clips=summarize_clips([1], [15], [1.2]) | source_rates([30])))
    frames = flickering(30)
    write_video(frames, 30, tmp_path / "a.mkv")
    np.testing.assert_array_equal(model.predict(frames).probabilities, model.predict(tmp_path / "a.mkv").probabilities)


def test_a_stream_has_the_clock_of_a_player_and_warns_of_gaps_between_windows(tmp_path: Path, caplog) -> None:
    path = record(tmp_path / "a.mkv", clock_frames(20), delay=15)
    for source in (path, Pipe(path.read_bytes())):
        caplog.clear()
        assert [window.second for window in meter().stream(source, every=1)] == pytest.approx([1.9, 2.9, 3.5])
        assert "gaps" in caplog.text


@pytest.mark.parametrize("harm", ["none", "cut", "end", "zeros"])
@pytest.mark.parametrize(
    ("suffix", "codec"),
    [
        (".avi", "mjpeg"),
        (".ts", "libx264"),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [(".avi", "mpeg4"), (".mkv", "libx264"), (".mp4", "libx264"), (".webm", "libvpx")]
        ),
    ],
)
def test_every_route_reports_the_damage_that_predict_finds(tmp_path: Path, suffix, codec, harm, caplog) -> None:
    path = tmp_path / f"video{suffix}"
    source = "testsrc2=size=96x64:duration=4,noise=alls=10:allf=t"
    ffmpeg("-f", "lavfi", "-i", source, "-c:v", codec, "-threads", 1, "-g", 10, "-movflags", "faststart", path)
    content = bytearray(path.read_bytes())
    middle = len(content) * 6 // 10 + 77
    if harm == "zeros":
        content[middle : middle + 2000] = bytes(2000)
    path.write_bytes(content[: {"cut": middle, "end": len(content) * 85 // 100 + 1}.get(harm)])

    expected = assert_damage_is_reported(meter(), path, every=1)
    assert bool(expected) == (harm != "none") or harm == "zeros"
    assert expected in caplog.text

    # A pipe has no size, so its report can have other words.
    *_, last = meter().stream(Pipe(path.read_bytes()), every=1)
    assert bool(damage(last.warning)) == bool(expected)


@pytest.mark.slow
@pytest.mark.parametrize("video", corpus(), ids=lambda video: video.name)
def test_the_routes_agree_on_files_of_all_formats(tmp_path: Path, video: Video) -> None:
    path = video.make(tmp_path)
    if video.reason == "clock gap":
        # Such a file is no clip, but a recording may pause for hours.
        with pytest.raises(UserError, match="clock gap"):
            meter().predict(path)
        timeline = meter().timeline(path, every=600)
        (gap,) = timeline.missing
        assert gap.end - gap.start == pytest.approx(7200, abs=0.1) and "clock gap" in timeline.warning
        return

    try:
        meter().predict(path)
    except UserError:
        with pytest.raises(UserError):
            meter().timeline(path)
    else:
        assert_damage_is_reported(meter(), path, every=1)


@pytest.mark.parametrize("container", ["avi", "matroska", "mpegts", "nut"])
def test_a_pipe_whose_header_cannot_state_its_length_is_not_called_truncated(container: str) -> None:
    content = subprocess.check_output(
        [ffmpeg_executable(), *["-v", "error", "-f", "lavfi", "-i", "testsrc2=s=48x32:d=1", "-f"], container, "-"]
    )
    assert not any(window.warning for window in meter().stream(Pipe(content), every=1))


@pytest.mark.parametrize("rotation", [90, 180])
def test_the_pipe_that_the_error_suggests_keeps_the_orientation_and_the_colors(tmp_path: Path, rotation: int) -> None:
    with pytest.raises(UserError) as caught:
        list(meter().stream(Pipe(b"no video")))
    (arguments,) = re.findall(r"ffmpeg (.*) \|", str(caught.value))

    phone = tmp_path / "phone.mp4"
    ffmpeg("-f", "lavfi", "-i", "testsrc2=s=96x32:d=0.4,crop=80:32:0:0,setparams=colorspace=bt709", tmp_path / "a.mp4")
    ffmpeg("-display_rotation", rotation, "-i", tmp_path / "a.mp4", "-c", "copy", phone)
    words = [phone if word == "VIDEO" else word for word in arguments.split()]
    piped = Pipe(subprocess.check_output([ffmpeg_executable(), "-v", "error", *words]))

    # A frame that is upside down has the same mean color, so look at the pixels.
    with open_stream(piped, 0) as stream:
        (window,) = sliding_windows(stream, [meter().config.frame_format], length=10, step=10)
    np.testing.assert_array_equal(list(window.encode(meter().config.frame_format)), list(meter().read(phone)))


def test_an_interrupted_batch_of_timelines_keeps_its_finished_videos(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = meter()
    monkeypatch.setattr(batch.Classify, "load", lambda *_: model)
    videos = [record(Path(f"{name}.mkv"), flickering(6)).name for name in "abc"]
    command = ["predict", "run", *videos, "--timeline", "--every=0.1", "-o"]
    assert main([*command, "expected.csv"]) == 0

    calls = []

    def count(*_: object) -> None:
        calls.append(1)
        if len(calls) == 8:
            raise KeyboardInterrupt

    classify = model.adapter.classify
    monkeypatch.setattr(model.adapter, "classify", lambda *arguments: count() or classify(*arguments))
    with pytest.raises(KeyboardInterrupt):
        main([*command, "events.csv"])
    assert main([*command, "events.csv"]) == 0
    # Each video has three windows.
    assert len(calls) == 8 + 3
    assert Path("events.csv").read_bytes() == Path("expected.csv").read_bytes() and not list(Path().glob(".*"))

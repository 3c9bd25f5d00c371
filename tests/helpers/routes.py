"""Assert that a model gives the same answer for the same frames as a file, a timeline, a stream and an array."""

import re
from pathlib import Path

import numpy as np
import torch
from known_models import Pipe
from small_tree import write_video

from flowdistill import Prediction, Predictor, UserError


def _scores(predictions: list[Prediction]) -> np.ndarray:
    """Return a row for each prediction, with its time and its probabilities."""
    return np.array([[prediction.second, *prediction.probabilities] for prediction in predictions])


def _stream_every_way(model: Predictor, frames: np.ndarray, path: Path, fps: float | None, **options: float) -> list:
    """Assert that a file, a pipe and an array give the same stream, and return it."""
    predictions = list(model.stream(path, **options))
    assert predictions and not any(prediction.missing for prediction in predictions)
    for source, rate in ((Pipe(path.read_bytes()), None), (frames, fps)):
        other = list(model.stream(source, fps=rate, **options))
        np.testing.assert_allclose(_scores(other), _scores(predictions), atol=1e-9)
        assert [one.warning for one in other] == [one.warning for one in predictions]
    return predictions


def assert_clip_routes_agree(
    model: Predictor, frames: np.ndarray, fps: float, folder: Path, is_training_rate: bool = False, **options: float
) -> None:
    """Compare all routes of a clip classifier. At the rate of its training videos, arrays get no ``fps``."""
    path = folder / "whole.mkv"
    write_video(frames, fps, path)
    array_fps = None if is_training_rate else fps
    windows = _stream_every_way(model, frames, path, array_fps, **options)

    ends = [round(window.second * fps) for window in windows]
    length = ends[0]
    votes = np.full((len(windows), len(frames), len(model.classes)), np.nan)
    for row, window, end in zip(votes, windows, ends, strict=True):
        row[end - length : end] = model.predict(frames[end - length : end], fps=array_fps).probabilities
        np.testing.assert_array_equal(window.probabilities, row[end - 1])
    assert not np.isnan(votes).all(axis=0).any(), "a frame is in no window"

    write_video(frames[-length:], fps, folder / "last.mkv")
    np.testing.assert_array_equal(model.predict(folder / "last.mkv").probabilities, windows[-1].probabilities)

    # The timeline interpolates between the middles of the spans in which the same windows vote.
    edges = np.unique([ends, np.subtract(ends, length)])
    middles = (edges[:-1] + edges[1:]) / 2
    means = np.nanmean(votes, axis=0)[edges[:-1]]
    expected = [np.interp(np.arange(len(frames)) + 0.5, middles, column) for column in means.T]
    timeline = model.timeline(path, **options)
    np.testing.assert_allclose(timeline.probabilities.T, expected, atol=1e-5)
    assert timeline.warning == windows[0].warning


def assert_event_routes_agree(
    model: Predictor, frames: np.ndarray, fps: float, folder: Path, is_training_rate: bool = False
) -> None:
    """Compare all routes of an event model. At the rate of its training videos, arrays get no ``fps``."""
    path = folder / "whole.mkv"
    write_video(frames, fps, path)

    calls = []
    with model.model.heads.register_forward_hook(lambda _module, inputs, outputs: calls.append((inputs, outputs))):
        timeline = model.timeline(path)
        steps = _stream_every_way(model, frames, path, None if is_training_rate else fps)

    # The timeline and the three streams have the same windows, and give each the same features. Its scores are
    # equal up to the order of a float32 sum, because the timeline uses one thread and a stream uses all of them.
    assert len(calls) == 4 * len(steps)
    for position, (features, scores) in enumerate(calls):
        expected_features, expected_scores = calls[position % len(steps)]
        torch.testing.assert_close(features, expected_features, rtol=0, atol=0)
        torch.testing.assert_close(scores, expected_scores, rtol=0, atol=2e-6)
    assert timeline.warning == steps[0].warning

    # Only the smoothing differs, because a stream cannot wait for all later windows.
    seconds = [step.second for step in steps]
    np.testing.assert_allclose(seconds, (np.arange(len(steps)) + 0.5) * timeline.window / 4)
    expected = np.transpose([np.interp(seconds, timeline.times, column) for column in timeline.probabilities.T])
    assert np.abs(_scores(steps)[:, 1:] - expected).mean() < 0.02


def damage(warning: str) -> str:
    """Return the part of a warning that reports a truncated or damaged file."""
    return "".join(re.findall(r"(?:truncated|damaged packet): [^;]*", warning))


def assert_damage_is_reported(model: Predictor, path: Path, judge: Predictor | None = None, **options: float) -> str:
    """Assert that a stream and a timeline report what ``predict`` of the model or of a ``judge`` does. Return that."""
    expected = damage((judge or model).predict(path, warn=False).warning)
    *_, last = model.stream(path, **options)
    assert damage(last.warning) == expected
    try:
        assert damage(model.timeline(path, warn=False, **options).warning) == expected
    except UserError as error:
        assert expected and expected in str(error)
    return expected

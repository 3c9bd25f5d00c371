"""Test the timestamps of a timeline, on an example that starts at 10 s."""

from dataclasses import replace

import numpy as np
import pytest

from flowdistill.inference.events import Span
from flowdistill.inference.timeline import Timeline

FALL = np.array([0, 0.5, 1, 0, 0, 1, 1, 1], np.float32)
TIMELINE = Timeline(
    "a.mp4",
    ("background", "fall"),
    np.column_stack([1 - FALL, FALL]),
    unfamiliar=np.arange(8) == 3,
    fps=2.0,
    start=10.0,
    missing=(Span(13.5, 14),),
)


@pytest.mark.parametrize("multi_label", [False, True])
def test_events_start_at_the_threshold_and_end_where_frames_are_missing(multi_label):
    timeline = replace(TIMELINE, multi_label=multi_label)
    assert timeline.events == [("fall", 10.5, 11.5, 0.75), ("fall", 12.5, 13.5, 1)]
    assert timeline.unfamiliar_spans == [(11.5, 12)]
    assert replace(timeline, point_classes=("fall",)).events == [("fall", 11, 11, 0.75), ("fall", 13, 13, 1)]


@pytest.mark.parametrize("num_rows", [1, 2, 50])
def test_resampling_is_linear_interpolation_and_the_likeliest_class_is_active(num_rows):
    # Multiples of 1/4 produce ties between classes.
    probabilities = np.random.default_rng(0).multinomial(4, [0.25] * 4, num_rows).astype(np.float32) / 4
    timeline = Timeline("a.mp4", ("a", "background", "b", "c"), probabilities, np.zeros(num_rows, bool), fps=7.0)
    finer = timeline.resample(fps=29.97, duration=timeline.seconds + 1)
    expected = [np.interp(finer.times, timeline.times, column) for column in probabilities.T]
    np.testing.assert_allclose(finer.probabilities.T, expected, atol=1e-6)

    events = probabilities[:, [0, 2, 3]]
    is_likeliest = np.eye(3, dtype=bool)[events.argmax(axis=1)]
    np.testing.assert_equal(timeline.active, is_likeliest & (events.sum(axis=1, keepdims=True) >= 0.5))


def test_resampling_and_cropping_keep_the_clock():
    finer = TIMELINE.resample(fps=4, duration=3)
    assert (finer.seconds, finer.unfamiliar_spans) == (13, [(11.5, 12)])
    assert list(finer.probabilities[:4, 1]) == [0, 0.125, 0.375, 0.625]
    assert list(TIMELINE.crop(Span(11.3, 12.5)).times) == [11.75, 12.25]


def test_times_are_given_in_milliseconds():
    assert replace(TIMELINE, fps=7.0).events[0][1:3] == (10.143, 10.429)


def test_exclusive_classes_pool_their_probability_against_the_background():
    probabilities = np.array([[0.35, 0.4, 0.25], [0.1, 0.4, 0.5], [0.3, 0.6, 0.1]])
    timeline = Timeline("a.mp4", ("attack", "background", "rest"), probabilities, np.zeros(3, bool), fps=4.0)
    assert timeline.events == [("attack", 0, 0.25, 0.35), ("rest", 0.25, 0.5, 0.5)]
    assert replace(timeline, fps=8.0, start=0.0004, point_classes=("rest",)).events[1].start == 0.188
    assert len(timeline.resample(fps=4, duration=0.01).times) == 1

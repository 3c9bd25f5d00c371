"""Arithmetic on events and spans, against sets of whole seconds."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.data.labels.events import (
    Event,
    Recording,
    Span,
    is_multi_label,
    known,
    merge_spans,
    point_classes,
    subtract_spans,
    widen_points,
)
from pipeline_lib.data.video.observation import Observation
from pipeline_lib.inference.timeline import Timeline
from pipeline_lib.measures.bouts import measure_bouts
from pipeline_lib.measures.ethogram import Ethogram

SPANS = st.lists(
    st.builds(lambda start, length: Span(start, start + length), st.integers(0, 14), st.integers(1, 5)), max_size=4
)


def seconds(spans: list[Span]) -> set[int]:
    return {second for start, end in spans for second in range(int(start), int(end))}


def recording(*events: Event) -> Recording:
    return Recording(Observation(("a.mp4",), name="a"), "", "", 100, list(events), [Span(0, 100)])


@given(SPANS, SPANS)
def test_subtracting_spans_is_the_difference_of_sets(spans: list[Span], removed: list[Span]) -> None:
    assert seconds(subtract_spans(spans, removed)) == seconds(spans) - seconds(removed)


@given(SPANS, SPANS, SPANS)
def test_an_unscored_class_is_known_only_in_its_events(
    bouts: list[Span], annotated: list[Span], unscored: list[Span]
) -> None:
    labeled = recording(*(Event("freeze", *span) for span in bouts))
    labeled.annotated = merge_spans(annotated)
    labeled.unscored = {"freeze": merge_spans(unscored)}

    mask = known(labeled, ["background", "freeze", "walk"], np.arange(20) + 0.5)

    background, freeze, walk = (set(np.flatnonzero(column)) for column in mask.T)
    assert background == freeze == seconds(annotated) - (seconds(unscored) - seconds(bouts))
    assert walk == seconds(annotated)


@pytest.mark.parametrize(
    ("spans", "expected"),
    [([(49.5, 51)], False), ([(48, 100)], False), ([(10, 15)], True), ([(10, 10.5), (20, 20.5)], True)],
)
def test_only_substantial_overlaps_are_multi_label(spans: list[tuple[float, float]], expected: bool) -> None:
    assert is_multi_label([recording(Event("walk", 0, 50), *(Event("talk", *span) for span in spans))]) == expected


def test_widened_points_keep_their_times_and_stay_apart() -> None:
    points = recording(Event("walk", 0, 2), *(Event("peck", time, time) for time in (10, 13, 50)))
    assert point_classes([points]) == ["peck"]
    assert [event[1:3] for event in widen_points(points, 4).events] == [(0, 2), (9, 11), (12, 14), (48, 52)]


def test_a_predicted_point_lies_in_the_middle_of_its_run() -> None:
    probabilities = np.eye(3)[[0, 1, 1, 0, 2]]
    classes = ("background", "peck", "walk")
    timeline = Timeline("a.mp4", classes, probabilities, np.zeros(5, bool), fps=1.0, point_classes=("peck",))
    assert timeline.events == [Event("peck", 2, 2), Event("walk", 4, 5)]
    table = measure_bouts([Ethogram.from_timeline(timeline)])
    assert table[["bouts", "total_seconds"]].to_numpy().tolist() == [[1, 0], [1, 1]]

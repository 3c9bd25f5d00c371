"""Compare interval arithmetic on events and spans with sets of whole seconds."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from flowdistill.events.recording import Recording, is_multi_label, known, overlaps, point_classes, widen_points
from flowdistill.inference.events import (
    Event,
    Span,
    merge_spans,
    subtract_spans,
    total_seconds,
)
from flowdistill.inference.timeline import Timeline

SPANS = st.lists(
    st.builds(lambda start, length: Span(start, start + length), st.integers(0, 14), st.integers(1, 5)), max_size=4
)


def seconds(spans: list[Span]) -> set[int]:
    return {second for start, end in spans for second in range(int(start), int(end))}


def recording(*events: Event) -> Recording:
    return Recording("a", "a.mp4", 100, events=list(events), annotated=[Span(0, 100)])


@given(SPANS, SPANS)
def test_subtracting_spans_is_the_difference_of_sets(spans: list[Span], removed: list[Span]) -> None:
    assert seconds(subtract_spans(spans, removed)) == seconds(spans) - seconds(removed)


@given(SPANS, SPANS, SPANS)
def test_an_unscored_class_is_known_only_in_its_events(
    events: list[Span], annotated: list[Span], unscored: list[Span]
) -> None:
    labeled = recording(*(Event("freeze", *span) for span in events))
    labeled.annotated = merge_spans(annotated)
    labeled.unscored = {"freeze": merge_spans(unscored)}

    mask = known(labeled, ["background", "freeze", "walk"], np.arange(20) + 0.5)

    background, freeze, walk = (set(np.flatnonzero(column)) for column in mask.T)
    assert background == freeze == seconds(annotated) - (seconds(unscored) - seconds(events))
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


def test_adjacent_spans_are_joined_unless_they_are_separate_events() -> None:
    spans = [Span(9, 12), Span(1, 2), Span(3, 4), Span(5, 9), Span(6, 7)]
    assert merge_spans(spans) == [(1, 2), (3, 4), (5, 12)]
    assert merge_spans(spans, join_adjacent=False) == [(1, 2), (3, 4), (5, 9), (9, 12)]
    assert total_seconds(spans) == 9


def test_only_different_classes_overlap_and_only_by_more_than_a_frame_or_two() -> None:
    events = [Event("b", 3, 9), Event("b", 4, 5), Event("a", 6, 6.5), Event("c", 7, 7.5), Event("d", 8.95, 12)]
    assert list(overlaps(events[::-1])) == [(events[0], events[2]), (events[0], events[3])]


def test_a_single_overlap_is_tolerated_up_to_a_second_or_a_tenth_of_the_class() -> None:
    for span, expected in {(49, 51): False, (48.5, 51): True, (48, 69): False, (48, 67): True}.items():
        assert is_multi_label([recording(Event("walk", 5, 50), Event("talk", *span))]) == expected


def test_a_class_that_is_often_unscored_needs_a_multi_label_model() -> None:
    scored = recording(Event("walk", 5, 8))
    for label, end, expected in [("walk", 50, False), ("walk", 50.5, True), ("never_seen", 90, False)]:
        assert is_multi_label([replace(scored, unscored={label: [Span(30, end)]}), scored]) == expected


def test_point_events_are_widened_by_at_most_a_third_of_the_gap_to_a_neighbor():
    events = [Event("peck", time, time) for time in (1, 10, 11.5, 30)]
    widened = widen_points(Recording("a", "a", 60, events=events), seconds=2)
    assert [event[1:3] for event in widened.events] == [(0, 2), (9.5, 10.5), (11, 12), (29, 31)]

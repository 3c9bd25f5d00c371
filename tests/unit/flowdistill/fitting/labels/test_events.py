"""Compare interval arithmetic on events and spans with sets of whole seconds."""

from dataclasses import replace

import numpy as np
import pytest
from flowdistill.study.label_files.coders import number_coders, rows_by_coder
from flowdistill.study.label_files.pieces import join_rows
from flowdistill.study.measures.bouts import measure_bouts
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.temporal.observation import Observation
from hypothesis import given
from hypothesis import strategies as st

from flowdistill.fitting.labels.recording import Recording, is_multi_label, known, overlaps, point_classes, widen_points
from flowdistill.inference.events import (
    Coding,
    Event,
    Row,
    Span,
    merge_spans,
    subtract_spans,
    total_seconds,
    unassisted,
)
from flowdistill.inference.timeline import Timeline
from pipeline_lib.datasets.schema import LabelNotes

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


def test_adjacent_spans_are_joined_unless_they_are_separate_bouts() -> None:
    spans = [Span(9, 12), Span(1, 2), Span(3, 4), Span(5, 9), Span(6, 7)]
    assert merge_spans(spans) == [(1, 2), (3, 4), (5, 12)]
    assert merge_spans(spans, join_adjacent=False) == [(1, 2), (3, 4), (5, 9), (9, 12)]
    assert total_seconds(spans) == 9


def test_a_trial_lasts_from_its_start_to_its_end() -> None:
    trial = Recording(Observation(("a.mp4", "b.mp4"), start=7, subject="rat"), "cage", "", 30)
    assert (trial.file, trial.span, trial.duration, trial.subject) == ("a.mp4", (7, 30), 23, "rat")


def test_cropping_cuts_bouts_and_markers_and_keeps_the_points_inside() -> None:
    events = [Event("a", *span) for span in [(1, 1), (2, 4), (3, 6), (7, 7), (8, 12), (9, 11), (13, 13)]]
    coding = Coding(events, [Span(1, 20)], {"a": [Span(2, 5)], "b": [Span(10, 12)]}, {"a": [Span(8, 12)]})
    inside = [Event("a", 4, 6), Event("a", 7, 7), Event("a", 8, 9)]
    assert coding.crop(Span(4, 9)) == Coding(inside, [(4, 9)], {"a": [(4, 5)]}, {"a": [(8, 9)]})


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


def test_assistance_with_one_class_leaves_the_others_usable_for_validation() -> None:
    coded = recording(Event("walk", 5, 12), Event("rear", 14, 16))
    kept = unassisted(replace(coded, assisted={"walk": [Span(10, 30)]}, unscored={"rear": [Span(20, 40)]}))
    assert kept.events == [Event("walk", 5, 10), Event("rear", 14, 16)]
    assert kept.annotated == [(0, 20), (30, 100)]
    assert kept.unscored == {"walk": [(10, 20)], "rear": [(30, 40)]}


def row(label: str, *times: float, **fields: object) -> Row:
    return Row("a.csv", "a.mp4", label, Span(*times) if times else None, **fields)


@pytest.mark.parametrize(
    ("files", "numbers"),
    [
        ([[row("a", 2, 5)], [row("a", 3, 6)], [row("a", 1, 4)], [row("a", 7, 8)]], "1231"),
        ([[row("a", 2, 3), row("a", 8, 9)], [row("a", 5, 6)]], "112"),
        ([[row("a", 2, 2)], [row("a", 2, 2)]], "12"),
        ([[row("a", 2, 5)], [row("a", 5, 6)], [row("a", 1, 2)]], ""),
        ([[row("a", 2, 5)], [row("b", 2, 5)], [row("a", 2, 5, subject="x")], [row("a", 2, 5, region="y")]], ""),
        ([[row("annotated", 2, 5)], [row("annotated", 2, 5)]], ""),
    ],
)
def test_files_get_different_coders_only_if_they_repeat_each_other(files: list[list[Row]], numbers: str) -> None:
    rows = [one._replace(annotation=str(index)) for index, file in enumerate(files) for one in file]
    assert "".join(one.rater[-1:] for one in number_coders(rows, LabelNotes())) == numbers


def test_an_empty_file_still_marks_its_own_region_as_not_annotated() -> None:
    empty = [row("annotated", region=name, annotation="empty") for name in ("left", "right")]
    rows = number_coders([row("a", 2, 5, region="left"), row("annotated", 1, 6, region="left"), *empty], LabelNotes())
    assert [one.label for one in rows] == ["a", "annotated", "", "annotated"]


def test_rows_without_a_coder_are_shared_unless_they_have_events() -> None:
    watched, unnamed, named = row("annotated", 1, 9), row("a", 2, 3), row("a", 4, 5, rater="Ann")
    assert rows_by_coder([watched]) == {"": [watched]}
    assert rows_by_coder([watched, named]) == {"Ann": [watched, named]}
    assert rows_by_coder([watched, unnamed, named]) == {"": [watched, unnamed], "Ann": [named]}


PIECES = [Span(0, 10), Span(10, 17), Span(17, 30)]


@pytest.mark.parametrize(
    ("spans", "expected"),
    [
        ([(8, 9.95), (0.05, 7.05), (0, 2)], [(8, 19)]),
        ([(8, 9.5), (0, 7), (0.5, 2)], [(8, 9.5), (10, 17), (17.5, 19)]),
        ([(10, 10), (0, 7), (0, 0)], [(10, 10), (10, 17), (17, 17)]),
        ([(8, 10), (3, 4), (0, 2)], [(8, 10), (13, 14), (17, 19)]),
    ],
)
def test_only_bouts_that_touch_a_cut_from_both_sides_are_joined(spans: list[tuple], expected: list[tuple]) -> None:
    joined = join_rows([[row(""), row("a", *span)] for span in spans], PIECES, {"a"})
    assert [one.span for one in joined if one.label] == expected


def test_the_label_file_of_a_piece_does_not_cover_other_pieces_or_classes() -> None:
    first = [row("annotated", 3, np.inf, is_foreign=True)]
    last = [row("a", 1, 2, is_foreign=True, ethogram=frozenset("ac"))]
    joined = join_rows([first, [row("", subset="unlabeled")], last], PIECES, {"a", "b"})
    assert [(one.label, one.span) for one in joined if one.span] == [
        ("annotated", (3, 10)),
        ("a", (18, 19)),
        ("annotated", (17, 30)),
        ("unscored:b", (17, 30)),
    ]
    assert not any(one.subset for one in joined)

    joined = join_rows([[row("a", 1, 2)], [row("", subset="unlabeled")], []], PIECES, {"a"})
    assert [one.span for one in joined if one.label == "annotated"] == [(0, 10), None]


def test_the_rows_of_a_coding_include_its_markers() -> None:
    coding = Coding([Event("a", 3, 4)], [Span(1, 20)], unscored={"b": [Span(2, 5)]}, accepted={"a": [Span(8, 12)]})
    expected = {("a", 3, 4), ("annotated", 1, 20), ("unscored:b", 2, 5), ("accepted:a", 8, 12)}
    assert {(row.label, row.start, row.end) for row in coding.rows()} == expected

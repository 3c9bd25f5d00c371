"""Test the scoring of held-out timelines: unknown and missing time, point events and the baseline."""

from dataclasses import replace

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import linear_sum_assignment
from synthetic_features import SPEC

from flowdistill.events import report
from flowdistill.events.evaluation import HeldOutSpan, summarize
from flowdistill.events.metrics import OVERLAPS, edit_score, match_points, segmental_f1
from flowdistill.fitting.report import page_context, table
from flowdistill.inference.events import Span
from flowdistill.inference.timeline import Timeline, segments
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.metrics.intervals import bootstrap
from pipeline_lib.utils.errors import TooFewLabels

TIMES = st.lists(st.integers(0, 20), max_size=8).map(sorted).map(np.array)


def timeline(frames: str) -> Timeline:
    """Build a timeline at 2 fps from one character per frame, with a dot for background."""
    probabilities = np.eye(3)[[".ab".index(frame) for frame in frames]]
    return Timeline("x.mp4", ("background", "a", "b"), probabilities, np.zeros(len(frames), bool), fps=2.0)


def compare(predicted: str, truth: str, **fields: object) -> HeldOutSpan:
    return HeldOutSpan("x", "x", timeline(predicted), timeline(truth), **fields)


def scores(comparison: HeldOutSpan) -> dict:
    return summarize([comparison]).models["timeline"]


@settings(max_examples=60, deadline=None)
@given(TIMES, TIMES, st.integers(0, 4))
def test_point_events_are_paired_by_maximum_matching(predicted: np.ndarray, truth: np.ndarray, tolerance: int) -> None:
    is_near = np.abs(predicted[:, None] - truth) <= tolerance
    most = is_near[linear_sum_assignment(is_near, maximize=True)].sum()
    matches = match_points(predicted, truth, tolerance)
    assert matches.is_correct.sum() == matches.is_found.sum() == most


@pytest.mark.parametrize("seed", range(4))
def test_scores_match_ms_tcn_and_ignore_unknown_time(seed: int) -> None:
    predicted, truth = map("".join, np.random.default_rng(seed).choice(list(".ab"), (2, 60)))
    head = compare(predicted[:40], truth[:40])
    expected = scores(head)
    first, second = head.predicted.active, head.truth.active
    assert all(expected[name] == segmental_f1([first], [second], overlap) for name, overlap in OVERLAPS.items())
    assert expected["edit"] == edit_score(segments(first)[:, 2], segments(second)[:, 2])
    assert expected["accuracy"] == (first == second).all(axis=1).mean()

    whole = compare(predicted, truth)
    assert scores(whole) != expected
    assert scores(replace(whole, known=np.tile(np.arange(60)[:, None] < 40, 2))) == expected
    assert scores(replace(whole, predicted=replace(whole.predicted, missing=(Span(20, 30),)))) == expected


def test_a_class_that_nobody_scored_has_no_false_alarms() -> None:
    comparison = compare("aa..bb..", "aa......")
    assert scores(comparison)["false_alarms_per_hour"] == pytest.approx(3600 / 4)
    masked = scores(replace(comparison, known=np.tile([True, False], (8, 1))))
    assert (masked["false_alarms_per_hour"], masked["f1_50"], masked["accuracy"]) == (0, 1, 1)


def test_false_seconds_per_hour_count_long_false_alarms_and_overlong_events() -> None:
    results = summarize([compare("aaaaaaaa", "........"), compare("bbbb....", "bb......")])
    assert results.metrics["false_seconds_per_hour"] == pytest.approx(3600 * 10 / 16)
    assert results.per_class["b"]["false_seconds_per_hour"] == pytest.approx(3600 * 2 / 16)


def test_points_match_within_a_second() -> None:
    comparison = compare("..a........a", "a.......a...")
    assert scores(comparison)["f1_50"] == 0
    assert scores(replace(comparison, point_classes=["a"]))["f1_50"] == 0.5


@pytest.mark.parametrize(("truth", "name", "found"), [("aa......", "background", "0.0"), ("abbbbbb.", "b", "50.0")])
def test_the_baseline_always_predicts_the_most_frequent_class(truth: str, name: str, found: str) -> None:
    header, rows = table(summarize([compare("a" * len(truth), truth)]))
    baseline = dict(zip(header, rows[0], strict=True))
    assert (baseline["model"], baseline["frame acc."], baseline["found"]) == (f"always {name}", "75.0", found)


def test_the_report_shows_the_best_the_median_and_the_worst_recording(tmp_path):
    num_recordings = 10
    # Each prediction lasts one second too long, so the first recording is the worst.
    comparisons = []
    for length in range(1, num_recordings + 1):
        comparison = compare(("a" * (length + 2)).ljust(14, "."), ("a" * length).ljust(14, "."))
        comparisons.append(replace(comparison, id=f"video{length}"))
    split = {"check": "split", "level": "info", "found": "", "num_videos": num_recordings, "done": ""}
    write_checked_json(tmp_path / SUMMARY, {"digest": "", "classes": ["a", "b"], "findings": [split]})
    results = replace(summarize(comparisons), classes=("background", "a", "b"))

    page = report.render_timelines(comparisons, **page_context(results, SPEC.model_copy(update={"manifest": tmp_path})))
    assert "2 classes" in page
    assert f"Median: video{num_recordings // 2 + 1}," in page
    assert "Worst: video1, F1@0.5 0.0" in page
    assert f"Best: video{num_recordings}, F1@0.5 100.0" in page


def test_an_empty_prediction_is_correct_if_there_are_no_events() -> None:
    result = scores(compare("....", "...."))
    assert (result["f1_50"], result["edit"], result["interval"]) == (1, 1, [0, 1])


def test_an_event_is_detected_until_the_threshold_exceeds_its_probability() -> None:
    comparison = compare("..aa..", "..aa..")
    unsure = replace(comparison.predicted, probabilities=0.6 * comparison.predicted.probabilities)
    for threshold, alarms in summarize([replace(comparison, predicted=unsure)]).thresholds.items():
        assert alarms["f1_50"] == (float(threshold) < 0.6)


def test_each_class_is_scored_over_its_own_annotated_time() -> None:
    known = np.arange(12)[:, None] < [12, 9]
    results = summarize([compare("a...a.b.b.a.", "aaa.a.b.....", known=known)])
    names = ("events", "predicted_events", "recall", "false_alarms_per_hour", "f1_50")
    assert [results.per_class["a"][name] for name in names] == pytest.approx([2, 3, 1, 3600 / 6, 2 / 5])
    assert [results.per_class["b"][name] for name in names] == pytest.approx([1, 2, 1, 3600 / 4.5, 2 / 3])

    unscored = summarize([compare("ab", "a.", known=np.tile([True, False], (2, 1)))]).per_class["b"]
    assert unscored["false_alarms_per_hour"] == unscored["false_seconds_per_hour"] == 0
    with pytest.raises(TooFewLabels):
        summarize([compare("ab", "a.", known=np.zeros((2, 2), bool))])


def test_points_are_compared_at_their_centers() -> None:
    comparison = compare("aaaaaaaaa......a....", "....a......aaaaaaaaa", point_classes=["a"])
    results = summarize([comparison], changed_pixels=[replace(comparison, point_classes=[])])
    assert (results.score, results.models["changed pixels"]["f1_50"]) == (1, 0)


@pytest.mark.parametrize("groups", ["xx", "xy"])
def test_the_bootstrap_resamples_groups_or_falls_back_to_matches(groups: str) -> None:
    wrong = replace(compare("b." * 3, "a." * 3), group=groups[0])
    right = replace(compare("a." * 9, "a." * 9), group=groups[1])
    is_hit = np.arange(12) >= 3
    units = is_hit if groups == "xy" else np.arange(12)
    expected = bootstrap(lambda weights: np.average(is_hit, weights=weights), units).interval()
    assert summarize([wrong, right]).interval == pytest.approx((expected.low, expected.high))

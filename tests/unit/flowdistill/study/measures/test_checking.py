"""Test the estimate of how many bouts checking suggestions finds, on cases that can be worked out by hand."""

import re
from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from scipy import ndimage
from scipy.stats import nbinom
from small_study import ethogram, predicted, recording, trained_by_subject

from flowdistill.study.measures.checking import Recall, checking_recall, count_adjusted, simulate_checking
from flowdistill.study.measures.combine import combine_results
from flowdistill.study.measures.ethogram import Ethogram, RaterPair, Track
from flowdistill.temporal.events import Event, Recording, Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline

CLASSES = ["fall", "sit"]


@pytest.fixture
def pair() -> RaterPair:
    """Return five bouts, predicted too long, in two parts, as the wrong class, with low confidence, and not at all."""
    probabilities = np.zeros((60, 3), np.float32)
    probabilities[[*range(2, 7), 10, 11, 14, 15, 50], 1] = 0.9
    probabilities[20:23, 2] = 0.9
    probabilities[[1, 7, 30, 31], 1] = 0.05
    probabilities[:, 0] = 1 - probabilities.sum(axis=1)
    timeline = Timeline("a.mp4", ("background", *CLASSES), probabilities, np.zeros(60, bool), 1)

    events = [Event("fall", *bout) for bout in [(2, 5), (10, 16), (20, 24), (30, 33), (40, 42)]]
    truth = Recording(Observation(("a.mp4",)), "", "", 60, events, [Span(0, 60)])
    return RaterPair(Ethogram.from_recording(truth, CLASSES), Ethogram.from_timeline(timeline))


def test_checking_finds_every_bout_that_any_suggestion_shows(pair: RaterPair) -> None:
    assert [event[:3] for event in pair.other.faint_events] == [("fall", 30, 32)]
    assert checking_recall([pair], CLASSES) == [Recall("fall", 4, 5), Recall("sit", 0, 0)]


@given(st.lists(st.sampled_from([0, 0.001, 0.05, 0.9]), min_size=1, max_size=30), st.booleans())
def test_every_stretch_above_a_threshold_is_offered_and_nothing_is_offered_twice(levels: list, is_point: bool) -> None:
    probabilities = np.column_stack([1 - np.array(levels), levels]).astype(np.float32)
    timeline = Timeline("a.mp4", ("background", "fall"), probabilities, np.zeros(len(levels), bool), 1)
    timeline = replace(timeline, point_classes=("fall",) if is_point else ())
    middles = [int((event.start + event.end) / 2) for event in Ethogram.from_timeline(timeline).events_to_check]

    num_expected = 0
    for higher, threshold in pairwise([1, 0.5, 0.01, 0.0001]):
        stretches, count = ndimage.label(np.array(levels) >= threshold)
        assert set(stretches[middles]) >= set(range(1, count + 1))
        num_expected += sum(max(np.compress(stretches == index + 1, levels)) < higher for index in range(count))
    assert len(middles) == num_expected


@pytest.mark.parametrize(
    ("adjusted_fraction", "bouts"),
    [(1, [(2, 5), (10, 16), (20, 24), (30, 33)]), (0, [(2, 7), (10, 12), (14, 16), (20, 23), (30, 32)])],
)
def test_a_simulated_coder_keeps_only_the_errors_that_checking_cannot_remove(
    pair: RaterPair, adjusted_fraction: float, bouts: list[Span]
) -> None:
    [(_, checked)] = simulate_checking([pair], adjusted_fraction)
    assert checked.events == [Event("fall", *bout) for bout in bouts]


def test_two_accepted_parts_of_one_bout_are_reported_as_one() -> None:
    parts = [Span(1, 5), Span(5, 8)]
    marks = {"annotated": [Span(1, 8)], "accepted": {"fall": parts}, "checked": {"fall": [Span(0, 60)]}}
    results = combine_results([replace(recording("a", parts), **marks)], ["fall"], [predicted("a", parts)])
    assert results.checking.num_bouts == len(results.events()) == results.table()["bouts"][0] == 1


@pytest.mark.parametrize(("is_adjusted", "bias"), [(False, -1), (True, -3)])
def test_checked_time_gets_the_error_of_checking_rather_than_that_of_the_model(is_adjusted: bool, bias: float) -> None:
    # In every recording, the model misses 3 s, makes two bouts 1 s too long, and invents one of 10 s.
    suggestions = [Span(1, 6), Span(11, 16), Span(30, 40)]
    truth = [Span(1, 5), Span(11, 15), Span(20, 23)]
    recordings = [recording(name, truth, subject=str(name)) for name in range(6)]
    accepted = (truth if is_adjusted else suggestions)[:2]
    marks = {"accepted": {"fall": accepted}, "assisted": {"fall": accepted}, "checked": {"fall": [Span(0, 60)]}}
    recordings += [replace(recording("checked", accepted), annotated=accepted, **marks), recording("unchecked", None)]
    dismissed = [()] * 6 + [[Event("fall", *span) for span in suggestions if span not in accepted], ()]
    training = trained_by_subject(recordings[:6])
    results = combine_results(recordings, ["fall"], [predicted("a", suggestions)] * 8, training, dismissed)

    checked, unchecked = results.table().tail(2).to_dict("records")
    assert (checked["checked_fraction"], checked["duration_source"], checked["bouts"]) == (1, "checked", 2)
    assert (checked["duration_bias"], unchecked["duration_bias"]) == pytest.approx((bias, 9))
    assert checked["bouts_low"] <= 3 <= checked["bouts_high"]
    assert list(results.events().query("observation == 'checked.mp4'")["source"]) == ["checked"] * 2
    assert "12 of 18" in results.methods()

    # A newer model's suggestion in checked time is reported, but changes no value.
    newer = [predicted("a", [*suggestions, Span(50, 55)])] * 8
    later = combine_results(recordings, ["fall"], newer, training, dismissed)
    assert (results.checking.num_open, later.checking.num_open, later.table()["bouts"][6]) == (0, 1, 2)
    assert len(later.warnings()) == len(results.warnings()) + 1


@pytest.mark.parametrize(
    ("bout", "rejected", "suggested", "num_adjusted"),
    [
        ((10, 15), ("fall", 10, 18), [("fall", 10, 18)], 1),
        ((10, 15), ("sit", 10, 18), [("sit", 10, 18)], 1),
        ((10, 15), ("sit", 10, 15), [("sit", 10, 15)], 0),
        ((10, 15), ("sit", 12, 18), [("fall", 10, 15), ("sit", 12, 18)], 0),
        ((10, 15), ("sit", 12, 18), [("fall", 9, 15)], 0),
        ((10, 10), ("fall", 10.4, 10.4), [("fall", 10, 10), ("fall", 10.4, 10.4)], 0),
    ],
)
def test_a_false_alarm_next_to_an_accepted_bout_is_not_an_adjustment(
    bout: tuple, rejected: tuple, suggested: list[tuple], num_adjusted: int
) -> None:
    checked = ethogram("a", Track(coded_bouts=[Span(*bout)], checked=[Span(0, 60)]))
    assert count_adjusted(checked, [Event(*rejected)], [Event(*one) for one in suggested]) == num_adjusted


@pytest.mark.parametrize(("num_coded", "num_missed"), [(4, 0), (4, 3), (8, 0), (12, 0), (12, 1)])
def test_checked_time_allows_for_misses_that_the_hand_coding_was_too_short_to_show(
    num_coded: int, num_missed: int
) -> None:
    bouts = [Span(1, 5), Span(11, 15), Span(21, 25)]
    recordings = [recording(name, bouts, subject=str(name)) for name in range(num_coded)]
    training = trained_by_subject(recordings)
    marks = {"accepted": {"fall": bouts}, "assisted": {"fall": bouts}, "checked": {"fall": [Span(0, 60)]}}
    recordings.append(replace(recording("checked", bouts), annotated=bouts, **marks))
    predictions = [predicted("a", bouts[:2] if index < num_missed else bouts) for index in range(num_coded + 1)]
    checked = combine_results(recordings, ["fall"], predictions, training).table().iloc[-1]

    exposure = (1 / num_coded + 1 / num_coded) / (2 - num_missed / (3 * num_coded))
    max_misses = nbinom.ppf(0.95, num_missed + 0.5, 1 / (1 + exposure))
    assert int(checked["bouts_high"]) == 3 + max_misses
    assert (checked["duration_high"] - 12) // 4 == max_misses
    assert checked["duration_high"] > 12


@pytest.mark.parametrize(("is_finished", "percents"), [(False, [10, 20, 70]), (True, [100])])
def test_the_methods_text_does_not_call_a_rejected_stretch_unreviewed(is_finished: bool, percents: list[float]) -> None:
    accepted = [Span(0, 6)]
    checked = {"fall": [Span(0, 60)]} if is_finished else {}
    labeled = replace(recording("a", accepted), annotated=accepted, accepted={"fall": accepted}, checked=checked)
    prediction = predicted("a", [Span(0, 9), Span(20, 29), Span(40, 50)])
    dismissed = [Event("fall", 0, 9), Event("fall", 20, 29)]
    methods = combine_results([labeled], ["fall"], [prediction], dismissed=[dismissed]).methods()
    assert [float(percent) for percent in re.findall(r"([\d.]+)% was", methods)] == percents


def test_a_suggested_point_is_not_relabeled_to_a_class_with_a_duration() -> None:
    whole = [Span(0, 60)]
    truth = {"fall": Track(hand=whole), "sit": Track(coded_bouts=[Span(10, 20)], hand=whole)}
    suggested = {"fall": Track(predicted_bouts=[Span(15, 15)], predicted=whole), "sit": Track(predicted=whole)}
    pair = RaterPair(*(replace(predicted("a", []), tracks=tracks) for tracks in (truth, suggested)))
    [(_, checked)] = simulate_checking([pair], 0)
    assert checked.events == []
    assert checking_recall([pair], CLASSES)[1] == Recall("sit", 0, 1)

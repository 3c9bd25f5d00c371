"""Test which steps the heads are fitted on, for generated recordings."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flowdistill.events.sampling import (
    DEFAULT_STEPS,
    MAX_STEPS,
    NO_EVENT,
    calibration_weights,
    sample_steps,
)
from flowdistill.fitting.classifiers.cross_validation import MAX_CALIBRATION_SAMPLES


def recording(seed: int, num_events: int, mean_length: float, mean_gap: float) -> tuple[np.ndarray, np.ndarray]:
    """Return the label and the event of each step. Label 0 is background, and the classes differ in frequency."""
    rng = np.random.default_rng(seed)
    lengths = rng.geometric([1 / mean_gap, 1 / mean_length], (num_events, 2)).ravel()
    labels = np.column_stack([np.zeros(num_events, int), rng.geometric(0.6, num_events)]).ravel().repeat(lengths)
    events = np.column_stack([np.full(num_events, NO_EVENT), np.arange(num_events)]).ravel().repeat(lengths)
    return np.unique(labels, return_inverse=True)[1], events


@settings(max_examples=25, deadline=None)
@given(st.integers(0, 99), st.sampled_from([1, 9, 400, 2000, 2001, 6000, 18_000]), st.floats(1, 12), st.floats(1, 30))
def test_every_event_is_sampled_and_the_sample_is_bounded(seed, num_events, mean_length, mean_gap):
    labels, events = recording(seed, num_events, mean_length, mean_gap)
    weights = sample_steps(labels, events, True)

    assert set(events[weights > 0]) == set(events)
    assert np.count_nonzero(weights) <= min(max(DEFAULT_STEPS, 2 * num_events), MAX_STEPS)
    assert np.isfinite(weights).all()


def test_the_sample_stays_bounded_and_keeps_every_label_beyond_the_limit_on_events():
    labels, events = recording(0, 60_000, 2, 3)
    is_sampled = sample_steps(labels, events, True) > 0
    assert is_sampled.sum() <= MAX_STEPS
    assert set(labels[is_sampled]) == set(labels)
    assert (labels[is_sampled] == 0).mean() > 0.1


@settings(max_examples=15, deadline=None)
@given(st.integers(1, 600), st.booleans())
def test_many_labels_do_not_crowd_out_the_background(num_labels, class_weights):
    _, events = recording(0, 1500, 20, 40)
    labels = np.where(events == NO_EVENT, 0, 1 + events % num_labels)
    weights = sample_steps(labels, events, class_weights)
    assert (labels[weights > 0] == 0).mean() > 0.12


def test_all_phases_are_sampled_if_each_event_gets_one_step():
    events = np.column_stack([np.full((15_000, 3), NO_EVENT), np.arange(15_000).repeat(3).reshape(-1, 3)]).ravel()
    weights = sample_steps((events != NO_EVENT).astype(int), events, True)
    np.testing.assert_allclose((weights.reshape(-1, 6)[:, 3:] > 0).mean(axis=0), 1 / 3, atol=0.01)


@pytest.mark.parametrize(
    ("sizes", "kept"), [([900, 100], [900, 100]), ([50_000, 40], [2960, 40]), ([9000, 5000], [1500] * 2)]
)
def test_calibration_keeps_rare_events_and_their_true_frequency(sizes, kept):
    has_event = np.repeat([False, True], sizes)
    weights = calibration_weights(has_event)
    assert list(np.bincount(has_event, weights > 0)) == kept
    assert sum(kept) <= MAX_CALIBRATION_SAMPLES
    np.testing.assert_allclose(np.bincount(has_event, weights), sizes)

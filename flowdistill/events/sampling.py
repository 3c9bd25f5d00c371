"""Choose the steps of long recordings that the heads and the fusion weights are fitted on.

Neighboring windows are nearly redundant, and most background is easy to recognize. A weighted sample that contains
every event therefore trains almost as good a model as all steps do, in bounded memory.
"""

import bisect

import numpy as np

from flowdistill.events.hmm import PHASES
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.cross_validation import MAX_CALIBRATION_SAMPLES
from flowdistill.fitting.classifiers.targets import evenly_spaced
from flowdistill.frames.views import STEPS_PER_WINDOW

NO_EVENT = -1
"""The event number of a step of background."""
DEFAULT_STEPS = heads.MAX_DUAL_SAMPLES
"""The size of the sample, unless there are fewer steps, or more than half as many events."""
MAX_STEPS = 24_000
"""The largest sample. Its motion features take 310 MB, and it includes every event if there are at most 18,000."""
_MIN_THINNED_STEPS = 1000
_MIN_THINNED_LABEL_STEPS = 100
_MAX_EVENT_FRACTION = 0.75
_LABELS_PER_BACKGROUND = 4
_GOLDEN_RATIO = (5**0.5 - 1) / 2


def _divide(budget: int, minima: np.ndarray, maxima: np.ndarray, factors: np.ndarray) -> np.ndarray:
    """Divide a budget among labels in proportion to integer ``factors``, as far as each label's limits allow."""

    def counts(level: int) -> np.ndarray:
        return np.asarray(np.clip(level * factors, minima, maxima))

    num_affordable = bisect.bisect_right(range(maxima.max() + 1), budget, key=lambda level: counts(level).sum())
    return counts(max(1, num_affordable - 1))


def _sample_events(events: np.ndarray, count: int) -> np.ndarray:
    """Choose ``count`` positions in the ascending ``events``, with at least one in each event if that is possible."""
    _, starts, lengths = np.unique(events, return_index=True, return_counts=True)
    if count < len(starts):
        quotas = np.zeros_like(lengths)
        quotas[evenly_spaced(np.arange(len(starts)), count)] = 1
    else:
        extra_steps = np.cumsum(lengths - 1)
        quotas = 1 + np.diff(extra_steps * (count - len(starts)) // max(extra_steps[-1], 1), prepend=0)

    # The offset differs from event to event, so that all phases are sampled even if each event gets a single step.
    owners = np.repeat(np.arange(len(starts)), quotas)
    ranks = np.arange(len(owners)) - np.searchsorted(owners, owners)
    offsets = ((owners + 1) * _GOLDEN_RATIO % 1 * lengths[owners]).astype(int)
    return np.asarray(starts[owners] + (ranks * lengths[owners] + offsets) // quotas[owners])


def sample_steps(labels: np.ndarray, events: np.ndarray, class_weights: bool) -> np.ndarray:
    """Subsample the training steps, and compute their sample weights.

    A large training set is thinned to every second step of an event and every fourth step of background. If more
    than ``DEFAULT_STEPS`` remain, frequent labels are capped, but each event keeps at least one step. With
    thousands of events, the sample grows to two steps per event, up to ``MAX_STEPS``. The remaining steps of a label
    take over the weight of the ones that are left out.

    Args:
        labels: int (N,), the label of each training step, numbered from 0 without gaps.
        events: int (N,), the ascending number of each step's event, or ``NO_EVENT``.
        class_weights: Weight each label by the inverse square root of its frequency.

    Returns:
        The weight (N,) of each step, which is 0 if the step is left out.
    """
    sizes = np.bincount(labels)
    has_event = events != NO_EVENT
    is_background = np.bincount(labels, has_event) == 0
    _, firsts, lengths = np.unique(events[has_event], return_index=True, return_counts=True)
    event_labels = labels[has_event][firsts]
    budget = min(max(DEFAULT_STEPS, 2 * len(firsts)), MAX_STEPS)

    thinned = np.bincount(labels, np.where(has_event, 2, 1) / STEPS_PER_WINDOW)
    thinned *= max(1, _MIN_THINNED_STEPS / thinned.sum())
    # The steps of a short event differ in their phase, so they are not redundant.
    phases = np.bincount(event_labels, np.minimum(lengths, PHASES), len(sizes))
    thinned = np.minimum(sizes, np.maximum(np.maximum(thinned, phases), _MIN_THINNED_LABEL_STEPS)).astype(int)

    num_events = np.bincount(event_labels, minlength=len(sizes))
    minima = (num_events * min(1, _MAX_EVENT_FRACTION * budget / max(len(firsts), 1))).astype(int)
    # Overlapping events can form hundreds of labels, which must not crowd out the background.
    factors = np.where(is_background, max(2, len(sizes) // _LABELS_PER_BACKGROUND), 1)
    counts = _divide(budget, minima, thinned, factors)

    capped = _divide(budget, minima, sizes, factors)
    totals = capped ** (0.5 if class_weights else 1.0)
    totals *= capped.sum() / totals.sum()

    weights = np.zeros(len(labels))
    for label, count in enumerate(counts):
        rows = np.flatnonzero(labels == label)
        chosen = evenly_spaced(rows, count) if is_background[label] else rows[_sample_events(events[rows], count)]
        weights[chosen] = totals[label] / count
    return weights


def calibration_weights(has_event: np.ndarray) -> np.ndarray:
    """Sample up to ``MAX_CALIBRATION_SAMPLES`` of N steps, with as many of events as of background if possible.

    Args:
        has_event: bool (N,), false for background.

    Returns:
        The number of steps (N,) that each step stands for, which is 0 if it is left out.
    """
    sizes = np.bincount(has_event, minlength=2)
    counts = _divide(MAX_CALIBRATION_SAMPLES, np.zeros(2, int), sizes, np.ones(2, int))
    weights = np.zeros(len(has_event))
    for stratum in np.flatnonzero(sizes):
        rows = np.flatnonzero(has_event == stratum)
        weights[evenly_spaced(rows, counts[stratum])] = sizes[stratum] / counts[stratum]
    return weights

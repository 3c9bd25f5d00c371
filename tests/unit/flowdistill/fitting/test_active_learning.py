"""Check which clips and spans `review` selects, on features and predictions with a known structure."""

from dataclasses import replace

import numpy as np
import pytest
from scipy.spatial.distance import pdist
from sklearn.decomposition import PCA
from synthetic_features import SyntheticFeatures

from flowdistill.study.review import selection
from flowdistill.study.review.recordings_view import MIN_SPAN_SECONDS, WINDOWS_PER_SPAN, _priorities, rank_spans
from flowdistill.study.review.selection import MIN_TYPICAL, TYPICAL_PER_CLASS, choose_batch
from flowdistill.temporal.events import Event, Recording, Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline

SCORES = np.array([[0.1, 0.9, 0.6, 0.2], [0.35, 0.05, 0.3, 0.1], [0.0, 0.05, 0.1, 0.2]])


@pytest.mark.parametrize(
    ("multi_label", "margins", "label_margins", "predictions"),
    [
        (False, [0.3, 0.05, 0.1], [0.3, -0.05, -0.2], [[1], [0], [3]]),
        (True, [0.2, 0.3, 0.6], [-0.2, -0.4, -1.0], [[1, 2], [0], []]),
    ],
)
def test_margins_and_predictions_match_hand_computed_values(multi_label, margins, label_margins, predictions):
    targets = np.eye(4, dtype=bool)[[1, 2, 0]]
    assert selection.margins(SCORES, multi_label) == pytest.approx(margins)
    assert selection.label_margins(SCORES, targets, multi_label) == pytest.approx(label_margins)
    assert [list(np.flatnonzero(row)) for row in selection.decisions(SCORES, multi_label)] == predictions


def test_feature_types_contribute_their_leading_components_with_equal_weight(monkeypatch):
    monkeypatch.setattr(selection, "NUM_COMPONENTS", 3)
    store = SyntheticFeatures(np.eye(8, dtype=bool), {"motion.plain": (20, 3.0), "motion.mirrored": (11, 40.0)})
    ids = list("abcdefgh")

    squared_distances = []
    for name in store.specs:
        features = store.features(name, ids).astype(float)
        squared_distances.append(pdist(PCA(3).fit_transform(features), "sqeuclidean") / features.var(axis=0).sum())
    points = selection.project(store, ids)
    np.testing.assert_allclose(pdist(points, "sqeuclidean"), np.mean(squared_distances, axis=0), rtol=1e-3)


@pytest.mark.parametrize(("labeled_cluster", "expected"), [(4, [2, 0, 3]), (2, [0, 3, 1])])
def test_typical_clips_come_from_the_largest_clusters_without_a_label(labeled_cluster, expected):
    clusters = np.repeat([labeled_cluster, 0, 1, 2, 3], [2, 5, 2, 6, 3])
    # Only the direction of a feature vector matters.
    points = np.diag([0.1, 9, 0.3, 2, 1])[clusters]

    choices = choose_batch(points, np.arange(2), np.ones((2, 1), bool), np.arange(2, 18), size=3)
    assert [clusters[choice.row] for choice in choices] == expected
    assert {(choice.reason, choice.suggestion) for choice in choices} == {("typical", None)}


@pytest.mark.parametrize(("pool_size", "size", "num_random"), [(60, 24, 2), (9, 7, 3), (9, 24, 5), (0, 24, 0)])
def test_a_batch_has_the_requested_fraction_of_random_clips_and_no_duplicates(pool_size, size, num_random):
    choices = choose_batch(np.ones((60, 2)), np.arange(0), np.ones((0, 0), bool), np.arange(pool_size), size)
    assert len({choice.row for choice in choices}) == min(size, pool_size)
    assert [choice.row for choice in choices if choice.reason == "random"] == list(range(num_random))


@pytest.mark.parametrize(("num_classes", "num_needed"), [(2, MIN_TYPICAL), (17, 17 * TYPICAL_PER_CLASS)])
def test_clips_near_a_class_boundary_are_chosen_once_there_are_enough_labels(num_classes, num_needed):
    targets = np.eye(num_classes, dtype=bool)[np.arange(80) % num_classes]
    points = targets.astype(float)
    points[60:72] = 0.45 * targets[0] + 0.55 * targets[1]

    for num_labels, reason in [(num_needed - 1, "typical"), (num_needed, "uncertain"), (40, "uncertain")]:
        choices = choose_batch(points, np.arange(num_labels), targets[:num_labels], np.arange(40, 80), size=4)
        assert [choice.reason for choice in choices] == [reason] * 4
        assert all(60 <= choice.row < 72 for choice in choices) == (reason == "uncertain")
        for choice in choices:
            assert list(np.flatnonzero(choice.suggestion)) == [points[choice.row].argmax()]


def test_priority_is_disagreement_in_coded_time_and_uncertainty_plus_event_probability_elsewhere():
    events = [Event("walk", 3, 3.5), Event("unknown to the model", 3.5, 4)]
    recording = Recording(Observation(("a",), start=3), "", "train", 6, events, [Span(3, 4)])
    walk = np.array([0.9, 0.7, 0.5, 0.1, 0.6, 0.8])
    probabilities = np.column_stack([1 - walk, walk])
    timeline = Timeline("a", ("background", "walk"), probabilities, np.zeros(6, bool), fps=2, start=3)
    timeline = replace(timeline, missing=(Span(4, 4.5),))

    times = np.array([*timeline.times, 5.9])
    assert _priorities(recording, timeline, times) == pytest.approx([0.1, 0.7, 0, 1.15, 1.7, 1.6, 1.6])
    assert list(_priorities(recording, None, times)) == [0, 0, 2, 2, 2, 2, 2]


@pytest.mark.parametrize(("window", "seconds"), [(0.5, MIN_SPAN_SECONDS), (7, 7 * WINDOWS_PER_SPAN)])
@pytest.mark.parametrize(("length", "num_spans"), [(0.3, 1), (2.7, 3), (3.3, 3)])
def test_spans_divide_a_trial_evenly_and_grow_with_the_window(window, seconds, length, num_spans):
    recording = Recording(Observation(("a",), start=40.125), "", "unlabeled", 40.125 + length * seconds)
    spans = sorted(span for _, span in rank_spans([recording], [None], [[]], window))
    edges = np.linspace(40.125, recording.seconds, num_spans + 1)
    np.testing.assert_allclose(spans, np.column_stack([edges[:-1], edges[1:]]), atol=0.001)


def test_reviewed_time_lowers_the_rank_of_a_span_and_a_finished_span_is_dropped():
    recording = Recording(Observation(("a",), start=4), "", "unlabeled", 14)
    reviewed = [[Span(4.3, 14)], [Span(4, 14)], [], [Span(4, 7)]]
    assert [index for index, _ in rank_spans([recording] * 4, [None] * 4, reviewed, window=2)] == [2, 3, 0]


def test_uncertainty_counts_only_in_unreviewed_time():
    recording = Recording(Observation(("a",)), "", "unlabeled", 10)
    timelines = []
    for probabilities in ([[0.5, 0.5], [1, 0]], [[1, 0], [0.9, 0.1]]):
        timelines.append(
            Timeline("a", ("background", "walk"), np.repeat(probabilities, 10, axis=0), np.zeros(20, bool), 2)
        )
    assert [index for index, _ in rank_spans([recording] * 2, timelines, [[Span(0, 5)]] * 2, window=2)] == [1, 0]

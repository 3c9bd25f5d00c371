"""Test which predictions are suggested, which spans are offered next, and how both affect the results."""

import numpy as np

from flowdistill.study.measures.combine import combine_results
from flowdistill.study.measures.ethogram import Ethogram, Track
from flowdistill.study.measures.suggestions import suggest
from flowdistill.study.review.recordings_view import rank_spans
from flowdistill.temporal.events import Event, Recording, Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline


def test_a_rejected_suggestion_stays_rejected_when_retraining_moves_its_ends() -> None:
    recording = Recording(Observation(("1",)), "rat", "unlabeled", 100)
    predictions = [Event("a", 9.8, 15.2), Event("a", 30, 60)]
    assert suggest(recording, predictions, [Event("a", 10, 15), Event("a", 30, 32)]) == [Event("a", 32, 60)]


def test_uncertain_spans_come_first_then_events_then_background() -> None:
    probabilities = np.repeat([[0.95, 0.05], [0.01, 0.99], [0.5, 0.5]], 10, axis=0)
    timeline = Timeline("1", ["background", "a"], probabilities, np.zeros(30, bool), 1.0)
    ranked = rank_spans([Recording(Observation(("1",)), "rat", "unlabeled", 30)], [timeline], [[]], window=2)
    assert [span.start for _, span in ranked] == [20, 10, 0]


def test_results_prefer_hand_labels_and_never_count_unknown_time_as_zero() -> None:
    coded = Recording(Observation(("1",)), "rat", "train", 100, [Event("a", 10, 20), Event("a", 35, 40)], [Span(0, 40)])
    # The first is in coded background, and the second continues a bout that was coded.
    track = Track(predicted_bouts=[Span(1, 5), Span(36, 44), Span(60, 63)], predicted=[Span(0, 90)])
    unseen = Recording(Observation(("2",)), "rat", "unlabeled", 100)
    results = combine_results([coded, unseen], ["a"], [Ethogram(coded.observation, coded.span, {"a": track}), None])

    table = results.table()
    columns = ["bouts", "total_seconds", "hand_fraction", "predicted_fraction", "unknown_fraction"]
    assert list(table.loc[0, columns]) == [3, 22, 0.4, 0.5, 0.1]
    assert table.loc[1, "bouts":"latency_seconds"].isna().all()
    assert list(results.table(by_subject=True).loc[0, columns]) == [3, 22, 0.2, 0.25, 0.55]
    assert combine_results([unseen], [], [None]).table().empty

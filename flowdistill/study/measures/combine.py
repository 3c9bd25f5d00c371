"""Combine the labels of a run with its held-out predictions, and decide which of them can validate the model."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from flowdistill.study.measures.checking import Checking, checking_recall, count_adjusted, simulate_checking
from flowdistill.study.measures.ethogram import Ethogram, RaterPair, unit_of
from flowdistill.study.measures.notes import NAME_SUBJECTS
from flowdistill.study.measures.rater_comparison import HAND_CODING, Raters, compare_raters, pair_coders
from flowdistill.study.measures.results import StudyResults
from flowdistill.study.measures.suggestions import MIN_CONTINUATION_SECONDS, suggest
from flowdistill.temporal.agreement_scores import SPLIT_BY_TIME, Agreement
from flowdistill.temporal.events import (
    Event,
    Recording,
    Span,
    class_spans,
    intersect_spans,
    overlapping,
    total_seconds,
    unassisted,
)
from pipeline_lib.report.plotting import natural_key
from pipeline_lib.utils.errors import first_few


class Training(NamedTuple):
    """What the results need to know about how a run's predictions were made.

    Attributes:
        folds: For the title of each recording, the index of the model that predicted it, or ``SPLIT_BY_TIME``.
        trained_on: The titles of the recordings that the other models were trained on.
        is_split_by_time: Whether all evaluated recordings were split by time, because there is no test set.
        description: Sentences for the methods paragraph.
        agreement: The model's agreement with the hand coding as it was at the time of training.
    """

    folds: Mapping[str, int]
    trained_on: Collection[str] = ()
    is_split_by_time: bool = False
    description: str = ""
    agreement: Sequence[Agreement] = ()


def model_raters(
    recordings: Sequence[Recording], classes: Sequence[str], predictions: Sequence[Ethogram | None], training: Training
) -> Raters:
    """Pair the hand coding with the predictions of models that were not trained on the same subjects.

    The subjects are taken from the current sheet, which may have changed since the training. If the folds do not keep
    them apart, all pairs are returned together with an ``obstacle``.
    """
    pairs = []
    for recording, prediction in zip(recordings, predictions, strict=True):
        hand_coded = unassisted(recording)
        if prediction is not None and hand_coded.annotated:
            pairs.append(RaterPair(Ethogram.from_recording(hand_coded, classes), prediction))
    raters = Raters(HAND_CODING, "model", pairs, "predicted")

    trained_on = set(training.trained_on)
    trained = [Ethogram.from_recording(recording, ()) for recording in recordings if recording.title in trained_on]
    compared = [pair.reference for pair in pairs]
    if unit_of([*trained, *compared]) == "recording":
        return raters._replace(obstacle=NAME_SUBJECTS)
    if training.is_split_by_time:
        return raters._replace(obstacle="Hand-code bouts of more subjects, then retrain.")
    if any(ethogram.observation.title not in training.folds for ethogram in compared):
        return raters._replace(obstacle="The recordings have changed since the model was trained. Retrain it.")

    subject_folds = defaultdict(set)
    for ethogram in trained:
        subject_folds[ethogram.subject].add(training.folds[ethogram.observation.title])
    divided = sorted(subject for subject, folds in subject_folds.items() if len(folds) > 1)
    if divided:
        return raters._replace(
            obstacle=f"The model was trained and evaluated on recordings of the same subjects ({first_few(divided)}). "
            "Retrain it. If your labels have a `group` column that divides subjects, pass `--columns group=`."
        )

    # A recording that was coded after the training may have been predicted by a model that knew its subject.
    independent = []
    for pair in pairs:
        fold = training.folds[pair.reference.observation.title]
        if fold != SPLIT_BY_TIME and subject_folds[pair.reference.subject] <= {fold}:
            independent.append(pair)
    return raters._replace(pairs=independent)


def _fingerprint(agreements: Sequence[Agreement]) -> np.ndarray:
    """Return numbers that change with the hand coding, but not with the names of classes."""
    numbers = [(one.num_bouts, one.seconds, one.coded_mean or 0, one.kappa or 0) for one in agreements if one.num_bouts]
    return np.asarray(np.reshape(numbers, (-1, 4)).sum(axis=0))


def _count_open(ethogram: Ethogram, suggestions: Sequence[Event]) -> int:
    """Count the suggestions that lie in checked time."""
    tracks = ethogram.tracks
    return sum(bool(overlapping(tracks[one.label].checked, Span(one.start, one.end))) for one in suggestions)


def _rejected_seconds(ethogram: Ethogram, dismissed: Sequence[Event]) -> float:
    """Sum the time of the dismissed events that has not become coded or checked, as after an interrupted check."""
    seconds = 0.0
    for label, track in ethogram.tracks.items():
        seconds += total_seconds(intersect_spans(track.predicted, class_spans(dismissed, label)))
    return seconds


def combine_results(
    recordings: Sequence[Recording],
    classes: Sequence[str],
    predictions: Sequence[Ethogram | None],
    training: Training | None = None,
    dismissed: Sequence[Sequence[Event]] | None = None,
    missing: Sequence[Sequence[Span]] | None = None,
) -> StudyResults:
    """Build the results of a run, from hand labels where they exist and from predictions elsewhere.

    Args:
        recordings: The labels of all coders.
        classes: The current names of the classes.
        predictions: The held-out prediction for each recording, or None if it has none.
        training: How the predictions were made. Without it, they are not compared with the hand coding.
        dismissed: The events of each recording that the user has rejected or deleted.
        missing: The time without camera frames in each recording. By default, it is taken from the predictions.
    """
    if missing is None:
        missing = [prediction.missing if prediction else () for prediction in predictions]

    ethograms = []
    colors: dict[str, str] = {}
    num_adjusted = num_open = 0
    rejected_seconds = 0.0
    for index, (recording, prediction) in enumerate(zip(recordings, predictions, strict=True)):
        rejected = dismissed[index] if dismissed else ()
        ethogram = Ethogram.from_recording(recording, classes)
        if prediction is None:
            ethogram = ethogram.without_time(missing[index])
        else:
            # A class that was coded throughout has no use for suggestions.
            labels = {label for label, track in ethogram.tracks.items() if track.hand != [ethogram.span]}
            events = [event for event in prediction.events if event.label in labels] if labels else []
            ethogram = ethogram.fill_in(prediction, suggest(recording, events, rejected))
            if recording.checked:
                events += [event for event in prediction.faint_events if event.label in labels]
                num_open += _count_open(ethogram, suggest(recording, events, rejected, MIN_CONTINUATION_SECONDS))
        if recording.checked:
            num_adjusted += count_adjusted(ethogram, rejected, prediction.events_to_check if prediction else ())
        rejected_seconds += _rejected_seconds(ethogram, rejected)
        ethograms.append(ethogram)
        colors |= recording.colors
    ethograms.sort(key=lambda ethogram: natural_key(ethogram.observation.title))

    comparisons = [compare_raters(raters, classes) for raters in pair_coders(recordings, classes, missing)]
    tracks = [track for ethogram in ethograms for track in ethogram.tracks.values()]
    num_checked = sum(len(track.checked_bouts) for track in tracks)
    checking = Checking(num_checked, num_adjusted, num_open, ()) if any(track.checked for track in tracks) else None
    if training is None:
        return StudyResults(ethograms, comparisons, checking, colors, rejected_seconds=rejected_seconds)

    raters = model_raters(recordings, classes, predictions, training)
    comparisons.append(compare_raters(raters, classes))
    is_outdated = not np.allclose(_fingerprint(comparisons[-1].agreements), _fingerprint(training.agreement), atol=1e-3)
    if checking:
        checking = checking._replace(recalls=checking_recall(raters.pairs, classes))
        pairs = simulate_checking(raters.pairs, num_adjusted / max(num_checked, 1))
        simulated = raters._replace(other="checked suggestions", pairs=pairs, kind="checked")
        comparisons.append(compare_raters(simulated, classes))
    return StudyResults(ethograms, comparisons, checking, colors, training.description, is_outdated, rejected_seconds)

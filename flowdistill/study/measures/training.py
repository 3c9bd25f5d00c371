"""Build the results of a study from the evaluation and the held-out predictions of ``fit``."""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.fitting.report import describe_model
from flowdistill.labels.listing import listed_recordings
from flowdistill.study.measures.combine import Training, combine_results
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.study.measures.results import StudyResults
from flowdistill.temporal.timeline import Timeline


def training_of(results: FitEvaluation) -> Training:
    """Extract what the results of a study need to know about the training of its model."""
    return Training(
        results.folds, results.trained_on, results.is_split_by_time, describe_model(results), results.agreement
    )


def held_out_results(
    manifest: Path, classes: Sequence[str], timelines: Iterable[Timeline | None], evaluation: FitEvaluation
) -> StudyResults:
    """Combine the labels with the held-out predictions. See ``Extension.measures`` for the arguments."""
    # The groups that the data checks have assigned are guesses, which must not be reported as subjects.
    recordings = list(listed_recordings(manifest, assign_groups=False).values())
    predictions = []
    for recording, timeline in zip(recordings, timelines, strict=True):
        predictions.append(None if timeline is None else Ethogram.from_timeline(timeline, recording.observation))

    # The colors list the user's classes in the order of the review page, including those without any event.
    classes = list(dict.fromkeys([*recordings[0].colors, *classes]))
    results = combine_results(recordings, classes, predictions, training_of(evaluation))
    return replace(results, is_outdated=False)

"""Comparison of two classifiers: accuracy difference with its CI, and student-teacher distance."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from heapq import nsmallest
from typing import Any

import numpy as np

from pipeline_lib.tasks.classification.metrics import Evaluation, log_softmax, mean_probabilities
from pipeline_lib.tasks.classification.scores import (
    Scores,
    label_indices,
    on_common_videos,
    pieces,
    same_clips,
)
from pipeline_lib.tasks.differences import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.tasks.results import Mistake, Mistakes
from pipeline_lib.utils.errors import UserError


def confident_mistakes(scores: Scores, count: int) -> Mistakes:
    """Return the ``count`` most confident misclassifications, by descending confidence and then by id.

    A video is misclassified if the top-1 class of its clip-averaged softmax is none of its labels.
    """
    labels = label_indices(scores)
    kept: list[Mistake] = []
    num_wrong = 0
    for rows, probabilities in mean_probabilities(scores):
        predictions = probabilities.argmax(axis=1)
        wrong = [row for row, targets in enumerate(labels[rows]) if int(predictions[row]) not in targets]
        num_wrong += len(wrong)
        candidates = [
            Mistake(
                id=scores.videos[rows.start + row].id,
                truth=", ".join(scores.videos[rows.start + row].labels),
                prediction=scores.classes[predictions[row]],
                confidence=float(probabilities[row].max()),
                label_prob=float(probabilities[row, labels[rows.start + row]].max()),
            )
            for row in wrong
        ]
        kept = nsmallest(count, [*kept, *candidates], key=lambda mistake: (-mistake.confidence, mistake.id))
    return Mistakes(kept, num_wrong, len(scores.videos))


def paired_difference(
    first: Sequence[Scores],
    second: Sequence[Scores],
    names: tuple[str, str] = ("the first", "the second"),
    paired: bool = True,
    groups: Mapping[str, str] | None = None,
) -> Difference:
    """Compute the Video@1 difference (first − second) on the common videos, averaged over runs.

    The confidence interval covers sampling of videos and, with several runs, run-to-run variance.

    Args:
        first: score files of one experiment, one per run.
        second: score files of the other experiment.
        names: experiment names, for error messages.
        paired: whether run k of both experiments has the same seed.
        groups: video id → group. Videos in a group are resampled together.
    """
    if not first or not second or (paired and len(first) != len(second)):
        raise ValueError(f"{len(first)} runs beside {len(second)}")
    runs = on_common_videos([*first, *second], [names[0]] * len(first) + [names[1]] * len(second))
    correct = np.stack([Evaluation(run).correct.astype(float) for run in runs])
    resampled = ResampledGroups.of([video.id for video in runs[0].videos], groups)
    difference = difference_of_videos(correct[: len(first)], correct[len(first) :], paired, resampled)
    if difference.mean == difference.below == difference.above == 0:
        # The bootstrap has no width if the models never disagree. They still may on up to this fraction of videos.
        bound = 1 - 0.05 ** (1 / difference.num_videos)
        return replace(difference, below=bound, above=bound)
    return difference


@dataclass(frozen=True)
class ClassDifference:
    """Accuracy of one class in two experiments, in [0, 1], and the 95% CI of the difference."""

    name: str
    num_videos: int
    first: float
    second: float
    low: float
    high: float

    @property
    def difference(self) -> float:
        """Accuracy of the first minus that of the second."""
        return self.first - self.second


def per_class_differences(
    first: Sequence[Scores], second: Sequence[Scores], paired: bool = True
) -> list[ClassDifference]:
    """Compare per-class accuracy, averaged over runs, sorted from largest gain to largest loss.

    Arguments and errors are as in ``paired_difference``.
    """
    runs = on_common_videos([*first, *second], ["the first"] * len(first) + ["the second"] * len(second))
    # Compare class names, because the two models may index classes differently.
    predicted = np.stack([np.array(run.classes, dtype=object)[Evaluation(run).predictions] for run in runs])
    labels = [set(video.labels) for video in runs[0].videos]
    entries = []
    for name in runs[0].classes:
        rows = [row for row, video_labels in enumerate(labels) if name in video_labels]
        if not rows or name not in runs[-1].classes:
            continue
        hits = (predicted[:, rows] == name).astype(float)
        first_hits, second_hits = hits[: len(first)], hits[len(first) :]
        delta = difference_of_videos(first_hits, second_hits, paired)
        entries.append(
            ClassDifference(name, len(rows), float(first_hits.mean()), float(second_hits.mean()), delta.low, delta.high)
        )
    return sorted(entries, key=lambda entry: (-entry.difference, entry.name))


@dataclass(frozen=True)
class Distance:
    """Distance between student and teacher outputs on the same clips.

    big_vision's ``evaluators/proj/distill/distance.py`` reports the same three metrics.

    Attributes:
        mse: mean squared error of the logits over clips and classes (D3D, equation 2 as a mean).
        kl: mean KL(teacher ‖ student) of the softmax outputs, in nats.
        agreement: fraction of clips with the same top-1 class.
        num_clips: number of clips compared.
    """

    mse: float
    kl: float
    agreement: float
    num_clips: int

    def as_data(self) -> dict[str, Any]:
        """Return a JSON-serializable dict."""
        return asdict(self)


def student_teacher_distance(student: Scores, teacher: Scores) -> Distance:
    """Compute the distance between two score files with the same clips and classes."""
    student, teacher = on_common_videos([student, teacher], ("the student", "the teacher"))
    if student.classes != teacher.classes:
        raise UserError("the student and the teacher have different classes.")
    if not same_clips(student, teacher):
        raise UserError("the student and the teacher were evaluated on different clips: use one protocol for both.")
    squared_error = divergence = 0.0
    num_agree = num_clips = 0
    for student_clips, teacher_clips in zip(pieces(student), pieces(teacher), strict=True):
        student_logits, teacher_logits = (
            student_clips.logits.astype(np.float64),
            teacher_clips.logits.astype(np.float64),
        )
        log_p_student, log_p_teacher = log_softmax(student_logits), log_softmax(teacher_logits)
        squared_error += float(((student_logits - teacher_logits) ** 2).sum())
        divergence += float((np.exp(log_p_teacher) * (log_p_teacher - log_p_student)).sum())
        num_agree += int((student_logits.argmax(axis=1) == teacher_logits.argmax(axis=1)).sum())
        num_clips += len(student_logits)
    return Distance(
        mse=squared_error / (num_clips * len(student.classes)),
        kl=divergence / num_clips,
        agreement=num_agree / num_clips,
        num_clips=num_clips,
    )

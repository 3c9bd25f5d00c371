"""The most confident misclassifications of a model."""

from collections.abc import Iterable
from heapq import nsmallest

from pipeline_lib.tasks.classification.metrics import mean_probabilities
from pipeline_lib.tasks.classification.scores import Scores, ScoreSubset, label_indices
from pipeline_lib.tasks.results import Mistake, Mistakes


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


def recognized(scores: Scores, ids: Iterable[str]) -> set[str]:
    """Return the ids that are classified correctly. Ids without scores are ignored."""
    evaluated = {video.id for video in scores.videos}
    correct = set()
    for id in ids:
        if id in evaluated:
            # Read one video at a time: a joint read would load every video in between.
            video_scores = ScoreSubset(scores, [id])
            ((_, probabilities),) = mean_probabilities(video_scores)
            if int(probabilities[0].argmax()) in label_indices(video_scores)[0]:
                correct.add(id)
    return correct

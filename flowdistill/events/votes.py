"""Let the heads of each step of a recording vote on its neighbors too, so that steps are scored with context."""

import numpy as np

from flowdistill.events import hmm
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import FusionWeights
from flowdistill.fitting.classifiers.cross_validation import FeatureSource, HeadKey, SplitModel
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN, Split, Targets

MIN_SEARCH_STEPS = 50
"""A single inner fold is enough to choose the ridge penalty if it has this many event steps."""


class StepTargets(Targets):
    """The labels of the steps of recordings, whose chains and states are those of ``hmm``."""

    @property
    def offsets(self) -> tuple[int, ...]:
        """The relative positions of the steps that each step votes on, within one recording."""
        return hmm.OFFSETS

    def classes_of(self, states: np.ndarray) -> np.ndarray:
        """Map states to the classes within their chain. ``UNKNOWN`` stays as it is."""
        return np.where(states == UNKNOWN, UNKNOWN, (states + hmm.PHASES - 1) // hmm.PHASES)

    def voted_states(self, rows: np.ndarray, is_visible: np.ndarray) -> np.ndarray:
        """Return the states (len(rows), O, G) that ``rows`` vote on. States outside ``is_visible`` are unknown."""
        shifted = rows[:, None] + np.array(self.offsets)
        neighbors = shifted.clip(0, len(self.states) - 1)
        is_known = (neighbors == shifted) & is_visible[neighbors] & (self.videos[neighbors] == self.videos[rows, None])
        return np.where(is_known[..., None], self.states[neighbors], UNKNOWN)


class StepModel(SplitModel):
    """The heads of one split of steps.

    There are too many held-out steps to score them with every head. Call ``predict_votes`` once the heads are selected.
    """

    def __init__(self, targets: Targets, split: Split) -> None:
        super().__init__(targets, split, score_held_out=False)

    def _search_fold(self, rows: np.ndarray, chains: np.ndarray) -> int | None:
        """Choose one inner fold on which to compare penalties, or return None if all folds are needed."""
        folds = self.split.inner_folds[rows]
        has_event = (self.targets.states[rows][:, chains] > 0).any(axis=1)
        counts = np.bincount(folds[has_event & (folds != NO_FOLD)], minlength=1)
        # The fold with the median number of event steps is representative, and the largest stays in training.
        fold = int(counts.argsort(kind="stable")[(len(counts) - 1) // 2])
        return fold if counts[fold] >= MIN_SEARCH_STEPS else None

    def finish(self) -> None:
        """Align the newest heads' scores with the steps that they predict, and free the inner-fold models."""
        rows = self.scored_rows
        # Votes stay within a run of consecutive steps of one recording and fold.
        keys = np.stack([rows - np.arange(len(rows)), self.targets.videos[rows], self.split.inner_folds[rows]])
        runs = np.diff(keys, prepend=keys[:, :1]).any(axis=0).cumsum()
        first = np.searchsorted(runs, runs)
        last = np.searchsorted(runs, runs, side="right") - 1

        for scores in self._scores.values():
            # Shifting one offset at a time avoids a second copy of all scores.
            for index, offset in enumerate(self.targets.offsets):
                scores[:, index] = scores[np.clip(np.arange(len(rows)) - offset, first, last), index]
        super().finish()

    def predict_votes(self, rows: np.ndarray, fusion: FusionWeights[HeadKey], source: FeatureSource) -> np.ndarray:
        """Compute the fused votes (len(rows), O, G, S) on consecutive held-out samples of one video.

        Only the heads in ``fusion`` are run. Summing the votes over O gives the logits.
        """
        offsets = np.array(self.targets.offsets)
        voters = np.clip(np.arange(len(rows))[:, None] - offsets, 0, len(rows) - 1)
        votes = np.full((len(rows), *self.targets.shape), fusion.bias / len(self.targets.offsets))
        for key, weights in fusion.weights.items():
            parts = []
            for block in heads.blocks(rows):
                inputs = self._inputs(key.feature, source.features(key.feature.name, self.targets.ids, block))
                parts.append(self._heads[key][NO_FOLD].scores(inputs))
            scores = np.concatenate(parts).reshape(votes.shape)
            votes = votes + weights[:, None, None] * scores[voters, np.arange(len(offsets))]
        return votes

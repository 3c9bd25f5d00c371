"""The samples and labels that ``fit`` trains on, in one form for clips and for recordings.

A sample is a clip, or a step of a recording. Its label is one of S states in each of G independent chains:

- one label per clip: one chain, whose states are the classes;
- several labels per clip: a chain per class, with the states absent and present;
- recordings: the chains and states of ``models.hmm``.

A sample also votes on its neighbors at O offsets, so its scores have the shape (O, G, S). A clip has only the offset 0.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np

UNKNOWN = -1
"""The state of a chain that nobody scored in a sample. It is neither trained on nor evaluated."""
NO_FOLD = -1
"""The inner fold of a sample that is never held out."""


@dataclass(frozen=True)
class Targets:
    """The labels of N samples, which are ordered by video.

    Attributes:
        ids: The manifest ids of the videos.
        videos: int (N,), each sample's index in ``ids``.
        groups: (N,), the source of each sample.
        states: int (N, G), each below ``num_states`` or ``UNKNOWN``.
        num_states: S.
        offsets: The distances to the samples of the same video that a sample votes on. They include 0.
    """

    ids: list[str]
    videos: np.ndarray
    groups: np.ndarray
    states: np.ndarray
    num_states: int
    offsets: tuple[int, ...] = (0,)

    @cached_property
    def is_labeled(self) -> np.ndarray:
        """Which samples (N,) have a known state in any chain."""
        return np.asarray((self.states != UNKNOWN).any(axis=1))

    @property
    def shape(self) -> tuple[int, int, int]:
        """The shape (O, G, S) of a sample's scores."""
        return len(self.offsets), self.states.shape[1], self.num_states

    def neighbor_states(self, rows: np.ndarray, is_visible: np.ndarray) -> np.ndarray:
        """Return the states (len(rows), O, G) that ``rows`` vote on. States outside ``is_visible`` are unknown."""
        shifted = rows[:, None] + np.array(self.offsets)
        neighbors = shifted.clip(0, len(self.states) - 1)
        is_known = (neighbors == shifted) & is_visible[neighbors] & (self.videos[neighbors] == self.videos[rows, None])
        return np.where(is_known[..., None], self.states[neighbors], UNKNOWN)


@dataclass(frozen=True, eq=False)
class Split:
    """What one model is trained on, and what it predicts. All arrays have one entry per sample.

    Attributes:
        train: bool, the labeled samples whose labels the model may use.
        held_out: bool, the samples that it predicts.
        inner_folds: int, the fold of each training sample or ``NO_FOLD``. Every setting is chosen on these folds.
        head_weights: The weight of each sample in the heads. Samples with a weight of 0 are left out.
        fusion_weights: Its weight in the calibration and the fusion, where an independent sample counts 1 on average.
    """

    train: np.ndarray
    held_out: np.ndarray
    inner_folds: np.ndarray
    head_weights: np.ndarray
    fusion_weights: np.ndarray


class Splits(NamedTuple):
    """The splits of a fit.

    Attributes:
        folds: The cross-validation folds of the training videos.
        validation: Holds out the validation set, if the user gave one.
        final: Trains on everything but the test set. Its model is saved.
        has_test_set: Whether ``final`` holds out labeled samples.
    """

    folds: list[Split]
    validation: Split | None
    final: Split
    has_test_set: bool

    @property
    def all(self) -> list[Split]:
        """Every split."""
        return [split for split in (*self.folds, self.validation, self.final) if split is not None]

    @property
    def held_out(self) -> Literal["test", "validation", "folds"]:
        """What the reported metrics are computed on."""
        if self.has_test_set:
            return "test"
        return "validation" if self.validation else "folds"

    @property
    def evaluated(self) -> list[Split]:
        """The splits that predict ``held_out``."""
        if self.has_test_set:
            return [self.final]
        return [self.validation] if self.validation else self.folds


def one_hot(states: np.ndarray, num_states: int) -> np.ndarray:
    """Encode states (…) as float32 (…, num_states). ``UNKNOWN`` gives zeros."""
    return np.asarray(states[..., None] == np.arange(num_states), np.float32)


def evenly_spaced(rows: np.ndarray, count: int) -> np.ndarray:
    """Select at most ``count`` evenly spaced rows, including the first and the last."""
    return np.asarray(rows[np.linspace(0, len(rows) - 1, min(count, len(rows))).round().astype(int)])

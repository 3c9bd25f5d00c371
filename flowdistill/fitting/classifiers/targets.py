"""Represent the samples, labels and splits that the heads of ``fit`` are trained on.

The label of a sample is one of S states in each of G independent chains:

- one label per clip: one chain, whose states are the classes;
- several labels per clip: a chain per class, with the states absent and present.

The predictions of a head are called votes, and have shape (O, G, S). A clip votes only on itself, so O is 1. Samples
that form a sequence can also vote on their neighbors, at O temporal offsets in total.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Literal, NamedTuple

import numpy as np

UNKNOWN = -1
"""The state of a chain that was not annotated in a sample. It is ignored in both training and evaluation."""
NO_FOLD = -1
"""The inner fold of a sample that is never held out."""


@dataclass(frozen=True)
class Targets:
    """The labels of N samples, which are ordered by video.

    Attributes:
        ids: The manifest ids of the videos.
        videos: int (N,), each sample's index in ``ids``.
        groups: The group of each sample, of shape (N,).
        states: The integer state (N, G) of each chain, which is in ``range(num_states)`` or is ``UNKNOWN``.
        num_states: The number of states per chain, S.
    """

    ids: list[str]
    videos: np.ndarray
    groups: np.ndarray
    states: np.ndarray
    num_states: int

    @cached_property
    def is_labeled(self) -> np.ndarray:
        """A boolean mask (N,) of the samples that have a known state in at least one chain."""
        return np.asarray((self.states != UNKNOWN).any(axis=1))

    @property
    def shape(self) -> tuple[int, int, int]:
        """The shape (O, G, S) of a sample's scores."""
        return len(self.offsets), self.states.shape[1], self.num_states

    @property
    def offsets(self) -> tuple[int, ...]:
        """The relative positions of the samples that each sample votes on. They include 0."""
        return (0,)

    def voted_states(self, rows: np.ndarray, is_visible: np.ndarray) -> np.ndarray:
        """Return the states (len(rows), O, G) that ``rows`` vote on. States outside ``is_visible`` are unknown."""
        return np.where(is_visible[rows, None, None], self.states[rows, None], UNKNOWN)


@dataclass(frozen=True, eq=False)
class Split:
    """A division of the samples into a training set and a held-out set. All arrays have one entry per sample.

    Attributes:
        train: A boolean mask of the labeled samples that the model is trained on.
        held_out: A boolean mask of the samples that the model predicts.
        inner_folds: The fold index of each training sample, or ``NO_FOLD``. All hyperparameters are tuned on these
            folds.
        head_weights: The sample weights for fitting the heads. Samples with a weight of 0 are left out.
        fusion_weights: The sample weights for calibration and late fusion. Independent samples have a mean weight of 1,
            and overlapping windows have less.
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
        validation: The split that holds out the validation set, if the user provided one.
        final: The split that trains on everything except the test set, and whose model is saved.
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
        """The data that the reported metrics are computed on."""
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

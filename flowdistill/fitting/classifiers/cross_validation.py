"""Run nested cross-validation of the heads."""

from collections.abc import Collection, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol, TypeVar

import numpy as np
import torch

from flowdistill.encoders.fitted_model import fourier_features
from flowdistill.fitting.classifiers import heads
from flowdistill.fitting.classifiers.calibration import Calibrator, FusionWeights, fuse_heads
from flowdistill.fitting.classifiers.targets import NO_FOLD, UNKNOWN, Split, Targets, evenly_spaced, one_hot
from flowdistill.runs.spec import FeatureSpec
from pipeline_lib.artifacts.progress import Progress

MAX_CALIBRATION_SAMPLES = 3000
"""Calibration fits only a few weights, so it uses at most this many out-of-fold samples."""


class FeatureSource(Protocol):
    """The part of the ``FeatureStore`` interface that cross-validation uses."""

    specs: dict[str, FeatureSpec]

    def features(self, name: str, ids: Sequence[str], rows: np.ndarray) -> np.ndarray:
        """Return the features (len(rows), D) of the ascending ``rows``, which are numbered across ``ids``."""


class HeadKey(NamedTuple):
    """Identifies a head by its input features and its kind."""

    feature: FeatureSpec
    kind: Literal["ridge", "logistic"] = "ridge"


def group_folds(groups: np.ndarray, max_folds: int) -> np.ndarray:
    """Assign each sample to a fold (N,), adding the groups to the smallest fold in order of decreasing size.

    This gives the folds of ``GroupKFold`` in current scikit-learn. Older supported versions order groups of equal size
    with an unstable sort, so their folds depend on the machine.
    """
    _, indices, sizes = np.unique(groups, return_inverse=True, return_counts=True)
    folds = np.zeros(len(sizes), int)
    fold_sizes = np.zeros(max_folds, int)
    for group in np.argsort(sizes, kind="stable")[::-1]:
        folds[group] = fold_sizes.argmin()
        fold_sizes[folds[group]] += sizes[group]
    return np.asarray(folds[indices])


class SplitModel:
    """The heads of one split. They are fitted without access to any label outside ``split.train``.

    Each head produces out-of-fold scores for the inner folds and, with ``score_held_out``, scores the held-out samples.

    Attributes:
        log_prior: The weighted log frequency (G, S) of each state in the training set.
        scored_rows: The sorted indices of the samples whose scores are kept.
    """

    def __init__(self, targets: Targets, split: Split, score_held_out: bool = True) -> None:
        self.targets = targets
        self.split = split
        self._is_scored = (split.held_out & score_held_out) | (split.inner_folds != NO_FOLD)
        self.scored_rows = np.flatnonzero(self._is_scored)
        self._head_rows = np.flatnonzero(split.head_weights)
        self._heads: dict[HeadKey, heads.Head] = {}
        self._scores: dict[HeadKey, np.ndarray] = {}
        self._votes: dict[HeadKey, np.ndarray] = {}
        self._frequencies: dict[FeatureSpec, torch.Tensor] = {}
        self._fusions: dict[tuple[HeadKey, ...], FusionWeights[HeadKey]] = {}

        weights = split.fusion_weights[split.train]
        counts = np.tensordot(weights, one_hot(targets.states[split.train], targets.num_states), 1) + weights.mean()
        self.log_prior = np.log(counts / counts.sum(axis=1, keepdims=True))

    def _inputs(self, feature: FeatureSpec, values: np.ndarray) -> np.ndarray:
        """Convert stored features to the float32 inputs of a head."""
        inputs = heads.to_float(values)
        if feature in self._frequencies:
            return fourier_features(torch.from_numpy(inputs), self._frequencies[feature]).numpy()
        return inputs

    def _residuals(self, rows: np.ndarray, chains: np.ndarray) -> np.ndarray:
        """Return the regression targets (len(rows), O · len(chains) · S): centered one-hot states, and 0 if unknown."""
        states = self.targets.voted_states(rows, self.split.train)[:, :, chains]
        encoded = one_hot(states, self.targets.num_states)
        is_known = encoded.sum(axis=-1, keepdims=True)
        weights = self.split.head_weights[rows].astype(np.float32)
        mean = np.tensordot(weights, encoded, 1) / (np.tensordot(weights, is_known, 1) + 1e-9)
        return np.asarray((encoded - is_known * mean).reshape(len(rows), -1))

    def _search_fold(self, rows: np.ndarray, chains: np.ndarray) -> int | None:  # noqa: ARG002
        """Choose one inner fold on which to compare penalties, or return None to use all folds."""
        return None

    def _penalty_loss(self, rows: np.ndarray, chains: np.ndarray, search_fold: int | None) -> heads.Loss:
        """Return a loss function that maps out-of-fold scores for ``rows`` to calibrated cross-entropy."""
        folds = self.split.inner_folds[rows]
        is_searched = folds != NO_FOLD if search_fold is None else folds == search_fold
        positions = evenly_spaced(np.flatnonzero(is_searched), MAX_CALIBRATION_SAMPLES)
        states = self.targets.states[rows[positions]][:, chains]
        calibrator = Calibrator(states, self.split.head_weights[rows[positions]], self.log_prior[chains])
        shape = (len(positions), len(self.targets.offsets), len(chains), self.targets.num_states)
        own_vote = [self.targets.offsets.index(0)]
        return lambda scores: calibrator.fit_head(scores[positions].reshape(shape)[:, own_vote]).loss

    def _problem(
        self, feature: FeatureSpec, values: np.ndarray, value_rows: np.ndarray, rows: np.ndarray, targets: np.ndarray
    ) -> heads.Problem:
        sources = np.searchsorted(value_rows, rows)
        return heads.Problem(
            read=lambda positions: self._inputs(feature, values[sources[positions]]),
            targets=targets,
            sample_weights=self.split.head_weights[rows],
            folds=self.split.inner_folds[rows],
            num_folds=self.split.inner_folds.max() + 1,
        )

    def _fit_ridge(self, feature: FeatureSpec, values: np.ndarray, value_rows: np.ndarray) -> heads.Head:
        """Fit a ridge head for each chain on its labeled samples. Chains labeled on the same samples share a solve."""
        columns = np.arange(np.prod(self.targets.shape)).reshape(self.targets.shape)
        width = self._inputs(feature, values[:1]).shape[1]
        head = {}
        for fold in (NO_FOLD, *range(self.split.inner_folds.max() + 1)):
            head[fold] = heads.Linear(np.zeros((width, columns.size), np.float32), np.zeros(columns.size, np.float32))

        is_known = self.targets.states[self._head_rows].T != UNKNOWN
        patterns = {pattern.tobytes(): pattern for pattern in is_known if pattern.any()}
        standardize = feature.head.standardize and not feature.head.random_features
        for pattern in patterns.values():
            rows = self._head_rows[pattern]
            chains = np.flatnonzero((is_known == pattern).all(axis=1))
            problem = self._problem(feature, values, value_rows, rows, self._residuals(rows, chains))
            problem = problem._replace(search_fold=self._search_fold(rows, chains))
            loss = self._penalty_loss(rows, chains, problem.search_fold)
            for fold, linear in heads.fit_ridge(problem, loss, standardize).items():
                head[fold].weight[:, columns[:, chains].ravel()] = linear.weight
                head[fold].bias[columns[:, chains].ravel()] = linear.bias
        return head

    def fit_heads(self, feature: FeatureSpec, values: np.ndarray, value_rows: np.ndarray) -> None:
        """Fit the heads for one feature. Afterward, pass all samples to ``score`` and then call ``finish``.

        Args:
            feature: The feature that the heads take as input.
            values: The features (len(value_rows), D).
            value_rows: The ascending sample indices of ``values``. They include every sample with a head weight.
        """
        rows = self._head_rows
        if feature.head.random_features:
            sample = heads.to_float(values[np.searchsorted(value_rows, evenly_spaced(rows, heads.MAX_DUAL_SAMPLES))])
            self._frequencies[feature] = torch.from_numpy(heads.random_frequencies(sample, feature.head.standardize))

        fitted = {HeadKey(feature): self._fit_ridge(feature, values, value_rows)}
        is_one_softmax = self.targets.shape[:2] == (1, 1)
        if feature.head.logistic and is_one_softmax and len(rows) <= heads.MAX_DUAL_SAMPLES:
            labels = one_hot(self.targets.states[rows, 0], self.targets.num_states)
            problem = self._problem(feature, values, value_rows, rows, labels)
            fitted[HeadKey(feature, "logistic")] = heads.fit_logistic(problem)

        self._heads |= fitted
        self._scores = {key: np.zeros((len(self.scored_rows), *self.targets.shape), np.float32) for key in fitted}

    def score(self, values: np.ndarray, rows: np.ndarray) -> None:
        """Score a block of features (len(rows), D) with the newest heads. Rows not in ``scored_rows`` are skipped."""
        is_scored = self._is_scored[rows]
        folds = self.split.inner_folds[rows]
        for fold in np.unique(folds[is_scored]):
            is_selected = is_scored & (folds == fold)
            positions = np.searchsorted(self.scored_rows, rows[is_selected])
            selected = values if is_selected.all() else values[is_selected]
            for key, scores in self._scores.items():
                inputs = self._inputs(key.feature, selected)
                scores[positions] = self._heads[key][fold].scores(inputs).reshape(-1, *self.targets.shape)

    def finish(self) -> None:
        """Keep the scores of the newest heads, and free the inner-fold models."""
        for key, scores in self._scores.items():
            self._votes[key] = scores
            self._heads[key] = {NO_FOLD: self._heads[key][NO_FOLD]}
        self._scores = {}

    def fusion(self, encoders: Collection[str] | None = None) -> FusionWeights[HeadKey]:
        """Fit the fusion weights on the out-of-fold scores, for the heads of ``encoders`` or else for all heads."""
        keys = tuple(key for key in self._votes if encoders is None or key.feature.encoder in encoders)
        if keys not in self._fusions:
            inner_rows = np.flatnonzero((self.split.inner_folds != NO_FOLD) & (self.split.fusion_weights > 0))
            rows = evenly_spaced(inner_rows, MAX_CALIBRATION_SAMPLES)
            positions = np.searchsorted(self.scored_rows, rows)
            calibrator = Calibrator(self.targets.states[rows], self.split.fusion_weights[rows], self.log_prior)
            self._fusions[keys] = fuse_heads({key: self._votes[key][positions] for key in keys}, calibrator)
        return self._fusions[keys]

    def logits(self, rows: np.ndarray, fusion: FusionWeights[HeadKey]) -> np.ndarray:
        """Return the fused logits (len(rows), G, S) for a subset of ``scored_rows``."""
        return fusion.logits(self._votes, np.searchsorted(self.scored_rows, rows))

    def tensors(self, fusion: FusionWeights[HeadKey]) -> dict[str, torch.Tensor]:
        """Return the tensors of ``FusedHeads``. Linear heads with the same input are merged into one layer."""
        num_offsets, num_chains, num_states = self.targets.shape
        arrays = {"bias": np.tile(fusion.bias / num_offsets, (num_offsets, 1, 1))}
        for key, weights in fusion.weights.items():
            name = key.feature.name
            head = self._heads[key][NO_FOLD]
            factors = np.repeat(weights, num_chains * num_states)
            arrays[f"{name}.weight"] = arrays.get(f"{name}.weight", 0) + (factors * head.weight).T
            arrays["bias"] += (factors * head.bias).reshape(self.targets.shape)
            if key.feature in self._frequencies:
                arrays[f"{name}.frequencies"] = self._frequencies[key.feature].numpy()

        return {name: torch.tensor(values).float() for name, values in arrays.items()}


Model = TypeVar("Model", bound=SplitModel)


def cross_validate(
    targets: Targets, splits: Sequence[Split], source: FeatureSource, model_type: type[Model]
) -> dict[Split, Model]:
    """Fit the heads of each split. To limit memory use, features are loaded and processed one at a time.

    Args:
        targets: The labels of all samples.
        splits: The splits to fit.
        source: The features of all samples.
        model_type: The class that holds the heads of a split.
    """
    models = {split: model_type(targets, split) for split in splits}
    train_rows = np.flatnonzero(np.any([split.head_weights for split in splits], axis=0))
    other_rows = np.setdiff1d(np.concatenate([model.scored_rows for model in models.values()]), train_rows)

    specs = {name: feature for name, feature in source.specs.items() if feature.head.ridge}
    with Progress("heads", len(specs) * len(splits), "heads") as progress:
        for name, feature in specs.items():
            values = source.features(name, targets.ids, train_rows)
            for model in models.values():
                model.fit_heads(feature, values, train_rows)
                for positions in heads.blocks(np.arange(len(train_rows))):
                    model.score(values[positions], train_rows[positions])
                progress.advance()
            del values

            for rows in heads.blocks(other_rows):
                block = heads.to_float(source.features(name, targets.ids, rows))
                for model in models.values():
                    model.score(block, rows)
            for model in models.values():
                model.finish()
    return models


def view_weights(fusion: FusionWeights[HeadKey], specs: Mapping[str, FeatureSpec]) -> dict[str, float]:
    """Sum the fusion weights of the heads of each view. A view that is not used gets 0."""
    totals = dict.fromkeys((feature.view for feature in specs.values() if feature.head.ridge), 0.0)
    for key, weights in fusion.weights.items():
        totals[key.feature.view] += float(weights.sum())
    return totals

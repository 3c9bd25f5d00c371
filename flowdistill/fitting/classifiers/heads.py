"""Fit linear probes (heads) on frozen features.

Most heads are ridge regressions on one-hot targets, which have a closed-form solution. Each head is also refitted with
each inner fold held out, and the out-of-fold scores are used to choose the penalty and the fusion weight.
"""

import warnings
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
import scipy.linalg

from flowdistill.fitting.classifiers.targets import NO_FOLD, evenly_spaced

PENALTIES = (0.3, 0.01, 0.03, 0.1, 1.0, 3.0)
"""The ridge penalties that are tried, for features whose mean squared norm is 1. The first wins a tie."""
LOGISTIC_PENALTY = 0.01
MAX_DUAL_SAMPLES = 4000
"""The sample limit of the dual solver, whose cost is cubic in N. Larger training sets use a linear-time solver."""
MAX_PRIMAL_FEATURES = 2048
"""The dimension limit of the primal solver, whose cost is cubic in D. Above it, an approximate solver is used."""
BLOCK_PENALTY = 0.1
NUM_FREQUENCIES = 1024
_BLOCK_SIZE = 1500
_ABSENT_LOGIT = -3.0


class Linear(NamedTuple):
    """Maps features to K scores, with a float32 ``weight`` (D, K) and ``bias`` (K,)."""

    weight: np.ndarray
    bias: np.ndarray

    def scores(self, features: np.ndarray) -> np.ndarray:
        """Map float32 features (N, D) to scores (N, K)."""
        return np.asarray(features @ self.weight + self.bias)


class Problem(NamedTuple):
    """The N training samples of a head.

    Attributes:
        read: Returns a new float32 array (len(positions), D) with the features of the samples at ``positions``.
        targets: The float32 regression targets, of shape (N, K).
        sample_weights: The positive weight of each sample, of shape (N,).
        folds: int (N,), the inner fold of each sample, or ``NO_FOLD``.
        num_folds: The number of inner folds. Above ``MAX_DUAL_SAMPLES``, it must be 1.
        search_fold: The only inner fold on which penalties are compared, which saves time. None means all.
    """

    read: Callable[[np.ndarray], np.ndarray]
    targets: np.ndarray
    sample_weights: np.ndarray
    folds: np.ndarray
    num_folds: int
    search_fold: int | None = None


Head = dict[int, Linear]
"""Maps each inner fold to the model fitted without that fold, and ``NO_FOLD`` to the model fitted on all samples."""
Loss = Callable[[np.ndarray], float]
"""Computes a loss from out-of-fold scores (N, K). Samples outside the searched folds have scores of 0."""


def to_float(features: np.ndarray) -> np.ndarray:
    """Convert features to float32 with torch, which is ten times faster than NumPy for float16 input."""
    import torch

    return torch.from_numpy(features).float().numpy()


def blocks(rows: np.ndarray) -> list[np.ndarray]:
    """Split rows into blocks whose features fit in memory. The list is empty if there are no rows."""
    return np.array_split(rows, 1 + len(rows) // _BLOCK_SIZE) if len(rows) else []


def normalization(features: np.ndarray, standardize: bool) -> tuple[np.ndarray, np.ndarray]:
    """Return the mean and scale (D,) that center float32 ``features`` (N, D) and make their mean squared norm 1.

    ``standardize`` also gives each dimension the same variance.
    """
    variance = features.var(axis=0)
    # The floor avoids amplifying the rounding noise in dimensions that are otherwise constant.
    floor = 1e-4 * variance.mean() + 1e-12
    scale = 1 / np.sqrt(variance + floor) if standardize else np.ones_like(variance)
    mean_square = variance @ scale**2
    if mean_square < 1e-9:
        return features.mean(axis=0), np.zeros_like(scale)
    return features.mean(axis=0), scale / np.sqrt(mean_square)


def random_frequencies(features: np.ndarray, standardize: bool) -> np.ndarray:
    """Sample random Fourier frequencies (D, NUM_FREQUENCIES) for an RBF kernel.

    The kernel's bandwidth is the root-mean-square distance of ``features`` (N, D) from their mean.
    """
    _, scale = normalization(features, standardize)
    # Unlike Generator, RandomState keeps its stream across NumPy versions.
    frequencies = np.random.RandomState(0).standard_normal((len(scale), NUM_FREQUENCIES))
    return np.asarray(scale[:, None] * frequencies, np.float32)


def _solve(matrix: np.ndarray, penalty: float | np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Solve (matrix + diag(penalty)) x = targets for a symmetric matrix, and return float32."""
    system = matrix.copy()
    system[np.diag_indices(len(system))] += penalty
    factor = scipy.linalg.cho_factor(system.T, overwrite_a=True, check_finite=False)
    return np.asarray(scipy.linalg.cho_solve(factor, targets, check_finite=False), np.float32)


def _solve_dual(problem: Problem, loss: Loss) -> Head:
    """Solve the ridge regression in its dual (kernel) form, with one coefficient per sample."""
    targets = problem.targets
    inputs = problem.read(np.arange(len(targets)))
    # Adding 1 is equivalent to a constant feature, which provides the intercept.
    kernel = inputs @ inputs.T
    kernel += 1
    # Rounding can make the kernel slightly indefinite, and a heavily weighted sample gets too small a penalty to
    # compensate.
    jitter = 2e-7 * np.trace(kernel)
    diagonals = {penalty: np.maximum(penalty / problem.sample_weights, jitter) for penalty in PENALTIES}

    def solve_without(fold: int, penalties: Sequence[float]) -> dict[float, np.ndarray]:
        is_train = problem.folds != fold
        train_kernel = kernel[is_train].compress(is_train, axis=1)
        coefficients = {penalty: np.zeros_like(targets) for penalty in penalties}
        for penalty in penalties:
            coefficients[penalty][is_train] = _solve(train_kernel, diagonals[penalty][is_train], targets[is_train])
        return coefficients

    scores = {penalty: np.zeros_like(targets) for penalty in PENALTIES}
    searched = {}
    for fold in range(problem.num_folds) if problem.search_fold is None else [problem.search_fold]:
        searched[fold] = solve_without(fold, PENALTIES)
        held_out_kernel = kernel[problem.folds == fold]
        for penalty, solution in searched[fold].items():
            scores[penalty][problem.folds == fold] = held_out_kernel @ solution
    best = min(PENALTIES, key=lambda penalty: loss(scores[penalty]))

    solutions = {}
    for fold in range(problem.num_folds):
        candidates = searched.get(fold) or solve_without(fold, [best])
        solutions[fold] = candidates[best]
    solutions[NO_FOLD] = _solve(kernel, diagonals[best], targets)

    stacked = np.hstack(list(solutions.values()))
    weights = np.split(inputs.T @ stacked, len(solutions), axis=1)
    biases = np.split(stacked.sum(axis=0), len(solutions))
    return dict(zip(solutions, map(Linear, weights, biases), strict=True))


def _solve_primal(problem: Problem, loss: Loss, width: int) -> Head:
    """Solve the normal equations, accumulating the weighted sums of x xᵀ and x yᵀ block by block."""
    covariance = np.zeros((width + 1, width + 1))
    correlation = np.zeros((width + 1, problem.targets.shape[1]))

    def add(positions: np.ndarray) -> None:
        for block in blocks(positions):
            roots = np.sqrt(problem.sample_weights[block, None], dtype=np.float32)
            weighted = roots * np.pad(problem.read(block), [(0, 0), (0, 1)], constant_values=1)
            covariance[:] += weighted.T @ weighted
            correlation[:] += weighted.T @ (roots * problem.targets[block])

    def solve(penalty: float) -> Linear:
        solution = _solve(covariance, penalty, correlation)
        return Linear(solution[:-1], solution[-1])

    add(np.flatnonzero(problem.folds == NO_FOLD))
    candidates = {penalty: solve(penalty) for penalty in PENALTIES}

    held_out = np.flatnonzero(problem.folds == 0)
    inputs = problem.read(held_out)
    scores = np.zeros_like(problem.targets)
    losses = {}
    for penalty, candidate in candidates.items():
        scores[held_out] = candidate.scores(inputs)
        losses[penalty] = loss(scores)
    best = min(losses, key=losses.__getitem__)

    add(held_out)
    return {0: candidates[best], NO_FOLD: solve(best)}


def _solve_in_blocks(problem: Problem, width: int) -> Head:
    """Make one pass of block coordinate descent on the dual (Tu et al. 2016): each block fits the residuals so far."""
    num_scores = problem.targets.shape[1]
    current = Linear(np.zeros((width, num_scores), np.float32), np.zeros(num_scores, np.float32))
    # Videos are often sorted by class.
    shuffle = np.random.RandomState(0).permutation

    snapshots = []
    num_seen = 0
    for fold in (NO_FOLD, 0):
        for block in blocks(shuffle(np.flatnonzero(problem.folds == fold))):
            inputs = problem.read(block)
            residuals = problem.targets[block] - current.scores(inputs)
            kernel = (inputs @ inputs.T).astype(np.float64) + 1
            coefficients = _solve(kernel, BLOCK_PENALTY / problem.sample_weights[block], residuals)
            # Once there are about as many samples as features, full steps would overwrite what earlier blocks learned.
            coefficients /= 1 + 2 * num_seen / width
            current = Linear(current.weight + inputs.T @ coefficients, current.bias + coefficients.sum(axis=0))
            num_seen += len(block)
        snapshots.append(current)

    without_fold, with_fold = snapshots
    return {0: without_fold, NO_FOLD: with_fold}


def _for_raw_features(head: Head, mean: np.ndarray, scale: np.ndarray) -> Head:
    """Fold the normalization of the features into the weights."""
    converted = {}
    for fold, (weight, bias) in head.items():
        scaled = scale[:, None] * weight
        converted[fold] = Linear(scaled, bias - mean @ scaled)
    return converted


def fit_ridge(problem: Problem, loss: Loss, standardize: bool) -> Head:
    """Fit a ridge regression, with the penalty whose held-out scores have the lowest loss.

    If both the number of samples and the feature dimension are large, the solution is approximate and the penalty is
    fixed at ``BLOCK_PENALTY``.

    Args:
        problem: The training samples.
        loss: The loss of the out-of-fold scores, which selects the penalty.
        standardize: Give each feature the same variance.
    """
    positions = np.arange(len(problem.targets))
    mean, scale = normalization(problem.read(evenly_spaced(positions, _BLOCK_SIZE)), standardize)

    def read(positions: np.ndarray) -> np.ndarray:
        block = problem.read(positions)
        block -= mean
        block *= scale
        return block

    normalized = problem._replace(read=read)
    if len(positions) <= MAX_DUAL_SAMPLES:
        head = _solve_dual(normalized, loss)
    elif len(mean) <= MAX_PRIMAL_FEATURES:
        head = _solve_primal(normalized, loss, len(mean))
    else:
        head = _solve_in_blocks(normalized, len(mean))
    return _for_raw_features(head, mean, scale)


def fit_logistic(problem: Problem) -> Head:
    """Fit a multinomial logistic regression on standardized features and one-hot targets.

    When there are many classes, logistic scores work better in late fusion than ridge scores. An iterative solver runs
    for each inner fold, so use this only for low-dimensional features and at most ``MAX_DUAL_SAMPLES`` samples.
    """
    from sklearn.linear_model import LogisticRegression

    labels = problem.targets.argmax(axis=1)
    num_classes = problem.targets.shape[1]
    inputs = problem.read(np.arange(len(labels)))
    mean, scale = normalization(inputs, standardize=True)
    inputs = (inputs - mean) * scale

    def fit(is_train: np.ndarray) -> Linear:
        weight = np.zeros((num_classes, inputs.shape[1]), np.float32)
        bias = np.full(num_classes, _ABSENT_LOGIT, np.float32)
        bias[labels[is_train]] = 0
        if len(set(labels[is_train])) > 1:
            model = LogisticRegression(C=1 / LOGISTIC_PENALTY, tol=1e-3, max_iter=1000)
            with warnings.catch_warnings():
                # With fewer than two samples per class, scikit-learn suspects that the labels are regression targets.
                warnings.filterwarnings("ignore", "The number of unique classes", UserWarning)
                model.fit(inputs[is_train], labels[is_train], problem.sample_weights[is_train])
            # For two classes, scikit-learn stores a single row of coefficients, which gives the logit difference.
            signs = np.array([[-0.5], [0.5]]) if len(model.classes_) == 2 else np.ones((1, 1))
            weight[model.classes_] = signs * model.coef_
            bias[model.classes_] = signs[:, 0] * model.intercept_
        return Linear(weight.T, bias)

    head = {fold: fit(problem.folds != fold) for fold in range(problem.num_folds)}
    head[NO_FOLD] = fit(np.ones(len(labels), bool))
    return _for_raw_features(head, mean, scale)

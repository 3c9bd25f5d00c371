"""Calibrate each head on held-out scores, and fit the weights for late fusion of the heads' logits."""

from collections.abc import Hashable, Mapping
from typing import Generic, NamedTuple, TypeVar

import numpy as np
from scipy.optimize import minimize

from flowdistill.fitting.classifiers.targets import one_hot

Key = TypeVar("Key", bound=Hashable)

MIN_EVIDENCE = 4.0
"""A head must beat the prior's held-out log-likelihood by this many nats. Noise rarely gains this much."""
SHRINKAGE = 30.0
"""The penalty, in nats, on the squared distance of the weights of calibrated heads from their mean."""
DEFAULT_WEIGHT = 10.0
"""The total weight of the heads if there are too few labels to calibrate. It maps scores in about [0, 1] to logits."""


class Calibration(NamedTuple):
    """The fitted weights (K,) of the scores, the weight of the log prior, and the total cross-entropy in nats."""

    weights: np.ndarray
    prior_weight: float
    loss: float


class Calibrator:
    """Fits a non-negative weighted sum of scores by minimizing cross-entropy.

    Args:
        states: The integer labels (N, G) of the held-out samples. Unknown labels are ignored.
        sample_weights: The weight of each sample, of shape (N,).
        log_prior: The log frequency (G, S) of each state in the training set. It is added to the sum with its own
            weight.
    """

    def __init__(self, states: np.ndarray, sample_weights: np.ndarray, log_prior: np.ndarray) -> None:
        num_states = log_prior.shape[1]
        targets = one_hot(states, num_states).astype(np.float64)
        self.log_prior = log_prior
        self._weights = sample_weights[:, None] * targets.sum(axis=2)

        # The targets are smoothed as in Platt scaling, so that a head that makes no mistakes gets a finite weight.
        error = 1 / (len(states) + 3)
        smoothed = np.where(targets, 1 - error, error / (num_states - 1))
        # States come first, because NumPy is slow to reduce a short last axis.
        self._targets = np.ascontiguousarray(smoothed.transpose(2, 0, 1))

    def _cross_entropy(self, logits: np.ndarray) -> tuple[float, np.ndarray]:
        """Return the weighted sum of the losses of logits (S, N, G), and its gradient."""
        # The loss and its gradient reuse one exponential, which SciPy's softmax and logsumexp would each recompute.
        shifted = logits - logits.max(axis=0)
        exp_logits = np.exp(shifted)
        totals = exp_logits.sum(axis=0)
        losses = np.log(totals) - (self._targets * shifted).sum(axis=0)
        return float((self._weights * losses).sum()), self._weights * (exp_logits / totals - self._targets)

    @property
    def prior_loss(self) -> float:
        """The loss of the best constant prediction."""
        counts = (self._weights * self._targets).sum(axis=1, keepdims=True)
        return self._cross_entropy(np.log(counts + 1e-12))[0]

    def fit(self, scores: np.ndarray, shrinkage: float = 0.0, min_weight: float = 0.0) -> Calibration:
        """Fit one weight for each of K scores with L-BFGS-B.

        Args:
            scores: The held-out scores, of shape (N, K, G, S).
            shrinkage: The penalty on the squared distance of the weights from their mean.
            min_weight: The lower bound of the weights.
        """
        num_samples, num_scores = scores.shape[:2]
        prior = np.broadcast_to(self.log_prior, (num_samples, 1, *self.log_prior.shape))
        terms = np.ascontiguousarray(np.concatenate([scores, prior], axis=1).transpose(1, 3, 0, 2), np.float64)

        def objective(weights: np.ndarray) -> tuple[float, np.ndarray]:
            loss, gradient = self._cross_entropy(np.tensordot(weights, terms, 1))
            deviations = np.append(weights[:-1] - weights[:-1].mean(), 0)
            penalty = shrinkage * deviations @ deviations
            return loss + penalty, np.tensordot(terms, gradient, 3) + 2 * shrinkage * deviations

        start = np.append(np.full(num_scores, 1 / num_scores), 1)
        bounds = [(min_weight, None)] * num_scores + [(0.0, None)]
        result = minimize(objective, start, jac=True, bounds=bounds, tol=1e-6)
        return Calibration(result.x[:-1], float(result.x[-1]), float(result.fun))

    def fit_head(self, votes: np.ndarray) -> Calibration:
        """Calibrate one head's votes (N, O, G, S). The weights stay positive, so even a weak head keeps its ranking."""
        return self.fit(votes, min_weight=0.01)


class FusionWeights(NamedTuple, Generic[Key]):
    """The parameters of late fusion: per-offset weights (O,) for each selected head, and a shared bias (G, S)."""

    weights: dict[Key, np.ndarray]
    bias: np.ndarray

    def logits(self, votes: Mapping[Key, np.ndarray], rows: np.ndarray) -> np.ndarray:
        """Compute the logits (len(rows), G, S) of ``rows`` as the weighted sum of the heads' votes (N, O, G, S)."""
        logits = self.bias
        for key, weights in self.weights.items():
            logits = logits + np.einsum("o,nogs->ngs", weights, votes[key][rows])
        return logits


def fuse_heads(votes: Mapping[Key, np.ndarray], calibrator: Calibrator) -> FusionWeights[Key]:
    """Fit the late-fusion weights of the heads on their held-out votes (N, O, G, S).

    Each head is first calibrated separately, and is dropped unless it clearly beats the prior. If no head does, the
    best one is kept. The remaining heads are then weighted jointly, with shrinkage toward equal weights, because
    unregularized weights and forward selection both overfit when there are few groups. The effect of the shrinkage
    decreases as N grows.
    """
    num_samples, num_offsets = next(iter(votes.values())).shape[:2]
    if not num_samples:
        equal = np.full(num_offsets, DEFAULT_WEIGHT / (len(votes) * num_offsets))
        return FusionWeights(dict.fromkeys(votes, equal), calibrator.log_prior)

    alone = {key: calibrator.fit_head(head_votes) for key, head_votes in votes.items()}
    best = min(alone, key=lambda key: alone[key].loss)
    kept = [key for key in alone if calibrator.prior_loss - alone[key].loss > MIN_EVIDENCE]
    if len(kept) < 2:
        return FusionWeights({best: alone[best].weights}, alone[best].prior_weight * calibrator.log_prior)

    calibrated = [np.einsum("o,nogs->ngs", alone[key].weights, votes[key]) for key in kept]
    joint = calibrator.fit(np.stack(calibrated, axis=1), SHRINKAGE)
    weights = {key: weight * alone[key].weights for key, weight in zip(kept, joint.weights, strict=True) if weight > 0}
    return FusionWeights(weights, joint.prior_weight * calibrator.log_prior)


def choose_thresholds(probabilities: np.ndarray, labels: np.ndarray) -> tuple[float, ...]:
    """Choose the decision threshold that maximizes F1 for each class. Thresholds are midpoints of adjacent scores.

    Args:
        probabilities: Held-out probabilities (N, num_classes).
        labels: bool (N, num_classes). A class that is never present gets 0.5.
    """
    from sklearn.metrics import precision_recall_curve

    thresholds = []
    for scores, column in zip(probabilities.T, labels.T, strict=True):
        if not column.any():
            thresholds.append(0.5)
            continue
        precision, recall, values = precision_recall_curve(column, scores)
        best = np.argmax((precision * recall / np.maximum(precision + recall, 1e-12))[:-1])
        thresholds.append(float(values[best] + (values[best - 1] if best else 0.0)) / 2)
    return tuple(thresholds)

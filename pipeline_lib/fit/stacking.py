"""The linear parts of a fusion, and its statistics.

``labels`` are int (N,) class indices or, for multi-label data, bool (N, num_classes).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import numpy as np
from scipy.optimize import minimize
from scipy.special import log_softmax
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import average_precision_score, f1_score, precision_recall_curve, recall_score
from sklearn.preprocessing import StandardScaler
from sklearn.utils.class_weight import compute_sample_weight

from pipeline_lib.metrics.intervals import wilson_interval

Key = TypeVar("Key")
Statistic = Callable[[np.ndarray], float]
"""A metric as a function of how often each sample is counted."""


def fit_classifier(
    features: np.ndarray, labels: np.ndarray, num_classes: int, inverse_regularization: float, balanced: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Fit logistic regression on standardized features.

    Returns:
        The weight (num_classes, D) and bias (num_classes,) for raw features. Classes without a video get a low logit.
    """
    if labels.ndim == 2:
        pairs = [fit_classifier(features, column.astype(int), 2, inverse_regularization, False) for column in labels.T]
        return np.array([w[1] - w[0] for w, _ in pairs]), np.array([b[1] - b[0] for _, b in pairs])
    weight, bias = np.zeros((num_classes, features.shape[1])), np.full(num_classes, -5.0)
    if len(set(labels)) == 1:
        bias[labels[0]] = 0.0
        return weight, bias
    scaler = StandardScaler().fit(features)
    model = LogisticRegression(C=inverse_regularization, class_weight="balanced" if balanced else None, max_iter=1000)
    model.fit(scaler.transform(features), labels)
    # For two classes scikit-learn has one row: the difference of their logits.
    signs = np.array([[-0.5], [0.5]]) if len(model.classes_) == 2 else np.ones((1, 1))
    weight[model.classes_] = signs * model.coef_ / scaler.scale_
    bias[model.classes_] = signs[:, 0] * model.intercept_ - weight[model.classes_] @ scaler.mean_
    return weight, bias


def calibrate(logits: Mapping[Key, np.ndarray], labels: np.ndarray, balanced: bool) -> tuple[dict, np.ndarray]:
    """Find the non-negative weights of the branches' logits that minimize the cross-entropy of their sum.

    Returns:
        The weights by branch, and the (class-weighted) loss of each video.
    """
    if labels.ndim == 2:
        # Each pair of a video and a class is a choice between two classes.
        pairs = {name: np.column_stack([np.zeros(values.size), values.ravel()]) for name, values in logits.items()}
        shared, pair_losses = calibrate(pairs, labels.ravel().astype(int), False)
        return shared, pair_losses.reshape(labels.shape).sum(axis=1)
    stacked = np.stack(list(logits.values()), axis=-1).astype(np.float64)
    num_videos, num_classes, num_branches = stacked.shape
    # Smoothed as in Platt scaling, so that a branch without mistakes gets a finite weight.
    smoothing = num_classes / (num_classes - 1) / (num_videos + 2)
    targets = np.eye(num_classes)[labels] * (1 - smoothing) + smoothing / num_classes
    sample_weights = compute_sample_weight("balanced" if balanced else None, labels)

    def losses(weights: np.ndarray) -> np.ndarray:
        return np.asarray(-(targets * log_softmax(stacked @ weights, axis=1)).sum(axis=1) * sample_weights)

    # A single branch keeps a positive weight, so that its ranking survives however poor it is.
    bounds = [(0.0 if num_branches > 1 else 0.01, None)] * num_branches
    weights = minimize(lambda weights: losses(weights).mean(), np.ones(num_branches), bounds=bounds).x
    return dict(zip(logits, weights.tolist(), strict=True)), losses(weights)


def fusion_weights(
    logits: Mapping[Key, np.ndarray], labels: np.ndarray, balanced: bool, rows_per_sample: int = 1
) -> dict[Key, float]:
    """Choose calibrated weights from out-of-fold logits, by forward selection.

    It starts with the best branch, and adds the next best while that lowers the loss by more than one standard error.
    For that error, ``rows_per_sample`` consecutive rows count as one.
    """
    weights: dict[Key, float] = {}
    samples, losses = np.arange(len(labels)) // rows_per_sample, np.zeros(len(labels))
    while unused := [key for key in logits if key not in weights]:
        trials = [calibrate({key: logits[key] for key in (*weights, added)}, labels, balanced) for added in unused]
        new_weights, new_losses = min(trials, key=lambda trial: trial[1].mean())
        gains = np.bincount(samples, losses - new_losses) / rows_per_sample
        if weights and gains.mean() <= max(gains.std() / np.sqrt(len(gains)), 1e-3):
            break
        weights, losses = new_weights, new_losses
    return dict.fromkeys(logits, 0.0) | weights


def choose_thresholds(probabilities: np.ndarray, labels: np.ndarray) -> tuple[float, ...]:
    """Return for each class the threshold with the highest F1, halfway to the next lower score. 0.5 if it is absent."""
    thresholds = []
    for scores, column in zip(probabilities.T, labels.T, strict=True):
        if not column.any():
            thresholds.append(0.5)
            continue
        precision, recall, values = precision_recall_curve(column, scores)
        best = np.argmax((precision * recall / np.maximum(precision + recall, 1e-12))[:-1])
        thresholds.append(float(values[best] + (values[best - 1] if best else 0.0)) / 2)
    return tuple(thresholds)


def bootstrap_interval(statistic: Statistic, groups: np.ndarray) -> tuple[float, float]:
    """Return the wider of the 95% intervals over sources and over samples, since few sources can agree by chance."""
    rng, bounds = np.random.default_rng(0), []
    for units in (np.unique(groups, return_inverse=True)[1], np.arange(len(groups))):
        count = units.max() + 1
        weights = (np.bincount(rng.integers(count, size=count), minlength=count)[units] for _ in range(2000))
        bounds += np.quantile(list(map(statistic, weights)), [0.025, 0.975]).tolist()
    return min(bounds), max(bounds)


def mean_average_precision(probabilities: np.ndarray, labels: np.ndarray) -> Statistic:
    """Return mAP over the classes that occur. It sorts once, which scikit-learn would do for every resample."""
    order = np.argsort(-probabilities, axis=0, kind="stable")
    hits, ranked = (np.take_along_axis(values, order, axis=0) for values in (labels, probabilities))
    # Equal scores share the precision of the last of them.
    last = np.column_stack([np.searchsorted(-scores, -scores, "right") - 1 for scores in ranked.T])

    def statistic(weights: np.ndarray) -> float:
        positives = weights[order] * hits
        precision = positives.cumsum(axis=0) / np.maximum(weights[order].cumsum(axis=0), 1)
        sums, counts = (positives * np.take_along_axis(precision, last, axis=0)).sum(axis=0), positives.sum(axis=0)
        return float(np.mean(sums[counts > 0] / counts[counts > 0]))

    return statistic


def metrics(
    probabilities: np.ndarray, decisions: np.ndarray, labels: np.ndarray, groups: np.ndarray
) -> tuple[dict[str, Any], Statistic]:
    """Compute the metrics in [0, 1], with the 95% interval of the first one. Also return that one as a function.

    These are top-1, balanced accuracy and macro-F1 or, for multi-label data, mAP, macro-F1 and micro-F1.
    """
    present = np.flatnonzero(labels.any(axis=0)) if labels.ndim == 2 else np.unique(labels)
    options = {"labels": present, "average": "macro", "zero_division": 0}
    values: dict[str, Any] = {"macro_f1": float(f1_score(labels, decisions, **options))}
    if labels.ndim == 2:
        statistic = mean_average_precision(probabilities, labels)
        values |= {"map": statistic(np.ones(len(labels))), "interval": bootstrap_interval(statistic, groups)}
        return values | {"micro_f1": float(f1_score(labels, decisions, average="micro", zero_division=0))}, statistic
    correct = decisions == labels

    def top1(weights: np.ndarray) -> float:
        return float(weights @ correct / weights.sum())

    # The bootstrap has no width at 100%, where Wilson's interval does.
    bounds = (*bootstrap_interval(top1, groups), *wilson_interval(int(correct.sum()), len(correct)))
    values |= {"top1": float(correct.mean()), "interval": [min(bounds), max(bounds)]}
    return values | {"balanced_accuracy": float(recall_score(labels, decisions, **options))}, top1


def per_class(
    classes: Sequence[str], probabilities: np.ndarray, decisions: np.ndarray, labels: np.ndarray
) -> dict[str, dict[str, float]]:
    """Compute the prevalence, AP and F1 of each class that occurs, from arrays of shape (N, num_classes)."""
    return {
        name: {
            "prevalence": float(truth.mean()),
            "ap": float(average_precision_score(truth, scores)),
            "f1": float(f1_score(truth, predicted)),
        }
        for name, scores, predicted, truth in zip(classes, probabilities.T, decisions.T, labels.T, strict=True)
        if truth.any()
    }

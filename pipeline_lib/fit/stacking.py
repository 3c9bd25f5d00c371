"""Fit the appearance classifier and the fusion weights, and compute metrics. Logits have shape (videos, classes)."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from scipy.optimize import minimize
from scipy.special import log_softmax
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import f1_score, recall_score
from sklearn.preprocessing import StandardScaler
from sklearn.utils.class_weight import compute_sample_weight

from pipeline_lib.tasks.classification.metrics import wilson_interval

INVERSE_REGULARIZATIONS = (0.001, 0.01, 0.1, 1.0)
"""The values of scikit-learn's ``C`` that are tried."""


def fit_classifier(
    features: np.ndarray, labels: np.ndarray, num_classes: int, inverse_regularization: float, balanced: bool
) -> tuple[np.ndarray, np.ndarray]:
    """Fit logistic regression on standardized features.

    Returns:
        The weight (num_classes, D) and bias (num_classes,) for raw features. Classes without a video get a low logit.
    """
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


def calibrate(logits: Mapping[str, np.ndarray], labels: np.ndarray, balanced: bool) -> tuple[dict, np.ndarray]:
    """Find the non-negative weights of the branches' logits that minimize the cross-entropy of their sum.

    Returns:
        The weights by branch, and the (class-weighted) loss of each video.
    """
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


def fusion_weights(logits: Mapping[str, np.ndarray], labels: np.ndarray, balanced: bool) -> dict[str, float]:
    """Choose calibrated weights from out-of-fold logits.

    The best branch is used alone, unless adding the others lowers the loss by more than one standard error.
    """
    singles = [calibrate({name: values}, labels, balanced) for name, values in logits.items()]
    single, single_losses = min(singles, key=lambda result: result[1].mean())
    joint, joint_losses = calibrate(logits, labels, balanced)
    gains = single_losses - joint_losses
    helps = gains.mean() > max(gains.std() / np.sqrt(len(gains)), 1e-3)
    return dict.fromkeys(logits, 0.0) | (joint if helps else single)


def bootstrap_interval(values: np.ndarray, groups: np.ndarray) -> tuple[float, float]:
    """Return the 95% interval of the mean of per-video values.

    It is the wider of a bootstrap over sources and one over videos, since few sources can agree by chance.
    """
    rng, bounds = np.random.default_rng(0), []
    for units in (np.unique(groups, return_inverse=True)[1], np.arange(len(values))):
        sums, counts = np.bincount(units, values), np.bincount(units)
        samples = (rng.integers(len(sums), size=len(sums)) for _ in range(2000))
        bounds += np.quantile([sums[rows].sum() / counts[rows].sum() for rows in samples], [0.025, 0.975]).tolist()
    return min(bounds), max(bounds)


def metrics(predictions: np.ndarray, labels: np.ndarray, groups: np.ndarray) -> dict[str, Any]:
    """Compute top-1 accuracy with its 95% interval, balanced accuracy and macro-F1, all in [0, 1]."""
    correct = predictions == labels
    # The bootstrap has no width at 100%, where Wilson's interval does.
    bounds = (*bootstrap_interval(correct.astype(float), groups), *wilson_interval(int(correct.sum()), len(correct)))
    options = {"labels": np.unique(labels), "average": "macro", "zero_division": 0}
    return {
        "top1": float(correct.mean()),
        "interval": [min(bounds), max(bounds)],
        "balanced_accuracy": float(recall_score(labels, predictions, **options)),
        "macro_f1": float(f1_score(labels, predictions, **options)),
    }

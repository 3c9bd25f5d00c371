"""Fit the nearest-neighbor out-of-distribution detectors that flag unfamiliar video."""

from typing import NamedTuple

import numpy as np
from scipy.spatial.distance import cdist

from flowdistill.fitting.classifiers.calibration import FusionWeights
from flowdistill.fitting.classifiers.cross_validation import FeatureSource, HeadKey, SplitModel
from flowdistill.fitting.classifiers.targets import evenly_spaced
from flowdistill.runs.spec import FeatureSpec

_MAX_SAMPLES = 3000
_MAX_QUERIES = 500
_MAX_REFERENCE_VALUES = 4_000_000


class Neighbors(NamedTuple):
    """The parameters of a ``Familiarity`` module.

    Attributes:
        references: float16 (M, D), the features of training samples.
        threshold: An input is unfamiliar if its similarity to the nearest reference is below this value.
    """

    references: np.ndarray
    threshold: float


def fit_neighbors(features: np.ndarray, groups: np.ndarray) -> Neighbors:
    """Fit a detector that compares embeddings by cosine similarity.

    Each sample is compared with its nearest reference from a different group. The threshold is set slightly below the
    first percentile of these similarities.

    Args:
        features: The features (N, D) of the training samples.
        groups: The group of each sample, of shape (N,).
    """
    sample = features.astype(np.float32)
    sample /= np.linalg.norm(sample, axis=1, keepdims=True) + 1e-12
    rows = np.arange(len(sample))
    kept = evenly_spaced(rows, _MAX_REFERENCE_VALUES // sample.shape[1])

    similarities = sample @ sample[kept].T
    sources = groups if len(np.unique(groups[kept])) > 1 else rows
    nearest = np.where(sources[:, None] == sources[kept], -1, similarities).max(axis=1)

    low, median = np.quantile(nearest, [0.01, 0.5])
    # The margin allows for float16 rounding, and for the noise in a quantile that is estimated from few samples.
    return Neighbors(sample[kept].astype(np.float16), float(low - max(0.25 * (median - low), 1e-3)))


def fit_radius(features: np.ndarray, groups: np.ndarray, tolerance: float) -> Neighbors:
    """Fit a detector that compares measurements by Euclidean distance. Its similarity is the negative distance.

    Args:
        features: The features (N, D) of the training samples.
        groups: The group of each sample, of shape (N,).
        tolerance: The minimum radius. The radius can grow to twice this value if the groups differ from each other.
    """
    queries = evenly_spaced(np.arange(len(features)), _MAX_QUERIES)
    distances = cdist(features[queries], features)
    if len(np.unique(groups)) > 1:
        distances[groups[queries, None] == groups] = np.inf
    nearest = distances.min(axis=1, initial=np.inf).clip(max=3 * tolerance)
    # With a higher quantile, a single unusual training recording would widen the radius.
    radius = np.clip(1.25 * np.quantile(nearest, 0.9), tolerance, 2 * tolerance)
    return Neighbors(features.astype(np.float16), -float(radius))


def fit_detectors(
    model: SplitModel, fusion: FusionWeights[HeadKey], source: FeatureSource
) -> dict[FeatureSpec, Neighbors]:
    """Fit the out-of-distribution detectors of a split on its training samples.

    Embeddings are expensive, so an encoder gets at most one cosine detector, on a view that the model computes anyway.

    Args:
        model: The heads of the split.
        fusion: The weights of the heads that are used.
        source: The features of all samples.
    """
    rows = evenly_spaced(np.flatnonzero(model.split.head_weights), _MAX_SAMPLES)
    groups = np.unique(model.targets.groups[rows], return_inverse=True)[1]
    if not groups.any():
        groups = model.split.inner_folds[rows]

    used_views = {key.feature.view for key in fusion.weights}
    detectors: dict[FeatureSpec, Neighbors] = {}
    for name, feature in source.specs.items():
        head = feature.head
        is_used = feature.view in used_views
        has_detector = any(other.encoder == feature.encoder for other in detectors)
        if head.tolerance:
            detectors[feature] = fit_radius(source.features(name, model.targets.ids, rows), groups, head.tolerance)
        elif head.familiarity and is_used and not has_detector:
            detectors[feature] = fit_neighbors(source.features(name, model.targets.ids, rows), groups)
    return detectors

"""Fit gradient-boosted trees with LightGBM, and convert them to the tensors of a fitted model.

Each class has its own binary ensemble, so the same code serves exclusive and overlapping classes. A fitted model
evaluates the trees with torch, and does not need LightGBM.
"""

import math
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from flowdistill.fitting.classifiers.targets import UNKNOWN
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from lightgbm import Booster

NUM_TREES = 60
DEPTH = 4
_PARAMETERS = {
    "objective": "binary",
    "learning_rate": 0.12,
    "max_depth": DEPTH,
    "num_leaves": 12,
    "min_data_in_leaf": 10,
    "feature_fraction": 0.2,
    "lambda_l2": 5.0,
    "max_bin": 63,
    "bin_construct_sample_cnt": 1000,
    "enable_bundle": False,
    "use_missing": False,
    "deterministic": True,
    "force_col_wise": True,
    "num_threads": 1,
    "verbosity": -1,
}


class TreeArrays(NamedTuple):
    """T complete binary trees of depth ``DEPTH``, in which node i has the children 2i + 1 and 2i + 2.

    Attributes:
        columns: int64 (T, 2^DEPTH - 1), the feature that each inner node tests.
        thresholds: float32 of the same shape. A sample goes to the second child if its feature is greater.
        leaves: float32 (T, 2^DEPTH), the output of each leaf.
        weight: float32 (T, K), which maps the outputs of the trees to K scores.
    """

    columns: np.ndarray
    thresholds: np.ndarray
    leaves: np.ndarray
    weight: np.ndarray


class Trees(NamedTuple):
    """Maps features to K scores. ``weight`` (len(boosters), K) distributes the output of each booster to its scores."""

    boosters: list["Booster"]
    weight: np.ndarray

    def scores(self, features: np.ndarray) -> np.ndarray:
        """Map float32 features (N, D) to scores (N, K), which are log-odds relative to the prior of each class."""
        outputs = np.zeros((len(features), len(self.boosters)), np.float32)
        for index, booster in enumerate(self.boosters):
            outputs[:, index] = booster.predict(features, raw_score=True, num_threads=1)
        return np.asarray(outputs @ self.weight)

    def arrays(self) -> TreeArrays:
        """Return all trees as arrays. Without any booster, the result is one tree that outputs 0."""
        roots = []
        weights = []
        for booster, weight in zip(self.boosters, self.weight, strict=True):
            for tree in booster.dump_model()["tree_info"]:
                roots.append(tree["tree_structure"])
                weights.append(weight)

        num_trees = max(1, len(roots))
        num_inner = 2**DEPTH - 1
        columns = np.zeros((num_trees, num_inner), np.int64)
        thresholds = np.zeros((num_trees, num_inner), np.float32)
        leaves = np.zeros((num_trees, num_inner + 1), np.float32)

        def fill(tree: int, position: int, node: dict[str, Any]) -> None:
            if position >= num_inner:
                leaves[tree, position - num_inner] = node["leaf_value"]
                return
            # A leaf above the last level is copied to both of its children.
            columns[tree, position] = node.get("split_feature", 0)
            thresholds[tree, position] = node.get("threshold", 0)
            fill(tree, 2 * position + 1, node.get("left_child", node))
            fill(tree, 2 * position + 2, node.get("right_child", node))

        for tree, root in enumerate(roots):
            fill(tree, 0, root)
        weight = np.stack(weights) if weights else np.zeros((1, self.weight.shape[1]), np.float32)
        return TreeArrays(columns, thresholds, leaves, weight)


def fit_trees(features: np.ndarray, labels: np.ndarray, sample_weights: np.ndarray, weight: np.ndarray) -> Trees:
    """Fit one ensemble for each column of ``labels`` that has both positive and negative samples.

    Args:
        features: float32 (N, D).
        labels: int (N, B), which is 1, 0 or ``UNKNOWN``.
        sample_weights: The positive weight (N,) of each sample.
        weight: float32 (B, K), the contribution of each ensemble to the scores.

    Raises:
        UserError: If LightGBM cannot load its OpenMP library.
    """
    try:
        import lightgbm
    except OSError as error:
        raise UserError(
            "LightGBM needs the OpenMP library. Install it with `brew install libomp` on macOS, or with "
            f"`apt install libgomp1` on Debian and Ubuntu ({error})."
        ) from None

    datasets: dict[bytes, lightgbm.Dataset] = {}
    boosters = {}
    for index, column in enumerate(labels.T):
        positive = sample_weights[column == 1].sum()
        negative = sample_weights[column == 0].sum()
        if not positive or not negative:
            continue

        # Binning takes longer than boosting, so columns that are known in the same samples share their bins.
        is_known = column != UNKNOWN
        pattern = is_known.tobytes()
        if pattern not in datasets:
            datasets[pattern] = lightgbm.Dataset(features[is_known], weight=sample_weights[is_known])
        datasets[pattern].set_label(column[is_known])
        datasets[pattern].set_init_score(np.full(is_known.sum(), math.log(positive / negative)))
        boosters[index] = lightgbm.train(_PARAMETERS, datasets[pattern], NUM_TREES)
    return Trees(list(boosters.values()), weight[list(boosters)])

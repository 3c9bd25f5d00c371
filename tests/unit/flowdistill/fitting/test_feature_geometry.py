"""Check the linear algebra behind active learning and out-of-distribution detection against reference solutions."""

import numpy as np
import pytest
import torch
from flowdistill.study.review.selection import PENALTY, leave_one_out, project
from scipy.spatial.distance import cdist, pdist
from sklearn.linear_model import Ridge
from synthetic_features import SyntheticFeatures

from flowdistill.encoders.fitted_model import Familiarity
from flowdistill.encoders.scene import SceneEncoder
from flowdistill.runs.spec import EncoderOptions, HeadOptions

TARGETS = np.eye(2, dtype=bool)[[0] * 6 + [1] * 2]


def test_the_projection_of_a_few_clips_preserves_their_relative_distances():
    store = SyntheticFeatures(TARGETS, {"motion.plain": (20, 3.0)})
    ids = list("abcdefgh")
    features = store.features("motion.plain", ids).astype(float)
    expected = pdist(features) / np.sqrt(features.var(axis=0).sum())
    np.testing.assert_allclose(pdist(project(store, ids)), expected, rtol=1e-3)


@pytest.mark.parametrize("multi_label", [False, True])
def test_leave_one_out_scores_equal_those_of_refitting_without_each_clip(multi_label):
    points = np.random.default_rng(0).normal(size=(8, 3))
    inputs = np.column_stack([points, np.ones(8)])
    weights = np.ones(8) if multi_label else TARGETS @ [4 / 6, 4 / 2]

    scores = leave_one_out(points, TARGETS, multi_label)
    for is_left_out in np.eye(8, dtype=bool):
        ridge = Ridge(PENALTY, fit_intercept=False).fit(inputs, TARGETS, weights * ~is_left_out)
        np.testing.assert_allclose(scores[is_left_out], ridge.predict(inputs[is_left_out]))


def test_euclidean_familiarity_is_the_margin_to_the_nearest_reference_even_at_zero_distance():
    features = torch.randn(60, 16, generator=torch.Generator().manual_seed(0))
    references = features[:50]
    familiarity = Familiarity(references, torch.tensor(-0.5), HeadOptions(tolerance=0.5))
    np.testing.assert_allclose(familiarity(features), 0.5 - cdist(features, references).min(axis=1), atol=0.01)


def test_the_scene_layout_is_sensitive_to_camera_rotation_but_not_to_exposure():
    encoder = SceneEncoder(EncoderOptions(window=2))
    scene = (8 * torch.arange(32, dtype=torch.uint8)).view(1, 32, 1, 1).expand(1, 32, 32, 3)
    layout, darker, turned = (encoder(view)["layout"] for view in (scene, scene // 2, scene.transpose(1, 2)))
    assert layout.dist(darker) < encoder.outputs["layout"].tolerance < layout.dist(turned)


def test_a_masked_sample_is_never_unfamiliar():
    familiarity = Familiarity(torch.zeros(1, 2), torch.tensor(-1.0), HeadOptions(tolerance=1, masked=True))
    assert familiarity(torch.tensor([[3.0, 4, 1], [3, 4, 0]])).tolist() == [-4, 0]

"""Check the linear algebra behind out-of-distribution detection against reference solutions."""

import numpy as np
import torch
from scipy.spatial.distance import cdist

from flowdistill.encoders.fitted_model import Familiarity
from flowdistill.encoders.scene import SceneEncoder
from flowdistill.runs.spec import EncoderOptions, HeadOptions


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

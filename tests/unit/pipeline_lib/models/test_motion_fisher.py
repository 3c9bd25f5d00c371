"""Test the classifier on the frozen motion encoder."""

import pytest
import torch

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.build import build_model
from pipeline_lib.models.motion_encoder import WEIGHTS, load_motion_features
from pipeline_lib.models.motion_fisher import UNTRAINED_WEIGHTS


@pytest.mark.parametrize(("pretrained", "weights"), [(True, WEIGHTS), (False, UNTRAINED_WEIGHTS)])
def test_each_clip_of_a_training_batch_gets_the_features_of_the_frozen_encoder(pretrained, weights):
    options = {"pretrained": pretrained, "num_frames": 8, "side": 32}
    network = build_model(ModelConfig(name="motion_fisher", options=options), 5, 3).train()
    trainable = [name for name, parameter in network.named_parameters() if parameter.requires_grad]
    assert trainable == ["head.fc.weight", "head.fc.bias"]

    pairs = torch.randint(256, (3, 8, 2, 32, 32), generator=torch.Generator().manual_seed(0))
    clips = (pairs.flatten(1, 2) / 127.5 - 1)[:, None].expand(-1, 3, -1, -1, -1)
    actual = network.forward_features(clips, ["features"])["features"].flatten(1)
    features = load_motion_features(weights)
    expected = torch.stack([features(clip)["plain"] for clip in pairs])
    torch.testing.assert_close(actual, expected, rtol=0, atol=1e-3)

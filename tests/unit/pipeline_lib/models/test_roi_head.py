"""Test the RoI head, and the backbone whose dilated last stage provides its feature map."""

import pytest
import torch
from small_networks import small
from torchvision.ops import roi_align

from pipeline_lib.config.detection import Detection
from pipeline_lib.tasks.detection.roi_head import RoIHead, box_scores, top1_correct


def head(activation: str = "sigmoid", **settings: object) -> RoIHead:
    network = small("slow_r50", depth=18)
    given = {"endpoint": "res4", "activation": activation, **settings}
    return RoIHead(network, Detection.model_validate(given), 5, 0.0).eval()


def test_dilation_doubles_the_grid_of_res5_and_keeps_its_weights() -> None:
    plain, dilated = small("slow_r50", depth=18).eval(), small("slow_r50", depth=18, dilated_res5=True).eval()
    dilated.load_state_dict(plain.state_dict())
    clip = torch.randn(1, 3, 2, 64, 64)
    ours, theirs = (network.forward_features(clip, ["res4", "res5"]) for network in (dilated, plain))
    assert torch.equal(ours["res4"], theirs["res4"])
    assert ours["res5"].shape[3:] == ours["res4"].shape[3:] == (4, 4) and theirs["res5"].shape[3:] == (2, 2)
    # At every second position, a kernel with dilation 2 matches the plain kernel on the subsampled grid.
    block, other = dilated.stages["res5"][0], plain.stages["res5"][0]
    x = torch.randn(1, 32, 2, 8, 8)
    halved = other.shortcut.conv(x)
    assert torch.allclose(block.shortcut.conv(x)[..., ::2, ::2], halved, atol=1e-6)


def test_the_head_pools_over_time_and_then_over_each_box() -> None:
    module = head()
    assert module.stride == 16
    features = torch.randn(2, module.fc.in_features, 3, 6, 7)
    boxes = torch.tensor([[1.0, 10, 20, 60, 70], [0, 0, 0, 112, 96]])
    each = torch.stack([roi_align(frame, boxes, 7, 1 / 16, aligned=True) for frame in features.unbind(dim=2)])
    wanted = module.fc(each.mean(dim=0).amax(dim=(2, 3)))
    assert torch.allclose(module(features, boxes), wanted, atol=1e-5)
    assert module(features, boxes[:0]).shape == (0, 5)
    latest = head(temporal_pool="max")
    latest.load_state_dict(module.state_dict())
    whole = roi_align(features.amax(dim=2), boxes, 7, 1 / 16, aligned=True)
    assert torch.allclose(latest(features, boxes), module.fc(whole.amax(dim=(2, 3))), atol=1e-5)


@pytest.mark.parametrize("activation", ["sigmoid", "softmax"])
def test_a_person_without_an_action_gets_low_scores_for_all_classes(activation: str) -> None:
    module = head(activation)
    logits = torch.tensor([[5.0, -5, -5, -5, -5, -5], [-9, -5, -5, -5, -5, 5]])[:, : module.fc.out_features]
    scores = box_scores(logits, module.settings.activation)
    assert scores.shape == (2, 5) and scores[0, 0] > 0.9 and scores[1].max() < 0.1
    targets = torch.tensor([[1.0, 0, 0, 0, 0], [0, 0, 0, 0, 0]])
    assert top1_correct(scores, targets).tolist() == [1.0, 1.0]
    assert top1_correct(scores, targets.flip(0)).tolist() == [0.0, 0.0]

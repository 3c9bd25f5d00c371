"""Test the region proposal network and the box head against closed forms."""

import math
from unittest.mock import patch

import pytest
import torch
from small_networks import small
from torchvision.ops import box_iou, roi_align

from pipeline_lib.config.detection import JointDetection
from pipeline_lib.tasks.detection.rcnn_head import (
    ANCHORS,
    BOX_CODER_WEIGHTS,
    MAX_DETECTIONS,
    Proposals,
    RCNNHead,
    per_class_nms,
    sample_boxes,
    smooth_l1_box,
)
from pipeline_lib.tasks.detection.roi_head import to_rois

NARROW = {"image_init": "random", "image_depth": 18, "image_width": 4}


def head(**settings: object) -> RCNNHead:
    torch.manual_seed(0)
    given = {"endpoint": "res4", "anchor_sizes": [16, 32], **NARROW, **settings}
    return RCNNHead(small("slow_r50", depth=18), JointDetection.model_validate(given), 3, 0.0)


def test_box_deltas_shift_and_scale_a_proposal() -> None:
    module = head()
    box = torch.tensor([[10.0, 20.0, 30.0, 60.0]])
    # Shift right by half the width and up by a quarter of the height, and double the width.
    code = torch.tensor([[0.5, -0.25, torch.log(torch.tensor(2.0)), 0.0]]) * torch.tensor(BOX_CODER_WEIGHTS)
    assert torch.allclose(module.box_coder.decode(code, [box])[0, 0], torch.tensor([10.0, 10.0, 50.0, 50.0]), atol=1e-4)


def test_roi_pooling_commutes_with_the_temporal_mean() -> None:
    module = head().eval()
    features, boxes = (
        torch.randn(2, module.fc.in_features, 3, 6, 7),
        torch.tensor([[1.0, 10, 20, 60, 70], [0, 0, 0, 112, 96]]),
    )
    steps = [roi_align(frame, boxes, 7, 1 / 16, aligned=True).mean(dim=(2, 3)) for frame in features.unbind(dim=2)]
    pooled = torch.stack(steps).mean(dim=0)
    logits, codes = module.predict_boxes(features, boxes)
    assert torch.allclose(logits, module.fc(pooled), atol=1e-5)
    assert torch.allclose(codes[:, 0], module.correction(pooled), atol=1e-5)


def test_anchor_losses_are_averaged_over_the_sampled_anchors_of_each_keyframe() -> None:
    network = Proposals(4, (16,))
    labels = [torch.tensor([1.0, 0.0, -1.0]), torch.tensor([-1.0, 0.0, -1.0])]
    codes, wanted = torch.zeros(6, 4), [torch.full((3, 4), 2.0), torch.full((3, 4), 9.0)]
    objectness, boxes = network.compute_loss(torch.zeros(6, 1), codes, labels, wanted)
    # A logit of 0 has a loss of ln 2. Smooth L1 of 2 is 1.5, on four coordinates of one of the two sampled anchors.
    assert float(objectness) == pytest.approx(0.693147, abs=1e-5)
    assert float(boxes) == pytest.approx((4 * 1.5 / 2 + 0) / 2)
    assert smooth_l1_box(torch.tensor([[0.5, 0.0, 0.0, 3.0]]), torch.zeros(1, 4)).tolist() == [0.125 + 2.5]


def test_torchvision_calls_our_anchor_sampling_and_our_losses() -> None:
    module = head().train()
    targets = [{"boxes": torch.tensor([[20.0, 30, 60, 70]]), "seed": torch.tensor(seed)} for seed in (1, 2)]
    with patch.object(Proposals, "compute_loss", autospec=True, side_effect=Proposals.compute_loss) as compute_loss:
        module.propose(torch.randn(2, 3, 4, 160, 160), targets)
    first, second = (labels >= 0 for labels in compute_loss.call_args.args[3])
    assert first.sum() == second.sum() == ANCHORS < len(first) and not torch.equal(first, second)


def test_anchor_sampling_depends_only_on_the_seed() -> None:
    sampler = Proposals(4, (16,)).fg_bg_sampler
    labels = (torch.arange(4000) % 5 == 0).float()
    torch.manual_seed(1)
    before = torch.get_rng_state()
    first = sample_boxes(labels, 256, 0.5, 7)
    assert torch.equal(before, torch.get_rng_state())
    torch.manual_seed(2)
    assert torch.equal(first, sample_boxes(labels, 256, 0.5, 7))
    assert not torch.equal(first, sample_boxes(labels, 256, 0.5, 8))
    assert int(first.sum()) == 256 and int(labels[first].sum()) == 128

    torch.manual_seed(7)
    (positives,), (negatives,) = sampler([labels])
    assert torch.equal(first, (positives | negatives).bool())


def test_the_anchor_stride_does_not_depend_on_the_frame_size() -> None:
    module = head(anchor_sizes=[16]).eval()
    torch.nn.init.zeros_(module.proposals.head.bbox_pred.weight)
    for height, width in ((48, 64), (50, 91)):
        (boxes,), losses = module.propose(torch.randn(1, 3, 4, height, width))
        size = torch.tensor([width, height])
        assert not losses and (boxes >= 0).all() and (boxes <= size.repeat(2)).all()
        # With zero deltas, the proposals are the anchors clipped to the frame.
        inside = boxes[(boxes[:, :2] > 0).all(dim=1) & (boxes[:, 2:] < size).all(dim=1)]
        centers = (inside[:, :2] + inside[:, 2:]) / 2
        assert len(inside) >= 9 and (centers % 16 == 0).all()


def test_nms_keeps_the_higher_scoring_box_per_class() -> None:
    corners = torch.tensor([[0.0, 0, 10, 10], [0, 0, 10, 9], [20, 0, 30, 10]])
    scores = torch.tensor([[0.9, 0.2], [0.8, 0.3], [0.1, 0.4]])
    assert box_iou(corners[:1], corners[1:2]) > 0.6
    wanted = torch.tensor([[0.9, 0.0], [0.0, 0.3], [0.1, 0.4]])
    assert torch.equal(per_class_nms(corners[:, None].expand(-1, 2, -1), scores), wanted)
    # Give each proposal a different box for each class.
    apart = torch.stack([corners, corners + torch.tensor([0.0, 0.0, 0.0, 100.0]) * torch.arange(3)[:, None]], dim=1)
    assert torch.equal(per_class_nms(apart, scores), torch.tensor([[0.9, 0.2], [0.0, 0.3], [0.1, 0.4]]))
    many = torch.arange(400.0)[:, None] * 20 + torch.tensor([0.0, 0.0, 10.0, 10.0])
    left = per_class_nms(many[:, None].expand(-1, 4, -1), torch.rand(400, 4))
    assert int((left > 0).sum()) == MAX_DETECTIONS and int((left > 0).sum(dim=0).max()) <= 100


def test_class_specific_regression_gives_each_action_its_own_box() -> None:
    module = head(class_agnostic_boxes=False).eval()
    with torch.no_grad():
        module.correction.weight.zero_()
        # The box of the second action is twice as wide as the proposal, that of the third twice as high.
        module.correction.bias.copy_(torch.tensor([[0.0] * 4, [0, 0, 3.4657, 0], [0, 0, 0, 3.4657]]).flatten())
        module.fc.weight.zero_()
        module.proposals.head.bbox_pred.weight.zero_()
        clip = torch.randn(1, 3, 4, 256, 256)
        (actual,) = module.detect(torch.randn(1, module.fc.in_features, 4, 16, 16), clip, torch.zeros(0, 5))
    assert ((actual[:, 4:] > 0).sum(dim=1) == 1).all()
    corners, action = actual[:, :4] * 256, actual[:, 4:].argmax(dim=1)
    inside = ((corners > 0) & (corners < 256)).all(dim=1)
    shapes = [(corners[:, 2:] - corners[:, :2])[inside & (action == number)] for number in range(3)]
    # The proposals have aspect ratios of 0.5, 1 and 2.
    doublings = [{round(math.log2(width / height)) for width, height in shape.tolist()} for shape in shapes]
    assert doublings == [{-1, 0, 1}, {0, 1, 2}, {-2, -1, 0}]


def test_rois_carry_their_clip_index() -> None:
    assert to_rois([torch.ones(1, 4), torch.zeros(0, 4), torch.ones(1, 4)])[:, 0].tolist() == [0.0, 2.0]

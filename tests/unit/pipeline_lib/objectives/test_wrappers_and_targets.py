"""Test which parameters each objective trains, and its loss on given outputs."""

import math

import pytest
import torch
import torch.nn.functional as F
from bare_objectives import objective_of
from packed_set import make_packed_set, tiny_teacher, tiny_training
from torch import nn

from pipeline_lib.config.detection import Detection
from pipeline_lib.config.objectives import (
    Classification,
    Distillation,
    FlowHistograms,
    FlowRegression,
    StemDistillation,
)
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.objectives.base import batch_top1, cross_entropy
from pipeline_lib.objectives.detection import DetectionObjective, box_losses
from pipeline_lib.objectives.flow_histograms import flow_histograms
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import build_objective

LOGITS = torch.tensor([[2.0, 0.0, -1.0], [0.5, 1.5, 1.0]])


@pytest.fixture
def network() -> StagedNetwork:
    torch.manual_seed(0)
    stages = {name: nn.Sequential(nn.Conv3d(3, 3, 1), nn.BatchNorm3d(3)) for name in ("stem", "block")}
    return StagedNetwork(stages, PooledHead(3, 2, 0.0), ClipInput(3), 2)


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    return make_packed_set(tmp_path_factory.mktemp("objectives"), num_train=16, num_validation=4, lengths=(8,))


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        (Classification(), {"stem", "block", "fc"}),
        (Classification(freeze_backbone=True), {"fc"}),
        (StemDistillation(endpoints=["block", "stem"]), {"stem"}),
    ],
)
def test_a_step_changes_neither_weights_nor_statistics_of_frozen_layers(settings, expected, network):
    module = objective_of(settings).attach(network).train()
    before = {name: value.clone() for name, value in network.state_dict().items()}
    module(torch.randn(4, 3, 2, 16, 16), ("logits",))["logits"].square().sum().backward()
    torch.optim.SGD(module.parameters(), lr=0.1).step()

    changed = [name for name, value in network.state_dict().items() if not value.equal(before[name])]
    assert {name.split(".")[1] for name in changed} == expected
    assert network.stages["stem"].training == ("stem" in expected)
    assert network.head.training == ("fc" in expected)
    assert not any(child.training for child in module.eval().modules())


def test_a_probe_folds_its_feature_normalization_into_the_classifier(network):
    keys = set(network.state_dict())
    objective = objective_of(Classification(freeze_backbone=True, normalize_features=True))
    module = objective.attach(network).train()
    clips = 3 + 5 * torch.randn(8, 3, 1, 16, 16)
    objective.calibrate_model(module, [{"rgb": clip} for clip in clips.split(1)])
    assert sum(parameter.requires_grad for parameter in module.parameters()) == 2
    # Standardized features have a mean of zero, which leaves the bias.
    torch.testing.assert_close(network(clips).mean(dim=0), network.head.fc[-1].bias, atol=1e-4, rtol=0)
    # A clip's logits do not depend on its micro-batch.
    torch.testing.assert_close(network(clips[:1]), network(clips)[:1], atol=1e-4, rtol=0)

    expected = network.eval()(clips)
    torch.testing.assert_close(module.finished()(clips), expected)
    assert set(network.state_dict()) == keys


@pytest.mark.parametrize(("pooled", "channels"), [(False, 5), (True, 5), (True, 3), (True, 2)])
def test_only_the_distilled_endpoint_is_adapted_and_only_if_needed(pooled, channels, network):
    objective = objective_of(Distillation(endpoint="stem", pooled=pooled, adapter="none"))
    objective.clip = (2, 16)
    objective.target = (channels, 1, 2, 2)
    module = objective.attach(network)
    outputs = module(torch.randn(2, 3, 2, 16, 16), ("stem", "block"))
    assert outputs["stem"].shape[1:] == ((channels, 2, 16, 16) if pooled else objective.target)
    assert outputs["block"].shape[1:] == (3, 2, 16, 16)
    assert hasattr(module, "adapter") == (channels != 3)


def test_unlabeled_videos_are_distilled_but_do_not_dilute_the_cross_entropy(packed):
    settings = {"name": "distillation", "unlabeled": True, "label_smoothing": 0.1}
    teacher = tiny_teacher(packed, train_fraction=0.25)
    spec = tiny_training(packed, teacher=teacher, motion="exact", objective=settings, train_fraction=0.25)
    objective = build_objective(spec)
    index = open_train_index(spec, packed.layout, objective)
    batch = training_clips(index, objective, spec).__getitems__(range(16))

    # The student must not see any label that its teacher and its baseline lack.
    is_labeled = batch["labels"] >= 0
    labeled_ids = sorted(index.ids[row] for row in batch["videos"][is_labeled].tolist())
    assert labeled_ids == list(open_train_index(teacher, packed.layout, build_objective(teacher)).ids)
    assert (len(index), len(labeled_ids)) == (16, 4)

    logits, targets = torch.randn(2, 16, 4)
    losses = objective.losses(lambda *_: {"logits": logits}, batch, lambda *_: {"logits": targets})
    expected = F.cross_entropy(logits[is_labeled], batch["labels"][is_labeled], label_smoothing=0.1)
    torch.testing.assert_close(losses["total"], expected + F.mse_loss(logits, targets))

    logits = torch.eye(4)[batch["labels"].clamp(max=2)]
    losses = objective.losses(lambda *_: {"logits": logits}, batch, lambda *_: {"logits": targets})
    assert (losses["top1"], losses["labeled"]) == (3 / 16, 4 / 16)


def test_the_copy_of_an_rgb_teacher_gets_a_new_stem(network):
    objective = objective_of(StemDistillation(endpoints=["stem"]))
    objective.spec = objective.spec.model_copy(update={"teacher": objective_of(Classification()).spec})
    before = {name: value.clone() for name, value in network.state_dict().items()}
    objective.attach(network)
    changed = {name for name, value in network.state_dict().items() if not value.equal(before[name])}
    assert changed == {"stages.stem.0.weight", "stages.stem.0.bias"}


def test_mixup_equals_soft_targets():
    batch = {"labels": torch.tensor([0, 1]), "other_labels": torch.tensor([0, 2]), "lam": torch.tensor(0.7)}
    expected = F.cross_entropy(LOGITS, torch.tensor([[1, 0, 0], [0, 0.7, 0.3]]))
    torch.testing.assert_close(cross_entropy(LOGITS, batch), expected)
    assert batch_top1(LOGITS, batch).item() == pytest.approx(0.85)


def test_the_multi_label_loss_sums_over_classes_and_smooths_toward_one_half():
    targets = torch.tensor([[1.0, 0, 1], [0, 0, 1]])
    objective = objective_of(Classification(multi_label=True, label_smoothing=0.2))
    losses = objective.losses(lambda *_: {"logits": LOGITS}, {"rgb": torch.zeros(2), "targets": targets})
    torch.testing.assert_close(losses["total"], 3 * F.binary_cross_entropy(LOGITS.sigmoid(), 0.1 + 0.8 * targets))


def test_boxes_are_averaged_over_the_global_batch_and_an_unlabeled_one_is_background():
    log_probabilities = LOGITS.log_softmax(dim=1)
    expected = -torch.stack([log_probabilities[0, :2].mean(), log_probabilities[1, 2]])
    torch.testing.assert_close(box_losses(LOGITS, torch.tensor([[1.0, 1], [0, 0]]), "softmax"), expected)

    spec = objective_of(Classification()).spec.model_copy(update={"objective": Detection(activation="sigmoid")})
    targets = torch.eye(3)[[0, 2]]
    batch = {"rgb": torch.zeros(2), "targets": targets, "boxes": torch.zeros(2, 5), "boxes_per_clip": torch.tensor(2.5)}
    losses = DetectionObjective(spec).losses(lambda *_: {"logits": LOGITS}, batch)
    torch.testing.assert_close(losses["total"], 2 / 5 * F.binary_cross_entropy(LOGITS.sigmoid(), targets))
    assert losses["top1"].item() == pytest.approx(1 / 5)


def test_predicting_the_teachers_mean_gives_a_relative_error_of_one():
    flow = torch.arange(24.0).view(3, 2, 1, 2, 2) / 100

    def model(clip, names):
        return {name: scale * clip for scale, name in enumerate(names, 1)}

    objective = objective_of(StemDistillation(endpoints=["stem", "block"]))
    objective.calibrate(model, [{"flow": clip} for clip in flow.split(1)])
    losses = objective.losses(model, {"flow": flow, "rgb": flow.mean().expand_as(flow)}, model)
    expected = {"stem": 1, "block": 1, "stem_trivial": 1, "block_trivial": 1, "total": 2}
    assert {name: loss.item() for name, loss in losses.items()} == pytest.approx(expected)


def test_the_encoder_regresses_histograms_of_the_uncompressed_flow_from_a_degraded_clip():
    torch.manual_seed(0)
    flow = torch.randn(300, 2, 2, 8, 8)
    compressed = flow / (20 * flow.norm(dim=1, keepdim=True)).sqrt()
    targets = torch.stack([flow_histograms(frame).sqrt() for frame in flow.unbind(2)], dim=2)
    rgb = torch.tensor([0.0, 1, -1]).view(3, 1, 1, 1).expand(300, 3, 4, 8, 8)
    inputs = []

    def student(clip, _names):
        inputs.append(clip)
        return {"cells": targets + 0.1}

    losses = objective_of(FlowHistograms(), bound=20).losses(student, {"flow": compressed, "rgb": rgb})
    assert losses["total"].item() == pytest.approx(1, rel=1e-3)
    assert losses["unexplained"].item() == pytest.approx(0.01 / targets.var().item(), rel=1e-3)

    # The green channel, at a contrast from e⁻² to 1, with noise of up to 1.5 levels and flicker of half as much.
    frames = inputs[0][:, 0].flatten(2)
    contrasts = frames.mean(dim=(1, 2))
    assert [contrasts.min().item(), contrasts.max().item()] == pytest.approx([math.exp(-2), 1], abs=0.02)
    assert frames.std(dim=2).mean().item() == pytest.approx(0.75 / 127.5, rel=0.1)
    assert frames.mean(dim=2).std(dim=1).mean().item() == pytest.approx(0.375 / 127.5, rel=0.2)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_flow_decoder_returns_to_training_mode_after_validation(is_frozen, network):
    module = objective_of(FlowRegression(endpoint="block", freeze_backbone=is_frozen, ce_weight=0)).attach(network)
    module.eval().train()
    assert module.readout.training
    assert network.stages["stem"].training != is_frozen


def test_a_narrower_student_is_adapted_to_the_features_of_its_teacher():
    objective = objective_of(Distillation(endpoint="Conv2d_1a_7x7", adapter="auto"))
    stages = {"Conv2d_1a_7x7": nn.Conv3d(3, 3, 1)}
    student = objective.attach(StagedNetwork(stages, PooledHead(3, 2, 0.0), ClipInput(3), 2))

    num_frames, side = objective.clip
    features = student(torch.randn(1, 3, num_frames, side, side), tuple(stages))["Conv2d_1a_7x7"]
    # The teacher's stem has a stride of 2, and S3D's minimum of 16 channels.
    assert features.shape == (1, 16, num_frames // 2, side // 2, side // 2)


def test_flow_histograms_grow_linearly_with_noise_and_as_the_square_root_of_motion():
    speeds = torch.tensor([0.002, 0.008, 1, 4])
    totals = flow_histograms(speeds.view(4, 1, 1, 1).expand(4, 2, 8, 8)).sum(dim=(1, 2, 3))
    assert (totals[1::2] / totals[::2]).tolist() == pytest.approx([4, 2], rel=0.02)


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({"ce_weight": 0, "freeze_backbone": True}, set()),
        ({"ce_weight": 0}, {"stem"}),
        ({"ce_weight": 0.5}, {"stem", "block"}),
    ],
)
def test_flow_regression_trains_the_layers_that_run_and_discards_an_auxiliary_decoder(settings, expected, network):
    objective = objective_of(FlowRegression(endpoint="stem", decoder="simple", **settings))
    module = objective.attach(network)
    batch = {"rgb": torch.randn(2, 3, 2, 16, 20), "flow": torch.randn(2, 2, 2, 16, 20), "labels": torch.tensor([1, 0])}
    objective.losses(module, batch)["total"].backward()

    assert all(parameter.requires_grad == (parameter.grad is not None) for parameter in module.parameters())
    assert {name for name, stage in network.stages.items() if stage[0].weight.requires_grad} == expected
    has_decoder = any(name.startswith("aux_head.") for name in module.finished().state_dict())
    assert has_decoder == (settings["ce_weight"] == 0)


def test_a_detector_classifies_each_box_from_its_own_clip(network):
    settings = Detection(endpoint="stem", activation="sigmoid")
    spec = objective_of(Classification()).spec.model_copy(update={"objective": settings})
    module = DetectionObjective(spec).attach(network).eval()
    clips = torch.randn(2, 3, 2, 16, 20, requires_grad=True)
    logits = module(clips, (), torch.tensor([[0.0, 1, 2, 9, 12], [0, 3, 1, 8, 7], [1, 1, 2, 9, 12]]))["logits"]
    logits[2].sum().backward()

    assert logits.shape == (3, 2)
    assert clips.grad.flatten(1).any(dim=1).tolist() == [False, True]
    assert all(parameter.requires_grad == (parameter.grad is not None) for parameter in module.parameters())


@pytest.mark.parametrize("class_weights", [False, True])
def test_batches_have_class_weights_only_on_request(packed, class_weights):
    spec = tiny_training(packed, objective={"name": "classification", "class_weights": class_weights})
    objective = build_objective(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    assert ("class_weights" in clips.__getitems__([0])) == class_weights


def test_a_flow_teacher_leaves_the_initial_stem_unchanged(network):
    before = network.stages["stem"][0].weight.clone()
    objective_of(StemDistillation(endpoints=["stem"])).attach(network)
    assert network.stages["stem"][0].weight.equal(before)

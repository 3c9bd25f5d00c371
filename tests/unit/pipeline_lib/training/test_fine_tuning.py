"""Test the controls of fine-tuning: freezing a model up to an endpoint, and a higher learning rate for its head."""

import copy
from pathlib import Path

import pytest
import torch
from packed_set import PackedSet, make_packed_set, tiny_teacher, tiny_training
from small_networks import built, noise, small
from tiny_backbones import FAMILIES as HUB_FAMILIES
from tiny_backbones import tiny_backbone, tiny_timm_backbone
from torch import nn

from pipeline_lib.config.training import OptimizerConfig
from pipeline_lib.models.base import ClipInput, HookedNetwork, PooledHead, TwoStreams, VideoNetwork
from pipeline_lib.models.io import load_weights
from pipeline_lib.training.memory import apply_activation_checkpointing
from pipeline_lib.training.optimizers import build_optimizer
from pipeline_lib.training.train import train
from pipeline_lib.utils.errors import UserError

FAMILIES = ["s3dg_slim", "i3d", "r2plus1d_18", "slow_r50", "torchvision/mvit_v2_s", "torchvision/swin3d_t"]
SMALL_FAMILIES = ["motion_net_small", "motion_fisher"]
TIMM_FAMILIES = ["test_resnet", "test_efficientnet", "test_vit"]


def model_of(name: str, folder: Path) -> VideoNetwork:
    if name in FAMILIES:
        return small(name)
    if name in SMALL_FAMILIES:
        return built(name)
    if name in HUB_FAMILIES:
        return built("hub", backbone=tiny_backbone(name, folder, depth=4))
    if name in TIMM_FAMILIES:
        return built("hub", backbone=tiny_timm_backbone(name, folder))
    if name == "two_streams":
        return TwoStreams(small("r2plus1d_18"), small("r2plus1d_18", in_channels=2))

    # A plug-in's BatchNorm layers need not have parameters.
    blocks = [nn.Sequential(nn.Conv3d(3, 3, 1), nn.BatchNorm3d(3, affine=False), nn.ReLU()) for _ in range(3)]
    endpoints = dict.fromkeys("012", nn.Identity())
    return HookedNetwork(nn.Sequential(*blocks), PooledHead(3, 5, 0.0), endpoints, ClipInput(3), 5)


def changed_by_a_step(network: VideoNetwork, clip: torch.Tensor) -> set[str]:
    """Run a training step, and return the names of the parameters with a gradient and of the updated buffers."""
    buffers = {name: buffer.clone() for name, buffer in network.named_buffers()}
    network.train()(clip).square().sum().backward()
    names = {name for name, parameter in network.named_parameters() if parameter.grad is not None}
    return names | {name for name, buffer in network.named_buffers() if not torch.equal(buffer, buffers[name])}


@torch.no_grad()
def affects(network: VideoNetwork, name: str, endpoint: str, clip: torch.Tensor) -> bool:
    """Return whether filling a parameter or buffer with NaNs changes an endpoint."""
    before = network.eval().forward_features(clip, [endpoint])[endpoint]
    tensor = network.state_dict()[name]
    original = tensor.clone()
    tensor.fill_(torch.nan)
    after = network.forward_features(clip, [endpoint])[endpoint]
    tensor.copy_(original)
    return not torch.equal(before, after)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*FAMILIES, *SMALL_FAMILIES, *HUB_FAMILIES, *TIMM_FAMILIES, "two_streams", "plugin"])
def test_exactly_the_layers_before_the_endpoint_are_frozen(name: str, tmp_path: Path) -> None:
    network = model_of(name, tmp_path)
    endpoint = network.endpoints[(len(network.endpoints) - 2) // 2]
    clip = noise(network, height=32, width=32)
    unfrozen = copy.deepcopy(network)
    tensors = unfrozen.state_dict()
    candidates = sorted(key for key in changed_by_a_step(unfrozen, clip) if tensors[key].is_floating_point())

    network.freeze_until(endpoint)
    # Checkpointing must not bring back the backward pass or the updates of the statistics.
    apply_activation_checkpointing(network)
    changed = changed_by_a_step(network, clip)

    for key in candidates[:: len(candidates) // 20 + 1]:
        assert (key in changed) != affects(unfrozen, key, endpoint, clip[:1]), key
    assert not network.train().forward_features(clip, [endpoint])[endpoint].requires_grad


def test_freezing_the_later_layers_keeps_the_earlier_ones_frozen() -> None:
    network = small("r2plus1d_18")
    first, second = network.endpoints[1:3]
    network.freeze_until(first)
    network.freeze_after(second)
    trained = {name.split(".")[1] for name, parameter in network.named_parameters() if parameter.requires_grad}
    assert trained == {second}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    """A dataset with the finished training ``first/1-0``."""
    packed = make_packed_set(tmp_path_factory.mktemp("fine_tuning"), num_train=12, num_validation=0)
    train(tiny_training(packed, recipe={"steps": 1}), packed.root, packed.layout.start("first/1-0").parent, 0)
    return packed


def updates(packed: PackedSet, output: Path, **recipe: object) -> dict[str, torch.Tensor]:
    """Continue the finished training with changes to its recipe, and return the change in each tensor."""
    train(tiny_training(packed, init_from="first/1-0", recipe=recipe), packed.root, output, 0)
    before = load_weights(packed.layout.start("first/1-0"))[0]
    after = load_weights(output / "weights.safetensors")[0]
    return {name: after[name].double() - before[name].double() for name in before}


@pytest.mark.slow
def test_a_training_changes_only_the_layers_after_the_endpoint(packed: PackedSet, tmp_path: Path) -> None:
    changes = updates(packed, tmp_path, steps=2, freeze_until="Mixed_4f", precise_bn_batches=1)
    modules = {".".join(name.split(".")[:2]) for name, change in changes.items() if change.any()}
    assert modules == {"stages.Mixed_5b", "stages.Mixed_5c", "head.conv"}


@pytest.mark.slow
def test_layers_without_initial_weights_cannot_be_frozen(packed: PackedSet, tmp_path: Path) -> None:
    # The stem of a flow teacher does not fit its student, which takes frame pairs.
    model = {"name": "motion_net_small"}
    teacher = tiny_teacher(packed, model=model, recipe={"steps": 1})
    train(teacher, packed.root, packed.layout.start("teacher/1-0").parent, 0)

    recipe = {"freeze_until": "block1", "sampling": {"spacing": "segments", "num_frames": 4, "frame_offset": 1}}
    spec = tiny_training(packed, model=model, init_from="teacher/1-0", recipe=recipe)
    with pytest.raises(UserError, match="freeze_until"):
        train(spec, packed.root, tmp_path, 0)


@pytest.mark.slow
@pytest.mark.parametrize("weight_decay_norm", [None, 0.0])
def test_only_the_head_takes_a_larger_step(packed: PackedSet, tmp_path: Path, weight_decay_norm: float | None) -> None:
    # The warmup makes the step's learning rate differ from the optimizer's initial one.
    recipe = {"steps": 1, "schedule": {"lr": 10.0, "warmup_steps": 2}}
    optimizer = {"weight_decay_norm": weight_decay_norm}
    plain = updates(packed, tmp_path / "plain", optimizer=optimizer, **recipe)
    scaled = updates(packed, tmp_path / "scaled", optimizer=optimizer | {"head_lr_scale": 10}, **recipe)

    assert plain["head.conv.weight"].abs().max() > 1e-4
    for name, change in plain.items():
        factor = 10 if name.startswith("head.") else 1
        torch.testing.assert_close(scaled[name], factor * change, rtol=0, atol=1e-5)


def test_a_higher_rate_for_a_missing_head_is_refused() -> None:
    network = small("r2plus1d_18")
    network.remove_classifier()
    with pytest.raises(UserError, match="head_lr_scale"):
        build_optimizer(network, OptimizerConfig(head_lr_scale=10), 0.1)

"""Test freezing, PreciseBN, and the conversion to SyncBatchNorm and back."""

import copy

import pytest
import torch
from simulated_gpu import on_gpus
from torch import nn

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.batch_norm import (
    batch_norms,
    freeze,
    reestimate,
    separate,
    synchronize,
)
from pipeline_lib.models.build import build_network
from pipeline_lib.models.layers import batch_norm
from pipeline_lib.utils.distributed import init_distributed
from pipeline_lib.utils.errors import UserError


@pytest.mark.parametrize("scale", [True, False])
def test_synchronized_norms_keep_the_same_tensors_and_can_be_reverted(scale):
    network = nn.Sequential(nn.Conv3d(3, 4, 1), nn.Sequential(batch_norm(4, eps=0.01, momentum=0.3, scale=scale)))
    network.eval()
    before = network.state_dict(keep_vars=True)
    clip = torch.randn(2, 3, 2, 4, 4)
    expected = network(clip)
    for change, norm_type in (
        (lambda: synchronize(network), nn.SyncBatchNorm),
        (lambda: separate(network), None),
    ):
        change()
        norm = network[1][0]
        assert type(norm) is (norm_type or nn.BatchNorm3d)
        assert (norm.eps, norm.momentum, norm.training) == (0.01, 0.3, False)
        after = network.state_dict(keep_vars=True)
        assert before.keys() == after.keys()
        assert all(after[name] is tensor for name, tensor in before.items())
    assert torch.equal(network(clip), expected)


def timm_network(name: str) -> nn.Module:
    import timm

    torch.manual_seed(0)
    return timm.create_model(name, num_classes=3)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "num_norms"), [("resnet18", 20), ("efficientnet_b0", 49)])
def test_frozen_timm_networks_keep_their_activations_and_state(name, num_norms):
    network = timm_network(name)
    images = torch.randn(2, 3, 32, 32)
    network(images)
    before = copy.deepcopy(network.state_dict())
    expected = network.eval()(images)
    assert freeze(network) == num_norms
    assert torch.equal(copy.deepcopy(network).train()(images), expected)
    network.train()(images)
    torch.testing.assert_close(network.state_dict(), before, rtol=0, atol=0)


@torch.no_grad()
def forward_as_rank(name: str, images: list) -> list[list]:
    with init_distributed("cuda", 5) as ranks:
        batch = torch.tensor(images).cuda()
        network = timm_network(name).cuda()
        synchronize(network)
        logits = network(batch.chunk(2)[ranks.rank])
        separate(network)
        return [logits.tolist(), network.eval()(batch).tolist()]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["resnet18", "efficientnet_b0"])
def test_two_ranks_of_a_timm_network_normalize_as_one(name):
    network = timm_network(name)
    images = torch.randn(4, 3, 64, 64)
    first, second = on_gpus(forward_as_rank, name, images.tolist(), world_size=2)
    torch.testing.assert_close(torch.tensor(first[0] + second[0]), network(images), rtol=1e-2, atol=1e-3)
    torch.testing.assert_close(torch.tensor(first[1]), network.eval()(images), rtol=1e-2, atol=1e-3)


@pytest.mark.slow
def test_timm_networks_are_converted_as_timm_converts_them():
    from timm.layers import convert_sync_batchnorm

    network = timm_network("efficientnet_b0")
    reference = convert_sync_batchnorm(copy.deepcopy(network))
    assert synchronize(network) == 49
    for norm, expected in zip(batch_norms(network), batch_norms(reference), strict=True):
        assert type(norm).forward is type(expected).forward
    images = torch.randn(2, 3, 32, 32)
    assert torch.equal(network.eval()(images), reference.eval()(images))


@pytest.mark.slow
def test_a_norm_with_its_own_forward_is_not_replaced_silently():
    class Doubled(nn.BatchNorm1d):
        def forward(self, input):
            return 2 * super().forward(input)

    with pytest.raises(UserError, match="Doubled"):
        synchronize(nn.Sequential(Doubled(3)))


def test_frozen_norms_do_not_change_in_training():
    network = nn.Sequential(nn.Conv3d(3, 4, 1), nn.BatchNorm3d(4), nn.Conv3d(4, 2, 1))
    network[1].running_mean.fill_(0.5)
    before = {name: tensor.clone() for name, tensor in network.state_dict().items()}
    freeze(network)
    clip = torch.randn(2, 3, 2, 4, 4)
    assert torch.equal(network.train()(clip), network.eval()(clip))
    network.train()(clip).square().sum().backward()
    assert [name for name, value in network.named_parameters() if value.grad is None] == ["1.weight", "1.bias"]
    assert all(torch.equal(before[name], tensor) for name, tensor in network.state_dict().items())


def test_unused_layers_keep_their_statistics():
    # This happens after the endpoint that a detector or a flow decoder reads.
    torch.manual_seed(0)
    network = build_network(ModelConfig(name="slow_r50", options={"depth": 18, "width": 8}), 4, "rgb")
    for norm in network.modules():
        if isinstance(norm, nn.BatchNorm3d):
            norm.running_mean.fill_(0.5)
            norm.running_var.fill_(3.0)
    clips = [torch.randn(2, 3, 2, 32, 32) for _ in range(2)]
    reestimate(network, lambda clip: network.forward_features(clip, ["res3"]), clips)
    kept = {name: bool((tensor == 3.0).all()) for name, tensor in network.named_buffers() if "running_var" in name}
    assert kept == {name: name.startswith(("stages.res4.", "stages.res5.")) for name in kept}
    first = network.stages["conv1"]
    outputs = torch.stack([first.conv(clip) for clip in clips])
    assert torch.allclose(first.norm.running_mean, outputs.mean(dim=(0, 1, 3, 4, 5)), atol=1e-5)


def test_statistics_corrupted_by_a_skipped_step_are_replaced():
    norm = nn.BatchNorm3d(2)
    norm(torch.full((2, 2, 1, 1, 2), torch.nan))
    assert norm.running_mean.isnan().all()
    clip = torch.randn(4, 2, 2, 3, 3)
    reestimate(norm, norm, [clip])
    assert torch.allclose(norm.running_mean, clip.mean(dim=(0, 2, 3, 4)))
    assert norm.running_var.isfinite().all()

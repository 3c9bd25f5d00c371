"""Normalizations that several processes share: which kind runs where, and back to plain ones for one process alone."""

import pytest
import torch
from torch import nn

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.build import build_network
from pipeline_lib.models.layers import batch_norm
from pipeline_lib.objectives.classification import LinearProbe
from pipeline_lib.training.batch_norm import (
    CpuSyncBatchNorm3d,
    batch_norms,
    freeze,
    reestimate,
    separate,
    synchronize,
)


@pytest.mark.parametrize("scale", [True, False])
@pytest.mark.parametrize(("device", "kind"), [("cpu", CpuSyncBatchNorm3d), ("cuda", nn.SyncBatchNorm)])
def test_synchronized_norms_hold_the_same_tensors_and_can_be_undone(device, kind, scale):
    network = nn.Sequential(nn.Conv3d(3, 4, 1), nn.Sequential(batch_norm(4, eps=0.01, momentum=0.3, scale=scale)))
    network.eval()
    before = network.state_dict(keep_vars=True)
    clip = torch.randn(2, 3, 2, 4, 4)
    expected = network(clip)
    for change, found in (
        (lambda: synchronize(network, torch.device(device)), kind),
        (lambda: separate(network), None),
    ):
        change()
        norm = network[1][0]
        assert type(norm) is (found or nn.BatchNorm3d)
        assert (norm.eps, norm.momentum, norm.training) == (0.01, 0.3, False)
        after = network.state_dict(keep_vars=True)
        assert before.keys() == after.keys()
        assert all(after[name] is tensor for name, tensor in before.items())
    assert torch.equal(network(clip), expected)


def test_a_standardized_classifier_sees_the_clips_of_all_processes():
    network = build_network(ModelConfig(name="slow_r50", options={"depth": 18, "width": 8}), 3, "rgb", 0.0)
    module = LinearProbe(network, normalize_features=True)
    synchronize(module, torch.device("cpu"))
    assert [type(norm) for norm in batch_norms(module.network.head)] == [CpuSyncBatchNorm3d]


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


def test_layers_that_no_batch_passes_keep_their_statistics():
    # As behind the endpoint that a detector or a flow decoder reads.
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


def test_statistics_that_a_skipped_step_has_spoilt_are_replaced():
    norm = nn.BatchNorm3d(2)
    norm(torch.full((2, 2, 1, 1, 2), torch.nan))
    assert norm.running_mean.isnan().all()
    clip = torch.randn(4, 2, 2, 3, 3)
    reestimate(norm, norm, [clip])
    assert torch.allclose(norm.running_mean, clip.mean(dim=(0, 2, 3, 4)))
    assert norm.running_var.isfinite().all()

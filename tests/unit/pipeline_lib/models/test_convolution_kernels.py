"""Test float32 CPU convolutions against float64, for which torch does not use oneDNN.

oneDNN selects kernels by instruction set and shape, and some kernels give wrong gradients or corrupt the heap. It reads
the instruction set only once, so each check runs in its own process. ``.ci/run`` restricts the whole suite to AVX2.
"""

import copy
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn

from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.build import build_model
from pipeline_lib.models.layers import PaddedConv3d
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError


def assert_matches_float64(convolution: nn.Conv2d | nn.Conv3d, size: tuple[int, ...]) -> None:
    """Compare the output and all gradients in both memory formats, for inputs of (T, H, W) or (H, W)."""
    reference = copy.deepcopy(convolution).double()
    exact_input = torch.randn(2, convolution.in_channels, *size).double().requires_grad_()
    exact_output = reference(exact_input)
    factor = torch.randn(exact_output.shape)
    expected = [
        exact_output,
        *torch.autograd.grad(exact_output, [exact_input, *reference.parameters()], factor.double()),
    ]
    for memory_format in (torch.contiguous_format, torch.channels_last_3d if len(size) == 3 else torch.channels_last):
        input = exact_input.detach().float().contiguous(memory_format=memory_format).requires_grad_()
        output = convolution.to(memory_format=memory_format)(input)
        actual = [output, *torch.autograd.grad(output, [input, *convolution.parameters()], factor)]
        for value, exact in zip(actual, expected, strict=True):
            assert (value - exact).norm() <= 1e-4 * exact.norm(), f"{convolution}, {size}, {memory_format}"


@pytest.mark.parametrize("stride", [(1, 2, 2), (2, 2, 2), (2, 1, 1)])
def test_projection_shortcuts_with_few_channels(stride: tuple[int, int, int]) -> None:
    torch.manual_seed(0)
    for in_channels, out_channels in itertools.product((1, 2, 3, 4, 5, 7, 8, 12), (8, 20)):
        assert_matches_float64(PaddedConv3d(in_channels, out_channels, (1, 1, 1), stride, bias=True), (4, 8, 8))


def shipped_convolutions() -> list[nn.Conv2d | nn.Conv3d]:
    """Return one meta layer for each shape in the registered models and the experiments."""
    models = [ModelConfig(name=name) for name in NETWORKS]
    for experiment in load_plan(Path(__file__).parents[4]).configuration.experiments.values():
        if isinstance(experiment, Experiment):
            models += [experiment.model, *experiment.objective.networks.values()]
    distinct_models = {repr(model): model for model in models if model.name != "hub"}
    layers = {}
    for model, in_channels in itertools.product(distinct_models.values(), (3, 2)):
        try:
            with torch.device("meta"):
                network = build_model(model, 400, in_channels)
        except UserError:
            assert in_channels == 2, "only flow input may be refused"
            continue
        for layer in network.modules():
            if isinstance(layer, nn.Conv2d | nn.Conv3d):
                layers[repr(layer), getattr(layer, "_explicit", False)] = layer
    return list(layers.values())


def check_shipped_convolutions() -> None:
    torch.manual_seed(0)
    layers = shipped_convolutions()
    assert len(layers) > 100
    for layer in layers:
        layer.to_empty(device="cpu").reset_parameters()
        # The motion encoder is frozen in `motion_fisher`, but its pretraining needs the gradients of the same shapes.
        layer.requires_grad_()
        size = (6, 8, 8) if layer.weight.numel() < 20_000 else (2, 4, 4)
        assert_matches_float64(layer, size[-len(layer.kernel_size) :])
        layer.to("meta")
    print(f"{len(layers)} shapes match")


@pytest.mark.slow
@pytest.mark.parametrize("instruction_set", ["AVX2", "ALL"])
def test_every_shipped_convolution(instruction_set: str) -> None:
    environment = os.environ | {"ONEDNN_MAX_CPU_ISA": instruction_set}
    subprocess.run([sys.executable, __file__], env=environment, check=True)


if __name__ == "__main__":
    check_shipped_convolutions()

"""Test that the network timed by the benchmark trains identically to torchvision's."""

import importlib
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

CPU = torch.device("cpu")


@pytest.fixture
def benchmark(repository: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(repository / "benchmarks"))
    monkeypatch.setattr(sys, "path", [str(repository / "benchmarks"), *sys.path])
    return importlib.import_module("training_step")


@pytest.mark.slow
def test_losses_match_torchvision_at_every_step(benchmark: ModuleType) -> None:
    """Three training steps give the same losses in float64, where rounding cannot flip a ReLU."""
    torch.set_default_dtype(torch.float64)
    try:
        actual = benchmark.compare_losses(3, CPU, compiled=False, side=32, frames=8, tolerances=(1e-9, 1e-9))
    finally:
        torch.set_default_dtype(torch.float32)
    assert actual["largest_difference"] <= 1e-9 and actual["last"] == actual["last_of_ours"]


@pytest.mark.slow
def test_a_different_network_is_detected_in_float32(benchmark: ModuleType, monkeypatch: pytest.MonkeyPatch) -> None:
    # Run only one step, because the rounding errors in the second depend on the CPU.
    actual = benchmark.compare_losses(1, CPU, compiled=False, side=32, frames=8)
    assert actual["first_of_ours"] == pytest.approx(actual["first"], rel=1e-3)
    same = benchmark.with_weights_of

    def altered(reference: torch.nn.Module) -> torch.nn.Module:
        network: torch.nn.Module = same(reference)
        with torch.no_grad():
            network.get_parameter("head.conv.bias")[:8] += 1
        return network

    monkeypatch.setattr(benchmark, "with_weights_of", altered)
    with pytest.raises(SystemExit, match="torchvision"):
        benchmark.compare_losses(1, CPU, compiled=False, side=32, frames=8)

"""Test that the shortcut of benchmarks/preset.py trains a model as the trainer does with ``freeze_until``."""

import copy
import importlib
from pathlib import Path

import pytest
import torch
from small_networks import built, noise, small
from tiny_backbones import tiny_backbone


@pytest.mark.slow
@pytest.mark.parametrize("name", ["xclip", "i3d"])
def test_cached_activations_give_the_gradients_of_the_whole_model(
    name: str, repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.syspath_prepend(repository / "benchmarks")
    preset = importlib.import_module("preset")
    pretrained = small("i3d") if name == "i3d" else built("hub", backbone=tiny_backbone("xclip", tmp_path, depth=12))
    clips = noise(pretrained, batch=4)
    endpoints = preset.NETWORKS[name].endpoints
    activations = preset.frozen_activations(pretrained.eval(), clips, endpoints)

    for endpoint in endpoints:
        whole = copy.deepcopy(pretrained).train()
        whole.freeze_until(endpoint)
        shortened = copy.deepcopy(whole)
        # Removing layers changes the names of the others.
        pairs = list(zip(shortened.parameters(), whole.parameters(), strict=True))
        logits = preset.without_frozen_layers(shortened, endpoint)(activations[endpoint])
        expected_logits = whole(clips)
        logits.square().sum().backward()
        expected_logits.square().sum().backward()

        torch.testing.assert_close(logits, expected_logits, rtol=1e-4, atol=0)
        for parameter, expected in pairs:
            torch.testing.assert_close(parameter.grad, expected.grad, rtol=1e-4, atol=0)

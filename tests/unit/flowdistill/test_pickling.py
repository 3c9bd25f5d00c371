"""Test that models, predictors and datasets give the same results in a worker that was not forked from their process.

Each object is used before it is sent, because that creates the sessions, hooks and open files that cannot be pickled.
"""

import pickle
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from clock_models import FPS, FRAMES
from markers import slow_except
from real_processes import preloaded_context
from small_networks import SMALL, noise
from small_tree import HEIGHT, WIDTH, frames_of, make_run, make_tree, training_spec
from tiny_backbones import FAMILIES, SIDE, tiny_backbone, tiny_timm_backbone

from flowdistill import ClipDataset, create_model, load_model
from flowdistill.inference.load import average_models
from pipeline_lib.config.data import Motion
from pipeline_lib.config.model_registry import NETWORKS, resolve
from pipeline_lib.models import batch_norm

# Networks that differ only in an option share their classes.
NETWORK_OF_MODULE = {entry.module: name for name, entry in NETWORKS.items() if name != "hub"}


def call_unpickled(function: Callable[..., Any], content: bytes) -> bytes:
    with torch.no_grad():
        return pickle.dumps(function(*pickle.loads(content)))


def assert_same_in_a_worker(function: Callable[..., Any], *arguments: Any) -> None:
    with torch.no_grad():
        expected = function(*arguments)
    with ProcessPoolExecutor(1, preloaded_context()) as pool:
        actual = pickle.loads(pool.submit(call_unpickled, function, pickle.dumps(arguments)).result())
    torch.testing.assert_close(actual, expected)


def all_endpoints(model, clips: torch.Tensor) -> dict[str, torch.Tensor]:
    return model.forward_features(clips, model.endpoints)


def logits_in_training(model, clips: torch.Tensor) -> torch.Tensor:
    torch.manual_seed(0)
    return model.train()(clips)


def trainable(model) -> dict[str, bool]:
    return {name: parameter.requires_grad for name, parameter in model.named_parameters()}


def probabilities(predictor, frames: np.ndarray, fps: float) -> np.ndarray:
    return predictor.predict(frames, fps=fps).probabilities


def streamed(predictor, frames: np.ndarray, fps: float) -> np.ndarray:
    return np.stack([window.probabilities for window in predictor.stream(iter(frames), fps=fps)])


def embed(backbone, clips: torch.Tensor) -> dict[str, torch.Tensor]:
    return backbone.embed(clips)


def all_clips(dataset: ClipDataset) -> list[torch.Tensor]:
    return [item["clip"] for item in dataset]


@pytest.mark.parametrize("name", slow_except(NETWORK_OF_MODULE.values(), ["motion_fisher"]))
def test_every_family_of_networks(name: str) -> None:
    model = create_model(name, num_classes=3, **SMALL.get(resolve(name)[0], {})).eval()
    assert_same_in_a_worker(all_endpoints, model, noise(model))


def test_frozen_batch_norm_stays_frozen() -> None:
    model = create_model("r3d_18", num_classes=3, width=4)
    batch_norm.freeze(model)
    assert_same_in_a_worker(logits_in_training, model, noise(model))


@pytest.mark.slow
@pytest.mark.parametrize("family", [*FAMILIES, "timm"])
def test_every_family_of_backbones(family: str, tmp_path: Path) -> None:
    from pipeline_lib.models.backbone import FrozenBackbone

    name = tiny_timm_backbone("test_resnet", tmp_path) if family == "timm" else tiny_backbone(family, tmp_path)
    model = create_model("hub", num_classes=3, backbone=name).eval()
    # Unpickling builds the backbone from its files, so everything that has changed since must be restored.
    for parameter in model.parameters():
        parameter.data.mul_(1.1)
    batch_norm.freeze(model)
    clips = noise(model, frames=4, height=SIDE, width=SIDE)
    assert_same_in_a_worker(all_endpoints, model, clips)
    assert_same_in_a_worker(trainable, model)
    assert_same_in_a_worker(logits_in_training, model, clips)

    frozen = FrozenBackbone(name, int8=True)
    clips = torch.randint(256, (1, frozen.num_frames, frozen.side, frozen.side, 3), dtype=torch.uint8)
    assert_same_in_a_worker(embed, frozen, clips)


def test_an_ensemble_of_an_rgb_and_a_flow_network_and_their_dataset(tmp_path: Path) -> None:
    layout = make_tree(tmp_path, motion=True)
    make_run(layout, training_spec("rgb"))
    make_run(layout, training_spec("flow", modality="flow").model_copy(update={"motion_kind": Motion(method="dis")}))
    members = [load_model(name, tmp_path) for name in ("rgb", "flow")]
    assert_same_in_a_worker(probabilities, average_models(members), frames_of(3, 20, HEIGHT, WIDTH), 25.0)

    options = {"num_frames": 8, "short_side": HEIGHT, "crop": 32, "augment": False}
    assert_same_in_a_worker(all_clips, ClipDataset("tiny", root=tmp_path, modality="rgb+flow", **options))


@pytest.mark.parametrize("finds_events", [False, pytest.param(True, marks=pytest.mark.events)])
def test_a_model_of_fit_with_a_plugin_encoder(clock_model, finds_events: bool) -> None:
    assert_same_in_a_worker(streamed, clock_model(finds_events), FRAMES, FPS)

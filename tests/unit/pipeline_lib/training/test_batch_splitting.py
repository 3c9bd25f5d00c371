"""Test that, with BatchNorm frozen, no objective's gradient depends on how the global batch is split."""

from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import make_packed_set, tiny_modist, tiny_teacher, tiny_training
from real_processes import train_as_rank, train_in_processes
from torch.optim.optimizer import register_optimizer_step_pre_hook

from pipeline_lib.config.objectives import BUILTIN_OBJECTIVES
from pipeline_lib.training.train import train

MODEL = {"name": "slow_r50", "options": {"depth": 18, "width": 4}}
SAMPLING = {"num_frames": 2, "crop": 32, "short_side": [36, 36]}
RECIPE = {"steps": 2, "global_batch_size": 5, "dropout": 0.0, "sampling": SAMPLING, "schedule": {"lr": 1e-6}}
OBJECTIVES = [
    {"name": "classification", "class_weights": True, "label_smoothing": 0.1},
    {"name": "distillation", "distance": "mse_literal"},
    {"name": "stem_distillation", "endpoints": ["res2", "res3"], "unlabeled": False},
    {"name": "flow_regression", "endpoint": "res3", "decoder": "simple"},
    {"name": "flow_histograms", "codebook_clips": 4},
    {"name": "modist", "threshold": 0.0},
    {"name": "detection"},
    {"name": "joint_detection", "image_init": "random", "image_depth": 18, "image_width": 8, "anchor_sizes": [16]},
]


def without_noise():
    """Turn off the augmentation of ``flow_histograms``, which is drawn per micro-batch, as dropout is."""
    return patch("pipeline_lib.objectives.flow_histograms._degrade", lambda clips: clips)


def save_gradient(path: Path):
    def save(optimizer, *_):
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        torch.save(torch.cat([weight.grad.flatten() for weight in weights if weight.grad is not None]), path)

    return register_optimizer_step_pre_hook(save)


def train_and_save_gradient(environment, spec, root, output, log):
    with without_noise(), save_gradient(root / f"rank{environment['RANK']}.pt"):
        train_as_rank(environment, spec, root, output, log)


def build_spec(packed, objective, micro_batch_size):
    name = objective["name"]
    recipe = RECIPE | {"frozen_batch_norm": True, "batch_norm_momentum": None, "sync_bn": False}
    recipe["micro_batch_size"] = micro_batch_size
    if name == "modist":
        return tiny_modist(packed, objective=objective, recipe=recipe)
    if name.endswith("detection"):
        return tiny_detector(packed, objective=objective, recipe=recipe)

    changes = {"model": MODEL, "motion": "exact", "motion_kind": {"method": "tvl1", "bound": 4.0}}
    if name == "flow_histograms":
        changes["model"] = {"name": "motion_encoder"}
        recipe["sampling"] = SAMPLING | {"spacing": "segments", "frame_offset": 1}
    if name.endswith("distillation"):
        changes["teacher"] = tiny_teacher(packed, model=MODEL, recipe=RECIPE)
        train(changes["teacher"], packed.root, packed.layout.experiment("flow_tiny", "1", "0"), 0)
    return tiny_training(packed, objective=objective, recipe=recipe, **changes)


def test_every_objective_is_covered():
    assert {objective["name"] for objective in OBJECTIVES} == set(BUILTIN_OBJECTIVES)


@pytest.mark.slow
@pytest.mark.parametrize("objective", OBJECTIVES, ids=lambda objective: objective["name"])
def test_uneven_micro_batches_on_two_ranks_give_the_gradient_of_one_process(objective, tmp_path):
    make_dataset = make_packed_boxes if objective["name"].endswith("detection") else make_packed_set
    packed = make_dataset(tmp_path, num_train=5, num_validation=1)
    reference = build_spec(packed, objective, 5)

    with without_noise(), save_gradient(tmp_path / "reference.pt"):
        train(reference, packed.root, tmp_path / "one", 0)
    train_in_processes(build_spec(packed, objective, 2), packed, tmp_path / "two", 2, train_and_save_gradient)

    expected = torch.load(tmp_path / "reference.pt")
    assert torch.dist(torch.load(tmp_path / "rank0.pt"), expected) < 1e-3 * expected.norm()

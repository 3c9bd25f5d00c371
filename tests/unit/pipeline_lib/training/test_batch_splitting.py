"""Test every objective on two and three ranks under torchrun, which runs this file as its script.

With BatchNorm frozen, no gradient may depend on how the global batch is split.
"""

import json
import os
import signal
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import make_packed_set, tiny_modist, tiny_teacher, tiny_training
from torch.optim.optimizer import register_optimizer_step_pre_hook

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import BUILTIN_OBJECTIVES
from pipeline_lib.objectives.classification import ClassificationObjective
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.distributed import init_distributed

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
CASES = {objective["name"]: objective for objective in OBJECTIVES} | {"branches": {"name": "classification"}}


def without_noise():
    """Turn off the augmentation of ``flow_histograms``, which is drawn per micro-batch, as dropout is."""
    return patch("pipeline_lib.objectives.flow_histograms._degrade", lambda clips: clips)


def save_gradient(path: Path):
    def save(optimizer, *_):
        weights = [weight for group in optimizer.param_groups for weight in group["params"]]
        torch.save(torch.cat([weight.grad.flatten() for weight in weights if weight.grad is not None]), path)

    return register_optimizer_step_pre_hook(save)


def build_spec(packed, objective, micro_batch_size):
    name = objective["name"]
    recipe = RECIPE | {"frozen_batch_norm": True, "batch_norm_momentum": None, "sync_bn": False}
    recipe |= {"micro_batch_size": micro_batch_size, "steps": 3, "global_batch_size": 7}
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


def with_branches():
    """Make classification call its model once per clip, and use the last layers only for a step's first clip.

    Those layers are then unused on the other ranks, and in the micro-batch with which rank 0 reduces its gradients.
    """
    losses = ClassificationObjective.losses

    def branching(self, student, batch, teacher=None):
        if self.spec.experiment != "branches":
            return losses(self, student, batch, teacher)
        terms = []
        for clip, sample in zip(batch["rgb"], batch["samples"], strict=True):
            endpoint = "res3" if sample % self.spec.recipe.global_batch_size else "res5"
            terms.append(student(clip[None], (endpoint,))[endpoint].square().mean())
        return {"total": torch.stack(terms).mean()}

    return patch.object(ClassificationObjective, "losses", branching)


def with_faults(stop: bool):
    """On the last rank only, make the loss of step 1 NaN and, with ``stop``, send a signal in step 0."""
    forward = Trainer._forward

    def faulty(self, batch):
        losses = forward(self, batch)
        ranks = self.runtime.ranks
        if ranks.rank == ranks.world_size - 1:
            if stop and self.step == 0:
                signal.raise_signal(signal.SIGUSR1)
            if self.step == 1:
                losses["total"] = losses["total"] * torch.nan
        return losses

    return patch.object(Trainer, "_forward", faulty)


def train_with_faults(root: Path, spec_name: str, output: Path, stop: bool = False) -> int:
    values = json.loads((root / spec_name).read_text())
    values["recipe"]["max_skipped_steps"] = 1
    gradient = output.with_name(f"{output.name}-{os.environ.get('RANK', '0')}.pt")
    with without_noise(), with_branches(), with_faults(stop), save_gradient(gradient):
        return train(TrainingSpec.model_validate_json(json.dumps(values)), root, output, 0)


def run_rank(folder: Path) -> None:
    """Train all cases in one process group, because starting the ranks takes longer than a training."""
    with (
        init_distributed("cpu", 5) as ranks,
        patch("pipeline_lib.training.train.init_distributed", return_value=nullcontext(ranks)),
    ):
        for name in CASES:
            root = folder / name
            resumed = root / f"resumed{ranks.world_size}"
            assert train_with_faults(root, "split.json", root / f"whole{ranks.world_size}") == 0
            assert train_with_faults(root, "split.json", resumed, stop=True) == EXIT_INTERRUPTED
            # This would stop again if it started from step 0 instead of the checkpoint.
            assert train_with_faults(root, "split.json", resumed, stop=True) == 0


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    """Return a folder with each case's data and specs, and its training in one process with one micro-batch."""
    folder = tmp_path_factory.mktemp("ranks")
    for name, objective in CASES.items():
        make_dataset = make_packed_boxes if name.endswith("detection") else make_packed_set
        packed = make_dataset(folder / name, num_train=5, num_validation=1)
        for file, micro_batch_size in (("reference.json", 7), ("split.json", 2)):
            spec = build_spec(packed, objective, micro_batch_size).model_copy(update={"experiment": name})
            (packed.root / file).write_text(spec.model_dump_json())
        train_with_faults(packed.root, "reference.json", packed.root / "reference")
    return folder


@pytest.fixture(scope="module", params=[2, 3])
def world_size(request, folder) -> int:
    """Run torchrun, and return its number of ranks."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={request.param}"]
    variables = {"PYTHONPATH": os.pathsep.join(sys.path), "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}
    subprocess.run([*torchrun, __file__, folder], env=os.environ | variables, check=True)
    return request.param


@pytest.mark.slow
@pytest.mark.parametrize("name", CASES)
def test_ranks_compute_the_gradient_of_one_process_and_skip_and_resume_together(name, world_size, folder):
    root = folder / name
    expected = torch.load(root / "reference-0.pt")
    for rank in range(world_size):
        assert torch.dist(torch.load(root / f"whole{world_size}-{rank}.pt"), expected) < 1e-3 * expected.norm()

    whole, resumed = (root / f"{run}{world_size}" for run in ("whole", "resumed"))
    lines = map(json.loads, (whole / "metrics.jsonl").read_text().splitlines())
    assert [line["step"] for line in lines if "total" in line] == [1, 3]
    for file in ("weights.safetensors", "metrics.jsonl"):
        assert (resumed / file).read_bytes() == (whole / file).read_bytes(), file


if __name__ == "__main__":
    run_rank(Path(sys.argv[1]))

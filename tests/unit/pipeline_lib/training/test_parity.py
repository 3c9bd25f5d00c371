"""Compare the trainer, step for step, with plain loops over the papers' equations.

Both get the same networks, initial weights and batches. Each control changes one constant by 1% and must differ.
"""

import copy
import json
from collections import defaultdict, deque
from dataclasses import dataclass, field

import pytest
import torch
import torch.nn.functional as F
from packed_set import make_packed_set, tiny_modist, tiny_teacher, tiny_training
from torch import nn

from pipeline_lib.models.build import load_network
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer

MODEL = {"name": "slow_r50", "options": {"depth": 18, "width": 4, "zero_init_final_norm": False}}
RECIPE = {
    "steps": 4,
    "global_batch_size": 8,
    "micro_batch_size": 4,
    "dropout": 0.0,
    "save_every": 100,
    "schedule": {"lr": 0.05, "milestones": [3]},
    "sampling": {"num_frames": 2, "crop": 32, "short_side": [36, 36]},
}


@dataclass
class Trace:
    initial: nn.Module | None = None
    final: nn.Module | None = None
    batches: dict = field(default_factory=lambda: defaultdict(list))
    log: list = field(default_factory=list)


@pytest.fixture(autouse=True)
def float64(monkeypatch):
    """Compute in float64, because training amplifies rounding errors."""
    monkeypatch.setattr(torch.Tensor, "float", torch.Tensor.double)
    torch.set_default_dtype(torch.float64)
    yield
    torch.set_default_dtype(torch.float32)


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    return make_packed_set(tmp_path_factory.mktemp("parity"), num_train=12, num_validation=0)


def trace_training(spec, packed, monkeypatch) -> Trace:
    trace = Trace()
    accumulate = Trainer._accumulate

    def record(trainer, batch, part):
        if trace.initial is None:
            trace.initial = copy.deepcopy(trainer.module)
            trace.final = trainer.module
        trace.batches[trainer.step].append(copy.deepcopy(batch))
        return accumulate(trainer, batch, part)

    monkeypatch.setattr(Trainer, "_accumulate", record)
    folder = packed.root / spec.experiment
    train(spec, packed.root, folder, 0)
    trace.log = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    return trace


def largest_error(trace: Trace, trained: nn.Module, network: nn.Module, step_loss) -> float:
    """Run torch's SGD, and compare each step's loss and gradient norm, and the final state of ``network``."""
    optimizer = torch.optim.SGD(trained.parameters(), lr=0.05, momentum=0.9, weight_decay=1e-4)
    scheduler = torch.optim.lr_scheduler.MultiStepLR(optimizer, [3])
    errors = []
    for batches, logged in zip(trace.batches.values(), trace.log, strict=True):
        optimizer.zero_grad()
        loss = step_loss(batches)
        loss.backward()
        norm = torch.cat([weight.grad.flatten() for weight in trained.parameters()]).norm().item()
        errors += [abs(loss.item() - logged["total"]), abs(norm - logged["grad_norm"]) / max(norm, 1)]
        optimizer.step()
        scheduler.step()

    actual = trace.final.network.state_dict()
    errors += [(actual[name] - tensor).abs().max().item() for name, tensor in network.state_dict().items()]
    return max(errors)


def d3d_error(trace: Trace, teacher: nn.Module, distill_weight: float) -> float:
    student = copy.deepcopy(trace.initial.network)

    def step_loss(batches):
        logits = torch.cat([student(batch["rgb"]) for batch in batches])
        targets = torch.cat([teacher(batch["flow"]) for batch in batches])
        labels = torch.cat([batch["labels"] for batch in batches])
        return F.cross_entropy(logits, labels) + distill_weight * (logits - targets).square().mean()

    return largest_error(trace, student, student, step_loss)


def test_d3d_follows_equations_1_and_2(packed, monkeypatch):
    teacher_spec = tiny_teacher(packed, model=MODEL, recipe=RECIPE | {"steps": 1, "schedule": {"lr": 1e-4}})
    weights = packed.layout.weights("flow_tiny", 1, 0)
    train(teacher_spec, packed.root, weights.parent, 0)
    teacher, _ = load_network(weights)

    objective = {"name": "distillation"}
    spec = tiny_training(packed, model=MODEL, recipe=RECIPE, teacher=teacher_spec, motion="exact", objective=objective)
    trace = trace_training(spec, packed, monkeypatch)

    assert d3d_error(trace, teacher, distill_weight=1.0) < 1e-8
    assert d3d_error(trace, teacher, distill_weight=1.01) > 1e-5


def modist_error(trace: Trace, momentum: float) -> float:
    module = copy.deepcopy(trace.initial)
    visual = nn.Sequential(module.network, module.projections["visual"])
    motion = nn.Sequential(module.motion, module.projections["motion"])
    encoders = nn.ModuleDict({"rgb": visual, "flow": motion})
    key_encoders = copy.deepcopy(encoders).requires_grad_(False)
    banks = {name: deque(maxlen=10) for name in encoders}

    def embed(models, batches, view):
        return {
            name: F.normalize(torch.cat([model(batch[name].chunk(2)[view]) for batch in batches]))
            for name, model in models.items()
        }

    def step_loss(batches):
        for key_weight, weight in zip(key_encoders.parameters(), encoders.parameters(), strict=True):
            key_weight.mul_(momentum).add_((1 - momentum) * weight.detach())
        queries = embed(encoders, batches, 0)
        keys = embed(key_encoders, batches, 1)
        videos = torch.cat([batch["videos"] for batch in batches]).tolist()

        loss = 0
        for name, bank in banks.items():
            for row, (video, query) in enumerate(zip(videos, queries[name], strict=True)):
                negatives = sum(torch.exp(query @ key / 0.1) for source, key in bank if source != video)
                for pathway_keys in keys.values():
                    positive = torch.exp(query @ pathway_keys[row] / 0.1)
                    loss = loss - torch.log(positive / (positive + negatives))
            bank.extend(zip(videos, keys[name], strict=True))
        return loss / len(videos)

    return largest_error(trace, encoders, module.network, step_loss)


def test_modist_follows_equations_1_to_3(packed, monkeypatch):
    objective = {"projection_norm": True, "threshold": 0.0, "motion_frames": 2}
    trace = trace_training(tiny_modist(packed, model=MODEL, recipe=RECIPE, objective=objective), packed, monkeypatch)

    assert modist_error(trace, momentum=0.9) < 1e-8
    assert modist_error(trace, momentum=0.909) > 1e-5

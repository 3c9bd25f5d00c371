import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

import pytest
import torch
from packed_set import PackedSet, make_packed_set, tiny_training
from real_processes import free_port, train_as_rank, train_in_processes

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.models.io import load_weights
from pipeline_lib.objectives.base import Outputs
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED, Checkpoints
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("distributed"))


def lines(folder: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def losses(folder: Path) -> list[float]:
    return [line["total"] for line in lines(folder) if "total" in line]


def in_pairs(packed: PackedSet, **recipe: object) -> TrainingSpec:
    return tiny_training(packed, recipe={"dropout": 0.0, "micro_batch_size": 2, "steps": 6, **recipe})


def train_words(spec: TrainingSpec, packed: PackedSet, output: Path) -> list[str]:
    words = ["-m", "pipeline_lib", "job", "train", "--spec", spec.model_dump_json()]
    return [*words, "--root", str(packed.root), "--output", str(output), "--num-workers", "0"]


ENVIRONMENT = {**os.environ, "OMP_NUM_THREADS": "1", "GLOO_SOCKET_IFNAME": "lo"}


@pytest.mark.slow
def test_losses_on_two_ranks_match_one_process(packed, tmp_path):
    # With three videos, the ranks get validation sets of different sizes.
    # BatchNorm is frozen, because its running statistics would come from the micro-batches of rank 0 alone.
    spec = in_pairs(packed, frozen_batch_norm=True, batch_norm_momentum=None, val_every=3, validation_videos=3)
    train(spec, packed.root, tmp_path / "one", 0)
    printed = train_in_processes(spec, packed, tmp_path / "two", 2)
    assert "2 processes" in printed
    assert losses(tmp_path / "two") == pytest.approx(losses(tmp_path / "one"), rel=1e-3, abs=1e-4)
    assert len(losses(tmp_path / "two")) == 6
    watched = [[line for line in lines(tmp_path / name) if "validation_loss" in line] for name in ("one", "two")]
    assert [line["step"] for line in watched[1]] == [3, 6]
    for left, right in zip(*watched, strict=True):
        assert right == pytest.approx(left, rel=1e-3)
    one, two = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("one", "two"))
    for name, tensor in one.items():
        assert torch.allclose(two[name].float(), tensor.float(), rtol=1e-2, atol=1e-3), name


@pytest.mark.slow
def test_all_ranks_validate_with_the_batch_norm_statistics_that_are_saved(packed, tmp_path, monkeypatch):
    spec = in_pairs(packed, steps=1, val_every=1, batch_norm_momentum=1.0)
    train_in_processes(spec, packed, tmp_path / "two", 2)
    weights = load_weights(tmp_path / "two" / "weights.safetensors")[0]

    def validate_saved_weights(self, validate=Trainer._validate):
        self.module.network.load_state_dict(weights)
        return validate(self)

    monkeypatch.setattr(Trainer, "_validate", validate_saved_weights)
    train(spec, packed.root, tmp_path / "one", 0)
    expected = lines(tmp_path / "one")[-1]["validation_loss"]
    assert lines(tmp_path / "two")[-1]["validation_loss"] == pytest.approx(expected, rel=2e-6)


def finish_slowly(*arguments) -> None:
    def run(self, run=Trainer.run):
        has_ended = run(self)
        # The timeout is shortened only now, because the ranks may start far apart on a busy machine.
        self.runtime.ranks.barrier()
        torch.distributed.group.WORLD.set_timeout(timedelta(seconds=4))
        return has_ended

    def final_network(self, final_network=Trainer.final_network):
        time.sleep(6)
        return final_network(self)

    Trainer.run = run
    Trainer.final_network = final_network
    train_as_rank(*arguments)


@pytest.mark.slow
def test_the_final_work_of_rank_0_may_outlast_the_collective_timeout(packed, tmp_path):
    train_in_processes(in_pairs(packed, steps=1), packed, tmp_path / "run", 2, finish_slowly)
    assert (tmp_path / "run" / "weights.safetensors").is_file()


# The cases are R(2+1)D's 4 groups, a scaled-down version of S3D-G's 56, and a smaller last group.
PLANS: dict[str, dict[str, object]] = {
    "4 groups": {"global_batch_size": 8, "micro_batch_size": 2},
    "7 groups": {"global_batch_size": 14, "micro_batch_size": 2},
    "3, 3, 2 clips": {"global_batch_size": 8, "micro_batch_size": 3, "optimizer": {"max_grad_norm": 1.0}},
}
RUNS = [
    ("7 groups", 2),
    # There is one more rank than there are groups.
    ("3, 3, 2 clips", 4),
    pytest.param("4 groups", 3, marks=pytest.mark.soak),
    # Eight processes on two cores take a minute.
    pytest.param("4 groups", 8, marks=pytest.mark.soak),
    pytest.param("7 groups", 8, marks=pytest.mark.soak),
    pytest.param("7 groups", 3, marks=pytest.mark.soak),
]


@pytest.fixture(scope="module")
def alone(packed, tmp_path_factory):
    """Return the losses and weights of single-process training for each plan."""
    folder = tmp_path_factory.mktemp("alone")
    for name, recipe in PLANS.items():
        train(uneven(packed, recipe), packed.root, folder / name, 0)
    return {name: (losses(folder / name), load_weights(folder / name / "weights.safetensors")[0]) for name in PLANS}


def uneven(packed: PackedSet, recipe: dict[str, object]) -> TrainingSpec:
    return tiny_training(packed, recipe={"steps": 3, "precise_bn_batches": 2, **recipe})


@pytest.mark.slow
@pytest.mark.parametrize(("plan", "world_size"), RUNS)
def test_losses_on_any_number_of_ranks_match_one_process(packed, alone, tmp_path, plan, world_size):
    # Dropout is on, so this also checks that each group gets the same random numbers.
    train_in_processes(uneven(packed, PLANS[plan]), packed, tmp_path / "run", world_size)
    expected, weights = alone[plan]
    assert losses(tmp_path / "run") == pytest.approx(expected, rel=1e-4)
    tensors = load_weights(tmp_path / "run" / "weights.safetensors")[0]
    for name, tensor in weights.items():
        assert torch.allclose(tensors[name].float(), tensor.float(), rtol=1e-3, atol=1e-4), name


@pytest.mark.slow
def test_several_cpu_ranks_cannot_synchronize_batch_norm(packed, tmp_path):
    with pytest.raises(AssertionError, match=r"UserError.*recipe\.sync_bn.*GPUs"):
        train_in_processes(tiny_training(packed, recipe={"sync_bn": True}), packed, tmp_path / "run", 2)


def asked_to_stop(forward: Callable[..., Outputs]) -> Callable[..., Outputs]:
    """Wrap a trainer's ``_forward`` so that it receives a signal in the first step."""

    def stop_in_step_one(self, *arguments):
        if self.step == 1:
            self.runtime.signals.append(signal.SIGTERM)
        return forward(self, *arguments)

    return stop_in_step_one


@pytest.mark.slow
def test_training_resumes_with_a_different_number_of_ranks(packed, alone, tmp_path, monkeypatch):
    monkeypatch.setattr(Trainer, "_forward", asked_to_stop(Trainer._forward))
    spec = uneven(packed, PLANS["7 groups"])
    assert train(spec, packed.root, tmp_path / "run", 0) == EXIT_INTERRUPTED
    printed = train_in_processes(spec, packed, tmp_path / "run", 3)
    assert "resuming after step 2" in printed
    assert "1 × 3, 2 × 2" in printed
    assert losses(tmp_path / "run") == pytest.approx(alone["7 groups"][0], rel=1e-4)


def stop_with_a_slow_disk(environment: dict[str, str], spec: str, root: Path, output: Path, log: Path) -> None:
    save = Checkpoints.save

    def slow_save(*arguments, **named):
        time.sleep(2)
        return save(*arguments, **named)

    # This process belongs to the test, so the patch need not be undone.
    Checkpoints.save = slow_save
    Trainer._forward = asked_to_stop(Trainer._forward)
    train_as_rank(environment, spec, root, output, log)
    # When one rank exits, torchrun and srun kill the others.
    assert list(output.glob("checkpoints/step_*.pt"))


@pytest.mark.slow
def test_no_rank_exits_before_rank_0_has_saved(packed, tmp_path):
    spec = in_pairs(packed)
    train_in_processes(spec, packed, tmp_path / "run", 2, stop_with_a_slow_disk)


@pytest.mark.slow
def test_three_ranks_resume_to_identical_bytes(packed, tmp_path):
    # With three or more ranks, the order in which gradients are summed matters.
    spec = uneven(packed, {"global_batch_size": 6, "micro_batch_size": 2})
    train_in_processes(spec, packed, tmp_path / "whole", 3)
    train_in_processes(spec, packed, tmp_path / "resumed", 3, stop_with_a_slow_disk)
    assert "resuming after step 2" in train_in_processes(spec, packed, tmp_path / "resumed", 3)
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (tmp_path / "resumed" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes(), name


def start_nodes(spec: TrainingSpec, packed: PackedSet, output: Path, num_nodes: int) -> "list[subprocess.Popen[bytes]]":
    port = free_port()
    nodes = []
    for node in range(num_nodes):
        command = [sys.executable, "-m", "torch.distributed.run", "--nnodes", str(num_nodes), "--nproc-per-node", "1"]
        command += ["--node-rank", str(node), "--master-addr", "127.0.0.1", "--master-port", str(port)]
        command += train_words(spec, packed, output)
        log = open(output.parent / f"{output.name}-{node}.log", "wb")
        nodes.append(subprocess.Popen(command, stdout=log, stderr=log, env=ENVIRONMENT, start_new_session=True))
    return nodes


def end(nodes: "list[subprocess.Popen[bytes]]") -> None:
    """Send SIGKILL to the agents and their workers, which run in separate sessions."""
    for node in nodes:
        family = [node.pid]
        for pid in family:
            children = Path(f"/proc/{pid}/task/{pid}/children")
            family += [int(child) for child in children.read_text().split()] if children.exists() else []
        for pid in family:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        node.wait()


@pytest.mark.slow
@pytest.mark.soak
def test_a_four_node_job_survives_the_loss_of_one_node(packed, tmp_path):
    spec = in_pairs(packed, global_batch_size=8, steps=30, save_every=2)
    whole, killed = tmp_path / "whole", tmp_path / "killed"
    nodes = start_nodes(spec, packed, whole, 4)
    try:
        assert [node.wait(300) for node in nodes] == [0] * 4, (tmp_path / "whole-0.log").read_text()
        nodes = start_nodes(spec, packed, killed, 4)
        deadline = time.monotonic() + 200
        while not list(killed.glob("checkpoints/step_*.pt")):
            assert time.monotonic() < deadline
            time.sleep(0.02)
        end(nodes[2:3])
        # The other nodes notice the lost connection and fail. A scheduler would then kill the rest of the job.
        time.sleep(1)
        end(nodes)
        assert not (killed / "weights.safetensors").exists()
        nodes = start_nodes(spec, packed, killed, 4)
        assert [node.wait(300) for node in nodes] == [0] * 4, (tmp_path / "killed-0.log").read_text()
        assert "resuming after step" in (tmp_path / "killed-0.log").read_text()
    finally:
        end(nodes)
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (killed / name).read_bytes() == (whole / name).read_bytes(), name
    alone = tmp_path / "alone"
    train(spec, packed.root, alone, 0)
    assert losses(whole)[:10] == pytest.approx(losses(alone)[:10], rel=1e-2)

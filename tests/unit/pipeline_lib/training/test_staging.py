"""Test training from copies of the shards on a local disk."""

import shutil
import time
from pathlib import Path

import pytest
import torch
from packed_set import make_packed_set, tiny_training
from real_processes import train_as_rank, train_in_processes

from pipeline_lib.training import inputs
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError


def test_staged_shards_give_the_same_clips(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    packed = make_packed_set(tmp_path / "output")
    spec = tiny_training(packed)
    objective = build_objective(spec)
    index = inputs.open_train_index(spec, packed.layout, objective)
    expected = inputs.training_clips(index, objective, spec)[0]["rgb"]
    spec = spec.model_copy(update={"hardware": spec.hardware.model_copy(update={"local_disk": "$NODE_DISK"})})
    with pytest.raises(UserError, match="local_disk"):
        inputs.training_clips(index, objective, spec)

    monkeypatch.setenv("NODE_DISK", str(tmp_path))
    monkeypatch.setattr(inputs, "_SPARE_BYTES", shutil.disk_usage(tmp_path).total)
    assert torch.equal(inputs.training_clips(index, objective, spec)[0]["rgb"], expected)
    assert not list(tmp_path.glob("flowdistill-shards/*.h5"))

    monkeypatch.setattr(inputs, "_SPARE_BYTES", 0)
    staged = inputs.training_clips(index, objective, spec)
    shutil.rmtree(index.frames_paths[0].parent)
    assert torch.equal(staged[0]["rgb"], expected)


TIMEOUT_SECONDS = 20


def train_with_one_slow_disk(environment: dict[str, str], *arguments) -> None:
    stage_shards = inputs.stage_shards

    def stage_slowly(*arguments):
        time.sleep(1.5 * TIMEOUT_SECONDS * int(environment["RANK"]))
        return stage_shards(*arguments)

    inputs.stage_shards = stage_slowly
    train_as_rank(environment, *arguments)


@pytest.mark.slow
def test_staging_may_take_longer_than_the_collective_timeout(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path / "output")
    spec = tiny_training(packed, recipe={"steps": 1})
    settings = {"local_disk": str(tmp_path), "collective_timeout_minutes": TIMEOUT_SECONDS / 60}
    staged = spec.model_copy(update={"hardware": spec.hardware.model_copy(update=settings)})
    assert staged.identity == spec.identity

    train_in_processes(staged, packed, tmp_path / "run", 2, train_with_one_slow_disk)
    assert (tmp_path / "run/weights.safetensors").is_file()

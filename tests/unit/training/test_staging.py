"""A training can read its shards from copies on a local disk."""

import shutil
from pathlib import Path

import pytest
import torch
from packed_set import make_packed_set, tiny_training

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

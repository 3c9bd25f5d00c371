"""Test that detector training does not depend on interruptions, the number of ranks or the order of boxes."""

import dataclasses
import json
from pathlib import Path

import numpy as np
import pytest
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import PackedSet
from real_processes import train_in_processes

from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import build_index
from pipeline_lib.tasks.detection.clips import TrainingKeyframes, keyframes_of
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("boxes"), num_train=4, num_validation=1)


def losses(folder: Path) -> list[float]:
    return [json.loads(line)["total"] for line in (folder / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.slow
def test_interrupted_detector_training_resumes_to_identical_bytes(packed, tmp_path, monkeypatch):
    # Dropout's random numbers depend only on the step.
    recipe = {"steps": 5, "save_every": 2, "dropout": 0.5, "val_every": 0}
    spec = tiny_detector(packed, recipe=recipe)
    assert train(spec, packed.root, tmp_path / "whole", 0) == 0
    step = Trainer._train_step

    def killed(self, *arguments):
        if self.step == 3:
            raise KeyboardInterrupt
        return step(self, *arguments)

    monkeypatch.setattr(Trainer, "_train_step", killed)
    with pytest.raises(KeyboardInterrupt):
        train(spec, packed.root, tmp_path / "cut", 0)
    monkeypatch.setattr(Trainer, "_train_step", step)
    assert train(spec, packed.root, tmp_path / "cut", 0) == 0
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (tmp_path / "whole" / name).read_bytes() == (tmp_path / "cut" / name).read_bytes()


@pytest.mark.slow
def test_detector_losses_on_two_ranks_match_one_process(packed, tmp_path):
    # The ranks get different numbers of people, and each person must have the same weight.
    recipe = {"steps": 4, "global_batch_size": 6, "micro_batch_size": 3, "val_every": 0}
    spec = tiny_detector(packed, recipe=recipe)
    train(spec, packed.root, tmp_path / "one", 0)
    train_in_processes(spec, packed, tmp_path / "two", 2)
    assert len(losses(tmp_path / "one")) == 4
    assert losses(tmp_path / "two") == pytest.approx(losses(tmp_path / "one"), rel=1e-4)


def test_the_order_of_people_in_a_clip_does_not_matter(packed):
    index = build_index(packed.layout, packed.name, "short36", None, 2, 1, "train", with_keyframes=True)
    keyframes = keyframes_of(index)
    order = np.arange(len(keyframes.labels))
    for keyframe in range(len(keyframes.frames)):
        order[keyframes.boxes(keyframe)] = order[keyframes.boxes(keyframe)][::-1]
    assert not np.array_equal(keyframes.labels[order], keyframes.labels)
    turned = dataclasses.replace(
        keyframes, flat_corners=keyframes.corners[order].reshape(-1), labels=keyframes.labels[order]
    )
    sampling = SamplingConfig(num_frames=2, crop=32, short_side=(36, 40), pad_mode="clamp")
    batches = [
        TrainingKeyframes(ClipReader(one, ("rgb",)), sampling, 0, True, global_batch_size=8).__getitems__(range(8))
        for one in (index, dataclasses.replace(index, keyframes=turned))
    ]
    for name, tensor in batches[0].items():
        assert tensor.equal(batches[1][name]), name

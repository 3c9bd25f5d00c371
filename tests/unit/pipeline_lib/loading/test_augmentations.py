import signal

import pytest
import torch
from packed_set import PackedSet, make_packed_set, tiny_training

from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import Batch, ClipReader, TrainingClips
from pipeline_lib.loading.index import build_index
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer

CPU = torch.device("cpu")
ALL = {"color_jitter": {"brightness": 0.4, "jitter": 0.8, "blur": 0.5}, "color_mixing": True}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("augmented"), num_train=16, num_validation=0)


def test_a_step_does_not_depend_on_its_micro_batches(packed):
    index = build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 36), **ALL)
    clips = TrainingClips(ClipReader(index, ("rgb", "flow")), sampling, 7, True)

    def network_input(samples: range) -> Batch:
        return to_model_input(clips.__getitems__(list(samples)), CPU)

    whole = network_input(range(8, 16))
    assert len(whole["rgb"]) == len(whole["flow"]) == len(whole["labels"]) == 8
    for first, last in ((8, 9), (9, 12), (12, 16)):
        part = network_input(range(first, last))
        for name in ("rgb", "flow", "labels", "samples"):
            assert torch.equal(part[name], whole[name][first - 8 : last - 8]), name


@pytest.mark.slow
def test_an_interrupted_run_resumes_to_identical_bytes(packed, tmp_path, monkeypatch):
    spec = tiny_training(packed, recipe={"steps": 4, "micro_batch_size": 2, "sampling": ALL})
    whole, stopped, plain = (tmp_path / name for name in ("whole", "stopped", "plain"))
    train(spec, packed.root, whole, 0)
    original = Trainer._forward

    def stop_in_step_one(self: Trainer, *arguments: object) -> object:
        if self.step == 1:
            self.runtime.signals.append(signal.SIGTERM)
        return original(self, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(Trainer, "_forward", stop_in_step_one)
        assert train(spec, packed.root, stopped, 0) == EXIT_INTERRUPTED
    # Workers produce the same clips as the main process.
    train(spec, packed.root, stopped, 1)
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (stopped / name).read_bytes() == (whole / name).read_bytes()
    train(tiny_training(packed, recipe={"steps": 4, "micro_batch_size": 2}), packed.root, plain, 0)
    assert (plain / "metrics.jsonl").read_bytes() != (whole / "metrics.jsonl").read_bytes()


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"recipe": {"sampling": {"color_mixing": True, "augmentation": "none"}}}, "color_mixing:"),
        ({"recipe": {"sampling": {"area": [0.4, 0.2]}}}, "area"),
    ],
)
def test_invalid_augmentation_settings_name_their_key(packed, changes, message):
    with pytest.raises(ValueError, match=message):
        tiny_training(packed, **changes)

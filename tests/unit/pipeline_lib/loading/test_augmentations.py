import signal

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from packed_set import PackedSet, make_packed_set, tiny_training
from torchvision.transforms import v2
from torchvision.tv_tensors import Video

from pipeline_lib.config.training import Erasing, MixupConfig, RandAugment, SamplingConfig
from pipeline_lib.loading.augmentations import erase, mix, rand_augment, sample_erasing, sample_mixup
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import Batch, ClipReader, TrainingClips
from pipeline_lib.loading.index import build_index
from pipeline_lib.loading.sampling import ERASING, MIXUP, RAND_AUGMENT, generator
from pipeline_lib.objectives.base import batch_top1, cross_entropy
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer

CPU = torch.device("cpu")
RANDOM = torch.Generator().manual_seed(0)
CLIP = torch.randint(0, 256, (3, 24, 32, 3), dtype=torch.uint8, generator=RANDOM)
INPUT = torch.randn((4, 3, 2, 16, 16), generator=RANDOM)
ALL = {"rand_augment": RandAugment(), "random_erasing": Erasing(probability=0.5)}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("augmented"), num_train=16, num_validation=0)


def seed_torch(purpose: int, counter: int) -> None:
    torch.manual_seed(int(generator(7, purpose, counter).integers(2**62)))


def test_rand_augment_matches_torchvision_with_the_same_seed():
    for sample in range(20):
        seed_torch(RAND_AUGMENT, sample)
        expected = v2.RandAugment(3, 12)(Video(CLIP.permute(0, 3, 1, 2))).permute(0, 2, 3, 1)
        actual = rand_augment(CLIP.numpy(), RandAugment(num_ops=3, magnitude=12), 7, sample)
        assert np.array_equal(actual, expected.numpy()), sample


def test_color_operations_do_not_move_pixels():
    # Each frame has one bright pixel on black, which must remain the pixel that stands out most.
    clip = np.zeros((2, 24, 32, 3), dtype=np.uint8)
    clip[:, 5, 20] = 200
    moved = 0
    for sample in range(60):
        actual = rand_augment(clip, RandAugment(num_ops=1, magnitude=20, operations="colors"), 0, sample)
        for frame in actual.astype(int).sum(axis=3):
            distance = np.abs(frame - np.median(frame))
            assert distance.max() == distance[5, 20], sample
        everything = rand_augment(clip, RandAugment(num_ops=1, magnitude=20), 0, sample)
        moved += everything[0, 5, 20].max() == 0
    assert moved > 5


def test_random_erasing_uses_torchvisions_rectangle_in_all_frames_and_in_flow():
    settings, lost = Erasing(probability=0.6, area=(0.1, 0.4)), 0
    for sample in range(30):
        seed_torch(ERASING, sample)
        expected = v2.RandomErasing(p=0.6, scale=(0.1, 0.4), ratio=settings.aspect)(Video(INPUT[0].transpose(0, 1)))
        rectangle = sample_erasing(settings, 16, 7, sample)
        actual = erase(INPUT[:1].clone(), [rectangle])
        assert torch.equal(actual[0].transpose(0, 1), expected.as_subclass(torch.Tensor)), sample
        lost += rectangle != [0, 0, 0, 0]
    assert 10 < lost < 28


@pytest.mark.parametrize(
    ("settings", "transform"),
    [
        (MixupConfig(mixup_alpha=0.8), v2.MixUp(alpha=0.8, num_classes=5)),
        (MixupConfig(cutmix_alpha=1.0), v2.CutMix(num_classes=5)),
    ],
)
def test_mixup_and_cutmix_match_torchvision(settings, transform):
    labels, logits = torch.tensor([0, 3, 3, 1]), torch.randn((4, 5), generator=RANDOM)
    for step in range(5):
        seed_torch(MIXUP, step)
        torch.rand(1)
        clips, soft_labels = transform(Video(INPUT), labels)
        mixture = sample_mixup(settings, 16, 7, step)
        assert mixture is not None and (mixture.box is None) == (settings.mixup_alpha > 0)
        partners = torch.tensor([3, 0, 1, 2])
        assert torch.equal(mix(INPUT.clone(), partners, mixture), clips.as_subclass(torch.Tensor))
        batch = {"labels": labels, "other_labels": labels[partners], "lam": torch.tensor(mixture.lam)}
        # λ · CE(a) + (1 − λ) · CE(b) is the cross-entropy with the mixed labels as probabilities.
        for smoothing in (0.0, 0.1):
            expected = F.cross_entropy(logits, soft_labels, label_smoothing=smoothing)
            assert cross_entropy(logits, batch, smoothing) == pytest.approx(float(expected), rel=1e-5)
        right = soft_labels[torch.arange(4), logits.argmax(dim=1)]
        assert float(batch_top1(logits, batch)) == pytest.approx(float(right.mean()), abs=1e-6)


def test_mixup_and_cutmix_are_sampled_per_step_with_equal_probability():
    drawn = [
        sample_mixup(MixupConfig(mixup_alpha=0.2, cutmix_alpha=1.0, probability=0.5), 16, 0, step)
        for step in range(400)
    ]
    mixed = [one for one in drawn if one is not None]
    assert abs(len(mixed) / 400 - 0.5) < 0.08
    assert abs(sum(one.box is None for one in mixed) / len(mixed) - 0.5) < 0.1
    assert all(0 <= one.lam <= 1 for one in mixed)


def clips_of(packed: PackedSet, **recipe: object) -> TrainingClips:
    index = build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    sampling = SamplingConfig(num_frames=4, crop=32, short_side=(36, 36), **ALL)
    return TrainingClips(ClipReader(index, ("rgb", "flow")), sampling, 7, True, global_batch_size=8, **recipe)


@pytest.mark.parametrize("mixup", [MixupConfig(mixup_alpha=0.8), MixupConfig(cutmix_alpha=1.0), None])
def test_a_step_does_not_depend_on_its_micro_batches(packed, mixup):
    clips = clips_of(packed, mixup=mixup)

    def network_input(samples: range) -> Batch:
        return to_model_input(clips.__getitems__(list(samples)), CPU)

    whole = network_input(range(8, 16))
    assert len(whole["rgb"]) == len(whole["flow"]) == len(whole["labels"]) == 8
    for first, last in ((8, 9), (9, 12), (12, 16)):
        part = network_input(range(first, last))
        for name in ("rgb", "flow", "labels", "samples", *(["other_labels"] if mixup else [])):
            assert torch.equal(part[name], whole[name][first - 8 : last - 8]), name


def test_student_and_teacher_get_the_same_erasing_and_mixup(packed):
    mixup = MixupConfig(cutmix_alpha=1.0)
    plain = to_model_input(clips_of(packed).__getitems__(list(range(8))), CPU)
    mixed = to_model_input(clips_of(packed, mixup=mixup).__getitems__(list(range(8))), CPU)
    mixture = sample_mixup(mixup, 32, 7, 0)
    assert mixture is not None and mixture.box is not None
    left, top, right, bottom = mixture.box
    inside = torch.zeros(32, 32, dtype=torch.bool)
    inside[top:bottom, left:right] = True
    assert inside.any()
    for name in ("rgb", "flow"):
        for clip in range(8):
            assert torch.equal(mixed[name][clip][..., ~inside], plain[name][clip][..., ~inside])
            assert torch.equal(mixed[name][clip][..., inside], plain[name][clip - 1][..., inside])
    assert mixed["other_labels"].tolist() == plain["labels"].roll(1).tolist()
    assert float(mixed["lam"]) == pytest.approx(1 - float(inside.float().mean()))


@pytest.mark.slow
def test_an_interrupted_run_resumes_to_identical_bytes(packed, tmp_path, monkeypatch):
    sampling = {"rand_augment": {}, "random_erasing": {"probability": 0.5}}
    recipe = {
        "steps": 4,
        "mixup": {"mixup_alpha": 0.8, "cutmix_alpha": 1.0},
        "micro_batch_size": 2,
        "sampling": sampling,
    }
    spec = tiny_training(packed, recipe=recipe)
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
        ({"recipe": {"mixup": {}}}, "mix nothing"),
        ({"recipe": {"mixup": {"mixup_alpha": 1.0}, "global_batch_size": 1}}, "mixup"),
        ({"recipe": {"sampling": {"random_erasing": {}, "augmentation": "none"}}}, "random_erasing:"),
        ({"recipe": {"sampling": {"random_erasing": {"area": [0.4, 0.2]}}}}, "area"),
    ],
)
def test_invalid_augmentation_settings_name_their_key(packed, changes, message):
    with pytest.raises(ValueError, match=message):
        tiny_training(packed, **changes)

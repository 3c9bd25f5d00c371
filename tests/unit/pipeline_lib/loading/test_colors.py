import numpy as np
import pytest
import torch
from packed_set import MODIST_COLORS

from pipeline_lib.config.training import Colors, SamplingConfig
from pipeline_lib.loading.augmentations import augment_colors, sample_colors
from pipeline_lib.loading.sampling import COLORS, generator

CLIPS = torch.randint(0, 256, (3, 2, 24, 32, 3), dtype=torch.uint8, generator=torch.Generator().manual_seed(0))


def drawn(settings: Colors) -> np.ndarray:
    return np.array([sample_colors(generator(0, COLORS, sample), settings) for sample in range(4000)])


def test_color_augmentation_follows_the_pretraining_probabilities():
    actual = drawn(Colors(**MODIST_COLORS))
    assert abs((actual[:, 3] == 1).mean() - 0.2) < 0.03
    assert abs((actual[:, 4] > 0).mean() - 0.5) < 0.03
    jittered = actual[:, 0] != 1
    assert abs(jittered.mean() - 0.8) < 0.03
    assert 0.6 <= actual[:, :3].min() < 0.62
    assert 1.38 < actual[:, :3].max() <= 1.4
    assert actual[:, 4].max() <= 2.0


def test_each_probability_and_ratio_is_configurable():
    # These are the released settings for full fine-tuning: grayscale with probability 0.5, and no blur.
    actual = drawn(Colors(brightness=0.1, contrast=0.4, jitter=0.6, grayscale_prob=0.5))
    assert abs((actual[:, 0] != 1).mean() - 0.6) < 0.03
    assert abs((actual[:, 3] == 1).mean() - 0.5) < 0.03
    assert (actual[:, 4] == 0).all() and (actual[:, 2] == 1).all()
    spread = np.abs(actual[:, :2] - 1).max(axis=0)
    assert spread == pytest.approx([0.1, 0.4], abs=0.01)
    assert (drawn(Colors()) == [1, 1, 1, 0, 0]).all()


@pytest.mark.parametrize("values", [{"jitter": 0.5}, {"contrast": 0.4}])
def test_a_jitter_ratio_and_its_probability_must_be_set_together(values):
    with pytest.raises(ValueError, match="ratio"):
        Colors(**values)
    with pytest.raises(ValueError, match="color_jitter"):
        SamplingConfig(augmentation="none", color_jitter=Colors(grayscale_prob=0.5))


def test_clips_are_unchanged_if_no_augmentation_is_sampled():
    assert torch.equal(augment_colors(CLIPS, torch.tensor([[1.0, 1, 1, 0, 0]] * 3)), CLIPS)


def test_augmentation_differs_between_clips_and_is_constant_within_a_clip():
    changed = augment_colors(CLIPS, torch.tensor([[1.0, 1, 1, 0, 0], [1, 1, 1, 1, 0], [0.6, 1, 1, 0, 0]]))
    assert torch.equal(changed[0], CLIPS[0])
    luma = (CLIPS[1].float() @ torch.tensor([0.2989, 0.587, 0.114])).unsqueeze(-1)
    assert (changed[1].float() - luma).abs().max() <= 1
    assert (changed[2].float() - 0.6 * CLIPS[2].float()).abs().max() <= 1


def test_blur_smooths_space_and_not_time():
    clip = torch.zeros(1, 3, 25, 25, 3, dtype=torch.uint8)
    clip[0, 1, 12, 12] = 255
    blurred = augment_colors(clip, torch.tensor([[1.0, 1, 1, 0, 1.0]]))
    assert blurred[0, 0].max() == 0
    assert blurred[0, 2].max() == 0
    # A three-tap Gaussian with σ = 1 px has the weights exp(−1/2), 1 and exp(−1/2).
    assert abs(int(blurred[0, 1, 12, 12, 0]) - 255 / (1 + 2 * np.exp(-0.5)) ** 2) < 1.5
    assert blurred[0, 1].count_nonzero() == 9 * 3

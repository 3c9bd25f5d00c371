"""Compare random sampling, augmentation and initialization with the distributions that their sources define."""

import numpy as np
import pytest
import torch
from packed_set import MODIST_COLORS
from scipy import stats
from torchvision.models.video import r3d_18
from torchvision.transforms import ColorJitter, GaussianBlur

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.training import Colors, SamplingConfig
from pipeline_lib.loading.augmentations import sample_colors
from pipeline_lib.loading.sampling import AUGMENTATION, StoredVideo, generator, num_uniform, random_request
from pipeline_lib.models.build import build_network

NUM_SAMPLES = 3000
ALPHA = 1e-3


def sample_requests(**settings):
    sampling = SamplingConfig(num_frames=64, crop=224, **settings)
    video = StoredVideo(row=0, num_frames=100, height=256, width=340)
    draws = [generator(0, AUGMENTATION, sample).random(num_uniform(sampling)) for sample in range(NUM_SAMPLES)]
    return [random_request(sampling, uniform, video, 0, 0, mirrored=True) for uniform in draws]


def fits(values, weights) -> bool:
    expected = len(values) * np.array(weights) / sum(weights)
    return stats.chisquare(np.bincount(values, minlength=len(weights)), expected).pvalue > ALPHA


def test_starts_crops_and_flips_are_uniform_and_uncorrelated():
    requests = sample_requests(resize=[256, 256])
    draws = np.array([(request.start, *request.cut(256, 340).corner, request.flip) for request in requests]).T
    starts, tops, lefts, flips = draws

    assert fits(starts, [1] * 37) and fits(flips, [1, 1])
    assert np.abs(np.corrcoef(draws) - np.eye(4)).max() < 0.07
    for offsets in (tops, lefts):
        # Unlike torchvision's RandomCrop, we round a continuous position, which halves the two outermost offsets.
        assert fits(offsets, [0.5, *[1] * 31, 0.5]) and not fits(offsets, [1] * 33)


def test_the_short_side_is_uniform():
    assert fits([request.short_side - 256 for request in sample_requests(short_side=[256, 320])], [1] * 65)


def test_color_factors_and_blur_are_distributed_as_in_torchvision():
    torch.manual_seed(0)
    rng = np.random.default_rng(0)
    settings = Colors(**MODIST_COLORS | {"jitter": 1.0, "blur": 1.0})
    ours = np.array([sample_colors(rng, settings) for _ in range(NUM_SAMPLES)])

    jitter = ColorJitter(0.4, 0.4, 0.4)
    factors = [jitter.get_params(jitter.brightness, jitter.contrast, jitter.saturation, None)[1:4] for _ in ours]
    sigmas = [GaussianBlur.get_params(0.1, 2.0) for _ in ours]
    assert stats.ks_2samp(ours[:, :3], factors).pvalue.min() > ALPHA
    assert stats.ks_2samp(ours[:, 4], sigmas).pvalue > ALPHA


def kernels(network):
    layers = [(name, layer) for name, layer in network.named_modules() if isinstance(layer, torch.nn.Conv3d)]
    return {name: layer.weight.detach() for name, layer in layers}


def test_s3dg_starts_from_slims_truncated_normal():
    torch.manual_seed(0)
    network = build_network(ModelConfig(name="s3dg_slim", options={"depth_multiplier": 0.125}), 4, "rgb")
    weights = [
        x.flatten()[:200] for name, x in kernels(network).items() if "temporal" not in name and "head" not in name
    ]

    assert stats.kstest(torch.cat(weights).numpy(), stats.truncnorm(-2, 2, scale=0.01).cdf).pvalue > ALPHA
    assert stats.kstest(torch.cat(weights).numpy(), stats.norm(scale=0.01).cdf).pvalue < ALPHA


@pytest.mark.slow
def test_resnet_kernels_start_as_torchvisions():
    torch.manual_seed(0)
    reference = {weight.shape: weight for weight in kernels(r3d_18()).values()}
    ours = kernels(build_network(ModelConfig(name="r3d_18"), 4, "rgb"))

    for name, weight in ours.items():
        samples = [x.flatten()[:NUM_SAMPLES].numpy() for x in (weight, reference[weight.shape])]
        assert stats.ks_2samp(*samples).pvalue > ALPHA / len(ours), name

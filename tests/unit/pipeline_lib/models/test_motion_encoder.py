"""Test the shipped motion encoder, its training targets and its Fisher vectors."""

from pathlib import Path

import cv2
import numpy as np
import pytest
import torch
import torch.nn.functional as F
from scipy.special import softmax
from scipy.stats import norm

from pipeline_lib.config.model_options import MotionEncoderOptions
from pipeline_lib.models.fisher import mirror
from pipeline_lib.models.io import load_weights
from pipeline_lib.models.motion_encoder import WEIGHTS, MotionFeatures, build, load_motion_features, motion_features_of
from pipeline_lib.objectives.flow_histograms import TrainEncoder, flow_histograms
from pipeline_lib.orchestration.plan import load_plan


@pytest.fixture(scope="module")
def features() -> MotionFeatures:
    return load_motion_features()


def moving_square(right: int, down: int, contrast: float = 1.0, seed: int = 0) -> torch.Tensor:
    """Return 16 frame pairs of a square moving over a static background, with a texture not seen in training."""
    noise = np.random.default_rng(seed).normal(size=(96, 256))
    background, texture = np.split(cv2.GaussianBlur(noise, (0, 0), 2), 2, axis=1)
    frames = []
    for step in range(17):
        top = 32 + down * (step - 8)
        left = 48 + right * (step - 8)
        frame = background.copy()
        frame[top : top + 32, left : left + 32] = texture[:32, :32]
        frames.append(contrast * (128 + 250 * frame))
    video = torch.from_numpy(np.stack(frames).clip(0, 255).round().astype(np.uint8))
    return torch.stack([video[:-1], video[1:]], dim=1)


def test_the_targets_of_a_shear_have_a_closed_form() -> None:
    flow = torch.zeros(1, 2, 32, 32)
    flow[:, 0] = 4 + 0.5 * torch.arange(32)[:, None]
    cells = flow_histograms(flow)
    # u points right (0), and grows downward (2) by 1 px per pooled pixel. v is constant.
    expected = torch.zeros(24)
    expected[0] = (1 - 0.5**0.5) * flow[0, 0, 8:16].sqrt().mean()
    expected[8 + 2] = 2 * (1 - 0.5**0.5)
    torch.testing.assert_close(cells[0, :, 1, 1], expected, atol=2e-3, rtol=0)


def test_flipping_the_cells_equals_flipping_the_flow() -> None:
    flow = torch.randn(2, 2, 32, 48, generator=torch.Generator().manual_seed(0))
    flipped = flow.flip(-1) * torch.tensor([-1, 1])[:, None, None]
    torch.testing.assert_close(mirror(flow_histograms(flow)), flow_histograms(flipped))


@pytest.mark.parametrize("contrast", [1.0, 0.08])
@pytest.mark.parametrize(("right", "down", "direction"), [(2, 0, 0), (1, 1, 1), (0, -3, 6), (-1, 0, 4)])
def test_the_encoder_finds_the_location_and_direction_of_motion(
    features: MotionFeatures, right: int, down: int, direction: int, contrast: float
) -> None:
    (hof,) = features.cells(moving_square(right, down, contrast)[8:9])[:, :8]
    inside = hof[:, 5:7, 7:9].mean(dim=(1, 2))
    assert inside.argmax() == direction
    # On this texture the encoder overestimates the exact value, by up to 90%.
    exact = (1 - 0.5**0.5) * np.hypot(right, down) ** 0.5
    assert 0.7 * exact < inside[direction] < 2.2 * exact
    assert hof[:, :, :3].mean() < 0.02 * inside[direction]


def test_features_follow_the_motion_and_not_the_texture(features: MotionFeatures) -> None:
    right = features(moving_square(2, 0))
    other_texture = features(moving_square(2, 0, contrast=0.2, seed=1))
    left = features(moving_square(-2, 0))
    down = features(moving_square(0, 2))

    def similarity(other: dict[str, torch.Tensor], name: str) -> float:
        return float(F.cosine_similarity(right[name], other[name], dim=0))

    assert similarity(other_texture, "plain") > similarity(left, "plain") + 0.1
    assert similarity(left, "mirrored") > similarity(down, "mirrored") + 0.1


def test_black_and_motionless_clips_have_finite_features(features: MotionFeatures) -> None:
    for pairs in (torch.zeros(16, 2, 96, 128, dtype=torch.uint8), moving_square(0, 0)):
        assert features(pairs)["mirrored"].isfinite().all()
    assert features.describe(torch.zeros(8, 24, 12, 16), mirrored=False)["plain"].isfinite().all()


def test_fisher_vectors_follow_their_definition(features: MotionFeatures) -> None:
    """Sánchez et al. 2013, equations 15, 17 and 18."""
    codebook = features.codebooks[2]
    cells = features.cells(moving_square(1, 2)[:8])
    blocks = codebook.blocks(cells)
    points = codebook.project(blocks).double().numpy()
    priors = codebook.priors.numpy()
    deviations = codebook.variances.sqrt().numpy()
    scores = (points[:, None] - codebook.means.numpy()) / deviations
    posteriors = softmax(np.log(priors) + (norm.logpdf(scores) - np.log(deviations)).sum(axis=2), axis=1)
    terms = np.concatenate([scores, (scores**2 - 1) / np.sqrt(2)], axis=2)
    gradients = np.einsum("n,nk,nkd->kd", blocks.weights, posteriors, terms) / np.sqrt(priors)[:, None]
    expected = (np.sign(gradients) * np.sqrt(np.abs(gradients))).ravel()
    np.testing.assert_allclose(codebook(cells), expected / np.linalg.norm(expected), atol=1e-3)


def test_the_shipped_weights_come_from_the_workflow_target(repository: Path) -> None:
    _, metadata = load_weights(WEIGHTS)
    configuration = load_plan(repository).configuration
    spec = metadata["specification"]
    assert spec["experiment"] in configuration.targets["motion_encoder"].experiments
    assert configuration.datasets[spec["dataset"]].is_synthetic
    assert spec["recipe"]["steps"] == configuration.recipes["motion_encoder"].steps
    assert metadata["provenance"]["parameters"]["dataset"] == spec["dataset"]
    assert WEIGHTS.stat().st_size < 1_000_000


def test_training_ends_by_fitting_mixtures_to_whitened_blocks(features: MotionFeatures) -> None:
    network = build(MotionEncoderOptions(), num_classes=1, in_channels=3)
    motion_features_of(network).encoder.load_state_dict(features.encoder.state_dict())

    for codebook in motion_features_of(TrainEncoder(network, codebook_clips=2).finished()).codebooks:
        second_moments = codebook.priors @ (codebook.means.square() + codebook.variances)
        np.testing.assert_allclose((codebook.priors @ codebook.means)[:-3], 0, atol=1e-3)
        np.testing.assert_allclose(second_moments[:-3], 1, atol=0.03)

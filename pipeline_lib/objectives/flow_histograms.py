"""Train the motion encoder to regress histograms of optical flow, then fit its codebooks. No labels are used.

The flow is computed from the clean video, while the encoder sees a darker and noisier copy.
"""

import math

import numpy as np
import torch
import torch.nn.functional as F
from sklearn.decomposition import PCA
from sklearn.mixture import GaussianMixture
from torch import Tensor, nn

from pipeline_lib.config.objectives import FlowHistograms
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.fisher import NUM_COMPONENTS, NUM_DIRECTIONS, PCA_DIM, Blocks, FisherVector, mirror
from pipeline_lib.models.motion_encoder import motion_features_of
from pipeline_lib.objectives.base import Forward, Outputs, TrainingObjective, TrainModule
from pipeline_lib.synthetic.dead_leaves import render_dead_leaves

BLOCKS_PER_CLIP = 150


def _squared_length(vectors: Tensor) -> Tensor:
    return vectors[:, :1].square() + vectors[:, 1:].square()


def direction_histograms(vectors: Tensor, floor: float) -> Tensor:
    """Pool vectors (N, 2, H, W) into soft histograms of directions (N, 8, H / 4, W / 4).

    A vector counts with the square root of its length if that is above ``floor``, and linearly below.
    """
    vectors = vectors * (_squared_length(vectors) + floor**2).sqrt().rsqrt()
    angles = torch.arange(NUM_DIRECTIONS, device=vectors.device)[:, None, None] * (2 * math.pi / NUM_DIRECTIONS)
    projections = angles.cos() * vectors[:, :1] + angles.sin() * vectors[:, 1:]
    # Only the directions within 45° of a vector get a share of it.
    votes = (projections - math.sqrt(0.5) * _squared_length(vectors).sqrt()).relu()
    return F.avg_pool2d(votes, 4)


def flow_histograms(flow: Tensor) -> Tensor:
    """Map flow (N, 2, H, W) in pixels to its HOF, MBHx and MBHy in cells of 8 px, (N, 24, H / 8, W / 8)."""
    flow = F.avg_pool2d(flow, 2)
    dy, dx = torch.gradient(flow, dim=(2, 3))
    histograms = [direction_histograms(flow, floor=0.1)]
    for component in range(2):
        gradient = torch.stack([dx[:, component], dy[:, component]], dim=1)
        histograms.append(2 * direction_histograms(gradient, floor=0.03))
    return torch.cat(histograms, dim=1)


def _degrade(clip_BCTHW: Tensor) -> Tensor:
    """Return a gray copy of clips with a random contrast, flicker and sensor noise."""
    gray = clip_BCTHW[:, 1:2].contiguous()
    darkness, noisiness = torch.rand(2, len(gray), 1, 1, 1, 1, device=gray.device)
    flicker = 0.5 * torch.randn_like(gray[..., :1, :1])
    noise = 1.5 / 127.5 * noisiness * (torch.randn_like(gray) + flicker)
    contrast = torch.exp(-2 * darkness.square())
    degraded: Tensor = contrast * gray + noise
    return degraded.expand_as(clip_BCTHW)


def fit_codebook(codebook: FisherVector, clips: list[Tensor]) -> None:
    """Fit a codebook's PCA and Gaussian mixture in place, to blocks drawn by their weight from the cells of clips."""
    generator = torch.Generator().manual_seed(0)
    histograms = []
    positions = []
    for cells in clips:
        blocks = codebook.blocks(cells)
        rows = torch.multinomial(blocks.weights + 1e-12, BLOCKS_PER_CLIP, replacement=True, generator=generator)
        histograms.append(blocks.histograms[rows])
        positions.append(blocks.positions[rows])
    sample = Blocks(torch.cat(histograms), torch.cat(positions), weights=torch.ones(len(clips) * BLOCKS_PER_CLIP))

    pca = PCA(PCA_DIM, svd_solver="covariance_eigh").fit(sample.histograms.double().numpy())
    codebook.center.copy_(torch.from_numpy(pca.mean_))
    codebook.projection.copy_(torch.from_numpy(pca.components_.T / np.sqrt(pca.explained_variance_)))
    mixture = GaussianMixture(
        NUM_COMPONENTS, covariance_type="diag", tol=0.02, reg_covar=0.02, init_params="random_from_data", random_state=0
    )
    mixture.fit(codebook.project(sample).double().numpy())
    codebook.priors.copy_(torch.from_numpy(mixture.weights_))
    codebook.means.copy_(torch.from_numpy(mixture.means_))
    codebook.variances.copy_(torch.from_numpy(mixture.covariances_))


class TrainEncoder(TrainModule):
    """Training wrapper that fits the codebooks once the encoder is final."""

    def __init__(self, network: VideoNetwork, codebook_clips: int) -> None:
        super().__init__(network)
        self.codebook_clips = codebook_clips

    def current_weights(self) -> None:
        """Return None, because the encoder has no codebooks before its training ends."""

    @torch.no_grad()
    def finished(self) -> nn.Module:
        """Fit the codebooks on new synthetic videos, because the training's clips have too few pairs for blocks."""
        features = motion_features_of(self.network.cpu().eval())
        clips = []
        for index in range(self.codebook_clips):
            video = render_dead_leaves(np.random.default_rng(index), 32, 96, camera_moves=index % 2 == 1)
            cells = features.cells(torch.from_numpy(video.reshape(16, 2, 96, 96)))
            clips.append(mirror(cells) if index % 4 < 2 else cells)
        for codebook in features.codebooks:
            assert isinstance(codebook, FisherVector)
            fit_codebook(codebook, clips)
        return self.network


class FlowHistogramsObjective(TrainingObjective):
    """The mean squared error of the square roots of the histograms."""

    settings: FlowHistograms

    def attach(self, network: VideoNetwork) -> TrainModule:
        """Remove the classifier, and wrap the network."""
        network.remove_classifier()
        return TrainEncoder(network, self.settings.codebook_clips)

    def losses(self, student: Forward, batch: Outputs, teacher: Forward | None = None) -> Outputs:  # noqa: ARG002
        """Return 100 · MSE as ``total``, and the MSE divided by the targets' variance as ``unexplained``.

        Args:
            student: The motion encoder.
            batch: Frame pairs ``rgb`` (B, 3, 2T, H, W) and their compressed ``flow`` (B, 2, T, H, W).
            teacher: Unused.
        """
        assert self.spec.motion_kind is not None
        with torch.autocast(batch["flow"].device.type, enabled=False):
            compressed = batch["flow"].transpose(1, 2).flatten(0, 1).contiguous()
            # This undoes `compress`, except that it damps flow below ε, which is mostly noise.
            flow = self.spec.motion_kind.bound * compressed * _squared_length(compressed).sqrt()
            targets = flow_histograms(flow).sqrt()

        roots = student(_degrade(batch["rgb"]), ("cells",))["cells"]
        error = F.mse_loss(roots.transpose(1, 2).flatten(0, 1).float(), targets)
        return {"total": 100 * error, "unexplained": error.detach() / targets.var().clamp(min=1e-6)}


build = FlowHistogramsObjective

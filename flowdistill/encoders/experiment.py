"""Use published weights or a trained experiment, such as a distilled student, as the backbone of ``fit``."""

from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from flowdistill.frames.views import NUM_PAIRS, View
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.models.base import LOGITS, VideoNetwork
from pipeline_lib.models.build import build_network, load_network
from pipeline_lib.models.initialize import initialize

# Image weights record no clips. All of them were trained on ImageNet at this size.
_IMAGE_SAMPLING = SamplingConfig(num_frames=8, crop=224)


def load_backbone(weights: Path) -> tuple[VideoNetwork, InferenceConfig]:
    """Load a frozen network and its config, whether or not its weights include a classifier."""
    config = InferenceConfig.from_metadata(read_metadata(weights), weights)
    if config.num_classes:
        return load_network(weights)

    network = build_network(config.model, 1, config.modality)
    initialize(network, weights)
    return network.eval().requires_grad_(False), config


class FrozenExperiment(nn.Module):
    """Computes frozen features with an experiment's RGB network, at the crop size that it was trained with.

    Args:
        weights: The experiment's weights file.
        max_frames: A limit on the frames of a view. It does not apply to a network that needs a fixed number.

    Attributes:
        view: The input that ``embed`` expects.
        outputs: The names of the features. ``global`` is the input of the removed classifier. ``middle`` is the average
            of the middle endpoint, which is less specific to the classes of the experiment.
    """

    def __init__(self, weights: Path, max_frames: int | None = None) -> None:
        super().__init__()
        self.network, config = load_backbone(weights)
        self.network.remove_classifier()
        sampling = config.sampling or _IMAGE_SAMPLING
        self._side = sampling.crop
        self._num_frames = sampling.num_frames
        if max_frames and self.network.input.num_frames is None:
            self._num_frames = min(self._num_frames, max_frames)

        takes_pairs = self.network.input.takes_pairs
        self.view = View("pairs") if takes_pairs else View("frames", num_frames=self._num_frames, side=self._side)
        layers = self.network.endpoints[:-1]
        self._endpoints = {"global": LOGITS}
        if len(layers) > 1:
            self._endpoints["middle"] = layers[(len(layers) - 1) // 2]
        self.outputs = tuple(self._endpoints)

    def _pair_clips(self, pairs: Tensor) -> Tensor:
        """Split grayscale pairs (B, 16, 2, H, W) into K interleaved clips per sample, (B · K, 3, T, side, side)."""
        # Sampling at twice the size and averaging reduces aliasing, with operators that ONNX reproduces exactly.
        frames = F.avg_pool2d(F.interpolate(pairs.flatten(0, 1), 2 * self._side, mode="bilinear"), 2)
        frames = frames.reshape(-1, NUM_PAIRS, 2, self._side, self._side)

        # Clip k takes pairs k, k + K, k + 2K and so on, so each clip spans the whole sample.
        num_clips = max(1, NUM_PAIRS // self._num_frames)
        clips = [frames[:, first::num_clips][:, : NUM_PAIRS // num_clips].flatten(1, 2) for first in range(num_clips)]
        return torch.stack(clips, dim=1).flatten(0, 1)[:, None].expand(-1, 3, -1, -1, -1)

    def embed(self, views: Tensor) -> dict[str, Tensor]:
        """Map a uint8 batch of ``view`` to float32 features (B, D) for each of ``outputs``."""
        features: dict[str, list[Tensor]] = {name: [] for name in self.outputs}
        # Running each sample alone keeps its rounding independent of the batch, and bounds the memory of 3D networks.
        for row in range(len(views)):
            pixels = views[row : row + 1].float() / 127.5 - 1
            clips = self._pair_clips(pixels) if self.view.kind == "pairs" else pixels.permute(0, 4, 1, 2, 3)
            activations = self.network.forward_features(clips, self._endpoints.values())
            for name, endpoint in self._endpoints.items():
                features[name].append(activations[endpoint].transpose(0, 1).flatten(1).mean(dim=1))
        return {name: torch.stack(rows) for name, rows in features.items()}

"""A linear classifier on Fisher vectors of the pretrained motion encoder, which is a member of the default student.

Only the classifier is trained, so it needs far fewer videos than a network that starts from random weights.
"""

from pathlib import Path

from torch import Tensor, nn

from pipeline_lib.config.model_options import MotionFisherOptions
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.batch_norm import freeze_bn_stats
from pipeline_lib.models.fisher import VECTOR_DIM
from pipeline_lib.models.motion_encoder import BLOCK_SHAPES, WEIGHTS, gray_pairs, load_motion_features
from pipeline_lib.utils.errors import UserError

DATA_FILES = ("motion_encoder.safetensors", "untrained_encoder.safetensors")
UNTRAINED_WEIGHTS = WEIGHTS.with_name("untrained_encoder.safetensors")
"""Random weights with their own BatchNorm statistics and codebooks, from ``benchmarks/encoders.py control``."""


class FisherStage(nn.Module):
    """Compute the Fisher vectors of clips with the frozen encoder and codebooks in a weights file."""

    def __init__(self, weights: Path) -> None:
        super().__init__()
        self.features = load_motion_features(weights)
        freeze_bn_stats(self.features)

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Map RGB frame pairs (B, 3, 2T, H, W) in [-1, 1] to features (B, 19584, 1, 1, 1)."""
        cells = self.features.cells(gray_pairs(clip_BCTHW))
        cells = cells.reshape(clip_BCTHW.shape[0], -1, *cells.shape[1:])
        return self.features.describe(cells, mirrored=False)["plain"][..., None, None, None]


def build(config: MotionFisherOptions, num_classes: int, in_channels: int) -> StagedNetwork:
    """Build the frozen encoder with a new classifier, and the endpoint ``features``.

    Args:
        config: Which encoder to load, the size of its clips, and the dropout.
        num_classes: Number of logits.
        in_channels: Must be 3.

    Raises:
        UserError: If the input is not RGB.
    """
    if in_channels != 3:
        raise UserError("motion_fisher estimates motion from RGB frames; set the modality to rgb")
    stage = FisherStage(WEIGHTS if config.pretrained else UNTRAINED_WEIGHTS)
    head = PooledHead(len(BLOCK_SHAPES) * VECTOR_DIM, num_classes, config.dropout or 0.0)
    clips = ClipInput(in_channels, config.num_frames, config.side, takes_pairs=True)
    return StagedNetwork({"features": stage}, head, clips, num_classes)

"""Estimate flow histograms with a small network and pool them into Fisher vectors (the ``motion`` encoder)."""

from typing import Any

from torch import Tensor

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.frames.views import View
from flowdistill.runs.spec import MOTION_WEIGHTS, EncoderOptions, HeadOptions
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.models.motion_encoder import load_motion_features


class MotionEncoder(FrozenEncoder):
    """Encodes frame pairs with ``MotionFeatures``."""

    is_saved_with_model = True

    def __init__(self, options: EncoderOptions) -> None:
        super().__init__(options)
        self.network = load_motion_features()
        self.views = [View("pairs"), View("pairs", zoom=True)]
        self.outputs = {
            "plain": HeadOptions(standardize=False),
            "mirrored": HeadOptions(standardize=False, familiarity=True),
        }

    @classmethod
    def identity(cls, options: EncoderOptions) -> dict[str, Any]:  # noqa: ARG003
        """Return the digest of the shipped weights."""
        return {"weights": artifact_digest(MOTION_WEIGHTS)}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map uint8 gray pairs (16, 2, 96, 128) to float32 Fisher vectors (19584,)."""
        return self.network.describe(self.network.cells(view))

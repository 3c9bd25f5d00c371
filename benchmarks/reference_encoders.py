"""Register the teacher of the shipped motion encoder, and two controls, as plug-in encoders of ``flowdistill fit``.

All of them map the same gray frame pairs to 24 channels per cell, and pool these into Fisher vectors with their own
codebooks. benchmarks/encoders.py fits the codebooks, and names their folder in the variable ``CODEBOOK_FOLDER``.
"""

import os
from functools import partial
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import Motion
from pipeline_lib.models.fisher import mirror
from pipeline_lib.models.motion_encoder import MotionFeatures
from pipeline_lib.motion.opencv import OpenCVFlow
from pipeline_lib.objectives.flow_histograms import direction_histograms, flow_histograms

NOISE_FLOOR = 0.05
"""Flow below this many pixels is damped, as in the targets that the shipped encoder was trained on."""


class FlowFeatures(MotionFeatures):
    """Compute the histograms of DIS flow, which the shipped encoder was trained to estimate."""

    def __init__(self, **parameters: int) -> None:
        super().__init__()
        self.encoder = nn.Identity()
        self.method = OpenCVFlow(Motion(method="dis", parameters=parameters), torch.device("cpu"))

    def cells(self, pairs: Tensor) -> Tensor:
        """Map uint8 pairs (N, 2, H, W) to their HOF, MBHx and MBHy, (N, 24, H / 8, W / 8)."""
        first_then_second = pairs.transpose(0, 1).flatten(0, 1)
        flow = self.method.motion(first_then_second.numpy(), frame_offset=len(pairs))
        # Subtracting the median removes the camera's translation.
        flow = flow - flow.flatten(2).median(dim=2).values[..., None, None]
        squared_length = flow.square().sum(dim=1, keepdim=True)
        return flow_histograms(flow * (squared_length / (squared_length + NOISE_FLOOR**2)).sqrt())


class DifferenceFeatures(MotionFeatures):
    """Compute gradient histograms of the frame difference, and of the image where it changes. Nothing is learned."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Identity()

    def cells(self, pairs: Tensor) -> Tensor:
        """Map uint8 pairs (N, 2, H, W) to three histograms of directions per cell, (N, 24, H / 8, W / 8)."""
        pairs = F.avg_pool2d(pairs.float(), 2) / 8
        change = pairs[:, 1] - pairs[:, 0]

        def gradients(images: Tensor) -> Tensor:
            dy, dx = torch.gradient(images, dim=(1, 2))
            return torch.stack([dx, dy], dim=1)

        brighter = gradients(change.relu())
        darker = gradients((-change).relu())
        moving_edges = change.abs().tanh()[:, None] * gradients(pairs.mean(dim=1))
        return torch.cat([direction_histograms(vectors, 0.1) for vectors in (brighter, darker, moving_edges)], dim=1)


FEATURES = {
    "flow": FlowFeatures,
    "flow_half": partial(FlowFeatures, finest_scale=1),
    "flow_half_unrefined": partial(FlowFeatures, finest_scale=1, refinement_iterations=0),
    "flow_quarter": partial(FlowFeatures, finest_scale=2),
    "differences": DifferenceFeatures,
    "untrained": MotionFeatures,
}


def mirrored_cells(features: MotionFeatures, pairs: Tensor, cells: Tensor) -> Tensor:
    """Return the cells of the flipped pairs. Only histograms of flow can be mirrored without computing them again."""
    return mirror(cells) if isinstance(features, FlowFeatures) else features.cells(pairs.flip(-1))


def weights_path(name: str) -> Path:
    return Path(os.environ["CODEBOOK_FOLDER"]) / f"{name}.pt"


class ReferenceEncoder(FrozenEncoder):
    """Encode clips with the views and the heads of the built-in encoder ``motion``."""

    name: str
    views = (View("pairs"), View("pairs", zoom=True))
    outputs = {"plain": HeadOptions(standardize=False), "mirrored": HeadOptions(standardize=False)}
    is_cpu_only = True

    def __init__(self, options: Any) -> None:
        super().__init__(options)
        self.features = FEATURES[self.name]()
        self.features.load_state_dict(torch.load(weights_path(self.name)))

    @classmethod
    def identity(cls, options: Any) -> dict[str, str]:  # noqa: ARG003
        """Return the digest of the codebooks."""
        return {"weights": file_digest(weights_path(cls.name))}

    def forward(self, view: Tensor) -> dict[str, Tensor]:
        """Map uint8 gray pairs (16, 2, 96, 128) to float32 Fisher vectors (19584,)."""
        cells = self.features.cells(view)
        plain = self.features.describe(cells, mirrored=False)["plain"]
        flipped = self.features.describe(mirrored_cells(self.features, view, cells), mirrored=False)["plain"]
        return {"plain": plain, "mirrored": plain + flipped}


for name in FEATURES:
    register_encoder(name)(type(name, (ReferenceEncoder,), {"name": name}))

"""Parameter counts and MACs of all models, compared with the published numbers."""

from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

import torch
from torch.utils.flop_counter import FlopCounterMode

from pipeline_lib.config import model_registry
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.base import LOGITS
from pipeline_lib.models.build import build_model

Counting = Literal["all", "weights"]


class Count(NamedTuple):
    """A model's number of parameters, and the GMACs of its convolutions, linear layers and attention for one clip."""

    parameters: int
    gmacs: float


@dataclass(frozen=True)
class ComplexityRow:
    """The arguments of ``count`` for a model, and what ``source`` reports for it."""

    name: str
    num_frames: int
    side: int
    options: dict[str, Any] = field(default_factory=dict)
    counting: Counting = "all"
    paper: dict[str, float] = field(default_factory=dict)
    """Published values, keyed by ``parameters_m`` (millions), ``parameters`` or ``gmacs``."""
    source: str = ""
    note: str = ""


_VISION = "torchvision"
_NOT_REPRODUCED = "no variant known to us gives the paper's figures exactly"
_RELEASED = "TF-slim's released network, which D3D used; the paper's is"
# R(2+1)D's parameters in millions. It reports one count for 8- and 16-frame clips; R2D's stem matches 8 frames.
_TABLE_2: dict[str, float] = {
    "r2d_18": 11.4,
    "f_r2d_18": 11.4,
    "r3d_18": 33.4,
    "mc2_18": 11.4,
    "mc3_18": 11.7,
    "mc4_18": 12.7,
    "mc5_18": 16.9,
    "rmc2_18": 33.3,
    "rmc3_18": 33.0,
    "rmc4_18": 32.0,
    "rmc5_18": 27.9,
    "r2plus1d_18": 33.3,
}
_I3D: dict[str, float] = {"parameters_m": 12.06, "gmacs": 107.89}
_S3D: dict[str, float] = {"parameters_m": 8.77, "gmacs": 66.38}
_S3DG: dict[str, float] = {"parameters_m": 11.56, "gmacs": 71.38}
_XIE = "S3D-G, Table 2"
_BRANCH_2 = "the paper counted a 1×1×1 second convolution in branch 2 and no normalization"
_FOOTNOTE_5 = f"before footnote 5; {_NOT_REPRODUCED}"
_COMPARED: tuple[ComplexityRow, ...] = (
    ComplexityRow("torchvision/s3d", 16, 224, paper={"parameters": 8_320_048, "gmacs": 17.979}, source=_VISION),
    ComplexityRow("torchvision/r3d_18", 16, 112, paper={"parameters": 33_371_472, "gmacs": 40.697}, source=_VISION),
    ComplexityRow("torchvision/mc3_18", 16, 112, paper={"parameters": 11_695_440, "gmacs": 43.343}, source=_VISION),
    ComplexityRow(
        "torchvision/r2plus1d_18", 16, 112, paper={"parameters": 31_505_325, "gmacs": 40.519}, source=_VISION
    ),
    ComplexityRow("torchvision/mvit_v2_s", 16, 224, paper={"parameters": 34_537_744, "gmacs": 64.224}, source=_VISION),
    ComplexityRow("torchvision/swin3d_t", 16, 224, paper={"parameters": 28_158_070, "gmacs": 43.882}, source=_VISION),
    ComplexityRow("i3d", 64, 224, {"branch_2_kernel": 1}, counting="weights", paper=_I3D, source=_XIE, note=_BRANCH_2),
    ComplexityRow(
        "i3d", 64, 224, paper=_I3D, source=_XIE, note="the network as DeepMind published it, which is trained here"
    ),
    ComplexityRow("i2d", 64, 224),
    ComplexityRow("s3d_paper", 64, 224, paper=_S3D, source=_XIE, note=_NOT_REPRODUCED),
    ComplexityRow("s3d_paper", 64, 224, {"temporal_branches": 2}, paper=_S3D, source=_XIE, note=_FOOTNOTE_5),
    ComplexityRow("s3d_slim", 64, 224, paper=_S3D, source=_XIE, note=f"{_RELEASED} s3d_paper; {_NOT_REPRODUCED}"),
    ComplexityRow("s3dg_paper", 64, 224, paper=_S3DG, source=_XIE, note=_NOT_REPRODUCED),
    ComplexityRow("s3dg_slim", 64, 224, paper=_S3DG, source=_XIE, note=f"{_RELEASED} s3dg_paper; {_NOT_REPRODUCED}"),
    ComplexityRow("nl_s3dg", 64, 224),
    ComplexityRow("fast_s3d", 64, 224, paper={"gmacs": 43.47}, source="S3D-G, section 4.4", note=_NOT_REPRODUCED),
)


def rows() -> list[ComplexityRow]:
    """Return the rows with published numbers, then all other models at their family's usual input size."""
    table = list(_COMPARED)
    for name, millions in _TABLE_2.items():
        paper = {"parameters_m": millions}
        note = "the nearest count known to us, 0.05 M below" if name == "mc5_18" else ""
        table.append(ComplexityRow(name, 8, 112, counting="weights", paper=paper, source="R(2+1)D, Table 2", note=note))
    listed = {row.name for row in table}
    for name, entry in model_registry.NETWORKS.items():
        # The size of `hub` depends on a download.
        if name not in listed and entry.module != model_registry.BACKBONE:
            options = entry.options_model.model_validate(entry.options)
            input_sizes = {
                model_registry.INCEPTION: (64, 224),
                model_registry.RESNET: (16, 112),
                model_registry.MOTION_NET: (16, 48),
            }
            input_sizes[model_registry.MOTION_ENCODER] = (32, 96)
            num_frames, side = input_sizes.get(entry.module, (16 if "motion" in name else 8, 224))
            if options.clip_frames:
                num_frames = options.clip_frames * (1 + options.takes_pairs)
            table.append(ComplexityRow(name, num_frames, options.clip_side or side))
    return table


def count(
    name: str,
    num_frames: int,
    side: int,
    *,
    num_classes: int = 400,
    in_channels: int = 3,
    counting: Counting = "all",
    options: dict[str, Any] | None = None,
    endpoint: str = LOGITS,
) -> Count:
    """Count a model's parameters and MACs per clip with torch's FLOP counter on the meta device.

    Args:
        name: A registered model.
        num_frames: The clip length.
        side: The height and width of the input, in pixels.
        num_classes: The width of the classifier.
        in_channels: 3 for RGB, or 2 for flow.
        counting: ``"weights"`` excludes biases and normalization parameters, as the papers do.
        options: Overrides of the registered options.
        endpoint: The last layer whose MACs count.
    """
    with torch.device("meta"), torch.no_grad():
        network = build_model(ModelConfig(name=name, options=options or {}), num_classes, in_channels)
        clip = torch.empty(1, in_channels, num_frames, side, side)
        with FlopCounterMode(display=False) as counter:
            network.eval().forward_features(clip, [endpoint])

    min_ndim = 2 if counting == "weights" else 0
    parameters = sum(p.numel() for p in network.parameters() if p.dim() >= min_ndim)
    # FlopCounterMode counts one MAC as two FLOPs.
    return Count(parameters, counter.get_total_flops() / 2e9)


def describe(row: ComplexityRow) -> dict[str, Any]:
    """Measure a row's model and return its counts, the published values and their differences as a dict."""
    counts = count(row.name, row.num_frames, row.side, counting=row.counting, options=row.options)
    measured = {"parameters": counts.parameters, "parameters_m": counts.parameters / 1e6, "gmacs": counts.gmacs}
    return {
        "name": row.name,
        "options": row.options,
        "input": f"3×{row.num_frames}×{row.side}×{row.side}",
        "parameters": counts.parameters,
        "gmacs": round(counts.gmacs, 3),
        "counting": row.counting,
        "paper": row.paper,
        "difference": {key: round(measured[key] - value, 4) for key, value in row.paper.items()},
        "source": row.source,
        "note": row.note,
    }

"""Per-clip sums of end-point errors, stored instead of the flow fields.

Sums run over the positions of the decoder's grid, in pixels of the stored frames. The reference is the precomputed flow
(TV-L1 in D3D, its "pseudo ground truth"), average-pooled to that grid.
"""

import torch
import torch.nn.functional as F
from torch import Tensor

from pipeline_lib.tasks.flow_probe.decoders import polar_to_flow, squared_error
from pipeline_lib.tasks.flow_probe.scores import Sums

MOVING = 0.5
"""Reference flow magnitude above which a position counts as moving, in pixels of the stored frames."""


def _length(flow_B2THW: Tensor) -> Tensor:
    return flow_B2THW.square().sum(dim=1).sqrt()


def error_sums(polar_B3THW: Tensor, reference_B2THW: Tensor, scale_B2: Tensor, true_B2THW: Tensor | None) -> Tensor:
    """Compute the error sums of each clip.

    Args:
        polar_B3THW: predicted (magnitude, sin θ, cos θ) on the decoder's grid, in clip pixels.
        reference_B2THW: (u, v) on the clip's grid, in clip pixels.
        scale_B2: clip pixels per stored-frame pixel, along x and y.
        true_B2THW: ground-truth (u, v) on the clip's grid, in pixels of the stored frames. NaN where unknown.

    Returns:
        float64 (B, num_sums), in the order of ``Sums``.
    """
    _, _, num_frames, height, width = polar_B3THW.shape
    grid = (num_frames, height, width)
    predicted, reference = polar_B3THW.double(), F.adaptive_avg_pool3d(reference_B2THW, grid).double()
    scale = scale_B2.double().view(-1, 2, 1, 1, 1)
    magnitude, sine, cosine = predicted.unbind(1)
    raw = torch.stack([magnitude * cosine, magnitude * sine], 1) / scale
    unit = polar_to_flow(predicted) / scale
    flow = reference / scale
    errors = {
        "raw": _length(raw - flow),
        "unit": _length(unit - flow),
        "zeros": _length(flow),
        "mean": _length(flow - flow.mean(dim=(2, 3, 4), keepdim=True)),
    }
    ones, is_moving = torch.ones_like(magnitude), (errors["zeros"] > MOVING).double()
    terms = {"positions": ones, "loss": squared_error(predicted, reference).mean(dim=1), **errors, "moving": is_moving}
    terms |= {f"moving_{name}": errors[name] * is_moving for name in ("raw", "unit", "zeros")}
    estimates = {"raw": raw, "unit": unit, "zeros": torch.zeros_like(flow), "reference": flow}
    if true_B2THW is None:
        terms |= {f"true_{name}": torch.zeros_like(ones) for name in ("positions", *estimates)}
    else:
        true = F.adaptive_avg_pool3d(true_B2THW, grid).double()
        valid = true.isfinite().all(dim=1)
        terms["true_positions"] = valid.double()
        terms |= {
            f"true_{name}": torch.where(valid, _length(estimate - true), 0.0) for name, estimate in estimates.items()
        }
    return torch.stack([terms[name].sum(dim=(1, 2, 3)) for name in Sums._fields], dim=1)

"""Export a trained model to ONNX, and write its model card.

TensorFlow 'SAME' padding and the pooling window of the Inception head branch on the input shape, and tracing would bake
in one branch. ``traceable`` swaps in equivalent branch-free implementations.
"""

import copy
import io
import logging
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import redirect_stdout
from pathlib import Path
from types import MethodType
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.inception3d import InceptionHead
from pipeline_lib.models.layers import PaddedConv3d, PaddedMaxPool3d
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json
from pipeline_lib.utils.text import templates

EXCLUDE_FROM_FINGERPRINT = True

HEAD_WINDOW = 7
"""Spatial size of the Inception head's pooling window."""


def same_pads(sizes: Sequence[Any], kernel: Sequence[int], stride: Sequence[int]) -> list[Any]:
    """Compute ``same_padding`` for all axes with traceable ops, in ``F.pad`` order (last axis first)."""
    pads: list[Any] = []
    for size, window, step in zip(sizes, kernel, stride, strict=True):
        total = ((size + step - 1) // step - 1) * step + window - size
        # max(total, 0)
        total = (total + abs(total)) // 2
        pads = [total // 2, total - total // 2, *pads]
    return pads


def _convolution(layer: PaddedConv3d, input: Tensor) -> Tensor:
    if not layer._explicit:
        return nn.Conv3d.forward(layer, input)
    padded = F.pad(input, same_pads(input.shape[2:], layer.kernel_size, layer.stride))
    return F.conv3d(padded, layer.weight, layer.bias, layer.stride)


def _pooling(layer: PaddedMaxPool3d, x_BCTHW: Tensor) -> Tensor:
    if layer.padding != "same":
        return PaddedMaxPool3d.forward(layer, x_BCTHW)
    padded = F.pad(x_BCTHW, same_pads(x_BCTHW.shape[2:], layer.kernel, layer.stride), value=-torch.inf)
    return F.max_pool3d(padded, layer.kernel, layer.stride)


def window_weights(size: Any, window: int) -> Tensor:
    """Return per-position weights equivalent to stride-1 average pooling followed by a global mean.

    The result is float32 of shape (size,) and sums to 1. The window is clamped to ``size``.
    """
    length = torch.as_tensor(size)
    # During tracing the length is a tensor.
    position = torch.arange(length)  # type: ignore[call-overload]
    width = torch.clamp(length, max=window)
    num_windows = length - width + 1
    coverage = torch.minimum(torch.minimum(position + 1, length - position), torch.minimum(width, num_windows))
    return coverage.float() / (width * num_windows).float()


def _head(layer: InceptionHead, x_BCTHW: Tensor) -> Tensor:
    # The classifier is linear, so it commutes with the averaging.
    t, h, w = x_BCTHW.shape[2:]
    weights = window_weights(t, layer.temporal_kernel)[:, None, None]
    weights = weights * window_weights(h, HEAD_WINDOW)[:, None] * window_weights(w, HEAD_WINDOW)
    return F.linear((x_BCTHW * weights).sum((2, 3, 4)), layer.conv.weight.flatten(1), layer.conv.bias)


_FORWARDS: dict[type[nn.Module], Callable[..., Tensor]] = {
    PaddedConv3d: _convolution,
    PaddedMaxPool3d: _pooling,
    InceptionHead: _head,
}


def traceable(network: nn.Module) -> nn.Module:
    """Return a copy of a model in eval mode without shape-dependent control flow."""
    network = copy.deepcopy(network)
    for module in network.modules():
        if type(module) in _FORWARDS:
            module.forward = MethodType(_FORWARDS[type(module)], module)
        if isinstance(module, VideoNetwork):
            # Skip the input shape check, which cannot be traced.
            module._prepare = MethodType(_prepared, module)  # type: ignore[method-assign]
    return network


def _prepared(network: VideoNetwork, clip_BCTHW: Tensor) -> Tensor:
    if network._rescales:
        return clip_BCTHW * network.input_scale.view(-1, 1, 1, 1) + network.input_shift.view(-1, 1, 1, 1)
    return clip_BCTHW


DATA_FILES = ("model_card.md.j2",)

TOLERANCE = 1e-3
"""Largest accepted difference between torch's and onnxruntime's float32 logits, relative to the largest logit."""
_AXES = {0: "batch", 2: "frames", 3: "height", 4: "width"}


def export_onnx(model: Any, num_frames: int, crop: int, path: Path) -> tuple[float, dict[str, str]]:
    """Write ONNX with as many dynamic axes as the model allows, verified against torch at three input shapes.

    Returns:
        The largest relative error, and the axes that are static, each with the reason.
    """
    try:
        import onnxruntime  # noqa: F401
        import onnxscript  # noqa: F401
    except ImportError as missing:
        raise UserError(f"{missing}. Run `pip install 'flowdistill[export]'`, or pass --no-onnx.") from missing

    static: dict[str, str] = {}
    if model.input.num_frames is not None:
        static["frames"] = f"the model takes clips of exactly {model.input.num_frames} frames"
    if model.input.side is not None:
        static["height and width"] = f"the model takes clips of exactly {model.input.side} × {model.input.side} px"
    time = () if "frames" in static else (2,)
    space = () if "height and width" in static else (3, 4)
    problem = ""
    with atomic_path(path) as temporary:
        for axes in dict.fromkeys([(0, *time, *space), (0, *time), (0, *space), (0,)]):
            previous_problem = problem
            error, problem = _try_export(model, num_frames, crop, axes, temporary)
            if problem:
                continue
            if time and 2 not in axes:
                static["frames"] = f"with other lengths {previous_problem}"
            if space and 3 not in axes:
                static["height and width"] = f"with other sizes {previous_problem}"
            return error, static
        raise UserError(f"Cannot write {path}: {problem}")


def _try_export(model: Any, num_frames: int, crop: int, axes: tuple[int, ...], path: Path) -> tuple[float, str]:
    """Export with these dynamic axes. Return the largest relative error, and the problem if there is one."""
    import onnxruntime

    # Vary every dynamic axis, including odd lengths and sizes that no stride divides.
    base = (2, model.input.channels, num_frames, crop, crop)
    longer = (1, base[1], num_frames + 3, crop + 17, crop + 8)
    other = (3, base[1], num_frames // 2 + 1 if num_frames >= 16 else 2 * num_frames, crop, crop + 25)
    shapes = [base, *(tuple(shape[i] if i in axes else base[i] for i in range(5)) for shape in (longer, other))]
    generator = torch.Generator().manual_seed(0)
    clips = [torch.rand(*shape, generator=generator) * 2 - 1 for shape in shapes]
    common: dict[str, Any] = {"args": (clips[0],), "f": str(path), "input_names": ["clip"], "output_names": ["logits"]}
    try:
        with torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            expected = [model(clip) for clip in clips]
            if axes == (0,):
                # The dynamo exporter specializes on shape-dependent control flow, which is fine for a fixed clip shape.
                axis = {"clip_BCTHW": {0: torch.export.Dim("batch")}}
                torch.onnx.export(model, **common, dynamic_shapes=axis, external_data=False, dynamo=True, verbose=False)
            else:
                dynamic = {"clip": {axis: _AXES[axis] for axis in axes}, "logits": {0: "batch"}}
                # On failure the exporter prints the whole graph.
                logging.getLogger("torch.onnx").setLevel(logging.CRITICAL)
                with redirect_stdout(io.StringIO()):
                    torch.onnx.export(traceable(model), **common, dynamic_axes=dynamic, dynamo=False, opset_version=17)
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 4
        session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
        actual = [torch.from_numpy(session.run(["logits"], {"clip": clip.numpy()})[0]) for clip in clips]
    # The exporter and the runtime raise many types of errors for unsupported operations.
    except Exception as failure:
        first_line = str(failure).strip().partition("\n")[0]
        detail = f": {first_line:.200}" if axes == (0,) else ""
        return 0.0, f"the ONNX export fails ({type(failure).__name__}{detail})"
    pairs = zip(actual, expected, strict=True)
    error = max(float((logits - target).abs().max() / target.abs().max().clamp_min(1e-6)) for logits, target in pairs)
    return error, "" if error < TOLERANCE else f"onnxruntime's logits have a relative error of {error:.1e}"


def model_card(
    layout: Layout,
    run: tuple[str, int, int],
    config: InferenceConfig,
    metadata: Mapping[str, Any],
    static_axes: Mapping[str, str] | None,
) -> str:
    """Render a run's model card as Markdown.

    Args:
        layout: The output root, whose evaluations of the run are listed.
        run: Experiment, split and seed.
        config: The inference config of the weights.
        metadata: The metadata of the weights. Its training spec may come from another version and lack any key.
        static_axes: The result of ``export_onnx``, or None without ONNX.
    """
    modalities = streams(config.modality)
    inputs = metadata["provenance"].get("beside") or {}
    template = templates(__package__, DATA_FILES).get_template(DATA_FILES[0])
    return template.render(
        run=run,
        config=config,
        spec=metadata.get("specification", {}),
        provenance=metadata["provenance"],
        manifest=next((digest for name, digest in inputs.items() if name.startswith("manifests/")), None),
        sampling=metadata["config"]["sampling"],
        modalities=modalities,
        num_channels=sum(CHANNELS[modality] for modality in modalities),
        static_axes=static_axes,
        evaluations={path.parent.name: parse_json(path.read_text("utf-8")) for path in layout.evaluated(*run)},
    )

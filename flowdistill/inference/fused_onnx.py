"""Build the ONNX graph of a model from ``fit`` by joining the graphs of its encoders and heads.

Tracing a backbone takes minutes, and a refit does not change it. Each encoder's graph is therefore cached.
"""

import io
import json
import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import numpy as np
import onnx
import torch
from onnx import compose, helper
from torch import Tensor, nn

from flowdistill.encoders.base import FrozenEncoder
from flowdistill.encoders.fitted_model import FusedHeads, FusedModel
from flowdistill.encoders.rows import Arrays, write_arrays
from flowdistill.frames.views import View, resize
from flowdistill.inference.adapters import ViewAdapter
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import corruption_named, digest

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True

_OPSET = 20
_CACHE_HINT = "delete it and repeat the command"


class _StoredOutputs(nn.Module):
    """Returns the outputs of an encoder as a tuple, rounded as ``fit`` stores them."""

    def __init__(self, encoder: FrozenEncoder) -> None:
        super().__init__()
        self.encoder = encoder

    def forward(self, view: Tensor) -> tuple[Tensor, ...]:
        outputs = self.encoder(view)
        return tuple(outputs[name].half().float() for name in self.encoder.outputs)


class Example(NamedTuple):
    """An example input and its features, which are used to trace and verify a model."""

    specs: dict[str, View]
    views: Arrays
    features: Arrays


def make_example(adapter: ViewAdapter, cache: Path | None) -> Example:
    """Encode a synthetic video with torch. If the result is already in ``cache``, the backbone is not loaded."""
    model = adapter.model
    encoder_of = {feature.view: feature.encoder for feature in model.heads.inputs.values()}
    example = Example({}, {}, {})
    for name in model.config.views:
        key = model.config.encoders[encoder_of[name]].key
        path = cache / f"{name}-{key[:16]}.npz" if cache else None
        if path and path.is_file():
            with corruption_named(path, _CACHE_HINT), np.load(path) as file:
                arrays = dict(file)
        else:
            view = {name: adapter.views(_drifting_texture(), fps=25)[name]}
            arrays = view | model.encoders.encode_clips([view])[0]
            arrays["view spec"] = np.array(json.dumps(model.views[name]))
            if path:
                write_arrays(path, arrays)

        example.specs[name] = View(*json.loads(arrays.pop("view spec").item()))
        example.views[name] = arrays.pop(name)
        example.features.update(arrays)
    return example


def _drifting_texture() -> list[np.ndarray]:
    """Return uint8 frames (192, 256, 3) of a moving texture. Static frames would not exercise the motion encoder."""
    texture = resize(np.random.default_rng(0).integers(0, 256, (24, 32, 3), dtype=np.uint8), 192, 256)
    return [np.roll(texture, step, axis=(0, 1)) for step in range(32)]


@contextmanager
def _explicit_biases(encoder: nn.Module) -> Iterator[None]:
    """Give 3D convolutions without a bias a zero bias, because the exporter would add one of the wrong shape."""
    layers = [layer for layer in encoder.modules() if isinstance(layer, nn.Conv3d) and layer.bias is None]
    try:
        for layer in layers:
            layer.bias = nn.Parameter(torch.zeros(layer.out_channels), requires_grad=False)
        yield
    finally:
        for layer in layers:
            layer.bias = None


def _trace_encoder(model: FusedModel, name: str, view: np.ndarray, cache: Path | None) -> onnx.ModelProto:
    """Trace an encoder on a view of this shape, or read an earlier trace from the folder ``cache``."""
    key = digest([model.config.encoders[name].key, view.shape, torch.__version__])
    path = cache / f"{name}-{key[:16]}.onnx" if cache else None
    if path and path.is_file():
        with corruption_named(path, _CACHE_HINT):
            return onnx.load(path)

    logger.info(f"Tracing the encoder {name}.")
    encoder = _StoredOutputs(model.encoders.modules[name]).eval()
    # Optimizing would dominate the export time, and ONNX Runtime optimizes the graph on loading anyway.
    with _explicit_biases(encoder):
        program = torch.onnx.export(
            encoder, (torch.from_numpy(view),), opset_version=_OPSET, optimize=False, verbose=False
        )
    assert program is not None
    traced: onnx.ModelProto = program.model_proto
    if path:
        write_bytes(path, traced.SerializeToString())
    return traced


def _trace_heads(heads: FusedHeads, features: Mapping[str, np.ndarray]) -> onnx.ModelProto:
    """Trace the heads with the TorchScript exporter, which starts several seconds faster."""
    inputs = tuple(torch.from_numpy(features[name]).float() for name in heads.inputs)
    buffer = io.BytesIO()
    torch.onnx.export(heads, inputs, buffer, opset_version=_OPSET, dynamo=False)  # type: ignore[arg-type]
    return onnx.load_from_string(buffer.getvalue())


def _move_weights(source: onnx.GraphProto, target: onnx.GraphProto, prefix: str) -> list[str]:
    """Move the initializers of ``source`` to ``target``, and return their new, prefixed names.

    Each initializer is replaced by an additional input of ``source``.
    """
    names = []
    for tensor in source.initializer:
        source.input.append(helper.make_tensor_value_info(tensor.name, tensor.data_type, tensor.dims))
        tensor.name = prefix + tensor.name
        target.initializer.append(tensor)
        names.append(tensor.name)
    source.ClearField("initializer")
    return names


def _call(
    graph: onnx.GraphProto, callee: onnx.GraphProto, prefix: str, inputs: Sequence[str], outputs: Sequence[str]
) -> None:
    """Append a copy of the nodes of ``callee`` to a graph, connected to the named inputs and outputs."""
    renamed = compose.add_prefix_graph(callee, prefix)
    for name, value in zip(inputs, renamed.input, strict=True):
        graph.node.append(helper.make_node("Identity", [name], [value.name]))
    graph.node.extend(renamed.node)
    for name, value in zip(outputs, renamed.output, strict=True):
        graph.node.append(helper.make_node("Identity", [value.name], [name]))


def build_graph(model: FusedModel, example: Example, cache: Path | None) -> onnx.ModelProto:
    """Build the graph from a sample's views to the outputs of the heads.

    Args:
        model: The model, on the CPU.
        example: The result of ``make_example``.
        cache: The folder in which traced encoders are cached.
    """
    graph = helper.make_graph([], "model", [], [])
    encoder_of = {feature.view: feature.encoder for feature in model.heads.inputs.values()}
    traced = {}
    for name, view in example.views.items():
        encoder = encoder_of[name]
        # Views with the same encoder and shape share one traced graph and one copy of the weights.
        key = (encoder, view.shape)
        if key not in traced:
            callee = _trace_encoder(model, encoder, view, cache).graph
            traced[key] = callee, _move_weights(callee, graph, f"weights/{name}/")

        callee, weights = traced[key]
        outputs = [output for output in example.features if output.startswith(f"{name}.")]
        graph.input.append(helper.make_value_info(name, callee.input[0].type))
        _call(graph, callee, f"encoders/{name}/", [name, *weights], outputs)

    heads = _trace_heads(model.heads, example.features).graph
    weights = _move_weights(heads, graph, "head_weights/")
    _call(graph, heads, "heads/", [*model.heads.inputs, *weights], model.heads.outputs)
    for name, value in zip(model.heads.outputs, heads.output, strict=True):
        graph.output.append(helper.make_value_info(name, value.type))
    return helper.make_model(graph, ir_version=10, opset_imports=[helper.make_opsetid("", _OPSET)])

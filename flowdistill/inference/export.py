"""Export a model for use without this package, together with a model card.

Every format is verified against the loaded model before any file of an earlier export is replaced.

TensorFlow 'SAME' padding and the pooling window of the Inception head branch on the input shape, and tracing would bake
in one branch. ``traceable`` swaps in equivalent branch-free implementations.
"""

import copy
import io
import json
import logging
import os
import shutil
import tempfile
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, redirect_stdout
from dataclasses import replace
from pathlib import Path
from types import MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from jinja2 import Template
from torch import Tensor, nn

from flowdistill.frames import views
from flowdistill.inference import averaging, limits, prediction, requirements
from flowdistill.inference.adapters import Adapter, ClipAdapter, ViewAdapter
from flowdistill.inference.native import LIBRARIES, NativeExport, export_native, run_script
from flowdistill.runs.layout import ENSEMBLE_FILE
from pipeline_lib.artifacts.atomic import publish, unshare, write_bytes
from pipeline_lib.artifacts.evaluations import was_computed_from
from pipeline_lib.artifacts.layout import METRICS, Layout
from pipeline_lib.artifacts.provenance import code_label
from pipeline_lib.config.inference import SAMPLING_KEYS, EnsembleConfig
from pipeline_lib.config.registry import streams
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES
from pipeline_lib.loading import jpeg, sampling
from pipeline_lib.models.inception3d import InceptionHead
from pipeline_lib.models.layers import PaddedConv3d, PaddedMaxPool3d
from pipeline_lib.utils import errors
from pipeline_lib.utils.caches import can_be_written
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import stored_path
from pipeline_lib.utils.safe_load import parse_json
from pipeline_lib.utils.text import load_template
from pipeline_lib.video import corruption, frame_filters, in_memory, scan, single_pass, timing

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True
DATA_FILES = (
    "model_card.md.j2",
    "ensemble_card.md.j2",
    "script_usage.md.j2",
    "input_ranges.md.j2",
    "runtimes.md.j2",
    "metrics_and_classes.md.j2",
)

MEMBERS_FOLDER = "members"

TOLERANCE = 1e-3
"""Largest accepted difference between torch's and onnxruntime's float32 outputs, relative to the largest output."""
INT8_TOLERANCE = 0.1
"""The tolerance for int8 models, in which a tiny difference can move an activation to the next quantization level."""

_AXES = {0: "batch", 2: "frames", 3: "height", 4: "width"}
SHARED_MODULES = (corruption, frame_filters, requirements, scan, timing, views)
"""The modules that the preprocessing of every export includes."""
_FILES = ("README.md", "model.safetensors", "model.pt2", "model.onnx", *(f"{name}_model" for name in LIBRARIES))
# Users may have added files with these names to an export, so they belong to it only if its model card names them.
_NAMED_FILES = ("predict.py", "preprocessing", MEMBERS_FOLDER, ENSEMBLE_FILE)
_SCRIPT_MODULES = (averaging, errors, in_memory, jpeg, limits, prediction, sampling, single_pass, *SHARED_MODULES)
_FOOTER = b"\n<!-- Written by `flowdistill export`. Remove this line to keep it from replacing the file. -->\n"


HEAD_WINDOW = 7
"""Spatial size of the Inception head's pooling window."""


def same_pads(sizes: Sequence[Any], kernel: Sequence[int], stride: Sequence[int]) -> list[Any]:
    """Compute ``same_padding`` for all axes with traceable ops, in ``F.pad`` order (last axis first).

    Args:
        sizes: The input's (T, H, W), which are tensors during tracing.
        kernel: The kernel size of each axis.
        stride: The stride of each axis.
    """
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
    return network


class LoadedWeights(NamedTuple):
    """A weights file as it was when a model was loaded. The file itself may since have been replaced by a refit."""

    path: Path
    content: bytes
    metadata: dict[str, Any]

    def evaluations(self) -> list[Path]:
        """List the folders with evaluations of these very weights, if the file is still in its output root."""
        layout = Layout.above(self.path)
        spec = self.metadata.get("specification", {})
        if layout is None or "experiment" not in spec:
            return []
        content = self.metadata.get("provenance", {}).get("content")
        metrics = layout.evaluated(spec["experiment"], spec.get("split", 1), spec.get("seed", 0))
        return [path.parent for path in metrics if was_computed_from(path.parent, content)]


def export_model(
    members: Sequence[tuple[Adapter, LoadedWeights]],
    ensemble: EnsembleConfig | None,
    folder: Path,
    onnx: bool,
    pytorch: bool | None,
    write_model: Callable[[Adapter, LoadedWeights, Path, bool, bool], object],
) -> list[str]:
    """Write a model and its model card into a folder, and return the names of the files and subfolders written.

    Args:
        members: The model, or each member of an ensemble, on the CPU and with the weights that it was loaded from.
        ensemble: How the members are combined, or None for a single model.
        folder: A new folder, or an earlier export to replace.
        onnx: Whether to write ``model.onnx`` and the preprocessing code.
        pytorch: Whether to write ``model.pt2`` and the native format. If None, they are written for every model that
            does not come from ``fit``.
        write_model: Writes a single model, given its adapter, its weights, an empty folder, ``onnx`` and ``pytorch``.

    Raises:
        UserError: If unrelated files would be replaced, or if a format does not reproduce the model's outputs.
    """
    adapter, weights = members[0]
    _check_replaceable(folder, _FILES)
    if pytorch is None:
        pytorch = isinstance(adapter, ClipAdapter)
    elif pytorch:
        adapter.clip_network("The PyTorch export")

    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".export-", dir=folder) as temporary:
        staging = Path(temporary)
        if ensemble is None:
            write_model(adapter, weights, staging, onnx, pytorch)
        else:
            _write_ensemble(members, ensemble, staging, onnx, pytorch)
        names = _replace_export(staging, folder)

    if isinstance(adapter, ViewAdapter) and adapter.layout and can_be_written(adapter.layout.root):
        unshare(adapter.layout.export_log())
        with adapter.layout.export_log().open("ab") as log:
            log.write(os.fsencode(stored_path(folder, adapter.layout.run)) + b"\n")
    return names


def _exported_names(folder: Path) -> list[str]:
    """List the names that may belong to an earlier export in a folder."""
    path = folder / "README.md"
    card = path.read_bytes() if path.is_file() else b""
    if _FOOTER.strip() not in card:
        return []
    return [*_FILES, *(name for name in _NAMED_FILES if f"`{name}`".encode() in card)]


def _check_replaceable(folder: Path, names: Iterable[str]) -> None:
    """Raise ``UserError`` if any of these files exists, but does not belong to an earlier export."""
    exported = _exported_names(folder)
    unrelated = [name for name in names if name not in exported and (folder / name).exists()]
    if unrelated:
        raise UserError(f"Exporting to {folder} would overwrite {', '.join(unrelated)}. Choose a different folder.")


def _copy_source(source: Path, destination: Path, modules: Iterable[ModuleType]) -> None:
    """Copy a Python file, and redirect its imports of ``modules`` to their copies in ``preprocessing``."""
    code = source.read_text("utf-8")
    for module in modules:
        name = module.__name__.rpartition(".")[2]
        code = code.replace(f"from {module.__name__} import", f"from preprocessing.{name} import")
    write_bytes(destination, code.encode())


def write_preprocessing(folder: Path, modules: Sequence[ModuleType]) -> None:
    """Copy modules into the package ``preprocessing`` of an export."""
    for module in modules:
        source = Path(str(module.__file__))
        _copy_source(source, folder / "preprocessing" / source.name, modules)
    write_bytes(folder / "preprocessing" / "__init__.py", b"")


def _write_script(folder: Path) -> None:
    """Write ``predict.py``, which prepares videos with copies of the modules that the evaluation runs."""
    _copy_source(Path(__file__).with_name("standalone.py"), folder / "predict.py", _SCRIPT_MODULES)
    write_preprocessing(folder, _SCRIPT_MODULES)


def _supports_script(adapter: ClipAdapter, static_axes: Mapping[str, str]) -> bool:
    """Return whether ``predict.py`` can run a network, and warn about a classifier that it cannot run."""
    if adapter.config.task != "classification":
        return False
    if adapter.config.modality != "rgb":
        reason = "needs optical flow"
    elif adapter.protocol().num_clips == "all_frames" and "frames" in static_axes:
        reason = "takes whole videos, but its ONNX model has a fixed length"
    else:
        return True
    logger.warning(f"The export has no predict.py, because {adapter.name} {reason}. Run it with flowdistill instead.")
    return False


def write_card(folder: Path, template: Template, adapters: Sequence[Adapter], **context: Any) -> None:
    """Write the model card of a model, or of the members of an ensemble."""
    if context["onnx"]:
        import onnxruntime

        context["onnxruntime_version"] = onnxruntime.__version__
    context["requirements"] = requirements
    context["adapters"] = adapters
    context["training_clips"] = adapters[0].training_clips
    context["limits"] = limits.Limits.strictest(adapter.limits for adapter in adapters)
    text = template.render(context)
    write_bytes(folder / "README.md", text.encode() + _FOOTER)


def _write_ensemble(
    members: Sequence[tuple[Adapter, LoadedWeights]], ensemble: EnsembleConfig, folder: Path, onnx: bool, pytorch: bool
) -> None:
    """Write the export of an ensemble into an empty folder, with a subfolder for each member."""
    has_script = True
    for number, (adapter, weights) in enumerate(members):
        subfolder = folder / MEMBERS_FOLDER / str(number)
        subfolder.mkdir(parents=True)
        has_script &= write_files(adapter, weights, subfolder, onnx, pytorch, is_member=True)
    if has_script:
        _write_script(folder)

    write_bytes(folder / ENSEMBLE_FILE, ensemble.model_dump_json(indent=2).encode())
    adapters = [adapter for adapter, _ in members]
    context = {"config": adapters[0].config, "evaluations": ensemble.evaluations}
    template = load_template(__package__, ["ensemble_card.md.j2", *DATA_FILES])
    write_card(folder, template, adapters, **context, ensemble=ensemble, onnx=onnx, has_script=has_script)


def write_files(
    adapter: Adapter, weights: LoadedWeights, folder: Path, onnx: bool, pytorch: bool, is_member: bool = False
) -> bool:
    """Write the export of a single model into an empty folder, and return whether ``predict.py`` can run it."""
    supports_script = False
    is_fit = not isinstance(adapter, ClipAdapter)
    context: dict[str, Any] = {"evaluations": weights.metadata.get("evaluations", {}), "native": None}
    if isinstance(adapter, ClipAdapter):
        context |= _describe_experiment(adapter, weights)
        if onnx:
            context["static_axes"] = _export_clip_network(adapter, folder / "model.onnx")
            supports_script = _supports_script(adapter, context["static_axes"])
        if pytorch:
            context["native"] = _export_pytorch(adapter, folder)
    elif onnx and isinstance(adapter, ViewAdapter):
        context |= export_fused_model(adapter, folder / "model.onnx")
        supports_script = True

    has_script = supports_script and not is_member
    if has_script:
        _write_script(folder)
    context |= {"adapter": adapter, "config": adapter.config, "is_fit": is_fit, "has_script": has_script}
    write_card(folder, load_template(__package__, DATA_FILES), [adapter], **context, onnx=onnx, pytorch=pytorch)
    write_bytes(folder / "model.safetensors", weights.content)
    return supports_script


def _replace_export(staging: Path, folder: Path) -> list[str]:
    """Move a finished export into ``folder``. Old files are deleted first, so an interruption cannot mix two models."""
    names = [name for name in (*_FILES, *_NAMED_FILES) if (staging / name).exists()]
    _check_replaceable(folder, names)

    # The model card marks the folder as an export, so it is not deleted, and it is the first file to be replaced.
    for path in (folder / name for name in _exported_names(folder) if name != "README.md"):
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        else:
            path.unlink(missing_ok=True)

    for name in names:
        if (staging / name).is_dir():
            (staging / name).rename(folder / name)
        else:
            publish(staging / name, folder / name)
    return names


def _clip_shape(adapter: ClipAdapter) -> tuple[int, int, int, int]:
    """Return the shape (C, T, H, W) of a network's evaluation clips. Each frame pair counts as two frames."""
    protocol = adapter.protocol()
    num_frames = protocol.num_frames or adapter.trained.sampling.num_frames
    crop = protocol.crop or adapter.trained.sampling.crop
    return adapter.model.input.channels, num_frames * (2 if adapter.model.input.takes_pairs else 1), crop, crop


def _script_config(adapter: Adapter, **settings: Any) -> str:
    """Serialize the settings that ``predict.py`` reads, including those that a weights file omits as defaults."""
    config = adapter.config
    if isinstance(adapter, ClipAdapter):
        settings["sampling"] = {key: getattr(config.sampling, key) for key in sorted(SAMPLING_KEYS)}
        settings["protocol"] = dict(adapter.protocol())
    settings |= {
        "frame_format": dict(config.frame_format),
        "multi_label": config.multi_label,
        "thresholds": getattr(config, "thresholds", None) or [0.5] * len(adapter.classes),
        "limits": adapter.limits._asdict(),
        "video_suffixes": sorted(VIDEO_SUFFIXES),
    }
    return json.dumps(settings)


def _describe_experiment(adapter: ClipAdapter, weights: LoadedWeights) -> dict[str, Any]:
    """Collect the training details for the model card. The spec is not validated, so any key can be missing."""
    metadata = weights.metadata
    spec = metadata.get("specification", {})
    provenance = metadata.get("provenance", {})
    inputs = provenance.get("beside") or {}
    short_side, resize = sampling.eval_resize(adapter.trained.sampling, crop=_clip_shape(adapter)[-1])

    return {
        "spec": spec,
        "version": code_label(provenance) if "code" in provenance else None,
        "manifest": next((digest for name, digest in inputs.items() if name.startswith("manifests/")), None),
        "sampling": metadata["config"]["sampling"],
        "protocol": adapter.protocol(),
        "short_side": short_side,
        "resize": resize,
        "modalities": streams(adapter.config.modality),
        "clip_shape": ", ".join(map(str, _clip_shape(adapter))),
        "evaluations": {path.name: parse_json((path / METRICS).read_text("utf-8")) for path in weights.evaluations()},
    }


@contextmanager
def _exporting(name: str = "ONNX") -> Iterator[None]:
    """Silence the exporter of the format ``name``, and turn its errors into a ``UserError``."""
    # On failure the exporter prints the whole graph.
    logging.getLogger("torch.onnx").setLevel(logging.CRITICAL)
    with torch.no_grad(), warnings.catch_warnings(), redirect_stdout(io.StringIO()):
        warnings.simplefilter("ignore")
        try:
            yield
        except (UserError, OSError):
            raise
        # The exporter and the runtime raise many types of errors for unsupported operations.
        except Exception as failure:
            first_line = str(failure).strip().partition("\n")[0]
            raise UserError(f"the {name} export failed ({type(failure).__name__}: {first_line:.200})") from failure


def _check_outputs(actual: np.ndarray, expected: np.ndarray, name: str, tolerance: float = TOLERANCE) -> None:
    """Raise ``UserError`` if the outputs of the exported model ``name`` differ from those of the loaded model."""
    error = np.abs(actual - expected).max() / max(np.abs(expected).max(), 1e-6)
    if not error < tolerance:
        raise UserError(f"the outputs of the {name} model have a relative error of {error:.1e}")


@torch.no_grad()
def _export_pytorch(adapter: ClipAdapter, folder: Path) -> NativeExport | None:
    """Write ``model.pt2`` with ``torch.export`` and, if there is one, the native format. Reload and verify both."""
    # Only contiguous tensors can be saved, but loaded convolutions use the channels-last memory format.
    network = copy.deepcopy(adapter.model)
    for parameter in network.parameters():
        parameter.data = parameter.data.contiguous()
    trained = replace(adapter.trained, network=network)
    clips = torch.rand(2, *_clip_shape(adapter), generator=torch.Generator().manual_seed(0)) * 2 - 1
    # Verifying with a different batch size shows that the batch dimension is dynamic.
    clip = clips[:1]
    expected = adapter.model(clip).numpy()

    try:
        with _exporting("PyTorch"), (folder / "model.pt2").open("w+b") as file:
            program = torch.export.export(network, (clips,), dynamic_shapes=({0: torch.export.Dim.DYNAMIC},))
            # The example clips can be larger than the weights.
            program.example_inputs = None
            torch.export.save(program, file)
            file.seek(0)
            _check_outputs(torch.export.load(file).module()(clip).numpy(), expected, "torch.export")
    except UserError as error:
        raise UserError(f"Cannot write model.pt2: {error}. Skip it with --no-pytorch, or pytorch=False.") from error

    try:
        with _exporting("native"):
            native = export_native(trained, folder)
            if native is not None:
                script = run_script(native.script)
                logits = script["classify"](script["load"](folder), (clip + 1) / 2)
                _check_outputs(logits.numpy(), expected, native.library)
    except UserError as error:
        logger.warning(f"{adapter.name} cannot be saved in its library's own format: {error}. Use model.pt2 instead.")
        for library in LIBRARIES:
            shutil.rmtree(folder / f"{library}_model", ignore_errors=True)
        return None
    return native


def _save_verified(
    graph: Any,
    classes: Sequence[str],
    examples: Iterable[tuple[Mapping[str, np.ndarray], np.ndarray]],
    path: Path,
    tolerance: float,
) -> None:
    """Write an ONNX model, provided that onnxruntime reproduces torch's results with it.

    Args:
        graph: The ``onnx.ModelProto``.
        classes: The class names, which go into the file's metadata.
        examples: Inputs by name, each with the expected first output.
        path: The file to write.
        tolerance: The maximum relative error to accept.
    """
    import onnxruntime

    # The exporter attaches a stack trace to every node, which reveals local paths and can add tens of megabytes.
    for node in graph.graph.node:
        node.ClearField("metadata_props")

    graph.metadata_props.add(key="classes", value=json.dumps(classes, ensure_ascii=False))
    content = graph.SerializeToString()
    options = onnxruntime.SessionOptions()
    options.log_severity_level = 4
    session = onnxruntime.InferenceSession(content, options, providers=["CPUExecutionProvider"])

    for inputs, expected in examples:
        _check_outputs(session.run(None, inputs)[0], expected, "ONNX", tolerance)
    write_bytes(path, content)


def export_fused_model(adapter: ViewAdapter, path: Path) -> dict[str, Any]:
    """Export a model from ``fit`` to ONNX, and return the ``views`` and ``shapes`` of its inputs for the model card."""
    from flowdistill.inference.fused_onnx import build_graph, make_example

    cache = adapter.layout.traced_encoders() if adapter.layout and can_be_written(adapter.layout.root) else None
    example = make_example(adapter, cache)
    heads = adapter.model.heads
    expected = heads.classify(example.features)[heads.outputs[0]]

    tolerance = INT8_TOLERANCE if adapter.config.int8 and adapter.config.backbone else 10 * TOLERANCE
    with _exporting():
        graph = build_graph(adapter.model, example, cache)
        graph.metadata_props.add(key="config", value=_script_config(adapter, views=example.specs))
        _save_verified(graph, adapter.classes, [(example.views, expected)], path, tolerance)
    return {"views": example.specs, "shapes": {name: view.shape for name, view in example.views.items()}}


def _export_clip_network(adapter: ClipAdapter, path: Path) -> dict[str, str]:
    """Export a network to ONNX with as many dynamic axes as possible. Return why each remaining axis is static."""
    needs = adapter.model.input
    static = {}
    time: tuple[int, ...] = (2,)
    space: tuple[int, ...] = (3, 4)
    if needs.num_frames is not None:
        static["frames"] = f"the model takes clips of exactly {_clip_shape(adapter)[1]} frames"
        time = ()
    if needs.side is not None:
        static["height and width"] = f"the model takes clips of exactly {needs.side} × {needs.side} px"
        space = ()

    # The dynamo exporter supports more operators than the tracer, but is far slower, and needs a fixed clip shape.
    attempts = [(axes, False) for axes in dict.fromkeys([(0, *time, *space), (0, *time), (0, *space), (0,)])]
    problem = ""
    for axes, dynamo in [*attempts, ((0,), True)]:
        try:
            _export_with_axes(adapter, axes, dynamo, path)
        except UserError as error:
            problem = str(error)
            continue

        if time and 2 not in axes:
            static["frames"] = f"for different lengths, {problem}"
        if space and 3 not in axes:
            static["height and width"] = f"for different sizes, {problem}"
        is_member = path.parent.parent.name == MEMBERS_FOLDER
        name = "/".join(path.parts[-3:]) if is_member else path.name
        for axis, reason in static.items():
            logger.info(f"{name} has static {axis}: {reason}")
        return static
    raise UserError(f"Cannot write {path.name}: {problem}. Skip it with --no-onnx, or onnx=False.")


def _export_with_axes(adapter: ClipAdapter, axes: tuple[int, ...], dynamo: bool, path: Path) -> None:
    """Export a network with these dynamic axes, and verify it at three input shapes."""
    import onnx

    channels, num_frames, crop, _ = _clip_shape(adapter)
    step = 2 if adapter.model.input.takes_pairs else 1
    # Vary every dynamic axis, including odd lengths and sizes that no stride divides.
    base = (2, channels, num_frames, crop, crop)
    longer = (1, channels, num_frames + 3 * step, crop + 17, crop + 8)
    other = (3, channels, step * (num_frames // 2 // step + 1) if num_frames >= 16 else 2 * num_frames, crop, crop + 25)
    generator = torch.Generator().manual_seed(0)
    clips = []
    for varied in (base, longer, other):
        shape = [varied[axis] if axis in axes else base[axis] for axis in range(5)]
        clips.append(torch.rand(shape, generator=generator) * 2 - 1)

    options: dict[str, Any]
    if dynamo:
        options = {"dynamic_shapes": {"clip_BCTHW": {0: torch.export.Dim("batch")}}}
    else:
        dynamic_axes = {"clip": {axis: _AXES[axis] for axis in axes}, "logits": {0: "batch"}}
        options = {"dynamic_axes": dynamic_axes, "dynamo": False, "opset_version": 17}
    network = adapter.model if dynamo else traceable(adapter.model)
    options |= {"input_names": ["clip"], "output_names": ["logits"], "external_data": False, "verbose": False}

    with _exporting(), tempfile.TemporaryDirectory() as folder:
        traced = Path(folder, "traced.onnx")
        torch.onnx.export(network, (clips[0],), str(traced), **options)
        examples = (({"clip": clip.numpy()}, adapter.model(clip).numpy()) for clip in clips)
        graph = onnx.load(str(traced))
        graph.metadata_props.add(key="config", value=_script_config(adapter))
        _save_verified(graph, adapter.classes, examples, path, TOLERANCE)

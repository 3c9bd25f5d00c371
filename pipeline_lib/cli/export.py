"""``export``: a trained network for use elsewhere, as safetensors with a card, and as ONNX checked against torch."""

import argparse
import contextlib
import io
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

if TYPE_CHECKING:
    from pipeline_lib.config.inference import InferenceConfig

HELP = "export a trained network: safetensors with a card, and ONNX checked with onnxruntime"
# Largest difference between torch's and onnxruntime's logits, relative to the largest logit, in float32.
TOLERANCE = 1e-3


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("experiment", metavar="EXPERIMENT", help="a trained experiment")
    parser.add_argument("--root", type=Path, default=Path("output"), help="the output root (default: output)")
    parser.add_argument("--split", type=int, default=1, help="split of the run (default: 1)")
    parser.add_argument("--seed", type=int, default=0, help="seed of the run (default: 0)")
    parser.add_argument("--out", type=Path, help="folder to write (default: OUTPUT_ROOT/exports/EXPERIMENT/SPLIT-SEED)")
    parser.add_argument("--plugin", action="append", default=[], metavar="FILE", help="plug-in that defines the model")
    parser.add_argument("--no-onnx", action="store_true", help="leave out ONNX")


def run(options: argparse.Namespace) -> int:
    from pipeline_lib.artifacts.atomic import write_bytes
    from pipeline_lib.artifacts.layout import Layout
    from pipeline_lib.artifacts.records import read_metadata
    from pipeline_lib.evaluation.trained import load_trained
    from pipeline_lib.inference.load import find_weights
    from pipeline_lib.models.io import save_weights
    from pipeline_lib.plugins import load_plugins

    layout = Layout(options.root)
    place = (options.experiment, options.split, options.seed)
    weights = find_weights(layout, options.experiment, options.split, options.seed)
    load_plugins(options.plugin)
    trained, metadata = load_trained(weights, "cpu"), read_metadata(weights)
    network, sampling = trained.network, trained.sampling
    out: Path = options.out or layout.export(*place)
    if (out / "README.md").exists() and not (out / "model.safetensors").exists():
        raise UserError(f"{out / 'README.md'} is there, and not from an export. Name a folder for the export: --out …")
    save_weights(out / "model.safetensors", network.state_dict(), metadata)
    written = "model.safetensors, README.md"
    fixed: dict[str, str] | None = None
    if not options.no_onnx:
        difference, fixed = _export_onnx(network, sampling.num_frames, sampling.crop, out / "model.onnx")
        written += f", model.onnx (largest difference from torch {difference:.1e} of the largest logit)"
    write_bytes(out / "README.md", _card(options, trained.config, metadata, fixed).encode())
    print(f"{out}: {written}")
    for axis, reason in (fixed or {}).items():
        print(f"model.onnx: fixed {axis}: {reason}")
    return 0


AXES = {0: "batch", 2: "frames", 3: "height", 4: "width"}
"""The axes of a clip that may be free, and their names in the ONNX file."""


def _export_onnx(network: Any, frames: int, side: int, path: Path) -> tuple[float, dict[str, str]]:
    """Write ONNX with as many free axes as the network allows, checked at three shapes.

    Returns:
        The largest relative difference from torch, and each axis that is fixed with the reason.

    Raises:
        UserError: the ``export`` extra is not installed, or onnxruntime computes something else.
    """
    try:
        import onnxruntime  # noqa: F401
        import onnxscript  # noqa: F401
    except ImportError as error:
        raise UserError(
            f"ONNX needs onnx, onnxscript and onnxruntime ({error}): pip install 'pipeline_lib[export]', or --no-onnx"
        ) from error
    from pipeline_lib.artifacts.atomic import atomic_path

    taken = network.input
    fixed: dict[str, str] = {}
    if taken.num_frames is not None:
        fixed["frames"] = f"the network takes clips of exactly {taken.num_frames} frames"
    if taken.side is not None:
        fixed["height and width"] = f"the network takes clips of exactly {taken.side} × {taken.side} px"
    length = [] if taken.num_frames is not None else [2]
    size = [] if taken.side is not None else [3, 4]
    problem = ""
    with atomic_path(path) as temporary:
        # The most first; with the batch alone at last.
        for axes in dict.fromkeys([(0, *length, *size), (0, *length), (0, *size), (0,)]):
            reason = problem
            difference, problem = _tried(network, frames, side, axes, temporary)
            if problem:
                continue
            if length and 2 not in axes:
                fixed["frames"] = f"with other lengths {reason}"
            if size and 3 not in axes:
                fixed["height and width"] = f"with other sizes {reason}"
            return difference, fixed
        raise UserError(f"{path} is not written: {problem}")


def _tried(network: Any, frames: int, side: int, axes: Sequence[int], path: Path) -> tuple[float, str]:
    """Export with these axes free and compare with torch: the largest relative difference, and what is wrong, if it is.

    The clips differ from the exported one in every free axis, to odd lengths and to sides that no stride divides.
    """
    import logging
    import warnings

    import onnxruntime
    import torch

    from pipeline_lib.models.tracing import traceable

    base = (2, network.input.channels, frames, side, side)
    longer = (1, base[1], frames + 3, side + 17, side + 8)
    other = (3, base[1], frames // 2 + 1 if frames >= 16 else 2 * frames, side, side + 25)
    shapes = [base, *(tuple(new[a] if a in axes else base[a] for a in range(5)) for new in (longer, other))]
    generator = torch.Generator().manual_seed(0)
    clips = [torch.rand(*shape, generator=generator) * 2 - 1 for shape in shapes]
    names: dict[str, Any] = {"input_names": ["clip"], "output_names": ["logits"], "verbose": False}
    try:
        with torch.no_grad(), warnings.catch_warnings():
            warnings.simplefilter("ignore")
            expected = [network(clip) for clip in clips]
            if list(axes) == [0]:
                # The newer exporter keeps whatever the network decides by the shape, which does not change here.
                batch = {"clip_BCTHW": {0: torch.export.Dim("batch")}}
                torch.onnx.export(
                    network, (clips[0],), path, **names, dynamic_shapes=batch, external_data=False, dynamo=True
                )
            else:
                free = {"clip": {axis: AXES[axis] for axis in axes}, "logits": {0: "batch"}}
                # It prints the whole graph where it fails.
                logging.getLogger("torch.onnx").setLevel(logging.CRITICAL)
                with contextlib.redirect_stdout(io.StringIO()), traceable(network):
                    torch.onnx.export(
                        network, (clips[0],), str(path), **names, dynamic_axes=free, dynamo=False, opset_version=17
                    )
        options = onnxruntime.SessionOptions()
        options.log_severity_level = 4
        session = onnxruntime.InferenceSession(str(path), options, providers=["CPUExecutionProvider"])
        found = [torch.from_numpy(session.run(["logits"], {"clip": clip.numpy()})[0]) for clip in clips]
    # Exporter and runtime raise many kinds of errors at what they cannot express.
    except Exception as error:
        lines = str(error).strip().splitlines() or [""]
        if list(axes) == [0]:
            return 0.0, f"ONNX cannot express it ({type(error).__name__}: {lines[0]:.200})"
        return 0.0, f"ONNX cannot express it ({type(error).__name__})"
    pairs = zip(found, expected, strict=True)
    difference = max(float((one - two).abs().max() / two.abs().max().clamp_min(1e-6)) for one, two in pairs)
    if not difference < TOLERANCE:
        return difference, f"onnxruntime's logits differ from torch's by {difference:.1e} of the largest"
    return difference, ""


def _card(
    options: argparse.Namespace,
    config: "InferenceConfig",
    metadata: dict[str, Any],
    fixed: Mapping[str, str] | None,
) -> str:
    """The card in Markdown: what the network is, how to load it, what it takes, how it was trained, what it reached.

    Args:
        options: of the command.
        config: of the weights.
        metadata: of the weights. Its training specification may come from another version, so any key may be missing.
        fixed: axes of the ONNX file that are fixed, with the reasons; None without ONNX.
    """
    import json

    from pipeline_lib.config.tasks import streams

    specification, frames = metadata.get("specification", {}), config.frame_format
    recipe = specification.get("recipe", {})
    described = metadata["config"]["sampling"] | {"modality": config.modality}
    channels = {
        "rgb": "R, G and B; value = pixel / 127.5 − 1",
        "flow": "u and v of the flow; value = displacement in pixels, clipped to "
        f"±{config.motion and config.motion.bound}, divided by that bound",
    }
    seen = streams(described["modality"])
    lines = [
        f"# {options.experiment}",
        "",
        f"- Network: `{config.model.name}`, options `{json.dumps(config.model.options)}`",
        f"- Data: {_data(specification, metadata['provenance'], config.num_classes)}",
        f"- Training: split {options.split}, seed {options.seed}, stage `{specification.get('stage')}`, objective "
        f"`{specification.get('objective', {}).get('name')}`, started from `{specification.get('init_from')}`",
        f"- Teacher: {_teacher(specification)}",
        f"- Library {metadata['provenance'].get('library')}, code `{str(metadata['provenance'].get('code'))[:16]}`",
        "",
        "## Use",
        "",
        *_use(described, fixed, config.task),
        "",
        "## Input",
        "",
        f"Tensor (B, {_num_channels(described)}, {described['num_frames']}, {described['crop']}, {described['crop']}), "
        f"float32 in [-1, 1]: {'; then '.join(channels[one] for one in seen)}.",
        *([] if frames is None or frames.fps is None else [f"The video at {frames.fps:g} frames a second."]),
        f"{_frames_taken(described)}; {_resized(described, recipe.get('sampling', {}).get('area'))}",
        "",
        "## Metrics",
        "",
        *_metric_lines(options),
        "",
        "## Classes",
        "",
        *(f"{index}. {name}" for index, name in enumerate(config.classes or ())),
        "",
        "## Recipe",
        "",
        "```json",
        json.dumps(recipe, indent=2, sort_keys=True),
        "```",
        "",
    ]
    return "\n".join(lines)


def _num_channels(described: Mapping[str, Any]) -> int:
    """Channels of a clip that the network takes."""
    from pipeline_lib.config.tasks import streams
    from pipeline_lib.data.loading.batches import CHANNELS

    return sum(CHANNELS[one] for one in streams(described["modality"]))


def _data(specification: Mapping[str, Any], provenance: Mapping[str, Any], num_classes: int | None) -> str:
    """What the network was trained on, in words, with the digest of the manifest."""
    share = float(specification.get("train_fraction", 1.0))
    part = "" if share == 1.0 else f", {100 * share:g} % of each class's training videos"
    beside = provenance.get("beside") or {}
    manifest = next((value for key, value in beside.items() if key.startswith("manifests/")), None)
    digest = "" if manifest is None else f", manifest `{manifest[:16]}`"
    return f"`{specification.get('dataset')}`, {num_classes} classes{part}{digest}"


def _teacher(specification: Mapping[str, Any]) -> str:
    """Whom the network learned from, in words."""
    teacher = specification.get("teacher")
    if not teacher:
        return "none"
    sees = f"{teacher.get('modality')}" + (f" of `{teacher['motion']}`" if teacher.get("motion") else "")
    weight = specification.get("objective", {}).get("weight")
    by = "" if weight is None else f", its loss weighted by {weight:g}"
    model = teacher.get("model", {}).get("name")
    return f"`{teacher.get('experiment')}` (`{model}`, sees {sees}, trained on `{teacher.get('dataset')}`){by}"


CALLS = {
    "classification": 'network.predict("video.mp4").topk(3)',
    "flow": 'network.flow("video.mp4").error',
}
"""What a network gives of a video, by its task; of any other its features."""
FEATURES = 'network.features("video.mp4", "logits").shape'
OUTPUTS = {
    "detection": " Its output are pooled features: the head that judges boxes is in model.safetensors alone.",
    "flow": " Its output is of a classifier that was not trained here: the decoder is in model.safetensors alone.",
    None: " Its output are pooled features: the network has no classifier.",
}


def _use(described: Mapping[str, Any], fixed: Mapping[str, str] | None, task: str | None) -> list[str]:
    """Code that loads the files beside the card."""
    shape = (1, _num_channels(described), described["num_frames"], described["crop"], described["crop"])
    lines = [
        "With this library, from a video or its frames (uint8 (T, H, W, 3)); clips are made as in training:",
        "",
        "```python",
        "from pipeline_lib import load_model",
        "",
        'network = load_model("model.safetensors")',
        f"print({CALLS.get(task or '', FEATURES)})",
        "```",
    ]
    if fixed is None:
        return lines
    reasons = "; ".join(f"{axis} are fixed: {reason}" for axis, reason in fixed.items())
    return [
        *lines,
        "",
        "Without it, from clips in the range and layout below. The batch is free; "
        + (f"{reasons}." if fixed else "so are frames, height and width.")
        + OUTPUTS.get(task, ""),
        "",
        "```python",
        "import numpy",
        "import onnxruntime",
        "",
        'session = onnxruntime.InferenceSession("model.onnx")',
        f'clip = numpy.zeros({shape}, "float32")  # (B, C, T, H, W)',
        'print(session.run(["logits"], {"clip": clip})[0].shape)',
        "```",
    ]


def _frames_taken(described: Mapping[str, Any]) -> str:
    """Which frames a clip holds, in words."""
    count = described["num_frames"]
    if described.get("spacing") == "segments":
        return f"{count} frames: the middle ones of as many equal segments of the whole video"
    rate = described.get("fps")
    unit = "" if rate is None else f" in units of 1/{rate:g} second"
    ends = {"clamp": "its last frame again", "pad": "zeros"}
    beyond = ends.get(described.get("pad_mode", "loop"), "the video again from its start")
    return f"{count} frames, {described['stride']} apart{unit}; where the video has ended: {beyond}"


def _resized(described: Mapping[str, Any], area: Sequence[float] | None) -> str:
    """How a frame becomes a crop, in words."""
    resize, short_side = described.get("resize"), described["short_side"]
    if resize is not None:
        evaluated = f"{resize[0]} × {resize[1]} px (height × width, aspect not kept)"
        trained = evaluated
    else:
        evaluated = f"a short side of {short_side[0]} px"
        trained = f"a short side of {short_side[0]}–{short_side[1]} px for training"
    if area:
        return (
            f"{100 * area[0]:g}–{100 * area[1]:g} % of a frame cut out and resized for training; evaluated on crops of "
            f"frames resized to {evaluated}."
        )
    return f"frames resized to {trained}, then cropped."


def _metric_lines(options: argparse.Namespace) -> list[str]:

    from pipeline_lib.artifacts.layout import Layout

    lines: list[str] = []
    for path in Layout(options.root).evaluated(options.experiment, options.split, options.seed):
        record = parse_json(path.read_text(encoding="utf-8"))
        figures = {k: v for k, v in record.get("metrics", {}).items() if isinstance(v, int | float)}
        shown = ", ".join(f"{name} {value:.4g}" for name, value in figures.items())
        lines.append(f"- `{path.parent.name}` ({record.get('num_videos', '?')} videos): {shown}")
    return lines or ["Not evaluated yet."]

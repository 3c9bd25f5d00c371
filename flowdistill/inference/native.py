"""Export a network in the native format of the library that defines it: torchvision, timm or transformers.

Each exporter writes the weights and returns the source of a short script that defines ``load(folder)`` and
``classify(model, clip)``. The export runs this script to verify the weights, and the model card shows the same script.
"""

import copy
import textwrap
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor, nn

from pipeline_lib.config.model_options import MViTOptions, PretrainedOptions, SwinOptions
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.models.base import PooledHead
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.models.pretrained.importer import resolve_last
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.models.backbone import Backbone

EXCLUDE_FROM_FINGERPRINT = True

LIBRARIES = ("torchvision", "timm", "transformers")
"""The supported libraries. An export stores the weights in a subfolder ``{library}_model``."""


class NativeExport(NamedTuple):
    """The library whose format was written, and the Python source that loads and runs the weights."""

    library: str
    script: str


def export_native(trained: TrainedNetwork, folder: Path) -> NativeExport | None:
    """Save a network in ``folder`` in its library's format. Return None if it is not from a supported library.

    Raises:
        UserError: If the network was changed in a way that its library cannot represent.
    """
    model = trained.config.model
    options = model.parsed_options
    if isinstance(options, PretrainedOptions):
        backbone: Any = trained.network.get_submodule("stages.features.0")
        if backbone.family == "timm_wrapper":
            return _export_timm(trained, backbone, folder / "timm_model")
        return _export_transformers(trained, backbone, fetch(options.backbone), folder / "transformers_model")
    if model.name.startswith("torchvision/"):
        return _export_torchvision(trained, folder / "torchvision_model")
    return None


def run_script(script: str) -> dict[str, Any]:
    """Run a generated script and return its globals. Scripts contain only fixed code, layer names and numbers."""
    namespace: dict[str, Any] = {}
    exec(script, namespace)
    return namespace


def _script(imports: str, scale: Tensor, shift: Tensor, load: list[str], classify: list[str]) -> str:
    """Assemble the script for a model whose input is clip · ``scale`` + ``shift``, for a clip in [-1, 1]."""
    # The libraries document their normalization for pixels in [0, 1].
    std = 0.5 / scale.flatten()
    mean = 0.5 - shift.flatten() * std
    load_body, classify_body = (textwrap.indent("\n".join(lines), "    ") for lines in (load, classify))
    return f'''{imports}

MEAN = torch.tensor({[round(value, 6) for value in mean.tolist()]}).view(-1, 1, 1, 1)
STD = torch.tensor({[round(value, 6) for value in std.tolist()]}).view(-1, 1, 1, 1)


def load(folder="."):
{load_body}
    return model.eval()


def classify(model, clip):
    """Run the model on float clips (B, C, T, H, W) with values in [0, 1]."""
    clip = (clip - MEAN) / STD
{classify_body}
'''


def _torchvision_constructor(trained: TrainedNetwork) -> list[str]:
    """Return the statements that build the torchvision counterpart of a network as ``model``."""
    config = trained.config
    options = config.model.parsed_options
    num_classes = f"num_classes={config.num_classes}"
    if not isinstance(options, MViTOptions | SwinOptions) or options.shapes == type(options)().shapes:
        return [f"model = video.{config.model.name.removeprefix('torchvision/')}({num_classes})"]

    # torchvision's builder functions fix the size of a transformer, so a resized one needs the class itself.
    if isinstance(options, SwinOptions):
        sizes = f"{options.width}, {list(options.depths)}, {list(options.num_heads)}, {list(options.window)}"
        return [f"model = video.SwinTransformer3d([2, 4, 4], {sizes}, {num_classes})"]

    from pipeline_lib.models.mvit import block_settings

    return [
        "blocks = [",
        *(f"    video.mvit.{block}," for block in block_settings(options.depths, options.width, options.num_heads)),
        "]",
        "v2 = dict(residual_pool=True, residual_with_cls_embed=False, rel_pos_embed=True, proj_after_attn=True)",
        f"model = video.MViT({(options.side, options.side)}, {options.num_frames}, blocks, {num_classes}, **v2)",
    ]


def _torchvision_changes(trained: TrainedNetwork, reference: nn.Module) -> list[str]:
    """Return the statements that adapt the input and output layers of torchvision's ``reference`` to a network."""
    network = trained.network
    changes = []

    name, stem = next((name, layer) for name, layer in reference.named_modules() if isinstance(layer, nn.Conv3d))
    if stem.in_channels != network.input.channels:
        sizes = f"{network.input.channels}, {stem.out_channels}, {stem.kernel_size}, {stem.stride}, {stem.padding}"
        changes.append(f'model.set_submodule("{name}", torch.nn.Conv3d({sizes}, bias={stem.bias is not None}))')

    is_s3d = trained.config.model.name == "torchvision/s3d"
    if not trained.config.has_classifier:
        classifier, _ = list(reference.named_children())[-1]
        changes.append(f"model.{classifier} = torch.nn.Identity()")
        if is_s3d:
            changes.append("model.avgpool = torch.nn.AdaptiveAvgPool3d(1)")
    elif is_s3d:
        sampling = trained.sampling
        _, *grid = network.endpoint_shapes(["Mixed_5c"], sampling.num_frames, sampling.crop)["Mixed_5c"]
        default_window = (2, 7, 7)
        window = tuple(map(min, grid, default_window))
        if window != default_window:
            changes.append(f"model.avgpool = torch.nn.AvgPool3d({window}, stride=1)  # The default needs larger clips.")
    return changes


def _export_torchvision(trained: TrainedNetwork, folder: Path) -> NativeExport:
    """Write a state dict with torchvision's keys, by inverting the key map that imports torchvision's checkpoints."""
    network = trained.network
    imports = "import torch\nfrom torchvision.models import video"

    def build_reference(statements: list[str]) -> Any:
        with torch.device("meta"):
            return run_script("\n".join([imports, *statements]))["model"]

    statements = _torchvision_constructor(trained)
    statements += _torchvision_changes(trained, build_reference(statements))

    name_map = SOURCES[trained.config.model.name].name_map
    trained_state = network.state_dict()
    state = {}
    expected = build_reference(statements).state_dict()
    renamed = resolve_last({str(name_map(key)): tensor for key, tensor in expected.items()}, network)
    for key, trained_key in zip(expected, renamed, strict=True):
        if trained_key not in trained_state or trained_state[trained_key].shape != expected[key].shape:
            raise UserError(f"the experiment changes the architecture, so the model lacks torchvision's `{key}`")
        state[key] = trained_state[trained_key].contiguous()

    folder.mkdir()
    torch.save(state, folder / "weights.pth")
    statements.append(f'model.load_state_dict(torch.load(f"{{folder}}/{folder.name}/weights.pth"))')
    script = _script(imports, network.input_scale, network.input_shift, statements, ["return model(clip)"])
    return NativeExport("torchvision", script)


def _export_timm(trained: TrainedNetwork, backbone: "Backbone", folder: Path) -> NativeExport:
    """Write an image classifier. Its head is linear, so averaging the logits of frames equals averaging features."""
    from timm.models import save_for_hf

    model = copy.deepcopy(backbone.model.timm_model)
    head = trained.network.head
    config: dict[str, Any] = {"num_classes": 0}
    if isinstance(head, PooledHead):
        config = {"num_classes": len(trained.classes), "label_names": list(trained.classes)}
        model.reset_classifier(len(trained.classes))
        classifiers = model.get_classifier()
        # Distilled models such as DeiT average two classifiers.
        for classifier in classifiers if isinstance(classifiers, tuple) else [classifiers]:
            classifier.load_state_dict({"weight": head.fc.weight.view_as(classifier.weight), "bias": head.fc.bias})
    save_for_hf(model, str(folder), config, backbone.model.config.model_args, safe_serialization=True)

    load = [f'model = timm.create_model(f"local-dir:{{folder}}/{folder.name}", pretrained=True)']
    classify = [
        "frames = clip.transpose(1, 2).flatten(0, 1)",
        "return model(frames).unflatten(0, (len(clip), -1)).mean(dim=1)",
    ]
    return NativeExport("timm", _script("import timm\nimport torch", backbone.scale, backbone.shift, load, classify))


def _transformers_pooling(backbone: "Backbone", tower: str) -> list[str]:
    """Return the statements that compute ``features`` as ``Backbone`` does. ``tower`` names the vision model."""
    if not backbone.embeds_frames:
        options = ", skip_predictor=True" if backbone.family == "vjepa2" else ""
        return [f"features = model(clip.transpose(1, 2){options}).last_hidden_state.mean(dim=1)"]

    statements = [f"output = {tower}(pixel_values=clip.transpose(1, 2).flatten(0, 1))"]
    if backbone.has_pooler:
        statements.append("frames = output.pooler_output")
    else:
        statements += [
            "hidden = output.last_hidden_state",
            "frames = hidden.mean(dim=(2, 3)) if hidden.ndim == 4 else torch.cat([hidden[:, 0], hidden.mean(1)], 1)",
        ]
    statements += ["frames = frames.unflatten(0, (len(clip), -1))", "features = frames.mean(dim=1)"]
    if backbone.family == "xclip":
        statements.append("features = torch.cat([features, model.mit(model.visual_projection(frames))[1]], dim=1)")
    return statements


def _export_transformers(trained: TrainedNetwork, backbone: "Backbone", source: Path, folder: Path) -> NativeExport:
    """Write the model in ``source`` with the trained weights.

    The classifier gets its own file, because the classification models of transformers pool features differently.
    """
    from pipeline_lib.models.backbone import load_pretrained

    # Training drops the text tower of a vision-language model, but `AutoModel` expects it.
    model = load_pretrained(str(source))
    getattr(model, "vision_model", model).load_state_dict(backbone.model.state_dict())
    if backbone.family == "xclip":
        model.visual_projection = backbone.projection
        model.mit = backbone.temporal
    model.save_pretrained(folder)
    for path in source.glob("*processor_config.json"):
        (folder / path.name).write_bytes(path.read_bytes())

    load = [f'model = transformers.AutoModel.from_pretrained(f"{{folder}}/{folder.name}")']
    classify = _transformers_pooling(backbone, "model.vision_model" if hasattr(model, "vision_model") else "model")
    head = trained.network.head
    if isinstance(head, PooledHead):
        safetensors.torch.save_file(head.fc.state_dict(), folder / "classifier.safetensors")
        load += [
            f"model.classifier = torch.nn.Linear({head.fc.in_features}, {head.fc.out_features})",
            f'safetensors.torch.load_model(model.classifier, f"{{folder}}/{folder.name}/classifier.safetensors")',
        ]
        classify.append("return model.classifier(features)")
    else:
        classify.append("return features")

    imports = "import safetensors.torch\nimport torch\nimport transformers"
    return NativeExport("transformers", _script(imports, backbone.scale, backbone.shift, load, classify))

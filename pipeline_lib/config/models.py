"""A model's name and options, and whether one model can be initialized from another."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from pydantic_core import to_jsonable_python

from pipeline_lib.config.base import Section
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.model_options import DEFAULT_BACKBONE, NetworkOptions
from pipeline_lib.config.model_registry import NETWORKS

MIN_SIDE = 16
"""The smallest height and width of a clip, in pixels."""


class ModelConfig(Section):
    """A registered model and its options."""

    name: str
    options: dict[str, Any] = {}
    """Keyword arguments for the model's builder, e.g. ``depth_multiplier`` or ``gates``."""

    def non_default_mappings(self) -> dict[str, Any]:
        """Drop the options that have the default of their model family."""
        fields = NETWORKS[self.name].options_model.model_fields if self.name in NETWORKS else {}
        defaults = {
            name: to_jsonable_python(field.default) for name, field in fields.items() if not field.is_required()
        }
        return {"options": {name: value for name, value in self.options.items() if defaults.get(name, ...) != value}}

    @property
    def parsed_options(self) -> NetworkOptions:
        """The registered options with ``options`` applied. Raises ``UserError`` if they are invalid."""
        entry = NETWORKS[self.name]
        return parsed(entry.options_model, entry.options | self.options, "model.options")


def local_files(model: str) -> list[Path]:
    """List the files of a model that is given as a folder; none for a name on the Hub."""
    return sorted(path for path in Path(model).expanduser().glob("*") if path.suffix in (".json", ".safetensors"))


def backbone_files(model: ModelConfig) -> dict[str, Path]:
    """Return the files that a model reads from a local folder, by their labels in a training's key and provenance."""
    paths = local_files(model.options["backbone"]) if model.name == "hub" else []
    return {f"backbone/{path.name}": path for path in paths}


def builtin_weights(name: str, options: Mapping[str, Any]) -> str | None:
    """Name the pretrained weights that a model loads by itself, so that ``init_from: random`` only affects its head."""
    if name == "hub":
        return str(options.get("backbone", DEFAULT_BACKBONE)).partition("@")[0]
    if name == "motion_fisher" and options.get("pretrained", True):
        return "motion_encoder"
    return None


def _differences(source: NetworkOptions, target: NetworkOptions, names: Iterable[str]) -> list[str]:
    """Describe the options among ``names`` that give the two models different shapes."""

    def value(options: NetworkOptions, name: str) -> Any:
        if options.shapes[name] is None:
            return "unused"
        configured = getattr(options, name, None)
        return options.shapes[name] if configured is None else configured

    def describe(name: str) -> str:
        if value(source, name) == value(target, name):
            return f"{name} is {value(source, name)} in both, but other options give it a different effect"
        return f"{name} is {value(source, name)} there and {value(target, name)} here"

    return [describe(name) for name in names if source.shapes[name] != target.shapes[name]]


def incompatibilities(model: ModelConfig, modality: str, source: ModelConfig, source_modality: str) -> list[str]:
    """Return the reasons why a model cannot load another's weights; empty if they are compatible.

    Args:
        model: The model to initialize.
        modality: Its input, ``rgb`` or ``flow``.
        source: The model that the weights were trained in.
        source_modality: The input of ``source``.
    """
    options = model.parsed_options
    source_options = source.parsed_options
    # Between RGB and flow, the first convolution is converted, or a stem for frame pairs is left out.
    can_convert = "rgb+flow" not in (modality, source_modality)
    if type(options) is not type(source_options) and options.inner_backbone:
        options, modality = options.inner_backbone
        can_convert = False
    if type(options) is not type(source_options):
        return [f"{source.name} is not in the same model family as {model.name}"]

    reasons = _differences(source_options, options, options.shapes)
    if source_modality != modality and not can_convert:
        reasons.append(f"its input is {source_modality}, not {modality}")
    return reasons


def inflation_incompatibilities(model: ModelConfig, source: ModelConfig) -> list[str]:
    """Return the reasons why ``model`` cannot be inflated from the 2D model ``source``; empty if it can."""
    options = model.parsed_options
    source_options = source.parsed_options
    if options.image_family != source_options.image_family:
        return [f"{model.name} cannot be inflated from a 2D model of type {source_options.image_family}"]
    return _differences(source_options, options, options.image_options)

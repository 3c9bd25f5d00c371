"""A model's name and options, and whether one model can be initialized from another."""

from abc import abstractmethod
from typing import Any, ClassVar, NamedTuple

from pydantic import Field
from pydantic_core import to_jsonable_python

from pipeline_lib.config.base import Section


class ImageNet(NamedTuple):
    """The name of ImageNet weights that can initialize a video model, and the options required to load them."""

    source: str
    options: dict[str, Any] = {}


class NetworkOptions(Section):
    """Base class for the options of a model family."""

    dropout: float | None = Field(default=None, ge=0, lt=1)
    """Dropout probability before the classifier. If null, the recipe's value is used."""

    takes_pairs: ClassVar[bool] = False
    """Whether RGB clips consist of frame pairs (``SamplingConfig.frame_offset``)."""

    @property
    def clip_frames(self) -> int | None:
        """The required clip length, or None if any length is accepted."""
        return None

    @property
    def clip_side(self) -> int | None:
        """The required height and width in pixels, or None if any size is accepted."""
        return None

    @property
    def has_linear_head(self) -> bool:
        """Whether the classifier is a single linear layer on pooled features, as ``normalize_features`` requires."""
        return True

    @property
    @abstractmethod
    def endpoints(self) -> tuple[str, ...]:
        """Names of the layers whose activations can be extracted, in order, excluding the logits."""

    @property
    def imagenet(self) -> "ImageNet | None":
        """ImageNet weights of the 2D counterpart, or None if there are none."""
        return None

    @property
    def shapes(self) -> dict[str, Any]:
        """The options that determine state dict keys and shapes, except for the classifier and input channels.

        An option is None if other options disable it.
        """
        return {}

    @property
    def image_shapes(self) -> dict[str, Any] | None:
        """Like ``shapes``, but what a 2D checkpoint must match to be inflated. None if there is no 2D counterpart.

        The key ``image network`` holds the 2D family.
        """
        return None

    @property
    def inner_backbone(self) -> "tuple[NetworkOptions, str] | None":
        """Options and modality of an inner backbone that can be initialized from another model, or None."""
        return None


class PluginOptions(NetworkOptions):
    """Base class of the options that ``register_model`` generates from a signature."""

    endpoints: ClassVar[tuple[str, ...]] = ()
    has_linear_head: ClassVar[bool] = False
    head_name: ClassVar[str | None]
    takes_dropout: ClassVar[bool]


class Start(NamedTuple):
    """A registered model and its modality (``rgb`` or ``flow``), as the source or destination of initial weights."""

    name: str
    options: NetworkOptions
    modality: str


def _differences(
    there: NetworkOptions, here: NetworkOptions, shapes_there: dict[str, Any], shapes_here: dict[str, Any]
) -> list[str]:
    def value(options: NetworkOptions, name: str, shape: Any) -> Any:
        configured = getattr(options, name, None)
        return shape if configured is None else configured

    return [
        f"{name} is {value(there, name, shapes_there.get(name))} there and {value(here, name, shape)} here"
        for name, shape in shapes_here.items()
        if shapes_there.get(name) != shape
    ]


def incompatibilities(own: Start, source: Start) -> list[str]:
    """Return the reasons why ``own`` cannot load the weights of ``source``; empty if they are compatible."""
    candidates = [(own.options, own.modality)]
    if own.options.inner_backbone is not None:
        candidates.append(own.options.inner_backbone)
    reasons = [f"{source.name} is not in the same model family as {own.name}"]
    for options, modality in candidates:
        if type(options) is type(source.options):
            reasons = _differences(source.options, options, source.options.shapes, options.shapes)
            if source.modality != modality:
                reasons.append(f"its input is {source.modality}, not {modality}")
    return reasons


def inflation_incompatibilities(own: Start, source: Start) -> list[str]:
    """Return the reasons why ``own`` cannot be inflated from the 2D model ``source``; empty if it can."""
    shapes = own.options.image_shapes
    source_shapes = source.options.image_shapes
    if shapes is None or source_shapes is None or shapes["image network"] != source_shapes["image network"]:
        return [f"{own.name} cannot be inflated from a 2D model of type {(source_shapes or {}).get('image network')}"]
    return _differences(source.options, own.options, source_shapes, shapes)


class ModelEntry(NamedTuple):
    """Registry entry of a model: its builder module, its options class and its preset options."""

    module: str
    options_model: type[NetworkOptions]
    options: dict[str, Any]


class ModelConfig(Section):
    """A registered model and its options."""

    name: str
    options: dict[str, Any] = {}
    """Keyword arguments for the model's builder, e.g. ``depth_multiplier`` or ``gates``."""

    def non_default_mappings(self) -> dict[str, Any]:
        """Drop the options that have the default of their model family."""
        from pipeline_lib.models.registry import NETWORKS

        fields = NETWORKS[self.name].options_model.model_fields if self.name in NETWORKS else {}
        defaults = {
            name: to_jsonable_python(field.default) for name, field in fields.items() if not field.is_required()
        }
        return {"options": {name: value for name, value in self.options.items() if defaults.get(name, ...) != value}}

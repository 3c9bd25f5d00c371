"""Base classes of model options and objective settings.

Other code never branches on an objective's name; it reads the properties declared here.
"""

from abc import abstractmethod
from collections.abc import Iterator
from typing import Any, ClassVar, NamedTuple

from pydantic import Field, SerializerFunctionWrapHandler, model_serializer
from pydantic_core import to_jsonable_python

from pipeline_lib.config.base import Section
from pipeline_lib.config.training import Recipe
from pipeline_lib.tasks.detection.proposals_config import TrainingBoxes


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
    def trunk(self) -> "tuple[NetworkOptions, str] | None":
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
    candidates = [(own.options, own.modality), *([] if own.options.trunk is None else [own.options.trunk])]
    reasons = [f"{source.name} is not in the same model family as {own.name}"]
    for options, modality in candidates:
        if type(options) is type(source.options):
            reasons = _differences(source.options, options, source.options.shapes, options.shapes)
            if source.modality != modality:
                reasons.append(f"its input is {source.modality}, not {modality}")
    return reasons


def inflation_incompatibilities(own: Start, source: Start) -> list[str]:
    """Return the reasons why ``own`` cannot be inflated from the 2D model ``source``; empty if it can."""
    shapes, source_shapes = own.options.image_shapes, source.options.image_shapes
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


class ObjectiveSettings(Section):
    """Base class that declares what an objective requires and produces. Subclasses override what differs.

    Attributes named ``endpoint`` and ``teacher_layer_name`` are validated up front against the layers of the model and
    the teacher, respectively. A layer name in any other attribute fails only at training time.
    """

    name: str
    module: ClassVar[str]
    """Module that defines ``build(specification) -> TrainingObjective``. Only the trainer imports it."""
    has_classifier: ClassVar[bool] = True
    """Whether the model has a classifier. Otherwise it outputs pooled features."""
    needs_teacher: ClassVar[bool] = False
    """Whether the objective needs a frozen teacher from another experiment."""
    copies_teacher: ClassVar[bool] = False
    """Whether the model starts as a copy of its teacher, except for the tensors whose shapes differ."""
    needs_flow: ClassVar[bool] = False
    """Whether the motion used by the loss must be optical flow."""
    is_capturable: ClassVar[bool] = False
    """Whether a CUDA graph can replay its pass: the same operators in every step, and no state in Python."""
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow")
    """Supported input modalities."""
    unsuited: ClassVar[dict[str, str]] = {}
    """Unsupported augmentations (``rand_augment``, ``random_erasing``, ``mixup``), each with the reason."""

    @property
    def task(self) -> str | None:
        """The evaluation task, or None if the model is evaluated only after fine-tuning."""
        return "classification"

    @property
    def aux_head(self) -> str | None:
        """Module of the auxiliary head that is trained and saved with the model, or None.

        Its ``complete(network, config)`` sets ``network.aux_head``. The task's module must import it too, so that
        editing it invalidates the evaluations.
        """
        return None

    @model_serializer(mode="wrap")
    def _serialize_with_name(self, written: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Serialize the discriminator ``name`` even when defaults are excluded."""
        fields: dict[str, Any] = written(self)
        return {"name": self.name} | fields

    @property
    def reads_motion(self) -> bool:
        """Whether the loss needs motion, independently of the model's and the teacher's inputs."""
        return False

    @property
    def distills_logits(self) -> bool:
        """Whether the teacher's logits are distilled, which requires both models to have the same classes."""
        return False

    @property
    def subsets(self) -> tuple[str, ...]:
        """The subsets that are trained on."""
        return ("train",)

    @property
    def needs_strength(self) -> bool:
        """Whether the objective reads the per-frame motion strength tables."""
        return False

    @property
    def needs_keyframes(self) -> bool:
        """Whether samples are keyframes with boxes instead of videos."""
        return False

    @property
    def learned_boxes(self) -> TrainingBoxes:
        """The boxes used for training at each keyframe."""
        return TrainingBoxes()

    @property
    def proposes_boxes(self) -> bool:
        """Whether the model proposes its own boxes instead of receiving them as input."""
        return False

    @property
    def uses_whole_frames(self) -> bool:
        """Whether training clips are whole frames instead of square crops."""
        return False

    @property
    def is_frozen(self) -> bool:
        """Whether the backbone is frozen, so that only the classifier or decoder is trained."""
        return False

    @property
    def networks(self) -> dict[str, ModelConfig]:
        """Additional jointly trained models, by configuration key."""
        return {}

    @property
    def frame_network(self) -> ModelConfig | None:
        """An additional model that processes a single frame per clip, or None."""
        return None

    @property
    def clip_lengths(self) -> dict[str, int]:
        """Clip length in frames for each of ``networks``."""
        return {}

    @property
    def first_weights(self) -> dict[str, str]:
        """Initial weights (``imported/NAME``) for submodules of the auxiliary head, by attribute name."""
        return {}

    @property
    def random_start(self) -> dict[str, str]:
        """Overrides that initialize those submodules randomly, applied under ``init_from: random``."""
        return {}

    @property
    def passes(self) -> int:
        """Cost of a training step in forward passes. A backward pass counts as two."""
        return 1 if self.is_frozen else 3

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Yield ``(key, reason)`` for each recipe setting that is incompatible with this objective."""
        if recipe.val_every and self.task is None:
            yield "val_every", f"the objective `{self.name}` has no classifier to validate; set 0"
        if recipe.epochs is not None and self.needs_keyframes:
            yield "epochs", f"the objective `{self.name}` samples keyframes, and epochs count videos; set steps"
        if recipe.precise_bn_batches and self.is_frozen:
            yield "precise_bn_batches", "a frozen backbone keeps its BatchNorm statistics; set 0"
        for name, reason in self.unsuited.items():
            if name == "mixup" and recipe.mixup is not None:
                yield "mixup", f"the objective `{self.name}` {reason}; leave it out"
            elif getattr(recipe.sampling, name, None) is not None:
                yield "sampling", f"{name}: the objective `{self.name}` {reason}; leave it out"

"""The base class of objective settings.

Other code never branches on an objective's name; it reads the properties declared here.
"""

from collections.abc import Iterator
from typing import Any, ClassVar

from pydantic import SerializerFunctionWrapHandler, model_serializer

from pipeline_lib.config.base import Section
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.proposals import TrainingBoxes
from pipeline_lib.config.registry import TASKS
from pipeline_lib.config.training import Recipe, SamplingConfig


class ObjectiveSettings(Section):
    """Base class that declares what an objective requires and produces. Subclasses override what differs.

    Attributes named ``endpoint`` and ``teacher_layer_name`` are validated up front against the layers of the model and
    the teacher, respectively. A layer name in any other attribute fails only at training time.
    """

    name: str
    module: ClassVar[str]
    """Module that defines ``build(spec) -> TrainingObjective``. Only the trainer imports it."""
    has_classifier: ClassVar[bool] = True
    """Whether the model has a classifier. Otherwise it outputs pooled features."""
    needs_teacher: ClassVar[bool] = False
    """Whether the objective needs a frozen teacher from another experiment."""
    feature_distillation_hint: ClassVar[str] = "set `objective.endpoint` to the name of a layer"
    """How to distill features instead of logits, for error messages."""
    resamples_for_teacher: ClassVar[bool] = False
    """Whether the teacher can get its clips at another size and stride than the student."""
    copies_teacher: ClassVar[bool] = False
    """Whether the model starts as a copy of its teacher, except for the tensors whose shapes differ."""
    needs_flow: ClassVar[bool] = False
    """Whether the motion used by the loss must be optical flow."""
    needs_keyframes: ClassVar[bool] = False
    """Whether samples are keyframes with boxes instead of videos."""
    proposes_boxes: ClassVar[bool] = False
    """Whether the model proposes its own boxes instead of receiving them as input."""
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow")
    """Supported input modalities."""
    unsuited: ClassVar[dict[str, str]] = {}
    """Unsupported augmentations (``rand_augment``, ``random_erasing``, ``mixup``), each with the reason."""
    aux_head_keys: ClassVar[set[str]] = set()
    """The settings that define the architecture of ``aux_head``. They are saved with the weights."""
    random_start: ClassVar[dict[str, str]] = {}
    """Overrides that replace ``first_weights`` by a random initialization, applied under ``init_from: random``."""

    @property
    def task(self) -> str | None:
        """The evaluation task, or None if the model is evaluated only after fine-tuning."""
        return "classification"

    @property
    def predicts_logits(self) -> bool:
        """Whether the trained model outputs one logit per class for a whole clip."""
        return self.task is not None and TASKS[self.task].has_logits

    @property
    def aux_head(self) -> str | None:
        """Module of the auxiliary head that is trained and saved with the model, or None.

        Its ``complete(network, config)`` sets ``network.aux_head``. The task's module must import it too, so that
        editing it invalidates the evaluations.
        """
        return None

    @model_serializer(mode="wrap")
    def _serialize_with_name(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Serialize the discriminator ``name`` even when defaults are excluded."""
        fields: dict[str, Any] = serialize(self)
        return {"name": self.name} | fields

    @property
    def reads_motion(self) -> bool:
        """Whether the loss needs motion, independently of the model's and the teacher's inputs."""
        return False

    @property
    def loss_modalities(self) -> tuple[str, ...]:
        """The modalities that the loss reads itself, independently of the model's and the teacher's inputs."""
        return ("flow",) if self.reads_motion else ()

    @property
    def distills_logits(self) -> bool:
        """Whether the teacher's logits are distilled, which requires both models to have the same classes."""
        return False

    @property
    def subsets(self) -> tuple[str, ...]:
        """The subsets that are trained on."""
        return ("train",)

    @property
    def is_semi_supervised(self) -> bool:
        """Whether the videos outside ``train_fraction`` are used without their labels, instead of being dropped."""
        return False

    @property
    def needs_strength(self) -> bool:
        """Whether the objective reads the per-frame motion strength tables."""
        return False

    @property
    def learned_boxes(self) -> TrainingBoxes:
        """The boxes used for training at each keyframe."""
        return TrainingBoxes()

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
    def passes(self) -> int:
        """Cost of a training step in forward passes. A backward pass counts as two."""
        return 1 if self.is_frozen else 3

    def views(self, modality: str, sampling: SamplingConfig) -> list[SamplingConfig]:  # noqa: ARG002
        """Return the length, stride and size of each clip that a sample has in a modality, given the recipe's."""
        return [sampling]

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Yield ``(key, reason)`` for each recipe setting that is incompatible with this objective."""
        if recipe.val_every and self.task is None:
            yield "val_every", f"the objective `{self.name}` trains no classifier to validate; set 0"
        if recipe.epochs is not None and self.needs_keyframes:
            yield "epochs", f"the objective `{self.name}` samples keyframes, and epochs count videos; set steps"
        if recipe.class_balanced and self.needs_keyframes:
            yield "class_balanced", f"the objective `{self.name}` samples keyframes, not videos; set false"
        if recipe.precise_bn_batches and self.is_frozen:
            yield "precise_bn_batches", "a frozen backbone keeps its BatchNorm statistics; set 0"
        for name, reason in self.unsuited.items():
            if name == "mixup" and recipe.mixup is not None:
                yield "mixup", f"the objective `{self.name}` {reason}; leave it out"
            elif getattr(recipe.sampling, name, None) is not None:
                yield "sampling", f"{name}: the objective `{self.name}` {reason}; leave it out"

"""The inference config: all that is needed to rebuild a saved model and to prepare its input.

It is stored under ``config`` in the metadata of a weights file and is part of the file format. If you add, rename or
remove one of its keys, increase ``pipeline_lib.artifacts.provenance.FORMAT_VERSION``. The training spec is
stored next to it as provenance and is never validated, so training keys can change freely.
"""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import Field, PositiveFloat, field_serializer

from pipeline_lib.config.base import Section
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import Averaged, EvalConfig
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_base import ObjectiveSettings
from pipeline_lib.config.objective_registry import HEADS
from pipeline_lib.config.registry import TASKS, eval_modalities
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.utils.errors import UserError

SAMPLING_KEYS = {
    "num_frames",
    "stride",
    "fps",
    "spacing",
    "frame_offset",
    "interpolate",
    "pad_mode",
    "crop",
    "resize",
    "short_side",
}


class EnsembleConfig(Section):
    """How the predictions of an ensemble's members are combined."""

    name: str
    weights: tuple[PositiveFloat, ...] = Field(min_length=1)
    average: Averaged = "scores"
    per_view: bool = False
    """Whether the members have the same views, which are combined one by one. This matters only for ``logits``."""
    evaluations: dict[str, dict[str, Any]] = {}
    """The ensemble's ``num_videos`` and ``metrics`` by protocol, for its model card."""


class InferenceConfig(Section):
    """The architecture, classes and preprocessing of a saved model."""

    model: ModelConfig
    modality: Literal["rgb", "flow", "rgb+flow"] = "rgb"
    two_dimensional: bool = False
    """True for an image model, which is inflated when a training starts from it."""
    task: str | None = None
    """What the model was trained to predict. None for a backbone that only provides features."""
    has_classifier: bool = True
    """False if the backbone outputs pooled features instead of logits."""
    multi_label: bool = False
    """Whether each class has its own sigmoid, instead of a softmax over all."""
    head: ModelConfig | None = None
    """An additional detection head or flow decoder."""
    num_classes: int | None = None
    classes: tuple[str, ...] | None = None
    """Class names in logit order. None if the publisher of an imported checkpoint does not provide them."""
    sampling: SamplingConfig | None = None
    """How clips are sampled and resized. None if the publisher of an imported checkpoint does not document it."""
    protocol: EvalConfig | None = Field(default=None, exclude_if=lambda protocol: protocol is None)
    """The clips and crops that a classifier is evaluated with. If None, inference takes ten center crops."""
    frame_format: FrameFormat | None = None
    motion: Motion | None = None
    """How flow is computed. None unless flow is the model's input or target."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Autocast dtype on a GPU."""

    @field_serializer("sampling")
    def _drop_augmentations(self, sampling: SamplingConfig | None) -> dict[str, Any] | None:
        return None if sampling is None else sampling.model_dump(mode="json", include=SAMPLING_KEYS)

    @field_serializer("motion")
    def _drop_video_selection(self, motion: Motion | None) -> dict[str, Any] | None:
        return None if motion is None else motion.model_dump(mode="json", exclude={"training_videos_only"})

    @classmethod
    def from_training(
        cls,
        spec: TrainingSpec,
        classes: Sequence[str],
        frame_format: Mapping[str, Any] | None,
    ) -> Self:
        """Extract the config of the model that a training produces.

        Args:
            spec: The training.
            classes: Class names, in the order of the logits.
            frame_format: The settings that the frames were stored with, if known.
        """
        objective = spec.objective
        head = None
        if objective.aux_head is not None:
            options = objective.model_dump(mode="json", include=objective.aux_head_keys)
            head = ModelConfig(name=options.pop("name"), options=options)

        uses_flow = "flow" in eval_modalities(objective.task or "classification", spec.modality)
        return cls(
            model=spec.model,
            modality=spec.modality,
            # Inference treats both kinds of classification alike, except for the activation.
            task="classification" if objective.predicts_logits else objective.task,
            has_classifier=objective.has_classifier,
            multi_label=getattr(objective, "multi_label", False),
            head=head,
            num_classes=len(classes),
            classes=classes,
            sampling=spec.recipe.sampling,
            protocol=spec.protocol if objective.predicts_logits else None,
            frame_format=frame_format,
            motion=spec.motion_kind if uses_flow else None,
            precision=spec.recipe.precision,
        )

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, Any], path: Path) -> Self:
        """Parse and validate the config in the metadata of the weights file at ``path``."""
        if not isinstance(metadata.get("config"), Mapping):
            raise UserError(
                f"{path} has no inference config in its metadata. Train the model again, or convert a third-party "
                "checkpoint with `flowdistill weights import`."
            )

        try:
            config = parsed(cls, metadata["config"], "config")
            if config.model.name in NETWORKS:
                config._check_names()
        except UserError as error:
            raise UserError(
                f"{path} was saved by an incompatible version of flowdistill ({str(error).rstrip('. ')}). Upgrade "
                "pipeline_lib, or train or import the model again with this version."
            ) from None

        if config.model.name not in NETWORKS:
            raise UserError(
                f"{path} holds the unknown model {config.model.name!r}. Load the plug-in that registers it, with "
                "`--plugin FILE` or `load_model(..., plugins=[FILE])`, or upgrade flowdistill if it is a newer model."
            )
        return config

    def _check_names(self) -> None:
        for key, name, valid in (("task", self.task, TASKS), ("head", self.head and self.head.name, HEADS)):
            if name is not None and name not in valid:
                raise UserError(f"unknown {key} {name!r}")
        # These properties validate their options.
        _ = self.model.parsed_options, self.head_settings, self.motion and self.motion.parsed_parameters

    @property
    def head_settings(self) -> ObjectiveSettings | None:
        """The objective settings that build ``head``."""
        if self.head is None:
            return None
        defaults = HEADS[self.head.name]
        return parsed(type(defaults), defaults.model_dump() | self.head.options, "config.head.options")

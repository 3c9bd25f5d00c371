"""Configuration of the targets ``distill_NAME``, which run D3D's comparison on any classification dataset."""

from typing import Any, Literal

from pydantic import Field, NonNegativeFloat, NonNegativeInt, PositiveFloat, PositiveInt, field_validator

from pipeline_lib.config.base import PositiveFraction, Section
from pipeline_lib.config.experiments import sweep_suffix
from pipeline_lib.config.models import ModelConfig

# The settings reach the jobs only through the experiments that they are expanded to.
EXCLUDE_FROM_FINGERPRINT = True

PREFIX = "distill_"
"""The prefix that turns the name of a dataset into the name of its target."""
AUTO = "auto"
DEFAULT_MODEL = "student"
"""The short name of the model to deploy. It is fixed in advance, so no test video takes part in choosing it."""
ENSEMBLES = {
    DEFAULT_MODEL: ("baseline", "two_phase", "encoder"),
    "control": ("baseline", "undistilled", "untrained_encoder"),
    "two_stream": ("baseline", "teacher"),
}
"""The roles of each ensemble's members."""
SWEPT_KEY = "objective.distill_weight"


def experiment_name(dataset: str, role: str) -> str:
    """Return the name of the experiment that has a role, such as ``teacher``, in the target of a dataset."""
    return f"{PREFIX}{dataset}_{role}"


class PresetTraining(Section):
    """How one training of a preset differs from the RGB baseline."""

    length: PositiveFloat = 1.0
    """Length of the schedule, relative to the baseline's."""
    overrides: dict[str, Any] = {}
    """Overrides of the preset's recipe. A learning rate keeps its ratio to the baseline's if you change that."""


class DistillPreset(Section):
    """The defaults of a target ``distill_NAME``."""

    description: str
    notes: list[str] = []
    """Notes that are printed before training, and shown in the report."""
    final_note: str = ""
    """A note that `flowdistill distill` prints after its results."""
    model: ModelConfig
    """The network of both streams."""
    init_from: str
    """Its initial weights. Unless these are ``random``, another model starts from its own published video weights or,
    if it has none, from ImageNet weights. Weights with a record bring their own input, flow and protocol."""
    frame_format: str
    large_frame_format: str
    """The frame format for models whose clips do not fit into ``frame_format``."""
    motion: str
    recipe: str
    objective: dict[str, Any] = {}
    """Options of the loss on the labels."""
    protocols: list[str]
    teacher: PresetTraining = PresetTraining()
    stem: PresetTraining | None = None
    """Phase 1 of two-phase distillation. If null, the student's motion network comes from the preset ``small``."""
    two_phase: PresetTraining = PresetTraining()
    """Phase 2 of two-phase distillation."""


class DistillConfig(Section):
    """The settings of the target ``distill_NAME`` for the dataset ``NAME`` (docs/distill.md). All are optional."""

    preset: str = AUTO
    """A key of ``distill_presets``. ``auto`` chooses ``gpu`` if the jobs have a GPU and ``small`` otherwise, unless
    ``model`` suits only one of them. The output folder remembers that choice."""
    model: ModelConfig | None = None
    """The network of both streams. If it takes only RGB, the teacher keeps the preset's."""
    init_from: str | None = None
    """The initial weights of both streams: published weights, a checkpoint, ``imagenet`` or ``random``. If null,
    the preset decides. The teacher starts from the publisher's flow weights instead, if there are any."""
    distill_weight: list[NonNegativeFloat] = Field(default=[1.0], min_length=1)
    """λ, the weight of the distillation loss. Each value trains a student. D3D uses 1 (section 5.3)."""
    seeds: list[NonNegativeInt] = Field(default=[0], min_length=1)
    """Each seed trains every model again, including the teacher."""
    splits: list[PositiveInt] | None = None
    """The splits to run. If null, all splits of the dataset."""
    controls: bool = False
    """Also train the default student's networks without any flow, for as many steps as the student and its teacher."""
    train_fraction: PositiveFraction = 1.0
    """Fraction of each class's training videos whose labels are used."""
    unlabeled: bool = False
    """Let the students also learn from the videos without labels. This needs a length in ``overrides.steps``."""
    frame_format: str | None = None
    """A key of ``frame_formats``. If null, the preset's, at the frame rate of the initial weights."""
    motion: str | None = None
    """The teacher's optical flow, a key of ``motions``. If null, that of its initial weights, or else the preset's."""
    subset: Literal["validation", "test"] = "validation"
    """The subset on which the models are compared. `flowdistill distill` sets ``test`` if your split has one."""
    protocols: list[str] | None = None
    """The evaluation protocols, keys of ``protocols``. If null, that of the initial weights, or else the preset's."""
    objective: dict[str, Any] = {}
    """Options of the loss on the labels, for every model: ``label_smoothing``, ``class_weights``, ``multi_label``."""
    overrides: dict[str, Any] = {}
    """Overrides of the preset's recipe. The length and the learning rate are those of the baseline and the D3D student,
    and the other trainings keep their proportions. The classifier on the motion encoder has the recipe
    ``motion_fisher``, and takes only ``class_balanced`` and ``sampling.flip`` from here."""
    motion_overrides: dict[str, Any] = {}
    """If ``model`` is not the network of the preset ``small``, the student's motion network and its teacher follow that
    preset instead of ``overrides``. This changes their recipe."""

    def models(self, dataset: str) -> dict[str, str]:
        """Map the short name of each compared model to its experiment, in the order of the results table.

        Examples:
            >>> DistillConfig(distill_weight=[1, 10]).models("mine")["d3d_10"]
            'distill_mine_d3d_distill_weight_10'
        """
        roles = [DEFAULT_MODEL, *(["control"] if self.controls else []), *ENSEMBLES[DEFAULT_MODEL]]
        models = {role: experiment_name(dataset, role) for role in roles}
        for position, weight in enumerate(self.distill_weight):
            name = f"d3d_{weight:g}" if position else "d3d"
            models[name] = experiment_name(dataset, "d3d") + sweep_suffix(SWEPT_KEY, weight)
        return models | {role: experiment_name(dataset, role) for role in ("teacher", "two_stream")}

    @field_validator("distill_weight", "seeds", mode="before")
    @classmethod
    def _accept_one_value(cls, value: Any) -> Any:
        return [value] if isinstance(value, int | float) else value

    @field_validator("distill_weight", "seeds")
    @classmethod
    def _check_unique(cls, values: list[float]) -> list[float]:
        if len(set(values)) < len(values):
            raise ValueError(f"{values} lists a value twice")
        return values

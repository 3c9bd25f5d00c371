"""Configuration of training recipes."""

from math import inf
from typing import Annotated, Any, Literal, TypeAlias

from pydantic import (
    AfterValidator,
    Field,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    ValidationInfo,
    field_validator,
    model_validator,
)

from pipeline_lib.config.base import Fraction, PathText, PositiveFraction, ProperFraction, Section


class OptimizerConfig(Section):
    """Optimizer and its hyperparameters."""

    name: Literal["sgd", "adamw"] = "sgd"
    momentum: float = 0.9
    """Momentum for SGD, or β1 for AdamW."""
    beta2: float = Field(default=0.999, gt=0, lt=1)
    """β2 for AdamW."""
    nesterov: bool = False
    weight_decay: NonNegativeFloat = 1e-7
    weight_decay_norm: NonNegativeFloat | None = None
    """Weight decay for normalization layers and for all biases. If null, the same as ``weight_decay``."""
    max_grad_norm: PositiveFloat | None = None
    head_lr_scale: PositiveFloat = Field(default=1.0, exclude_if=lambda scale: scale == 1)
    """Learning rate of the classifier or task head, as a multiple of the schedule's. A new head usually needs a higher
    rate than the pretrained layers."""


class Schedule(Section):
    """Learning rate schedule."""

    name: Literal["step", "cosine"] = "step"
    lr: PositiveFloat
    """Base learning rate, for a batch size of ``base_batch_size`` if that is set and of ``global_batch_size``
    otherwise."""
    base_batch_size: PositiveInt | None = None
    """Reference batch size for the linear scaling rule (Goyal et al. 2017, section 2.1): learning rates are multiplied
    by ``global_batch_size / base_batch_size``. Null disables scaling."""
    milestones: list[int] = []
    """With ``step``: steps at which the learning rate is multiplied by ``gamma``."""
    milestone_epochs: list[PositiveFloat] = []
    """The same in epochs, for a recipe that sets ``epochs``."""
    gamma: float = 0.1
    restarts: list[int] = []
    """With ``step``: steps at which the learning rate is reset to ``lr`` (I3D's flow stream). After a restart, only
    later milestones apply."""
    warmup_steps: NonNegativeInt = 0
    warmup_epochs: NonNegativeFloat = 0.0
    """Replaces ``warmup_steps``, for a recipe that sets ``epochs``."""
    warmup_start_lr: NonNegativeFloat = 0.0
    """Learning rate at the start of warmup. Scaled by ``base_batch_size`` like ``lr``."""

    @model_validator(mode="after")
    def _check_cosine(self) -> "Schedule":
        # An override that switches to cosine would otherwise inherit these and silently ignore them.
        for name in ("milestones", "milestone_epochs", "restarts"):
            if self.name == "cosine" and getattr(self, name):
                raise ValueError(f"{name}: {getattr(self, name)} belong to the schedule `step`; with cosine set []")
        return self


class Colors(Section):
    """Color augmentation, sampled per clip and applied identically to all its frames (MoDist, section 4.1)."""

    brightness: Fraction = 0.0
    """Brightness jitter: the factor is sampled from [1 − brightness, 1 + brightness]."""
    contrast: Fraction = 0.0
    """Contrast jitter: the factor is sampled from [1 − contrast, 1 + contrast]."""
    saturation: Fraction = 0.0
    """Saturation jitter: the factor is sampled from [1 − saturation, 1 + saturation]."""
    jitter: Fraction = 0.0
    """Probability of applying the brightness, contrast and saturation jitter (all together)."""
    grayscale_prob: Fraction = 0.0
    """Probability of converting to grayscale."""
    blur: Fraction = 0.0
    """Probability of Gaussian blur, with σ sampled from [0.1, 2] pixels."""

    @model_validator(mode="after")
    def _check_jitter(self) -> "Colors":
        if (self.jitter > 0) != any((self.brightness, self.contrast, self.saturation)):
            raise ValueError(
                f"jitter: {self.jitter} is the probability that brightness, contrast and saturation change by their "
                "ratios; set it and a ratio above 0, or neither"
            )
        return self


class RandAugment(Section):
    """RandAugment (Cubuk et al. 2020) as in torchvision, applied identically to all frames of an RGB clip."""

    num_ops: PositiveInt = 2
    """Number of operations applied in sequence."""
    magnitude: int = Field(default=9, ge=0, le=30)
    """Magnitude of the operations, from 0 to 30."""
    operations: Literal["all", "colors"] = "all"
    """``all`` uses all of torchvision's operations. ``colors`` omits the geometric ones (shear, translation, rotation),
    which would misalign the frames with their flow."""


def _check_range(bounds: tuple[float, float]) -> tuple[float, float]:
    if not 0 < bounds[0] <= bounds[1] < inf:
        raise ValueError("a range consists of positive numbers in ascending order")
    return bounds


_IS_RANGE = AfterValidator(_check_range)
AreaRange = Annotated[tuple[Fraction, Fraction], _IS_RANGE]
AspectRange = Annotated[tuple[float, float], _IS_RANGE]


class Erasing(Section):
    """Random erasing (Zhong et al. 2020) as in torchvision, with the same rectangle in all frames of a clip.

    Erased pixels are set to zero in the model's input: mid-gray for RGB and no motion for flow.
    """

    probability: PositiveFraction = 0.25
    """Probability of erasing a rectangle from a clip."""
    area: AreaRange = (0.02, 0.33)
    """Range of the erased area, as a fraction of the frame."""
    aspect: AspectRange = (0.3, 3.3)
    """Range of the rectangle's aspect ratio (height / width), sampled log-uniformly."""


class MixupConfig(Section):
    """MixUp (Zhang et al. 2018) and CutMix (Yun et al. 2019) as in torchvision.

    Each clip is mixed with its predecessor in the global batch, using one λ per step. The loss is λ · loss(label) + (1
    − λ) · loss(other label). A teacher receives the same mixed input as the student.
    """

    mixup_alpha: NonNegativeFloat = 0.0
    """MixUp α, with λ ~ Beta(α, α). 0 disables MixUp."""
    cutmix_alpha: NonNegativeFloat = 0.0
    """CutMix α. 0 disables CutMix. If both are enabled, each step picks one with equal probability."""
    probability: PositiveFraction = 1.0
    """Probability of mixing a batch."""

    @model_validator(mode="after")
    def _check_alphas(self) -> "MixupConfig":
        if not (self.mixup_alpha or self.cutmix_alpha):
            raise ValueError("mixup_alpha: 0 and cutmix_alpha: 0 mix nothing; set one above 0, or leave `mixup` out")
        return self


PadMode: TypeAlias = Literal["loop", "clamp", "pad"]
"""Padding past the end of a video. ``loop`` repeats the video (I3D, section 2.5: "looping the video as many times as
necessary"), ``clamp`` repeats the last frame (PySlowFast's ``temporal_sampling`` in datasets/decoder.py), and ``pad``
fills the model's input with zeros."""

SHORT_SIDE = (256, 256)

MIN_BATCH_SIZE = 2
"""Smallest batch size that ``debug_scale`` can produce. BatchNorm and contrastive losses need at least two clips."""
MIN_SYNC_BN_BATCH_SIZE = 8
"""The same with synchronized BatchNorm: one clip per GPU on an 8-GPU node."""


class SamplingConfig(Section):
    """Clip sampling and augmentation. Evaluation and inference use the same settings without the randomness."""

    num_frames: PositiveInt = 64
    stride: PositiveInt = 1
    """Temporal stride, in frames of the frame format or, if ``fps`` is set, in units of 1 / ``fps`` seconds."""
    fps: PositiveFloat | None = None
    """Frame rate at which ``stride`` is measured, regardless of the stored frame rate (PySlowFast's ``TARGET_FPS``). At
    30, a stride of 8 is 8/30 seconds. If null, ``stride`` counts stored frames."""
    spacing: Literal["stride", "segments"] = "stride"
    """``stride`` samples a window of the video. ``segments`` divides the whole video into ``num_frames`` equal segments
    and takes one frame from each: a random one for training and the center one for evaluation. It ignores ``stride``
    and ``fps``."""
    frame_offset: PositiveInt | None = None
    """With ``segments``: pair each frame with the one this many frames later, as flow does. An RGB clip then has
    2 · ``num_frames`` frames, and the clips of an evaluation differ in their position within the segments."""
    interpolate: bool = Field(default=False, exclude_if=lambda interpolate: not interpolate)
    """Where ``stride`` or ``frame_offset`` falls between two stored RGB frames, blend them linearly instead of taking
    the nearest. Motion then has the same speed at every frame rate."""
    pad_mode: PadMode = "loop"
    """Padding for videos shorter than the clip: ``loop`` repeats the video, ``clamp`` repeats the last frame, and
    ``pad`` fills the model's input with zeros (mid-gray, or no motion)."""
    crop: int = Field(default=224, ge=16)
    """Size of the square crop in pixels."""
    resize: tuple[int, int] | None = None
    """Resize frames to this (height, width) in pixels before cropping, without preserving the aspect ratio. Mutually
    exclusive with ``short_side``."""
    short_side: Annotated[tuple[int, int], _IS_RANGE] | None = None
    """Range from which the short side is sampled before cropping, preserving the aspect ratio. Evaluation uses the
    lower bound. Defaults to [256, 256] unless ``resize`` is set."""
    flip: bool = True
    """Apply random horizontal flips in training, if the dataset's ``horizontal_flip`` allows it."""
    area: AreaRange | None = None
    """Scale range of a random resized crop, as fractions of the stored frame's area. If set, ``short_side`` and
    ``resize`` apply to evaluation only."""
    aspect: AspectRange = (3 / 4, 4 / 3)
    """Aspect ratio range (width / height) of the random resized crop, sampled log-uniformly."""
    augmentation: Literal["standard", "none"] = "standard"
    """``standard`` uses random crops and flips. ``none`` uses a center crop."""
    color_jitter: Colors | None = None
    """Color augmentation of RGB training clips. Null disables it."""
    color_mixing: bool = False
    """Mix, invert and rescale the color channels of each RGB clip at random, so that only motion is reliable."""
    rand_augment: RandAugment | None = None
    """RandAugment of RGB training clips, applied before ``color_jitter``. Null disables it."""
    random_erasing: Erasing | None = None
    """Random erasing of training clips. Null disables it."""

    @field_validator("short_side")
    @classmethod
    def _default_short_side(cls, value: tuple[int, int] | None, info: ValidationInfo) -> tuple[int, int] | None:
        return SHORT_SIDE if value is None and info.data.get("resize") is None else value

    @model_validator(mode="after")
    def _check_consistency(self) -> "SamplingConfig":
        if self.resize and self.short_side:
            raise ValueError(f"resize: {list(self.resize)} and short_side exclude each other; set one to null")
        for name, sides in (("resize", self.resize), ("short_side", self.short_side)):
            if sides and min(sides) < self.crop:
                raise ValueError(f"crop: {self.crop} does not fit into {name}, {list(sides)}")
        for name in ("color_jitter", "color_mixing", "rand_augment", "random_erasing", "area"):
            if getattr(self, name) and self.augmentation == "none":
                raise ValueError(f"{name}: needs random sampling, but augmentation `none` takes the center; remove one")
        if self.frame_offset is not None and self.spacing != "segments":
            raise ValueError("frame_offset: frame pairs need `spacing: segments`")
        return self


class Resume(Section):
    """A checkpoint from which a run continues, although its settings have changed since."""

    path: PathText
    """One of the run's own checkpoints. The training continues from its step, with its weights and optimizer state."""
    lr_scale: PositiveFloat = 1.0
    """Multiplies the recipe's learning rate for the remaining steps of this run."""
    attempt: PositiveInt = 1
    """Raise it to continue from the same checkpoint again after you have changed the run's settings or data."""


class Recipe(Section):
    """A training recipe. Comments in the YAML files cite the source of each hyperparameter."""

    source: str
    """Source of the hyperparameters (paper and section)."""
    optimizer: OptimizerConfig
    schedule: Schedule
    steps: NonNegativeInt | None = None
    """Number of optimizer steps. 0 keeps the initial weights, e.g. to evaluate them or use them as a teacher."""
    epochs: PositiveFloat | None = Field(default=None, allow_inf_nan=False)
    """Number of passes over the training videos, with one clip from each. Set either this or ``steps``."""
    min_steps: NonNegativeInt = Field(default=0, exclude_if=lambda steps: not steps)
    """With ``epochs``: the smallest number of steps. On a small dataset, the whole schedule is stretched to it. An
    override of ``epochs`` resets it to 0."""
    global_batch_size: PositiveInt
    """Clips per optimizer step over all devices."""
    micro_batch_size: PositiveInt | None = None
    """Micro-batch size, over which BatchNorm statistics are computed. If null, the whole global batch."""
    sync_bn: bool = False
    """Synchronize BatchNorm statistics across the micro-batches of all processes."""
    batch_norm_momentum: PositiveFraction | None = None
    """Overrides the model's BatchNorm momentum. If null, that is raised where the run is too short for it."""
    precise_bn_batches: NonNegativeInt = 0
    """Number of batches used to recompute BatchNorm running statistics after training (precise BN). 0 disables it."""
    frozen_batch_norm: bool = False
    """Freeze the BatchNorm statistics and affine parameters of the initial weights, as is common for detectors with
    small per-device batches."""
    freeze_until: str | None = Field(default=None, exclude_if=lambda endpoint: endpoint is None)
    """Freeze the pretrained layers up to and including this endpoint. They need no backward pass, and their BatchNorm
    statistics stay fixed."""
    class_balanced: bool = Field(default=False, exclude_if=lambda value: not value)
    """Sample every class equally often, with replacement, instead of every video once per epoch."""
    sampling: SamplingConfig
    mixup: MixupConfig | None = None
    """MixUp and CutMix. Null disables them."""
    dropout: ProperFraction = 0.2
    """Dropout probability before the classifier."""
    precision: Literal["float32", "bfloat16"] = "float32"
    """Autocast dtype on a GPU. GPUs without bfloat16 use float16 with loss scaling, and CPUs always use float32."""
    ema_decay: float | None = Field(default=None, gt=0, lt=1)
    log_every: PositiveInt = 10
    """Logging interval in steps. Each line of metrics.jsonl holds the means over one interval."""
    save_every: PositiveInt = 500
    save_every_minutes: PositiveFloat = Field(default=10.0, exclude=True)
    keep_checkpoints: PositiveInt = Field(default=2, exclude=True)
    """Number of most recent checkpoints to keep, in addition to the best one."""
    val_every: NonNegativeInt | None = None
    """Validation interval in steps. 0 disables validation. Null validates three to ten times for monitoring only,
    unless the whole training has fewer than 500 clips."""
    validation_videos: PositiveInt | None = None
    """Maximum number of videos to validate on, with one center clip each. The sample is the same for all experiments
    and seeds. Null uses all videos with ``val_every``, and up to 1,000 without it."""
    final_weights: Literal["last", "best"] = "last"
    """Which weights to save. ``best`` selects the checkpoint with the lowest validation loss or, without validation,
    the lowest training loss."""
    max_skipped_steps: NonNegativeInt = Field(default=0, exclude=True)
    """Number of steps with a non-finite loss or gradient to skip before aborting the run."""
    stop_on_collapse: bool = Field(default=True, exclude=True)
    """Fail, and keep the checkpoint, if the training stops learning (docs/training.md). If false, only warn."""

    @property
    def runtime_options(self) -> dict[str, Any]:
        """Runtime options, which do not affect the weights and are excluded from the job spec.

        Changing them does not restart a run, so an aborted run can resume with a higher ``max_skipped_steps``.
        """
        return {name: getattr(self, name) for name, field in type(self).model_fields.items() if field.exclude}

    @property
    def num_steps(self) -> int:
        """``steps`` of a recipe that is in steps, such as the result of ``in_steps``."""
        assert self.steps is not None
        return self.steps

    @model_validator(mode="after")
    def _check_length(self) -> "Recipe":
        schedule = self.schedule
        if (self.steps is None) == (self.epochs is None):
            raise ValueError("steps: set exactly one of steps and epochs, and the other to null")
        if self.epochs is None:
            if self.min_steps:
                raise ValueError("min_steps: this needs a recipe in epochs, and this one sets steps")
            for name in ("milestone_epochs", "warmup_epochs"):
                if getattr(schedule, name) and self.steps != 0:
                    raise ValueError(f"schedule.{name}: this needs a recipe in epochs, and this one sets steps")
            return self
        for name in ("milestones", "restarts"):
            if getattr(schedule, name):
                raise ValueError(f"schedule.{name}: these are steps, not epochs; set [] and use milestone_epochs")
        if schedule.warmup_steps and schedule.warmup_epochs:
            raise ValueError("schedule.warmup_epochs: set either this or warmup_steps, and the other to 0")
        if max([schedule.warmup_epochs, *schedule.milestone_epochs]) >= self.epochs:
            raise ValueError(f"schedule: warmup_epochs and milestone_epochs must be less than epochs, {self.epochs:g}")
        return self

    @model_validator(mode="after")
    def _check_batches(self) -> "Recipe":
        micro = self.micro_batch_size
        total = self.global_batch_size
        if micro is not None and micro > total:
            raise ValueError(f"micro_batch_size: {micro} is more than global_batch_size, {total}; set at most that")
        if self.mixup is not None and total < 2:
            raise ValueError("mixup: a clip is mixed with another of its batch; set global_batch_size to at least 2")
        for name in ("sync_bn", "batch_norm_momentum", "precise_bn_batches"):
            if self.frozen_batch_norm and getattr(self, name):
                raise ValueError(f"{name}: with frozen_batch_norm the statistics do not change; leave one of them out")
        return self

    @property
    def micro_batch_sizes(self) -> list[int]:
        """The sizes of a step's BatchNorm batches, on any number of GPUs. Only the last one can be smaller."""
        total = self.global_batch_size
        size = self.micro_batch_size or total
        return [min(size, total - first) for first in range(0, total, size)]

    def sync_bn_problem(self, world_size: int) -> str | None:
        """Explain why ``world_size`` ranks cannot share each batch of SyncBatchNorm, or return None if they can."""
        smallest = self.micro_batch_sizes[-1]
        if smallest >= world_size:
            return None
        return (
            f"with sync_bn, a batch of {smallest} clips cannot be split across {world_size} GPUs or processes. Use at "
            f"most {smallest} GPUs, or a larger micro_batch_size that divides global_batch_size."
        )

    def with_overrides(self, overrides: dict[str, Any]) -> dict[str, Any]:
        """Return the values with ``overrides`` merged in, where ``steps`` and ``epochs`` replace each other."""
        length = {"steps": None, "epochs": None, "min_steps": 0} if overrides.keys() & {"steps", "epochs"} else {}
        values: dict[str, Any] = merged(self.model_dump(mode="json") | self.runtime_options | length, overrides)
        return values

    def in_steps(self, num_videos: int) -> "Recipe":
        """Return a copy with all epochs converted to steps, for a training set of ``num_videos``."""
        if self.epochs is None:
            return self

        clips_per_epoch = max(num_videos, self.min_steps * self.global_batch_size / self.epochs)

        def steps(epochs: float) -> int:
            return round(epochs * clips_per_epoch / self.global_batch_size)

        schedule = self.schedule.model_copy(
            update={
                "milestones": [max(1, steps(epoch)) for epoch in self.schedule.milestone_epochs],
                "milestone_epochs": [],
                "warmup_steps": self.schedule.warmup_steps or steps(self.schedule.warmup_epochs),
                "warmup_epochs": 0.0,
            }
        )
        changes = {"steps": max(1, steps(self.epochs)), "epochs": None, "min_steps": 0, "schedule": schedule}
        return self.model_copy(update=changes)

    def downscaled(self, debug_scale: float) -> "Recipe":
        """Return a copy with all step counts and the batch size scaled by ``debug_scale``, in (0, 1].

        Learning rates follow the linear scaling rule (Goyal et al. 2017, section 2.1). A batch larger than one
        micro-batch is rounded down to a multiple of the micro-batch size.
        """
        if debug_scale == 1.0:
            return self

        def shorter(steps: int) -> int:
            return max(1, round(steps * debug_scale))

        schedule = self.schedule
        micro_batch_size = self.micro_batch_size
        min_batch_size = MIN_SYNC_BN_BATCH_SIZE if self.sync_bn else MIN_BATCH_SIZE
        batch_size = min(self.global_batch_size, max(min_batch_size, round(self.global_batch_size * debug_scale)))
        if micro_batch_size is not None:
            batch_size -= batch_size % micro_batch_size if batch_size > micro_batch_size else 0
            micro_batch_size = min(micro_batch_size, batch_size)
        # An epoch of smaller batches has more steps.
        epoch_scale = debug_scale * batch_size / self.global_batch_size
        schedule_changes = {
            "milestones": [shorter(step) for step in schedule.milestones],
            "milestone_epochs": [epoch * epoch_scale for epoch in schedule.milestone_epochs],
            "warmup_epochs": schedule.warmup_epochs * epoch_scale,
            "restarts": [shorter(step) for step in schedule.restarts],
            "warmup_steps": round(schedule.warmup_steps * debug_scale),
            "base_batch_size": schedule.base_batch_size or self.global_batch_size,
        }
        changes = {
            "steps": self.steps and shorter(self.steps),
            "epochs": self.epochs and self.epochs * epoch_scale,
            "min_steps": self.min_steps and shorter(self.min_steps),
            "global_batch_size": batch_size,
            "micro_batch_size": micro_batch_size,
            "val_every": self.val_every and shorter(self.val_every),
            "precise_bn_batches": self.precise_bn_batches and shorter(self.precise_bn_batches),
            "schedule": schedule.model_copy(update=schedule_changes),
        }
        if self.batch_norm_momentum is not None:
            # The initial statistics must decay as far as in the full run.
            changes["batch_norm_momentum"] = 1 - (1 - self.batch_norm_momentum) ** (1 / debug_scale)
        return self.model_copy(update=changes)


def merged(base: Any, changes: Any) -> Any:
    """Return ``base`` updated with ``changes``. Mappings are merged recursively; other values are replaced."""
    if isinstance(base, dict) and isinstance(changes, dict):
        return base | {name: merged(base.get(name), value) for name, value in changes.items()}
    return changes

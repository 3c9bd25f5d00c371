"""Configuration of training objectives. ``objective_registry`` selects one of these classes by its name."""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal, Self

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    NonNegativeFloat,
    NonNegativeInt,
    PositiveFloat,
    PositiveInt,
    model_validator,
)

from pipeline_lib.config.base import PositiveFraction, ProperFraction
from pipeline_lib.config.data import builtin_or_plugin, one_of
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_base import ObjectiveSettings
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.config.training import Recipe, SamplingConfig

BUILTIN_OBJECTIVES = (
    "classification",
    "distillation",
    "stem_distillation",
    "flow_regression",
    "flow_histograms",
    "modist",
    "detection",
    "joint_detection",
)
BUILTIN_DISTANCES = ("mse", "mse_literal", "kl")


class LabelLoss(ObjectiveSettings):
    """The options of the loss on the labels, which a baseline and a student share."""

    label_smoothing: ProperFraction = 0.0
    """Label smoothing of the cross-entropy."""
    class_weights: bool = False
    """Weight the cross-entropy of each class by the inverse of its number of training videos."""
    multi_label: bool = False
    """Train a sigmoid per class with binary cross-entropy, and evaluate the model by its mAP."""

    @model_validator(mode="after")
    def _check_class_weights(self) -> Self:
        if self.multi_label and self.class_weights:
            raise ValueError("class_weights: with multi_label, per-class thresholds take their place; remove the key")
        return self

    @property
    def task(self) -> str | None:
        return "multi_label" if self.multi_label else "classification"

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        yield from super().recipe_problems(recipe)
        if self.multi_label and recipe.mixup is not None:
            yield "mixup", "it does not apply to `multi_label`; set it to null"
        if self.class_weights and recipe.class_balanced:
            yield "class_balanced", "together with `class_weights`, it would overweight the rare classes; use only one"


class Classification(LabelLoss):
    """Supervised classification with cross-entropy."""

    name: Literal["classification"] = "classification"
    module: ClassVar[str] = "pipeline_lib.objectives.classification"
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow", "rgb+flow")
    freeze_backbone: bool = False
    """Linear probing: freeze the backbone in eval mode and train only the classifier."""
    normalize_features: bool = False
    """With ``freeze_backbone``: standardize each feature before the classifier, so that the learning rate does not
    depend on the scale of the features (as in MAE's linear probe, He et al. 2022, appendix A.1). The mean and standard
    deviation are measured on training clips before the first step, and are folded into the final linear layer."""

    @model_validator(mode="after")
    def _check_options(self) -> "Classification":
        if self.normalize_features and not self.freeze_backbone:
            raise ValueError("normalize_features: it needs a frozen backbone; set freeze_backbone to true too")
        return self

    @property
    def is_frozen(self) -> bool:
        return self.freeze_backbone


class Distillation(LabelLoss):
    """Knowledge distillation: cross-entropy + λ · distance(student, teacher) (D3D, equations 1 and 2)."""

    name: Literal["distillation"] = "distillation"
    module: ClassVar[str] = "pipeline_lib.objectives.distillation"
    needs_teacher: ClassVar[bool] = True
    resamples_for_teacher: ClassVar[bool] = True
    endpoint: str = "logits"
    """Student layer to distill into."""
    teacher_endpoint: str | None = None
    """Teacher layer to distill from. If null, the same as ``endpoint``."""
    adapter: Literal["auto", "none"] = "auto"
    """How to handle student and teacher features of different shapes. ``auto`` trains a 1×1×1 convolution from the
    student's to the teacher's channels and resamples its output to the teacher's T×H×W; it is not saved in the final
    weights. ``none`` raises an error. Logits and features of equal shape never use an adapter."""
    distill_weight: NonNegativeFloat = 1.0
    """Weight of the distillation loss (λ in equation 1)."""
    distance: Annotated[
        str, AfterValidator(one_of(BUILTIN_DISTANCES, PLUGINS["distance"])), builtin_or_plugin(BUILTIN_DISTANCES)
    ] = "mse"
    """Distillation loss. ``mse`` averages over all elements; ``mse_literal`` follows equation 2 literally (sum / (N −
    1)); ``kl`` is the KL divergence at ``temperature``. Plug-ins can add others."""
    temperature: PositiveFloat = 1.0
    ce_weight: NonNegativeFloat = 1.0
    """Weight of the cross-entropy. 0 gives the paper's variant without action loss."""
    pooled: bool = False
    """Average-pool features over time and space before the loss, as in MARS (Crasto et al. 2019)."""
    unlabeled: bool = False
    """Also distill on videos without labels: the dataset's ``unlabeled`` subset, and the training videos that
    ``train_fraction`` leaves out. The cross-entropy is still averaged over the labeled videos only."""

    @model_validator(mode="after")
    def _check_options(self) -> "Distillation":
        if (self.endpoint == "logits") != self.distills_logits:
            raise ValueError("teacher_endpoint: logits are distilled from logits, features from features")
        if not self.ce_weight and not self.distill_weight:
            raise ValueError("distill_weight: with `ce_weight: 0` too, the loss is always 0; make one of them positive")
        if self.temperature != 1.0 and self.distance != "kl":
            raise ValueError(f"temperature: `{self.distance}` has none; set distance to kl, or leave it out")
        return self

    @property
    def subsets(self) -> tuple[str, ...]:
        return ("train", "unlabeled") if self.unlabeled else ("train",)

    @property
    def is_semi_supervised(self) -> bool:
        return self.unlabeled

    @property
    def teacher_layer_name(self) -> str:
        return self.teacher_endpoint or self.endpoint

    @property
    def distills_logits(self) -> bool:
        return self.teacher_layer_name == "logits"

    @property
    def task(self) -> str | None:
        """The kind of classification, or None if neither the labels nor the teacher's logits train the classifier."""
        if not self.ce_weight and not self.distills_logits:
            return None
        return super().task


class StemDistillation(ObjectiveSettings):
    """Phase 1 of two-phase distillation: train an RGB stem below a frozen copy of the flow teacher, without labels.

    Phase 2 is an ordinary experiment with this one as its ``init_from``. An RGB teacher can take the place of the flow
    teacher, as a control for what the flow contributes.
    """

    name: Literal["stem_distillation"] = "stem_distillation"
    module: ClassVar[str] = "pipeline_lib.objectives.stem_distillation"
    task: ClassVar[None] = None
    needs_teacher: ClassVar[bool] = True
    copies_teacher: ClassVar[bool] = True
    modalities: ClassVar[tuple[str, ...]] = ("rgb",)
    endpoints: list[str] = Field(min_length=1)
    """Layers whose features are matched. The stem, which is trained, is everything up to the first of them."""
    unlabeled: bool = True
    """Also train on the dataset's ``unlabeled`` subset."""

    @property
    def subsets(self) -> tuple[str, ...]:
        return ("train", "unlabeled") if self.unlabeled else ("train",)


class FlowRegression(ObjectiveSettings):
    """Optical flow regression by a decoder on an intermediate layer, with the action loss (D3D, section 3.1)."""

    name: Literal["flow_regression"] = "flow_regression"
    module: ClassVar[str] = "pipeline_lib.objectives.flow_regression"
    reads_motion: ClassVar[bool] = True
    needs_flow: ClassVar[bool] = True
    unsuited: ClassVar[dict[str, str]] = {
        "random_erasing": "predicts flow for every pixel, which is undefined for erased ones",
        "mixup": "predicts the flow of one clip, which is undefined for mixed clips",
    }
    aux_head_keys: ClassVar[set[str]] = {"endpoint", "decoder", "decoder_width", "unit"}
    endpoint: str = "MaxPool_3a_3x3"
    """Layer that feeds the decoder. The flow rows of Table 6 use the paper's layer 3A."""
    decoder: Literal["simple", "spatial", "pwc", "none"] = "pwc"
    """Decoder architecture. D3D names the Simple decoder in section 4.1 and the PWC decoder in section 5.6. With
    ``none`` the layer itself outputs flow (``predicted_flow`` of ``s3dg_predicted_flow``)."""
    decoder_width: PositiveFraction = 1.0
    """Width multiplier of the ``pwc`` decoder's channels (128, 128, 96, 64, 32), for narrower backbones."""
    unit: Literal["pixels", "bound"] = "pixels"
    """Unit of the flow loss and end-point error: ``pixels`` of the input clip, or multiples of the motion's ``bound``
    (20 px for ``tvl1``). The paper gives no unit for the loss but reports end-point errors in pixels (Table 1: 2.92 for
    zero flow). The initial flow loss is 3.8 in pixels and 0.056 in units of the bound, against a cross-entropy of 5.99,
    so with ``bound`` a weight of 1 has almost no effect."""
    flow_weight: NonNegativeFloat = 1.0
    """Weight of the flow loss."""
    ce_weight: NonNegativeFloat = 1.0
    """Weight of the cross-entropy. If 0, the model is trained and evaluated on flow only and keeps its decoder.
    Otherwise it is evaluated on classification, as in Table 6, and the decoder is discarded."""
    freeze_backbone: bool = False
    """Freeze the backbone and train only the decoder, to probe the features for motion information (section 3.2)."""

    @model_validator(mode="after")
    def _check_trainable(self) -> "FlowRegression":
        if self.endpoint == "logits":
            raise ValueError("endpoint: logits have no spatial grid, which a flow decoder needs")
        if self.freeze_backbone and self.decoder == "none":
            raise ValueError("freeze_backbone: without a decoder (decoder: none) nothing would be trained")
        if self.freeze_backbone and self.ce_weight:
            raise ValueError("freeze_backbone: an action loss discards the trained decoder; set ce_weight to 0")
        return self

    @property
    def task(self) -> str | None:
        return "flow" if self.ce_weight == 0 else super().task

    @property
    def aux_head(self) -> str | None:
        return "pipeline_lib.tasks.flow_probe.head" if self.task == "flow" else None

    @property
    def is_frozen(self) -> bool:
        return self.freeze_backbone


class FlowHistograms(ObjectiveSettings):
    """Train the model ``motion_encoder`` to regress histograms of optical flow, then fit its codebooks. No labels."""

    name: Literal["flow_histograms"] = "flow_histograms"
    module: ClassVar[str] = "pipeline_lib.objectives.flow_histograms"
    task: ClassVar[None] = None
    has_classifier: ClassVar[bool] = False
    reads_motion: ClassVar[bool] = True
    needs_flow: ClassVar[bool] = True
    modalities: ClassVar[tuple[str, ...]] = ("rgb",)
    unsuited: ClassVar[dict[str, str]] = dict.fromkeys(
        ("random_erasing", "mixup"), "predicts the flow of one whole clip"
    )
    codebook_clips: int = Field(default=200, ge=4)
    """Number of synthetic clips to which the codebooks of the Fisher vectors are fitted."""


class MotionDistillation(ObjectiveSettings):
    """Self-supervised contrastive learning between a visual and a motion pathway (MoDist, section 3.1)."""

    name: Literal["modist"] = "modist"
    module: ClassVar[str] = "pipeline_lib.objectives.modist.loss"
    task: ClassVar[None] = None
    has_classifier: ClassVar[bool] = False
    modalities: ClassVar[tuple[str, ...]] = ("rgb",)
    unsuited: ClassVar[dict[str, str]] = dict.fromkeys(
        ("rand_augment", "random_erasing", "mixup"),
        "changes its two views by `sampling.color_jitter` alone, as its paper does",
    )
    losses: list[Literal["visual", "motion", "cross"]] = Field(default=["visual", "motion", "cross"], min_length=1)
    """Loss terms of equation 3: Lv, Lm and Lmv. ``[visual]`` is the paper's RGB-only baseline."""
    temperature: PositiveFloat = 0.1
    """Temperature (τ in equation 1)."""
    bank_size: PositiveInt = 65536
    """Number of entries in each memory bank."""
    momentum: ProperFraction = 0.999
    """EMA decay of the momentum encoders."""
    dimension: PositiveInt = 128
    """Embedding dimension."""
    num_hidden: NonNegativeInt = 1
    """Number of hidden layers in the projection heads. The paper does not specify it. The official code has one
    (``CONTRASTIVE_HEAD_LAYERS: 2``), like MoCo v2; CVRL has 3."""
    hidden_width: PositiveInt | None = 2048
    """Hidden width of both projection heads, even though the motion features have only 256 channels. The default is
    ``CONTRASTIVE_HIDDEN_DIM: 2048`` from the official code (amazon-science/self-supervised-maclr,
    slowfast/config/defaults.py; ContrastiveCodeHead in slowfast/models/head_helper.py). If null, each head uses its
    pathway's feature dimension."""
    projection_norm: bool = True
    """Use BatchNorm in the projection heads, as in SimCLR. The paper does not specify this. Without it, the cross-modal
    loss can collapse the embeddings (docs/negative-results.md)."""
    motion_network: ModelConfig = ModelConfig(name="modist_motion_r50")
    """Model of the motion pathway. It is discarded after pretraining."""
    motion_frames: PositiveInt = 16
    motion_stride: PositiveInt = 4
    threshold: NonNegativeFloat = 0.02
    """Sample only motion clips whose motion strength exceeds this (γ, sections 3.1 and 4.1). 0 accepts any clip."""
    threshold_of: Literal["frame", "clip_fraction"] = "frame"
    """Quantity compared with γ. ``frame`` (section 3.1): Σ P / K of every frame in the clip, in the motion's units (P
    is in [0, 10] for flow edges). ``clip_fraction``: the clip mean divided by the motion's bound, in [0, 1], which is
    ten times stricter for flow edges."""
    jitter: bool = True
    """Sample the start time of each clip independently. If false, vq is aligned with mk, and vk with mq."""

    @model_validator(mode="after")
    def _check_options(self) -> "MotionDistillation":
        if self.threshold_of == "clip_fraction" and self.threshold >= 1.0:
            raise ValueError(f"threshold: {self.threshold}; with threshold_of `clip_fraction` it must be below 1")
        if self.reads_motion and "cross" not in self.losses:
            raise ValueError("losses: only `cross` lets the motion pathway teach; add it, or set [visual]")
        return self

    @property
    def reads_motion(self) -> bool:
        return self.losses != ["visual"]

    @property
    def needs_strength(self) -> bool:
        return self.reads_motion and self.threshold > 0

    @property
    def networks(self) -> dict[str, ModelConfig]:
        return {"motion_network": self.motion_network} if self.reads_motion else {}

    @property
    def clip_lengths(self) -> dict[str, int]:
        return {"motion_network": self.motion_frames}

    @property
    def passes(self) -> int:
        """Cost including the key encoder's forward pass. The motion pathway (1/8 of the width) is ignored."""
        return super().passes + 1

    def views(self, modality: str, sampling: SamplingConfig) -> list[SamplingConfig]:
        """Return the query and the key. Motion clips have their own length and stride."""
        if modality == "flow":
            sampling = sampling.model_copy(update={"num_frames": self.motion_frames, "stride": self.motion_stride})
        return [sampling, sampling]

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        yield from super().recipe_problems(recipe)
        if recipe.sampling.spacing == "segments":
            yield "sampling", "spacing: `segments` gives both views the whole video; `modist` needs `stride`"
        if recipe.class_balanced:
            yield "class_balanced", "`modist` uses no labels; set false"
        if not recipe.sync_bn:
            yield "sync_bn", "`modist` needs true, or BatchNorm statistics leak the positive key (MoCo, section 3.3)"


class PluginObjective(ObjectiveSettings):
    """An objective from ``register_objective``. Its other keys are arguments of the registered function."""

    model_config = ConfigDict(extra="allow")
    name: Annotated[str, AfterValidator(one_of(BUILTIN_OBJECTIVES, PLUGINS["objective"]))]
    module: ClassVar[str] = "pipeline_lib.objectives.plugin"
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow", "rgb+flow")
    unsuited: ClassVar[dict[str, str]] = {"mixup": "gets one label per clip"}
    feature_distillation_hint: ClassVar[str] = "pass `teacher_logits=False` to register_objective"

    @property
    def distills_logits(self) -> bool:
        return PLUGINS["objective"][self.name].distills_logits

    @property
    def needs_teacher(self) -> bool:  # type: ignore[override]
        return PLUGINS["objective"][self.name].needs_teacher

    @property
    def reads_motion(self) -> bool:
        return "flow" in self.loss_modalities

    @property
    def loss_modalities(self) -> tuple[str, ...]:
        return PLUGINS["objective"][self.name].modalities

    @property
    def needs_flow(self) -> bool:  # type: ignore[override]
        return self.reads_motion

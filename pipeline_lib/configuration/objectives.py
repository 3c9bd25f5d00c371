"""Objectives: what a training minimizes."""

from collections.abc import Iterator
from typing import Annotated, ClassVar, Literal

from pydantic import Field, model_validator

from pipeline_lib.configuration.detectors import Detection, JointDetection
from pipeline_lib.configuration.objective_settings import Model, ObjectiveSettings
from pipeline_lib.configuration.training import Recipe


class Classification(ObjectiveSettings):
    """Cross-entropy on the labels."""

    name: Literal["classification"] = "classification"
    module: ClassVar[str] = "pipeline_lib.training.objectives.classification"
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow", "rgb+flow")
    label_smoothing: float = Field(default=0.0, ge=0, lt=1)
    frozen: bool = False
    """Train the classifier alone, on features in eval mode: the linear protocol of self-supervised learning."""
    standardized: bool = False
    """With ``frozen``: subtract the batch's mean from each feature and divide by its deviation before the classifier
    (MAE's linear protocol, He et al. 2022, appendix A.1). The final weights hold one linear layer that does this."""

    @model_validator(mode="after")
    def _only_a_frozen_trunk_is_standardized(self) -> "Classification":
        if self.standardized and not self.frozen:
            raise ValueError("standardized: it needs a frozen trunk; set frozen to true too")
        return self

    @property
    def is_frozen(self) -> bool:
        """The trunk, in the linear protocol."""
        return self.frozen

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also a clip that would be standardized alone."""
        yield from super().recipe_problems(recipe)
        group = recipe.batch_norm_batch or recipe.global_batch
        if self.standardized and 1 in (group, recipe.global_batch % group):
            yield (
                "global_batch",
                f"{recipe.global_batch} in groups of {group} leaves a clip alone, whose features have no deviation "
                "to divide by (`standardized`); set a multiple of a `batch_norm_batch` above 1",
            )


class Distillation(ObjectiveSettings):
    """D3D, equations 1 and 2: cross-entropy + weight · distance(student, teacher)."""

    name: Literal["distillation"] = "distillation"
    module: ClassVar[str] = "pipeline_lib.training.objectives.distillation"
    needs_teacher: ClassVar[bool] = True
    endpoint: str = "logits"
    """Of the student."""
    teacher_endpoint: str | None = None
    """Of the teacher; null is the name of the student's."""
    adapter: Literal["auto", "none"] = "auto"
    """Where the features at the two endpoints have unequal shapes: ``auto`` trains a 1×1×1 convolution along, from the
    student's channels to the teacher's, and resamples its output to the teacher's T×H×W; the final weights leave it
    out. ``none`` refuses. Equal shapes, and logits, never have one."""
    weight: float = Field(default=1.0, ge=0)
    """λ of equation 1."""
    distance: Literal["mse", "mse_literal", "kl"] = "mse"
    """``mse`` is the mean over all elements; ``mse_literal`` reads equation 2 to the letter (sum / (N − 1))."""
    temperature: float = Field(default=1.0, gt=0)
    action_weight: float = Field(default=1.0, ge=0)
    """Weight of the cross-entropy; 0 is the paper's variant without action loss."""
    pooled: bool = False
    """Average an endpoint over time and space before the distance, as MARS does (Crasto et al. 2019)."""

    @model_validator(mode="after")
    def _logits_teach_logits(self) -> "Distillation":
        if (self.endpoint == "logits") != self.learns_logits:
            raise ValueError("teacher_endpoint: logits are distilled from logits, features from features")
        return self

    @model_validator(mode="after")
    def _only_a_softmax_has_a_temperature(self) -> "Distillation":
        if self.temperature != 1.0 and self.distance != "kl":
            raise ValueError(f"temperature: `{self.distance}` has none; set distance to kl, or leave it out")
        return self

    @property
    def taught_endpoint(self) -> str:
        """The teacher's endpoint."""
        return self.teacher_endpoint or self.endpoint

    @property
    def learns_logits(self) -> bool:
        """As its endpoint says."""
        return self.taught_endpoint == "logits"

    @property
    def task(self) -> str | None:
        """None where neither the labels nor the teacher's logits train the classifier."""
        return super().task if self.action_weight or self.learns_logits else None


class FlowRegression(ObjectiveSettings):
    """A flow decoder on an endpoint, trained beside the action loss (D3D, section 3.1)."""

    name: Literal["flow_regression"] = "flow_regression"
    module: ClassVar[str] = "pipeline_lib.training.objectives.flow_regression"
    needs_flow: ClassVar[bool] = True
    unsuited: ClassVar[dict[str, str]] = {
        "erasing": "learns the flow of every pixel, and an erased one has none",
        "mixing": "learns the flow of one clip, and a mixture has two",
    }
    endpoint: str = "MaxPool_3a_3x3"
    """Where the decoder attaches; Table 6's flow rows use the paper's layer 3A."""
    decoder: Literal["simple", "spatial", "pwc", "none"] = "pwc"
    """D3D's section 4.1 names the Simple decoder, section 5.6 the PWC one. ``none``: the endpoint predicts flow itself
    (``predicted_flow`` of ``s3dg_predicted_flow``)."""
    decoder_width: float = Field(default=1.0, gt=0, le=1)
    """Factor of the ``pwc`` decoder's channels (128, 128, 96, 64, 32), for narrower networks than the paper's."""
    unit: Literal["pixels", "bound"] = "pixels"
    """What the flow loss and the end-point error are measured in: pixels of the clip that the network sees, or the
    motion kind's bound (20 px for ``tvl1``). The paper prints no unit of the loss. Its end-point errors are in pixels
    (Table 1: 2.92 for no motion at all), and in pixels the loss starts at 3.8 beside a cross-entropy of 5.99, in units
    of the bound at 0.056, where a weight of 1 teaches next to nothing."""
    weight: float = Field(default=1.0, ge=0)
    """Weight of the flow loss."""
    action_weight: float = Field(default=1.0, ge=0)
    """Weight of the cross-entropy; 0 trains on the flow alone. Then the network is judged by the flow that it predicts,
    and keeps its decoder. With an action loss it is judged by its classes, as in Table 6, and the decoder is thrown
    away."""
    freeze: bool = False
    """Train only the decoder, on a frozen network: this measures how much motion its features hold (section 3.2)."""

    @model_validator(mode="after")
    def _has_something_to_train(self) -> "FlowRegression":
        if self.endpoint == "logits":
            raise ValueError("endpoint: logits have no spatial grid, which a flow decoder needs")
        if self.freeze and self.decoder == "none":
            raise ValueError("freeze: without a decoder (decoder: none) nothing would be trained")
        if self.freeze and self.action_weight:
            raise ValueError(
                "freeze: true trains the decoder alone, which is thrown away beside an action loss (action_weight: "
                f"{self.action_weight:g}); set action_weight to 0"
            )
        return self

    @property
    def task(self) -> str | None:
        """Flow, unless the classes are learned too."""
        return "flow" if self.action_weight == 0 else super().task

    @property
    def ending(self) -> str | None:
        """The decoder, where flow is judged."""
        return "pipeline_lib.models.flow_readout" if self.task == "flow" else None

    @property
    def reads_motion(self) -> bool:
        """The flow that is predicted."""
        return True

    @property
    def is_frozen(self) -> bool:
        """All but the decoder."""
        return self.freeze


class MotionDistillation(ObjectiveSettings):
    """MoDist's contrastive objectives between a visual and a motion pathway (its section 3.1); no label is used."""

    name: Literal["modist"] = "modist"
    module: ClassVar[str] = "pipeline_lib.training.objectives.modist"
    has_classifier: ClassVar[bool] = False
    modalities: ClassVar[tuple[str, ...]] = ("rgb",)
    unsuited: ClassVar[dict[str, str]] = dict.fromkeys(
        ("rand_augment", "erasing", "mixing"), "changes its two views by `sampling.colors` alone, as its paper does"
    )
    losses: list[Literal["visual", "motion", "cross"]] = Field(default=["visual", "motion", "cross"], min_length=1)
    """Terms of equation 3: Lv, Lm, Lmv. ``[visual]`` is the paper's RGB-only baseline."""
    temperature: float = Field(default=0.1, gt=0)
    """τ of equation 1."""
    bank_size: int = Field(default=65536, ge=1)
    """Rows of each memory bank."""
    momentum: float = Field(default=0.999, ge=0, lt=1)
    """Share of the old weights that the momentum networks keep at each step."""
    dimension: int = Field(default=128, ge=1)
    """Length of an embedding."""
    num_hidden: int = Field(default=1, ge=0)
    """Hidden layers of the projection heads, whose number the paper does not print; the release has one
    (``CONTRASTIVE_HEAD_LAYERS: 2``), as MoCo v2; CVRL has 3."""
    hidden_width: int | None = Field(default=2048, ge=1)
    """Width of these layers in both pathways, the motion pathway's too, whose features have 256 channels:
    ``CONTRASTIVE_HIDDEN_DIM: 2048`` in the release (amazon-science/self-supervised-maclr, slowfast/config/defaults.py;
    ContrastiveCodeHead in slowfast/models/head_helper.py). null: as wide as the pathway's features."""
    projection_norm: bool = False
    """Batch normalization in the projection heads, as in SimCLR's; the paper does not say whether it has any."""
    motion_network: Model = Model(name="modist_motion_r50")
    """The motion pathway; it is thrown away after the pre-training."""
    motion_frames: int = Field(default=16, ge=1)
    motion_stride: int = Field(default=4, ge=1)
    threshold: float = Field(default=0.02, ge=0)
    """γ (sections 3.1 and 4.1): motion clips are taken only from where the motion is stronger; 0 takes any clip."""
    threshold_of: Literal["frame", "clip_fraction"] = "frame"
    """What must exceed γ. ``frame``, as section 3.1 says: Σ P / K of every frame of the clip, in the unit of the motion
    (P of flow edges lies in [0, 10]). ``clip_fraction``: the mean over the whole clip as a share of the motion's bound,
    in [0, 1]; for flow edges that is ten times stricter."""
    jitter: bool = True
    """Draw each clip's time independently; false aligns vq with mk, and vk with mq."""

    @model_validator(mode="after")
    def _a_share_can_exceed_the_threshold(self) -> "MotionDistillation":
        if self.threshold_of == "clip_fraction" and self.threshold >= 1.0:
            raise ValueError(f"threshold: {self.threshold}; with threshold_of `clip_fraction` it is a share, below 1")
        return self

    @model_validator(mode="after")
    def _a_motion_pathway_teaches(self) -> "MotionDistillation":
        if self.reads_motion and "cross" not in self.losses:
            raise ValueError(
                "losses: only `cross` lets the motion pathway teach the visual one; add it, or set [visual]"
            )
        return self

    @property
    def task(self) -> str | None:
        """Its features are judged by what is fine-tuned from them."""
        return None

    @property
    def reads_motion(self) -> bool:
        """Whether there is a motion pathway."""
        return self.losses != ["visual"]

    @property
    def needs_strength(self) -> bool:
        """Motion clips are taken only from where something moves."""
        return self.reads_motion and self.threshold > 0

    @property
    def networks(self) -> dict[str, Model]:
        """The motion pathway."""
        return {"motion_network": self.motion_network} if self.reads_motion else {}

    @property
    def clip_lengths(self) -> dict[str, int]:
        """Of the motion pathway."""
        return {"motion_network": self.motion_frames}

    @property
    def passes(self) -> int:
        """One more for the keys' pass; the motion pathway, of an eighth of the width, is not counted."""
        return super().passes + 1

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also batch statistics by which a query could tell its key."""
        yield from super().recipe_problems(recipe)
        if recipe.sampling.spacing == "segments":
            yield (
                "sampling",
                "spacing: `segments` gives both views the whole video; the objective `modist` contrasts different "
                "parts of it and needs `stride`",
            )
        if not recipe.synchronize_batch_norm:
            yield (
                "synchronize_batch_norm",
                "false would let batch statistics of a few clips tell a query which key is its own (MoCo, section "
                "3.3); the objective `modist` needs true",
            )


Objective = Annotated[
    Classification | Distillation | FlowRegression | MotionDistillation | Detection | JointDetection,
    Field(discriminator="name"),
]

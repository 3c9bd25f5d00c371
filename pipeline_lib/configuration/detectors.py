"""Objectives of action detection: what a head on boxes reads, and where its boxes come from."""

from collections.abc import Iterator
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from pipeline_lib.configuration.objective_settings import Model, ObjectiveSettings
from pipeline_lib.configuration.proposals import TrainingBoxes
from pipeline_lib.configuration.training import Recipe


class Detection(ObjectiveSettings):
    """What the people in annotated boxes do: a head on the features in each box (MoDist, section 4.4)."""

    name: Literal["detection"] = "detection"
    module: ClassVar[str] = "pipeline_lib.training.objectives.detection"
    has_classifier: ClassVar[bool] = False
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow", "rgb+flow")
    unsuited: ClassVar[dict[str, str]] = {
        "rand_augment": "has boxes, which do not follow the pixels that it moves",
        "mixing": "has boxes, and those of two clips do not fit one picture",
    }
    endpoint: str = "res5"
    """Whose features the head reads. Their stride should be 16 pixels: ``res5`` of a Slow network with
    ``dilated_res5``, ``Mixed_4f`` of an S3D."""
    temporal_pool: Literal["mean", "max"] = "mean"
    """How the features of a clip's time steps become one map."""
    pool_size: int = Field(default=7, ge=1)
    """Cells of RoIAlign along each side of a box; the largest value of each channel is kept."""
    aligned: bool = True
    """Whether RoIAlign takes pixel centers at half positions, as Detectron2 does since 2019 and PySlowFast does."""
    activation: Literal["sigmoid", "softmax"] = "sigmoid"
    """``sigmoid``: somebody may do several things (AVA); ``softmax``: one, or nothing (JHMDB, UCF101-24)."""
    training_boxes: TrainingBoxes = TrainingBoxes()

    @property
    def task(self) -> str | None:
        """Boxes at keyframes."""
        return "detection"

    @property
    def ending(self) -> str | None:
        """The head on boxes."""
        return "pipeline_lib.models.roi_head"

    @property
    def needs_keyframes(self) -> bool:
        """A sample is a keyframe."""
        return True

    @property
    def learned_boxes(self) -> TrainingBoxes:
        """As configured."""
        return self.training_boxes

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also clips that do not lie around a keyframe."""
        yield from super().recipe_problems(recipe)
        if recipe.sampling.spacing == "segments":
            yield "sampling", f"spacing: `segments` spans the whole video; the objective `{self.name}` needs `stride`"


class JointDetection(Detection):
    """A Faster R-CNN over clips: a network of its own proposes boxes on the keyframe and learns along.

    S3D-G, section 5.3, and D3D, section 5.5. Proposals come from a ResNet that sees the keyframe alone, the features
    in each from the video network. What neither paper prints is that of TensorFlow's Object Detection API, on which
    S3D-G is built (``pipeline_lib/models/region_proposals.py``).
    """

    name: Literal["joint_detection"] = "joint_detection"  # type: ignore[assignment]
    module: ClassVar[str] = "pipeline_lib.training.objectives.joint_detection"
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "rgb+flow")
    endpoint: str = "Mixed_4e"
    """Whose features are pooled in each box; its stride should be 16 pixels (S3D-G, section 5.3)."""
    image_depth: Literal[18, 34, 50] = 50
    """Layers of the ResNet that sees the keyframe."""
    image_width: int = Field(default=64, ge=1)
    """Channels of its first layer; less than 64 is for demonstrations."""
    image_start: Literal["imagenet", "random"] = "imagenet"
    """Its first weights; ``start: random`` of the configuration makes them random too."""
    anchor_sizes: list[int] = Field(default=[64, 128, 256, 512], min_length=1)
    """Sides of the square anchors, pixels; each size also comes half and twice as high as wide, with the same area."""
    class_agnostic_boxes: bool = True
    """Whether a proposal has one corrected box for all actions, D3D's change to the detector of AVA's authors (its
    section 5.5), or one for each, as S3D-G's, which has the defaults of TensorFlow's Object Detection API."""
    whole_frames: bool = False
    """Whether a training clip is the whole frame, as ``sampling.resize`` makes it, and not a square crop."""

    @property
    def ending(self) -> str | None:
        """The ResNet, the network that proposes boxes, and the head on them."""
        return "pipeline_lib.models.region_proposals"

    @property
    def finds_boxes(self) -> bool:
        """It does."""
        return True

    @property
    def sees_whole_frames(self) -> bool:
        """As the settings say."""
        return self.whole_frames

    @property
    def frame_network(self) -> Model:
        """The ResNet that sees the keyframe."""
        options = {"depth": self.image_depth, "width": self.image_width, "temporal_kernels": [1, 1, 1, 1]}
        return Model(name="slow_r50", options=options)

    @property
    def first_weights(self) -> dict[str, str]:
        """Those of an image ResNet."""
        source = f"imported/torchvision/resnet{self.image_depth}"
        return {"image_network": source} if self.image_start == "imagenet" else {}

    @property
    def random_start(self) -> dict[str, str]:
        """See ``ObjectiveSettings``."""
        return {"image_start": "random"}

    @model_validator(mode="after")
    def _public_weights_have_one_width(self) -> "JointDetection":
        if self.image_start == "imagenet" and self.image_width != 64:
            raise ValueError(f"image_width: {self.image_width}; ImageNet's weights have 64; set image_start to random")
        return self

    @model_validator(mode="after")
    def _learns_its_own_proposals(self) -> "JointDetection":
        if self.training_boxes.proposals is not None:
            raise ValueError("training_boxes: proposals: this objective finds its own; leave them out")
        return self

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also whole frames of unequal sizes."""
        yield from super().recipe_problems(recipe)
        if self.whole_frames and (recipe.sampling.resize is None or recipe.sampling.area is not None):
            yield (
                "sampling",
                "resize: the objective's `whole_frames` needs frames of one size: give their height and width, and no "
                "`area`",
            )
        if self.whole_frames and recipe.sampling.erasing is not None:
            yield (
                "sampling",
                "erasing: it erases in a square crop, and the objective's `whole_frames` has none; leave it out",
            )

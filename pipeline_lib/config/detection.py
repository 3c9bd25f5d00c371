"""Configuration of the action detection objectives."""

from collections.abc import Iterator
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_base import ObjectiveSettings
from pipeline_lib.config.proposals import TrainingBoxes
from pipeline_lib.config.training import Recipe


class Detection(ObjectiveSettings):
    """Action classification of person boxes with an RoI head (MoDist, section 4.4)."""

    name: Literal["detection"] = "detection"
    module: ClassVar[str] = "pipeline_lib.objectives.detection"
    task: ClassVar[str] = "detection"
    aux_head: ClassVar[str] = "pipeline_lib.tasks.detection.roi_head"
    needs_keyframes: ClassVar[bool] = True
    has_classifier: ClassVar[bool] = False
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "flow", "rgb+flow")
    unsuited: ClassVar[dict[str, str]] = {
        "rand_augment": "has boxes, which do not follow the pixels that it moves",
        "mixup": "has boxes, and those of two clips do not fit one image",
    }
    aux_head_keys: ClassVar[set[str]] = {"endpoint", "temporal_pool", "pool_size", "aligned", "activation"}
    endpoint: str = "res5"
    """Backbone layer that feeds the RoI head. It should have a spatial stride of 16: ``res5`` of a Slow network with
    ``dilated_res5``, or ``Mixed_4f`` of S3D."""
    temporal_pool: Literal["mean", "max"] = "mean"
    """Temporal pooling applied to the feature map before RoIAlign."""
    pool_size: int = Field(default=7, ge=1)
    """Output size of RoIAlign per side. The result is max-pooled over space."""
    aligned: bool = True
    """RoIAlign's ``aligned``: place pixel centers at half-integer coordinates, as in Detectron2 and PySlowFast."""
    activation: Literal["sigmoid", "softmax"] = "sigmoid"
    """``sigmoid`` for multi-label actions (AVA); ``softmax`` for one action or background (JHMDB, UCF101-24)."""
    training_boxes: TrainingBoxes = TrainingBoxes()

    @property
    def learned_boxes(self) -> TrainingBoxes:
        """The configured ``training_boxes``."""
        return self.training_boxes

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also reject segment sampling, which does not center the clip on a keyframe."""
        yield from super().recipe_problems(recipe)
        if recipe.sampling.spacing == "segments":
            yield "sampling", f"spacing: `segments` spans the whole video; the objective `{self.name}` needs `stride`"


class JointDetection(Detection):
    """Faster R-CNN on clips, with a jointly trained region proposal network (S3D-G, section 5.3; D3D, section 5.5).

    A 2D ResNet proposes boxes on the keyframe, and their features are pooled from the video backbone. Details that
    neither paper specifies follow the TensorFlow Object Detection API, on which S3D-G is built
    (``pipeline_lib/tasks/detection/rcnn_head.py``).
    """

    name: Literal["joint_detection"] = "joint_detection"  # type: ignore[assignment]
    module: ClassVar[str] = "pipeline_lib.objectives.joint_detection"
    aux_head: ClassVar[str] = "pipeline_lib.tasks.detection.rcnn_head"
    proposes_boxes: ClassVar[bool] = True
    random_start: ClassVar[dict[str, str]] = {"image_init": "random"}
    modalities: ClassVar[tuple[str, ...]] = ("rgb", "rgb+flow")
    aux_head_keys: ClassVar[set[str]] = Detection.aux_head_keys | {
        "image_depth",
        "image_width",
        "anchor_sizes",
        "class_agnostic_boxes",
    }
    endpoint: str = "Mixed_4e"
    """Backbone layer from which box features are pooled. It should have a spatial stride of 16 (S3D-G, section 5.3)."""
    image_depth: Literal[18, 34, 50] = 50
    """Depth of the keyframe ResNet."""
    image_width: int = Field(default=64, ge=1)
    """Stem width of the keyframe ResNet. Values below 64 are meant for demos."""
    image_init: Literal["imagenet", "random"] = "imagenet"
    """Initial weights of the keyframe ResNet. The top-level ``init_from: random`` also makes them random."""
    anchor_sizes: list[int] = Field(default=[64, 128, 256, 512], min_length=1)
    """Anchor sizes in pixels, as the side of a square. Each is used with aspect ratios 0.5, 1 and 2 at equal area."""
    class_agnostic_boxes: bool = True
    """If true, regress one box for all classes, D3D's change to the AVA detector (section 5.5). If false, regress one
    box per class, as in S3D-G, which uses the defaults of the TensorFlow Object Detection API."""
    whole_frames: bool = False
    """Train on whole frames of size ``sampling.resize`` instead of square crops."""

    @property
    def uses_whole_frames(self) -> bool:
        """The configured ``whole_frames``."""
        return self.whole_frames

    @property
    def frame_network(self) -> ModelConfig:
        """The keyframe ResNet."""
        options = {"depth": self.image_depth, "width": self.image_width, "temporal_kernels": [1, 1, 1, 1]}
        return ModelConfig(name="slow_r50", options=options)

    @property
    def first_weights(self) -> dict[str, str]:
        """ImageNet weights for the keyframe ResNet, unless it is randomly initialized."""
        source = f"imported/torchvision/resnet{self.image_depth}"
        return {"image_network": source} if self.image_init == "imagenet" else {}

    @model_validator(mode="after")
    def _check_image_width(self) -> "JointDetection":
        if self.image_init == "imagenet" and self.image_width != 64:
            raise ValueError(f"image_width: {self.image_width}; ImageNet's weights have 64; set image_init to random")
        return self

    @model_validator(mode="after")
    def _check_no_proposals(self) -> "JointDetection":
        if self.training_boxes.proposals is not None:
            raise ValueError("training_boxes: proposals: this objective finds its own; leave them out")
        return self

    def recipe_problems(self, recipe: Recipe) -> Iterator[tuple[str, str]]:
        """Also reject ``whole_frames`` with a variable frame size or with random erasing."""
        yield from super().recipe_problems(recipe)
        if self.whole_frames and (recipe.sampling.resize is None or recipe.sampling.area is not None):
            yield (
                "sampling",
                "resize: the objective's `whole_frames` needs frames of one size: give their height and width, and no "
                "`area`",
            )
        if self.whole_frames and recipe.sampling.random_erasing is not None:
            yield (
                "sampling",
                "random_erasing: it erases in a square crop, and the objective's `whole_frames` has none; leave it out",
            )

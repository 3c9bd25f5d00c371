"""Where the boxes come from in which a detector looks for actions, and from which it learns them."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field

from pipeline_lib.configuration.base import PathText, Section, named_file


class AnnotatedBoxes(Section):
    """The annotated boxes, each with the score 1."""

    source: Literal["ground_truth"]


class JitteredBoxes(Section):
    """The annotated boxes, moved: what a detector of known quality would find."""

    source: Literal["jittered"]
    shift: float = Field(default=0.1, ge=0, lt=0.5)
    """Each side moves by up to this share of the box's width or height, in or out."""
    seed: int = 0


class BoxFile(Section):
    """Boxes that somebody else has found."""

    source: Literal["file"]
    path: PathText
    """PySlowFast's CSV (video, second, x1, y1, x2, y2, action or nothing, score), MMAction2's pickle (from
    ``video,second`` to rows of x1, y1, x2, y2, score), or a pickle of tubes as ACT's release has them."""
    min_score: float = Field(default=0.0, ge=0, le=1)


class PersonDetector(Section):
    """What is common to detectors that are run on each keyframe."""

    source: Literal["torchvision", "hub"]
    min_score: float = Field(default=0.05, ge=0, le=1)
    short_side: int | None = Field(default=None, ge=32)
    """Frames are enlarged or shrunk to this before; null is the model's own, 800 for most."""


class TorchvisionDetector(PersonDetector):
    """A detector of torchvision's that was trained on COCO."""

    source: Literal["torchvision"]
    model: Literal[
        "fasterrcnn_resnet50_fpn_v2",
        "fasterrcnn_resnet50_fpn",
        "fasterrcnn_mobilenet_v3_large_fpn",
        "fasterrcnn_mobilenet_v3_large_320_fpn",
    ] = "fasterrcnn_resnet50_fpn_v2"
    weights: str = "COCO_V1"
    """A name of torchvision's (in torch's hub cache, or downloaded), or a file with its state dictionary."""
    categories: list[int] = [1]
    """COCO's numbers of what is looked for; 1 is a person."""

    @property
    def weights_file(self) -> Path | None:
        """What ``weights`` names, whether it exists or not; None if that is a name of torchvision's."""
        return named_file(self.weights)


class HubDetector(PersonDetector):
    """A detector of Hugging Face's hub that the package transformers can load: DETR, RT-DETR, D-FINE and others."""

    source: Literal["hub"]
    model: str
    """``OWNER/NAME``, such as ``facebook/detr-resnet-50`` (in the hub's cache, or downloaded), or a folder with its
    files."""
    categories: list[str] = ["person"]
    """What is looked for, by the model's own names."""


Proposals = Annotated[
    AnnotatedBoxes | JitteredBoxes | BoxFile | TorchvisionDetector | HubDetector, Field(discriminator="source")
]

_Share = Annotated[float, Field(ge=0, lt=0.5)]


class BoxJitter(Section):
    """How far the sides of annotated boxes move in training.

    The defaults are AlphAction's (MVIG-SJTU/AlphAction, ``random_aug`` of its ``structures/bounding_box.py``), whose
    authors found it better than learning detected boxes.
    """

    outwards: tuple[_Share, _Share] = (0.2, 0.1)
    """The left and right side by up to this share of the width, the upper and lower one of the height."""
    inwards: tuple[_Share, _Share] = (0.1, 0.05)


class TrainingBoxes(Section):
    """Which boxes a detector learns from; alone it is the annotated ones, as for SlowFast's main table."""

    proposals: str | None = None
    """Name of the ``proposals`` that are learned too. Where they cover nobody, they teach what no action looks like."""
    min_score: float = Field(default=0.9, ge=0, le=1)
    """Proposals of which the person detector is less sure are left out; the default is PySlowFast's for Slow networks
    (``DETECTION_SCORE_THRESH`` of configs/AVA/SLOW_8x8_R50_SHORT.yaml)."""
    overlap: float = Field(default=0.9, gt=0, le=1)
    """From this overlap (IoU) with an annotated box on, a proposal has its labels; otherwise it has none."""
    jitter: BoxJitter | None = None
    """Move the sides of the annotated boxes at random, anew for each sample; ``{}`` as AlphAction does."""

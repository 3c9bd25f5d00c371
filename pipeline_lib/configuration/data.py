"""Datasets, frame formats and motion kinds: what the first stages read."""

import re
from collections.abc import Callable, Iterable
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    Field,
    ValidationError,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic_core import PydanticCustomError

from pipeline_lib.configuration.base import PathText, Section
from pipeline_lib.configuration.formats import FORMATS
from pipeline_lib.configuration.messages import parsed
from pipeline_lib.configuration.motions import METHODS, FlowEdgesParameters, MethodKind, MotionParameters

MOST_SHARDS = 256
"""Shards of a dataset whose number nobody has set, at most."""


class Generated(Section):
    """Parameters of the generated dataset (pipeline_lib/generation/videos.py)."""

    family: Literal["directions", "motions", "trajectories"] = "motions"
    """Which classes and textures (docs/generated.md)."""
    num_train: int = Field(default=320, ge=1)
    num_validation: int = Field(default=160, ge=1)
    num_frames: int = Field(default=20, ge=4)
    short_side: int = Field(default=64, ge=32)
    num_objects: int = Field(default=1, ge=1, le=4)
    """Objects of a video. Above 1 there are two or more, up to so many; each moves in its own way, and the lists hold
    their boxes: a dataset for action detection."""
    misleading_fraction: float = Field(default=0.0, ge=0.0, le=1.0)
    """Share of training videos whose background hue follows the class; never in validation."""
    seed: int = 0


class Filter(Section):
    """Which of the listed videos belong to the dataset; the filters apply in the order of the keys."""

    ids: PathText | None = None
    """File with one video id (or YouTube id) a line; only these are kept."""
    classes: PathText | None = None
    """File with one class name a line; only videos of these are kept."""
    largest_classes: int | None = Field(default=None, ge=1)
    """Only videos of so many classes with the most training videos are kept; of equal classes those whose names come
    first. Mini-Kinetics-200 has the 200 largest of Kinetics-400 (S3D-G, section 3.1)."""
    per_class: dict[Literal["train", "validation"], int] = {}
    """At most so many videos of each class and list, drawn with ``seed``."""
    total: dict[Literal["train", "validation"], int] = {}
    """At most so many videos of each list, drawn with ``seed``."""
    seed: int = 0


OF_SUBSETS = ("subset_of", "own_shards", "filter", "class_groups")
"""The keys that a part of another dataset has of its own."""


def _one_of(names: Iterable[str]) -> Callable[[str], str]:
    """A check that a value is one of some names."""

    def check(name: str) -> str:
        if name not in names:
            raise PydanticCustomError("enum", "unknown name", {"expected": ", ".join(names)})
        return name

    return check


class Dataset(Section):
    """One dataset: where its annotations and videos lie and how they are filtered."""

    subset_of: str | None = None
    """Another dataset, of which these are the videos that ``filter`` leaves. Everything else is set there."""
    own_shards: bool = False
    """Of a part of another dataset: extract frames and motion of these videos alone, not of the whole."""
    format: Annotated[str, WithJsonSchema({"type": "string", "enum": list(FORMATS)})] = Field(
        default="", validate_default=True
    )
    """How it is annotated (pipeline_lib/configuration/formats.py lists what each format needs)."""
    annotations: dict[str, PathText | None] = {}
    """Annotation file (or folder of split files) per list name, e.g. ``train`` and ``validation``."""
    videos: list[PathText] = []
    """Folders that are searched for the videos, in this order."""
    replacements: list[PathText] = []
    """Folders with replacements of damaged videos; one is preferred, matched by its name or by the first 11
    characters of its name (the YouTube id) if those are unique."""
    filter: Filter = Filter()
    """A reduced dataset; part of the manifest's digest."""
    validation_fraction: float = Field(default=0.2, ge=0.0, lt=1.0)
    """Share of each class that becomes the validation list if the annotations name none (``folder``, ``table``) and
    there is one split."""
    generated: Generated | None = None
    fps: float | None = Field(default=None, gt=0)
    """The rate of a dataset whose videos are folders of images; null: unknown (Something-Something v1: 12)."""
    num_splits: int = Field(default=1, ge=1)
    """Official train/validation divisions (UCF101 and HMDB51 have 3), or folds of cross-validation where the
    annotations name no lists: each fold is the validation list of one split."""
    horizontal_flip: Literal["allowed", "forbidden", "by_label"] = "allowed"
    """Whether a mirrored clip keeps its label; ``by_label``: if the label does not say left or right
    (Something-Something)."""
    num_shards: int | None = Field(default=None, ge=1)
    """Jobs per stage. Null follows the number of listed videos (pipeline_lib/planning/sharding.py) and stays, once the
    manifest is made."""
    group_pattern: str | None = None
    """Regular expression that is searched in each video's id. Videos for which its groups match the same text are of
    one source, and all of them go to the same list. Of ``folder``, and of ``table`` where the CSV names no group."""
    probe: Literal["decode", "headers", "none"] = "decode"
    """``decode`` decodes every frame of every video, ``headers`` opens it only, ``none`` trusts the list."""
    on_decode_error: Literal["reject", "keep"] = "reject"
    """What becomes of a video whose decoding reports an error."""
    probe_seconds: float = Field(default=120.0, gt=0)
    """Time limit for probing one file, after which it is rejected. A longer film may take ten times as long as it
    lasts, up to an hour."""
    max_seconds: float | None = Field(default=None, gt=0)
    """Of a longer video only so many seconds in its middle are used: its other frames are neither stored nor seen."""
    min_frames: int = Field(default=8, ge=1)
    min_short_side: int = Field(default=32, ge=1)
    max_reject_fraction: float = Field(default=0.5, ge=0.0, le=1.0)
    """If a larger share of the listed videos is unusable, the manifest stage fails with the counts."""
    max_failed_fraction: float = Field(default=0.05, ge=0.0, le=1.0, exclude=True)
    """If the frames or the motion stage cannot use a larger share of a shard's videos, which the manifest accepted, it
    fails with the counts (one video alone never fails a shard). It shapes no artifact, so a change reruns nothing."""

    class_groups: dict[str, list[str]] = Field(default={}, exclude=True)
    """Groups of classes that have one color in pictures of features: name → names of classes, in which ``*`` stands
    for any text. It shapes no artifact but the report."""

    @field_validator("format")
    @classmethod
    def _known_format(cls, value: str, info: ValidationInfo) -> str:
        if value:
            return _one_of(FORMATS)(value)
        if info.data.get("subset_of") is None:
            raise PydanticCustomError("missing", "Field required")
        return value

    @field_validator("group_pattern")
    @classmethod
    def _has_a_group(cls, value: str | None) -> str | None:
        if value is not None:
            try:
                num_groups = re.compile(value).groups
            except re.error as error:
                raise ValueError(f"{value!r} is no regular expression ({error})") from None
            if not num_groups:
                raise ValueError(f"{value!r}: put what names the source into brackets, as in '_(g[0-9]+)_'")
        return value

    @model_validator(mode="after")
    def _can_be_cut(self) -> Self:
        if self.max_seconds is not None:
            if self.has_boxes:
                raise ValueError("max_seconds: keyframes may lie outside the middle of a film; take the key away")
            if FORMATS[self.format].folders_of_frames:
                raise ValueError("max_seconds: folders of images are used whole; take the key away")
            if self.probe == "none":
                raise ValueError("max_seconds: with `probe: none` nobody knows how long a video is; take `headers`")
        return self

    def shards_below(self, name: str) -> str:
        """The dataset below whose name the shards with its videos lie: its own, ``name``, or that of the whole."""
        return name if self.subset_of is None or self.own_shards else self.subset_of

    @property
    def shards(self) -> int:
        """Jobs per stage; the most that are chosen, where neither the configuration nor the plan has set a number."""
        return self.num_shards or MOST_SHARDS

    @property
    def has_boxes(self) -> bool:
        """Whether it has keyframes with boxes."""
        return FORMATS[self.format].has_boxes or (self.generated is not None and self.generated.num_objects > 1)

    def of_whole(self, whole: "Dataset") -> "Dataset":
        """A part of ``whole``, complete with what is set there."""
        own = {key: getattr(self, key) for key in OF_SUBSETS if key in self.model_fields_set}
        return whole.model_copy(update={"filter": Filter()} | own)

    @property
    def is_generated(self) -> bool:
        """Whether its videos are made here, not read from files of the user's."""
        return FORMATS[self.format].importer is None


class FrameFormat(Section):
    """How RGB frames are stored."""

    short_side: int = Field(default=256, ge=16)
    """Pixels; smaller sources stay as they are."""
    fps: float | None = Field(default=None, gt=0)
    """Resampled to this rate; null keeps the native rate."""
    jpeg_quality: int = Field(default=75, ge=1, le=100)


def _not_zero(gap: int) -> int:
    if gap == 0:
        raise ValueError("a gap of 0 gives no motion; set at least 1 or at most −1")
    return gap


class Motion(Section):
    """A motion kind: method, gap and quantization of what is stored beside the frames."""

    method: Annotated[str, AfterValidator(_one_of(METHODS)), WithJsonSchema({"type": "string", "enum": list(METHODS)})]
    gap: Annotated[int, AfterValidator(_not_zero)] = 1
    """Flow runs from frame t to t + gap; MoDist uses −5."""
    bound: float = Field(default=20.0, gt=0)
    """Values are clipped to ± bound (px) before the 8-bit quantization."""
    jpeg_quality: int = Field(default=95, ge=1, le=100)
    parameters: dict[str, Any] = Field(default={}, validate_default=True)
    """Parameters of the method (pipeline_lib/configuration/motions.py explains each)."""
    training_videos_only: bool = False
    """Make it only of videos that are on a training list: enough for pre-training, and too little for a network that is
    judged by what it sees of it."""

    @field_validator("parameters")
    @classmethod
    def _complete(cls, value: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        try:
            return METHODS[info.data["method"]].parameters.complete(value)
        except (KeyError, ValidationError):
            # Said elsewhere: of the method by its own key, of the parameters by theirs (check_references, create).
            return value

    @property
    def parsed_parameters(self) -> MotionParameters:
        """The parameters of its method.

        Raises:
            UserError: they are wrong.
        """
        return parsed(METHODS[self.method].parameters, self.parameters, f"motion method {self.method}: parameters")

    @property
    def flow(self) -> "Motion | None":
        """The flow that is computed for it, whatever it stores of that; None if none is computed.

        Kinds with an equal one can be made in one pass.

        Raises:
            UserError: its parameters are wrong.
        """
        parameters = self.parsed_parameters
        if isinstance(parameters, FlowEdgesParameters):
            return Motion(method=parameters.source, gap=self.gap, parameters=parameters.source_parameters)
        method = METHODS[self.method]
        computed = method.is_flow and not method.reads_files
        return Motion(method=self.method, gap=self.gap, parameters=self.parameters) if computed else None

    @property
    def methods(self) -> list[MethodKind]:
        """Its method, and those of the flow that it is computed from.

        Raises:
            UserError: its parameters are wrong.
        """
        return [METHODS[name] for name in (self.method, *self.parsed_parameters.sources)]

    @property
    def uses_gpu(self) -> bool:
        """Whether it is faster on a GPU.

        Raises:
            UserError: its parameters are wrong.
        """
        return self.parsed_parameters.uses_gpu

    @property
    def reads_lists(self) -> bool:
        """Whether its job needs the list of a shard's videos: where their flow lies, or which of them get any."""
        return METHODS[self.method].reads_files or self.training_videos_only

    @property
    def channels(self) -> tuple[str, ...]:
        """Names of what is stored of each frame."""
        return METHODS[self.method].channels


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_]*$")]

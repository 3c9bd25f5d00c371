"""Configuration of datasets, frame formats and motion inputs, and checks that a dataset's paths exist."""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    Field,
    PositiveFloat,
    PositiveInt,
    ValidationError,
    ValidationInfo,
    WithJsonSchema,
    field_validator,
    model_validator,
)
from pydantic.json_schema import SkipJsonSchema
from pydantic_core import PydanticCustomError

from pipeline_lib.config.base import Fraction, PathText, ProperFraction, Section, SourceText
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.motions import METHODS, FlowEdgesParameters, MotionMethodEntry, MotionParameters
from pipeline_lib.config.registry import FORMATS, Format
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.utils.suggestions import suggest, suggested_folder

MAX_AUTO_SHARDS = 256
"""Upper bound on the number of shards when it is chosen automatically."""


class SyntheticConfig(Section):
    """Parameters of the synthetic dataset (pipeline_lib/synthetic/videos.py)."""

    family: Literal["directions", "motions", "trajectories", "dead_leaves"] = "motions"
    """Set of classes and textures. ``dead_leaves`` is random motion in square gray videos, for training without labels.
    Its classes only say whether the camera moves."""
    num_train: PositiveInt = 320
    num_validation: PositiveInt = 160
    num_frames: int = Field(default=20, ge=4)
    short_side: int = Field(default=64, ge=32)
    num_objects: int = Field(default=1, ge=1, le=4)
    """Maximum number of objects per video. Values above 1 make an action detection dataset: each video has at least two
    independently moving objects, annotated with boxes."""
    misleading_fraction: Fraction = 0.0
    """Fraction of training videos whose background hue is correlated with the class. Never applied to validation."""
    seed: int = 0

    @model_validator(mode="after")
    def _check_dead_leaves(self) -> Self:
        if self.family == "dead_leaves" and (self.num_objects > 1 or self.misleading_fraction or self.short_side % 2):
            raise ValueError("family: dead_leaves needs an even short_side, and no num_objects or misleading_fraction")
        return self


class Filter(Section):
    """Selects a part of the annotated videos. The filters are applied in the order listed here."""

    ids: PathText | None = None
    """Keep only the videos in this file, which has one video ID (or YouTube ID) per line."""
    classes: PathText | None = None
    """Keep only the classes in this file, which has one class name per line."""
    largest_classes: PositiveInt | None = None
    """Keep at most this many classes, those with the most training videos; ties are broken by name. Mini-Kinetics-200
    uses the 200 largest classes of Kinetics-400 (S3D-G, section 3.1)."""
    per_class: dict[Literal["train", "validation"], int] = {}
    """Maximum number of videos per class in each subset, sampled with ``seed``."""
    total: dict[Literal["train", "validation", "test", "unlabeled"], int] = {}
    """Maximum number of videos in each subset, sampled with ``seed``."""
    each_split: bool = Field(default=False, exclude_if=lambda value: not value)
    """Sample ``total`` videos from each split, and keep the union. By default, only the subsets of split 1 count, and
    all videos that split 1 does not use are kept."""
    prefer_usable: bool = Field(default=False, exclude_if=lambda value: not value)
    """Sample missing and rejected videos last. The sample then depends on the files, and not only on the lists."""
    seed: int = 0


SUBSET_KEYS = ("subset_of", "own_shards", "filter", "class_groups")
"""Keys that a dataset with ``subset_of`` may set. All others are inherited from the parent dataset."""


def builtin_or_plugin(names: Iterable[str]) -> WithJsonSchema:
    """Make editors complete the built-in ``names`` and accept others, since they cannot know the plug-ins."""
    return WithJsonSchema({"anyOf": [{"enum": list(names)}, {"type": "string"}]})


def one_of(builtin: Iterable[str], plugins: Iterable[str] = ()) -> Callable[[str], str]:
    """Return a validator that accepts only these names. It reads them anew each time, since plug-ins load later."""

    def check(name: str) -> str:
        names = [*builtin, *plugins]
        if name not in names:
            raise PydanticCustomError("enum", "unknown name", {"expected": ", ".join(names)})
        return name

    return check


class DatasetConfig(Section):
    """Location, annotation format and filtering of a dataset."""

    subset_of: str | None = None
    """Parent dataset, from which ``filter`` selects the videos. All keys except ``filter``, ``own_shards`` and
    ``class_groups`` are inherited from the parent."""
    own_shards: bool = False
    """With ``subset_of``: extract frames and motion for the selected videos only, instead of using the parent's
    shards."""
    format: Annotated[str, builtin_or_plugin(FORMATS)] = ""
    """Annotation format. pipeline_lib/config/registry.py lists the annotations that each one requires."""
    annotations: dict[str, SourceText | None] = {}
    """Annotation files (or directories of split files) by name, e.g. ``train`` and ``validation``."""
    columns: dict[str, str] = Field(default={}, exclude_if=lambda columns: not columns)
    """For the format ``table``: the column for a role, as in ``{start: tmin}`` (docs/labels.md)."""
    videos: list[SourceText] = []
    """Directories to search for videos, in order. They may lie in object storage (``s3://``, ``gs://``)."""
    replacements: list[SourceText] = []
    """Directories with replacements for corrupt videos. A replacement takes precedence over the original. It is matched
    by name, or by the first 11 characters of the name (the YouTube ID) if they are unique."""
    classes: list[str] = Field(default=[], exclude_if=lambda classes: not classes)
    """For the format ``table``: the labels or columns that are classes, each as ``NAME``, or as
    ``NAME=CLASS`` to rename it. ``*`` keeps all others. If empty, all are classes."""
    filter: Filter = Filter()
    """Selects a part of the dataset. Changing it changes the manifest's digest."""
    validation_fraction: ProperFraction = 0.2
    """Fraction of each class held out for validation. Used when ``num_splits`` is 1 and the annotations define no
    validation subset (formats ``folder`` and ``table``)."""
    synthetic: SyntheticConfig | None = None
    frame_folders: bool = Field(default=False, exclude_if=lambda frame_folders: not frame_folders)
    """Whether each video is a folder of extracted frames instead of a file, as in the data guides of PySlowFast and
    MMAction2. It requires ``fps``. The formats ``rawframes`` and ``something_v1`` always read such folders."""
    fps: PositiveFloat | None = None
    """Frame rate of a dataset stored as image directories. If null, it is the format's default (12 for
    Something-Something v1) or unknown."""
    num_splits: PositiveInt = 1
    """Number of official train/validation splits (3 for UCF101 and HMDB51). If the annotations define no subsets, the
    number of cross-validation folds: each fold is the validation subset of one split."""
    horizontal_flip: Literal["auto", "allowed", "forbidden", "by_label"] = "auto"
    """Whether a horizontal flip preserves the label. ``auto``: in your own data, only if the data checks find that no
    class looks like the mirror image of another; in a published dataset, always. ``by_label``: only if the class name
    does not mention left or right (Something-Something)."""
    num_shards: PositiveInt | None = None
    """Number of shards, i.e. jobs per preprocessing stage. If null, it is derived from the number and size of the
    videos, and chosen again only if the dataset grows or shrinks a lot (docs/reruns.md)."""
    keep_manifest: bool = Field(default=False, exclude=True)
    """Keep the manifest of the output folder, or else of ``shared_store``, without requiring videos or annotations. Set
    it before you delete videos whose frames have been extracted. Changing it invalidates no artifacts."""
    group_pattern: str | None = None
    """Regular expression searched in each video ID. Videos with identical capture groups have the same source and are
    assigned to the same subset. Applies to the format ``folder``, and to ``table`` if the CSV gives no group."""
    infer_groups: bool | None = None
    """Whether file names, near-identical videos and shared scenes also form groups, besides given groups and identical
    files. If null, they do in your own data, and not in a published dataset."""
    probe: Literal["decode", "headers", "none"] = "decode"
    """How videos are validated: ``decode`` decodes all frames, ``headers`` only opens the file, ``none`` skips it."""
    on_decode_error: Literal["reject", "keep"] = "reject"
    """Whether to reject or keep a video for which the decoder reports an error."""
    probe_timeout_seconds: PositiveFloat = 120.0
    """Timeout in seconds for probing one file, after which it is rejected. For long videos it is extended to ten times
    the duration, up to one hour."""
    max_seconds: PositiveFloat | None = None
    """Trim longer videos to this many seconds around their center. The other frames are neither stored nor used."""
    min_frames: PositiveInt = 8
    min_short_side: PositiveInt = 32
    max_reject_fraction: Fraction = 0.5
    """The manifest stage fails if more than this fraction of the annotated videos is unusable."""
    max_failed_fraction: Fraction = Field(default=0.05, exclude=True)
    """Frame or motion extraction fails if more than this fraction of a shard's videos cannot be processed. A single
    video never fails a shard. Changing this value invalidates no artifacts."""

    class_groups: dict[str, list[str]] = Field(default={}, exclude=True)
    """Classes that get the same color in feature plots, as a mapping from group name to class names (``*`` is a
    wildcard). Affects only the report."""

    @field_validator("format")
    @classmethod
    def _known_format(cls, value: str, info: ValidationInfo) -> str:
        if value:
            return one_of(FORMATS)(value)
        if info.data.get("subset_of") is None:
            raise PydanticCustomError("missing", "Field required")
        return value

    @field_validator("group_pattern")
    @classmethod
    def _check_group_pattern(cls, value: str | None) -> str | None:
        if value is not None:
            try:
                num_groups = re.compile(value).groups
            except re.error as error:
                raise ValueError(f"{value!r} is not a valid regular expression ({error})") from None
            if not num_groups:
                raise ValueError(f"{value!r}: put the part that names the source in parentheses, as in '_(g[0-9]+)_'")
        return value

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        has_frame_folders = self.format and self.format_entry.folders_of_frames
        for key in ("columns", "classes"):
            if getattr(self, key) and not (self.format and self.format_entry.has_columns):
                raise ValueError(f"{key}: it needs the format table")
        if self.keep_manifest and self.format == "synthetic":
            raise ValueError("keep_manifest: synthetic videos are generated again if they are missing; remove the key")
        if self.frame_folders and self.format in ("folder", "synthetic"):
            raise ValueError("frame_folders: it requires annotations. For class folders, use the format rawframes")
        if self.frame_folders and not (self.fps or self.format_entry.fps):
            raise ValueError("frame_folders: also set `fps` to the rate at which the frames were extracted")
        if has_frame_folders and any(map(is_remote, self.videos)):
            raise ValueError("videos: folders of frames cannot be read from object storage; copy them to a disk")
        if self.max_seconds is not None:
            if self.has_boxes:
                raise ValueError("max_seconds: annotations may lie outside the middle of a video; remove the key")
            if has_frame_folders and not self.fps:
                raise ValueError("max_seconds: the duration of a frame folder is unknown without `fps`; set it")
            if self.probe == "none":
                raise ValueError("max_seconds: video durations are unknown with `probe: none`; set `probe: headers`")
        return self

    def shard_owner(self, name: str) -> str:
        """Return the name of the dataset that holds this one's shards: ``name`` (its own) or the parent's."""
        return name if self.subset_of is None or self.own_shards else self.subset_of

    @property
    def format_entry(self) -> Format:
        """The properties of the annotation format."""
        entry = FORMATS[self.format]
        return entry._replace(folders_of_frames=True) if self.frame_folders else entry

    @property
    def shards(self) -> int:
        """Number of shards, or the upper bound if neither the configuration nor the planner has set it."""
        return self.num_shards or MAX_AUTO_SHARDS

    @property
    def has_boxes(self) -> bool:
        """Whether the dataset has keyframes annotated with boxes."""
        return self.format_entry.has_boxes or (self.synthetic is not None and self.synthetic.num_objects > 1)

    @property
    def infers_groups(self) -> bool:
        """``infer_groups``, or its default for the format."""
        return self.format_entry.is_custom if self.infer_groups is None else self.infer_groups

    @property
    def flip_mode(self) -> str:
        """``horizontal_flip``, which stays ``auto`` only where the manifest decides."""
        if self.horizontal_flip == "auto" and not self.format_entry.is_custom:
            return "allowed"
        return self.horizontal_flip

    def inherit_from(self, parent: "DatasetConfig") -> "DatasetConfig":
        """Return this dataset with the settings that it inherits from ``parent`` filled in."""
        overrides = {key: getattr(self, key) for key in SUBSET_KEYS if key in self.model_fields_set}
        return parent.model_copy(update={"filter": Filter()} | overrides)

    @property
    def is_synthetic(self) -> bool:
        """Whether the dataset is synthetic."""
        return self.format_entry.importer is None


class FrameFormat(Section):
    """Storage format of extracted RGB frames."""

    short_side: int = Field(default=256, ge=16)
    """Short side in pixels. Smaller videos are not upscaled."""
    square: bool = Field(default=False, exclude_if=lambda square: not square)
    """Resize every video to ``short_side`` × ``short_side``. A recipe with that ``sampling.resize`` then only crops."""
    fps: PositiveFloat | None = None
    """Frame rate to resample to. Slower videos keep their frames, and their strides and flow are converted to this
    rate. If null, the native frame rate is kept."""
    decimate: bool = Field(default=False, exclude_if=lambda decimate: not decimate)
    """Keep every k-th frame, for the largest k that still reaches ``fps``, and convert strides and flow to ``fps``. By
    default the frames nearest in time are kept, as in the papers, which makes constant motion uneven."""
    jpeg_quality: int = Field(default=75, ge=1, le=100)
    normalize_contrast: bool = False
    """Stretch the levels that a video uses to the full range, for thermal, infrared or very dark footage."""
    # Always null. The key is part of the digests of existing shards, and of the metadata of existing weights.
    motion_crop: SkipJsonSchema[None] = None

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.decimate and self.fps is None:
            raise ValueError("decimate: it requires `fps`. Set a frame rate, or `decimate: false`")
        return self


class Motion(Section):
    """A motion input stored with the frames: its method, frame offset and quantization."""

    method: Annotated[str, AfterValidator(one_of(METHODS)), WithJsonSchema({"type": "string", "enum": list(METHODS)})]
    frame_offset: int = 1
    """Motion is computed from frame t to frame t + ``frame_offset``. MoDist uses −5."""
    bound: PositiveFloat = 20.0
    """Values are clipped to ±bound (pixels) before 8-bit quantization."""
    subtract_median: bool = False
    """Subtract each flow field's median, which removes most camera motion."""
    compress: PositiveFloat | None = None
    """Store flow f as f / (|f|² + ε²)^¼ with this ε in pixels. Slow and fast motion then both fit into 8 bits."""
    jpeg_quality: int = Field(default=95, ge=1, le=100)
    parameters: dict[str, Any] = {}
    """Parameters of the method, documented in pipeline_lib/config/motions.py."""
    training_videos_only: bool = False
    """Compute motion for training videos only. This suffices for pretraining, but not for a model that needs the motion
    at evaluation."""

    @field_validator("parameters")
    @classmethod
    def _complete(cls, value: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        try:
            return METHODS[info.data["method"]].parameters.complete(value)
        except (KeyError, ValidationError):
            # Reported elsewhere under the right key: by the `method` validator, or by check_references and create.
            return value

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.frame_offset == 0:
            raise ValueError("frame_offset: 0 gives no motion; set at least 1 or at most −1")
        if (self.subtract_median or self.compress) and not METHODS[self.method].is_flow:
            raise ValueError(f"method: subtract_median and compress apply to optical flow, not to {self.method}")
        return self

    @property
    def parsed_parameters(self) -> MotionParameters:
        """The validated parameters of the method. Raises ``UserError`` if they are invalid."""
        return parsed(METHODS[self.method].parameters, self.parameters, f"motion method {self.method}: parameters")

    @property
    def flow(self) -> "Motion | None":
        """The underlying optical flow computation, or None if no flow is computed.

        Motion inputs with equal ``flow`` can be extracted in one pass.
        """
        parameters = self.parsed_parameters
        if isinstance(parameters, FlowEdgesParameters):
            return Motion(
                method=parameters.source, frame_offset=self.frame_offset, parameters=parameters.source_parameters
            )
        if not METHODS[self.method].is_flow or METHODS[self.method].reads_files:
            return None
        return Motion(method=self.method, frame_offset=self.frame_offset, parameters=self.parameters)

    @property
    def methods(self) -> list[MotionMethodEntry]:
        """The method, followed by the flow methods that it depends on."""
        return [METHODS[name] for name in (self.method, *self.parsed_parameters.sources)]

    @property
    def uses_gpu(self) -> bool:
        """Whether extraction benefits from a GPU."""
        return self.parsed_parameters.uses_gpu

    @property
    def reads_lists(self) -> bool:
        """Whether extraction needs the shard's video list, to locate precomputed flow or select training videos."""
        return METHODS[self.method].reads_files or self.training_videos_only

    @property
    def channels(self) -> tuple[str, ...]:
        """Names of the stored channels."""
        return METHODS[self.method].channels


Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9][A-Za-z0-9_]*$")]


DOCUMENT = "docs/configuration.md (section “Your own data”)"


def _absent(value: str) -> str:
    return f"{value!r}: looked for {as_path(value).absolute()}, which does not exist"


def _missing_filters(name: str, dataset: DatasetConfig) -> list[str]:
    problems = []
    for list_name, value in (("ids", dataset.filter.ids), ("classes", dataset.filter.classes)):
        if value is not None and not as_path(value).is_file():
            problems.append(f"datasets.{name}.filter.{list_name} is {_absent(value)}")
    return problems


def missing_data(name: str, dataset: DatasetConfig) -> list[str]:
    """Return one message for each required path of ``dataset`` that is unset or does not exist."""
    if dataset.is_synthetic:
        return []
    if dataset.keep_manifest:
        # A subset is still built, from the kept manifest of its parent.
        return _missing_filters(name, dataset) if dataset.subset_of else []

    # A dataset with `subset_of` inherits these keys, so point to the parent.
    key = f"datasets.{dataset.subset_of or name}"

    format = dataset.format_entry
    required = format.lists if any(dataset.annotations.values()) else format.lists | format.any_list
    problems = []
    for list_name in dict.fromkeys([*required, *dataset.annotations]):
        value = dataset.annotations.get(list_name)
        if value is None or not value.strip():
            if list_name in required:
                problems.append(f"{key}.annotations.{list_name} is not set: the path of {required[list_name]}")
        elif not as_path(value).exists():
            problems.append(f"{key}.annotations.{list_name} is {_absent(value)}")
    problems += _missing_filters(name, dataset)
    # With `probe: none` the manifest is built from the annotations alone.
    if not dataset.videos and dataset.probe != "none":
        problems.append(f"{key}.videos is empty: the folders that hold the videos (flat, or a folder per class)")
    for list_name in ("videos", "replacements"):
        for folder in getattr(dataset, list_name):
            if not as_path(folder).is_dir():
                problems.append(f"{key}.{list_name} has the folder {_absent(folder)}")
    return problems


class MissingDataError(UserError):
    """A dataset's annotations or videos are not configured, or not on disk."""


def check_data(target: str, names: Sequence[str], datasets: Mapping[str, DatasetConfig]) -> None:
    """Raise ``MissingDataError`` if any annotations or video folders of the given datasets are missing.

    Args:
        target: What needs the data, for the message.
        names: The datasets to check.
        datasets: All configured datasets, by name.
    """
    problems = list(dict.fromkeys(problem for name in names for problem in missing_data(name, datasets[name])))
    if problems:
        lines = "\n".join(f"  {problem}" for problem in problems)
        remedy = (
            "Set these keys in config.yaml, or in your own file passed after the target: --configfile my.yaml. "
            f"See {DOCUMENT} for the keys and docs/manifests.md for the formats."
        )
        folder = suggested_folder()
        if folder is not None:
            remedy = (
                f"If the dataset has moved, run `{suggest('distill', 'NEW_PATH', '-o', folder, with_config=False)}`."
            )
        for name in dict.fromkeys(datasets[name].subset_of or name for name in names):
            if name in datasets and not all(as_path(folder).is_dir() for folder in datasets[name].videos):
                remedy += (
                    "\nIf the videos are gone, but `output` or `shared_store` has their frames, set "
                    f"datasets.{name}.keep_manifest to true."
                )
        raise MissingDataError(f"{target} needs data that is missing:\n{lines}\n{remedy}")

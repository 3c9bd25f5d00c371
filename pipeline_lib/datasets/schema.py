"""The manifest schema shared by all datasets: columns, statuses, row invariants, and keyframe and box tables."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal, NamedTuple

import pyarrow as pa

from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES
from pipeline_lib.config.registry import KEYFRAME_STATUSES, LABELED
from pipeline_lib.utils.errors import UserError, counted, first_few

ACCEPTED = "accepted"
REJECTED = "rejected"
MISSING = "missing"
UNLABELED = "unlabeled"
"""Subset without public labels, such as a test set. It gets predictions but no metrics."""
TEST = "test"
"""Subset that no training, validation or automatic split touches."""
SUBSETS = ("train", "validation", TEST, UNLABELED, "")


class ListedVideo(NamedTuple):
    """A video as given in the annotations.

    Attributes:
        subsets: Subset in each split: ``train``, ``validation``, ``test``, ``unlabeled`` or empty. An importer gives
            no subsets at all to have the video split automatically.
        names: Candidate file names in order of preference: paths relative to a video root, or bare stems.
        start: Start time in the source video, in seconds.
        end: End time in the source video, in seconds.
        group: Source shared with related videos, or empty.
        reason: Why the video is unusable even if its file exists, or empty.
        trim: Whether the file is the whole source, to be trimmed to ``start`` and ``end``.
        num_frames: Number of images in a frame directory, if annotated.
        path: The file that the manifest stage has matched it to, or empty.
    """

    id: str
    labels: tuple[str, ...]
    subsets: tuple[str, ...]
    names: tuple[str, ...]
    start: float | None = None
    end: float | None = None
    group: str = ""
    reason: str = ""
    trim: bool = False
    num_frames: int | None = None
    path: str = ""

    @property
    def source(self) -> str:
        """The unit that a split must not divide: the group or, without one, the video itself."""
        return self.group or self.id

    def content_key(self, file_digest: str) -> str:
        """Identify the video by its file's digest and its part, whatever its name. Return "" without a digest."""
        if file_digest and self.trim:
            return f"{file_digest} {self.start} {self.end}"
        return file_digest


class Box(NamedTuple):
    """An annotated box with one action label at a keyframe.

    ``time`` follows the annotations: seconds in the source video (AVA, ``boxes``) or a 0-based frame index (JHMDB,
    UCF101-24). Coordinates are continuous and normalized to [0, 1], so x2 − x1 is the width. ``label`` is empty for an
    actor who performs none of the actions. An actor with several labels has one row per label, all with the same
    ``person``, which is −1 if unknown.
    """

    id: str
    time: float
    x1: float
    y1: float
    x2: float
    y2: float
    label: str
    person: int


class Keyframe(NamedTuple):
    """An annotated frame. ``time`` is as in ``Box``, and ``status`` is one of ``KEYFRAME_STATUSES``."""

    id: str
    time: float
    status: str


@dataclass
class LabelNotes:
    """How a user's labels were read.

    Attributes:
        format: The kind of file, in the user's words.
        columns: The role of each column, which is empty if it was ignored.
        free_roles: The roles that no column has.
        warnings: The distinct examples of each warning.
    """

    format: str = ""
    columns: dict[str, str] = field(default_factory=dict)
    free_roles: tuple[str, ...] = ()
    warnings: dict[str, dict[str, None]] = field(default_factory=dict)

    def warn(self, message: str, *examples: str) -> None:
        """Record a warning, or add examples to it. They take the place of ``{}`` in the message."""
        self.warnings.setdefault(message, {}).update(dict.fromkeys(examples))

    def messages(self) -> list[str]:
        """Return the warnings, each with its first examples."""
        return [message.format(first_few(examples)) for message, examples in self.warnings.items()]


@dataclass
class Listing:
    """Output of an importer.

    Attributes:
        sources: Annotation files that were read, by provenance name.
        classes: Official class list, or None to use the labels that occur.
        keyframes: Keyframes in addition to those implied by ``boxes``.
        counts_frames: Whether ``time`` is a frame index instead of seconds.
        drawn: Ids of the videos that are split automatically. Their subsets are final only in the manifest.
        knows_sources: Whether videos without a common ``group`` are known to come from different source videos.
        has_negatives: Whether a video without labels shows none of the classes, instead of lacking its label.
        notes: How the user's own labels were read.
    """

    videos: list[ListedVideo]
    sources: dict[str, Path]
    classes: list[str] | None = None
    boxes: list[Box] = field(default_factory=list)
    keyframes: list[Keyframe] = field(default_factory=list)
    counts_frames: bool = False
    drawn: set[str] = field(default_factory=set)
    notes: LabelNotes = field(default_factory=LabelNotes)
    knows_sources: bool = False
    has_negatives: bool = False


def subset_columns(num_splits: int) -> list[str]:
    """Return the names of the per-split subset columns: ``subset_1``, ``subset_2`` and so on."""
    return [f"subset_{split}" for split in range(1, num_splits + 1)]


def manifest_schema(num_splits: int) -> pa.Schema:
    """Return the schema of ``manifest.parquet``.

    ``start`` and ``end`` are seconds in the source video. ``height`` and ``width`` are the display size in pixels,
    after rotation. ``fps`` is the native frame rate. ``content_digest`` is empty if the file was not probed. ``shard``
    names the shard that holds the video. Only numbers can be null.
    """
    return pa.schema(
        {
            "id": pa.string(),
            "path": pa.string(),
            "labels": pa.list_(pa.string()),
            **dict.fromkeys(subset_columns(num_splits), pa.string()),
            "group": pa.string(),
            "start": pa.float64(),
            "end": pa.float64(),
            "num_frames": pa.int64(),
            "fps": pa.float64(),
            "height": pa.int32(),
            "width": pa.int32(),
            **dict.fromkeys(("content_digest", "shard", "status", "reason"), pa.string()),
        }
    )


def reject_unusable(
    videos: Sequence[ListedVideo], num_splits: int, classes: Sequence[str] | None, needs_label: bool = True
) -> list[ListedVideo]:
    """Set ``reason`` on duplicate videos and videos with unknown labels, and make all IDs unique.

    The first video with an ID is kept. Later ones get the suffix ``#2``, ``#3``, … and the reason ``duplicate video``.

    Args:
        videos: The annotated videos. Segments of one source have different IDs, and are not duplicates.
        num_splits: Number of ``subsets`` that each video must have.
        classes: The valid labels, or None to accept any.
        needs_label: False where videos without labels serve as negatives, as in detection.
    """
    class_names = None if classes is None else frozenset(classes)
    first: dict[str, ListedVideo] = {}
    # An annotated ID may itself end in #2.
    used_ids = {video.id for video in videos}
    repeats: Counter[str] = Counter()
    result: list[ListedVideo] = []

    for video in videos:
        if not video.id:
            raise UserError(f"a listed video has no id (labels {list(video.labels)}); see docs/manifests.md")
        if len(video.subsets) != num_splits or any(subset not in SUBSETS for subset in video.subsets):
            raise UserError(
                f"{video.id}: lists {list(video.subsets)} for {num_splits} split(s); each must be one of "
                f"{list(SUBSETS)}. "
                "Set num_splits and the annotation lists as docs/manifests.md says."
            )

        if video.id in first:
            while f"{video.id}#{repeats[video.id] + 2}" in used_ids:
                repeats[video.id] += 1
            id = f"{video.id}#{repeats[video.id] + 2}"
            used_ids.add(id)
            earlier = first[video.id]
            subset_names = "/".join(filter(None, earlier.subsets)) or "no list"
            reason = f"duplicate video: listed before in {subset_names} as {', '.join(earlier.labels)}"
            result.append(video._replace(id=id, reason=reason))
            continue

        first[video.id] = video
        unknown = [label for label in video.labels if class_names is not None and label not in class_names]
        if needs_label and not video.labels and UNLABELED not in video.subsets:
            unknown = ["none is given"]
        if not video.reason and unknown:
            video = video._replace(reason=f"unknown label: {', '.join(unknown)}")
        result.append(video)
    return result


_KINDS = {"id": pa.string(), "label": pa.string(), "status": pa.string(), "person": pa.int64()}


def _table(rows: Sequence[Any], names: Sequence[str]) -> pa.Table:
    """Convert named tuples to a table, column by column."""
    columns = {name: pa.array(map(attrgetter(name), rows), type=_KINDS.get(name, pa.float64())) for name in names}
    return pa.table(columns)


def all_keyframes(listing: Listing) -> list[Keyframe]:
    """Return all keyframes of a listing, with or without boxes, sorted and deduplicated."""
    status = {(keyframe.id, keyframe.time): keyframe.status for keyframe in listing.keyframes}
    status |= dict.fromkeys(((box.id, box.time) for box in listing.boxes), LABELED)
    return [Keyframe(id, time, status[id, time]) for id, time in sorted(status)]


def keyframe_tables(
    listing: Listing, timing: Mapping[str, tuple[float, float | None, int | None]]
) -> tuple[dict[str, pa.Table], dict[str, int]]:
    """Return the sorted ``keyframes.parquet`` and ``boxes.parquet`` by name, and the keyframe counts by status.

    ``keyframes.parquet`` has the extra column ``seconds``: the keyframe's time relative to the first stored frame. It
    is null if the annotations use frame indices and the frame rate is unknown. Frame indices past the end of the video
    are dropped with their boxes (this affects three JHMDB clips), and counted as ``past_end``.

    Args:
        listing: Output of the importer.
        timing: ID of each accepted video → (time of its first stored frame in seconds, fps, number of frames).
    """

    def is_there(row: Keyframe | Box) -> bool:
        _, _, num_frames = timing[row.id]
        return not listing.counts_frames or num_frames is None or row.time < num_frames

    def seconds(keyframe: Keyframe) -> float | None:
        start, fps, _ = timing[keyframe.id]
        if listing.counts_frames:
            return keyframe.time / fps if fps else None
        return keyframe.time - start

    accepted = [keyframe for keyframe in all_keyframes(listing) if keyframe.id in timing]
    keyframes = [keyframe for keyframe in accepted if is_there(keyframe)]
    times = pa.array(map(seconds, keyframes), type=pa.float64())
    boxes = sorted(box for box in listing.boxes if box.id in timing and is_there(box))
    tables = {
        KEYFRAMES: _table(keyframes, Keyframe._fields).append_column("seconds", times),
        BOXES: _table(boxes, Box._fields),
    }
    by_status = Counter(keyframe.status for keyframe in keyframes)
    counts = {status: by_status[status] for status in KEYFRAME_STATUSES}
    return tables, counts | {"past_end": len(accepted) - len(keyframes)}


@dataclass(frozen=True)
class Finding:
    """The result of one data check. All texts are whole sentences.

    Attributes:
        check: Stable name of the check, such as ``duplicates``.
        level: ``warning`` if the user should act, or read the results with care; ``skipped`` if it could not run.
        found: What was found.
        num_videos: How many videos or segments it affects.
        done: What the pipeline did about it.
        advice: What the user can do, or empty.
        examples: A few of the affected videos, groups or classes (see :func:`first_few`).
        option: The key of a frame format, an objective or a dataset that ``advice`` recommends, or empty.
        is_inherited: Whether a subset repeats it from its parent dataset.
        unit: What ``num_videos`` counts, ``video`` or ``segment``.
    """

    check: str
    level: Literal["info", "warning", "skipped"]
    found: str
    num_videos: int
    done: str
    advice: str = ""
    examples: str = ""
    option: str = ""
    is_inherited: bool = False
    unit: str = "video"

    @property
    def count(self) -> str:
        """The number with its unit, such as ``3 videos``. Empty for 0."""
        return counted(self.num_videos, self.unit) if self.num_videos else ""

    @property
    def message(self) -> str:
        """The whole finding as one paragraph."""
        count = f" ({self.count})" if self.count else ""
        examples = f": {self.examples}" if self.examples else ""
        return " ".join(filter(None, [f"{self.found.removesuffix('.')}{count}{examples}.", self.done, self.advice]))

    def given(self, options: Collection[str]) -> "Finding":
        """Return the finding without its warning and advice if the option that it recommends is in ``options``."""
        return replace(self, level="info", advice="") if self.option in options else self

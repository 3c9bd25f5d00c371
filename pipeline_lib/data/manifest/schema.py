"""The manifest schema shared by all datasets: columns, statuses and row invariants."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

from pipeline_lib.utils.errors import UserError

ACCEPTED = "accepted"
REJECTED = "rejected"
MISSING = "missing"
UNLABELED = "unlabeled"
"""Subset without public labels, such as a test set. It gets predictions but no metrics."""
TEST = "test"
"""Subset that no training, validation or automatic split touches."""
SUBSETS = ("train", "validation", TEST, UNLABELED, "")


class ListedVideo(NamedTuple):
    """A video as given in the annotations, before it is matched to a file.

    Attributes:
        id: Video ID.
        labels: Class names.
        subsets: Subset in each split: ``train``, ``validation``, ``test``, ``unlabeled`` or empty. An importer gives
            no subsets at all to have the video split automatically.
        names: Candidate file names in order of preference: paths relative to a video root, or bare stems.
        start: Start time in the source video, in seconds.
        end: End time in the source video, in seconds.
        group: Source shared with related videos, or empty.
        reason: Why the video is unusable even if its file exists, or empty.
        trim: Whether the file is the whole source, to be trimmed to ``start`` and ``end``.
        num_frames: Number of images in a frame directory, if annotated.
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
class Listing:
    """Output of an importer.

    Attributes:
        videos: The annotated videos.
        sources: Annotation files that were read, by provenance name.
        classes: Official class list, or None to use the labels that occur.
        boxes: Annotated boxes.
        keyframes: Keyframes in addition to those implied by ``boxes``.
        counts_frames: Whether ``time`` is a frame index instead of seconds.
        skipped: Number of ignored files in the video directories, by reason.
        drawn: Ids of the videos that are split automatically. Their subsets are final only in the manifest.
    """

    videos: list[ListedVideo]
    sources: dict[str, Path]
    classes: list[str] | None = None
    boxes: list[Box] = field(default_factory=list)
    keyframes: list[Keyframe] = field(default_factory=list)
    counts_frames: bool = False
    skipped: dict[str, int] = field(default_factory=dict)
    drawn: set[str] = field(default_factory=set)


def subset_columns(num_splits: int) -> list[str]:
    """Return the names of the per-split subset columns: ``subset_1``, ``subset_2`` and so on."""
    return [f"subset_{split}" for split in range(1, num_splits + 1)]


def manifest_schema(num_splits: int) -> pa.Schema:
    """Return the schema of ``manifest.parquet``.

    ``start`` and ``end`` are seconds in the source video. ``height`` and ``width`` are the display size in pixels,
    after rotation. ``fps`` is the native frame rate. ``content_digest`` is empty if the file was not probed. ``shard``
    names the shard that holds the video.
    """
    return pa.schema(
        [
            pa.field("id", pa.string(), nullable=False),
            pa.field("path", pa.string(), nullable=False),
            pa.field("labels", pa.list_(pa.string()), nullable=False),
            *(pa.field(name, pa.string(), nullable=False) for name in subset_columns(num_splits)),
            pa.field("group", pa.string(), nullable=False),
            pa.field("start", pa.float64()),
            pa.field("end", pa.float64()),
            pa.field("num_frames", pa.int64()),
            pa.field("fps", pa.float64()),
            pa.field("height", pa.int32()),
            pa.field("width", pa.int32()),
            pa.field("content_digest", pa.string(), nullable=False),
            pa.field("shard", pa.string(), nullable=False),
            pa.field("status", pa.string(), nullable=False),
            pa.field("reason", pa.string(), nullable=False),
        ]
    )


def reject_unusable(
    videos: Sequence[ListedVideo], num_splits: int, classes: Sequence[str] | None, needs_label: bool = True
) -> list[ListedVideo]:
    """Set ``reason`` on duplicate videos and videos with unknown labels, and make all IDs unique.

    The first video with an ID is kept. Later ones get the suffix ``#2``, ``#3``, … and the reason ``duplicate video``.
    Different segments of one source have different IDs and are not duplicates.

    Args:
        videos: Output of the importer.
        num_splits: Required length of each video's ``subsets``.
        classes: Official class list, or None to accept any label.
        needs_label: Reject videos without labels. False for detection, where they serve as negatives.

    Raises:
        UserError: If a video has no ID, an unknown subset or the wrong number of splits.
    """
    known = None if classes is None else frozenset(classes)
    first: dict[str, ListedVideo] = {}
    # An annotated ID may itself end in #2.
    taken = {video.id for video in videos}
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
            repeats[video.id] += 1
            while f"{video.id}#{repeats[video.id] + 1}" in taken:
                repeats[video.id] += 1
            earlier = first[video.id]
            subset_names = "/".join(subset for subset in earlier.subsets if subset) or "no list"
            reason = f"duplicate video: listed before in {subset_names} as {', '.join(earlier.labels)}"
            result.append(video._replace(id=f"{video.id}#{repeats[video.id] + 1}", reason=reason))
            continue
        first[video.id] = video
        if not video.reason:
            if needs_label and not video.labels and UNLABELED not in video.subsets:
                video = video._replace(reason="unknown label: none is given")
            elif known is not None:
                unknown = [label for label in video.labels if label not in known]
                if unknown:
                    video = video._replace(reason=f"unknown label: {', '.join(unknown)}")
        result.append(video)
    return result

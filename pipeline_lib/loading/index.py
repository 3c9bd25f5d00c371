"""Index the readable videos of a subset by joining the manifest with the shards' tables."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import compress, islice
from pathlib import Path
from typing import Any, Protocol, cast

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.checksums import canonical_json, digest
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import artifacts_digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.loading.columns import Column, SharedPickle
from pipeline_lib.loading.keyframes import Keyframes, read_keyframes
from pipeline_lib.loading.sampling import StoredVideo
from pipeline_lib.loading.strengths import Strengths, read_strengths
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import allow_open_files
from pipeline_lib.video.shards import Shard

FLOW_STORED = (2, 128, 127)
"""Flow quantization: channels (u, v), zero at 128, the bound at ±127 (``pipeline_lib.motion.quantize``)."""


_COLUMNS = {
    "shards": np.int32,
    "frames_first": np.int64,
    "motion_first": np.int64,
    "video_frames": np.int64,
    "heights": np.int32,
    "widths": np.int32,
    "fps": np.float64,
}
# ``listed`` is a video's position in the subset, which is sorted by id.
_ROW = np.dtype([("listed", np.int64), *_COLUMNS.items()])
_DIGEST_ROWS = 10_000
# Frames and motion of 4,096 shards, and what else a process opens.
_OTHER_FILES = 256
_OPEN_FILES = 8192 + _OTHER_FILES


class FrameSource(Protocol):
    """A shard, or a video in memory."""

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the JPEGs at these ascending positions."""
        ...


@dataclass(frozen=True)
class ClipIndex:
    """The readable videos of one dataset subset, stored as columns in shared memory.

    Forked workers inherit the columns. Pickling puts them in one memory-mapped file (``SharedPickle``), so ten million
    videos take about a gigabyte per machine, regardless of the number of workers.

    A video is included if the manifest accepts it and every required shard contains it. Rows are sorted by id.
    """

    classes: tuple[str, ...]
    """Sorted class names. Labels are indices into them."""
    ids: Column[str]
    """Video ids (N)."""
    labels: Column[list[int]]
    """Labels per video (N); most datasets give one."""
    shards: np.ndarray
    """Index into ``frames_paths`` per video, int32 (N,)."""
    frames_first: np.ndarray
    """First frame within the frames shard, int64 (N,)."""
    motion_first: np.ndarray
    """First frame within the motion shard, int64 (N,). Unused if no motion is read."""
    video_frames: np.ndarray
    """Frames per video, int64 (N,)."""
    heights: np.ndarray
    """Height of the stored frames, pixels, int32 (N,)."""
    widths: np.ndarray
    """Width of the stored frames, pixels, int32 (N,)."""
    fps: np.ndarray
    """Frame rate of the stored frames, float64 (N,)."""
    frames_paths: tuple[Path, ...]
    """Frames shards, in shard order."""
    motion_paths: tuple[Path, ...]
    """Motion shards, in shard order; empty if no motion is read."""
    motion_bound: float
    """Motion values are clipped to ± this many pixels; 0 if no motion is read."""
    digest: str
    """SHA-256 over the selected videos, their labels and their frames."""
    motion_stored: tuple[int, int, int] = FLOW_STORED
    """Number of motion channels, the byte value of zero, and the distance from it to the bound."""
    motion_compress: float | None = None
    """The ε of compressed flow (``Motion.compress``), in pixels."""
    inputs: dict[Path | str, str] = field(default_factory=dict)
    """The shards for provenance: glob pattern below the output root → digest of the matching files."""
    strengths: Strengths | None = None
    """Per-frame motion strength, if it was loaded."""
    keyframes: Keyframes | None = None
    """Keyframes and their boxes, if they were read."""
    frame_format: dict[str, Any] | None = None
    """How the frames were scaled and stored, as the shards record it."""
    in_memory: Mapping[Path, FrameSource] | None = None
    """Sources to read instead of the files at ``frames_paths`` and ``motion_paths``."""

    def __len__(self) -> int:
        return len(self.ids)

    def __getstate__(self) -> SharedPickle:
        if "_shared" not in self.__dict__:
            # The file lives as long as this index.
            self.__dict__["_shared"] = SharedPickle(self.__dict__)
        return cast(SharedPickle, self.__dict__["_shared"])

    def __setstate__(self, shared: SharedPickle) -> None:
        self.__dict__.update(shared.load(), _shared=shared)

    def video(self, row: int) -> StoredVideo:
        """Return the video in a row."""
        return StoredVideo(
            row=row,
            num_frames=int(self.video_frames[row]),
            height=int(self.heights[row]),
            width=int(self.widths[row]),
            fps=float(self.fps[row]),
            id=self.ids[row],
            format_fps=(self.frame_format or {}).get("fps"),
        )

    def with_whole_frames(self) -> "ClipIndex":
        """Return an index that covers every keyframe, for models that predict their own boxes."""
        assert self.keyframes is not None, "the index was built without keyframes"
        return replace(self, keyframes=self.keyframes.whole_frames())

    def _take(self, rows: Any) -> dict[str, Any]:
        return {name: getattr(self, name)[rows] for name in _COLUMNS}

    def first(self, count: int) -> "ClipIndex":
        """Return an index of at most the first ``count`` videos, with its own digest."""
        return replace(
            self,
            **self._take(slice(count)),
            ids=Column(islice(self.ids, count)),
            labels=Column(islice(self.labels, count)),
            keyframes=self.keyframes and self.keyframes.until(count),
            digest=digest([self.digest, count]),
        )

    def windows(self, rows: np.ndarray, starts: np.ndarray, ends: np.ndarray) -> "ClipIndex":
        """Return an index with one unlabeled video per time window.

        Args:
            rows: int (N,) row of each window's video.
            starts: float (N,) start times in seconds, clamped to the video.
            ends: float (N,) end times, likewise. A window keeps at least one frame.
        """
        columns = self._take(rows)
        first = np.floor(starts * columns["fps"] + 0.501).astype(np.int64).clip(0, columns["video_frames"] - 1)
        last = np.floor(ends * columns["fps"] + 0.501).astype(np.int64).clip(first + 1, columns["video_frames"])
        columns["frames_first"] += first
        columns["motion_first"] += first
        columns["video_frames"] = last - first
        return replace(self, **columns, ids=Column(self.ids[row] for row in rows), labels=Column([] for _ in rows))


def _listed(layout: Layout, dataset: str, split: int, subset: str) -> pd.DataFrame:
    path = layout.manifest(dataset)
    column = f"subset_{split}"
    hint = f"the manifest of {dataset} has to be built first"
    table: pd.DataFrame = read_table(path, ["id", "labels", "shard", "status", column], hint).to_pandas()
    if column not in table:
        raise UserError(f"{path} has no split {split}; see num_splits of {dataset}")
    videos = table[(table["status"] == "accepted") & table[column].isin(subset.split("+"))]
    return videos.sort_values("id", ignore_index=True)


def kept_fraction(ids: Sequence[str], labels: Sequence[Sequence[int]], fraction: float) -> set[str]:
    """Select a fixed fraction in (0, 1] of each class (by first label), rounded, but at least one video.

    Videos are ranked by the SHA-256 of their ids. Smaller selections are therefore nested in larger ones, and are the
    same for every replicate, seed and machine.

    Args:
        ids: The videos.
        labels: The class indices of each.
        fraction: The fraction of videos to keep.
    """
    classes: dict[tuple[int, ...], list[str]] = {}
    for id, video_labels in zip(ids, labels, strict=True):
        classes.setdefault(tuple(video_labels[:1]), []).append(id)
    kept: set[str] = set()
    for members in classes.values():
        ranked = sorted(members, key=lambda name: hashlib.sha256(name.encode()).digest())
        kept.update(ranked[: max(1, round(fraction * len(members)))])
    return kept


def build_index(
    layout: Layout,
    dataset: str,
    frame_format: str,
    motion: str | None,
    num_shards: int,
    split: int,
    subset: str,
    with_strengths: bool = False,
    fraction: float = 1.0,
    with_keyframes: bool = False,
    proposals: str | None = None,
    rest_as_unlabeled: bool = False,
) -> ClipIndex:
    """Index the usable videos of a subset by joining the dataset's manifest with its shards' tables.

    Args:
        layout: The output root.
        dataset: The dataset's name.
        frame_format: The frame format's name.
        motion: The motion's name, or None to read only RGB.
        num_shards: Number of shards of the dataset.
        split: Counted from 1.
        subset: A subset such as ``train``, or several joined by ``+``.
        with_strengths: Whether to load the per-frame strength of ``motion``.
        fraction: Fraction of each class to keep (``kept_fraction``).
        with_keyframes: Whether to load keyframes and boxes, for detection.
        proposals: Name of the keyframes' proposals, or None for their ground-truth boxes.
        rest_as_unlabeled: Whether to keep the videos outside ``fraction`` and remove only their labels.

    Raises:
        UserError: If no video is usable, or the manifest has more shards.
    """
    summary = read_summary(layout.summary(dataset))
    classes = tuple(summary.classes)
    owner = summary.shard_owner or dataset
    class_index = {name: position for position, name in enumerate(classes)}
    listed = _listed(layout, dataset, split, subset)
    names = shard_names(num_shards)
    frames_paths = tuple(layout.frames(owner, frame_format, name) for name in names)
    motion_paths = tuple(layout.motion(owner, frame_format, motion, name) for name in names) if motion else ()

    parts = [np.empty(0, _ROW)]
    origins = []
    bound = 0.0
    compress_epsilon = None
    stored = FLOW_STORED
    frames_parameters = None
    for name, group in listed.groupby("shard"):
        if name not in names:
            raise UserError(
                f"{layout.manifest(dataset)} names shard {name}, but {dataset} has num_shards: {num_shards}. "
                "Build the manifest again."
            )
        position = names.index(str(name))
        shards = [Shard(paths[position]) for paths in (frames_paths, motion_paths) if paths]
        frames_parameters = shards[0].frame_format or None
        if motion:
            quantization = shards[1].record["parameters"]["quantization"]
            bound = float(quantization["bound"])
            compress_epsilon = quantization.get("compress")
            stored = (len(quantization["channels"]), quantization["zero"], quantization["scale"])
        rows = _rows_of_shard(position, group, shards)
        parts.append(rows)
        # Only the listed videos count, so that a new validation video in the same shard restarts no training.
        video_digests = [_video_digests(id, shards) for id in listed["id"].iloc[rows["listed"]]]
        origins.append(digest([video_digests, rows["fps"].tolist(), bound, stored]))

    rows = np.concatenate(parts)
    rows = rows[np.argsort(rows["listed"])]
    if not len(rows):
        raise UserError(
            f"{dataset} has no usable video in the {subset} subset of split {split}: the manifest lists "
            f"{len(listed)}, but none is in the shards of {frame_format}{' and ' + motion if motion else ''}. See "
            f"{layout.summary(dataset)} for the rejection reasons."
        )

    videos = listed.iloc[rows["listed"]]
    ids = videos["id"].tolist()
    labels = []
    for class_names in videos["labels"]:
        labels.append([class_index[name] for name in class_names])
    if fraction < 1.0:
        kept = kept_fraction(ids, labels, fraction)
        is_kept = [id in kept for id in ids]
        if rest_as_unlabeled:
            labels = [video_labels if keep else [] for video_labels, keep in zip(labels, is_kept, strict=True)]
        else:
            rows = rows[is_kept]
            ids = list(compress(ids, is_kept))
            labels = list(compress(labels, is_kept))

    inputs = _provenance_inputs(layout, frames_paths) | _provenance_inputs(layout, motion_paths)
    strengths = keyframes = None
    if motion and with_strengths:
        tables = [layout.strength(owner, frame_format, motion, name) for name in names]
        strengths, digests = read_strengths(tables, ids, rows["shards"], rows["video_frames"])
        origins += digests
        inputs |= _provenance_inputs(layout, tables)
    if with_keyframes:
        tables = [layout.proposals(owner, frame_format, proposals, name) for name in names] if proposals else []
        keyframes, content = read_keyframes(
            layout, dataset, ids, class_index, rows["video_frames"], rows["fps"], tables
        )
        origins.append(content)
        inputs |= _provenance_inputs(layout, tables)

    columns: dict[str, Any] = {name: rows[name].copy() for name in _COLUMNS}
    return ClipIndex(
        classes=classes,
        ids=Column(ids),
        labels=Column(labels),
        **columns,
        frames_paths=frames_paths,
        motion_paths=motion_paths,
        motion_bound=bound,
        motion_stored=stored,
        motion_compress=compress_epsilon,
        inputs=inputs,
        strengths=strengths,
        keyframes=keyframes,
        frame_format=frames_parameters,
        digest=_digest(classes, ids, labels, rows, origins),
    )


def _video_digests(id: str, shards: Sequence[Shard]) -> list[str]:
    return [shard.videos[shard.index[id]].sha256 for shard in shards]


def _rows_of_shard(position: int, group: pd.DataFrame, shards: Sequence[Shard]) -> np.ndarray:
    """Return a ``_ROW`` for each listed video that is in the frame shard and, if given, in its motion shard."""
    rows = []
    for listed, id in group["id"].items():
        if all(id in shard.index for shard in shards):
            videos = [shard.videos[shard.index[id]] for shard in shards]
            video = videos[0]
            firsts = (video.first_frame, videos[-1].first_frame)
            rows.append((listed, position, *firsts, video.num_frames, video.height, video.width, video.fps))
    return np.array(rows, _ROW)


def _digest(
    classes: Sequence[str],
    ids: Sequence[str],
    labels: Sequence[Sequence[int]],
    rows: np.ndarray,
    origins: Sequence[str],
) -> str:
    """Compute ``digest([classes, [[id, labels, frames, height, width], …], origins])`` incrementally."""
    hasher = hashlib.sha256(f"[{canonical_json(classes)},[".encode())
    for begin in range(0, len(ids), _DIGEST_ROWS):
        block = slice(begin, begin + _DIGEST_ROWS)
        columns = [rows[name][block].tolist() for name in ("video_frames", "heights", "widths")]
        text = canonical_json(list(zip(ids[block], labels[block], *columns, strict=True)))
        hasher.update(f"{',' if begin else ''}{text[1:-1]}".encode())
    hasher.update(f"],{canonical_json(origins)}]".encode())
    return hasher.hexdigest()


def _provenance_inputs(layout: Layout, paths: Sequence[Path]) -> dict[Path | str, str]:
    """Describe a folder's shards for provenance."""
    existing = [path for path in paths if path.is_file()]
    if not existing:
        return {}
    pattern = existing[0].with_name("*" + "".join(existing[0].suffixes))
    return {layout.key(pattern) or pattern.name: artifacts_digest(existing)}


def _max_open_shards() -> int:
    """Raise the open-file limit as far as allowed, and return how many shards may be open at once."""
    allowed = allow_open_files(_OPEN_FILES)
    # Half of a small limit is left to everything else that a process opens.
    return max(allowed - _OTHER_FILES, allowed // 2)


class OpenShards:
    """Lazily opened shards. The least recently used are closed at the system's limit of open files."""

    def __init__(self) -> None:
        self._open = lru_cache(_max_open_shards())(Shard)

    def __getitem__(self, path: Path) -> Shard:
        return self._open(path)

    def __reduce__(self) -> tuple[type, tuple[()]]:
        return OpenShards, ()

"""Index the readable videos of a subset by joining the manifest with the shards' tables."""

import hashlib
import resource
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import compress
from pathlib import Path
from typing import Any, Protocol, cast

import numpy as np
import pandas as pd
import pyarrow.parquet as pq

from pipeline_lib.artifacts.checksums import canonical_json, digest
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import contents_digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.data.loading.columns import Labels, SharedPickle, Texts
from pipeline_lib.data.loading.keyframes import Keyframes, read_keyframes
from pipeline_lib.data.loading.sampling import StoredVideo, Strengths, read_strengths
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.utils.errors import UserError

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
    ids: Texts
    """Video ids (N)."""
    labels: Labels
    """Labels per video (N); most datasets give one."""
    shards: np.ndarray
    """Index into ``frames_paths`` per video, int32 (N,)."""
    frames_first: np.ndarray
    """First frame within the frames shard, int64 (N,)."""
    motion_first: np.ndarray | None
    """First frame within the motion shard, int64 (N,); None if no motion is read."""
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
    inputs: dict[Path | str, str] = field(default_factory=dict)
    """The shards for provenance: glob pattern below the output root → digest of the matching files."""
    strengths: Strengths | None = None
    """Per-frame motion strength, if it was loaded."""
    keyframes: Keyframes | None = None
    """Keyframes and their boxes, if they were read."""
    frame_format: dict[str, Any] | None = None
    """How the frames were scaled and stored, as the shards record it."""
    synthetic: SyntheticConfig | None = None
    """The generator's settings, if the videos are synthetic and their ground-truth flow is needed."""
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
        return {name: self.__dict__[name][rows] for name in _COLUMNS if self.__dict__[name] is not None}

    def first(self, count: int) -> "ClipIndex":
        """Return an index of at most the first ``count`` videos, with its own digest."""
        return replace(
            self,
            **self._take(slice(count)),
            ids=self.ids[:count],
            labels=self.labels[:count],
            strengths=None if self.strengths is None else replace(self.strengths, first=self.strengths.first[:count]),
            keyframes=None if self.keyframes is None else self.keyframes.until(count),
            digest=digest([self.digest, count]),
        )

    def windows(
        self, rows: np.ndarray, starts: np.ndarray, ends: np.ndarray, labels: Sequence[Sequence[int]] | None = None
    ) -> "ClipIndex":
        """Return an index of parts of these videos. ``starts`` and ``ends`` are seconds, clipped to the video."""
        columns = self._take(rows)
        first = np.floor(starts * columns["fps"] + 0.501).astype(np.int64).clip(0, columns["video_frames"] - 1)
        last = np.floor(ends * columns["fps"] + 0.501).astype(np.int64).clip(first + 1, columns["video_frames"])
        columns |= {name: columns[name] + first for name in ("frames_first", "motion_first") if name in columns}
        return replace(
            self,
            **columns | {"video_frames": last - first},
            ids=Texts.of([f"{self.ids[row]}@{frame:06d}" for row, frame in zip(rows.tolist(), first, strict=True)]),
            labels=Labels.of(labels or [()] * len(rows)),
            digest=digest([self.digest, rows.tolist(), first.tolist(), last.tolist(), labels]),
        )


def _listed(layout: Layout, dataset: str, split: int, subset: str) -> pd.DataFrame:
    path = layout.manifest(dataset)
    column = f"subset_{split}"
    hint = f"the manifest of {dataset} has to be built first"
    table: pd.DataFrame = read_table(path, ["id", "labels", "shard", "status", column], hint).to_pandas()
    if column not in table:
        known = ", ".join(sorted(name for name in pq.read_schema(path).names if name.startswith("subset_")))
        raise UserError(f"{path} has no split {split} (column {column}; it has {known}); see num_splits of {dataset}")
    chosen = table[(table["status"] == "accepted") & table[column].isin(subset.split("+"))]
    return chosen.sort_values("id", kind="stable", ignore_index=True)


def kept_fraction(ids: Sequence[str], labels: Sequence[tuple[int, ...]], share: float) -> set[str]:
    """Select a fixed fraction in (0, 1] of each class (by first label), rounded, but at least one video.

    Videos are ranked by the SHA-256 of their ids. Smaller selections are therefore nested in larger ones, and are the
    same for every run, seed and machine.
    """
    classes: dict[tuple[int, ...], list[str]] = {}
    for id, video_labels in zip(ids, labels, strict=True):
        classes.setdefault(video_labels[:1], []).append(id)
    kept: set[str] = set()
    for members in classes.values():
        ranked = sorted(members, key=lambda name: hashlib.sha256(name.encode()).digest())
        kept.update(ranked[: max(1, round(share * len(members)))])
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
    share: float = 1.0,
    with_keyframes: bool = False,
    proposals: str | None = None,
) -> ClipIndex:
    """Join the manifest of a dataset with its shards' tables.

    ``subset`` is ``train``, ``validation`` or ``unlabeled``, or several joined by ``+``, and ``split`` counts from 1.
    Without ``motion`` only RGB is read. ``share`` is the fraction of each class to keep (``kept_fraction``). Keyframes
    come with the named ``proposals``, or else with their ground-truth boxes.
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
    stored = FLOW_STORED
    frames_parameters = None
    for name, group in listed.groupby(listed["shard"].astype(str), sort=True):
        if name not in names:
            raise UserError(
                f"{layout.manifest(dataset)} names shard {name}, but {dataset} has num_shards: {num_shards}. "
                "Build the manifest again."
            )
        position = names.index(str(name))
        shards = [Shard(paths[position]) for paths in (frames_paths, motion_paths) if paths]
        frames_parameters = shards[0].record.get("parameters", {}).get("frames")
        if motion:
            quantization = shards[1].record["parameters"]["quantization"]
            bound = float(quantization["bound"])
            stored = (len(quantization["channels"]), int(quantization["zero"]), int(quantization["scale"]))
        rows = _rows_of_shard(position, group, shards)
        parts.append(rows)
        # Only the listed videos count, so that a new validation video in the same shard restarts no training.
        video_digests = [_video_digests(id, shards) for id in listed["id"].iloc[rows["listed"]]]
        origins.append(digest([video_digests, rows["fps"].tolist(), bound, stored]))
        for shard in shards:
            shard.close()
    rows = np.concatenate(parts)
    rows = rows[np.argsort(rows["listed"])]
    if not len(rows):
        raise UserError(
            f"{dataset} has no usable video in the {subset} subset of split {split}: the manifest lists "
            f"{len(listed)}, but none is in the shards of {frame_format}{' and ' + motion if motion else ''}. See "
            f"{layout.summary(dataset)} for the rejection reasons."
        )
    chosen = listed.iloc[rows["listed"]]
    ids = chosen["id"].tolist()
    labels = []
    for id, video_labels in zip(ids, chosen["labels"], strict=True):
        unknown = [label for label in video_labels if label not in class_index]
        if unknown:
            raise UserError(f"{layout.manifest(dataset)}: video {id} has the class {unknown[0]!r}, not in summary.json")
        labels.append(tuple(class_index[label] for label in video_labels))
    if share < 1.0:
        kept = kept_fraction(ids, labels, share)
        is_kept = [id in kept for id in ids]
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
            layout, dataset, ids, class_index, rows["video_frames"], rows["fps"], tables or None
        )
        origins.append(content)
        inputs |= _provenance_inputs(layout, tables)
    columns: dict[str, Any] = {name: rows[name].copy() for name in _COLUMNS}
    if not motion:
        columns["motion_first"] = None
    return ClipIndex(
        classes=classes,
        ids=Texts.of(ids),
        labels=Labels.of(labels),
        **columns,
        frames_paths=frames_paths,
        motion_paths=motion_paths,
        motion_bound=bound,
        motion_stored=stored,
        inputs=inputs,
        strengths=strengths,
        keyframes=keyframes,
        frame_format=frames_parameters,
        digest=_digest(classes, ids, labels, rows, origins),
    )


def _video_digests(id: str, shards: Sequence[Shard]) -> list[str]:
    return [shard.video_digest(id) for shard in shards]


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
    hasher = hashlib.sha256(f"[{canonical_json(list(classes))},[".encode())
    for begin in range(0, len(ids), _DIGEST_ROWS):
        block = slice(begin, begin + _DIGEST_ROWS)
        columns = [rows[name][block].tolist() for name in ("video_frames", "heights", "widths")]
        text = canonical_json([list(row) for row in zip(ids[block], labels[block], *columns, strict=True)])
        hasher.update(f"{',' if begin else ''}{text[1:-1]}".encode())
    hasher.update(f"],{canonical_json(list(origins))}]".encode())
    return hasher.hexdigest()


def _provenance_inputs(layout: Layout, paths: Sequence[Path]) -> dict[Path | str, str]:
    """Describe a folder's shards for provenance."""
    existing = [path for path in paths if path.is_file()]
    if not existing:
        return {}
    pattern = existing[0].with_name("*" + "".join(existing[0].suffixes))
    return {layout.key(pattern) or pattern.name: contents_digest(existing)}


def _max_open_shards() -> int:
    """Raise the open-file limit as far as allowed, and return how many shards may be open at once."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    # Half of a small limit is left to everything else that a process opens.
    return max(allowed - _OTHER_FILES, allowed // 2)


class OpenShards:
    """Lazily opened shards, at most ``limit`` at a time. None uses the system's limit."""

    def __init__(self, limit: int | None = None) -> None:
        self.limit = limit
        self._open: OrderedDict[Path, Shard] = OrderedDict()

    def __getitem__(self, path: Path) -> Shard:
        if path not in self._open:
            self._open[path] = Shard(path)
            self.limit = self.limit or _max_open_shards()
            if len(self._open) > self.limit:
                self._open.popitem(last=False)[1].close()
        self._open.move_to_end(path)
        return self._open[path]

    def __getstate__(self) -> dict[str, object]:
        return {"limit": None, "_open": OrderedDict()}

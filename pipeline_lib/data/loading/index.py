"""Index the readable videos of a subset by joining the manifest with the shards' tables."""

import hashlib
import resource
from collections import OrderedDict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import pandas as pd
import pyarrow.parquet as pq

from pipeline_lib.artifacts.layout import WINDOWS, Layout, shard_names
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.records import contents_digest
from pipeline_lib.artifacts.sealing import canonical_json, digest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.data.loading.columns import Labels, SharedArrays, Texts
from pipeline_lib.data.loading.keyframes import Keyframes, read_keyframes
from pipeline_lib.data.loading.sampling import StoredVideo, Strengths, read_strengths
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.utils.errors import UserError

FLOW_STORED = (2, 128, 127)
"""Flow quantization: channels (u, v), zero at 128, the bound at ±127 (``pipeline_lib.motion.quantize``)."""


_COLUMNS = (
    *("shards", "frames_first", "motion_first", "video_frames"),
    *("heights", "widths", "fps"),
)
_RAGGED = {"ids": Texts, "labels": Labels}
_GROUPS = {"strengths": Strengths, "keyframes": Keyframes}
_DIGEST_ROWS = 10_000
# Frames and motion of 4,096 shards, and what else a process opens.
_OPEN_FILES, _OTHER_FILES = 8192 + 256, 256


class FrameSource(Protocol):
    """A shard, or a video in memory."""

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the JPEGs at these ascending positions."""
        ...


@dataclass(frozen=True)
class ClipIndex:
    """The readable videos of one dataset subset, stored as columns in shared memory.

    Forked workers inherit the columns. Pickling puts them in one memory-mapped file (``SharedArrays``), so ten million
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

    def _arrays(self) -> dict[str, np.ndarray]:
        arrays = {name: self.__dict__[name] for name in _COLUMNS if self.__dict__[name] is not None}
        for name in _RAGGED:
            column = self.__dict__[name]
            arrays |= {f"{name}.values": column.values, f"{name}.offsets": column.offsets}
        for name in _GROUPS:
            if self.__dict__[name] is not None:
                arrays |= {f"{name}.{column}": array for column, array in vars(self.__dict__[name]).items()}
        return arrays

    def __getstate__(self) -> dict[str, Any]:
        shared = self.__dict__.get("_shared") or SharedArrays(self._arrays())
        # The file lives as long as this index.
        self.__dict__["_shared"] = shared
        return {name: self.__dict__[name] for name in self.__dict__ if name not in (*_COLUMNS, *_RAGGED, *_GROUPS)}

    def __setstate__(self, state: dict[str, Any]) -> None:
        shared = state["_shared"]
        self.__dict__.update(state)
        self.__dict__.update({name: shared.get(name) for name in _COLUMNS})
        for name, kind in _RAGGED.items():
            self.__dict__[name] = kind(shared[f"{name}.values"], shared[f"{name}.offsets"])
        for name, group in _GROUPS.items():
            columns = {column.name: shared.get(f"{name}.{column.name}") for column in fields(group)}
            was_read = all(column is not None for column in columns.values())
            self.__dict__[name] = group(**columns) if was_read else None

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
    maker = f"the manifest of {dataset} has to be built first"
    table: pd.DataFrame = read_table(path, ["id", "labels", "shard", "status", column], maker).to_pandas()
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
    as_windows: bool = True,
) -> ClipIndex:
    """Join the manifest with the shards' tables.

    Args:
        layout: Paths below the output root.
        dataset: Dataset name.
        frame_format: Frame format name.
        motion: Motion name, or None to read only RGB.
        num_shards: The dataset's number of shards.
        split: Official split, starting at 1.
        subset: ``train``, ``validation`` or ``unlabeled``, or several joined by ``+``.
        with_strengths: Also load the motion strength tables.
        share: Fraction of each class to keep, in (0, 1]. See ``kept_fraction``.
        with_keyframes: Also load the keyframes and boxes of a detection dataset.
        proposals: Name of the proposals to load. None uses the ground-truth boxes.
        as_windows: If the manifest lists windows of its videos, each with its own labels, index those.
    """
    summary = read_summary(layout.summary(dataset))
    classes, below = tuple(summary.classes), summary.shard_owner or dataset
    class_index = {name: position for position, name in enumerate(classes)}
    listed = _listed(layout, dataset, split, subset)
    names = shard_names(num_shards)
    frames_paths = tuple(layout.frames(below, frame_format, name) for name in names)
    motion_paths = tuple(layout.motion(below, frame_format, motion, name) for name in names) if motion else ()

    shard_of = {name: position for position, name in enumerate(names)}
    parts: list[_Rows] = []
    origins: list[str] = []
    bound = 0.0
    stored = FLOW_STORED
    frames_parameters = None
    for name, group in listed.groupby(listed["shard"].astype(str), sort=True):
        if name not in shard_of:
            raise UserError(
                f"{layout.manifest(dataset)} names shard {name}, but {dataset} has num_shards: {num_shards}. "
                "Build the manifest again."
            )
        position = shard_of[str(name)]
        frames = Shard(frames_paths[position])
        flow = Shard(motion_paths[position]) if motion else None
        frames_parameters = frames.record.get("parameters", {}).get("frames")
        if flow is not None:
            quantization = flow.record["parameters"]["quantization"]
            bound = float(quantization["bound"])
            stored = (len(quantization["channels"]), int(quantization["zero"]), int(quantization["scale"]))
        parts.append(_rows_of_shard(position, group, frames, flow))
        # Only the listed videos count, so that a new validation video in the same shard restarts no training.
        shards = [frames] if flow is None else [frames, flow]
        usable = listed["id"].iloc[parts[-1].listed]
        video_digests = [[shard.video_digest(id) for shard in shards] for id in usable]
        origins.append(digest([video_digests, parts[-1].fps.tolist(), bound, stored]))
        frames.close()
        if flow is not None:
            flow.close()
    rows = _Rows.joined(parts)
    if not len(rows.listed):
        raise UserError(
            f"{dataset} has no usable video in the {subset} subset of split {split}: the manifest lists "
            f"{len(listed)}, but none is in the shards of {frame_format}{' and ' + motion if motion else ''}. See "
            f"{layout.summary(dataset)} for the rejection reasons."
        )
    chosen = listed.iloc[rows.listed]
    ids, labels = chosen["id"].tolist(), []
    for id, video_labels in zip(ids, chosen["labels"], strict=True):
        unknown = [label for label in video_labels if label not in class_index]
        if unknown:
            raise UserError(f"{layout.manifest(dataset)}: video {id} has the class {unknown[0]!r}, not in summary.json")
        labels.append(tuple(class_index[label] for label in video_labels))
    if share < 1.0:
        kept = kept_fraction(ids, labels, share)
        places = np.array([place for place, id in enumerate(ids) if id in kept])
        rows, ids, labels = rows.take(places), [ids[at] for at in places], [labels[at] for at in places]
    inputs = _described(layout, frames_paths) | _described(layout, motion_paths)
    strengths = None
    if motion and with_strengths:
        tables = [layout.strength(below, frame_format, motion, name) for name in names]
        strengths, digests = read_strengths(tables, ids, rows.shard, rows.num_frames)
        origins += digests
        inputs |= _described(layout, tables)
    keyframes = None
    if with_keyframes:
        proposed = proposals and [layout.proposals(below, frame_format, proposals, name) for name in names]
        place = (ids, class_index, rows.num_frames, rows.fps)
        keyframes, content = read_keyframes(layout, dataset, *place, proposed or None)
        origins.append(content)
        inputs |= _described(layout, proposed or ())
    index = ClipIndex(
        classes=classes,
        ids=Texts.of(ids),
        labels=Labels.of(labels),
        shards=rows.shard,
        frames_first=rows.first,
        motion_first=rows.motion_first if motion else None,
        video_frames=rows.num_frames,
        heights=rows.height,
        widths=rows.width,
        fps=rows.fps,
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
    if not (as_windows and WINDOWS in summary.tables):
        return index
    windows = read_table(layout.manifest_folder(dataset) / WINDOWS).to_pandas()
    windows = windows.assign(row=pd.Index(ids).get_indexer(windows["id"])).query("row >= 0")
    window_labels = [[class_index[label] for label in names] for names in windows["labels"]]
    return index.windows(
        windows["row"].to_numpy(), windows["start"].to_numpy(), windows["end"].to_numpy(), window_labels
    )


@dataclass(frozen=True)
class _Rows:
    """Videos present in every required shard. ``listed`` is each one's position in the subset, sorted by id."""

    listed: np.ndarray
    shard: np.ndarray
    first: np.ndarray
    motion_first: np.ndarray
    num_frames: np.ndarray
    height: np.ndarray
    width: np.ndarray
    fps: np.ndarray

    def take(self, places: np.ndarray) -> "_Rows":
        return _Rows(*(column[places] for column in self.__dict__.values()))

    @classmethod
    def joined(cls, parts: Sequence["_Rows"]) -> "_Rows":
        """Concatenate the parts in subset order."""
        if not parts:
            return cls(*(np.empty(0, dtype=np.int64) for _ in fields(cls)))
        columns = [np.concatenate(column) for column in zip(*(part.__dict__.values() for part in parts), strict=True)]
        return cls(*columns).take(np.argsort(columns[0], kind="stable"))


def _rows_of_shard(position: int, group: pd.DataFrame, frames: Shard, flow: Shard | None) -> _Rows:
    """Return the listed videos that are in both a frame shard and its motion shard."""
    held = [
        (place, frames.index[id], -1 if flow is None else flow.videos[flow.index[id]].first_frame)
        for place, id in zip(group.index, group["id"], strict=True)
        if id in frames.index and (flow is None or id in flow.index)
    ]
    videos = [frames.videos[at] for _, at, _ in held]
    return _Rows(
        listed=np.array([place for place, _, _ in held], dtype=np.int64),
        shard=np.full(len(held), position, dtype=np.int32),
        first=np.array([video.first_frame for video in videos], dtype=np.int64),
        motion_first=np.array([first for _, _, first in held], dtype=np.int64),
        num_frames=np.array([video.num_frames for video in videos], dtype=np.int64),
        height=np.array([video.height for video in videos], dtype=np.int32),
        width=np.array([video.width for video in videos], dtype=np.int32),
        fps=np.array([video.fps for video in videos], dtype=np.float64),
    )


def _digest(
    classes: Sequence[str], ids: Sequence[str], labels: Sequence[Sequence[int]], rows: _Rows, origins: Sequence[str]
) -> str:
    """Compute ``digest([classes, [[id, labels, frames, height, width], …], origins])`` incrementally."""
    hasher = hashlib.sha256(f"[{canonical_json(list(classes))},[".encode())
    for begin in range(0, len(ids), _DIGEST_ROWS):
        block = slice(begin, begin + _DIGEST_ROWS)
        columns = (rows.num_frames[block].tolist(), rows.height[block].tolist(), rows.width[block].tolist())
        text = canonical_json([list(row) for row in zip(ids[block], labels[block], *columns, strict=True)])
        hasher.update(f"{',' if begin else ''}{text[1:-1]}".encode())
    hasher.update(f"],{canonical_json(list(origins))}]".encode())
    return hasher.hexdigest()


def _described(layout: Layout, paths: Sequence[Path]) -> dict[Path | str, str]:
    """Describe a folder's shards for provenance."""
    there = [path for path in paths if path.is_file()]
    if not there:
        return {}
    pattern = there[0].with_name("*" + "".join(there[0].suffixes))
    return {layout.key(pattern) or pattern.name: contents_digest(there)}


def _most_open_files() -> int:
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
        shard = self._open.get(path)
        if shard is None:
            shard = Shard(path)
            self._open[path] = shard
            self.limit = self.limit or _most_open_files()
            if len(self._open) > self.limit:
                _, oldest = self._open.popitem(last=False)
                oldest.close()
        else:
            self._open.move_to_end(path)
        return shard

    def __getstate__(self) -> dict[str, object]:
        return {"limit": None, "_open": OrderedDict()}

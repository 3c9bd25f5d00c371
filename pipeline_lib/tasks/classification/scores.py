"""Streaming I/O for score files, which hold per-clip logits and per-video labels.

Layout of ``scores.h5``: ``clips/video`` int32 (video row), ``clips/start`` int64 (first frame), ``clips/crop`` int8 and
``clips/logits`` float32 (num_clips, num_classes), sorted by video, start and crop; ``videos/id``, ``videos/subset``,
``videos/label_offsets`` and ``videos/label_indices``; ``classes`` and ``provenance`` as JSON.

``clips/checksums`` uint32 holds a CRC-32 per ``CLIPS_PER_CHECKSUM`` clips and the provenance holds a digest of the
rest, so readers verify only what they read. Logits are processed in chunks, because those of Sports-1M (226,000 videos
× 100 clips) take 44 GB.
"""

import json
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.journal import Part, new_hdf5, read_json_set, write_json_sets
from pipeline_lib.artifacts.records import ContentDigest, Record
from pipeline_lib.artifacts.sealing import (
    CorruptFileError,
    canonical_json,
    checksum,
    corruption_named,
    digest,
    sealed,
    unsealed,
)
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import UserError

CLIPS_PER_CHUNK = 1 << 14
CLIPS_PER_CHECKSUM = 1 << 8
_MAKER = "the rules evaluate_run and ensemble make it"
_COLUMNS = (("start", "<i8"), ("crop", "i1"), ("logits", "<f4"))


@dataclass(frozen=True)
class LabeledVideo:
    """An evaluated video with its subset and class names."""

    id: str
    subset: str
    labels: tuple[str, ...]


class Clips(NamedTuple):
    """A chunk of clips in score file order.

    Attributes:
        video: int32 (N,), video row of each clip.
        starts: int64 (N,), first frame, or −1 if the row represents a whole video.
        crops: int8 (N,), crop index.
        logits: float32 (N, num_classes).
    """

    video: np.ndarray
    starts: np.ndarray
    crops: np.ndarray
    logits: np.ndarray


class Scores(Protocol):
    """Per-clip logits of a set of videos, in memory or on disk.

    Attributes:
        videos: evaluated videos, sorted by id.
        classes: class names in logit order.
        counts: int64 (num_videos,), number of clips per video.
        record: provenance (see ``artifacts.records``).
    """

    videos: tuple[LabeledVideo, ...]
    classes: tuple[str, ...]
    counts: np.ndarray
    record: Record

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``."""
        ...


def pieces(scores: Scores) -> Iterator[Clips]:
    """Yield all clips in chunks of ``CLIPS_PER_CHUNK``."""
    num_clips = int(scores.counts.sum())
    for first in range(0, num_clips, CLIPS_PER_CHUNK):
        yield scores.read(first, min(first + CLIPS_PER_CHUNK, num_clips))


def video_chunks(scores: Scores) -> Iterator[tuple[slice, Clips]]:
    """Yield (video rows, clips) in chunks that never split a video."""
    ends = np.cumsum(scores.counts)
    first = clip = 0
    while first < len(ends):
        last = max(first + 1, int(np.searchsorted(ends, clip + CLIPS_PER_CHUNK, side="right")))
        yield slice(first, last), scores.read(clip, int(ends[last - 1]))
        first, clip = last, int(ends[last - 1])


def label_indices(scores: Scores) -> list[list[int]]:
    """Return each video's label indices. Raise ``UserError`` for a label that is not a class of the model."""
    index = {name: position for position, name in enumerate(scores.classes)}
    try:
        return [[index[label] for label in video.labels] for video in scores.videos]
    except KeyError as error:
        raise UserError(
            f"the label {error.args[0]!r} of an evaluated video is none of the network's {len(scores.classes)} "
            "classes: it was trained on another dataset or another version of its annotations."
        ) from error


def same_clips(first: Scores, second: Scores) -> bool:
    """Return whether both hold the same clips (video, start and crop) in the same order."""
    if [video.id for video in first.videos] != [video.id for video in second.videos]:
        return False
    if not np.array_equal(first.counts, second.counts):
        return False
    return all(
        np.array_equal(a.starts, b.starts) and np.array_equal(a.crops, b.crops)
        for a, b in zip(pieces(first), pieces(second), strict=True)
    )


class MemoryScores:
    """In-memory ``Scores``, used for validation during training. ``videos`` must be sorted by id."""

    def __init__(self, videos: Iterable[LabeledVideo], classes: Sequence[str], clips: Clips, record: Record) -> None:
        self.videos, self.classes, self.record = tuple(videos), tuple(classes), record
        num_clips, num_classes = clips.logits.shape
        if num_classes != len(self.classes) or not len(clips.video) == len(clips.starts) == num_clips:
            raise ValueError(
                f"logits {clips.logits.shape} for {len(self.classes)} classes and {len(clips.video)} clips"
            )
        # Avoid copying the logits if they are already sorted, which is the usual case.
        order: Any = np.lexsort((clips.crops, clips.starts, clips.video))
        order = slice(None) if np.array_equal(order, np.arange(num_clips)) else order
        self._clips = Clips(*(column[order] for column in clips))
        self.counts = np.bincount(clips.video, minlength=len(self.videos)).astype(np.int64)
        if len(self.counts) != len(self.videos) or not self.counts.all():
            raise ValueError("every video of a score file has at least one clip")

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``."""
        return Clips(*(column[first:last] for column in self._clips))


class ScoreFile:
    """``Scores`` read lazily from a file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        with corruption_named(path, _MAKER), h5py.File(path, "r", locking=False) as file:
            table = file["videos"]
            self.classes = tuple(read_json_set(file, "classes"))
            self.record: Record = unsealed(read_json_set(file, "provenance"), path, "its record")
            offsets, indices = table["label_offsets"][:].tolist(), table["label_indices"][:].tolist()
            self.videos = tuple(
                LabeledVideo(id, subset, tuple(self.classes[label] for label in indices[first:last]))
                for id, subset, first, last in zip(
                    table["id"].asstr()[:], table["subset"].asstr()[:], offsets[:-1], offsets[1:], strict=True
                )
            )
            rows = file["clips/video"][:]
            self.counts = np.bincount(rows, minlength=len(self.videos)).astype(np.int64)
            self._checksums = file["clips/checksums"][:].tolist()
        if np.any(np.diff(rows) < 0) or self.record.get("tables") != _tables_digest(
            self.videos, self.classes, self.counts.tolist(), self._checksums
        ):
            raise CorruptFileError(path, "its tables do not match their digest")

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``. Raise ``CorruptFileError`` on a checksum mismatch."""
        begin = first - first % CLIPS_PER_CHECKSUM
        end = min(-(-last // CLIPS_PER_CHECKSUM) * CLIPS_PER_CHECKSUM, int(self.counts.sum()))
        with corruption_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            clips = file["clips"]
            video, starts, crops, logits = (clips[name][begin:end] for name in ("video", "start", "crop", "logits"))
        for position in range(begin, end, CLIPS_PER_CHECKSUM):
            rows = slice(position - begin, position - begin + CLIPS_PER_CHECKSUM)
            actual = _clips_checksum(starts[rows], crops[rows], logits[rows])
            if actual != self._checksums[position // CLIPS_PER_CHECKSUM]:
                raise CorruptFileError(self.path, f"the clips from {position} on do not match their checksum")
        span = slice(first - begin, last - begin)
        return Clips(video[span], starts[span], crops[span], logits[span])


def check(path: Path) -> None:
    """Verify all checksums of a score file. Raise ``UserError`` if missing, ``CorruptFileError`` if corrupt."""
    for _ in pieces(ScoreFile(path)):
        pass


def _clips_checksum(starts: np.ndarray, crops: np.ndarray, logits: np.ndarray) -> int:
    columns = zip((starts, crops, logits), _COLUMNS, strict=True)
    return checksum(np.ascontiguousarray(column, dtype).tobytes() for column, (_, dtype) in columns)


def _tables_digest(
    videos: Sequence[LabeledVideo], classes: Sequence[str], counts: Sequence[int], checksums: Sequence[int]
) -> str:
    """Hash the file's metadata and clip checksums."""
    rows = [[video.id, video.subset, list(video.labels)] for video in videos]
    return digest([rows, list(classes), counts, checksums])


class ScoreSubset:
    """A lazy view of ``scores`` restricted to the videos in ``ids``."""

    def __init__(self, scores: Scores, ids: Collection[str]) -> None:
        kept_ids = frozenset(ids)
        self._scores = scores
        self._kept = np.array([video.id in kept_ids for video in scores.videos])
        self._ends = np.cumsum(scores.counts)
        self.videos = tuple(video for video in scores.videos if video.id in kept_ids)
        self.classes, self.record = scores.classes, scores.record
        self.counts = scores.counts[self._kept]
        self._rows = np.flatnonzero(self._kept)
        self._own_ends = np.cumsum(self.counts)

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``, indexed within the view."""
        if last <= first:
            return self._scores.read(0, 0)
        low, high = np.searchsorted(self._own_ends, [first, last - 1], side="right")
        rows = slice(self._rows[low], self._rows[high] + 1)
        counts = self._scores.counts[rows]
        clips = self._scores.read(int(self._ends[rows.start] - counts[0]), int(self._ends[rows.stop - 1]))
        mask = np.repeat(self._kept[rows], counts)
        begin = int(self._own_ends[low] - self.counts[low])
        span = slice(first - begin, last - begin)
        clips = Clips(*(column[mask][span] for column in clips))
        video_rows = np.repeat(np.arange(low, high + 1, dtype=np.int32), self.counts[low : high + 1])
        return clips._replace(video=video_rows[span])


def on_common_videos(scores: Sequence[Scores], names: Sequence[str]) -> list[Scores]:
    """Restrict all scores to their common videos, since a stage may reject a video for only some runs.

    ``names`` label the scores in error messages.
    """
    first, *others = (manifest_hash(run.record) for run in scores)
    for name, manifest in zip(names[1:], others, strict=True):
        if manifest != first:
            raise UserError(
                f"{names[0]} and {name} were evaluated on different manifests "
                f"({first[:12] or 'unknown'} and {manifest[:12] or 'unknown'}). "
                "If both are of one dataset, evaluate them again: snakemake does so when both are targets."
            )
    common = set.intersection(*({video.id for video in run.videos} for run in scores))
    if not common:
        raise UserError(f"{' and '.join(dict.fromkeys(names))} have no video in common.")
    return [run if len(run.videos) == len(common) else ScoreSubset(run, common) for run in scores]


def _noted(clips: Iterable[Clips], content: ContentDigest) -> Iterator[Clips]:
    """Pass the clips through while adding them to the content digest."""
    for chunk in clips:
        for column, (_, dtype) in zip(chunk[1:], _COLUMNS, strict=True):
            content.add("", np.ascontiguousarray(column, dtype).tobytes())
        yield chunk


def _rechunk(clips: Iterable[Clips]) -> Iterator[Clips]:
    """Rechunk the clips to ``CLIPS_PER_CHECKSUM``. The last chunk may be shorter."""
    pending: list[Clips] = []
    count = 0
    for chunk in clips:
        position, size = 0, len(chunk.starts)
        while position < size:
            end = min(position + CLIPS_PER_CHECKSUM - count, size)
            # Copy, because a view would keep the whole source chunk alive.
            pending.append(Clips(*(column[position:end].copy() for column in chunk)))
            count += end - position
            position = end
            if count == CLIPS_PER_CHECKSUM:
                yield _joined(pending)
                pending, count = [], 0
    if count:
        yield _joined(pending)


def _joined(clips: Sequence[Clips]) -> Clips:
    return Clips(*(np.concatenate(columns) for columns in zip(*clips, strict=True)))


def write_scores(
    path: Path,
    videos: Sequence[LabeledVideo],
    classes: Sequence[str],
    counts: np.ndarray,
    clips: Iterable[Clips],
    record: Record,
) -> None:
    """Write a score file atomically.

    Args:
        path: output file.
        videos: unique and sorted by id.
        classes: class names in logit order.
        counts: (num_videos,), number of clips per video, each at least 1.
        clips: all clips in order, in chunks of any size. Their ``video`` field is ignored in favor of ``counts``.
        record: provenance, stored together with the content digest.
    """
    ids = [video.id for video in videos]
    if ids != sorted(set(ids)):
        raise ValueError("the videos of a score file are unique and sorted by id")
    if len(counts) != len(ids) or not np.all(counts):
        raise ValueError("every video of a score file has at least one clip")
    num_clips, string_dtype = int(counts.sum()), h5py.string_dtype()
    index = {name: position for position, name in enumerate(classes)}
    labels = [[index[label] for label in video.labels] for video in videos]
    offsets = np.concatenate([[0], np.cumsum([len(row) for row in labels], dtype=np.int64)]).astype(np.int64)
    content = ContentDigest()
    content.add("videos", canonical_json([[video.id, video.subset, video.labels] for video in videos]).encode())
    content.add("classes", canonical_json(list(classes)).encode())
    # Strings count double to cover their offsets and lengths. A clip stores logits, video, start and crop.
    string_bytes = sum(len(video.id) + len(video.subset) + 64 for video in videos) + sum(
        len(name) + 8 for name in classes
    )
    num_bytes = (
        num_clips * (4 * len(classes) + 13) + 2 * string_bytes + 4 * int(offsets[-1]) + 2 * len(json.dumps(record))
    )
    with atomic_path(path) as temporary:
        with new_hdf5(temporary, num_bytes) as file:
            group = file.create_group("clips")
            group.create_dataset("video", data=np.repeat(np.arange(len(ids), dtype=np.int32), counts))
            starts = group.create_dataset("start", (num_clips,), np.int64)
            crops = group.create_dataset("crop", (num_clips,), np.int8)
            logits = group.create_dataset("logits", (num_clips, len(classes)), np.float32)
            position, checksums = 0, []
            for chunk in _rechunk(_noted(clips, content)):
                rows = slice(position, position + len(chunk.starts))
                starts[rows], crops[rows], logits[rows] = chunk.starts, chunk.crops, chunk.logits
                checksums.append(_clips_checksum(chunk.starts, chunk.crops, chunk.logits))
                position = rows.stop
            group.create_dataset("checksums", data=np.array(checksums, np.uint32))
            if position != num_clips:
                raise ValueError(f"{position} clips came for {num_clips}")
            group = file.create_group("videos")
            group.create_dataset("id", data=np.array(ids, dtype=object), dtype=string_dtype)
            subsets = np.array([video.subset for video in videos], dtype=object)
            group.create_dataset("subset", data=subsets, dtype=string_dtype)
            group.create_dataset("label_offsets", data=offsets)
            group.create_dataset("label_indices", data=np.array([label for row in labels for label in row], np.int32))
            sizes = {"videos": len(ids), "clips": num_clips, "classes": len(classes)}
            tables = _tables_digest(videos, classes, counts.tolist(), checksums)
            provenance = sealed({**record, "content": content.hexdigest(), "tables": tables, "counts": sizes})
            write_json_sets(file, {"classes": list(classes), "provenance": provenance})


class PartialScores(Part):
    """A partially written score file. See ``Part``; ``classes`` are in logit order."""

    def __init__(self, final: Path, origin: str, classes: Sequence[str]) -> None:
        super().__init__(final, origin)
        self.classes = tuple(classes)

    def add(self, id: str, starts: np.ndarray, crops: np.ndarray, logits: np.ndarray) -> None:
        """Store one video's clips, with logits (num_clips, num_classes). They survive a killed process."""
        if logits.shape != (len(starts), len(self.classes)):
            raise ValueError(f"{id}: logits {logits.shape} for {len(starts)} clips")
        columns = zip((starts, crops, logits), _COLUMNS, strict=True)
        data = [np.ascontiguousarray(column, dtype).tobytes() for column, (_, dtype) in columns]
        self.journal.append({"id": id, "clips": len(starts)}, data)

    def _read(self, ids: Sequence[str]) -> Iterator[Clips]:
        """Yield the clips of each video in ``ids``."""
        locations = self.places()
        with open(self.journal.blob, "rb") as blob:
            for id in ids:
                position, entry = locations[id]
                count = entry.item["clips"]
                blob.seek(position)
                starts = np.frombuffer(blob.read(8 * count), "<i8")
                crops = np.frombuffer(blob.read(count), "i1")
                logits = np.frombuffer(blob.read(4 * count * len(self.classes)), "<f4").reshape(count, -1)
                order = np.lexsort((crops, starts))
                yield Clips(np.zeros(count, np.int32), starts[order], crops[order], logits[order])

    def write(self, videos: Iterable[LabeledVideo], record: Record) -> None:
        """Write the final file atomically and remove the partial one. All ``videos`` must have been added."""
        ordered = sorted(videos, key=lambda video: video.id)
        clips = {entry.item["id"]: entry.item["clips"] for entry in self.journal.entries}
        counts = np.array([clips[video.id] for video in ordered], dtype=np.int64)
        write_scores(self.final, ordered, self.classes, counts, self._read([video.id for video in ordered]), record)
        self.journal.remove()

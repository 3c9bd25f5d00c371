"""Streaming I/O for score files, which hold per-clip logits and per-video labels.

Layout of ``scores.h5``: ``clips/video`` int32 (video row), ``clips/start`` int64 (first frame), ``clips/crop`` int8 and
``clips/logits`` float32 (num_clips, num_classes), sorted by video, start and crop; ``videos/id``, ``videos/subset``,
``videos/label_offsets`` and ``videos/label_indices``; ``classes`` and ``provenance`` as JSON.

``clips/checksums`` uint32 holds a CRC-32 per ``CLIPS_PER_CHECKSUM`` clips and the provenance holds a digest of the
rest, so readers verify only what they read. Logits are processed in chunks, because those of Sports-1M (226,000 videos
× 100 clips) take 44 GB.
"""

from collections.abc import Iterable, Iterator, Sequence, Set
from dataclasses import dataclass
from itertools import compress, pairwise
from pathlib import Path
from typing import NamedTuple, Protocol

import numpy as np

from pipeline_lib.artifacts.checksums import CorruptFileError, canonical_json, checksum, digest, with_checksum
from pipeline_lib.artifacts.journal import read_json_set, write_json_sets
from pipeline_lib.artifacts.provenance import ContentDigest, Record
from pipeline_lib.tasks.files import (
    PartialPredictions,
    Predictions,
    PredictionsFile,
    common_ids,
    new_predictions,
    strings,
    write_tables,
)

CLIPS_PER_CHUNK = 1 << 14
CLIPS_PER_CHECKSUM = 1 << 8
_COLUMNS = {"clips/start": "<i8", "clips/crop": "i1", "clips/logits": "<f4"}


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

    def take(self, rows: slice | np.ndarray) -> "Clips":
        """Select clips by position."""
        return Clips(*(column[rows] for column in self))

    def to_bytes(self) -> list[bytes]:
        """Serialize the starts, crops and logits in their on-disk dtypes."""
        return [np.asarray(column, dtype).tobytes() for column, dtype in zip(self[1:], _COLUMNS.values(), strict=True)]


class Scores(Predictions, Protocol):
    """Per-clip logits of a set of videos, in memory or on disk.

    Attributes:
        videos: evaluated videos, sorted by id.
        classes: class names in logit order.
        counts: int64 (num_videos,), number of clips per video.
    """

    videos: tuple[LabeledVideo, ...]
    classes: tuple[str, ...]
    counts: np.ndarray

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
        first = last
        clip = int(ends[last - 1])


def label_indices(scores: Scores) -> list[list[int]]:
    """Return each video's label indices."""
    index = {name: position for position, name in enumerate(scores.classes)}
    indices = []
    for video in scores.videos:
        indices.append([index[label] for label in video.labels])
    return indices


def same_clips(first: Scores, second: Scores) -> bool:
    """Return whether both hold the same clips (video, start and crop) in the same order."""
    if first.ids != second.ids or not np.array_equal(first.counts, second.counts):
        return False
    return all(
        np.array_equal(a.starts, b.starts) and np.array_equal(a.crops, b.crops)
        for a, b in zip(pieces(first), pieces(second), strict=True)
    )


class MemoryScores:
    """In-memory ``Scores``, used for validation during training. Videos and clips must be in file order."""

    def __init__(self, videos: Iterable[LabeledVideo], classes: Sequence[str], clips: Clips, record: Record) -> None:
        self.videos = tuple(videos)
        self.classes = tuple(classes)
        self.record = record
        self._clips = clips
        self.ids = tuple(video.id for video in self.videos)
        self.counts = np.bincount(clips.video, minlength=len(self.videos))

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``."""
        return self._clips.take(slice(first, last))


class ScoreFile(PredictionsFile):
    """``Scores`` read lazily from a file."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        with self.open() as file:
            self.classes = tuple(read_json_set(file, "classes"))
            labels = [self.classes[label] for label in file["videos/label_indices"][:].tolist()]
            spans = pairwise(file["videos/label_offsets"][:].tolist())
            self.videos = tuple(
                LabeledVideo(id, subset, tuple(labels[first:last]))
                for id, subset, (first, last) in zip(self.ids, file["videos/subset"].asstr()[:], spans, strict=True)
            )
            rows = file["clips/video"][:]
            self.counts = np.bincount(rows, minlength=len(self.videos))
            self._checksums = file["clips/checksums"][:]
        tables = _tables_digest(self.videos, self.classes, self.counts, self._checksums)
        if np.any(np.diff(rows) < 0) or self.record.get("tables") != tables:
            raise CorruptFileError(path, "its tables do not match their digest")

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``. Raise ``CorruptFileError`` on a checksum mismatch."""
        begin = first - first % CLIPS_PER_CHECKSUM
        end = min(-(-last // CLIPS_PER_CHECKSUM) * CLIPS_PER_CHECKSUM, int(self.counts.sum()))
        with self.open() as file:
            clips = Clips(*(file[name][begin:end] for name in ("clips/video", *_COLUMNS)))
        for position in range(begin, end, CLIPS_PER_CHECKSUM):
            block = clips.take(slice(position - begin, position - begin + CLIPS_PER_CHECKSUM))
            if checksum(block.to_bytes()) != self._checksums[position // CLIPS_PER_CHECKSUM]:
                raise CorruptFileError(self.path, f"the clips from {position} on do not match their checksum")
        return clips.take(slice(first - begin, last - begin))


def check(path: Path) -> None:
    """Verify all checksums of a score file."""
    for _ in pieces(ScoreFile(path)):
        pass


def _described(videos: Sequence[LabeledVideo]) -> list[object]:
    return [[video.id, video.subset, video.labels] for video in videos]


def _tables_digest(videos: Sequence[LabeledVideo], classes: Sequence[str], counts: np.ndarray, crcs: np.ndarray) -> str:
    return digest([_described(videos), classes, counts.tolist(), crcs.tolist()])


class ScoreSubset:
    """A lazy view of ``scores`` restricted to the videos in ``ids``."""

    def __init__(self, scores: Scores, ids: Set[str]) -> None:
        is_kept = np.array([id in ids for id in scores.ids])
        self.videos = tuple(compress(scores.videos, is_kept))
        self.ids = tuple(compress(scores.ids, is_kept))
        self.classes = scores.classes
        self.record = scores.record
        self.counts = scores.counts[is_kept]
        self._scores = scores
        self._rows = np.cumsum(is_kept, dtype=np.int32) - 1
        self._positions = np.flatnonzero(np.repeat(is_kept, scores.counts))

    def read(self, first: int, last: int) -> Clips:
        """Read clips ``[first, last)``, indexed within the view."""
        if last <= first:
            return self._scores.read(0, 0)
        positions = self._positions[first:last]
        clips = self._scores.read(int(positions[0]), int(positions[-1]) + 1).take(positions - positions[0])
        return clips._replace(video=self._rows[clips.video])


def on_common_videos(scores: Sequence[Scores], names: Iterable[str]) -> list[Scores]:
    """Restrict all scores to their common videos. See ``common_ids``."""
    common = set(common_ids(scores, names))
    return [run if len(run.videos) == len(common) else ScoreSubset(run, common) for run in scores]


def _blocks(chunks: Iterable[Clips], content: ContentDigest) -> Iterator[Clips]:
    """Add the chunks to the digest, and yield their clips in blocks of ``CLIPS_PER_CHECKSUM`` and a remainder."""
    rest = None
    for chunk in chunks:
        for column in chunk.to_bytes():
            content.add("", column)
        rest = chunk if rest is None else Clips(*map(np.concatenate, zip(rest, chunk, strict=True)))
        while len(rest.starts) >= CLIPS_PER_CHECKSUM:
            yield rest.take(slice(CLIPS_PER_CHECKSUM))
            rest = rest.take(slice(CLIPS_PER_CHECKSUM, None))
    if rest is not None and len(rest.starts):
        yield rest


def write_scores(
    path: Path,
    videos: Sequence[LabeledVideo],
    classes: Sequence[str],
    counts: np.ndarray,
    clips: Iterable[Clips],
    record: Record,
) -> None:
    """Write a score file atomically. The arguments are as in ``Scores``.

    ``clips`` may come in chunks of any size. Their ``video`` field is ignored in favor of ``counts``.
    """
    assert np.all(counts), "every video of a score file has at least one clip"
    num_clips = int(counts.sum())
    index = {name: position for position, name in enumerate(classes)}
    tables = {
        "videos/id": strings(video.id for video in videos),
        "videos/subset": strings(video.subset for video in videos),
        "videos/label_offsets": np.cumsum([0, *(len(video.labels) for video in videos)]),
        "videos/label_indices": np.array([index[label] for video in videos for label in video.labels], np.int32),
    }
    content = ContentDigest()
    content.add("videos", canonical_json(_described(videos)).encode())
    content.add("classes", canonical_json(classes).encode())
    with new_predictions(path, tables.values(), [classes, record], num_clips * (4 * len(classes) + 14)) as file:
        write_tables(file, {"clips/video": np.repeat(np.arange(len(videos), dtype=np.int32), counts)})
        starts = file.create_dataset("clips/start", (num_clips,), np.int64)
        crops = file.create_dataset("clips/crop", (num_clips,), np.int8)
        logits = file.create_dataset("clips/logits", (num_clips, len(classes)), np.float32)
        crcs = np.zeros(-(-num_clips // CLIPS_PER_CHECKSUM), np.uint32)
        for number, block in zip(range(len(crcs)), _blocks(clips, content), strict=True):
            rows = slice(number * CLIPS_PER_CHECKSUM, (number + 1) * CLIPS_PER_CHECKSUM)
            starts[rows] = block.starts
            crops[rows] = block.crops
            logits[rows] = block.logits
            crcs[number] = checksum(block.to_bytes())
        write_tables(file, {"clips/checksums": crcs, **tables})
        digests = {"content": content.hexdigest(), "tables": _tables_digest(videos, classes, counts, crcs)}
        sizes = {"videos": len(videos), "clips": num_clips, "classes": len(classes)}
        write_json_sets(file, {"classes": classes, "provenance": with_checksum({**record, **digests, "counts": sizes})})


def finish_scores(
    part: PartialPredictions, videos: Iterable[LabeledVideo], classes: Sequence[str], record: Record
) -> None:
    """Write a score file from each video's stored starts, crops and logits."""
    videos = sorted(videos, key=lambda video: video.id)
    ids = [video.id for video in videos]
    clips = (
        Clips(np.zeros(len(starts), np.int32), starts, crops, logits).take(np.lexsort((crops, starts)))
        for starts, crops, logits in part.read(ids)
    )
    write_scores(part.final, videos, classes, part.counts(ids), clips, record)

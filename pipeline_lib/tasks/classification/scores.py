"""Streaming I/O for score files, which hold per-clip logits and per-video labels.

Layout of ``scores.h5``: ``clips/video`` int32 (video row), ``clips/start`` int64 (first frame), ``clips/crop`` int8 and
``clips/logits`` float32 (num_clips, num_classes), sorted by video, start and crop; ``videos/id``, ``videos/subset``,
``videos/label_offsets`` and ``videos/label_indices``; ``classes`` and ``provenance`` as JSON.

``clips/checksums`` uint32 holds a CRC-32 per ``CLIPS_PER_CHECKSUM`` clips and the provenance holds a digest of the
rest, so readers verify only what they read. Logits are read video by video, because those of Sports-1M (226,000 videos
× 100 clips) take 44 GB.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np

from pipeline_lib.artifacts.checksums import CorruptFileError, canonical_json, checksum, digest
from pipeline_lib.artifacts.journal import TEXT
from pipeline_lib.artifacts.provenance import ContentDigest, Record
from pipeline_lib.tasks.files import (
    PartialPredictions,
    PredictionsFile,
    new_predictions,
    overflow_error,
    write_record,
)

CLIPS_PER_CHECKSUM = 256
_COLUMNS = {"clips/start": "<i8", "clips/crop": "i1", "clips/logits": "<f4"}


class LabeledVideo(NamedTuple):
    """An evaluated video with its subset and class names."""

    id: str
    subset: str
    labels: tuple[str, ...]


class ClipScores(NamedTuple):
    """Consecutive clips of a score file.

    Attributes:
        starts: int64 (N,), first frame, or −1 if the row represents a whole video.
        crops: int8 (N,), crop index.
        logits: float32 (N, num_classes).
    """

    starts: np.ndarray
    crops: np.ndarray
    logits: np.ndarray

    def take(self, rows: slice | np.ndarray) -> "ClipScores":
        """Select clips by position."""
        return ClipScores(*(column[rows] for column in self))

    def to_bytes(self) -> list[bytes]:
        """Serialize each column in its on-disk dtype."""
        return [np.asarray(column, dtype).tobytes() for column, dtype in zip(self, _COLUMNS.values(), strict=True)]


def _rechunk(chunks: Iterator[ClipScores], sizes: Iterable[int]) -> Iterator[ClipScores]:
    """Regroup a stream of clips into chunks of the given sizes."""
    pending = next(chunks)
    for size in sizes:
        while len(pending.starts) < size:
            pending = ClipScores(*map(np.concatenate, zip(pending, next(chunks), strict=True)))
        yield pending.take(slice(size))
        pending = pending.take(slice(size, None))


class ScoreFile(PredictionsFile):
    """A score file whose logits are read lazily.

    Attributes:
        videos: Evaluated videos, sorted by id.
        classes: Class names in logit order.
        counts: int64 (num_videos,), number of clips per video.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        with self.open() as file:
            self.classes: tuple[str, ...] = tuple(json.loads(file["classes"][()]))
            labels = [self.classes[label] for label in file["videos/label_indices"][:].tolist()]
            spans = pairwise(file["videos/label_offsets"][:].tolist())
            self.videos = [
                LabeledVideo(id, subset, tuple(labels[first:last]))
                for id, subset, (first, last) in zip(self.ids, file["videos/subset"].asstr()[:], spans, strict=True)
            ]
            rows = file["clips/video"][:]
            self.counts = np.bincount(rows, minlength=len(self.videos))
            self._checksums = file["clips/checksums"][:]
        tables = digest([self.videos, self.classes, self.counts.tolist(), self._checksums.tolist()])
        if np.any(np.diff(rows) < 0) or self.record.get("tables") != tables:
            raise CorruptFileError(path, "its tables do not match their digest")

    def blocks(self) -> Iterator[ClipScores]:
        """Yield all clips in blocks of ``CLIPS_PER_CHECKSUM``. Raise ``CorruptFileError`` on a checksum mismatch."""
        with self.open() as file:
            columns = ClipScores(*(file[name] for name in _COLUMNS))
            for number, expected in enumerate(self._checksums):
                first = number * CLIPS_PER_CHECKSUM
                block = columns.take(slice(first, first + CLIPS_PER_CHECKSUM))
                if checksum(block.to_bytes()) != expected:
                    raise CorruptFileError(self.path, f"the clips from {first} on do not match their checksum")
                yield block

    def clips(self, ids: Iterable[str]) -> Iterator[ClipScores]:
        """Yield the clips of each of these videos, in file order. Raise ``UserError`` if a logit is not finite."""
        selected = set(ids)
        for id, clips in zip(self.ids, _rechunk(self.blocks(), self.counts), strict=True):
            if not np.isfinite(clips.logits).all():
                raise overflow_error(f"the scores of {id}")
            if id in selected:
                yield clips


def check(path: Path) -> None:
    """Verify all checksums of a score file."""
    for _ in ScoreFile(path).blocks():
        pass


def same_clips(first: ScoreFile, second: ScoreFile, ids: Sequence[str]) -> bool:
    """Return whether two files hold the same starts and crops of these videos."""
    return all(
        np.array_equal(a.starts, b.starts) and np.array_equal(a.crops, b.crops)
        for a, b in zip(first.clips(ids), second.clips(ids), strict=True)
    )


def write_scores(
    path: Path,
    videos: Sequence[LabeledVideo],
    classes: Sequence[str],
    counts: np.ndarray,
    clips: Iterable[ClipScores],
    record: Record,
) -> None:
    """Write a score file atomically.

    Args:
        path: The HDF5 file.
        videos: The N videos, with their labels.
        classes: Class names, in the order of the logits.
        counts: int (N,) number of clips per video, at least 1.
        clips: The starts, crops and logits of each video. They are streamed.
        record: The provenance to embed.
    """
    assert np.all(counts), "every video of a score file has at least one clip"
    num_clips = int(counts.sum())
    index = {name: position for position, name in enumerate(classes)}
    tables = {
        "classes": np.array(canonical_json(classes), TEXT),
        "clips/video": np.repeat(np.arange(len(videos), dtype=np.int32), counts),
        "videos/id": np.array([video.id for video in videos], TEXT),
        "videos/subset": np.array([video.subset for video in videos], TEXT),
        "videos/label_offsets": np.cumsum([0, *(len(video.labels) for video in videos)]),
        "videos/label_indices": np.array([index[label] for video in videos for label in video.labels], np.int32),
    }
    content = ContentDigest()
    content.add("videos", canonical_json(videos).encode())
    content.add("classes", canonical_json(classes).encode())

    def hashed_clips() -> Iterator[ClipScores]:
        for video_clips in clips:
            for column in video_clips.to_bytes():
                content.add("", column)
            yield video_clips

    with new_predictions(path, tables, record, num_clips * (4 * len(classes) + 14)) as file:
        starts = file.create_dataset("clips/start", num_clips, np.int64)
        crops = file.create_dataset("clips/crop", num_clips, np.int8)
        logits = file.create_dataset("clips/logits", (num_clips, len(classes)), np.float32)
        bounds = [*range(0, num_clips, CLIPS_PER_CHECKSUM), num_clips]
        crcs = []
        for (first, last), block in zip(pairwise(bounds), _rechunk(hashed_clips(), np.diff(bounds)), strict=True):
            starts[first:last] = block.starts
            crops[first:last] = block.crops
            logits[first:last] = block.logits
            crcs.append(checksum(block.to_bytes()))
        file["clips/checksums"] = np.array(crcs, np.uint32)
        sizes = {"videos": len(videos), "clips": num_clips, "classes": len(classes)}
        tables_digest = digest([videos, classes, counts.tolist(), crcs])
        write_record(file, record, sizes, content=content.hexdigest(), tables=tables_digest)


def finish_scores(
    part: PartialPredictions, videos: Iterable[LabeledVideo], classes: Sequence[str], record: Record
) -> None:
    """Write a score file from each video's stored starts, crops and logits.

    Args:
        part: The stored arrays. ``part.final`` is the file to write.
        videos: The videos with their labels, in any order.
        classes: Class names, in the order of the logits.
        record: The provenance to embed.
    """
    videos = sorted(videos)
    ids = [video.id for video in videos]
    clips = (
        ClipScores(starts, crops, logits).take(np.lexsort((crops, starts))) for starts, crops, logits in part.read(ids)
    )
    write_scores(part.final, videos, classes, part.counts(ids), clips, record)

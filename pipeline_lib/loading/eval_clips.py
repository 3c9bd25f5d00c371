"""Multi-view evaluation clips, generated video by video so that the full list is never in memory."""

import itertools
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
from torch.utils.data import Dataset

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.dataset import Batch, ClipLoader, ClipReader
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import ClipRequest, first_duplicates, video_requests

# Limits per forward pass (the pixel limit is eight 64 × 224² clips). They are fixed so that outputs do not depend on
# where an evaluation was resumed.
PIXELS_PER_PASS = 8 * 64 * 224 * 224
CLIPS_PER_PASS = 64

ClipId = tuple[int, int]
"""(video row in the index, clip index within the video)."""


def split_evenly(clip_ids: list[ClipId], limit: int) -> list[list[ClipId]]:
    """Split into the fewest consecutive chunks of at most ``limit`` items, with sizes differing by at most one."""
    count = math.ceil(len(clip_ids) / limit)
    ends = [len(clip_ids) * part // count for part in range(count + 1)]
    return [clip_ids[start:end] for start, end in itertools.pairwise(ends)]


@dataclass(eq=False)
class ProtocolClips(Dataset[Batch]):
    """Evaluation dataset, indexed by lists of (video row, clip index) that are read together.

    The clips and crops of a video overlap, so each video is read in one go to decode every frame once, even if it takes
    several forward passes. Only videos with very many clips are read in chunks.

    The recipe's ``sampling`` gives the defaults of ``protocol``. ``rows`` selects the videos, by default all.
    """

    passes_per_read: ClassVar[int] = 4
    """Maximum forward passes per read: 32 clips of 64 × 224², or 300 MB."""

    index: ClipIndex
    protocol: EvalConfig
    sampling: SamplingConfig
    modalities: Sequence[str]
    rows: Sequence[int] | None = None
    clips_per_pass: int = CLIPS_PER_PASS

    def __post_init__(self) -> None:
        self._reader = ClipReader(self.index, self.modalities)
        self._last: tuple[int, list[ClipRequest], list[int]] = (-1, [], [])

    def _of(self, row: int) -> tuple[list[ClipRequest], list[int]]:
        # Cache the last video, since its clips are requested consecutively.
        if self._last[0] != row:
            video = self.index.video(row)
            requests = video_requests(self.protocol, self.sampling, video)
            self._last = row, requests, first_duplicates(requests, video.height, video.width)
        return self._last[1:]

    def of(self, row: int) -> list[ClipRequest]:
        """Return the clip requests of one video."""
        return self._of(row)[0]

    def firsts(self, row: int) -> list[int]:
        """Map each clip of a video to the index of the first identical clip."""
        return self._of(row)[1]

    def kind(self, request: ClipRequest) -> tuple[int, ...]:
        """Return the batching key. Only clips of the same length share a batch."""
        return (request.num_frames,)

    def _limit(self, row: int, clip: int) -> int:
        """Return the maximum batch size for clips of this shape."""
        request = self.of(row)[clip]
        return max(1, min(self.clips_per_pass, PIXELS_PER_PASS // (request.num_frames * math.prod(request.size))))

    def reads(self, is_done: Callable[[int], bool] = lambda _: False) -> Iterator[list[ClipId]]:
        """Yield groups of unique clips to read together, with equal length and within the size limits.

        Videos whose clips fit in one forward pass may share it. A group is skipped only if all its videos are done, so
        a resumed evaluation uses the same batches as an uninterrupted one.
        """
        group: list[ClipId] = []
        group_key: tuple[int, ...] = ()
        rows = range(len(self.index)) if self.rows is None else self.rows
        for row in rows:
            requests, firsts = self._of(row)
            clips = [(row, clip) for clip in dict.fromkeys(firsts)]
            if not clips:
                continue

            limit = self._limit(*clips[0])
            key = self.kind(requests[0])
            if group_key != key or len(group) + len(clips) > limit:
                if not all(is_done(video) for video, _ in group):
                    yield group
                group = []

            if len(clips) <= limit:
                group = group + clips
                group_key = key
            elif not is_done(row):
                yield from split_evenly(clips, limit * self.passes_per_read)
        if not all(is_done(video) for video, _ in group):
            yield group

    def passes(self, clip_ids: list[ClipId], read: Batch) -> Iterator[tuple[list[ClipId], Batch]]:
        """Split a group from ``reads`` and its batch into (clip_ids, batch) pairs, one per forward pass."""
        parts = split_evenly(clip_ids, self._limit(*clip_ids[0]))
        if len(parts) == 1:
            yield clip_ids, read
            return
        first = 0
        for part in parts:
            batch_slice = slice(first, first + len(part))
            # `flow_stored` has no batch dimension.
            yield part, {name: value if name == "flow_stored" else value[batch_slice] for name, value in read.items()}
            first += len(part)

    def __getitem__(self, clip_id: ClipId) -> Batch:
        return self.__getitems__([clip_id])

    def __getitems__(self, clip_ids: Sequence[ClipId]) -> Batch:
        """Load all clips at once, which avoids a collation copy."""
        return self._reader.read([self.of(row)[clip] for row, clip in clip_ids])

    def loader(
        self, num_workers: int, device: torch.device, is_done: Callable[[int], bool]
    ) -> Iterable[tuple[list[ClipId], Batch]]:
        """Return a loader over (clip_ids, batch) pairs.

        Args:
            num_workers: Number of worker processes. With 0, this process decodes.
            device: Where the model runs. Batches stay on the CPU, and are pinned for CUDA.
            is_done: Tells whether the video in an index row is evaluated already.
        """
        if self.index.in_memory:
            # For a single video, setting up a DataLoader would be a large part of the latency.
            return ((clip_ids, self.__getitems__(clip_ids)) for clip_ids in self.reads(is_done))
        reads, sampler = itertools.tee(self.reads(is_done))
        return zip(reads, self.batch_loader(sampler, num_workers, device), strict=True)

    def batch_loader(
        self, reads: Iterable[list[ClipId]], num_workers: int, device: torch.device, persistent_workers: bool = False
    ) -> ClipLoader:
        """Return a loader that yields one batch for each group of clips in ``reads``."""
        max_batch_bytes = 3 * PIXELS_PER_PASS * self.passes_per_read
        return ClipLoader(self, reads, num_workers, device.type == "cuda", max_batch_bytes, persistent_workers)

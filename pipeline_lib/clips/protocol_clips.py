"""The clips by which a protocol judges a video, read video after video, so that no list of all clips is in memory."""

import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from typing import ClassVar

import torch
from torch.utils.data import Dataset, Sampler

from pipeline_lib.clips.dataset import Batch, ClipReader, clip_loader
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.sampling import (
    ClipRequest,
    StoredVideo,
    segment_frames,
    stored_stride,
    uniform_starts,
    whole_length,
)
from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.configuration.training import Sampling

# A forward pass gets at most this many pixels (eight clips of 64 × 224²) and this many clips. The limits are fixed, so
# that a clip's outputs never depend on where an evaluation was interrupted.
PIXELS_PER_PASS = 8 * 64 * 224 * 224
CLIPS_PER_PASS = 64

Place = tuple[int, int]
"""A clip: row of its video in the index, and number of the clip within the video."""


def crop_places(num_crops: int, height: int, width: int) -> list[tuple[float, float]]:
    """Places (vertical, horizontal) of the crops in [0, 1]: the center, or three along the longer side.

    ``height`` and ``width`` are those of the resized frame.

    Three crops are those of the non-local networks (Wang et al. 2018, section 5.1): they cover the frame when the
    crop's side is the short side's.
    """
    if num_crops == 1:
        return [(0.5, 0.5)]
    steps = [index / (num_crops - 1) for index in range(num_crops)]
    return [(0.5, step) if width >= height else (step, 0.5) for step in steps]


def evaluated_resize(sampling: Sampling, crop: int) -> tuple[int | None, tuple[int, int] | None]:
    """Short side, or height and width, to which frames are resized for evaluation; enlarged if the crop needs it."""
    if sampling.resize is None:
        assert sampling.short_side is not None
        return max(sampling.short_side[0], crop), None
    height, width = sampling.resize
    factor = max(1.0, crop / min(height, width))
    return None, (round(height * factor), round(width * factor))


def video_requests(protocol: Protocol, sampling: Sampling, video: StoredVideo) -> list[ClipRequest]:
    """The clips of one video under a protocol: for each start its crops, in order.

    Args:
        protocol: how many clips and crops; values that are None come from the recipe.
        sampling: the recipe's.
        video: of which the clips are.

    Raises:
        UserError: the stride counts seconds, and the video's rate is unknown.
    """
    crop = protocol.crop or sampling.crop
    num_frames = protocol.num_frames or sampling.num_frames
    frames, stride = None, 1.0
    if protocol.num_clips != "all_frames" and sampling.spacing == "segments":
        # Every clip spans the whole video, so that all clips of a video are equal, as in PySlowFast's ssv2.py.
        frames = segment_frames(num_frames, video.num_frames)
        starts = [frames[0]] * protocol.num_clips
    else:
        stride = stored_stride(sampling.stride, sampling.fps, video)
        if protocol.num_clips == "all_frames":
            num_frames = whole_length(protocol, num_frames, stride, video.num_frames)
            starts = [0]
        else:
            starts = uniform_starts(protocol.num_clips, num_frames, stride, video.num_frames)
    short_side, resize = evaluated_resize(sampling, crop)
    request = ClipRequest(
        video=video.row,
        start=starts[0],
        num_frames=num_frames,
        stride=stride,
        crop=crop,
        short_side=short_side,
        resize=resize,
        reverse=protocol.reverse,
        past_end=protocol.past_end or sampling.past_end,
        frames=frames,
    )
    places = crop_places(protocol.num_crops, *request.resized(video.height, video.width))
    return [
        replace(request, start=start, vertical=vertical, horizontal=horizontal)
        for start in starts
        for vertical, horizontal in places
    ]


def first_equals(requests: Sequence[ClipRequest], height: int, width: int) -> list[int]:
    """For each clip of a video the number of the first one that holds the same frames and pixels.

    Clips are equal where a video is hardly longer than a clip, and crops where the resized frame is as small as the
    crop. Equal clips are computed once.

    Args:
        requests: as from ``video_requests``, which differ in their start and in the place of their crop alone.
        height: of the stored frames, pixels.
        width: of the stored frames, pixels.
    """
    seen: dict[tuple[int, tuple[int, int]], int] = {}
    places = [(one.start, one.cut(height, width).corner) for one in requests]
    return [seen.setdefault(place, number) for number, place in enumerate(places)]


def equal_parts(places: Sequence[Place], limit: int) -> list[Sequence[Place]]:
    """As few parts as the limit allows, in order, whose sizes differ by one at most."""
    count = math.ceil(len(places) / limit)
    ends = [len(places) * part // count for part in range(count + 1)]
    return [places[start:end] for start, end in itertools.pairwise(ends)]


class ProtocolClips(Dataset[Batch]):
    """The clips of some videos under a protocol; an item is what is read together, a list of places.

    Clips of a video overlap, and crops show the same frames. So a video is read as a whole, which decodes each of its
    frames once, although a network computes it in several passes; only one of very many clips is read in parts.

    Args:
        index: the videos.
        protocol: which clips of each.
        sampling: the recipe's, for values that the protocol does not set.
        modalities: what is read of a clip.
        rows: the videos that are judged; None takes all.
        clips_per_pass: at most so many clips in one forward pass, beside the limit of pixels.
        decodes: as for ``ClipReader``.
    """

    passes_per_read: ClassVar[int] = 4
    """At most so many passes are read together: 32 clips of 64 × 224², 300 MB."""

    def __init__(
        self,
        index: ClipIndex,
        protocol: Protocol,
        sampling: Sampling,
        modalities: Sequence[str],
        rows: Sequence[int] | None = None,
        clips_per_pass: int = CLIPS_PER_PASS,
        decodes: bool = True,
    ) -> None:
        self.index, self.protocol, self.sampling = index, protocol, sampling
        self.rows = range(len(index)) if rows is None else rows
        self.clips_per_pass = clips_per_pass
        self.num_crops = protocol.num_crops
        self._reader = ClipReader(index, modalities, decodes)
        self._last: tuple[int, list[ClipRequest], list[int]] = (-1, [], [])

    def _of(self, row: int) -> tuple[list[ClipRequest], list[int]]:
        # Those of the last video are kept, because they are requested one after the other.
        if self._last[0] != row:
            video = self.index.video(row)
            requests = video_requests(self.protocol, self.sampling, video)
            self._last = row, requests, first_equals(requests, video.height, video.width)
        return self._last[1:]

    def of(self, row: int) -> list[ClipRequest]:
        """The clips of one video."""
        return self._of(row)[0]

    def firsts(self, row: int) -> list[int]:
        """For each clip of a video the number of the first one that is equal to it, and is computed for it."""
        return self._of(row)[1]

    def kind(self, request: ClipRequest) -> tuple[int, ...]:
        """Clips of equal kinds may be in one batch: those of equal length."""
        return (request.num_frames,)

    def _limit(self, row: int, clip: int) -> int:
        """How many clips like this one a pass may have."""
        request = self.of(row)[clip]
        return max(1, min(self.clips_per_pass, PIXELS_PER_PASS // (request.num_frames * math.prod(request.size))))

    def reads(self, is_done: Callable[[int], bool] = lambda _: False) -> Iterator[list[Place]]:
        """Places of the clips that are computed, as they are read: of equal clip length, within the limits.

        Videos whose clips fit into one pass may share it. A read is left out only if all its videos are done, so that
        the others are computed in the same passes as in an uninterrupted run.
        """
        read: list[Place] = []
        kind: tuple[int, ...] = ()
        for row in self.rows:
            requests, firsts = self._of(row)
            own = [(row, clip) for clip in dict.fromkeys(firsts)]
            if not own:
                continue
            limit, of_video = self._limit(*own[0]), self.kind(requests[0])
            if read and (kind != of_video or len(read) + len(own) > limit):
                if not all(is_done(video) for video, _ in read):
                    yield read
                read = []
            if len(own) <= limit:
                read, kind = read + own, of_video
            elif not is_done(row):
                yield from map(list, equal_parts(own, limit * self.passes_per_read))
        if read and not all(is_done(video) for video, _ in read):
            yield read

    def passes(self, places: Sequence[Place], read: Batch) -> Iterator[tuple[Sequence[Place], Batch]]:
        """The forward passes of what was read together, with their places.

        Args:
            places: one of ``reads``.
            read: its clips, decoded.
        """
        parts, first = equal_parts(places, self._limit(*places[0])), 0
        if len(parts) == 1:
            yield places, read
            return
        for part in parts:
            own = slice(first, first + len(part))
            # What is not of one clip each is of all of them.
            yield part, {name: value if name == "flow_stored" else value[own] for name, value in read.items()}
            first += len(part)

    def __getitem__(self, place: Place) -> Batch:
        return self.__getitems__([place])

    def __getitems__(self, places: Sequence[Place]) -> Batch:
        """All clips at once, so that nothing has to be copied together."""
        return self._reader.read([self.of(row)[clip] for row, clip in places])

    def loader(
        self, num_workers: int, device: torch.device, is_done: Callable[[int], bool]
    ) -> Iterable[tuple[list[Place], Batch]]:
        """What is read together, with its places, decoded in ``num_workers`` processes (0: in this one)."""
        if self.index.in_memory:
            # For a single video, setting up a DataLoader would be a large part of the latency.
            return ((places, self.__getitems__(places)) for places in self.reads(is_done))
        return PlacedLoader(self, num_workers, device, is_done)


class _Noted(Sampler[list[Place]]):
    """Reads as they are drawn; each is noted for the receiver of its clips."""

    def __init__(self, reads: Iterator[list[Place]]) -> None:
        self.reads = reads
        self.drawn: deque[list[Place]] = deque()

    def __iter__(self) -> Iterator[list[Place]]:
        for read in self.reads:
            self.drawn.append(read)
            yield read


class PlacedLoader:
    """Iterates over (places, clips)."""

    def __init__(
        self, clips: ProtocolClips, num_workers: int, device: torch.device, is_done: Callable[[int], bool]
    ) -> None:
        self._noted = _Noted(clips.reads(is_done))
        largest = 3 * PIXELS_PER_PASS * clips.passes_per_read
        self._loader = clip_loader(clips, self._noted, num_workers, device.type == "cuda", largest)

    def __iter__(self) -> Iterator[tuple[list[Place], Batch]]:
        for batch in self._loader:
            yield self._noted.drawn.popleft(), batch

"""Temporal and spatial clip sampling as pure functions of seed, epoch and sample index.

An export ships this file, so it must import neither torch nor the configuration.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.timing import RATE_TOLERANCE

if TYPE_CHECKING:
    from pipeline_lib.config.experiments import EvalConfig
    from pipeline_lib.config.training import PadMode, SamplingConfig

# RNG stream IDs. Each gives an independent stream for the same seed.
ORDER = 1
AUGMENTATION = 2
DROPOUT = 3
INITIALIZATION = 4
COLORS = 5
MOTION_VIEW = 7
RAND_AUGMENT = 8
ERASING = 9
MIXUP = 10
BOX_JITTER = 11
ANCHORS = 12
COLOR_MIXING = 13
BALANCING = 14

# Attempts before falling back to a center crop, as in torchvision's RandomResizedCrop.
CROP_ATTEMPTS = 10

# Layout of a sample's AUGMENTATION stream: start, short side, vertical, horizontal, flip, label, then area and aspect
# ratio per attempt. All are always sampled, so changing one option does not shift the others. Segment sampling appends
# one value per frame (see ``num_uniform``).
NUM_UNIFORM = 6 + 2 * CROP_ATTEMPTS

DEFAULT_FPS = 25.0
"""Frame rate assumed when a video's is unknown."""
PADDING = -1
"""Frame index that marks padding past the end of a video (``pad_mode: pad``)."""


class StoredVideo(NamedTuple):
    """Metadata of a video as stored in its shard.

    ``row`` is its row in the index, ``height`` and ``width`` are in pixels, and ``fps`` is 0 if unknown.
    ``format_fps`` is the rate of its frame format, which ``fps`` may differ from, or None for the native rate.
    """

    row: int
    num_frames: int
    height: int
    width: int
    fps: float = 0.0
    id: str = ""
    format_fps: float | None = None


def generator(seed: int, purpose: int, first: int, second: int = 0) -> np.random.Generator:
    """Create an RNG that depends only on the seed, a stream ID and two counters, such as the global sample index.

    Philox is counter-based (Salmon et al., "Parallel random numbers: as easy as 1, 2, 3", SC 2011), so the streams of
    different samples are independent, and unaffected by resuming or changing the world size.

    Args:
        seed: The replicate's seed.
        purpose: ID of the random stream, such as ``ORDER``.
        first: A counter, such as the global sample index or the epoch.
        second: A counter within ``first``.
    """
    return np.random.Generator(np.random.Philox(key=[seed, purpose], counter=[0, 0, second, first]))


def epoch_order(seed: int, epoch: int, num_videos: int) -> np.ndarray:
    """Return the permutation of the videos for an epoch, int64 (num_videos,)."""
    return generator(seed, ORDER, epoch).permutation(num_videos)


def stored_stride(stride: int, fps: float | None, video: StoredVideo) -> float:
    """Convert a recipe's stride to a possibly fractional stride in stored frames.

    Args:
        stride: The stride in frames at ``fps``.
        fps: The rate that defines the stride, or None for that of the frame format.
        video: Gives the rate of the stored frames.

    Raises:
        UserError: If ``fps`` is set and the video's rate is unknown.
    """
    if fps is None:
        return stride * (video.fps / video.format_fps) if video.format_fps else float(stride)
    if not video.fps > 0:
        raise UserError(
            f"video {video.id or video.row}: its frame rate is unknown, but the recipe's `sampling.fps: {fps:g}` "
            "needs it. Set that to null or, for a dataset of images, set the dataset's `fps`."
        )
    return stride * video.fps / fps


def _snap_to_frames(distance: float) -> float:
    """Round a distance in frames that is almost whole, so that 29.97 fps needs no interpolation to reach 30."""
    return round(distance) if math.isclose(distance, round(distance), rel_tol=RATE_TOLERANCE) else distance


def clip_stride(sampling: SamplingConfig, video: StoredVideo) -> float:
    """Return ``sampling.stride`` in stored frames."""
    stride = stored_stride(sampling.stride, sampling.fps, video)
    return _snap_to_frames(stride) if sampling.interpolate else stride


def pair_offset(sampling: SamplingConfig, video: StoredVideo) -> float | None:
    """Return ``sampling.frame_offset`` in stored frames. It can be fractional only with ``sampling.interpolate``."""
    if sampling.frame_offset is None:
        return None
    offset = stored_stride(sampling.frame_offset, None, video)
    return _snap_to_frames(offset) if sampling.interpolate else max(1, round(offset))


def frame_of(seconds: np.ndarray, fps: np.ndarray | float) -> np.ndarray:
    """Convert times in seconds to the nearest frame indices, int64."""
    # The epsilon makes ties round up despite floating-point error in frame rates such as 30000 / 1001.
    return np.floor(seconds * fps + (0.5 + 1e-6)).astype(np.int64)


def frame_offsets(num_frames: int, stride: float) -> np.ndarray:
    """Return the frame offsets round(k · stride) from a clip's start, with ties rounded up, as int64 (num_frames,).

    This is the stride as the papers state it: 32 frames at a stride of 8/30 s span 208 frames at 25 fps. PySlowFast
    instead uses a linspace over stride · num_frames frames (``get_start_end_idx`` and ``temporal_sampling`` in
    slowfast/datasets/decoder.py), which stretches the stride by (T·s − 1) / ((T − 1)·s), or 3% for 32 × 8.
    """
    return frame_of(np.arange(num_frames), stride)


def clip_span(num_frames: int, stride: float, interpolate: bool = False) -> int:
    """Return the number of video frames that a clip spans, first to last inclusive.

    Args:
        num_frames: The clip length.
        stride: In stored frames.
        interpolate: Whether the clip's last frame needs both of its neighbors, instead of the nearest.
    """
    if interpolate:
        return math.ceil(round((num_frames - 1) * stride, 6)) + 1
    return int(frame_offsets(num_frames, stride)[-1]) + 1


def frame_indices(
    start: int, num_frames: int, stride: float, video_frames: int, pad_mode: PadMode = "loop"
) -> np.ndarray:
    """Return the frame indices of a clip, int64 (num_frames,).

    Args:
        start: Index of its first frame.
        num_frames: The clip length.
        stride: In stored frames, possibly fractional.
        video_frames: Number of stored frames of the video.
        pad_mode: Past the end, ``loop`` wraps around, ``clamp`` repeats the last frame and ``pad`` gives ``PADDING``.
    """
    indices: np.ndarray = start + frame_offsets(num_frames, stride)
    if pad_mode == "loop":
        indices %= video_frames
    else:
        indices[indices >= video_frames] = video_frames - 1 if pad_mode == "clamp" else PADDING
    return indices


def whole_length(protocol: EvalConfig, num_frames: int, stride: float, video_frames: int) -> int:
    """Return the number of frames that ``num_clips: all_frames`` takes from a video.

    Args:
        protocol: Gives the bounds ``min_frames`` and ``max_frames``.
        num_frames: The training clip length, which is the default minimum.
        stride: In stored frames.
        video_frames: Number of stored frames of the video.
    """
    offsets = frame_offsets(math.ceil(video_frames / stride) + 1, stride)
    length = max(protocol.min_frames or num_frames, int((offsets < video_frames).sum()))
    return length if protocol.max_frames is None else min(length, protocol.max_frames)


def latest_start(num_frames: int, stride: float, video_frames: int, interpolate: bool = False) -> int:
    """Return the last start frame at which the clip fits, or 0 if the video is shorter than the clip.

    Args:
        num_frames: The clip length.
        stride: In stored frames.
        video_frames: Number of stored frames of the video.
        interpolate: As in ``clip_span``.
    """
    return max(0, video_frames - clip_span(num_frames, stride, interpolate))


def uniform_starts(
    num_clips: int, num_frames: int, stride: float, video_frames: int, interpolate: bool = False
) -> list[int]:
    """Return the start frames of clips spaced uniformly from the beginning to the end of a video.

    Follows R(2+1)D (Tran et al. 2018, section 4.1: "10 clips uniformly sampled").

    Args:
        num_clips: Number of clips. A single clip is centered.
        num_frames: The clip length.
        stride: In stored frames.
        video_frames: Number of stored frames of the video.
        interpolate: As in ``clip_span``.
    """
    latest = latest_start(num_frames, stride, video_frames, interpolate)
    if num_clips == 1:
        return [latest // 2]
    return [round(start) for start in np.linspace(0, latest, num_clips)]


def segment_frames(num_frames: int, video_frames: int, uniform: np.ndarray | None = None) -> tuple[int, ...]:
    """Sample one frame from each of several equal segments of the video (``spacing: segments``).

    Matches ``get_seq_frames`` in PySlowFast's slowfast/datasets/ssv2.py: segment i spans round(i · s) to
    round((i + 1) · s) inclusive, with s = (video_frames − 1) / num_frames and ties rounded to even.

    Args:
        num_frames: The clip length, which is the number of segments.
        video_frames: Number of stored frames of the video.
        uniform: float (num_frames,) positions within the segments in [0, 1), or None for the middle frames.
    """
    bounds = np.round(np.arange(num_frames + 1) * ((video_frames - 1) / num_frames)).astype(np.int64)
    first = bounds[:-1]
    last = bounds[1:]
    indices = (first + last) // 2 if uniform is None else first + (uniform * (last - first + 1)).astype(np.int64)
    return tuple(indices.tolist())


def num_uniform(sampling: SamplingConfig) -> int:
    """Return how many values a sample consumes from its AUGMENTATION stream. The first ``NUM_UNIFORM`` are fixed."""
    return NUM_UNIFORM + (sampling.num_frames if sampling.spacing == "segments" else 0)


class Cut(NamedTuple):
    """Spatial transform of a clip, in pixels.

    It extracts ``rectangle`` (top, left, height, width) from the stored frame, resizes it to ``resized`` (height,
    width), and crops at ``corner`` (top, left).
    """

    rectangle: tuple[int, int, int, int]
    resized: tuple[int, int]
    corner: tuple[int, int]

    @property
    def factors(self) -> tuple[float, float]:
        """The (x, y) scale factors of the resize."""
        return self.resized[1] / self.rectangle[3], self.resized[0] / self.rectangle[2]


@dataclass(frozen=True)
class ClipRequest:
    """Temporal and spatial sampling parameters of one clip, for training or evaluation."""

    video: int
    """Row in the video index."""
    start: int
    """Index of the first frame."""
    num_frames: int
    """Clip length."""
    crop: int
    """Size of the square crop after resizing, in pixels."""
    short_side: int | None
    """Short side to resize to before cropping, in pixels. None if ``resize`` is set."""
    stride: float = 1.0
    """Temporal stride in stored frames."""
    vertical: float = 0.5
    """Crop position, from 0 (top) to 1 (bottom)."""
    horizontal: float = 0.5
    """Crop position, from 0 (left) to 1 (right)."""
    rectangle: tuple[int, int, int, int] | None = None
    """Region (top, left, height, width) of the stored frame to resize to the crop size, in pixels.

    Overrides ``short_side``, ``resize``, ``vertical`` and ``horizontal``.
    """
    flip: bool = False
    """Flip horizontally, which also negates u."""
    reverse: bool = False
    """Reverse the frame order."""
    label: int = -1
    """Class index, or −1 for none."""
    sample: int = -1
    """Global sample index in training, or request index in evaluation."""
    resize: tuple[int, int] | None = None
    """(height, width) to resize to before cropping, in pixels."""
    pad_mode: PadMode = "loop"
    """Padding mode past the end of the video."""
    frames: tuple[float, ...] | None = None
    """Explicit frame positions. Overrides ``stride`` and ``pad_mode``."""
    frame_offset: float | None = None
    """In RGB clips, follow each of ``frames`` with the frame this much later."""
    whole: tuple[int, int] | None = None
    """(height, width) of a non-square, full-frame clip in pixels. Overrides ``crop``."""
    interpolate: bool = False
    """Blend RGB frames that fall between two stored frames."""

    @property
    def size(self) -> tuple[int, int]:
        """The clip's (height, width) in pixels."""
        return (self.crop, self.crop) if self.whole is None else self.whole

    def indices(self, video_frames: int) -> np.ndarray:
        """Return the int64 (num_frames,) frame indices before reversal, with ``PADDING`` for padded frames."""
        if self.frames is not None:
            return np.rint(self.frames).astype(np.int64)
        return frame_indices(self.start, self.num_frames, self.stride, video_frames, self.pad_mode)

    def positions(self, video_frames: int) -> np.ndarray:
        """Return the (num_frames,) positions of the RGB frames: ``indices``, but not rounded if ``interpolate``."""
        if self.frames is not None:
            return np.array(self.frames)
        indices = self.indices(video_frames)
        if not self.interpolate:
            return indices

        offsets = self.stride * np.arange(self.num_frames)
        # Each loop through the video moves the start back by its length.
        starts = indices - frame_offsets(self.num_frames, self.stride) if self.pad_mode == "loop" else self.start
        return np.where(indices == PADDING, PADDING, np.clip(starts + offsets, 0, video_frames - 1))

    def as_pairs(self, video_frames: int) -> ClipRequest:
        """Return the request for the RGB frames that this clip's flow is computed from."""
        assert self.frames is not None and self.frame_offset is not None
        frames = tuple(min(frame + step, video_frames - 1) for frame in self.frames for step in (0, self.frame_offset))
        return replace(self, frames=frames, num_frames=len(frames), frame_offset=None)

    def resized(self, height: int, width: int) -> tuple[int, int]:
        """Return the (height, width) of a stored frame after resizing."""
        if self.resize is not None:
            return self.resize
        assert self.short_side is not None
        return resized_shape(height, width, self.short_side)

    def cut(self, height: int, width: int) -> Cut:
        """Return the spatial transform for a stored frame of the given size."""
        if self.rectangle is not None:
            return Cut(self.rectangle, self.size, (0, 0))
        resized = self.resized(height, width)
        return Cut((0, 0, height, width), resized, crop_corner(*resized, self))


def resized_shape(height: int, width: int, short_side: int) -> tuple[int, int]:
    """Return the rounded (height, width) after resizing the short side, preserving the aspect ratio."""
    if height <= width:
        return short_side, max(short_side, round(width * short_side / height))
    return max(short_side, round(height * short_side / width)), short_side


def crop_corner(height: int, width: int, request: ClipRequest) -> tuple[int, int]:
    """Return the (top, left) of the request's crop in a resized frame, in pixels."""
    top = round(request.vertical * (height - request.size[0]))
    left = round(request.horizontal * (width - request.size[1]))
    return top, left


def random_rectangle(
    height: int, width: int, area: tuple[float, float], aspect: tuple[float, float], uniform: np.ndarray
) -> tuple[int, int, int, int]:
    """Sample the (top, left, height, width) of a random resized crop from the values of an AUGMENTATION stream.

    This is Inception-style augmentation (Szegedy et al., "Going deeper with convolutions", section 6), as in
    torchvision's RandomResizedCrop and MaCLR's ``get_crop_params`` (slowfast/datasets/transform.py). The area fraction
    is uniform and width / height log-uniform. After ten failed attempts, fall back to the largest center crop with an
    aspect ratio in range.

    Args:
        height: Height of the stored frames, in pixels.
        width: Their width.
        area: Range of the crop's fraction of the frame.
        aspect: Range of its width / height.
        uniform: At least ``NUM_UNIFORM`` random values in [0, 1).
    """
    low, high = map(math.log, aspect)
    for u_area, u_aspect in uniform[6:NUM_UNIFORM].reshape(CROP_ATTEMPTS, 2).tolist():
        target_area = height * width * (area[0] + (area[1] - area[0]) * u_area)
        ratio = math.exp(low + (high - low) * u_aspect)
        new_height = round(math.sqrt(target_area / ratio))
        new_width = round(math.sqrt(target_area * ratio))
        if 0 < new_height <= height and 0 < new_width <= width:
            top = int(uniform[2] * (height - new_height + 1))
            left = int(uniform[3] * (width - new_width + 1))
            return top, left, new_height, new_width

    new_height = min(height, max(1, round(width / aspect[0])))
    new_width = min(width, max(1, round(height * aspect[1])))
    return (height - new_height) // 2, (width - new_width) // 2, new_height, new_width


def random_request(
    sampling: SamplingConfig, uniform: np.ndarray, video: StoredVideo, sample: int, label: int, mirrored: bool
) -> ClipRequest:
    """Sample the frames, crop and flip of a training clip.

    Args:
        sampling: The recipe's settings. Without augmentation, the crop is centered and never flipped.
        uniform: ``num_uniform(sampling)`` random values in [0, 1).
        video: The video to sample from.
        sample: The global sample index.
        label: The clip's class index.
        mirrored: Whether the dataset allows a horizontal flip.
    """
    no_augment = sampling.augmentation == "none"
    frame_offset = pair_offset(sampling, video)
    if sampling.spacing == "segments":
        num_starts = max(1, video.num_frames - math.ceil(frame_offset or 0))
        frames = segment_frames(sampling.num_frames, num_starts, uniform[NUM_UNIFORM:])
        start = frames[0]
        stride = 1.0
    else:
        frames = None
        stride = clip_stride(sampling, video)
        latest = latest_start(sampling.num_frames, stride, video.num_frames, sampling.interpolate)
        start = int(uniform[0] * (latest + 1))

    short_side = None
    if sampling.short_side is not None:
        low, high = sampling.short_side
        short_side = low + int(uniform[1] * (high - low + 1))
    rectangle = None
    if sampling.area is not None:
        rectangle = random_rectangle(video.height, video.width, sampling.area, sampling.aspect, uniform)

    return ClipRequest(
        video=video.row,
        start=start,
        num_frames=sampling.num_frames,
        stride=stride,
        crop=sampling.crop,
        short_side=short_side,
        resize=sampling.resize,
        vertical=0.5 if no_augment else float(uniform[2]),
        horizontal=0.5 if no_augment else float(uniform[3]),
        rectangle=rectangle,
        flip=mirrored and sampling.flip and not no_augment and bool(uniform[4] < 0.5),
        label=label,
        sample=sample,
        pad_mode=sampling.pad_mode,
        frames=frames,
        frame_offset=frame_offset,
        interpolate=sampling.interpolate,
    )


def crop_positions(num_crops: int, height: int, width: int) -> list[tuple[float, float]]:
    """Return (vertical, horizontal) crop positions in [0, 1], spaced along the longer side.

    Three-crop testing follows non-local networks (Wang et al. 2018, section 5.1) and covers the frame when the crop
    size equals the short side.

    Args:
        num_crops: Number of crops. A single crop is centered.
        height: Height of the resized frame, in pixels.
        width: Its width.
    """
    if num_crops == 1:
        return [(0.5, 0.5)]
    steps = [index / (num_crops - 1) for index in range(num_crops)]
    return [(0.5, step) if width >= height else (step, 0.5) for step in steps]


def eval_resize(sampling: SamplingConfig, crop: int) -> tuple[int | None, tuple[int, int] | None]:
    """Return the evaluation (short side, (height, width)), enlarged to fit the crop. One of the two is None."""
    if sampling.resize is None:
        assert sampling.short_side is not None
        return max(sampling.short_side[0], crop), None
    height, width = sampling.resize
    factor = max(1.0, crop / min(height, width))
    return None, (round(height * factor), round(width * factor))


def video_requests(protocol: EvalConfig, sampling: SamplingConfig, video: StoredVideo) -> list[ClipRequest]:
    """Return the evaluation clips of one video, ordered by start frame and then by crop.

    Args:
        protocol: The number of clips and crops, and their size.
        sampling: The training's settings, which fill in the protocol's options that are None.
        video: The video to cover.
    """
    crop = protocol.crop or sampling.crop
    num_frames = protocol.num_frames or sampling.num_frames
    short_side, resize = eval_resize(sampling, crop)
    pad_mode = protocol.pad_mode or sampling.pad_mode
    request = ClipRequest(
        video.row,
        0,
        num_frames,
        crop,
        short_side,
        resize=resize,
        reverse=protocol.reverse,
        pad_mode=pad_mode,
        interpolate=sampling.interpolate,
    )

    frame_offset = pair_offset(sampling, video)
    if protocol.num_clips == "all_frames":
        if frame_offset:
            raise UserError("num_clips: a model of frame pairs cannot take `all_frames`; give a number.")
        stride = clip_stride(sampling, video)
        length = whole_length(protocol, num_frames, stride, video.num_frames)
        num_clips = math.ceil(length / (protocol.max_clip_frames or length))
        clip_length = math.ceil(length / num_clips)
        # The last clip is moved back by a few frames, so that it ends with the video instead of being padded.
        offsets = frame_offsets(length, stride)
        starts = [int(offsets[min(clip * clip_length, length - clip_length)]) for clip in range(num_clips)]
        clips = [replace(request, start=start, stride=stride, num_frames=clip_length) for start in starts]
    elif sampling.spacing == "segments":
        # Several clips of pairs are spread over the segments. Other clips take the centers, as in PySlowFast's ssv2.py.
        is_spread = frame_offset and protocol.num_clips > 1
        clips = []
        for clip in range(protocol.num_clips):
            shift = np.full(num_frames, (clip + 0.5) / protocol.num_clips) if is_spread else None
            frames = segment_frames(num_frames, max(1, video.num_frames - math.ceil(frame_offset or 0)), shift)
            clips.append(replace(request, start=frames[0], frames=frames, frame_offset=frame_offset))
    else:
        stride = clip_stride(sampling, video)
        starts = uniform_starts(protocol.num_clips, num_frames, stride, video.num_frames, sampling.interpolate)
        clips = [replace(request, start=start, stride=stride) for start in starts]

    positions = crop_positions(protocol.num_crops, *request.resized(video.height, video.width))
    return [
        replace(clip, vertical=vertical, horizontal=horizontal) for clip in clips for vertical, horizontal in positions
    ]


def first_duplicates(requests: Sequence[ClipRequest], height: int, width: int) -> list[int]:
    """Map each clip of a video to the index of the first identical clip, so duplicates are computed once.

    Duplicates occur when the video is barely longer than a clip or the resized frame is no larger than the crop.

    Args:
        requests: The clips, which must differ only in their frames and crop position.
        height: Height of the stored frames, in pixels.
        width: Their width.
    """
    first_index: dict[object, int] = {}
    keys = [(request.start, request.frames, request.cut(height, width).corner) for request in requests]
    return [first_index.setdefault(key, i) for i, key in enumerate(keys)]

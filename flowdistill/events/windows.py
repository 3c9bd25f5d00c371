"""Compute the views of the sliding windows along a recording. Start with ``sliding_views``.

This file needs only NumPy, OpenCV and ``views``, because an export ships it as its preprocessing.
"""

import itertools
import math
import operator
from collections import ChainMap, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar, cast

import cv2
import numpy as np

from flowdistill.frames.views import (
    MIN_ZOOM_SIDE,
    MOTION_HEIGHT,
    MOTION_WIDTH,
    NUM_PAIRS,
    STEPS_PER_WINDOW,
    Box,
    View,
    central_bounds,
    frame_gap,
    motion_map,
    resize,
    slide,
    to_view,
    tone_curve,
)

T = TypeVar("T")

_MAX_RATE_RATIO = 1.35
"""A model tolerates pairs that are this much longer or shorter than in training, as at 24 instead of 30 fps."""
DEFAULT_WINDOW = 2.0
"""Seconds per window of a recording, unless its events are short."""
_ZOOM_DECAY = 0.9
"""In a recording, the weight of earlier motion in the zoom falls by this factor per step."""
PAIRS_PER_STEP = NUM_PAIRS // STEPS_PER_WINDOW
_MARGIN_PAIRS = (NUM_PAIRS - PAIRS_PER_STEP) // 2


def step_times(num_steps: int, window: float, first: int = 0) -> np.ndarray:
    """Return the centers of consecutive steps, in seconds after the first frame of a recording.

    A step is the stride of ``sliding_views``, so these are also the centers of its windows.

    Args:
        num_steps: The number of steps.
        window: The length of a window in seconds.
        first: The index of the first step.

    Examples:
        >>> step_times(3, window=2.0)
        array([0.25, 0.75, 1.25])
    """
    return (first + np.arange(num_steps) + 0.5) * window / STEPS_PER_WINDOW


def pair_times(num_steps: int, window: float) -> np.ndarray:
    """Return the nominal times of all frame pairs of the first ``num_steps`` steps, in the unit of ``step_times``."""
    return step_times(num_steps * PAIRS_PER_STEP, window / PAIRS_PER_STEP)


def sampling_fps(video_fps: float, model_fps: float | None = None) -> float:
    """Return the rate at which a video is read, so that each frame and the next form a pair.

    A model infers speed from the displacement within a pair. So if pairs would be much longer or shorter than in the
    training videos, whose rate is ``model_fps``, the video is read at the rate that was used for those.

    Examples:
        >>> sampling_fps(25, model_fps=30), sampling_fps(5, model_fps=30), sampling_fps(27, model_fps=9)
        (12.5, 15.0, 9.0)
    """
    own, trained = (fps / frame_gap(fps) for fps in (video_fps, model_fps or video_fps))
    return own if 1 / _MAX_RATE_RATIO < own / trained < _MAX_RATE_RATIO else trained


def _spaced_pairs(frames: Iterable[T], fps: float, rate: float) -> Iterator[tuple[T, T]]:
    """Yield ``rate`` pairs of consecutive frames per second. Pair i is the nearest to (i + 0.5) / ``rate`` seconds."""
    count = 0
    for position, pair in enumerate(itertools.pairwise(frames)):
        # Each frame is shown for a while, so a pair covers `position` to `position + 2`. The last digit breaks ties.
        while (count + 0.5) / rate * fps < position + 1.499:
            count += 1
            yield pair


def _reusing(function: Callable[..., T]) -> Callable[..., T]:
    """Wrap a function so that it repeats its result if it gets the same objects again, as short windows give it."""
    last_call: list[Any] = []

    def wrapper(*arguments: Any) -> T:
        if not last_call or any(map(operator.is_not, arguments, last_call[0])):
            last_call[:] = arguments, function(*arguments)
        return cast(T, last_call[1])

    return wrapper


def _padded(items: Iterable[T], before: int, after: int) -> Iterator[T]:
    """Repeat the first and the last item."""
    last: list[T] = []
    for item in items:
        yield from itertools.repeat(item, 1 if last else 1 + before)
        last = [item]
    yield from last * after


def _neighborhoods(items: Iterable[T], before: int, after: int) -> Iterator[list[T]]:
    """Yield each item in a list with its neighbors. The first and the last item stand in for absent ones."""
    length = before + 1 + after
    return (window for window in slide(_padded(items, before, after), length) if len(window) == length)


CONTEXT_BEFORE = 33
CONTEXT_AFTER = 8
"""The steps around a window's own in an ``activity`` view. Those after it delay a stream, so they are fewer."""
CHANGE_CUTOFFS = (4, 8, 16, 32)
"""A pixel has changed if it differs by more than this many gray levels. The best cutoff depends on the sensor noise."""
_ACTIVITY_SHAPE = (48, 64)
# Differences below these fractions of the median brightness are ignored.
_FOREGROUND_FLOOR = 0.08
_CHANGE_FLOOR = 0.02


def _sampled_median(image: np.ndarray) -> float:
    """Estimate the median of an image (H, W) from every ninth pixel."""
    values = np.sort(image[::3, ::3].astype(np.float32), axis=None)
    return float(values[len(values) // 2])


def _soft_mask(difference: np.ndarray, floor: float) -> np.ndarray:
    """Map an absolute difference of images to [0, 1]: 0 up to its noise level, and 1 from twice that."""
    noise = floor + 2 * _sampled_median(difference)
    return np.asarray(np.clip(difference / noise - 1, 0, 1))


def _differing_area(first: np.ndarray, second: np.ndarray) -> float:
    """Return the fraction of two images in which they differ."""
    return float(_soft_mask(cv2.absdiff(first, second), _FOREGROUND_FLOOR).mean())


class _BackgroundModel:
    """Estimates the empty scene as the per-pixel median of recent keyframes.

    A running median or OpenCV's subtractors forget at a fixed rate, and so absorb a subject that rests. Here an image
    becomes a keyframe when the foreground has moved, and otherwise only rarely. Intervals are counted in images.
    """

    NUM_KEYFRAMES = 31
    MIN_INTERVAL = 8
    MAX_INTERVAL = 240
    MAX_SUBJECT_AREA = 0.3
    """More foreground than this is a change of the light or of the camera, which is learned at the full rate."""

    def __init__(self) -> None:
        self._keyframes = deque[np.ndarray](maxlen=self.NUM_KEYFRAMES)
        self._background = np.zeros(_ACTIVITY_SHAPE, np.float32)
        self._interval = 0

    def _is_keyframe(self, image: np.ndarray) -> bool:
        if not self._keyframes or self._interval >= self.MAX_INTERVAL:
            return True
        if self._interval % self.MIN_INTERVAL:
            return False

        foreground_area = _differing_area(image, self._background)
        # Without the limit, a moved piece of furniture would outweigh the subject, and stop the updates.
        has_moved = _differing_area(image, self._keyframes[-1]) >= 0.7 * min(foreground_area, 0.03)
        return has_moved or foreground_area > self.MAX_SUBJECT_AREA

    def update(self, image: np.ndarray) -> np.ndarray:
        """Take the next float32 image, and return the background."""
        self._interval += 1
        if self._is_keyframe(image):
            self._interval = 0
            self._keyframes.append(image)
            ranked = np.sort(np.stack(self._keyframes, axis=-1))
            self._background = ranked[..., len(self._keyframes) // 2].copy()
        return self._background


class _Blob(NamedTuple):
    """The image moments of a soft mask. Positions and lengths are in half widths of the frame, from its center.

    Attributes:
        size: The square root of the fraction of the frame that it covers.
        centroid: x + iy.
        major: The standard deviation along its long axis.
        minor: That along its short axis.
        energy: The square root of the mean masked difference.
    """

    size: float
    centroid: complex
    major: float
    minor: float
    energy: float


def _measure_blob(difference: np.ndarray, floor: float) -> _Blob:
    """Measure the region in which an absolute difference of images exceeds its noise."""
    mask = _soft_mask(difference, floor)
    height, width = mask.shape
    moments = cv2.moments(mask)
    area = moments["m00"]
    # One more pixel makes all measurements fade to 0 with the mask.
    mass = area + 1

    center = complex(width - 1, height - 1) / 2
    centroid = (complex(moments["m10"], moments["m01"]) - area * center) / mass
    # The eigenvalues of the covariance are variance ± spread.
    variance = (moments["mu20"] + moments["mu02"]) / 2 / mass
    spread = math.hypot((moments["mu20"] - moments["mu02"]) / 2, moments["mu11"]) / mass

    unit = width / 2
    return _Blob(
        size=math.sqrt(area / mask.size),
        centroid=centroid / unit,
        major=math.sqrt(abs(variance + spread)) / unit,
        minor=math.sqrt(abs(variance - spread)) / unit,
        energy=math.sqrt(np.vdot(mask, difference) / mask.size),
    )


def _normalize_exposure(image: np.ndarray) -> np.ndarray:
    """Shrink a uint8 gray image, and divide it by its brightness. The offset limits the gain in the dark."""
    small = resize(image, *_ACTIVITY_SHAPE).astype(np.float32)
    return small / (_sampled_median(small) + 8)


def _blobs(images: Iterable[np.ndarray]) -> Iterator[tuple[_Blob, _Blob]]:
    """Yield the foreground of each uint8 gray image, and the region that changes."""
    model = _BackgroundModel()
    foreground = _reusing(lambda image, background: _measure_blob(cv2.absdiff(image, background), _FOREGROUND_FLOOR))
    change = _reusing(lambda before, after: _measure_blob(cv2.absdiff(after, before) / 2, _CHANGE_FLOOR))
    for previous, image, following in _neighborhoods(map(_reusing(_normalize_exposure), images), 1, 1):
        yield foreground(image, model.update(image)), change(previous, following)


def activity_signals(images: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
    """Describe the subject in front of a fixed camera, by measurements that mirroring does not change.

    Args:
        images: Consecutive uint8 gray images (H, W), four per step. Three are read ahead.

    Yields:
        float32 (14,) per image. Seven numbers describe the foreground, and seven the region that changes: size, major
        and minor axis, distance from the center, speed, energy and contrast.
    """
    for neighbors in _neighborhoods(_blobs(images), 2, 2):
        signals = []
        for track in zip(*neighbors, strict=True):
            blob = track[2]
            velocity = (track[3].centroid + track[4].centroid - track[0].centroid - track[1].centroid) / 6
            # The centroid of a few noisy pixels jumps, so speed is weighted by size.
            speed = math.sqrt(abs(velocity) * blob.size)
            contrast = blob.energy / (blob.size + 0.01)
            signals += [blob.size, blob.major, blob.minor, abs(blob.centroid), speed, blob.energy, contrast]
        yield np.array(signals, np.float32)


def _activity_views(images: Iterable[np.ndarray]) -> Iterator[np.ndarray]:
    """Yield the ``activity`` view of each step, from one gray image per pair."""
    neighborhoods = _neighborhoods(activity_signals(images), 0, PAIRS_PER_STEP - 1)
    steps = (np.mean(signals, axis=0) for signals in itertools.islice(neighborhoods, 0, None, PAIRS_PER_STEP))
    for context in _neighborhoods(steps, CONTEXT_BEFORE, CONTEXT_AFTER):
        yield np.array(context)


class _Frame(NamedTuple):
    """A frame of a recording as it was decoded, in gray, and in gray at the size of a ``pairs`` view."""

    rgb: np.ndarray
    gray: np.ndarray
    resized: np.ndarray


class _Pair(NamedTuple):
    """Two frames of a recording.

    Attributes:
        frames: The two frames.
        resized: Their ``resized`` images, (2, 96, 128).
        changed_pixels: The number of pixels of ``resized`` that differ by more than each of the ``CHANGE_CUTOFFS``.
        box: Where the subject is. None is the whole frame.
        zoomed: That box at the size of a ``pairs`` view.
    """

    frames: tuple[_Frame, _Frame]
    resized: np.ndarray
    changed_pixels: list[int]
    box: Box | None
    zoomed: np.ndarray


def _prepare_frame(rgb: np.ndarray) -> _Frame:
    gray = cv2.cvtColor(rgb, cv2.COLOR_RGB2GRAY)
    return _Frame(rgb, gray, resize(gray, MOTION_HEIGHT, MOTION_WIDTH))


def _prepare_pair(frames: tuple[_Frame, _Frame]) -> _Pair:
    resized = np.stack([frame.resized for frame in frames])
    difference = cv2.absdiff(*resized)
    changed_pixels = [int(np.count_nonzero(difference > cutoff)) for cutoff in CHANGE_CUTOFFS]
    return _Pair(frames, resized, changed_pixels, None, resized)


def _enclosing_box(motion: np.ndarray, height: int, width: int) -> Box:
    """Find a box with the shape of the frame around all of a ``motion_map``, so that no second actor is cut off."""
    top, bottom = (central_bounds(motion.sum(axis=1)) + 0.5) / motion.shape[0]
    left, right = (central_bounds(motion.sum(axis=0)) + 0.5) / motion.shape[1]
    scale = np.clip(1.5 * max(bottom - top, right - left), MIN_ZOOM_SIDE, 1)
    return Box(
        top=int(height * np.clip((top + bottom - scale) / 2, 0, 1 - scale)),
        left=int(width * np.clip((left + right - scale) / 2, 0, 1 - scale)),
        height=math.ceil(scale * height),
        width=math.ceil(scale * width),
    )


def _follow_subject(pairs: Iterable[_Pair]) -> Iterator[_Pair]:
    """Zoom each pair to the recent motion. While nothing moves, the zoom stays where it is.

    It changes only between the quarters of a window, so overlapping windows share their crops, and the work on them.
    """
    recent = np.zeros((MOTION_HEIGHT, MOTION_WIDTH), np.float32)
    box = None
    for quarter in slide(pairs, PAIRS_PER_STEP, PAIRS_PER_STEP, start=-(_MARGIN_PAIRS % PAIRS_PER_STEP)):
        motion = motion_map(np.stack([pair.resized for pair in quarter[::2]]))
        if motion.sum() >= 1:
            recent = _ZOOM_DECAY * recent + motion
            box = _enclosing_box(recent, *quarter[0].frames[0].gray.shape)

        for pair in quarter:
            zoomed = to_view((frame.gray for frame in pair.frames), View("pairs", zoom=True), box)[0]
            yield pair._replace(box=box, zoomed=zoomed)


def _window_view(pairs: Sequence[_Pair], view: View) -> np.ndarray:
    """Compute a view from the ``NUM_PAIRS`` pairs of a window."""
    if view.kind == "change":
        return np.array([pair.changed_pixels for pair in pairs], np.float32)
    if view.kind == "pairs":
        return np.stack([pair.zoomed if view.zoom else pair.resized for pair in pairs])

    if view.num_frames == 2:
        # Look ahead to the middle of the steps that share this view.
        frames = list(pairs[min(_MARGIN_PAIRS + PAIRS_PER_STEP * view.stride // 2, NUM_PAIRS - 1)].frames)
    else:
        times = (np.arange(view.num_frames) + 0.5) / view.num_frames
        frames = [pairs[int(time * NUM_PAIRS)].frames[0] for time in times]
    images = to_view((frame.rgb for frame in frames), view, pairs[-1].box)
    return np.asarray(tone_curve(images)[images]) if view.normalize else images


def _windows(
    frames: Iterable[_Frame], fps: float, window: float, views: Mapping[str, View]
) -> Iterator[dict[str, np.ndarray]]:
    """Yield the views of the windows of one length. Each frame forms a pair with the next."""
    pairs: Iterator[_Pair] = map(_reusing(_prepare_pair), _spaced_pairs(frames, fps, NUM_PAIRS / window))
    contexts: Iterator[Any] = itertools.repeat(None)
    if any(view.kind == "activity" for view in views.values()):
        pairs, pairs_ahead = itertools.tee(pairs)
        contexts = _activity_views(pair.frames[0].resized for pair in pairs_ahead)
    if any(view.zoom for view in views.values()):
        pairs = _follow_subject(pairs)

    neighborhoods = _neighborhoods(pairs, _MARGIN_PAIRS, _MARGIN_PAIRS + PAIRS_PER_STEP - 1)
    arrays = {}
    for step, window_pairs in enumerate(itertools.islice(neighborhoods, 0, None, PAIRS_PER_STEP)):
        context = next(contexts)
        for name, view in views.items():
            if step % view.stride == 0:
                arrays[name] = context if view.kind == "activity" else _window_view(window_pairs, view)
        yield dict(arrays)


def _repeated(items: Iterable[T], count: int) -> Iterator[T]:
    """Yield each item ``count`` times, and then the last one forever."""
    last: list[T] = []
    for item in items:
        last = [item]
        yield from last * count
    yield from itertools.cycle(last)


def sliding_views(
    frames: Iterable[np.ndarray], fps: float, window: float, views: Mapping[str, View]
) -> Iterator[dict[str, np.ndarray]]:
    """Yield the views of windows along a recording, each as soon as its frames have arrived.

    Window i is centered at (i + 0.5) · ``window`` / 4 seconds after the first frame. It needs the frames of half a
    window after its center, or of 2.3 windows with an ``activity`` view. For a view with a ``min_window``, the
    longer window counts. Memory is bounded.

    Args:
        frames: uint8 RGB frames (H, W, 3). At least two are needed for a window.
        fps: Their frame rate.
        window: Seconds per window.
        views: The views to compute, by name.

    Yields:
        An array for each name, as ``View`` describes it. Windows that share a view get the same array.

    Examples:
        >>> frames = np.zeros((90, 48, 64, 3), np.uint8)
        >>> windows = list(sliding_views(frames, 30.0, 2.0, {"motion": View("pairs")}))
        >>> len(windows), windows[0]["motion"].shape
        (6, (16, 2, 96, 128))
    """
    views_by_factor: dict[int, dict[str, View]] = {1: {}}
    for name, view in views.items():
        factor = max(1, round(view.min_window / window))
        views_by_factor.setdefault(factor, {})[name] = view

    gap = frame_gap(fps)
    prepared = map(_prepare_frame, itertools.islice(frames, 0, None, gap))
    sources = []
    for (factor, group), copy in zip(
        views_by_factor.items(), itertools.tee(prepared, len(views_by_factor)), strict=True
    ):
        windows = _windows(copy, fps / gap, factor * window, group)
        # The shortest windows determine the number of steps.
        sources.append(windows if factor == 1 else _repeated(windows, factor))

    for parts in zip(*sources, strict=False):
        arrays = ChainMap(*parts)
        yield {name: arrays[name] for name in views}

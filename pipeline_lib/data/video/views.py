"""Turn the frames of a video into the inputs of a model from ``flowdistill fit``.

This file needs only NumPy and OpenCV, because an export ships it as its preprocessing.

Each encoder declares its inputs as ``View`` records. ``sample_views`` computes them for a clip, and ``sliding_views``
for each window of a recording.
"""

import itertools
import math
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cache
from typing import Literal, NamedTuple, TypeVar

import cv2
import numpy as np

T = TypeVar("T")

NUM_PAIRS = 16
PAIR_SECONDS = 1 / 14
"""Time between the frames of a pair: two frames at 25 or 30 fps."""
MOTION_HEIGHT = 96
MOTION_WIDTH = 128

MIN_ZOOM_SIDE = 0.35
"""Smallest side of a zoom, as a fraction of the short side of the frame."""
_MAP_SIDE = 96
_MIN_LEVELS = 160
_MAX_GAIN = 16
_MIN_BRIGHTNESS = 0.3


class View(NamedTuple):
    """An input of an encoder, which is computed from a clip or from a window of a recording.

    Attributes:
        kind: ``frames`` are uint8 RGB (num_frames, side, side, 3), evenly spaced in time. ``pairs`` are uint8 gray
            (16, 2, 96, 128), evenly spaced pairs of frames that are 1/14 s apart.
        zoom: Show a square around what moves instead of the whole frame.
        num_frames: The number of ``frames``. In a recording, 2 gives two neighboring frames.
        side: Their height and width in pixels.
        stride: In a recording, this many consecutive windows share the view, which saves time.

    Examples:
        >>> from flowdistill import View
        >>> View("frames", num_frames=8, side=112).zoom
        False
    """

    kind: Literal["frames", "pairs"]
    zoom: bool = False
    num_frames: int = 4
    side: int = 224
    stride: int = 1


class Square(NamedTuple):
    """A square region of a frame, in pixels."""

    top: int
    left: int
    side: int

    def crop(self, image: np.ndarray) -> np.ndarray:
        """Return this region of an image (H, W, …)."""
        return image[self.top : self.top + self.side, self.left : self.left + self.side]


def pair_positions(num_frames: int, fps: float) -> np.ndarray:
    """Return the frame indices (NUM_PAIRS, 2) of evenly spaced pairs. Short videos repeat pairs."""
    gap = min(frame_gap(fps), num_frames - 1)
    starts = np.linspace(0, num_frames - 1 - gap, NUM_PAIRS).round().astype(int)
    return np.stack([starts, starts + gap], axis=1)


def tone_curve(images: np.ndarray) -> np.ndarray:
    """Return a lookup table, uint8 (256,), that stretches flat and brightens dark gray images (N, H, W).

    It is the identity for normally exposed video.
    """
    histogram = cv2.calcHist(list(images.reshape(1, -1, images.shape[-1])), [0], None, [256], [0, 256]).ravel()
    histogram = histogram.astype(float) / images.size
    # These quantiles leave out single hot pixels, but not a distant subject.
    low, high = np.searchsorted(histogram.cumsum(), [1e-4, 1 - 1e-4])
    gain = np.clip(_MIN_LEVELS / max(high - low, 1), 1, _MAX_GAIN)
    new_low = min(low, 255 - gain * (high - low))
    levels = np.clip((np.arange(256) - low) * gain + new_low, 0, 255) / 255
    brightness = np.clip(histogram @ levels, 0.02, _MIN_BRIGHTNESS)
    gamma = math.log(_MIN_BRIGHTNESS) / math.log(brightness)
    return np.asarray(np.round(255 * levels**gamma), np.uint8)


def resize(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Resize an image to exactly this size, without aliasing."""
    is_enlarged = height > image.shape[0] and width > image.shape[1]
    return cv2.resize(image, (width, height), interpolation=cv2.INTER_CUBIC if is_enlarged else cv2.INTER_AREA)


def _change(first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return how much each pixel of two float32 images differs beyond noise and camera motion, in [0, 1]."""
    difference = cv2.absdiff(first, second)
    if np.mean(difference > 4) > 0.1:
        (right, down), _ = cv2.phaseCorrelate(second, first)
        shift = np.array([[1, 0, right], [0, 1, down]])
        # What the camera has left behind keeps the first image's pixels, and so does not count.
        aligned = cv2.warpAffine(second, shift, first.shape[::-1], first.copy(), borderMode=cv2.BORDER_TRANSPARENT)
        difference = np.minimum(difference, cv2.absdiff(first, aligned))
    noise = 3 + 3 * difference.mean()
    # The limit makes the area of a change count rather than its contrast, which is highest in burned-in text.
    return np.asarray(np.clip(difference / noise - 1, 0, 1))


def motion_square(pairs: np.ndarray) -> Square:
    """Find the square around the region that moves most in gray pairs, uint8 (N, 2, H, W).

    A still video gets its central square.
    """
    height, width = pairs.shape[2:]
    short_side = min(height, width)
    scale = _MAP_SIDE / short_side
    map_shape = round(height * scale), round(width * scale)
    motion = np.zeros(map_shape, np.float32)
    for pair in pairs:
        first, second = (resize(image, *map_shape).astype(np.float32) for image in pair)
        motion += _change(first, second)
    # Clocks and captions lie along the upper and lower edge.
    edge_distance = np.minimum(np.arange(map_shape[0]), np.arange(map_shape[0])[::-1]) / map_shape[0]
    motion *= np.clip(edge_distance / 0.2, 0.1, 1)[:, None] ** 2
    if motion.sum() < 1:
        return Square((height - short_side) // 2, (width - short_side) // 2, short_side)

    density = cv2.GaussianBlur(motion, (0, 0), 0.05 * _MAP_SIDE)
    _, regions = cv2.connectedComponents((density > 0.15 * density.max()).astype(np.uint8))
    masses = np.bincount(regions.ravel(), motion.ravel())
    motion *= regions == 1 + masses[1:].argmax()

    top, bottom = np.searchsorted(motion.sum(axis=1).cumsum() / motion.sum(), [0.02, 0.98]) / scale
    left, right = np.searchsorted(motion.sum(axis=0).cumsum() / motion.sum(), [0.02, 0.98]) / scale
    extent = 1.4 * max(bottom - top, right - left)
    side = math.ceil(np.clip(extent, MIN_ZOOM_SIDE * short_side, short_side))
    return Square(
        top=round(np.clip((top + bottom - side) / 2, 0, height - side)),
        left=round(np.clip((left + right - side) / 2, 0, width - side)),
        side=side,
    )


def _to_view(images: Iterable[np.ndarray], view: View, square: Square | None) -> np.ndarray:
    """Crop the images of a view to the zoom's square if it has one, resize them, and stack them."""
    if square is not None and view.zoom:
        images = map(square.crop, images)
    if view.kind == "frames":
        return np.stack([resize(image, view.side, view.side) for image in images])
    gray = np.stack([resize(image, MOTION_HEIGHT, MOTION_WIDTH) for image in images])
    return gray.reshape(-1, 2, MOTION_HEIGHT, MOTION_WIDTH)


def sample_views(frames: Sequence[np.ndarray], fps: float, views: Mapping[str, View]) -> dict[str, np.ndarray]:
    """Compute views of a clip.

    Args:
        frames: uint8 RGB frames (H, W, 3). Only about 40 of them are read.
        fps: Their frame rate.
        views: The views to compute, by name.

    Returns:
        An array for each name, as ``View`` describes it.

    Examples:
        >>> frames = np.zeros((30, 240, 320, 3), np.uint8)
        >>> sample_views(frames, 30.0, {"close": View("frames", zoom=True)})["close"].shape
        (4, 224, 224, 3)
    """
    read = cache(lambda position: np.ascontiguousarray(frames[position]))
    positions = pair_positions(len(frames), fps).ravel()
    gray = np.stack([cv2.cvtColor(read(position), cv2.COLOR_RGB2GRAY) for position in positions])
    curve = tone_curve(gray[::4])
    gray = np.stack([cv2.LUT(image, curve) for image in gray])
    square = None
    if any(view.zoom for view in views.values()):
        square = motion_square(gray.reshape(NUM_PAIRS, 2, *gray.shape[1:])[::2])

    arrays = {}
    for name, view in views.items():
        images = list(gray)
        if view.kind == "frames":
            # The whole frame and the zoom take turns, so that together they see twice as many moments.
            times = (np.arange(view.num_frames) + (0.75 if view.zoom else 0.25)) / view.num_frames
            images = [cv2.LUT(read(int(time * len(frames))), curve) for time in times]
        arrays[name] = _to_view(images, view, square)
    return arrays


STEPS_PER_WINDOW = 4
"""Windows along a recording overlap, so that this many cover each moment."""
_PAIRS_PER_STEP = NUM_PAIRS // STEPS_PER_WINDOW
_MARGIN_PAIRS = (NUM_PAIRS - _PAIRS_PER_STEP) // 2


def frame_gap(fps: float) -> int:
    """Return the distance between the frames of a pair."""
    return max(1, round(fps * PAIR_SECONDS))


def _spaced_pairs(frames: Iterable[np.ndarray], fps: float, rate: float) -> Iterator[tuple[np.ndarray, np.ndarray]]:
    """Yield ``rate`` pairs of frames per second. Pair i is the one nearest to (i + 0.5) / ``rate`` seconds."""
    gap = frame_gap(fps)
    count = 0
    for position, pair in enumerate(itertools.pairwise(itertools.islice(frames, 0, None, gap))):
        # Each frame is shown for a while, so a pair covers `position` to `position + 2`. The last digit breaks ties.
        while (count + 0.5) / rate * fps / gap < position + 1.499:
            count += 1
            yield pair


def _padded(items: Iterable[T], before: int, after: int) -> Iterator[T]:
    """Repeat the first and the last item."""
    last: list[T] = []
    for item in items:
        yield from itertools.repeat(item, 1 if last else 1 + before)
        last = [item]
    yield from last * after


class _Pair(NamedTuple):
    """Two frames of a recording: in RGB, in gray, and in gray at the size of a ``pairs`` view."""

    rgb: tuple[np.ndarray, np.ndarray]
    gray: np.ndarray
    resized: np.ndarray


def _prepare_pair(rgb: tuple[np.ndarray, np.ndarray]) -> _Pair:
    gray = np.stack([cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb])
    return _Pair(rgb, gray, _to_view(gray, View("pairs"), None)[0])


def _window_view(pairs: Sequence[_Pair], view: View) -> np.ndarray:
    """Compute a view from the ``NUM_PAIRS`` pairs of a window."""
    square = motion_square(np.stack([pair.gray for pair in pairs[::2]])) if view.zoom else None
    if view.kind == "pairs" and view.zoom:
        return _to_view(np.concatenate([pair.gray for pair in pairs]), view, square)
    if view.kind == "pairs":
        return np.stack([pair.resized for pair in pairs])

    if view.num_frames == 2:
        # Look ahead to the middle of the steps that share this view.
        frames = list(pairs[min(_MARGIN_PAIRS + _PAIRS_PER_STEP * view.stride // 2, NUM_PAIRS - 1)].rgb)
    else:
        times = (np.arange(view.num_frames) + 0.5) / view.num_frames
        frames = [pairs[int(time * NUM_PAIRS)].rgb[0] for time in times]
    images = _to_view(frames, view, square)
    return np.asarray(tone_curve(images)[images])


def sliding_views(
    frames: Iterable[np.ndarray], fps: float, window: float, views: Mapping[str, View]
) -> Iterator[dict[str, np.ndarray]]:
    """Yield the views of windows along a recording, each as soon as its frames have arrived.

    Window i is centered at (i + 0.5) · ``window`` / 4 seconds after the first frame.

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
    pairs = map(_prepare_pair, _spaced_pairs(frames, fps, NUM_PAIRS / window))
    recent = deque[_Pair](maxlen=NUM_PAIRS)
    arrays = {}
    for count, pair in enumerate(_padded(pairs, _MARGIN_PAIRS, _MARGIN_PAIRS + _PAIRS_PER_STEP - 1), 1):
        recent.append(pair)
        step, remainder = divmod(count - NUM_PAIRS, _PAIRS_PER_STEP)
        if step < 0 or remainder:
            continue

        for name, view in views.items():
            if step % view.stride == 0:
                arrays[name] = _window_view(list(recent), view)
        yield dict(arrays)

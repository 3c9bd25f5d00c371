"""Turn the frames of a video into the inputs of a model from ``flowdistill fit``.

This file needs only NumPy and OpenCV, because an export ships it as its preprocessing.

Each encoder declares its inputs as ``View`` records, and ``sample_views`` computes them for a clip.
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
            (16, 2, 96, 128), evenly spaced pairs of frames that are 1/14 s apart. The other kinds are only for
            recordings. ``activity`` is float32 (42, 14), the activity signals of the window's step, the 33 before
            it and the 8 after it. ``change`` is float32 (16, 4), the number of pixels in each of the window's pairs
            that change by more than 4, 8, 16 and 32 gray levels.
        zoom: Crop a clip to a square around what moves most, and a recording to a box around all its recent motion.
        num_frames: The number of ``frames``. In a recording, 2 gives two neighboring frames.
        side: Their height and width in pixels.
        stride: In a recording, this many consecutive windows share the view, which saves time.
        normalize: Brighten dark ``frames`` and stretch their contrast. Turn this off to keep the original levels.
        min_window: If the windows of a recording are k times shorter than this many seconds, the view is computed from
            windows that are k times longer, and k steps share it. Its cost is then independent of the time resolution.

    Examples:
        >>> from flowdistill import View
        >>> View("frames", num_frames=8, side=112).zoom
        False
    """

    kind: Literal["frames", "pairs", "activity", "change"]
    zoom: bool = False
    num_frames: int = 4
    side: int = 224
    stride: int = 1
    normalize: bool = True
    min_window: float = 0.0


class Box(NamedTuple):
    """A rectangle of a frame, in pixels."""

    top: int
    left: int
    height: int
    width: int

    def crop(self, image: np.ndarray) -> np.ndarray:
        """Return this region of an image (H, W, …)."""
        return image[self.top : self.top + self.height, self.left : self.left + self.width]


def frame_gap(fps: float) -> int:
    """Return the distance between the frames of a pair."""
    return max(1, round(fps * PAIR_SECONDS))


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
    """Resize an image without aliasing: bicubic if both sides grow, and otherwise by area averaging.

    Args:
        image: (H, W) or (H, W, C).
        height: The height of the result, in pixels.
        width: Its width. The aspect ratio is not preserved.
    """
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


def motion_map(pairs: np.ndarray) -> np.ndarray:
    """Sum the change in gray pairs, uint8 (N, 2, H, W), to a float32 image whose short side is ``_MAP_SIDE``."""
    height, width = pairs.shape[2:]
    scale = _MAP_SIDE / min(height, width)
    map_shape = round(height * scale), round(width * scale)
    motion = np.zeros(map_shape, np.float32)
    for pair in pairs:
        first, second = (resize(image, *map_shape).astype(np.float32) for image in pair)
        motion += _change(first, second)

    # Clocks and captions lie along the upper and lower edge.
    edge_distance = np.minimum(np.arange(map_shape[0]), np.arange(map_shape[0])[::-1]) / map_shape[0]
    motion *= np.clip(edge_distance / 0.2, 0.1, 1)[:, None] ** 2
    return motion


def central_bounds(mass: np.ndarray) -> np.ndarray:
    """Return the first and the last index of the central 96% of a distribution (N,)."""
    return np.searchsorted(mass.cumsum() / mass.sum(), [0.02, 0.98])


def _motion_square(motion: np.ndarray, height: int, width: int) -> Box:
    """Find the square of a frame around the strongest region of its ``motion_map``, or the central one if none."""
    short_side = min(height, width)
    if motion.sum() < 1:
        return Box((height - short_side) // 2, (width - short_side) // 2, short_side, short_side)

    density = cv2.GaussianBlur(motion, (0, 0), 0.05 * _MAP_SIDE)
    _, regions = cv2.connectedComponents((density > 0.15 * density.max()).astype(np.uint8))
    masses = np.bincount(regions.ravel(), motion.ravel())
    motion = motion * (regions == 1 + masses[1:].argmax())

    scale = _MAP_SIDE / short_side
    top, bottom = central_bounds(motion.sum(axis=1)) / scale
    left, right = central_bounds(motion.sum(axis=0)) / scale
    extent = 1.4 * max(bottom - top, right - left)
    side = math.ceil(np.clip(extent, MIN_ZOOM_SIDE * short_side, short_side))
    return Box(
        top=round(np.clip((top + bottom - side) / 2, 0, height - side)),
        left=round(np.clip((left + right - side) / 2, 0, width - side)),
        height=side,
        width=side,
    )


def to_view(images: Iterable[np.ndarray], view: View, box: Box | None) -> np.ndarray:
    """Crop the images of a view to the zoom's box if it has one, resize them, and stack them."""
    if box is not None and view.zoom:
        images = map(box.crop, images)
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
        height, width = gray.shape[1:]
        motion = motion_map(gray.reshape(NUM_PAIRS, 2, height, width)[::2])
        square = _motion_square(motion, height, width)

    arrays = {}
    for name, view in views.items():
        images = list(gray)
        if view.kind == "frames":
            # The whole frame and the zoom take turns, so that together they see twice as many moments.
            times = (np.arange(view.num_frames) + (0.75 if view.zoom else 0.25)) / view.num_frames
            images = [read(int(time * len(frames))) for time in times]
            if view.normalize:
                images = [cv2.LUT(image, curve) for image in images]
        arrays[name] = to_view(images, view, square)
    return arrays


STEPS_PER_WINDOW = 4
"""Windows along a recording overlap, so that this many cover each moment."""


def slide(items: Iterable[T], length: int, step: int = 1, start: int = 0) -> Iterator[list[T]]:
    """Yield sliding windows over a stream, each as soon as its last item has arrived. Only one window is in memory.

    Args:
        items: Frames, or anything that is computed from them.
        length: Items per window. Windows that reach past either end are shorter.
        step: Items between the starts of two windows.
        start: The position at which the first window starts, above ``-length``.

    Examples:
        >>> list(slide(range(6), length=3, step=2, start=-1))
        [[0, 1], [1, 2, 3], [3, 4, 5], [5]]
    """
    items = iter(items)
    window = deque[T](maxlen=length)
    num_read = 0
    for first in itertools.count(start, step):
        for item in itertools.islice(items, first + length - num_read):
            window.append(item)
            num_read += 1
        if num_read <= max(first, 0):
            return
        yield list(window)[first - num_read :]

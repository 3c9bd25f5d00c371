"""Restore smooth motion where a camera delivered fewer images than the frame rate at which its video is read.

A slow camera that is exported at 30 fps repeats each image, and so does a reader when a camera slows down in poor
light. Pairs of frames then show either no motion or a jump, which a model mistakes for resting and running. This
module finds such repeats and replaces them by motion-compensated interpolation. All other frames pass unchanged.

This file needs only NumPy, OpenCV and ``timing.py``, because an export ships it.
"""

from collections import deque
from collections.abc import Iterable, Iterator

import cv2
import numpy as np

from pipeline_lib.video.timing import THUMBNAIL_SIDE, frame_change

# Changes are in gray levels, as `frame_change` measures them. Re-encoding makes a repeat differ a little.
_MAX_REPEAT_CHANGE = 2.5
_MAX_COMPRESSED_CHANGE = 8.0
_MIN_JUMP_CHANGE = 6.0
_MIN_JUMP_RATIO = 4.0
# A camera counts as slow after this many jumps that each follow repeats, until this many frames in a row are new.
_MIN_JUMPS = 3
_MAX_NEW_FRAMES = 5
_MAX_HOLD_SECONDS = 1.1
# A burned-in clock also jumps once per second, so a jump after a long hold must change a larger part of the frame.
_LONG_HOLD_SECONDS = 0.6
_MIN_JUMP_AREA = 0.02
# At lower rates, a subject that stops and starts cannot be told from a slow camera.
_MIN_FPS = 7.0
# It takes a few images to recognize a slow camera. Reading this far ahead lets their repeats be replaced too.
_LOOKAHEAD_SECONDS = 1.5
_FLOW_SIZE = (192, 144)


def _gray(frame: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    return cv2.resize(cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY), size, interpolation=cv2.INTER_AREA)


def _thumbnail(frame: np.ndarray) -> np.ndarray:
    # Averaging by a factor of exactly 2 is much faster than averaging the whole frame, and this runs on every frame.
    return _gray(cv2.resize(frame, (2 * THUMBNAIL_SIDE,) * 2), (THUMBNAIL_SIDE,) * 2)


def interpolate(first: np.ndarray, second: np.ndarray, count: int) -> Iterator[np.ndarray]:
    """Yield evenly spaced frames between two images, by warping both along their optical flow.

    The intermediate flow is approximated as in Super SloMo (Jiang et al., 2018, equation 4).

    Args:
        first: A uint8 RGB frame (H, W, 3).
        second: A later frame of the same shape.
        count: The number of frames to yield.
    """
    height, width = first.shape[:2]
    estimator = cv2.DISOpticalFlow.create(cv2.DISOPTICAL_FLOW_PRESET_MEDIUM)
    scale = np.array([width / _FLOW_SIZE[0], height / _FLOW_SIZE[1]], np.float32)
    grid = np.dstack(np.meshgrid(np.arange(width, dtype=np.float32), np.arange(height, dtype=np.float32)))

    def warp(frame: np.ndarray, flow: np.ndarray) -> np.ndarray:
        x, y = cv2.split(grid + cv2.resize(scale * flow, (width, height)))
        return cv2.remap(frame, x, y, cv2.INTER_CUBIC, borderMode=cv2.BORDER_REPLICATE)

    small = _gray(first, _FLOW_SIZE), _gray(second, _FLOW_SIZE)
    forward = estimator.calc(small[0], small[1], None)  # type: ignore[call-overload]
    backward = estimator.calc(small[1], small[0], None)  # type: ignore[call-overload]
    for index in range(1, count + 1):
        t = index / (count + 1)
        from_first = warp(first, -(1 - t) * t * forward + t**2 * backward)
        from_second = warp(second, (1 - t) ** 2 * forward - t * (1 - t) * backward)
        yield cv2.addWeighted(from_first, 1 - t, from_second, t, 0)


class _Cadence:
    """Tracks how many times a camera currently repeats each image."""

    def __init__(self, fps: float) -> None:
        self._fps = fps
        self._previous: np.ndarray | None = None
        self._last_jump = 0.0
        self._noise = 0.0
        self._num_repeats = 0
        self._num_new = 0
        self._runs = deque[int](maxlen=_MIN_JUMPS)

    @property
    def repeats_per_image(self) -> int:
        """The length of the recent runs of repeats, or 0 unless the camera is slow."""
        return max(self._runs) if len(self._runs) == _MIN_JUMPS else 0

    def is_repeat(self, frame: np.ndarray) -> bool:
        """Take the next frame, and return whether it shows the same image as the previous one."""
        previous = self._previous
        self._previous = _thumbnail(frame)
        if previous is None:
            return False
        change = frame_change(previous, self._previous)
        # Strong compression leaves more noise after a larger jump.
        if change < max(_MAX_REPEAT_CHANGE, min(self._last_jump / _MIN_JUMP_RATIO, _MAX_COMPRESSED_CHANGE)):
            self._num_repeats += 1
            self._noise = max(self._noise, change)
            return True

        hold_seconds = (1 + self._num_repeats) / self._fps
        is_abrupt = min(change, self._last_jump) > max(_MIN_JUMP_CHANGE, _MIN_JUMP_RATIO * self._noise)
        is_wide = np.mean(cv2.absdiff(previous, self._previous) > _MIN_JUMP_CHANGE) > _MIN_JUMP_AREA
        self._num_new += 1
        if self._num_repeats and is_abrupt and hold_seconds <= (_MAX_HOLD_SECONDS if is_wide else _LONG_HOLD_SECONDS):
            self._runs.append(self._num_repeats)
            self._num_new = 0
        elif self._num_repeats and self.repeats_per_image:
            # The subject has paused, but the camera is still slow.
            self._num_new = 0
        elif self._num_repeats or self._num_new >= _MAX_NEW_FRAMES:
            self._runs.clear()

        self._last_jump = change
        self._num_repeats = 0
        self._noise = 0.0
        return False


def _classify(frames: Iterable[np.ndarray], fps: float, lookahead: float) -> Iterator[tuple[np.ndarray, bool, int]]:
    """Yield each frame, whether it is a repeat, and the camera's repeats per image now or ``lookahead`` s later."""
    cadence = _Cadence(fps)
    pending = deque[tuple[np.ndarray, bool, int]]()

    def oldest() -> tuple[np.ndarray, bool, int]:
        frame, is_repeat, repeats_per_image = pending.popleft()
        return frame, is_repeat, max(repeats_per_image, cadence.repeats_per_image)

    for frame in frames:
        pending.append((frame, cadence.is_repeat(frame), cadence.repeats_per_image))
        if len(pending) > lookahead * fps:
            yield oldest()
    while pending:
        yield oldest()


def fill_repeats(
    frames: Iterable[np.ndarray], fps: float, filled: list[tuple[float, float]] | None = None, is_live: bool = False
) -> Iterator[np.ndarray]:
    """Yield one frame for each input frame, with the repeated images of a slow camera replaced by interpolation.

    Args:
        frames: Evenly spaced uint8 RGB frames (H, W, 3).
        fps: Their rate.
        filled: Receives the start and end of each interpolated span, in seconds after the first frame.
        is_live: Whether to avoid the delay of reading ahead, and leave the first repeats of a slow camera as they are.
    """
    if fps < _MIN_FPS:
        yield from frames
        return

    lookahead = 0.0 if is_live else _LOOKAHEAD_SECONDS
    held = deque[np.ndarray]()
    interpolated: list[np.ndarray] = []
    for position, (frame, is_repeat, repeats_per_image) in enumerate(_classify(frames, fps, lookahead)):
        if is_repeat:
            held.append(frame)
            while len(held) > repeats_per_image:
                interpolated = []
                yield held.popleft()
            continue

        interpolated = list(interpolate(held[-1], frame, len(held))) if held else []
        if held:
            yield from interpolated
            if filled is not None:
                start = (position - len(held) - 1) / fps
                continues = filled and start - filled[-1][1] < _MAX_HOLD_SECONDS
                filled.append((filled.pop()[0] if continues else start, position / fps))
            held.clear()
        yield frame

    # The last image has no successor. Its repeats would look like a sudden stop, so the motion is reflected instead.
    yield from [*reversed(interpolated), *held][: len(held)]

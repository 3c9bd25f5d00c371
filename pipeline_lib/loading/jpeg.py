"""Decode, resize and crop JPEG frames."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, TypeAlias

import cv2
import numpy as np
import simplejpeg

from pipeline_lib.loading.sampling import PADDING, ClipRequest, Cut

if TYPE_CHECKING:
    from pipeline_lib.loading.index import FrameSource

Encoded: TypeAlias = Sequence[memoryview | None]
"""The JPEGs of a clip in order, with None for padded frames (``pad_mode: pad``)."""
FrameCache: TypeAlias = dict[object, np.ndarray]
"""Decoded frames by their JPEG and how it was decoded."""


class StoredFrameError(ValueError):
    """A stored frame has the right checksum, but cannot be decoded or has the wrong shape."""


@contextmanager
def _explain_invalid_jpeg() -> Iterator[None]:
    try:
        yield
    except ValueError as error:
        raise StoredFrameError(f"a stored frame is not a valid JPEG ({error})") from error


def read_encoded(shard: "FrameSource", first: int, video_frames: int, requests: Sequence[ClipRequest]) -> list[Encoded]:
    """Read the JPEGs for clips of one video together, so that overlapping clips share their reads.

    A frame that occurs more than once is read once and returned as the same object.

    Args:
        shard: The shard, or the in-memory video, that holds the frames.
        first: Index in ``shard`` of the video's first frame.
        video_frames: Number of stored frames of the video.
        requests: The clips.

    Returns:
        The JPEGs of each clip, with None for padded frames.
    """
    clip_indices = [request.indices(video_frames).tolist() for request in requests]
    needed = sorted(set().union(*clip_indices) - {PADDING})
    encoded: dict[int, memoryview | None] = {PADDING: None}
    if needed:
        encoded.update(zip(needed, shard.read_frames([first + index for index in needed]), strict=True))

    clips: list[Encoded] = []
    for request, indices in zip(requests, clip_indices, strict=True):
        jpegs = [encoded[index] for index in indices]
        clips.append(jpegs[::-1] if request.reverse else jpegs)
    return clips


def _resize(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Resize bilinearly, or by area averaging when downscaling by more than 2×.

    Bilinear is 5× faster. On three real clips, both reach 38 to 42 dB PSNR against antialiased bicubic down to scale
    0.75. At scale 0.5, area averaging is up to 2.4 dB better.
    """
    if 2 * height >= image.shape[0] and 2 * width >= image.shape[1]:
        return image if (height, width) == image.shape[:2] else cv2.resize(image, (width, height))
    smaller = min(height, image.shape[0]), min(width, image.shape[1])
    if smaller != image.shape[:2]:
        image = cv2.resize(image, smaller[::-1], interpolation=cv2.INTER_AREA)
    if smaller != (height, width):
        image = cv2.resize(image, (width, height))
    return image


def _scaled(image: np.ndarray, cut: Cut, shape: tuple[int, int]) -> np.ndarray:
    """Extract and resize the cut's rectangle.

    ``shape`` is the stored frame size. If the rectangle covers the whole frame, ``image`` may already be downscaled.
    """
    if cut.rectangle == (0, 0, *shape):
        return _resize(image, *cut.resized)
    top, left, height, width = cut.rectangle
    return _resize(image[top : top + height, left : left + width], *cut.resized)


def _cropped(scaled: np.ndarray, cut: Cut, size: tuple[int, int]) -> np.ndarray:
    top, left = cut.corner
    return scaled[top : top + size[0], left : left + size[1]]


def cut(image: np.ndarray, request: ClipRequest) -> np.ndarray:
    """Apply the request's resize and crop to a stored (H, W, …) frame."""
    shape = image.shape[0], image.shape[1]
    geometry = request.cut(*shape)
    return _cropped(_scaled(image, geometry, shape), geometry, request.size)


Destination: TypeAlias = tuple[int, int]
"""(clip index, frame position within the clip)."""


def _decode_size(height: int, width: int, requests: Sequence[ClipRequest]) -> tuple[int, int]:
    """Return the minimum (height, width) to decode at, or (0, 0) for full resolution.

    libjpeg's DCT scaling (1/2, 1/4, 1/8) more than halves the time to decode and resize. PSNR against antialiased
    bicubic is 37 to 48 dB, except for odd sizes, where half a pixel is repeated.
    """
    if not requests or any(request.rectangle for request in requests):
        return 0, 0
    shapes = [request.resized(height, width) for request in requests]
    min_size = max(rows for rows, _ in shapes), max(columns for _, columns in shapes)
    return min_size if min_size[0] <= (height + 1) // 2 and min_size[1] <= (width + 1) // 2 else (0, 0)


def _decoded(
    clips: Sequence[Encoded],
    color: str,
    requests: Sequence[ClipRequest],
    cache: FrameCache | None,
) -> Iterator[tuple[list[Destination], np.ndarray, tuple[int, int]]]:
    """Yield (destinations, image, stored shape) per unique frame. The image buffer is reused between frames.

    If ``requests`` are given, frames are decoded only at the resolution they need.
    """
    frames: dict[int, tuple[memoryview, list[Destination]]] = {}
    for clip, encoded in enumerate(clips):
        for position, jpeg in enumerate(encoded):
            if jpeg is not None:
                frames.setdefault(id(jpeg), (jpeg, []))[1].append((clip, position))

    scratch = None
    for jpeg, destinations in frames.values():
        if scratch is None:
            with _explain_invalid_jpeg():
                height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
            min_height, min_width = _decode_size(height, width, requests)
            # Reuse one buffer to avoid page faults from per-frame allocation.
            scratch = np.empty(3 * height * width, np.uint8)

        key = None if cache is None else (bytes(jpeg), color, min_height, min_width)
        image = None if cache is None else cache.get(key)
        if image is None:
            with _explain_invalid_jpeg():
                image = simplejpeg.decode_jpeg(jpeg, color, min_height=min_height, min_width=min_width, buffer=scratch)
            if cache is not None:
                cache[key] = image.copy()
        yield destinations, image, (height, width)


def _write(
    frames: Iterable[tuple[list[Destination], Iterable[np.ndarray], tuple[int, int]]],
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
) -> None:
    """Interleave each frame's planes into its destinations, resizing once for clips that differ only in their crop."""
    cuts = None
    size = requests[0].size
    for destinations, planes, shape in frames:
        cuts = cuts or [request.cut(*shape) for request in requests]
        scaled: dict[tuple[object, ...], list[np.ndarray]] = {}
        for clip, position in destinations:
            geometry = cuts[clip]
            key = geometry.rectangle, geometry.resized
            if key not in scaled:
                scaled[key] = [_scaled(plane, geometry, shape) for plane in planes]
            crops = [_cropped(plane, geometry, size) for plane in scaled[key]]
            if len(crops) == 1:
                out[clip][position] = crops[0].reshape(*size, -1)
            else:
                # Vectorized, whereas NumPy writes strided bytes one at a time.
                cv2.merge(crops, out[clip][position])


def decode_frames(
    clips: Sequence[Encoded],
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    cache: FrameCache | None = None,
) -> None:
    """Decode, resize and crop the RGB clips of one video.

    Args:
        clips: The output of ``read_encoded``. A JPEG that occurs repeatedly is decoded once.
        requests: The size and crop of each clip.
        out: One uint8 (T, H, W, 3) array per clip, written in place. Padded frames are left untouched.
        cache: Decoded frames to reuse across calls.

    Raises:
        StoredFrameError: If a JPEG is invalid.
    """
    frames = _decoded(clips, "RGB", requests, cache)
    _write(((destinations, [image], shape) for destinations, image, shape in frames), requests, out)


def stored_clips(requests: Sequence[ClipRequest], video_frames: int) -> Sequence[ClipRequest]:
    """Return the clips to read for the RGB clips of a video, which has ``video_frames`` stored frames.

    If any frame lies between two stored frames, these are all clips rounded down, followed by all clips rounded up.
    """
    positions = np.array([request.positions(video_frames) for request in requests])
    if not (positions % 1).any():
        return requests

    neighbors = []
    for indices in (np.floor(positions), np.ceil(positions)):
        neighbors += [replace(request, frames=tuple(row)) for request, row in zip(requests, indices, strict=True)]
    return neighbors


def decode_rgb(
    clips: Sequence[Encoded],
    video_frames: int,
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    cache: FrameCache | None = None,
) -> None:
    """Decode the RGB clips of one video. A frame between two stored frames is their linear blend.

    Args:
        clips: The output of ``read_encoded`` for the ``stored_clips`` of the requests.
        video_frames: Number of stored frames of the video.
        requests: The clips, all of one length and size.
        out: One contiguous uint8 (T, H, W, 3) array per clip, written in place. Padded frames are left untouched.
        cache: Decoded frames to reuse across calls.

    Raises:
        StoredFrameError: If a JPEG is invalid.
    """
    if len(clips) == len(requests):
        decode_frames(clips, requests, out, cache)
        return

    later_clips = [np.empty_like(clip) for clip in out]
    decode_frames(clips, [*requests, *requests], [*out, *later_clips], cache)

    weights = np.array([request.positions(video_frames) for request in requests]) % 1
    for request, clip, later, clip_weights in zip(requests, out, later_clips, weights.tolist(), strict=True):
        for frame, weight in enumerate(clip_weights[::-1] if request.reverse else clip_weights):
            if weight:
                cv2.addWeighted(clip[frame], 1 - weight, later[frame], weight, 0, clip[frame])


def decode_motion(
    clips: Sequence[Encoded],
    height: int,
    width: int,
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    cache: FrameCache | None = None,
) -> None:
    """Decode, resize and crop the motion clips of one video.

    Args:
        clips: The output of ``read_encoded``. Each frame is a grayscale JPEG with its channels stacked vertically.
        height: Height of the stored RGB frames, in pixels.
        width: Their width.
        requests: The size and crop of each clip.
        out: One contiguous uint8 (T, H, W, C) array per clip, written in place.
        cache: Decoded frames to reuse across calls.

    Raises:
        StoredFrameError: If a JPEG is invalid or has the wrong shape.
    """
    # An export ships this file for its RGB functions, without the shards' module.
    from pipeline_lib.video.shards import padded

    num_channels = out[0].shape[-1]
    expected = (num_channels * padded(height), width)

    def planes(image: np.ndarray) -> np.ndarray:
        if image.shape[:2] != expected:
            raise StoredFrameError(f"a motion frame has the shape {image.shape[:2]}, but its video needs {expected}")
        return image.reshape(num_channels, -1, width)[:, :height]

    frames = _decoded(clips, "GRAY", (), cache)
    _write(((positions, planes(image), (height, width)) for positions, image, _ in frames), requests, out)

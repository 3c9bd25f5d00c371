"""From encoded frames to the pixels of a clip: decode, resize, crop."""

from collections.abc import Iterator, Sequence
from typing import TypeAlias

import cv2
import numpy as np
import simplejpeg

from pipeline_lib.clips.index import FrameSource
from pipeline_lib.clips.sampling import PADDING, ClipRequest, Cut
from pipeline_lib.errors import UserError
from pipeline_lib.media.motion_frames import padded, unstack_channels

Encoded: TypeAlias = Sequence[memoryview | None]
"""JPEGs in the order of a clip; None where the clip has no frame (``past_end: pad``)."""


def read_encoded(shard: FrameSource, first: int, video_frames: int, requests: Sequence[ClipRequest]) -> list[Encoded]:
    """The encoded frames of clips of one video, each in the order of its clip; None where there is no frame.

    A clip is one contiguous read. A frame that several clips hold, or one holds twice, is read once and is one object.

    Args:
        shard: the packed shard.
        first: the video's first frame within the shard.
        video_frames: frames of the video.
        requests: which frames.
    """
    encoded: dict[int, memoryview | None] = {PADDING: None}
    clips: list[Encoded] = []
    for request in requests:
        indices = request.indices(video_frames).tolist()
        wanted = sorted(set(indices).difference(encoded))
        if wanted:
            encoded.update(zip(wanted, shard.read_frames([first + index for index in wanted]), strict=True))
        chosen = [encoded[index] for index in indices]
        clips.append(chosen[::-1] if request.reverse else chosen)
    return clips


def _resize(image: np.ndarray, height: int, width: int) -> np.ndarray:
    """Bilinear; where that would skip pixels, because a side becomes less than half as long, an area average first.

    Bilinear takes a fifth of the average's time. Against a bicubic filter without aliasing both are 38 to 42 dB near
    down to three quarters; at a half the average is up to 2.4 dB nearer (three real clips).
    """
    if 2 * height >= image.shape[0] and 2 * width >= image.shape[1]:
        return image if (height, width) == image.shape[:2] else cv2.resize(image, (width, height))
    smaller = min(height, image.shape[0]), min(width, image.shape[1])
    if smaller != image.shape[:2]:
        image = cv2.resize(image, smaller[::-1], interpolation=cv2.INTER_AREA)
    if smaller != (height, width):
        image = cv2.resize(image, (width, height), interpolation=cv2.INTER_LINEAR)
    return image


def _scaled(image: np.ndarray, cut: Cut, shape: tuple[int, int]) -> np.ndarray:
    """The cut's rectangle after its resize.

    ``shape`` is the stored frame's: the image may be smaller, if the rectangle is all of it.
    """
    if cut.rectangle == (0, 0, *shape):
        return _resize(image, *cut.resized)
    top, left, height, width = cut.rectangle
    return _resize(image[top : top + height, left : left + width], *cut.resized)


def _cropped(scaled: np.ndarray, cut: Cut, size: tuple[int, int]) -> np.ndarray:
    """The clip's pixels of what ``_scaled`` gives."""
    top, left = cut.corner
    return scaled[top : top + size[0], left : left + size[1]]


def cut(image: np.ndarray, request: ClipRequest) -> np.ndarray:
    """The request's pixels of a stored frame, (height, width, …)."""
    shape = image.shape[0], image.shape[1]
    own = request.cut(*shape)
    return _cropped(_scaled(image, own, shape), own, request.size)


Place: TypeAlias = tuple[int, int]
"""Number of a clip, and position of a frame in it."""


def _enough(height: int, width: int, requests: Sequence[ClipRequest]) -> tuple[int, int]:
    """The height and width that frames must be decoded with; 0 and 0 where that is their whole size.

    libjpeg reads a frame at a half, a quarter or an eighth of its size from a part of its frequencies: with the resize
    that takes less than half the time. The result is 37 to 48 dB from a bicubic filter without aliasing, but for an odd
    side, of which half a pixel is repeated.
    """
    if any(request.rectangle is not None for request in requests):
        return 0, 0
    shapes = [request.resized(height, width) for request in requests]
    least = max(rows for rows, _ in shapes), max(columns for _, columns in shapes)
    return least if least[0] <= (height + 1) // 2 and least[1] <= (width + 1) // 2 else (0, 0)


def _decoded(
    clips: Sequence[Encoded], color: str, what: str, requests: Sequence[ClipRequest] = ()
) -> Iterator[tuple[list[Place], np.ndarray, tuple[int, int]]]:
    """Yield each frame once, with all its places in the clips and its stored shape; its pixels hold until the next one.

    With ``requests``, a frame is only as large as these need it.

    Raises:
        UserError: a frame is not a JPEG.
    """
    frames: dict[int, tuple[memoryview, list[Place]]] = {}
    for clip, encoded in enumerate(clips):
        for position, piece in enumerate(encoded):
            if piece is not None:
                frames.setdefault(id(piece), (piece, []))[1].append((clip, position))
    scratch, shape, least = None, (0, 0), (0, 0)
    try:
        for piece, places in frames.values():
            if scratch is None:
                height, width, _, _ = simplejpeg.decode_jpeg_header(piece)
                shape = height, width
                least = _enough(height, width, requests) if requests else least
                rows, columns, _, _ = simplejpeg.decode_jpeg_header(piece, *least)
                # One buffer for all frames, because new memory for each would cost page faults.
                scratch = np.empty((rows, columns, 3 if color == "RGB" else 1), dtype=np.uint8)
            image = simplejpeg.decode_jpeg(
                piece, colorspace=color, min_height=least[0], min_width=least[1], buffer=scratch
            )
            yield places, image, shape
    except ValueError as error:
        raise UserError(
            f"{what}: a stored frame is not a valid JPEG ({error}). Delete the shard and run the same target again: "
            "Snakemake makes it again."
        ) from error


def _write(
    image: np.ndarray,
    places: Sequence[Place],
    shape: tuple[int, int],
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
) -> None:
    """Write a frame's pixels to all its places. Clips that differ in their crop alone share the resized frame."""
    scaled: dict[tuple[object, ...], np.ndarray] = {}
    for clip, position in places:
        own = requests[clip].cut(*shape)
        form = own.rectangle, own.resized
        if form not in scaled:
            scaled[form] = _scaled(image, own, shape)
        out[clip][position] = _cropped(scaled[form], own, requests[clip].size)


def decode_frames(
    clips: Sequence[Encoded], requests: Sequence[ClipRequest], out: Sequence[np.ndarray], what: str
) -> None:
    """Decode, resize and crop RGB frames of clips of one video.

    Args:
        clips: the frames of each clip. An object that occurs twice (a looped video, clips that overlap, crops of one
            clip) is decoded once.
        requests: resize and crop of each clip; all have one ``size``.
        out: of each clip uint8 (T, H, W, 3), written where the clip has a frame.
        what: named in errors.

    Raises:
        UserError: a frame is not a JPEG.
    """
    for places, image, shape in _decoded(clips, "RGB", what, requests):
        _write(image, places, shape, requests, out)


def decode_motion(
    clips: Sequence[Encoded],
    height: int,
    width: int,
    requests: Sequence[ClipRequest],
    out: Sequence[np.ndarray],
    what: str,
) -> None:
    """Decode, resize and crop motion frames (channels over each other in one gray JPEG) of clips of one video.

    Args:
        clips: the frames of each clip, as for ``decode_frames``.
        height: of the frame that the motion belongs to, pixels.
        width: of that frame, pixels.
        requests: resize and crop of each clip; all have one ``size``.
        out: of each clip uint8 (T, H, W, C), written where the clip has a frame; C = 2 is (u, v).
        what: named in errors.

    Raises:
        UserError: a frame is not a JPEG, or its height is not that of a motion frame.
    """
    num_channels = out[0].shape[-1]
    expected = (num_channels * padded(height), width)
    channels = [[own[..., channel] for own in out] for channel in range(num_channels)]
    for places, decoded, _ in _decoded(clips, "GRAY", what):
        image = decoded[..., 0]
        if image.shape != expected:
            raise UserError(f"{what}: a motion frame has the shape {image.shape}, {expected} was expected")
        for plane, of_channel in zip(unstack_channels(image, height), channels, strict=True):
            _write(plane, places, (height, width), requests, of_channel)

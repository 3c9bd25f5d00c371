"""Visualize and compare the optical flow of a video file."""

from collections.abc import Iterator, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import torch

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.motion.base import FramePairs, MotionMethod, pair_indices
from pipeline_lib.motion.color_wheel import field_to_rgb, full_scale, gray_to_rgb
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.timing import THUMBNAIL_SIDE


def endpoint_error(flow: np.ndarray, reference: np.ndarray) -> np.ndarray:
    """Compute the (…, H, W) Euclidean distance in pixels between two (…, 2, H, W) flow fields."""
    return np.asarray(np.linalg.norm(flow - reference, axis=-3))


def summarize(flow: np.ndarray, reference: np.ndarray) -> dict[str, float]:
    """Compute the mean, median and 99th-percentile EPE in pixels, and the fraction of pixels with EPE ≤ 0.1.

    ``reference_magnitude``, the mean magnitude of the reference flow, is included for scale.
    """
    error = endpoint_error(flow, reference)
    return {
        "mean": float(error.mean()),
        "median": float(np.median(error)),
        "p99": float(np.percentile(error, 99)),
        "fraction_within_0.1": float((error <= 0.1).mean()),
        "reference_magnitude": float(np.linalg.norm(reference, axis=-3).mean()),
    }


def compute(method: MotionMethod, frames: np.ndarray, frame_offset: int) -> np.ndarray:
    """Compute float32 (T − abs(frame_offset), C, H, W) motion, in chunks that fit in memory.

    Args:
        method: The estimator, from ``create_method``.
        frames: uint8 (T, H, W, 3) RGB.
        frame_offset: Motion runs from frame t to t + ``frame_offset``.

    Raises:
        UserError: If the frames are too few or too small, or the GPU runs out of memory.
    """
    reach = abs(frame_offset)
    if len(frames) <= reach:
        raise UserError(f"{len(frames)} frames; a frame offset of {frame_offset} needs {reach + 1}")

    height, width = frames.shape[1:3]
    if not method.color:
        frames = np.stack([cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames])

    chunk_size = method.pairs_per_call(height, width)
    chunks = []
    try:
        for start in range(0, len(frames) - reach, chunk_size):
            chunks.append(method.motion(frames[start : start + chunk_size + reach], frame_offset).cpu().numpy())
    except ValueError as error:
        raise UserError(str(error)) from error
    except torch.OutOfMemoryError as error:
        raise UserError(
            f"the GPU is out of memory for frames of {width}×{height} px. Another process may be using it (see "
            "nvidia-smi); or use --device cpu, or a smaller --short-side."
        ) from error
    return np.concatenate(chunks)


def video_motion(method: MotionMethod, frames: np.ndarray, frame_offset: int) -> np.ndarray:
    """Compute float32 (T − abs(frame_offset), C, H, W) motion, spread over repeated frames as in the motion stage.

    Args:
        method: The estimator, from ``create_method``.
        frames: uint8 (T, H, W, 3) RGB.
        frame_offset: Motion runs from frame t to t + ``frame_offset``.
    """
    if len(frames) <= abs(frame_offset):
        return compute(method, frames, frame_offset)

    size = (THUMBNAIL_SIDE, THUMBNAIL_SIDE)
    grays = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames)
    pairs = FramePairs.of((cv2.resize(gray, size, interpolation=cv2.INTER_AREA) for gray in grays), frame_offset)

    fields = compute(method, frames[pairs.frames], frame_offset)
    fields *= pairs.scales[:, None, None, None]
    return fields[[pairs.rows[first] for first, _ in pair_indices(len(frames), frame_offset)]]


def write_video(path: Path, frames: Iterator[np.ndarray], fps: float) -> None:
    """Write an H.264 video atomically.

    Args:
        path: The MP4 file.
        frames: uint8 (H, W, 3) RGB, all of one size. An odd last row or column is dropped.
        fps: Frames per second.
    """
    with atomic_path(path) as temporary, av.open(f"file:{temporary}", "w", format="mp4") as container:
        stream: Any = None
        for image in frames:
            # 4:2:0 chroma subsampling requires even dimensions.
            even = np.ascontiguousarray(image[: image.shape[0] // 2 * 2, : image.shape[1] // 2 * 2])
            if stream is None:
                rate = Fraction(fps).limit_denominator(1001)
                height, width = even.shape[:2]
                stream = container.add_stream("libx264", rate, {"crf": "18"}, width=width, height=height)
            container.mux(stream.encode(av.VideoFrame.from_ndarray(even, format="rgb24")))
        if stream is not None:
            container.mux(stream.encode())


def side_by_side(frames: np.ndarray, fields: np.ndarray, frame_offset: int) -> Iterator[np.ndarray]:
    """Yield each frame next to its motion, as uint8 (H, 2W, 3) RGB with one color scale.

    Args:
        frames: uint8 (T, H, W, 3) RGB.
        fields: Their motion, (T − abs(frame_offset), C, H, W).
        frame_offset: The offset with which it was computed.
    """
    max_magnitude = full_scale(fields)
    signed = fields.min() < 0
    for (first, _), field in zip(pair_indices(len(frames), frame_offset), fields, strict=True):
        yield np.hstack([frames[first], field_to_rgb(field, max_magnitude, signed)])


def comparison_image(frame: np.ndarray, fields: Sequence[np.ndarray]) -> np.ndarray:
    """Render a frame next to its motion under each method, as in MoDist's Figure 2.

    Flow fields (2, H, W) use a common color scale, while single-channel fields (1, H, W) are scaled individually. With
    multiple flow fields, a second row shows their EPE against the first (white is ≥ 1 px).
    """
    flows = [field for field in fields if len(field) == 2]
    top = [frame]
    bottom = [np.zeros_like(frame)]
    for field in fields:
        is_flow = len(field) == 2
        max_magnitude = full_scale(np.stack(flows) if is_flow else field)
        top.append(field_to_rgb(field, max_magnitude, signed=field.min() < 0))
        bottom.append(gray_to_rgb(255 * endpoint_error(field, flows[0])) if is_flow else bottom[0])
    return np.vstack([np.hstack(top), np.hstack(bottom)]) if len(flows) > 1 else np.hstack(top)

"""Visualize, export and compare the optical flow of a video file."""

from collections.abc import Iterator, Sequence
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import torch

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.journal import new_hdf5
from pipeline_lib.data.video.timing import THUMBNAIL_SIDE
from pipeline_lib.motion.base import FramePairs, MotionMethod, pair_indices
from pipeline_lib.motion.color_wheel import flow_to_rgb
from pipeline_lib.utils.errors import UserError


def endpoint_error(flow: np.ndarray, reference: np.ndarray) -> np.ndarray:
    """Compute the float32 (…, H, W) Euclidean distance in pixels between two (…, 2, H, W) flow fields."""
    if flow.shape != reference.shape or flow.shape[-3] != 2:
        raise ValueError(f"flow of shapes {flow.shape} and {reference.shape} cannot be compared")
    difference = flow.astype(np.float32) - reference.astype(np.float32)
    return np.hypot(difference[..., 0, :, :], difference[..., 1, :, :])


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
        "reference_magnitude": float(np.hypot(reference[..., 0, :, :], reference[..., 1, :, :]).mean()),
    }


def compute(method: MotionMethod, frames: np.ndarray, frame_offset: int) -> np.ndarray:
    """Compute float32 (num_pairs, C, H, W) motion from (T, H, W, 3) RGB frames, in chunks that fit in memory."""
    offset = abs(frame_offset)
    num_pairs = len(frames) - offset
    if num_pairs < 1:
        raise UserError(f"{len(frames)} frames; a frame offset of {frame_offset} needs {offset + 1}")
    source = frames if method.color else np.stack([cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames])
    chunk_size = method.pairs_per_call(*frames.shape[1:3])
    try:
        chunks = [
            method.motion(source[start : min(start + chunk_size, num_pairs) + offset], frame_offset).cpu().numpy()
            for start in range(0, num_pairs, chunk_size)
        ]
    except ValueError as error:
        raise UserError(str(error)) from error
    except torch.OutOfMemoryError as error:
        height, width = frames.shape[1:3]
        raise UserError(
            f"the GPU is out of memory for frames of {width}×{height} px. Another process may be using it (see "
            "nvidia-smi); or use --device cpu, or a smaller --short-side."
        ) from error
    return np.concatenate(chunks)


def video_motion(method: MotionMethod, frames: np.ndarray, frame_offset: int) -> np.ndarray:
    """Call :func:`compute`, but spread the motion over repeated frames as the motion stage does."""
    if len(frames) <= abs(frame_offset):
        return compute(method, frames, frame_offset)
    size = (THUMBNAIL_SIDE, THUMBNAIL_SIDE)
    grays = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in frames)
    pairs = FramePairs.of((cv2.resize(gray, size, interpolation=cv2.INTER_AREA) for gray in grays), frame_offset)
    fields = compute(method, frames[pairs.frames], frame_offset)
    fields *= pairs.scales[:, None, None, None]
    return fields[[pairs.rows[first] for first, _ in pair_indices(len(frames), frame_offset)]]


def field_to_rgb(field: np.ndarray, maximum: float, signed: bool) -> np.ndarray:
    """Render a (C, H, W) motion field as uint8 RGB, using the color wheel for flow and grayscale for one channel.

    In grayscale, zero maps to mid-gray if ``signed`` and to black otherwise.
    """
    if len(field) == 2:
        return flow_to_rgb(field, maximum)
    gray = field[0] / max(maximum, 1e-6) * (127 if signed else 255) + (128 if signed else 0)
    return np.repeat(np.clip(gray, 0, 255).astype(np.uint8)[..., None], 3, axis=2)


def largest(fields: np.ndarray) -> float:
    """Return the magnitude to render at full saturation: the 99th percentile, which is robust to outliers."""
    return max(float(np.percentile(np.linalg.norm(fields, axis=1), 99)), 0.5)


def write_video(path: Path, frames: Iterator[np.ndarray], fps: float) -> None:
    """Atomically write equally sized (H, W, 3) RGB frames as an H.264 MP4."""
    with atomic_path(path) as temporary, av.open(f"file:{temporary}", "w", format="mp4") as container:
        stream: Any = None
        for image in frames:
            # 4:2:0 chroma subsampling requires even dimensions.
            even = np.ascontiguousarray(image[: image.shape[0] // 2 * 2, : image.shape[1] // 2 * 2])
            if stream is None:
                stream = container.add_stream("libx264", rate=Fraction(fps).limit_denominator(1001))
                stream.height, stream.width = even.shape[:2]
                stream.pix_fmt = "yuv420p"
                stream.options = {"crf": "18"}
            container.mux(stream.encode(av.VideoFrame.from_ndarray(even, format="rgb24")))
        if stream is not None:
            container.mux(stream.encode())


def side_by_side(frames: np.ndarray, fields: np.ndarray, frame_offset: int) -> Iterator[np.ndarray]:
    """Yield each frame next to its motion visualization."""
    maximum = largest(fields)
    signed = bool((fields < 0).any())
    for (first, _), field in zip(pair_indices(len(frames), frame_offset), fields, strict=True):
        yield np.concatenate([frames[first], field_to_rgb(field, maximum, signed)], axis=1)


def write_hdf5(path: Path, fields: np.ndarray, attributes: dict[str, Any]) -> None:
    """Atomically write (T, C, H, W) motion to the float32 dataset ``motion`` of an HDF5 file."""
    with atomic_path(path) as temporary, new_hdf5(temporary, 4 * fields.size) as file:
        file.create_dataset("motion", data=fields.astype(np.float32), compression="gzip", compression_opts=4)
        file.attrs.update(attributes)


def comparison(names: Sequence[str], fields: Sequence[np.ndarray]) -> list[dict[str, Any]]:
    """Compute EPE statistics for each method, using the first as the reference."""
    return [
        {"method": name, "reference": names[0]} | summarize(field, fields[0])
        for name, field in zip(names[1:], fields[1:], strict=True)
    ]


def comparison_image(frame: np.ndarray, fields: Sequence[np.ndarray]) -> np.ndarray:
    """Render a frame next to its motion under each method, as in MoDist's Figure 2.

    Flow fields (2, H, W) use a common color scale, while single-channel fields (1, H, W) are scaled individually. With
    multiple flow fields, a second row shows their EPE against the first (white is ≥ 1 px).
    """
    flows = [field for field in fields if len(field) == 2]
    maximum = largest(np.stack(flows)) if flows else 0.0
    scales = [maximum if len(field) == 2 else _brightest(field) for field in fields]
    scaled_fields = zip(fields, scales, strict=True)
    top = [frame, *(field_to_rgb(field, scale, bool((field < 0).any())) for field, scale in scaled_fields)]
    if len(flows) < 2:
        return np.concatenate(top, axis=1)
    bottom = [np.zeros_like(frame)]
    for field in fields:
        error = np.clip(endpoint_error(field, flows[0]), 0, 1) if len(field) == 2 else np.zeros(field.shape[1:])
        bottom.append(np.repeat((error * 255).astype(np.uint8)[..., None], 3, 2))
    return np.concatenate([np.concatenate(top, axis=1), np.concatenate(bottom, axis=1)])


def _brightest(field: np.ndarray) -> float:
    """Return the 99th-percentile magnitude of a single-channel field."""
    return max(float(np.percentile(np.abs(field), 99)), 1e-6)

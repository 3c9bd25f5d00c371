"""Compute the flow of a video in memory, at full precision."""

import logging
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import torch

from flowdistill.frames.in_memory import Frames, local_video, probe_video, warn_if_flat
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.loading.sampling import DEFAULT_FPS
from pipeline_lib.motion.base import create_method
from pipeline_lib.motion.visualize import compute
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.file_frames import read_with_ffmpeg

logger = logging.getLogger(__name__)

# By default `read_video` stops at 1 GiB of float32 flow.
_MAX_PIXELS = 1 << 27
_USUAL_LAYOUTS = ("THW", "THWC", "TCHW", "BTHWC", "BTCHW", "BCTHW")


def read_video(
    path: Path, short_side: int, max_frames: int | None = None, normalize_contrast: bool = False
) -> tuple[np.ndarray, float]:
    """Decode the start of a video, with a warning if that is not all of it.

    Args:
        path: The video file.
        short_side: Larger frames are downscaled to this many pixels.
        max_frames: Frame limit. By default, as many as give 1 GiB of float32 flow.
        normalize_contrast: Apply the frame format's contrast normalization.

    Returns:
        uint8 (T, H, W, 3) RGB frames, and the frames per second.
    """
    probe = probe_video(path)
    assert probe.height and probe.width and probe.num_frames
    scale = min(1.0, short_side / min(probe.height, probe.width))
    max_frames = max_frames or max(2, int(_MAX_PIXELS / (probe.height * probe.width * scale**2)))
    if probe.num_frames > max_frames:
        logger.warning(f"{path}: reading only {max_frames} of {probe.num_frames} frames; --max-frames sets the limit.")

    frame_format = FrameFormat(short_side=short_side, jpeg_quality=100, normalize_contrast=normalize_contrast)
    with local_video(path) as file:
        video = read_with_ffmpeg(file, probe, frame_format, 1, {"max_frames": max_frames})
    warn_if_flat(path, video, frame_format)
    return np.stack(list(video)), video.fps or DEFAULT_FPS


def _infer_layout(shape: tuple[int, ...]) -> str:
    """Name the axes of a video or a batch. Raise ``UserError`` unless exactly one of the usual layouts fits."""
    layouts = []
    for layout in _USUAL_LAYOUTS:
        sizes = dict(zip(layout, shape, strict=False))
        if len(layout) == len(shape) and sizes.get("C", 1) in (1, 3) and min(sizes["H"], sizes["W"]) > 3:
            layouts.append(layout)
    if len(layouts) == 1:
        return layouts[0]
    if layouts:
        raise UserError(f"frames of shape {shape} are ambiguous. Pass layout={' or '.join(map(repr, layouts))}.")
    raise UserError(
        f"frames of shape {shape} have none of the layouts {', '.join(_USUAL_LAYOUTS)} with 1 or 3 channels. Name "
        "their axes, as in layout='BTHW'."
    )


def _to_rgb_batch(frames: torch.Tensor, layout: str) -> np.ndarray:
    """Convert uint8 frames, or floats in [0, 1], from the axes in ``layout`` to uint8 (B, T, H, W, 3)."""
    axes = set(layout)
    if not set("THW") <= axes <= set("BTHWC") or not len(axes) == len(layout) == frames.dim():
        raise UserError(f"layout {layout!r} must name each of the {frames.dim()} axes once: T, H, W and maybe B and C.")
    for axis in sorted(set("BC") - axes):
        frames = frames[None]
        layout = axis + layout
    frames = frames.permute([layout.index(axis) for axis in "BTHWC"])
    if frames.shape[-1] not in (1, 3) or frames.numel() == 0:
        raise UserError(f"expected frames with 1 or 3 channels, but (B, T, H, W, C) is {tuple(frames.shape)}.")

    if frames.is_floating_point():
        levels = (255 * frames.float()).round()
        if not 0 <= levels.min() <= levels.max() <= 255:
            raise UserError(
                f"float frames must be in [0, 1], but range from {frames.min():.3g} to {frames.max():.3g}. Undo their "
                "normalization, as in (frames + 1) / 2 or frames / 255."
            )
        frames = levels.to(torch.uint8)
    elif frames.dtype != torch.uint8:
        raise UserError(f"expected uint8 or floating-point frames, got {frames.dtype}.")
    return frames.cpu().expand(-1, -1, -1, -1, 3).contiguous().numpy()


def compute_flow(
    frames: Frames,
    method: str = "tvl1",
    *,
    frame_offset: int = 1,
    layout: str | None = None,
    device: str = "auto",
    **options: Any,
) -> torch.Tensor:
    """Compute dense optical flow between the frames of a video or a batch of clips, at their own resolution.

    Args:
        frames: An array or tensor of RGB or gray frames: uint8, or floats in [0, 1], which are rounded to 8 bits. A
            video is (T, H, W), (T, H, W, C) or (T, C, H, W), and a batch is (B, T, H, W, C), (B, T, C, H, W) or
            (B, C, T, H, W). C is 1 or 3.
        method: ``tvl1`` (Zach et al. 2007), ``farneback`` (Farnebäck 2003), ``dis`` (Kroeger et al. 2016) or ``raft``
            (Teed and Deng 2020).
        frame_offset: Flow runs from frame t to frame t + frame_offset. Negative values look back.
        layout: The order of the axes, such as ``BCTHW``. It is needed only for other layouts, such as ``BTHW`` or
            ``CTHW``, and for a batch whose shape is ambiguous.
        device: Where to compute: ``cpu``, ``cuda``, or ``auto`` for a GPU if there is one. Farnebäck and DIS run only
            on the CPU.
        **options: Parameters of the method (docs/flow.md).

    Returns:
        A float32 tensor on the device of ``frames``, of shape (T - abs(frame_offset), 2, H, W), or with a leading B for
        a batch. It holds the displacement to the right (u) and down (v) in pixels, neither clipped nor quantized. It
        has no gradient.

    Raises:
        UserError: If the frames have the wrong dtype, range or shape, there are too few, or an argument is invalid.

    Examples:
        >>> import torch
        >>> from flowdistill import compute_flow
        >>> frames = torch.randint(0, 256, (5, 48, 64, 3), dtype=torch.uint8)
        >>> compute_flow(frames, "farneback").shape
        torch.Size([4, 2, 48, 64])
        >>> clips = torch.rand(8, 3, 5, 48, 64)
        >>> compute_flow(clips, "farneback").shape
        torch.Size([8, 4, 2, 48, 64])
    """
    motion = parsed(Motion, {"method": method, "frame_offset": frame_offset, "parameters": options}, "compute_flow")
    if device == "cuda" and not motion.uses_gpu:
        raise UserError(f"{method} runs only on the CPU; use device='cpu' or 'auto'.")
    if isinstance(frames, np.ndarray):
        # Tensors cannot be read-only or have negative strides, such as those of `frames[..., ::-1]`.
        frames = torch.from_numpy(frames.copy())
    if not isinstance(frames, torch.Tensor):
        raise UserError(f"expected a NumPy array or a tensor, got {type(frames).__name__}.")
    layout = layout or _infer_layout(tuple(frames.shape))
    clips = _to_rgb_batch(frames.detach(), layout)

    # Triton launches its kernels on the current GPU.
    with torch.cuda.device(frames.device) if frames.is_cuda else nullcontext():
        estimator = create_method(motion, choose_device(device), torch.get_num_threads())
        flow = torch.from_numpy(np.stack([compute(estimator, clip, frame_offset) for clip in clips]))
    return (flow if "B" in layout else flow[0]).to(frames.device)

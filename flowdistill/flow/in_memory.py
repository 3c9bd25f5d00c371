"""Compute the flow of a video in memory: as the motion stage would store it, or at full precision."""

import logging
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from flowdistill.frames.in_memory import (
    Frames,
    JpegVideo,
    decode_file,
    probe_video,
    to_uint8,
)
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.index import FLOW_STORED, ClipIndex
from pipeline_lib.loading.sampling import DEFAULT_FPS
from pipeline_lib.motion.base import FramePairs, MotionMethod, create_method
from pipeline_lib.motion.extract import decode_frame, motion_images, thumbnail
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.motion.visualize import compute
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

# By default `read_video` stops at 1 GiB of float32 flow.
_MAX_PIXELS = 1 << 27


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
    video = decode_file(path, frame_format, 1, probe, max_frames)
    return np.stack(list(video)), video.fps or DEFAULT_FPS


class JpegFlow:
    """The quantized flow of a video, computed on demand, which ``ClipReader`` reads like a motion shard."""

    def __init__(self, video: JpegVideo, motion: Motion, method: MotionMethod) -> None:
        if video.num_frames <= abs(motion.frame_offset):
            raise UserError(
                f"flow needs at least {abs(motion.frame_offset) + 1} frames, but the video has {video.num_frames} at "
                f"{video.fps:.4g} fps."
            )
        self.video = video
        self.motion = motion
        self.method = method
        thumbnails = map(thumbnail, video.read_frames(range(video.num_frames)))
        speed = video.fps / video.format_fps if video.format_fps else 1.0
        self._pairs = FramePairs.of(thumbnails, motion.frame_offset, speed)
        self._jpegs: dict[int, bytes] = {}

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the flow JPEGs at the given frame indices. A frame without a partner repeats its nearest neighbor."""
        pairs = self._pairs.rows[list(positions)].tolist()
        missing = np.array(sorted(set(pairs) - self._jpegs.keys()), dtype=np.int64)
        batch_size = self.method.pairs_per_call(self.video.height, self.video.width)
        for run in np.split(missing, np.flatnonzero(np.diff(missing) > 1) + 1):
            for start in range(0, len(run), batch_size):
                self._compute(run[start : start + batch_size].tolist())
        return [memoryview(self._jpegs[pair]) for pair in pairs]

    def _compute(self, pairs: list[int]) -> None:
        positions = self._pairs.frames[pairs[0] : pairs[-1] + abs(self.motion.frame_offset) + 1].tolist()
        frames = np.stack([decode_frame(self.video.jpeg(position), self.method.color) for position in positions])
        try:
            (images,) = motion_images([self.method], frames, self.motion.frame_offset, self._pairs.scales[pairs])
        except ValueError as error:
            raise UserError(f"cannot compute flow: {error}.") from error
        for pair, image in zip(pairs, images, strict=True):
            self._jpegs[pair] = encode_image(image, self.motion.jpeg_quality)


def memory_index(video: JpegVideo, flow: JpegFlow | None = None) -> ClipIndex:
    """Build a one-video index that reads from memory instead of from shards."""
    rgb_key = Path("frames")
    flow_key = Path("flow")
    zero = np.zeros(1, np.int64)
    stored = flow and flow.method.quantization

    return ClipIndex(
        classes=(),
        ids=Column(["video"]),
        labels=Column([[]]),
        shards=zero,
        frames_first=zero,
        motion_first=zero,
        video_frames=np.array([video.num_frames]),
        heights=np.array([video.height]),
        widths=np.array([video.width]),
        fps=np.array([video.fps]),
        frames_paths=(rgb_key,),
        frame_format={"fps": video.format_fps},
        motion_paths=(flow_key,),
        motion_bound=stored.bound if stored else 0.0,
        motion_stored=(len(stored.channels), stored.zero, stored.scale) if stored else FLOW_STORED,
        digest="",
        in_memory={rgb_key: video, flow_key: flow} if flow else {rgb_key: video},
    )


def compute_flow(
    frames: Frames, method: str = "tvl1", *, frame_offset: int = 1, device: str = "auto", **options: Any
) -> torch.Tensor:
    """Compute dense optical flow between frames, at their own resolution.

    Args:
        frames: uint8 RGB array or tensor of shape (T, H, W, 3) or (T, 3, H, W).
        method: ``tvl1`` (Zach et al. 2007), ``farneback`` (Farnebäck 2003), ``dis`` (Kroeger et al. 2016) or ``raft``
            (Teed and Deng 2020).
        frame_offset: Flow runs from frame t to frame t + frame_offset. Negative values look back.
        device: ``auto``, ``cpu`` or ``cuda``. Farnebäck and DIS run only on the CPU.
        **options: Parameters of the method (docs/flow.md).

    Returns:
        float32 CPU tensor of shape (T - abs(frame_offset), 2, H, W): displacement to the right (u) and down (v) in
        pixels, neither clipped nor quantized.

    Raises:
        UserError: If the frames have the wrong dtype or shape, there are too few, or an argument is invalid.

    Examples:
        >>> import torch
        >>> from flowdistill import compute_flow
        >>> frames = torch.randint(0, 256, (5, 48, 64, 3), dtype=torch.uint8)
        >>> compute_flow(frames, "farneback").shape
        torch.Size([4, 2, 48, 64])
    """
    motion = parsed(Motion, {"method": method, "frame_offset": frame_offset, "parameters": options}, "compute_flow")
    if device == "cuda" and not motion.uses_gpu:
        raise UserError(f"{method} runs only on the CPU; use device='cpu' or 'auto'.")
    estimator = create_method(motion, choose_device(device), torch.get_num_threads())
    return torch.from_numpy(compute(estimator, to_uint8(frames), frame_offset))

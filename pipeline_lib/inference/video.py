"""Hold one video in memory exactly as the frames and motion stages would store it.

Frames go through the same scaling and JPEG compression as the training data, so a prediction has the same scores as
the evaluation stage. Array frames are encoded, and flow is computed, only where a clip needs them.
"""

import logging
import math
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import cache
from pathlib import Path
from typing import Any, TypeAlias

import av
import numpy as np
import simplejpeg
import torch

from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.data.loading.columns import Labels, Texts
from pipeline_lib.data.loading.index import FLOW_STORED, ClipIndex
from pipeline_lib.data.manifest.content import is_utf8, printable
from pipeline_lib.data.manifest.probe import probe_file
from pipeline_lib.data.manifest.probe_pool import guarded_probe
from pipeline_lib.data.video.decode import DecodingError, expand_range, scale_options, yuv_planes
from pipeline_lib.data.video.extract_frames import extract_video
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.extract import decode_frame, motion_images
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.motion.visualize import compute
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

Frames: TypeAlias = np.ndarray | torch.Tensor
Video: TypeAlias = str | os.PathLike[str] | Frames


@dataclass(frozen=True)
class JpegVideo:
    """JPEG frames of ``height`` × ``width`` pixels, which ``ClipReader`` reads like a shard."""

    jpeg: Callable[[int], bytes]
    num_frames: int
    height: int
    width: int
    fps: float

    @classmethod
    def from_jpegs(cls, jpegs: Sequence[bytes], fps: float) -> "JpegVideo":
        """Wrap frames that are already encoded."""
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpegs[0])
        return cls(jpegs.__getitem__, len(jpegs), height, width, fps)

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the JPEGs at the given frame indices."""
        return [memoryview(self.jpeg(position)) for position in positions]

    def rgb(self, position: int) -> np.ndarray:
        """Decode one frame to uint8 (H, W, 3)."""
        return decode_frame(self.jpeg(position), color=True)


def to_uint8(frames: Any, ndim: int = 4) -> np.ndarray:
    """Convert a uint8 RGB video (``ndim=4``) or frame (``ndim=3``) to a channels-last array."""
    if not isinstance(frames, np.ndarray | torch.Tensor):
        raise UserError(f"expected a NumPy array or a tensor, got {type(frames).__name__}.")
    shape = tuple(frames.shape)
    is_uint8 = frames.dtype == (torch.uint8 if isinstance(frames, torch.Tensor) else np.uint8)
    if not is_uint8 or len(shape) != ndim or 0 in shape or 3 not in (shape[-1], shape[-3]):
        time = "T, " * (ndim - 3)
        raise UserError(f"expected uint8 RGB of shape ({time}H, W, 3) or ({time}3, H, W), got {frames.dtype} {shape}.")
    array = frames.cpu().numpy() if isinstance(frames, torch.Tensor) else frames
    return array if shape[-1] == 3 else np.moveaxis(array, -3, -1)


class FrameEncoder:
    """Scales and JPEG-encodes RGB frames of one size with the ffmpeg filters that the frames stage uses."""

    def __init__(self, height: int, width: int, frame_format: FrameFormat) -> None:
        self._quality = frame_format.jpeg_quality
        self._graph = graph = av.filter.Graph()
        graph.threads = 1
        graph.link_nodes(
            graph.add_buffer(width=width, height=height, format="rgb24", time_base=Fraction(1)),  # type: ignore[arg-type]
            graph.add("scale", **scale_options(frame_format.short_side, frame_format.square)),
            graph.add("format", "yuv420p"),
            graph.add("buffersink"),
        ).configure()

    def __call__(self, frame: np.ndarray) -> bytes:
        """Encode one uint8 (H, W, 3) frame."""
        self._graph.vpush(av.VideoFrame.from_numpy_buffer(np.ascontiguousarray(frame), format="rgb24"))
        scaled = self._graph.vpull()
        limited = [np.frombuffer(p, np.uint8).reshape(-1, p.line_size)[: p.height, : p.width] for p in scaled.planes]  # type: ignore[call-overload]
        planes = yuv_planes(np.empty(sum(plane.size for plane in limited), np.uint8), scaled.height, scaled.width)
        expand_range(limited, planes)
        jpeg: bytes = simplejpeg.encode_jpeg_yuv_planes(*planes, self._quality)
        return jpeg


def num_repeats(position: int, fps: float, frame_format: FrameFormat) -> int:
    """Return how often ffmpeg's ``fps`` filter emits the frame at ``position``; 0 if it drops the frame."""
    ratio = (frame_format.fps or fps) / fps
    return math.floor((position + 1) * ratio + 0.5) - math.floor(position * ratio + 0.5)


def encode_frames(frames: Frames, fps: float, frame_format: FrameFormat) -> JpegVideo:
    """Resample an array of frames to the frame format. Each frame is encoded when it is first read."""
    array = to_uint8(frames)
    encoder = FrameEncoder(array.shape[1], array.shape[2], frame_format)
    encode = cache(lambda source: encoder(array[source]))
    sources = [source for source in range(len(array)) for _ in range(num_repeats(source, fps, frame_format))] or [0]
    height, width, _, _ = simplejpeg.decode_jpeg_header(encode(sources[0]))
    return JpegVideo(lambda position: encode(sources[position]), len(sources), height, width, frame_format.fps or fps)


def decode_file(path: Path, frame_format: FrameFormat, num_threads: int) -> JpegVideo:
    """Decode a video file with ffmpeg. For a corrupt file, log a warning and keep the frames that decode."""
    if not path.exists() or path.is_dir():
        raise UserError(f"{path}: there is no such file.")
    if not is_utf8(str(path)):
        raise UserError(f"{printable(str(path))}: the file name is not valid UTF-8; rename it.")
    resolved = str(path.resolve())
    probe = guarded_probe(probe_file, resolved, decode=True)
    if not probe.usable:
        raise UserError(f"{path}: {probe.problem}.")
    if probe.problem:
        logger.warning("%s: %s. Using the frames that decode.", path, probe.problem)
    spec = FramesSpec(dataset="", frame_format="", frames=frame_format, on_decode_error="keep")
    try:
        video = extract_video(probe.to_json() | {"path": resolved, "sampled_digest": ""}, spec, num_threads)
    except DecodingError as error:
        raise UserError(f"{path}: {error}.") from None
    return JpegVideo.from_jpegs(video.frames, video.fps)


class JpegFlow:
    """The quantized flow of a video, computed on demand, which ``ClipReader`` reads like a motion shard."""

    def __init__(self, video: JpegVideo, motion: Motion, method: MotionMethod) -> None:
        if video.num_frames <= abs(motion.frame_offset):
            raise UserError(
                f"flow needs at least {abs(motion.frame_offset) + 1} frames, but the video has {video.num_frames}."
            )
        self.video, self.motion, self.method = video, motion, method
        self._jpegs: dict[int, bytes] = {}

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the flow JPEGs at the given frame indices. A frame without a partner repeats its nearest neighbor."""
        video, frame_offset = self.video, self.motion.frame_offset
        # Pair i consists of the frames i and i + abs(frame_offset).
        pairs = np.clip(
            np.array(positions) + min(frame_offset, 0), 0, video.num_frames - abs(frame_offset) - 1
        ).tolist()
        missing = np.array(sorted(set(pairs) - self._jpegs.keys()), dtype=np.int64)
        batch_size = self.method.pairs_per_call(video.height, video.width)
        for run in np.split(missing, np.flatnonzero(np.diff(missing) > 1) + 1):
            for start in range(0, len(run), batch_size):
                self._compute(run[start : start + batch_size].tolist())
        return [memoryview(self._jpegs[pair]) for pair in pairs]

    def _compute(self, pairs: list[int]) -> None:
        positions = range(pairs[0], pairs[-1] + abs(self.motion.frame_offset) + 1)
        frames = np.stack([decode_frame(self.video.jpeg(position), self.method.color) for position in positions])
        try:
            (images,) = motion_images([self.method], frames, self.motion.frame_offset)
        except ValueError as error:
            raise UserError(f"cannot compute flow: {error}.") from error
        for pair, image in zip(pairs, images, strict=True):
            self._jpegs[pair] = encode_image(image, self.motion.jpeg_quality)


def memory_index(video: JpegVideo, flow: JpegFlow | None = None) -> ClipIndex:
    """Build a one-video index that reads from memory instead of from shards."""
    rgb_key, flow_key, zero = Path("frames"), Path("flow"), np.zeros(1, np.int64)
    stored = flow and flow.method.quantization
    return ClipIndex(
        classes=(),
        ids=Texts.of(["video"]),
        labels=Labels.of([()]),
        shards=zero,
        frames_first=zero,
        motion_first=zero if flow else None,
        video_frames=np.array([video.num_frames]),
        heights=np.array([video.height]),
        widths=np.array([video.width]),
        fps=np.array([video.fps]),
        frames_paths=(rgb_key,),
        motion_paths=(flow_key,) if flow else (),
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

    Example:
        >>> import torch
        >>> from pipeline_lib import compute_flow
        >>> frames = torch.randint(0, 256, (5, 48, 64, 3), dtype=torch.uint8)
        >>> compute_flow(frames, "farneback").shape
        torch.Size([4, 2, 48, 64])
    """
    motion = parsed(Motion, {"method": method, "frame_offset": frame_offset, "parameters": options}, "compute_flow")
    if device == "cuda" and not motion.uses_gpu:
        raise UserError(f"{method} runs only on the CPU; use device='cpu' or 'auto'.")
    estimator = create_method(motion, choose_device(device), torch.get_num_threads())
    return torch.from_numpy(compute(estimator, to_uint8(frames), frame_offset))

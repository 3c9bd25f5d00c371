"""Hold one video, or a window of a live stream, in memory exactly as the frames and motion stages would store it.

Frames go through the same scaling and JPEG compression as the training data, so a prediction has the same scores as
the evaluation stage. Array frames are encoded, and flow is computed, only where a clip needs them.
"""

import logging
import math
import os
import subprocess
import tempfile
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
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
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.data.loading.columns import Labels, Texts
from pipeline_lib.data.loading.index import FLOW_STORED, ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS
from pipeline_lib.data.manifest.content import is_utf8, printable
from pipeline_lib.data.manifest.probe import Probe
from pipeline_lib.data.manifest.probe_pool import probe_safely
from pipeline_lib.data.video.decode import (
    NEAREST,
    DecodingError,
    DecodingOptions,
    decode_video,
    expand_range,
    image_filters,
    yuv_planes,
)
from pipeline_lib.data.video.extract_frames import crop_to_motion, extract_video
from pipeline_lib.motion.base import FramePairs, MotionMethod, create_method
from pipeline_lib.motion.extract import decode_frame, motion_images, thumbnail
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.motion.visualize import compute
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

Frames: TypeAlias = np.ndarray | torch.Tensor
Video: TypeAlias = str | os.PathLike[str] | Frames

# By default `read_video` stops at 1 GiB of float32 flow.
_MAX_PIXELS = 1 << 27


@dataclass(frozen=True)
class JpegVideo:
    """JPEG frames of ``height`` × ``width`` pixels, which ``ClipReader`` reads like a shard.

    ``fps`` is their rate, and ``format_fps`` that of their frame format. ``source`` describes the file they are from.
    """

    jpeg: Callable[[int], bytes]
    num_frames: int
    height: int
    width: int
    fps: float
    format_fps: float | None = None
    source: Probe | None = None

    @classmethod
    def from_jpegs(
        cls, jpegs: Sequence[bytes], fps: float, format_fps: float | None = None, source: Probe | None = None
    ) -> "JpegVideo":
        """Wrap frames that are already encoded."""
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpegs[0])
        return cls(jpegs.__getitem__, len(jpegs), height, width, fps, format_fps, source)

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
            *(graph.add(name, **options) for name, options in image_filters(DecodingOptions.of({}, frame_format))),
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


def stored_fps(fps: float, frame_format: FrameFormat) -> float:
    """Return the rate of evenly spaced frames after resampling, which never adds frames."""
    return min(fps, frame_format.fps or fps)


def is_kept(position: int, fps: float, frame_format: FrameFormat) -> bool:
    """Return whether resampling keeps the frame at ``position``, as ``decoding_command`` decides it."""
    ratio = stored_fps(fps, frame_format) / fps
    return math.ceil((position + 1 - NEAREST) * ratio) > math.ceil((position - NEAREST) * ratio)


def check_fps(video: object, fps: float | None) -> None:
    """Raise ``UserError`` unless ``fps`` is None, or is a valid frame rate of something other than a file."""
    if fps is not None and isinstance(video, str | os.PathLike):
        raise UserError(f"fps applies only to arrays and tensors; {video} has its own frame rate.")
    if fps is not None and not 0 < fps < np.inf:
        raise UserError(f"fps must be positive, got {fps}.")


def encode_frames(frames: Frames, fps: float, frame_format: FrameFormat) -> JpegVideo:
    """Resample an array of frames to the frame format. Each frame is encoded when it is first read."""
    array = to_uint8(frames)
    encoder = FrameEncoder(array.shape[1], array.shape[2], frame_format)
    sources = [source for source in range(len(array)) if is_kept(source, fps, frame_format)]
    encode = cache(lambda position: encoder(array[sources[position]]))
    if frame_format.motion_crop or frame_format.normalize_contrast:
        # The crop depends on all frames, and the contrast of a frame on those before it.
        jpegs = [encode(position) for position in range(len(sources))]
        if frame_format.motion_crop:
            jpegs = crop_to_motion(jpegs, frame_format.motion_crop, frame_format.jpeg_quality)
        return JpegVideo.from_jpegs(jpegs, stored_fps(fps, frame_format), frame_format.fps)
    height, width, _, _ = simplejpeg.decode_jpeg_header(encode(0))
    return JpegVideo(encode, len(sources), height, width, stored_fps(fps, frame_format), frame_format.fps)


def probe_video(path: Path, decode: bool = True) -> Probe:
    """Check a video file as the manifest does. For a corrupt file of which some frames decode, log a warning."""
    if not path.exists() or path.is_dir():
        raise UserError(f"{path}: there is no such file.")
    if not is_utf8(str(path)):
        raise UserError(f"{printable(str(path))}: the file name is not valid UTF-8; rename it.")
    probe = probe_safely(str(path.resolve()), decode)
    if not probe.usable or probe.problem.startswith("clock gap"):
        raise UserError(f"{path}: {probe.problem}.")
    if probe.problem:
        logger.warning("%s: %s. Using the frames that decode.", path, probe.problem)
    return probe


def decode_file(
    path: Path, frame_format: FrameFormat, num_threads: int, probe: Probe | None = None, max_frames: int | None = None
) -> JpegVideo:
    """Decode a video file as the frames stage does. ``probe`` is the result of :func:`probe_video`, if it is known."""
    probe = probe or probe_video(path)
    if probe.is_flat and not frame_format.normalize_contrast:
        logger.warning(
            f"{path}: the frames are nearly flat ({probe.contrast:.0f} of 255 gray levels), so results are unreliable. "
            "Train with `normalize_contrast: true` in the frame format, or visualize with --normalize-contrast."
        )
    spec = FramesSpec(dataset="", frame_format="", frames=frame_format, on_decode_error="keep")
    entry = probe.to_json() | {"path": str(path.resolve()), "sampled_digest": "", "max_frames": max_frames}
    try:
        video = extract_video(entry, spec, num_threads)
    except DecodingError as error:
        raise UserError(f"{path}: {error}.") from None
    return JpegVideo.from_jpegs(video.frames, video.fps, frame_format.fps, probe)


def read_video(
    path: Path, short_side: int, max_frames: int | None = None, normalize_contrast: bool = False
) -> tuple[np.ndarray, float]:
    """Return a video's uint8 (T, H, W, 3) RGB frames and its fps. Warn if it has more than ``max_frames``."""
    probe = probe_video(path)
    assert probe.height and probe.width and probe.num_frames
    scale = min(1.0, short_side / min(probe.height, probe.width))
    max_frames = max_frames or max(2, int(_MAX_PIXELS / (probe.height * probe.width * scale**2)))
    if probe.num_frames > max_frames:
        logger.warning(f"{path}: reading only {max_frames} of {probe.num_frames} frames; --max-frames sets the limit.")
    frame_format = FrameFormat(short_side=short_side, jpeg_quality=100, normalize_contrast=normalize_contrast)
    video = decode_file(path, frame_format, 1, probe, max_frames)
    return np.stack([video.rgb(position) for position in range(video.num_frames)]), video.fps or DEFAULT_FPS


class JpegFlow:
    """The quantized flow of a video, computed on demand, which ``ClipReader`` reads like a motion shard."""

    def __init__(self, video: JpegVideo, motion: Motion, method: MotionMethod) -> None:
        if video.num_frames <= abs(motion.frame_offset):
            raise UserError(
                f"flow needs at least {abs(motion.frame_offset) + 1} frames, but the video has {video.num_frames} at "
                f"{video.fps:.4g} fps."
            )
        self.video, self.motion, self.method = video, motion, method
        thumbnails = (thumbnail(video.jpeg(position)) for position in range(video.num_frames))
        speed = video.fps / video.format_fps if video.format_fps else 1.0
        self._pairs = FramePairs.of(thumbnails, motion.frame_offset, speed)
        self._jpegs: dict[int, bytes] = {}

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the flow JPEGs at the given frame indices. A frame without a partner repeats its nearest neighbor."""
        video, pairs = self.video, self._pairs.rows[list(positions)].tolist()
        missing = np.array(sorted(set(pairs) - self._jpegs.keys()), dtype=np.int64)
        batch_size = self.method.pairs_per_call(video.height, video.width)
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
        frame_format={"fps": video.format_fps},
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

    Examples:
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


# A camera may pause for a long time and never ends. poll() accepts at most 2³¹ ms.
_STALL_SECONDS, _TOTAL_SECONDS = 86_400.0, 1e9
# A pipe is probed when this much has arrived, and again at each doubling until the header and a few frames are there.
_FIRST_BYTES, _MAX_HEAD_BYTES = 1 << 15, 1 << 28

StreamFrame: TypeAlias = tuple[int, bytes]
"""The index of a frame in its source, and its JPEG."""


def encode_stream(frames: Iterable[Frames], fps: float, frame_format: FrameFormat) -> Iterator[StreamFrame]:
    """Resample, scale and encode uint8 RGB frames as they arrive."""
    for position, item in enumerate(frames):
        frame = to_uint8(item, ndim=3)
        if position == 0:
            shape, encode = frame.shape, FrameEncoder(frame.shape[0], frame.shape[1], frame_format)
        if frame.shape != shape:
            raise UserError(f"frame {position} has shape {frame.shape}, but the stream started with {shape}.")
        if is_kept(position, fps, frame_format):
            yield position, encode(frame)


@contextmanager
def _probed_stdin() -> Iterator[tuple[Path, Probe]]:
    """Probe standard input, and yield a path from which all of it can be read."""
    descriptors = Path(f"/proc/{os.getpid()}/fd")
    if (descriptors / "0").is_file():
        yield descriptors / "0", probe_video(descriptors / "0")
        return
    with tempfile.NamedTemporaryFile(buffering=0) as head:
        size, probe = _FIRST_BYTES, Probe()
        while size <= _MAX_HEAD_BYTES and not (probe.usable and not probe.problem):
            while head.tell() < size and (data := os.read(0, size - head.tell())):
                head.write(data)
            probe, has_ended = probe_safely(head.name, decode=False), head.tell() < size
            size = _MAX_HEAD_BYTES + 1 if has_ended or probe.problem.startswith("not a video") else 2 * size
        if not probe.usable:
            raise DecodingError(probe.problem)
        with subprocess.Popen(["cat", head.name, "-"], stdout=subprocess.PIPE) as pipe:
            assert pipe.stdout is not None
            try:
                yield descriptors / str(pipe.stdout.fileno()), probe
            finally:
                pipe.kill()


@contextmanager
def read_stdin(config: InferenceConfig) -> Iterator[tuple[Iterator[StreamFrame], float, FrameFormat]]:
    """Decode a video from standard input for a model, and yield its frames, their rate and their frame format.

    A pipe needs a container that can be read without seeking: Matroska, NUT, MPEG-TS, YUV4MPEG, FLV, fragmented MP4.
    """
    try:
        with _probed_stdin() as (path, probe):
            frame_format = config.frame_format_for(probe.fps)
            limits = {"stall_seconds": _STALL_SECONDS, "total_seconds": _TOTAL_SECONDS}
            # A pipe cannot be checked in advance, so ffmpeg reports its corrupt frames.
            options = DecodingOptions.of(probe.to_json(), frame_format, keep_corrupt=True, show_errors=True, **limits)
            if path.is_fifo():
                # Only the first frames were timed, so all are selected by their timestamps.
                options = replace(options, fps=options.output_fps, min_fps=probe.fps)
            with decode_video(path, options) as raw:
                jpegs = (simplejpeg.encode_jpeg_yuv_planes(*planes, frame_format.jpeg_quality) for planes in raw)
                yield enumerate(jpegs), options.output_fps or DEFAULT_FPS, frame_format
    except DecodingError as error:
        raise UserError(
            f"standard input: {error}. Use a container that can be read without seeking, for example: "
            "ffmpeg -i VIDEO -c copy -f nut - | flowdistill predict - …"
        ) from None


def sliding_windows(frames: Iterable[StreamFrame], window: int, every: int) -> Iterator[tuple[int, list[bytes]]]:
    """Yield the source index of the newest frame and the last ``window`` JPEGs, every ``every`` source frames.

    A stream that ends before the window is full yields what it has, once.
    """
    jpegs: deque[bytes] = deque(maxlen=window)
    previous = None
    for position, jpeg in frames:
        jpegs.append(jpeg)
        if len(jpegs) == window and (previous is None or position - previous >= every):
            previous = position
            yield position, list(jpegs)
    if previous is None and jpegs:
        yield position, list(jpegs)

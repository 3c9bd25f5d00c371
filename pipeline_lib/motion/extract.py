"""Compute a motion shard from a frame shard, with the same ids, order and rows.

Motions that share a flow, such as flow and its edges, can be computed in one pass. The job for one of them leaves
complete journals for the others, whose jobs then only write the final file.

Threads decode frames and encode JPEGs while the device computes. A row whose second frame is outside the video repeats
the nearest valid row. The provenance parameter ``boundary`` says which rows do. Repeated frames share a row too
(``FramePairs``).
"""

import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from itertools import chain, repeat
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import simplejpeg
import torch

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions, torch_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.data import Motion
from pipeline_lib.config.job_specs import MotionSpec
from pipeline_lib.config.stage_modules import motion_modules
from pipeline_lib.motion.base import FramePairs, MotionMethod, create_method, shard_parameters, with_flow_of
from pipeline_lib.motion.quantize import encode_image, stack_channels
from pipeline_lib.motion.self_test import check_against_cpu
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError, gpu_is_full, gpu_may_be_full
from pipeline_lib.video.shards import Shard, ShardPart, ShardVideo
from pipeline_lib.video.timing import THUMBNAIL_SIDE

logger = logging.getLogger(__name__)

# Decoded chunks that wait for the device, and videos whose JPEGs may still be encoding.
_CHUNKS_AHEAD = 3
_VIDEOS_BEHIND = 4
# Seconds to wait for device memory that another process holds, before the job fails.
_WAITS = (15, 30, 60, 120)


class _Target(NamedTuple):
    """A motion that this job computes. ``done`` holds the ids of the videos that are finished or that it skips."""

    kind: Motion
    method: MotionMethod
    output: Path
    part: ShardPart
    done: set[str]


@dataclass
class _Video:
    """A video in progress, with one list of JPEGs per target, or the reason to reject it."""

    stored: ShardVideo
    jpegs: list[list[Future[bytes]]]
    pair_of_frame: Iterable[int] = ()
    error: str | None = None


class _Chunk(NamedTuple):
    """Consecutive decoded frames of one video, the offset within each pair, and the factor for its motion."""

    video: _Video
    frames: np.ndarray
    offset: int
    scales: np.ndarray
    is_last: bool


def decode_frame(jpeg: bytes | memoryview, color: bool) -> np.ndarray:
    """Decode a stored frame to uint8 (H, W, 3) RGB or (H, W) luma."""
    image: np.ndarray = simplejpeg.decode_jpeg(jpeg, "RGB" if color else "GRAY")
    return image if color else image[..., 0]


def thumbnail(jpeg: bytes | memoryview) -> np.ndarray:
    """Decode a stored frame to a small uint8 (H, W) image, for ``FramePairs``."""
    gray: np.ndarray = simplejpeg.decode_jpeg(jpeg, "GRAY", min_height=THUMBNAIL_SIDE, min_width=THUMBNAIL_SIDE)
    return gray[..., 0]


def _chunks(shard: Shard, positions: list[int], targets: Sequence[_Target], pool: Executor) -> Iterator[_Chunk]:
    """Decode the videos at ``positions`` of a shard, in chunks that overlap by the frame offset."""
    method = targets[0].method
    frame_offset = targets[0].kind.frame_offset
    reach = abs(frame_offset)
    format_fps = shard.frame_format.get("fps")

    for position in positions:
        stored = shard.videos[position]
        video = _Video(stored, [[] for _ in targets])
        if stored.num_frames <= reach:
            video.error = f"{stored.num_frames} frames; a frame offset of {frame_offset} needs {reach + 1}"
            yield _Chunk(video, np.empty(0), frame_offset, np.empty(0), is_last=True)
            continue

        size = method.pairs_per_call(stored.height, stored.width)
        jpegs = shard.read(position, 0, stored.num_frames)
        speed = stored.fps / format_fps if format_fps else 1.0
        pairs = FramePairs.of(pool.map(thumbnail, jpegs), frame_offset, speed)
        video.pair_of_frame = pairs.rows

        for start in range(0, len(pairs.scales), size):
            stop = start + size
            chunk_jpegs = [jpegs[frame] for frame in pairs.frames[start : stop + abs(pairs.offset)]]
            frames = np.stack(list(pool.map(decode_frame, chunk_jpegs, repeat(method.color))))
            yield _Chunk(video, frames, pairs.offset, pairs.scales[start:stop], is_last=stop >= len(pairs.scales))


Conversion = Callable[[MotionMethod, torch.Tensor], torch.Tensor]
"""Converts a method's float32 (N, C, H, W) motion to what is stored, before it is copied from the device."""


def _stacked_images(method: MotionMethod, motion: torch.Tensor) -> torch.Tensor:
    return stack_channels(method.quantization.quantize(motion))


def _converted_motion(
    methods: Sequence[MotionMethod], frames: np.ndarray, frame_offset: int, scales: np.ndarray, convert: Conversion
) -> list[np.ndarray]:
    flow = methods[0].source.motion(frames, frame_offset)
    if (scales != 1).any():
        flow = flow * torch.from_numpy(scales).to(flow)[:, None, None, None]
    return [convert(method, method.from_source(flow)).cpu().numpy() for method in methods]


def motion_images(
    methods: Sequence[MotionMethod],
    frames: np.ndarray,
    frame_offset: int,
    scales: np.ndarray | None = None,
    convert: Conversion = _stacked_images,
) -> list[np.ndarray]:
    """Compute quantized motion as grayscale images, halving the batch if the device runs out of memory.

    Args:
        methods: Motion methods that share one flow.
        frames: uint8 (N, H, W) or (N, H, W, 3).
        frame_offset: Motion is computed from frame t to t + frame_offset.
        scales: (N − abs(frame_offset),) factor for the motion of each pair (see ``FramePairs``).
        convert: Replaces the quantization of shards.

    Returns:
        One array per method, by default uint8 (N − abs(frame_offset), C · padded(H), W).

    Raises:
        ValueError: If the frames are unusable or the motion is not finite.
        RuntimeError: If the device fails or cannot fit a single pair (``gpu_is_full``).
    """
    num_pairs = len(frames) - abs(frame_offset)
    scales = np.ones(num_pairs) if scales is None else scales
    try:
        return _converted_motion(methods, frames, frame_offset, scales, convert)
    except RuntimeError as error:
        if num_pairs == 1 or not gpu_may_be_full(error):
            raise
    # This is outside the handler, because the exception's frames keep the failed call's tensors alive.
    torch.cuda.empty_cache()
    half = num_pairs // 2
    logger.info(f"out of device memory with {num_pairs} pairs: retrying with {half}")
    first_half = motion_images(methods, frames[: half + abs(frame_offset)], frame_offset, scales[:half], convert)
    second_half = motion_images(methods, frames[half:], frame_offset, scales[half:], convert)
    return [np.concatenate(halves) for halves in zip(first_half, second_half, strict=True)]


def motion_images_with_retry(
    kind: Motion,
    methods: Sequence[MotionMethod],
    frames: np.ndarray,
    scales: np.ndarray | None = None,
    convert: Conversion = _stacked_images,
) -> list[np.ndarray]:
    """Call ``motion_images``, waiting for GPU memory that another process may hold. That rejects no video.

    Args:
        kind: Gives the frame offset, and the method's name for the error message.
        methods: Motion methods that share one flow.
        frames: uint8 (N, H, W) or (N, H, W, 3).
        scales: As in ``motion_images``.
        convert: As in ``motion_images``.
    """
    for seconds in (*_WAITS, None):
        try:
            return motion_images(methods, frames, kind.frame_offset, scales, convert)
        except RuntimeError as error:
            if not gpu_is_full(error):
                raise
            reason = str(error).split("\n")[0]
        torch.cuda.empty_cache()
        if seconds is not None:
            logger.info(f"out of device memory with one pair: waiting {seconds} s")
            time.sleep(seconds)
    height, width = frames.shape[1:3]
    raise UserError(
        f"{kind.method}: out of device memory for one pair of {width}×{height} px ({reason}). Another process may be "
        "using the GPU (see nvidia-smi). Finished videos are kept, and the same command resumes."
    )


def _store(targets: Sequence[_Target], video: _Video) -> None:
    """Store a video, with one row per frame, or reject it."""
    stored = video.stored
    for target, jpegs in zip(targets, video.jpegs, strict=True):
        if stored.id in target.done:
            continue
        if video.error is not None:
            target.part.reject(stored.id, video.error)
        else:
            rows = [jpegs[pair].result() for pair in video.pair_of_frame]
            target.part.append(stored.id, rows, stored.height, stored.width, stored.fps)


def _log_estimate(spec: MotionSpec, pairs_per_second: float, pairs_left: int) -> None:
    """Log the expected duration on a CPU, if it is long."""
    minutes = pairs_left / pairs_per_second / 60
    if minutes > 10:
        logger.info(
            f"{spec.motion_kind.method} on the CPU: {pairs_per_second:.2f} pairs/s, about {minutes:.0f} min "
            f"for the {pairs_left} pairs left in this shard (a GPU is many times faster)"
        )


def _has_started(output: Path) -> bool:
    """Return whether a motion's shard exists or its own job has started."""
    return output.exists() or part_folder(output).exists()


def _hand_over(target: _Target) -> None:
    """Move another motion's partial shard into place, unless its own job has started."""
    target.part.close()
    # Do not wait for the lock, since its holder computes the same shard. That job also reports an unwritable folder.
    with suppress(UserError, OSError), artifact_lock(target.output, wait_seconds=0):
        if not _has_started(target.output):
            target.part.folder.rename(part_folder(target.output))


def extract_motion(
    spec: MotionSpec,
    frames: Path,
    output: Path,
    num_threads: int,
    max_failed_fraction: float = 1.0,
    also: Sequence[MotionSpec] = (),
    eval_only: Sequence[str] | None = None,
) -> dict[str, Any]:
    """Write the motion shard for a frame shard, resuming after the videos that an interrupted run finished.

    Args:
        spec: The motion and the device.
        frames: The frame shard.
        output: The motion shard to write.
        num_threads: Threads for decoding, encoding and computing on the CPU.
        max_failed_fraction: Tolerated fraction of failed videos. It affects no flow, so it is not in the spec.
        also: Other motions with the same flow. Those still missing are computed in the same pass.
        eval_only: Ids of the videos in no training subset, which training-only motions skip. None if unknown.

    Returns:
        Statistics of this run (pairs, pairs per second, bottleneck); empty if the shard was up to date.
    """
    kind = spec.motion_kind
    # A job that needs no GPU has reserved none, so it must stay on the CPU.
    device = choose_device(spec.device if kind.uses_gpu else "cpu")
    skipped = eval_only or ()

    def describe(stage: Stage, kind: Motion, method: MotionMethod) -> tuple[dict, dict, dict]:
        """Return the parameters, inputs and versions that determine a shard's content."""
        parameters = shard_parameters(kind, method.parameters, method.quantization, abs(kind.frame_offset), skipped)
        inputs: dict[Path | str, str] = {frames: artifact_digest(frames)}
        weights = kind.parsed_parameters.weights_file
        if weights is not None:
            inputs[stage.key(weights, "weights")] = file_digest(weights)
        return parameters, inputs, torch_versions(device.type) | distribution_versions(["simplejpeg", *method.versions])

    def target(kind: Motion, method: MotionMethod, path: Path, part: ShardPart) -> _Target:
        return _Target(kind, method, path, part, part.done.union(skipped) if kind.training_videos_only else part.done)

    with Stage("extract_motion", motion_modules(kind), output) as stage, ExitStack() as parts:
        method = create_method(kind, device, num_threads)
        shard = Shard(frames)
        if stage.reuse(*describe(stage, kind, method)):
            return {}
        if method.device.type == "cuda" and shard.videos:
            # The shard's frame size, within what every method accepts and the CPU computes in seconds.
            height, width = np.clip([shard.videos[0].height, shard.videos[0].width], 32, 340).tolist()
            logger.info(check_against_cpu(kind, method, 2, height, width))

        part = parts.enter_context(ShardPart(output, stage.record["digest"]))
        targets = [target(kind, method, output, part)]
        for other in also:
            other_kind = other.motion_kind
            path = output.parent.with_name(other.motion) / output.name
            if _has_started(path) or (other_kind.training_videos_only and eval_only is None):
                continue
            other_method = with_flow_of(method, other_kind)
            other_stage = Stage("extract_motion", motion_modules(other_kind), path)
            record = other_stage.describe(*describe(other_stage, other_kind, other_method))
            # Keep it inside this job's partial shard until it is finished, so that no other lock is needed.
            other_part = parts.enter_context(ShardPart(part.folder / other.motion, record["digest"]))
            targets.append(target(other_kind, other_method, path, other_part))

        metrics = _run(shard, targets, spec, num_threads) | {"videos_resumed": part.resumed}
        part.check_rejects(len(shard.videos), max_failed_fraction, spec.dataset)
        for other_target in targets[1:]:
            _hand_over(other_target)
        part.finish(stage.record, [video.id for video in shard.videos])
        parts.close()
        stage.finish(metrics)
        return metrics


def _run(shard: Shard, targets: Sequence[_Target], spec: MotionSpec, num_threads: int) -> dict[str, Any]:
    """Compute and store the remaining videos, and return the throughput. The first target is the job's own."""
    kind, method, _, part, _ = targets[0]
    methods = [target.method for target in targets]
    done = set.intersection(*(target.done for target in targets))
    positions = [position for position, video in enumerate(shard.videos) if video.id not in done]
    total_pairs = sum(max(shard.videos[i].num_frames - abs(kind.frame_offset), 0) for i in positions)
    label = f"{spec.motion} {spec.dataset}"
    # What the thread that feeds the device has waited for.
    seconds = dict.fromkeys(("decode", "device", "encode"), 0.0)
    num_pairs = 0
    start = time.perf_counter()

    @contextmanager
    def timed(phase: str) -> Iterator[None]:
        before = time.perf_counter()
        yield
        seconds[phase] += time.perf_counter() - before

    with (
        ThreadPoolExecutor(num_threads) as decoders,
        ThreadPoolExecutor(num_threads) as encoders,
        ThreadPoolExecutor(1) as prefetcher,
        Progress(label, part.resumed + len(positions), "videos", part.resumed) as progress,
    ):
        chunks = _chunks(shard, positions, targets, decoders)
        ahead = deque(prefetcher.submit(next, chunks, None) for _ in range(_CHUNKS_AHEAD))
        encoding: deque[_Video] = deque()

        def store_encoded(max_behind: int) -> None:
            while encoding and (len(encoding) > max_behind or all(row.done() for row in chain(*encoding[0].jpegs))):
                with timed("encode"):
                    _store(targets, encoding.popleft())
                progress.advance()

        while True:
            with timed("decode"):
                chunk = ahead.popleft().result()
            if chunk is None:
                break
            ahead.append(prefetcher.submit(next, chunks, None))
            video = chunk.video
            if video.error is None:
                chunk_kind = kind.model_copy(update={"frame_offset": chunk.offset})
                try:
                    with timed("device"):
                        images = motion_images_with_retry(chunk_kind, methods, chunk.frames, chunk.scales)
                except ValueError as error:
                    video.error = str(error)
                else:
                    for jpegs, target, rows in zip(video.jpegs, targets, images, strict=True):
                        jpegs += [encoders.submit(encode_image, row, target.kind.jpeg_quality) for row in rows]
                    is_first = num_pairs == 0
                    num_pairs += len(images[0])
                    if is_first and method.device.type == "cpu" and kind.uses_gpu:
                        _log_estimate(spec, num_pairs / seconds["device"], total_pairs - num_pairs)
            if chunk.is_last:
                encoding.append(video)
            store_encoded(_VIDEOS_BEHIND)
        store_encoded(0)

    total = time.perf_counter() - start
    rate = round(num_pairs / total, 2)
    bottleneck = max(seconds, key=lambda phase: seconds[phase])
    logger.info(f"{label}: {num_pairs} pairs, {rate} pairs/s, bound by {bottleneck}")
    return {"pairs": num_pairs, "pairs_per_second": rate, "bound_by": bottleneck, "seconds": seconds | {"total": total}}

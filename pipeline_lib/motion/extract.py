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
from collections.abc import Iterable, Iterator, Sequence, Set
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from queue import Queue
from threading import Event, Thread
from typing import Any

import numpy as np
import simplejpeg
import torch

from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest, distribution_versions, torch_versions
from pipeline_lib.artifacts.sealing import CorruptFileError, digest, file_digest
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.store import artifact_lock
from pipeline_lib.config.data import Motion
from pipeline_lib.config.job_specs import MotionSpec
from pipeline_lib.config.stage_modules import motion_modules
from pipeline_lib.data.video.shards import Shard, ShardPart, ShardVideo
from pipeline_lib.data.video.timing import THUMBNAIL_SIDE
from pipeline_lib.motion.base import FramePairs, MotionMethod, all_motion, create_method, with_flow_of
from pipeline_lib.motion.quantize import encode_image, stack_channels
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError, gpu_is_full

logger = logging.getLogger(__name__)

# Decoded chunks that wait for the device, and videos whose JPEGs may still be encoding.
_CHUNKS_AHEAD = 2
_VIDEOS_BEHIND = 4
# Seconds to wait for device memory that another process holds, before the job fails.
_WAITS = (15, 30, 60, 120)


@dataclass
class _Chunk:
    """Consecutive decoded frames of one video, and whether they are its last."""

    video: ShardVideo
    frames: np.ndarray
    last: bool
    error: str | None = None
    scales: np.ndarray | None = None
    pair_of_frame: Iterable[int] = ()


@dataclass
class _Made:
    """A motion that this job computes, and the partial shard that receives its videos."""

    kind: Motion
    method: MotionMethod
    part: ShardPart
    done: Set[str]
    """Ids of the videos that are already finished or that this motion skips."""


@dataclass
class _Pending:
    """A video whose rows are being encoded, separately for each motion."""

    video: ShardVideo
    rows: list[list[Future[bytes]]]
    pair_of_frame: Iterable[int]
    error: str | None = None


@dataclass
class StageFigures:
    """Time breakdown of the thread that feeds the device, in seconds."""

    pairs: int = 0
    seconds: float = 0.0
    waiting_for_frames: float = 0.0
    device: float = 0.0
    waiting_for_jpegs: float = 0.0

    def summary(self) -> dict[str, Any]:
        """Return the throughput in pairs/s and the bottleneck, for the sidecar."""
        shares = {
            "decode": self.waiting_for_frames,
            "device": self.device,
            "encode": self.waiting_for_jpegs,
        }
        return {
            "pairs": self.pairs,
            "pairs_per_second": round(self.pairs / self.seconds, 2) if self.seconds else 0.0,
            "bound_by": max(shares, key=lambda name: shares[name]),
            "seconds": {name: round(value, 3) for name, value in shares.items()} | {"total": round(self.seconds, 3)},
        }


def decode_frame(jpeg: bytes | memoryview, color: bool) -> np.ndarray:
    """Decode a stored frame to uint8 (H, W, 3) RGB or (H, W) luma."""
    if color:
        rgb: np.ndarray = simplejpeg.decode_jpeg(jpeg, colorspace="RGB", fastdct=False, fastupsample=False)
        return rgb
    gray: np.ndarray = simplejpeg.decode_jpeg(jpeg, colorspace="GRAY", fastdct=False)[..., 0]
    return gray


def thumbnail(jpeg: bytes | memoryview) -> np.ndarray:
    """Decode a stored frame to a small uint8 (H, W) image, for ``FramePairs``."""
    gray: np.ndarray = simplejpeg.decode_jpeg(jpeg, "GRAY", min_height=THUMBNAIL_SIDE, min_width=THUMBNAIL_SIDE)
    return gray[..., 0]


def _chunks(
    shard: Shard, positions: list[int], method: MotionMethod, frame_offset: int, pool: ThreadPoolExecutor
) -> Iterator[_Chunk]:
    """Decode the videos at ``positions`` of a shard, in chunks that overlap by the frame offset."""
    reach = abs(frame_offset)
    format_fps = shard.record.get("parameters", {}).get("frames", {}).get("fps")
    for position in positions:
        video = shard.videos[position]
        empty = np.empty((0, video.height, video.width), np.uint8)
        if video.num_frames <= reach:
            reason = f"{video.num_frames} frames; a frame offset of {frame_offset} needs {reach + 1}"
            yield _Chunk(video, empty, last=True, error=reason)
            continue
        size = method.pairs_per_call(video.height, video.width)
        jpegs = shard.read(position, 0, video.num_frames)
        speed = video.fps / format_fps if format_fps else 1.0
        try:
            pairs = FramePairs.of(pool.map(thumbnail, jpegs), frame_offset, speed)
            for start in range(0, len(pairs.scales), size):
                stop = min(start + size, len(pairs.scales))
                chosen = [jpegs[frame] for frame in pairs.frames[start : stop + reach]]
                frames = np.stack(list(pool.map(lambda jpeg: decode_frame(jpeg, method.color), chosen)))
                yield _Chunk(video, frames, stop == len(pairs.scales), None, pairs.scales[start:stop], pairs.rows)
        except ValueError as error:
            # Damage of the shard says nothing about the video, so the video is not rejected.
            raise CorruptFileError(shard.path, f"video {video.id}: a frame cannot be decoded ({error})") from error


def _ahead(chunks: Iterator[_Chunk], stop: Event) -> Iterator[_Chunk]:
    """Prefetch a few chunks in a background thread."""
    queue: Queue[_Chunk | BaseException | None] = Queue(_CHUNKS_AHEAD)

    def produce() -> None:
        try:
            for chunk in chunks:
                queue.put(chunk)
                if stop.is_set():
                    return
            queue.put(None)
        except BaseException as error:  # the consumer raises it
            queue.put(error)

    Thread(target=produce, daemon=True).start()
    while (item := queue.get()) is not None:
        if isinstance(item, BaseException):
            raise item
        yield item


def motion_images(
    methods: Sequence[MotionMethod], frames: np.ndarray, frame_offset: int, scales: np.ndarray | None = None
) -> list[np.ndarray]:
    """Compute quantized motion as grayscale images, halving the batch if the device runs out of memory.

    Args:
        methods: Motion methods that share one flow.
        frames: uint8 (N, H, W) or (N, H, W, 3).
        frame_offset: Motion is computed from frame t to t + frame_offset.
        scales: (N − abs(frame_offset),) factor for the motion of each pair.

    Returns:
        One uint8 array (N − abs(frame_offset), C · padded(H), W) per method.

    Raises:
        ValueError: If the frames are unusable or the motion is not finite.
        RuntimeError: If the device fails or cannot fit a single pair (``gpu_is_full``).
    """
    try:
        motion = all_motion(methods, frames, frame_offset, scales)
        return [
            stack_channels(method.quantization.quantize(values)).cpu().numpy()
            for method, values in zip(methods, motion, strict=True)
        ]
    except RuntimeError as error:
        num_pairs = len(frames) - abs(frame_offset)
        if num_pairs == 1 or not gpu_is_full(error):
            raise
    # This is outside the handler, because the exception's frames keep the failed call's tensors alive.
    torch.cuda.empty_cache()
    half = num_pairs // 2
    logger.info(f"out of device memory with {num_pairs} pairs: retrying with {half}")
    scales = np.ones(num_pairs) if scales is None else scales
    halves = (
        motion_images(methods, frames[: half + abs(frame_offset)], frame_offset, scales[:half]),
        motion_images(methods, frames[half:], frame_offset, scales[half:]),
    )
    return [np.concatenate(pair) for pair in zip(*halves, strict=True)]


def _when_there_is_room(
    methods: Sequence[MotionMethod], name: str, frames: np.ndarray, frame_offset: int, scales: np.ndarray | None = None
) -> list[np.ndarray]:
    """Call ``motion_images``, waiting for GPU memory that another process may be holding.

    Raises:
        UserError: If memory stays unavailable. No video is rejected, and a retry of the job resumes.
    """
    for seconds in (*_WAITS, None):
        try:
            return motion_images(methods, frames, frame_offset, scales)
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
        f"{name}: out of device memory for one pair of {width}×{height} px ({reason}). Another process may be using "
        "the GPU (see nvidia-smi). Finished videos are kept, and the same command resumes."
    )


def _finish_video(made: Sequence[_Made], pending: _Pending, progress: Progress) -> None:
    """Store a video, with one row per frame, or reject it."""
    video = pending.video
    for target, futures in zip(made, pending.rows, strict=True):
        jpegs = [row.result() for row in futures]
        if video.id in target.done:
            continue
        if pending.error is not None:
            target.part.reject(video.id, pending.error)
        else:
            rows = [jpegs[pair] for pair in pending.pair_of_frame]
            target.part.append(video.id, rows, video.height, video.width, video.fps)
    progress.advance()


def _estimate(figures: StageFigures, total_pairs: int, wanted: str, method: str) -> None:
    """Log the expected duration once, after the first pairs on a CPU."""
    left = (total_pairs - figures.pairs) * figures.device / max(figures.pairs, 1)
    if wanted == "cuda" or left > 600:
        logger.info(
            f"{method} on the CPU: {figures.pairs / max(figures.device, 1e-9):.2f} pairs/s, about {left / 60:.0f} min "
            f"for the {total_pairs - figures.pairs} pairs left in this shard (a GPU is many times faster)"
        )


def _described(
    stage: Stage, kind: Motion, method: MotionMethod, frames: Path, device: torch.device, left_out: Sequence[str]
) -> tuple[dict[str, Any], dict[Path | str, str], dict[str, str]]:
    """Return the parameters, inputs and versions that determine a shard's content."""
    frame_offset, weights = kind.frame_offset, kind.parsed_parameters.weights_file
    inputs: dict[Path | str, str] = {frames: content_digest(frames)}
    if weights is not None:
        inputs[stage.key(weights, "weights")] = file_digest(weights)
    parameters = {
        "motion": kind.model_dump(),
        "method_parameters": method.parameters,
        "quantization": method.quantization.attributes(),
        "frame_offset": frame_offset,
        "boundary": {
            "rows": abs(frame_offset),
            "side": "end" if frame_offset > 0 else "start",
            "rule": "nearest row repeated",
        },
    }
    if kind.training_videos_only:
        parameters["eval_only"] = digest(left_out)
    return parameters, inputs, torch_versions(device.type) | distribution_versions(["simplejpeg", *method.versions])


def _unwanted(kind: Motion, left_out: Sequence[str]) -> set[str]:
    """Return the ids of the videos that a motion skips."""
    return set(left_out) if kind.training_videos_only else set()


def _begun(output: Path) -> bool:
    """Return whether a motion's shard exists or its own job has started."""
    return output.exists() or part_folder(output).exists()


def _hand_over(part: ShardPart, output: Path) -> None:
    """Move another motion's partial shard into place, unless its own job has started."""
    part.journal.close()
    # Nobody waits: whoever holds the lock makes the same. A folder that cannot be written is that job's matter.
    with suppress(UserError, OSError), artifact_lock(output, wait_seconds=0):
        if not _begun(output):
            part.journal.folder.rename(part_folder(output))


def extract_motion(
    specification: MotionSpec,
    frames: Path,
    output: Path,
    num_threads: int,
    max_failed_fraction: float = 1.0,
    beside: Sequence[MotionSpec] = (),
    eval_only: Sequence[str] | None = None,
) -> dict[str, Any]:
    """Write the motion shard for a frame shard, resuming after the videos that an interrupted run finished.

    Args:
        specification: The motion and the device.
        frames: The frame shard.
        output: The motion shard to write.
        num_threads: Threads for decoding, encoding and computing on the CPU.
        max_failed_fraction: Tolerated fraction of failed videos. It affects no flow, so it is not in the spec.
        beside: Other motions with the same flow. Those still missing are computed in the same pass.
        eval_only: Ids of the videos in no training subset, which training-only motions skip. None if unknown.

    Returns:
        Statistics of this run (pairs, pairs per second, bottleneck); empty if the shard was up to date.
    """
    kind = specification.motion_kind
    # A job that needs no GPU reserves none: the GPUs are other jobs'.
    device = choose_device(specification.device if kind.uses_gpu else "cpu", without_gpu="warn")
    left_out = eval_only or ()
    with Stage("extract_motion", motion_modules(kind), output) as stage:
        method = create_method(kind, device, num_threads)
        shard = Shard(frames)
        if stage.reuse(*_described(stage, kind, method, frames, device, left_out)):
            return {}
        with ShardPart(output, stage.record["digest"]) as part, ExitStack() as parts:
            made = [_Made(kind, method, part, part.done | _unwanted(kind, left_out))]
            places = []
            for other in beside:
                place = output.parent.with_name(other.motion) / output.name
                if _begun(place) or (other.motion_kind.training_videos_only and eval_only is None):
                    continue
                places.append(place)
                same = with_flow_of(method, other.motion_kind)
                its = Stage("extract_motion", motion_modules(other.motion_kind), place)
                record = its.describe(*_described(its, other.motion_kind, same, frames, device, left_out))
                # Until it is finished it lies within the job's own, so that nobody waits for a lock.
                other_part = parts.enter_context(ShardPart(part.journal.folder / other.motion, record["digest"]))
                made.append(
                    _Made(other.motion_kind, same, other_part, other_part.done | _unwanted(other.motion_kind, left_out))
                )
            figures = _run(shard, made, specification, device, num_threads)
            figures["videos_resumed"] = part.resumed
            part.check_rejects(
                len(shard.videos), max_failed_fraction, f"datasets.{specification.dataset}.max_failed_fraction"
            )
            for target, place in zip(made[1:], places, strict=True):
                _hand_over(target.part, place)
            part.finish(stage.record, [video.id for video in shard.videos])
        stage.finish(figures)
        return figures


def _run(
    shard: Shard,
    made: Sequence[_Made],
    specification: MotionSpec,
    device: torch.device,
    num_threads: int,
) -> dict[str, Any]:
    """Compute and store the remaining videos. The first motion in ``made`` is the job's own."""
    kind, method, part = made[0].kind, made[0].method, made[0].part
    frame_offset = kind.frame_offset
    methods = [target.method for target in made]
    positions = [
        index for index, video in enumerate(shard.videos) if any(video.id not in target.done for target in made)
    ]
    total_pairs = sum(max(shard.videos[index].num_frames - abs(frame_offset), 0) for index in positions)
    figures = StageFigures()
    waiting: deque[_Pending] = deque()
    current: _Pending | None = None
    stop = Event()
    start = clock = time.perf_counter()
    label = f"{specification.motion} {specification.dataset}"
    with (
        ThreadPoolExecutor(num_threads) as decoders,
        ThreadPoolExecutor(num_threads) as encoders,
        Progress(label, part.resumed + len(positions), "videos", part.resumed) as progress,
    ):
        try:
            for chunk in _ahead(_chunks(shard, positions, method, frame_offset, decoders), stop):
                now = time.perf_counter()
                figures.waiting_for_frames += now - clock
                if current is None:
                    current = _Pending(chunk.video, [[] for _ in made], chunk.pair_of_frame)
                current.error = current.error or chunk.error
                if current.error is None:
                    try:
                        images = _when_there_is_room(methods, kind.method, chunk.frames, frame_offset, chunk.scales)
                    except ValueError as error:
                        current.error = str(error)
                    else:
                        first = figures.pairs == 0
                        figures.pairs += len(images[0])
                        figures.device += time.perf_counter() - now
                        for rows, target, row_images in zip(current.rows, made, images, strict=True):
                            rows += [encoders.submit(encode_image, row, target.kind.jpeg_quality) for row in row_images]
                        if first and device.type == "cpu" and kind.uses_gpu:
                            _estimate(figures, total_pairs, specification.device, kind.method)
                if chunk.last:
                    waiting.append(current)
                    current = None
                clock = time.perf_counter()
                while waiting and (
                    len(waiting) > _VIDEOS_BEHIND or all(row.done() for rows in waiting[0].rows for row in rows)
                ):
                    _finish_video(made, waiting.popleft(), progress)
                now = time.perf_counter()
                figures.waiting_for_jpegs += now - clock
                clock = now
            while waiting:
                _finish_video(made, waiting.popleft(), progress)
            figures.waiting_for_jpegs += time.perf_counter() - clock
        finally:
            stop.set()
    figures.seconds = time.perf_counter() - start
    summary = figures.summary()
    logger.info(
        f"{label}: {summary['pairs']} pairs, {summary['pairs_per_second']} pairs/s, bound by {summary['bound_by']}"
    )
    return summary

"""Import precomputed optical flow, stored as 8-bit images in a dataset's frame folders.

denseflow, MMAction2 and TSN's dense_flow write u and v as separate images with byte = 255 · (value + bound) / (2 ·
bound), rounded or truncated, so both 127 and 128 mean zero. We requantize the center of each bin as in
``pipeline_lib.motion.quantize``. If size and bound are unchanged, values from 128 up are kept and lower values are
incremented, so zero is exactly 128 and negation is q → 256 − q.
"""

import logging
import math
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import repeat
from pathlib import Path
from typing import Any, NoReturn, cast

import cv2
import numpy as np
import simplejpeg
import torch

from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import MotionSpec
from pipeline_lib.config.motions import PrecomputedParameters
from pipeline_lib.config.stage_modules import motion_modules
from pipeline_lib.motion.base import shard_parameters
from pipeline_lib.motion.quantize import Quantization, encode_image, stack_channels
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import (
    JPEG_START,
    eval_only,
    flow_images_digest,
    frames_digest,
    read_frame_folder,
    read_shard_list,
    videos_digest,
)
from pipeline_lib.video.ffmpeg import segment_margin
from pipeline_lib.video.flow_folders import check_recorded_flow, flow_images
from pipeline_lib.video.shards import Shard, ShardPart, ShardVideo

logger = logging.getLogger(__name__)


def create(*_: object) -> NoReturn:
    """Raise ``UserError``, since precomputed flow cannot be computed from frames."""
    raise UserError(
        "This model was trained on flow read from files (motion method `precomputed`), which cannot be computed for "
        "a new video. Train it on a motion such as `tvl1`, or use its distilled student."
    )


class _UnusableError(Exception):
    """A video's flow is unusable. The message is stored in the shard as the rejection reason."""


def _flow_files(
    entry: Mapping[str, Any], num_frames: int, num_repeated: int, frame_offset: int
) -> list[tuple[Path, Path]]:
    """Return the (u, v) image paths of the video or segment in a shard list's ``entry``, and check their number."""
    path = Path(entry["path"])
    if not path.is_dir():
        raise _UnusableError("missing: it is no folder of images")
    if entry.get("digest") and frames_digest(path) != entry["digest"]:
        raise _UnusableError("changed: its files are not those that the manifest found; build the manifest again")
    folder = read_frame_folder(path)
    if folder.problem:
        raise _UnusableError(folder.problem)
    try:
        files = flow_images(path, frame_offset, folder.first_number)
    except ValueError as error:
        raise _UnusableError(str(error)) from None

    is_segment = "start" in entry
    num_expected = (len(folder.frames) if is_segment else num_frames) - num_repeated
    if len(files) != num_expected:
        raise _UnusableError(
            f"counts disagree: {len(files)} flow images, but the frames, `count` and `frame_offset` mean {num_expected}"
        )
    if not is_segment:
        return files

    if num_frames <= num_repeated:
        raise _UnusableError(f"too short: the segment has no pair of frames that are {num_repeated} apart")
    fps = entry["images_per_second"]
    first = math.ceil((entry["start"] - segment_margin(fps)) * fps)
    return files[first : first + num_frames - num_repeated]


def _read_plane(file: Path) -> np.ndarray:
    """Decode an image as uint8 (H, W). JPEGs use simplejpeg, because OpenCV ignores truncation."""
    data = file.read_bytes()
    with suppress(ValueError, cv2.error):
        if data.startswith(JPEG_START):
            plane: np.ndarray | None = simplejpeg.decode_jpeg(data, colorspace="GRAY")[..., 0]
        else:
            plane = cv2.imdecode(np.frombuffer(data, np.uint8), cv2.IMREAD_GRAYSCALE)
        if plane is not None:
            return plane
    raise _UnusableError(f"undecodable: {file.name}")


def read_flow(files: Sequence[Path], bound: float) -> np.ndarray:
    """Read a pair of u and v images, written with the given bound, as float32 (2, H, W) flow in pixels."""
    planes = [_read_plane(file) for file in files]
    if planes[0].shape != planes[1].shape:
        raise _UnusableError(f"unequal sizes: {files[0].name} and {files[1].name}")
    values: np.ndarray = (np.stack(planes).astype(np.float32) * 2 - 255) / 255 * np.float32(bound)
    return values


def resized_flow(flow: np.ndarray, height: int, width: int) -> np.ndarray:
    """Downscale flow by area averaging, and rescale its vectors.

    Args:
        flow: float32 (2, H, W) in pixels, with the frames' aspect ratio and at least their size.
        height: Height of the stored frames.
        width: Width of the stored frames.
    """
    flow_height, flow_width = flow.shape[1:]
    if (flow_height, flow_width) == (height, width):
        return flow

    # Allow for one side having been rounded to whole pixels.
    aspect_error = abs(flow_width * height - flow_height * width)
    if flow_height < height or flow_width < width or aspect_error > max(flow_height, flow_width):
        raise _UnusableError(f"unequal sizes: flow of {flow_width}×{flow_height} for frames of {width}×{height}")

    planes = [cv2.resize(plane, (width, height), interpolation=cv2.INTER_AREA) for plane in flow]
    factors = np.array([width / flow_width, height / flow_height], dtype=np.float32)
    scaled: np.ndarray = np.stack(planes) * factors[:, None, None]
    return scaled


def pack_motion(
    spec: MotionSpec, frames: Path, videos: Path, output: Path, num_threads: int, max_failed_fraction: float = 1.0
) -> dict[str, Any]:
    """Build a motion shard from precomputed flow images, resuming a partial shard if there is one.

    Frames without a pair repeat the nearest field.

    Args:
        spec: The motion, with the method ``precomputed``.
        frames: The frame shard, whose ids, order and sizes the result shares.
        videos: The manifest's ``shards/{shard}.json``, which lists the image folders.
        output: The motion shard to write.
        num_threads: Threads for decoding and encoding.
        max_failed_fraction: Tolerated fraction of videos with unusable flow.

    Returns:
        The number of pairs, their rate and the number of resumed videos; empty if the shard was up to date.

    Raises:
        UserError: If a folder records another bound or frame offset than the motion's.
    """
    kind = spec.motion_kind
    params = cast(PrecomputedParameters, kind.parsed_parameters)
    quantization = Quantization.of(kind)
    entries = read_shard_list(videos)
    skipped = eval_only(entries) if kind.training_videos_only else []
    num_repeated = abs(kind.frame_offset) if params.count == "pairs" else 0
    parameters = shard_parameters(kind, params.model_dump(), quantization, num_repeated, skipped)

    with Stage("extract_motion", motion_modules(kind), output) as stage:
        shard = Shard(frames)
        if stage.reuse(
            parameters | {"flow_images": flow_images_digest(entries)},
            {frames: artifact_digest(frames), videos: videos_digest(entries)},
            distribution_versions(["torch", "simplejpeg", "opencv-contrib-python-headless"]),
        ):
            return {}
        for entry in entries:
            check_recorded_flow(Path(entry["path"]), kind.frame_offset, params.written_bound, spec.motion)

        start = time.perf_counter()
        num_rows = 0
        by_id = {video["id"]: video for video in entries}

        def row(files: tuple[Path, Path], video: ShardVideo) -> bytes:
            flow = resized_flow(read_flow(files, params.written_bound), video.height, video.width)
            image = stack_channels(quantization.quantize(torch.from_numpy(flow[None])))[0].numpy()
            return encode_image(image, kind.jpeg_quality)

        label = f"{spec.motion} {spec.dataset}"
        with (
            ShardPart(output, stage.record["digest"]) as part,
            ThreadPoolExecutor(num_threads) as pool,
            Progress(label, len(shard.videos), "videos", part.resumed) as progress,
        ):
            done = part.done | set(skipped)
            for video in shard.videos:
                if video.id in done:
                    continue
                try:
                    files = _flow_files(by_id[video.id], video.num_frames, num_repeated, kind.frame_offset)
                    rows = list(pool.map(row, files, repeat(video)))
                except _UnusableError as reason:
                    part.reject(video.id, str(reason))
                    logger.warning(f"{video.id}: {reason}")
                except OSError as error:
                    raise UserError(
                        f"{by_id[video.id]['path']} cannot be read: {error.strerror}. Run the same command again when "
                        "the file system answers."
                    ) from error
                else:
                    num_rows += len(rows)
                    if kind.frame_offset > 0:
                        rows += rows[-1:] * num_repeated
                    else:
                        rows = rows[:1] * num_repeated + rows
                    part.append(video.id, rows, video.height, video.width, video.fps)
                progress.advance()

            part.check_rejects(len(shard.videos), max_failed_fraction, spec.dataset)
            part.finish(stage.record, [video.id for video in shard.videos])

        rate = round(num_rows / (time.perf_counter() - start), 2)
        metrics = {"pairs": num_rows, "pairs_per_second": rate, "videos_resumed": part.resumed}
        stage.finish(metrics)
        return metrics

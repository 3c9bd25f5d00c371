"""Decode a shard's videos once and store their frames as JPEGs in one HDF5 file."""

import itertools
import logging
import os
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import simplejpeg

from pipeline_lib.artifacts.ledger import NEW_COPIES
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import FramesSpec
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, local_copy
from pipeline_lib.video.content import (
    JPEG_START,
    FrameFolder,
    digest_as,
    file_identity,
    not_regular,
    read_frame_folder,
    read_shard_list,
    read_through,
    videos_digest,
)
from pipeline_lib.video.decode import (
    DecodingError,
    DecodingOptions,
    FFmpegFailedError,
    RawFrames,
    decode_video,
    with_packet_timing,
)
from pipeline_lib.video.ffmpeg import ffmpeg_executable, ffmpeg_version
from pipeline_lib.video.shards import ShardPart

logger = logging.getLogger(__name__)

MODULES = ("pipeline_lib.video.extract_frames",)

# A video is limited to nine hours at 30 fps, to 4 GiB of JPEGs in memory, and to the largest size that JPEG allows.
_MAX_FRAMES = 1_000_000
_MAX_BYTES = 4 << 30
_MAX_SIDE = 65_500
# 25,000 frames with a short side of 256 pixels.
_WAITING_BYTES = 1 << 29
# Readers decode any of these to RGB.
_STORED_COLORS = frozenset({"YCbCr", "Gray"})


@dataclass(frozen=True)
class EncodedVideo:
    """One video's frames as JPEGs, with their ``height`` and ``width`` in pixels."""

    frames: list[bytes]
    height: int
    width: int
    fps: float


def extract_video(video: Mapping[str, Any], spec: FramesSpec, num_threads: int = 1) -> EncodedVideo:
    """Decode one video and encode its frames. A video in object storage is downloaded to a temporary file first.

    Args:
        video: A shard list entry with ``path`` and, optionally, ``digest``, ``start`` and ``end`` (seconds), ``fps``
            and the ``SOURCE_KEYS`` of its probe. Frame folders have ``images_per_second``. Segments of a file have
            ``sampled_digest``, which is checked instead of ``digest``.
        spec: The frame format, and how decoding errors are handled.
        num_threads: Threads of the decoder. They do not affect the frames.

    Raises:
        DecodingError: If the video is unusable or no longer matches its digest. The message is the rejection reason.
        UserError: On an I/O or network error, which is not the video's fault.
    """
    keep_corrupt = spec.on_decode_error == "keep"
    options = DecodingOptions.of(video, spec.frames, keep_corrupt=keep_corrupt, num_threads=num_threads)
    path = as_path(video["path"])

    try:
        with local_copy(path) as file:
            encoded = _extract_file(file, video, options, spec)
    except FileNotFoundError as error:
        if not as_path(os.fsdecode(error.filename or "")).is_relative_to(path):
            # The missing file is not the video, but the ffmpeg executable or the working directory.
            raise
        if _is_unmounted(path.parent):
            raise UserError(
                f"{path} cannot be read: its folder is missing or empty. Run the same command again once its disk is "
                "mounted, or rebuild the manifest to leave the video out."
            ) from None
        raise DecodingError("missing: the file is gone since the manifest was made") from None
    except OSError as error:
        # The file system is at fault, so the video must not be recorded as rejected.
        raise UserError(
            f"{path} cannot be read: {error.strerror}. Run the same command again once the file is accessible, or "
            "rebuild the manifest to reject the video."
        ) from error

    if not encoded.frames:
        if video.get("start") is None:
            raise DecodingError("undecodable: ffmpeg gives no frame")
        # A manifest that was made without decoding does not know where the file ends.
        part = f"{video['start']:g} to {video['end']:g} s"
        raise DecodingError(f"too short: no frame of the file lies in the part from {part}")
    return encoded


def _extract_file(path: Path, video: Mapping[str, Any], options: DecodingOptions, spec: FramesSpec) -> EncodedVideo:
    """Extract a local file or folder of images, after checking that it is the one that the manifest found."""
    identity = _identity(path)
    irregularity = not_regular(path)
    if irregularity:
        raise DecodingError(irregularity)
    recorded = video.get("sampled_digest") or video.get("digest")
    if recorded and digest_as(recorded, path) != recorded:
        raise DecodingError("changed: its bytes are not those that the manifest found; build the manifest again")

    if options.fps is not None and video.get("num_frames") is None and not path.is_dir():
        # The manifest did not decode this video, so its timestamps have not been checked yet.
        options = with_packet_timing(path, options)
    encoded = _copy_jpegs(read_frame_folder(path), options) if path.is_dir() else None
    if encoded is None:
        try:
            encoded = _transcode(path, options, spec)
        except FFmpegFailedError:
            # The cause may be a stalled file server, so wait until the file can be read, and then retry once.
            read_through(path)
            encoded = _transcode(path, options, spec)

    if _identity(path) != identity:
        raise DecodingError("changed: the file was written while it was decoded; build the manifest again")
    return encoded


def _transcode(path: Path, options: DecodingOptions, spec: FramesSpec) -> EncodedVideo:
    with decode_video(path, options) as raw:
        frames = _encode(raw, spec)
    # ffmpeg makes up a rate for images.
    fps = options.output_fps or (0.0 if path.is_dir() else raw.fps)
    return EncodedVideo(frames, raw.height, raw.width, fps)


def _is_unmounted(folder: Path) -> bool:
    """Return whether a folder is missing or empty, as an unmounted disk would be."""
    try:
        return next(folder.iterdir(), None) is None
    except OSError:
        return True


def _check_length(num_frames: int, num_bytes: int) -> None:
    if num_frames > _MAX_FRAMES:
        raise DecodingError(f"too long: more than {_MAX_FRAMES} frames")
    if num_bytes > _MAX_BYTES:
        raise DecodingError(f"too long: its frames take more than {_MAX_BYTES >> 30} GiB")


def _copy_jpegs(folder: FrameFolder, options: DecodingOptions) -> EncodedVideo | None:
    """Return a folder's JPEGs without re-encoding if their size and fps already fit, else None."""
    if folder.problem:
        raise DecodingError(folder.problem)
    if options.fps is not None and options.source_fps is None:
        raise DecodingError("unknown rate: set the dataset's fps, or none for the frame format")
    if options.output_fps != options.source_fps or options.normalize_contrast or options.end is not None:
        return None

    frames: list[bytes] = []
    num_bytes = 0
    first = None
    for image in folder.frames:
        data = image.read_bytes()
        if not data.startswith(JPEG_START):
            return None
        try:
            height, width, colors, _ = simplejpeg.decode_jpeg_header(data)
            fits = height == width == options.short_side if options.square else min(height, width) <= options.short_side
            if not fits or colors not in _STORED_COLORS:
                return None
            # Decoding only the luma takes half the time, and still detects a truncated JPEG.
            simplejpeg.decode_jpeg(data, colorspace="GRAY")
        except ValueError as error:
            if options.keep_corrupt:
                return None
            raise DecodingError(f"damaged packet: {image.name}: {error}") from None

        first = first or (height, width)
        if (height, width) != first:
            raise DecodingError(f"unequal sizes: {image.name} is {width}×{height}, the first is {first[1]}×{first[0]}")
        frames.append(data)
        num_bytes += len(data)
        _check_length(len(folder.frames), num_bytes)

    assert first is not None
    return EncodedVideo(frames, *first, options.source_fps or 0.0)


def _identity(path: Path) -> tuple[int, ...]:
    """Return numbers that change if a file, or one of the frames in a folder, is replaced or modified."""
    if path.is_dir():
        return file_identity(path)
    status = path.stat()
    return status.st_ino, status.st_size, status.st_mtime_ns


def _encode(raw: RawFrames, spec: FramesSpec) -> list[bytes]:
    """Encode frames as JPEGs, sharing repeated ones. Raise ``DecodingError`` for an implausibly large video."""
    if max(raw.height, raw.width) > _MAX_SIDE:
        raise DecodingError(f"too large: {raw.width}×{raw.height}, a JPEG holds at most {_MAX_SIDE} pixels a side")

    frames: list[bytes] = []
    num_bytes = 0
    for planes in raw:
        jpeg = simplejpeg.encode_jpeg_yuv_planes(*planes, spec.frames.jpeg_quality)
        if frames and jpeg == frames[-1]:
            jpeg = frames[-1]
        else:
            num_bytes += len(jpeg)
        frames.append(jpeg)
        _check_length(len(frames), num_bytes)
    return frames


def _extract_in_order(
    videos: Sequence[Mapping[str, Any]], spec: FramesSpec, num_workers: int
) -> Iterator[tuple[str, EncodedVideo | DecodingError]]:
    """Extract videos in parallel and yield them in order, so that the shard needs no sorting pass.

    A slow video does not stall the workers: once half a gigabyte of results waits behind it, those are yielded first.
    """
    # If there are fewer videos than threads, the decoders share the threads.
    num_threads = max(1, num_workers // max(1, len(videos)))
    pending = iter(videos)
    with ThreadPoolExecutor(num_workers) as executor:
        extracted: dict[str, Future[EncodedVideo]] = {}
        try:
            while True:
                running = [future for future in extracted.values() if not future.done()]
                for video in itertools.islice(pending, num_workers + 1 - len(running)):
                    future = executor.submit(extract_video, video, spec, num_threads)
                    extracted[video["id"]] = future
                    running.append(future)
                if not extracted:
                    return

                finished = [id for id, future in extracted.items() if future.done()]
                encoded = [extracted[id].result() for id in finished if not extracted[id].exception()]
                waiting = sum(len(frame) for video in encoded for frame in video.frames)
                if not finished or (finished[0] != next(iter(extracted)) and waiting < _WAITING_BYTES):
                    wait(running, return_when=FIRST_COMPLETED)
                    continue

                future = extracted.pop(finished[0])
                try:
                    yield finished[0], future.result()
                except DecodingError as error:
                    yield finished[0], error
        finally:
            executor.shutdown(cancel_futures=True)


def length_mismatch(video: Mapping[str, Any], encoded: EncodedVideo, fps: float | None) -> str:
    """Describe a mismatch between a video's frame count and its listed duration, or return "".

    AVA's movies have 27,030 frames at 30 fps. With fewer, a movie is truncated and its keyframes would be misplaced.

    Args:
        video: A shard list entry. It is checked only if it has ``seconds``.
        encoded: Its frames.
        fps: The rate of the frame format. None skips the check.
    """
    if fps is None or "seconds" not in video:
        return ""
    expected = round(video["seconds"] * encoded.fps)
    return "" if abs(len(encoded.frames) - expected) <= 1 else f"{len(encoded.frames)} frames, {expected} are expected"


def extract_frames(
    spec: FramesSpec,
    shard_list: Path,
    output: Path,
    num_workers: int,
    max_failed_fraction: float = 1.0,
    new_copies: Sequence[Mapping[str, Any]] = (),
) -> None:
    """Write a frame shard, resuming after the videos that an interrupted run finished.

    Args:
        spec: The frame format, and how decoding errors are handled.
        shard_list: The JSON file that lists the videos.
        output: The HDF5 file to write.
        num_workers: The number of videos that are decoded at once.
        max_failed_fraction: The fraction of the videos that may be unusable.
        new_copies: Entries that replace those of the list, because their files have changed. The shard records them.
    """
    videos = read_shard_list(shard_list)
    with Stage("extract_frames", MODULES, output) as stage:
        libraries = distribution_versions(["opencv-contrib-python-headless", "simplejpeg", "h5py"])
        inputs = {shard_list: videos_digest(videos)}
        if stage.reuse(spec.model_dump(mode="json"), inputs, {"ffmpeg": ffmpeg_version()} | libraries):
            return

        num_frames = num_mismatched = 0
        by_id = {video["id"]: video for video in (*videos, *new_copies)}
        if new_copies:
            stage.record[NEW_COPIES] = {video["id"]: video["digest"] for video in new_copies}
        logger.info(f"frames {output.stem}: decoded by ffmpeg {ffmpeg_version()} ({ffmpeg_executable()})")
        with ShardPart(output, stage.record["digest"]) as part:
            done = part.done
            pending = [video for id, video in by_id.items() if id not in done]
            with Progress(f"frames {output.stem}", len(videos), "videos", initial=part.resumed) as progress:
                for id, result in _extract_in_order(pending, spec, max(1, num_workers)):
                    if isinstance(result, EncodedVideo):
                        num_frames += len(result.frames)
                        mismatch = length_mismatch(by_id[id], result, spec.frames.fps)
                        if mismatch:
                            num_mismatched += 1
                            logger.info(f"{id}: {mismatch}; keyframes past the end are skipped")
                        part.append(id, result.frames, result.height, result.width, result.fps)
                    else:
                        part.reject(id, str(result))
                        logger.info(f"{id}: {result}")
                    progress.advance()

            part.check_rejects(len(videos), max_failed_fraction, spec.dataset)
            num_rejected = len(part.rejected)
            part.finish(stage.record, list(by_id))

        stage.finish(
            {
                "videos": len(videos),
                "videos_resumed": part.resumed,
                "videos_rejected": num_rejected,
                "videos_of_odd_length": num_mismatched,
                "frames": num_frames,
                "bytes": output.stat().st_size,
                "workers": num_workers,
            }
        )

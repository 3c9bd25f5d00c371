"""Compute the frozen features of clips or along recordings, and keep them per video.

A job's output is a table that names the files of its shard, which ``encoders.store`` reads.
"""

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import cv2
import numpy as np
import pyarrow as pa
import simplejpeg
import torch

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import distribution_versions
from pipeline_lib.artifacts.rows import Arrays, RowWriter, StoredRows
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.fit import EncoderOptions, EncoderRecord
from pipeline_lib.config.job_specs import EmbeddingSpec
from pipeline_lib.config.stage_modules import embedding_modules
from pipeline_lib.data.video.content import read_shard_list, videos_digest
from pipeline_lib.data.video.decode import DecodingError
from pipeline_lib.data.video.extract_frames import extract_video
from pipeline_lib.data.video.in_memory import JpegVideo
from pipeline_lib.data.video.recording import Timing, VideoReader, per_region, read_windows
from pipeline_lib.data.video.regions import Region
from pipeline_lib.data.video.views import View, resize, sample_views, tone_curve
from pipeline_lib.encoders.base import Encoders, encoder_code, encoder_identity
from pipeline_lib.encoders.store import feature_attributes, features_path
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import StorageError, as_path

PREVIEW_FRAMES = 8
_PREVIEW_SIDE = 192
_THUMBNAIL_SIDE = 128
_GPU_BATCH_SIZE = 16
# A folder of images may have no frame rate.
_DEFAULT_FPS = 25.0
_LIBRARIES = ["torch", "opencv-contrib-python-headless", "onnxruntime", "transformers", "timm"]


class _Task(NamedTuple):
    """A video of a shard list, and the file to write for each encoder whose features it lacks."""

    entry: Mapping[str, Any]
    files: dict[str, Path]


class _Clip(NamedTuple):
    """A decoded clip. ``preview`` is a JPEG."""

    views: Arrays
    timing: Timing
    preview: np.ndarray


def _jpeg(image: np.ndarray) -> np.ndarray:
    rgb = cv2.cvtColor(image, cv2.COLOR_GRAY2RGB) if image.ndim == 2 else np.ascontiguousarray(image)
    return np.frombuffer(simplejpeg.encode_jpeg(rgb, 75, colorsubsampling="420"), np.uint8)


def _preview(video: JpegVideo) -> np.ndarray:
    """Encode evenly spaced frames side by side, brightened if they are dark, so that no report decodes a video."""
    scale = _PREVIEW_SIDE / max(video.height, video.width)
    height = max(1, round(scale * video.height))
    width = max(1, round(scale * video.width))
    frames = []
    for position in np.linspace(0, len(video) - 1, PREVIEW_FRAMES).round().astype(int):
        jpeg = video.jpeg(position)
        frames.append(resize(simplejpeg.decode_jpeg(jpeg, min_height=height, min_width=width), height, width))
    strip = np.hstack(frames)
    return _jpeg(cv2.LUT(strip, tone_curve(cv2.cvtColor(strip, cv2.COLOR_RGB2GRAY)[None])))


def _thumbnail(array: np.ndarray, view: View) -> np.ndarray:
    """Encode the middle frame of a view as a JPEG."""
    middle = array[len(array) // 2]
    image = middle[0] if view.kind == "pairs" else middle
    return _jpeg(resize(image, _THUMBNAIL_SIDE, _THUMBNAIL_SIDE))


def _decode_clip(spec: EmbeddingSpec, views: Mapping[str, View], task: _Task) -> _Clip | DecodingError:
    """Decode a clip and compute its views, or return why that failed."""
    try:
        encoded = extract_video(task.entry, spec.frames)
    except DecodingError as error:
        return error
    video = JpegVideo.from_jpegs(encoded.frames, encoded.fps or _DEFAULT_FPS)
    timing = Timing(video.fps, 0.0, len(video) / video.fps, aspect_ratio=video.width / video.height)
    return _Clip(sample_views(video, video.fps, views), timing, _preview(video))


def _write_clip(task: _Task, clip: _Clip, features: Arrays, encoders: Encoders) -> None:
    """Write one file per encoder, with its features and the images that reports show."""
    for encoder, path in task.files.items():
        specs = encoders.features[encoder]
        images = {"preview": clip.preview}
        for view in sorted({spec.view for spec in specs}):
            images[f"thumbnail_{view}"] = _thumbnail(clip.views[view], encoders.views[view])

        writer = RowWriter(path)
        writer.append({spec.name: features[spec.name] for spec in specs})
        writer.finish(feature_attributes(specs, clip.timing) | images)


def _embed_clips(spec: EmbeddingSpec, encoders: Encoders, tasks: Sequence[_Task]) -> Iterator[tuple[str, str]]:
    """Write the features of clips. Yield the id of each, with the reason if it was rejected."""
    batch_size = _GPU_BATCH_SIZE if encoders.device.type == "cuda" else spec.num_threads
    with ThreadPoolExecutor(batch_size) as pool:
        for first in range(0, len(tasks), batch_size):
            batch = tasks[first : first + batch_size]
            views = encoders.views_of(encoder for task in batch for encoder in task.files)
            decoded = []
            for task, clip in zip(batch, pool.map(partial(_decode_clip, spec, views), batch), strict=True):
                if isinstance(clip, DecodingError):
                    yield task.entry["id"], str(clip)
                else:
                    decoded.append((task, clip))
            if not decoded:
                continue

            features = encoders.encode_clips([clip.views for _, clip in decoded])
            for (task, clip), clip_features in zip(decoded, features, strict=True):
                _write_clip(task, clip, clip_features, encoders)
                yield task.entry["id"], ""


def _embed_recording(spec: EmbeddingSpec, encoders: Encoders, tasks: Sequence[_Task]) -> None:
    """Write the features of the regions of one file, after the windows that an interrupted job has finished."""
    assert spec.window is not None
    boxes = [Region(*task.entry["region"]).box if task.entry.get("region") else None for task in tasks]
    video = VideoReader(as_path(tasks[0].entry["path"]), spec.num_threads, boxes)
    writers = {}
    for region, task in enumerate(tasks):
        for encoder, path in task.files.items():
            writers[region, encoder] = RowWriter(path)
    first = min(writer.num_rows for writer in writers.values())

    views = encoders.views_of(encoder for _, encoder in writers)
    windows = read_windows(video, spec.frames.frames, spec.window, views, first)
    for step, features in enumerate(per_region(encoders.encode_windows, windows, len(tasks)), first):
        for (region, encoder), writer in writers.items():
            if step == writer.num_rows:
                writer.append({feature.name: features[region][feature.name] for feature in encoders.features[encoder]})

    for (region, encoder), writer in writers.items():
        writer.finish(feature_attributes(encoders.features[encoder], video.timings[region]))


def _embed_recordings(spec: EmbeddingSpec, encoders: Encoders, tasks: Sequence[_Task]) -> Iterator[tuple[str, str]]:
    """Write the features of recordings. Yield the id of each, with the reason if it was rejected."""
    by_path: dict[str, list[_Task]] = {}
    for task in tasks:
        by_path.setdefault(task.entry["path"], []).append(task)

    for path, regions in by_path.items():
        reason = ""
        try:
            _embed_recording(spec, encoders, regions)
        except StorageError:
            raise
        except UserError as error:
            reason = str(error).removeprefix(f"{path}: ").removesuffix(".")
        for task in regions:
            yield task.entry["id"], reason


def _encoder_options(spec: EmbeddingSpec) -> EncoderOptions:
    return EncoderOptions(backbone=spec.backbone, int8=spec.int8, window=spec.window)


def encoder_records(spec: EmbeddingSpec) -> dict[str, EncoderRecord]:
    """Identify each encoder of a job. A change to one encoder leaves the features of the others valid."""
    decoding = [spec.frames.frames.model_dump(mode="json"), spec.frames.on_decode_error, spec.window]
    records = {}
    for name in spec.encoders:
        identity = encoder_identity(name, _encoder_options(spec))
        code = encoder_code(name)
        records[name] = EncoderRecord(identity=identity, code=code, key=digest([name, identity, code, decoding]))
    return records


def _run_tasks(spec: EmbeddingSpec, tasks: Sequence[_Task]) -> Iterator[tuple[str, str]]:
    """Build the encoders that the tasks need, and run them."""
    torch.set_num_threads(spec.num_threads)
    cv2.setNumThreads(1)
    names = sorted({encoder for task in tasks for encoder in task.files})
    encoders = Encoders(names, _encoder_options(spec), choose_device(spec.device))
    compute = _embed_recordings if spec.window else _embed_clips
    return compute(spec, encoders, tasks)


def embed(spec: EmbeddingSpec, shard_list: Path, output: Path, max_failed_fraction: float = 1.0) -> None:
    """Compute the features that a shard's videos lack. An interrupted job loses no finished video.

    Args:
        spec: The encoders and the decoding.
        shard_list: The JSON file that lists the videos.
        output: The Parquet table to write. Its columns are ``id``, ``reason`` (why a video cannot be decoded, or
            empty), and the name of the video's file for each encoder.
        max_failed_fraction: The fraction of the videos that may be undecodable. One always may.

    Raises:
        UserError: If more videos cannot be decoded.
    """
    entries = read_shard_list(shard_list)
    layout = Layout.above(output) or Layout(output.parent)
    records = encoder_records(spec)
    with Stage("embed", embedding_modules(*spec.encoders), output) as stage:
        parameters = spec.identity | {"encoders": {name: record.model_dump() for name, record in records.items()}}
        # The stage's own earlier result is not reused, because the files that it names may have been deleted.
        stage.describe(parameters, {shard_list: videos_digest(entries)}, distribution_versions(_LIBRARIES))
        stage.begin()

        table = {}
        tasks = []
        for entry in entries:
            files = {name: features_path(layout, entry, record) for name, record in records.items()}
            table[entry["id"]] = {"id": entry["id"], "reason": ""} | {name: path.stem for name, path in files.items()}
            missing = {name: path for name, path in files.items() if not StoredRows(path).is_complete}
            if missing:
                tasks.append(_Task(entry, missing))

        if tasks:
            with Progress(f"features {output.stem}", len(entries), "videos", len(entries) - len(tasks)) as progress:
                for id, reason in _run_tasks(spec, tasks):
                    table[id]["reason"] = reason
                    progress.advance()

        rejected = [f"{id}: {row['reason']}" for id, row in table.items() if row["reason"]]
        if len(rejected) > max(1, max_failed_fraction * len(entries)):
            raise UserError(
                f"{len(rejected)} of {len(entries)} videos cannot be decoded, such as {rejected[0]}. The same command "
                f"retries them. To skip them, raise datasets.{spec.frames.dataset}.max_failed_fraction."
            )

        schema = pa.schema(dict.fromkeys(["id", "reason", *records], pa.string()))
        write_table(output, pa.Table.from_pylist(list(table.values()), schema), stage.record)
        stage.finish({"videos": len(entries), "videos_decoded": len(tasks), "videos_rejected": len(rejected)})

"""The report's galleries: frames with their motion, and the most confident mistakes."""

import base64
from collections.abc import Collection, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pandas as pd
import simplejpeg

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards, shard_owner
from pipeline_lib.artifacts.sealing import CorruptFileError
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.experiments import EvalConfig, member_name
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.data.loading.decoding import cut
from pipeline_lib.data.loading.sampling import DEFAULT_FPS, StoredVideo, video_requests
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.motion.color_wheel import flow_to_rgb
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.report import parts
from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import Comparison
from pipeline_lib.tasks.results import Mistakes, Result, load_presentation
from pipeline_lib.utils.errors import UserError

NUM_VIDEOS = 4
MOMENTS = (0.25, 0.5, 0.75)
IMAGE_HEIGHT = 112


@dataclass(frozen=True)
class Thumbnail:
    """An image as a data URI, with its display size in pixels."""

    uri: str
    width: int
    height: int


@dataclass(frozen=True)
class Strip:
    """Sampled frames of one video, each with its motion."""

    id: str
    labels: str
    longest: float
    """Motion magnitude of full saturation, in pixels."""
    moments: list[tuple[int, Thumbnail, Thumbnail]]
    shards: tuple[Path, Path]
    """The frame shard and the motion shard."""


@dataclass(frozen=True)
class Gallery:
    """Sample videos of one dataset and motion representation."""

    dataset: str
    motion: str
    strips: list[Strip]
    unit: str = "px"


def thumbnail(image: np.ndarray, height: int = IMAGE_HEIGHT, photo: bool = False) -> Thumbnail:
    """Resize a uint8 (H, W, 3) RGB image and encode it as a data URI: JPEG if ``photo``, otherwise PNG."""
    scale = height / image.shape[0]
    width = max(1, round(image.shape[1] * scale))
    interpolation = cv2.INTER_AREA if scale < 1 else cv2.INTER_CUBIC
    resized = cv2.resize(image, (width, height), interpolation=interpolation)
    codec = "jpeg" if photo else "png"
    parameters = [cv2.IMWRITE_JPEG_QUALITY, 82] if photo else [cv2.IMWRITE_PNG_COMPRESSION, 9]
    encoded = cv2.imencode("." + codec, np.ascontiguousarray(resized[..., ::-1]), parameters)[1]
    return Thumbnail(f"data:image/{codec};base64,{base64.b64encode(encoded.tobytes()).decode()}", width, height)


def color_wheel_image(size: int = 120) -> Thumbnail:
    """Render the flow color wheel."""
    axis = np.linspace(-1.08, 1.08, 2 * size, dtype=np.float32)
    u, v = np.meshgrid(axis, axis)
    rgb = flow_to_rgb(np.stack([u, v]), maximum=1.0)
    alpha = np.where(np.hypot(u, v) <= 1, 255, 0).astype(np.uint8)
    image = np.dstack([rgb[..., ::-1], alpha])
    encoded = cv2.imencode(".png", np.ascontiguousarray(image), [cv2.IMWRITE_PNG_COMPRESSION, 9])[1]
    return Thumbnail(f"data:image/png;base64,{base64.b64encode(encoded.tobytes()).decode()}", size, size)


def motion_to_rgb(values: np.ndarray, longest: float) -> np.ndarray:
    """Convert motion (C, H, W) to RGB (H, W, 3): flow with the color wheel, a single channel in gray."""
    if len(values) == 2:
        return flow_to_rgb(values, maximum=longest)
    gray = np.clip(np.abs(values[0]) / max(longest, 1e-6), 0, 1)
    return np.repeat((255 * gray).astype(np.uint8)[..., None], 3, axis=-1)


def _chosen(layout: Layout, dataset: str) -> pd.DataFrame:
    """Order accepted videos round-robin by class, validation first. Some motion exists only for training videos."""
    table: pd.DataFrame = read_table(
        layout.manifest(dataset), ["id", "labels", "subset_1", "status", "shard"]
    ).to_pandas()
    table = table[(table["status"] == "accepted") & table["subset_1"].isin(["validation", "train"])].sort_values("id")
    table["trains"] = table["subset_1"] == "train"
    table["label"] = [", ".join(labels) for labels in table["labels"]]
    table["turn"] = table.groupby(["trains", "label"]).cumcount()
    return table.sort_values(["trains", "turn", "label", "id"])


def gallery(layout: Layout, dataset: str, frame_format: str, motion: str) -> Gallery | None:
    """Build a dataset's motion gallery, or return None if its shards have been deleted."""
    strips: list[Strip] = []
    unit, shard_dataset = "px", shard_owner(layout, dataset)
    # Cache each shard's ids, to avoid reopening it for every video that has no motion.
    with_motion: dict[Path, Collection[str]] = {}
    for row in _chosen(layout, dataset).itertuples():
        if len(strips) == NUM_VIDEOS:
            break
        paths: Sequence[Path] = (
            layout.frames(shard_dataset, frame_format, str(row.shard)),
            layout.motion(shard_dataset, frame_format, motion, str(row.shard)),
        )
        if not all(path.is_file() for path in paths) or row.id not in with_motion.get(paths[1], {row.id}):
            continue
        try:
            frames, motions = (Shard(path) for path in paths)
            with_motion[paths[1]] = motions.index.keys()
            if row.id not in frames.index or row.id not in motions.index:
                continue
            quantization = Quantization.from_record(motions.record)
            strips.append(_strip(frames, motions, quantization, str(row.id), str(row.label)))
            unit = quantization.unit
            frames.close()
            motions.close()
        except CorruptFileError:
            raise
        except (UserError, KeyError, ValueError):
            continue
    return Gallery(dataset, motion, strips, unit) if strips else None


def _strip(frames: Shard, motions: Shard, quantization: Quantization, id: str, labels: str) -> Strip:
    video = frames.videos[frames.index[id]]
    indices = sorted({int(fraction * (video.num_frames - 1)) for fraction in MOMENTS})
    values = {}
    images = {}
    for index in indices:
        images[index] = simplejpeg.decode_jpeg(frames.read(frames.index[id], index, index + 1)[0], colorspace="RGB")
        jpeg = motions.read(motions.index[id], index, index + 1)[0]
        values[index] = quantization.dequantize(decode_image(jpeg, video.height))
    magnitudes = np.concatenate([np.sqrt((value**2).sum(axis=0)).ravel() for value in values.values()])
    max_magnitude = max(float(np.quantile(magnitudes, 0.995)), 0.5)
    thumbnails = [
        (index, thumbnail(images[index], photo=True), thumbnail(motion_to_rgb(values[index], max_magnitude)))
        for index in indices
    ]
    return Strip(id, labels, max_magnitude, thumbnails, (frames.path, motions.path))


def galleries(report: Report) -> list[Gallery]:
    """Build a gallery for every motion representation used by the report's experiments or their teachers."""
    sources = dict.fromkeys(
        (experiment.dataset, experiment.frame_format, experiment.motion)
        for experiment in report.specification.experiments
        if experiment.motion is not None and experiment.frame_format is not None
    )
    built = []
    for dataset, frame_format, motion in sources:
        assert frame_format is not None
        assert motion is not None
        motion_gallery = gallery(report.layout, dataset, frame_format, motion)
        if motion_gallery is not None:
            built.append(motion_gallery)
    return built


@dataclass(frozen=True)
class MistakeGallery:
    """The most confident mistakes of an experiment's first run. ``shards`` hold their frames."""

    result: Result
    found: Mistakes
    shown: list[parts.Mistake]
    shards: list[Path]


def headlines(report: Report, comparisons: Sequence[Comparison]) -> list[Result]:
    """Select one result per dataset: the first one compared, or else the best."""
    by_dataset: dict[str, Result] = {}
    for entry in comparisons:
        if entry.difference is not None:
            by_dataset.setdefault(entry.first.experiment.dataset, entry.first)
    for dataset in dict.fromkeys(result.experiment.dataset for result in report.results):
        results = [result for result in report.results if result.experiment.dataset == dataset]
        column = load_presentation(results[0].task).columns[0]
        comparable = [
            result for result in results if (result.task, result.protocol) == (results[0].task, results[0].protocol)
        ]
        by_dataset.setdefault(
            dataset, (max if column.rising else min)(comparable, key=lambda one: one.mean(column.name))
        )
    return list(by_dataset.values())


def _input_clip(path: Path, id: str, config: Mapping[str, Any]) -> parts.Clip | None:
    """Load the center clip of a video for a model's ``InferenceConfig``; None if the shard does not have it."""
    try:
        with closing(Shard(path)) as shard:
            video = shard.videos[row := shard.index[id]]
            stored = StoredVideo(
                0, video.num_frames, video.height, video.width, video.fps, id, config["frame_format"].get("fps")
            )
            (request,) = video_requests(EvalConfig(num_clips=1), SamplingConfig(**config["sampling"]), stored)
            request = request.as_pairs(video.num_frames) if request.frame_offset else request
            indices = [index for index in request.indices(video.num_frames).tolist() if index >= 0]
            frames = [cut(simplejpeg.decode_jpeg(shard.read(row, i, i + 1)[0]), request) for i in indices]
    except (UserError, KeyError, ValueError):
        return None
    span = video.num_frames if request.frames else request.stride * len(frames)
    return parts.Clip(np.stack(frames), span / (video.fps or DEFAULT_FPS))


def mistake_galleries(report: Report, comparisons: Sequence[Comparison]) -> list[MistakeGallery]:
    """Build a gallery from the first run of each dataset's headline result, skipping models without mistakes."""
    galleries = []
    for result in headlines(report, comparisons):
        run, experiment = result.runs[0], result.experiment
        found = load_presentation(result.task).mistakes(run.predictions, parts.MAX_MISTAKES)
        if not (ids := [mistake.id for mistake in found.most_confident]):
            continue
        # An ensemble is shown with the input of its first member.
        name = member_name(experiment.members[0])[0] if experiment.members else experiment.name
        config = next((one.get("config") for key, one in report.trainings.items() if key.startswith(f"{name}/")), None)
        shards = frames_shards(report.layout, experiment.dataset, experiment.frame_format or "", ids) if config else {}
        shown = [
            parts.Mistake(
                mistake.truth,
                mistake.prediction,
                f"probability {mistake.confidence:.2f}; {mistake.id}",
                _input_clip(shards[mistake.id], mistake.id, config) if config and mistake.id in shards else None,
            )
            for mistake in found.most_confident
        ]
        galleries.append(MistakeGallery(result, found, shown, sorted(set(shards.values()))))
    return galleries

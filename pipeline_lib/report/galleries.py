"""The report's galleries: frames with their motion, and the most confident mistakes."""

import math
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import simplejpeg
from PIL import Image

from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards, shard_owner
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.experiments import EvalConfig, member_name
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.jpeg import cut
from pipeline_lib.loading.sampling import DEFAULT_FPS, StoredVideo, video_requests
from pipeline_lib.motion.color_wheel import field_to_rgb, full_scale
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.report.collect import Report
from pipeline_lib.report.plotting import image_url
from pipeline_lib.report.results import Mistake, Result, load_presentation
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard

NUM_VIDEOS = 4
MOMENTS = (0.25, 0.5, 0.75)
IMAGE_HEIGHT = 112
MAX_MISTAKES = 12
MAX_FRAMES = 32


class Strip(NamedTuple):
    """Sampled frames of one video, each with its motion."""

    id: str
    labels: str
    max_magnitude: float
    """Motion magnitude of full saturation, in ``unit``."""
    unit: str
    moments: list[tuple[int, str, str]]
    """Frame index, and the data URLs of the frame and of its motion."""


class Gallery(NamedTuple):
    """Sample videos of one dataset and motion representation."""

    dataset: str
    motion: str
    strips: list[Strip]


def _thumbnail(image: np.ndarray, file_format: str) -> str:
    width = max(1, round(image.shape[1] * IMAGE_HEIGHT / image.shape[0]))
    return image_url(Image.fromarray(image).resize((width, IMAGE_HEIGHT)), file_format, quality=82)


def _ordered_videos(layout: Layout, dataset: str) -> pd.DataFrame:
    """Order accepted videos round-robin by class, validation first. Some motion exists only for training videos."""
    table: pd.DataFrame = read_table(
        layout.manifest(dataset), ["id", "labels", "subset_1", "status", "shard"]
    ).to_pandas()
    table = table[(table["status"] == "accepted") & table["subset_1"].isin(["validation", "train"])].sort_values("id")
    table["trains"] = table["subset_1"] == "train"
    table["label"] = [", ".join(labels) for labels in table["labels"]]
    table["turn"] = table.groupby(["trains", "label"]).cumcount()
    return table.sort_values(["trains", "turn", "label", "id"])


def _strips(report: Report, dataset: str, frame_format: str, motion: str) -> list[Strip]:
    """Render frames and motion for the first ``NUM_VIDEOS`` videos that have both."""
    layout = report.layout
    strips: list[Strip] = []
    owner = shard_owner(layout, dataset)
    # Avoid reopening a shard for every video that has no motion.
    open_shard = cache(Shard)

    for id, labels, shard in _ordered_videos(layout, dataset)[["id", "label", "shard"]].itertuples(index=False):
        if len(strips) == NUM_VIDEOS:
            break
        paths = layout.frames(owner, frame_format, shard), layout.motion(owner, frame_format, motion, shard)
        if not all(path.is_file() for path in paths):
            continue

        try:
            frames, motions = map(open_shard, paths)
            if id in motions.index and id in frames.index:
                strips.append(_strip(frames, motions, id, labels))
                report.inputs += paths
        except CorruptFileError:
            raise
        except (UserError, KeyError, ValueError):
            continue
    return strips


def _strip(frames: Shard, motions: Shard, id: str, labels: str) -> Strip:
    video = frames.videos[frames.index[id]]
    quantization = Quantization.from_record(motions.record)
    indices = sorted({int(fraction * (video.num_frames - 1)) for fraction in MOMENTS})
    jpegs = [motions.read(motions.index[id], index, index + 1)[0] for index in indices]
    fields = np.stack([quantization.dequantize(decode_image(jpeg, video.height)) for jpeg in jpegs])
    max_magnitude = full_scale(fields)
    moments = []
    for index, field in zip(indices, fields, strict=True):
        frame = simplejpeg.decode_jpeg(frames.read(frames.index[id], index, index + 1)[0])
        colors = field_to_rgb(field, max_magnitude, signed=fields.min() < 0)
        moments.append((index, _thumbnail(frame, "jpeg"), _thumbnail(colors, "png")))
    return Strip(id, labels, max_magnitude, quantization.unit, moments)


def galleries(report: Report) -> list[Gallery]:
    """Build a gallery for every motion representation that the experiments use, unless its shards were deleted.

    The shards that are read are added to ``report.inputs``.
    """
    sources = dict.fromkeys(
        (experiment.dataset, experiment.frame_format, experiment.motion)
        for experiment in report.spec.experiments
        if experiment.motion is not None and experiment.frame_format is not None
    )
    candidates = [Gallery(dataset, motion, _strips(report, dataset, name, motion)) for dataset, name, motion in sources]
    return [gallery for gallery in candidates if gallery.strips]


class Clip(NamedTuple):
    """uint8 RGB frames (T, H, W, 3) that cover ``seconds`` of a video."""

    frames: np.ndarray
    seconds: float

    @property
    def animation(self) -> str:
        """The clip as an animated WebP data URL that plays in real time."""
        frames = self.frames[:: math.ceil(len(self.frames) / MAX_FRAMES)]
        first, *others = map(Image.fromarray, frames)
        duration = round(1000 * self.seconds / len(frames))
        return image_url(first, "webp", save_all=True, append_images=others, duration=duration, loop=0, quality=70)


class MistakeGallery(NamedTuple):
    """All mistakes of an experiment's first replicate, and the most confident ones with frames from ``shards``."""

    result: Result
    mistakes: list[Mistake]
    clips: dict[str, Clip | None]
    """Video id → the network's input, for the mistakes that are shown. None if the frames were deleted."""
    shards: list[Path]


def _input_clip(path: Path, id: str, config: Mapping[str, Any]) -> Clip | None:
    """Load the center clip of a video for a model's ``InferenceConfig``; None if the shard does not have it."""
    try:
        shard = Shard(path)
        format_fps = config["frame_format"].get("fps")
        row = shard.index[id]
        video = shard.videos[row]
        stored = StoredVideo(0, video.num_frames, video.height, video.width, video.fps, id, format_fps)
        (request,) = video_requests(EvalConfig(num_clips=1), SamplingConfig(**config["sampling"]), stored)
        request = request.as_pairs(video.num_frames) if request.frame_offset else request
        indices = [index for index in request.indices(video.num_frames).tolist() if index >= 0]
        frames = [cut(simplejpeg.decode_jpeg(shard.read(row, i, i + 1)[0]), request) for i in indices]
    except (UserError, KeyError, ValueError):
        return None
    span = video.num_frames if request.frames else request.stride * len(frames)
    return Clip(np.stack(frames), span / (video.fps or DEFAULT_FPS))


def mistake_galleries(report: Report) -> list[MistakeGallery]:
    """Build a gallery from the first replicate of each dataset's headline result, if it has mistakes.

    The shards that are read are added to ``report.inputs``.
    """
    galleries = []
    for result in report.headlines:
        experiment = result.experiment
        mistakes = load_presentation(result.task).mistakes(result.replicates[0].predictions)
        clips: dict[str, Clip | None] = {mistake.id: None for mistake in mistakes[:MAX_MISTAKES]}
        if not clips:
            continue
        # An ensemble is shown with the input of its first member.
        name = member_name(experiment.members[0])[0] if experiment.members else experiment.name
        config = report.trainings.get(report.first_replicate(name) or "", {}).get("config")
        shards = []
        if config:
            paths = frames_shards(report.layout, experiment.dataset, experiment.frame_format or "", clips)
            clips |= {id: _input_clip(path, id, config) for id, path in paths.items()}
            shards = sorted(set(paths.values()))
        galleries.append(MistakeGallery(result, mistakes, clips, shards))
        report.inputs += shards
    return galleries

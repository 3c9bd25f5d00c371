"""The report's galleries: frames with their motion, and the most confident mistakes."""

import base64
from collections.abc import Collection, Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import simplejpeg

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards, shard_owner
from pipeline_lib.artifacts.sealing import CorruptFileError
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.motion.color_wheel import flow_to_rgb
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import Comparison
from pipeline_lib.tasks.results import Mistake, Mistakes, Result, load_presentation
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


NUM_MISTAKES = 12
"""Number of mistakes shown per experiment."""
MISTAKE_HEIGHT = 84


@dataclass(frozen=True)
class ShownMistake:
    """One mistake in the report.

    Attributes:
        mistake: the video, its label and the prediction.
        recognized_by: other experiments that classify the video correctly under the same protocol.
        moments: (frame index, thumbnail) pairs in temporal order; empty if the frames are unavailable.
        shard: source of the thumbnails, or None.
    """

    mistake: Mistake
    recognized_by: list[str]
    moments: list[tuple[int, Thumbnail]]
    shard: Path | None


@dataclass(frozen=True)
class MistakeGallery:
    """The mistakes of one experiment on one dataset.

    Attributes:
        result: the experiment under its protocol.
        run: the run shown, as ``split-seed``.
        found: the mistakes and their total count.
        shown: the most confident mistakes with thumbnails.
    """

    result: Result
    run: str
    found: Mistakes
    shown: list[ShownMistake]

    @property
    def num_with_images(self) -> int:
        """Number of mistakes that have thumbnails."""
        return sum(bool(entry.moments) for entry in self.shown)


def headlines(report: Report, comparisons: Sequence[Comparison]) -> list[Result]:
    """Select one result per dataset: the first one compared, or else the best."""
    by_dataset: dict[str, Result] = {}
    for entry in comparisons:
        if entry.difference is not None:
            by_dataset.setdefault(entry.first.experiment.dataset, entry.first)
    for dataset in dict.fromkeys(result.experiment.dataset for result in report.results):
        results = [result for result in report.results if result.experiment.dataset == dataset]
        column = load_presentation(results[0].task).columns[0].name
        comparable = [
            result for result in results if (result.task, result.protocol) == (results[0].task, results[0].protocol)
        ]
        by_dataset.setdefault(dataset, max(comparable, key=lambda result: result.mean(column)))
    return list(by_dataset.values())


def _frame_format(report: Report, result: Result) -> str | None:
    """Return an experiment's frame format. Ensembles borrow that of another experiment on the dataset."""
    experiment = result.experiment
    formats = [other.frame_format for other in report.specification.experiments if other.dataset == experiment.dataset]
    return experiment.frame_format or next((name for name in formats if name is not None), None)


def _moments(path: Path, id: str) -> list[tuple[int, Thumbnail]]:
    """Load a few thumbnails of a video, or none if the shard is unreadable or lacks it."""
    try:
        with closing(Shard(path)) as shard:
            row = shard.index[id]
            indices = sorted({int(fraction * (shard.videos[row].num_frames - 1)) for fraction in MOMENTS})
            jpegs = [shard.read(row, index, index + 1)[0] for index in indices]
        images = [simplejpeg.decode_jpeg(jpeg, colorspace="RGB") for jpeg in jpegs]
    except (UserError, KeyError, ValueError):
        return []
    return [(index, thumbnail(image, MISTAKE_HEIGHT, photo=True)) for index, image in zip(indices, images, strict=True)]


def mistake_galleries(report: Report, comparisons: Sequence[Comparison]) -> list[MistakeGallery]:
    """Build a gallery from the first run of each dataset's headline result, skipping models without mistakes."""
    galleries = []
    for result in headlines(report, comparisons):
        presentation, run, dataset = load_presentation(result.task), result.runs[0], result.experiment.dataset
        mistakes = presentation.mistakes(run.predictions, NUM_MISTAKES)
        ids = [mistake.id for mistake in mistakes.most_confident]
        if not ids:
            continue
        recognized = {}
        for other in report.results:
            same_split = [
                other_run.predictions
                for other_run in other.runs
                if (other_run.split, other_run.metrics["manifest"]) == (run.split, run.metrics["manifest"])
            ]
            if (
                other.name != result.name
                and (other.task, other.protocol) == (result.task, result.protocol)
                and same_split
            ):
                recognized[other.name] = presentation.recognized(same_split[0], ids)
        frame_format = _frame_format(report, result)
        shards = {} if frame_format is None else frames_shards(report.layout, dataset, frame_format, ids)
        entries = []
        for mistake in mistakes.most_confident:
            shard = shards.get(mistake.id)
            thumbnails = [] if shard is None else _moments(shard, mistake.id)
            others = [name for name, correct_ids in recognized.items() if mistake.id in correct_ids]
            entries.append(ShownMistake(mistake, others, thumbnails, shard if thumbnails else None))
        galleries.append(MistakeGallery(result, f"{run.split}-{run.seed}", mistakes, entries))
    return galleries

"""Galleries of a model's most confident mistakes, with thumbnails from the stored frames."""

from collections.abc import Sequence
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import simplejpeg

from pipeline_lib.artifacts.manifest_summary import frames_shards
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import Comparison
from pipeline_lib.report.flow_gallery import MOMENTS, Thumbnail, thumbnail
from pipeline_lib.tasks.results import Mistake, Mistakes, Result, load_presentation
from pipeline_lib.utils.errors import UserError

NUM_MISTAKES = 12
"""Number of mistakes shown per experiment."""
IMAGE_HEIGHT = 84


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
    return [(index, thumbnail(image, IMAGE_HEIGHT, photo=True)) for index, image in zip(indices, images, strict=True)]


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

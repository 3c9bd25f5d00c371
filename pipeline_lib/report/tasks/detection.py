"""Report content for detection: mAP, per-class AP and keyframes with boxes."""

import heapq
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import simplejpeg

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos, pseudo_values
from pipeline_lib.report.results import (
    ClassDifference,
    Groups,
    MetricColumn,
    Presentation,
    ReportSection,
    Result,
    SplitReplicates,
    group_by,
    per_class,
)
from pipeline_lib.tasks.detection.boxes import MIN_IOU, overlap
from pipeline_lib.tasks.detection.metrics import DetectionMetrics
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.files import common_ids
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import data_url, load_template
from pipeline_lib.video.shards import Shard

NUM_IMAGES = 6
"""Number of keyframes in each of the best and worst galleries."""
NUM_CLASSES = 3
"""Number of classes listed per box."""


class RatedKeyframe(NamedTuple):
    """A keyframe of the video at ``row``, with the score that the model gives to its true actions."""

    score: float
    row: int
    keyframe: int


def _rate_keyframes(file: DetectionFile, row: int) -> Iterator[RatedKeyframe]:
    """Rate the keyframes of a video that have an annotated action.

    A keyframe's score is the mean, over ground-truth (person, action) pairs, of the action's score in the box with the
    highest IoU, or 0 if that IoU is below 0.5. Boxes with score 0 are suppressed duplicates and are ignored.
    """
    boxes = file.read(row)
    truth = file.videos[row].truth
    for keyframe in np.unique(truth.keyframe[truth.label >= 0]).tolist():
        people = truth.take((truth.keyframe == keyframe) & (truth.label >= 0))
        is_here = boxes.keyframe == keyframe
        scores = boxes.scores[is_here][:, people.label].T
        ious = overlap(people.corners[:, None], boxes.corners[is_here]) * (scores > 0)
        is_match = ious == ious.max(axis=1, keepdims=True, initial=MIN_IOU)
        yield RatedKeyframe(float((scores * is_match).max(axis=1, initial=0).mean()), row, keyframe)


def chosen_keyframes(file: DetectionFile, count: int = NUM_IMAGES) -> tuple[list[RatedKeyframe], list[RatedKeyframe]]:
    """Select the ``count`` best and worst keyframes, at most one per video in each group."""
    best = []
    worst = []
    for row in range(len(file.videos)):
        rated = sorted(_rate_keyframes(file, row))
        best += rated[-1:]
        worst += rated[:1]
    return heapq.nlargest(count, best), heapq.nsmallest(count, worst)


def _annotations(file: DetectionFile, item: RatedKeyframe) -> dict[str, Any]:
    """Return a keyframe's annotated people (``truth``) and its highest-scoring boxes (``people``), in percent."""
    truth = file.videos[item.row].truth
    truth = truth.take((truth.keyframe == item.keyframe) & (truth.label >= 0))
    annotated = []
    for corners in np.unique(truth.corners, axis=0):
        labels = truth.label[(truth.corners == corners).all(axis=1)]
        annotated.append((100 * corners, ", ".join(file.classes[label] for label in labels)))
    boxes = file.read(item.row)
    rows = np.flatnonzero(boxes.keyframe == item.keyframe)
    people = []
    for row in heapq.nlargest(max(3, len(annotated)), rows, key=lambda row: boxes.scores[row].max()):
        true_labels = truth.label[overlap(truth.corners, boxes.corners[row]) >= MIN_IOU]
        order = np.argsort(-boxes.scores[row], kind="stable")[:NUM_CLASSES]
        classes = [(file.classes[label], boxes.scores[row, label], label in true_labels) for label in order]
        people.append((100 * boxes.corners[row], classes))
    return {"truth": annotated, "people": people}


def _load_keyframes(
    file: DetectionFile, shards: Mapping[str, Path], chosen: Sequence[RatedKeyframe]
) -> Iterator[dict[str, Any]]:
    """Yield the selected keyframes with their JPEG images, skipping those whose frames are unavailable."""
    for item in chosen:
        video = file.videos[item.row]
        frame = int(video.frames[item.keyframe])
        try:
            with closing(Shard(shards[video.id])) as shard:
                (jpeg,) = shard.read(shard.index[video.id], frame, frame + 1)
        except (UserError, KeyError):
            continue
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
        image = {"image": data_url(jpeg), "width": width, "height": height}
        yield {"id": video.id, "time": video.times[item.keyframe], **image, **_annotations(file, item)}


def _compared(split: SplitReplicates) -> tuple[list[DetectionMetrics], list[str], list[np.ndarray]]:
    """Load comparable evaluations.

    Returns:
        The evaluations, their common video ids, and for each the index into these ids of every keyframe, or −1.
    """
    replicates = [DetectionMetrics(path) for path in split.paths]
    ids = common_ids([replicate.file for replicate in replicates], split.names)
    pair = " and ".join(split.names)
    if any(replicate.names != replicates[0].names for replicate in replicates):
        raise UserError(f"{pair} are evaluated on different classes.")
    evaluators = dict.fromkeys(f"`{replicate.evaluator}`" for replicate in replicates)
    if len(evaluators) > 1:
        raise UserError(
            f"{pair} use different evaluators, {' and '.join(evaluators)}, which alone can change frame-mAP by "
            "several points: use one protocol."
        )
    keyframe_times = set()
    for replicate in replicates:
        keyframe_times.add(tuple(replicate.file.videos[row].times.tobytes() for row in replicate.file.rows(ids)))
    if len(keyframe_times) > 1:
        raise UserError(f"{pair} are evaluated on different keyframes: use one protocol.")
    videos = [
        pd.Index(ids).get_indexer(pd.Index(replicate.file.ids))[replicate.video_of_keyframe] for replicate in replicates
    ]
    return replicates, ids, videos


DATA_FILES = ("keyframes.html.j2",)
"""Report templates next to this module, included in the code fingerprint."""


class DetectionPresentation(Presentation):
    """``Presentation`` for detection."""

    columns = (
        MetricColumn("frame_map", "Frame-mAP", "Frame-mAP is the mean average precision at IoU 0.5."),
        MetricColumn(
            "video_map", "Video-mAP", "Video-mAP is the same metric for action tubes (boxes linked across frames)."
        ),
        MetricColumn(
            "proposal_recall",
            "Recall of boxes",
            "Box recall is the fraction of people covered by a box; the others cannot be detected.",
            reported=False,
        ),
        MetricColumn(
            "class_fraction",
            "Guess",
            "“Guess” is the mean class frequency, which is the chance level with ground-truth boxes.",
            reported=False,
        ),
    )
    class_metric = "average precision"
    examples = "boxes"
    pools_splits = False

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Also name the evaluator."""
        return f"{super().describe(metrics)}, by the rules of `{metrics['evaluator']}`"

    def difference(self, split: SplitReplicates, groups: Groups) -> Difference:
        """Compute the frame-mAP difference. It is not a mean over videos, so every resample recomputes it."""
        replicates, ids, videos = _compared(split)
        resampled = ResampledGroups.of(ids, groups)

        def values_of(index: int) -> np.ndarray:
            match = replicates[index].match(replicates[index].evaluator)
            # Index −1 selects the appended weight 0.
            return pseudo_values(lambda counts: match.mean(np.append(counts, 0)[videos[index]]), resampled)

        values = np.array([values_of(index) for index in range(len(replicates))])
        return difference_of_videos(*split.separate(values), split.paired, resampled, limit=1.0)

    def class_scores(self, result: Result) -> pd.DataFrame:
        """Average each class's AP over the replicates. ``chance`` is its frequency in percent."""
        # Splits have different ground truth, and some may lack a class.
        splits = per_class(result.of_splits).query("num_boxes > 0")
        table = splits.groupby("class", sort=False).agg(boxes=("num_boxes", "sum"), chance=("share", "mean"))
        scores = per_class(result.replicates).groupby("class")["average_precision"].mean()
        return table.assign(chance=100 * table["chance"], score=scores)

    def class_differences(self, split: SplitReplicates) -> list[ClassDifference]:
        """Compare the AP of each class that has ground truth in the common videos."""
        replicates, _, videos = _compared(split)
        weights = [(video >= 0).astype(np.int64) for video in videos]
        aps = np.array(
            [
                replicate.match(replicate.evaluator).average_precisions(weight)
                for replicate, weight in zip(replicates, weights, strict=True)
            ]
        )
        first_aps, second_aps = (side.mean(axis=0).tolist() for side in split.separate(aps))
        names = replicates[0].names
        truth = replicates[0].truth
        counts = np.bincount(truth.label[videos[0][truth.keyframe] >= 0], minlength=len(names)).tolist()
        return [ClassDifference(*row) for row in zip(names, counts, first_aps, second_aps, strict=True) if row[1]]

    def sections(self, results: Sequence[Result]) -> list[ReportSection]:
        """Render the best and worst keyframes."""
        template = load_template(__package__, DATA_FILES)
        return [ReportSection("keyframes", "Keyframes", template.render(galleries=_galleries(results)))]


def _galleries(results: Sequence[Result]) -> dict[str, list[dict[str, Any]]]:
    """Return title → keyframes, with the best and the worst of the best experiment on each dataset."""
    galleries = {}
    for dataset, candidates in group_by(results, lambda result: result.dataset).items():
        best = max(candidates, key=lambda result: result.mean("frame_map"))
        # An ensemble has no frame format of its own.
        frame_format = next(filter(None, (result.experiment.frame_format for result in [best, *candidates])), None)
        file = DetectionFile(best.replicates[0].predictions)
        layout = Layout.above(file.path)
        if frame_format is None or layout is None:
            continue
        for title, chosen in zip(("highest", "lowest"), chosen_keyframes(file), strict=True):
            shards = frames_shards(layout, dataset, frame_format, [file.ids[item.row] for item in chosen])
            keyframes = list(_load_keyframes(file, shards, chosen))
            if keyframes:
                galleries[f"{best.name} on {dataset}: the {title} scores for the true actions"] = keyframes
    return galleries


PRESENTATION = DetectionPresentation()

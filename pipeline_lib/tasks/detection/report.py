"""Report content for detection: mAP, per-class AP and keyframes with boxes."""

import base64
from collections.abc import Mapping, Sequence
from contextlib import closing
from statistics import fmean
from typing import Any, NamedTuple

import matplotlib as mpl
import numpy as np
import simplejpeg
from markupsafe import Markup
from matplotlib.figure import Figure

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.manifest_summary import frames_shards
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, resamples
from pipeline_lib.tasks.detection.boxes import MIN_IOU, overlap
from pipeline_lib.tasks.detection.metrics import Evaluation
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.tasks.files import common_ids
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import (
    ClassDifference,
    Column,
    Files,
    Groups,
    Names,
    Presentation,
    Result,
    Row,
    Section,
    TaskResults,
    class_tables,
)
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import templates

MAX_BARS = 30
NUM_IMAGES = 6
"""Number of keyframes in each of the best and worst galleries."""
NUM_CLASSES = 3
"""Number of classes listed per box."""


class _Rated(NamedTuple):
    score: float
    row: int
    keyframe: int


def rated_keyframes(file: DetectionFile) -> list[_Rated]:
    """Return each video's best and worst keyframe, sorted by descending score.

    A keyframe's score is the mean, over ground-truth (person, action) pairs, of the action's score in the box with the
    highest IoU, or 0 if that IoU is below 0.5. Boxes with score 0 are suppressed duplicates and are ignored.
    """
    rated: list[_Rated] = []
    for row, video in enumerate(file.videos):
        scored = file.read(row)
        scores = []
        truth = video.truth.take(video.truth.label >= 0)
        for keyframe in np.unique(truth.keyframe).tolist():
            people = truth.take(truth.keyframe == keyframe)
            mask = scored.keyframe == keyframe
            if mask.any():
                label_scores = scored.scores[mask][:, people.label].T
                ious = overlap(people.corners[:, None], scored.corners[mask][None]) * (label_scores > 0)
                best = np.take_along_axis(label_scores, ious.argmax(axis=1)[:, None], axis=1)[:, 0]
                scores.append(_Rated(float((best * (ious.max(axis=1) >= MIN_IOU)).mean()), row, keyframe))
            else:
                scores.append(_Rated(0.0, row, keyframe))
        if scores:
            rated += {max(scores), min(scores)}
    return sorted(rated, key=lambda item: (-item.score, item.row, item.keyframe))


def chosen_keyframes(file: DetectionFile, count: int = NUM_IMAGES) -> tuple[list[_Rated], list[_Rated]]:
    """Select the ``count`` best and worst keyframes, at most one per video in each group."""

    def distinct(rated: Sequence[_Rated]) -> list[_Rated]:
        by_video: dict[int, _Rated] = {}
        for item in rated:
            by_video.setdefault(item.row, item)
        return list(by_video.values())[:count]

    rated = rated_keyframes(file)
    return distinct(rated), distinct(rated[::-1])


def _percent(corners: np.ndarray) -> list[float]:
    return [round(100 * float(value), 2) for value in corners]


def _annotations(file: DetectionFile, item: _Rated) -> dict[str, Any]:
    """Return a keyframe's annotated people (``truth``) and its highest-scoring boxes (``people``), in percent."""
    video = file.videos[item.row]
    scored = file.read(item.row)
    truth = video.truth.take((video.truth.keyframe == item.keyframe) & (video.truth.label >= 0))
    annotated = []
    people = []
    for corners in np.unique(truth.corners, axis=0):
        labels = truth.label[(truth.corners == corners).all(axis=1)]
        annotated.append((_percent(corners), ", ".join(file.classes[label] for label in labels)))
    boxes = np.flatnonzero(scored.keyframe == item.keyframe)
    for box in boxes[np.argsort(-scored.scores[boxes].max(axis=1), kind="stable")][: max(3, len(annotated))]:
        true_labels = truth.label[overlap(truth.corners, scored.corners[box][None]) >= MIN_IOU]
        order = np.argsort(-scored.scores[box], kind="stable")[:NUM_CLASSES]
        classes = [(file.classes[label], float(scored.scores[box, label]), label in true_labels) for label in order]
        people.append((_percent(scored.corners[box]), classes))
    rectangles = [(corners, "found") for corners, _ in people] + [(corners, "true") for corners, _ in annotated]
    return {"truth": annotated, "people": people, "rectangles": rectangles}


def _shown_keyframes(file: DetectionFile, dataset: str, frame_format: str, chosen: Sequence[_Rated]) -> list[Row]:
    """Load the selected keyframes with their JPEG images, skipping those whose frames are unavailable."""
    layout = Layout.above(file.path)
    if layout is None or not chosen:
        return []
    shards = frames_shards(layout, dataset, frame_format, [file.ids[item.row] for item in chosen])
    keyframes = []
    for item in chosen:
        video = file.videos[item.row]
        try:
            with closing(Shard(shards[video.id])) as shard:
                frame = int(video.frames[item.keyframe])
                (jpeg,) = shard.read(shard.index[video.id], frame, frame + 1)
        except (UserError, KeyError):
            continue
        height, width, _, _ = simplejpeg.decode_jpeg_header(jpeg)
        image = {"image": base64.b64encode(jpeg).decode(), "width": width, "height": height}
        keyframes.append({"id": video.id, "time": video.times[item.keyframe], **image, **_annotations(file, item)})
    return keyframes


def _compared(paths: Files, names: Names) -> tuple[list[Evaluation], list[str], list[np.ndarray]]:
    """Load comparable evaluations.

    Returns:
        The evaluations, their common video ids, and for each the index into these ids of every keyframe, or −1.
    """
    runs = [Evaluation.of(path) for path in paths]
    ids = common_ids([run.file for run in runs], names)
    pair = " and ".join(names)
    if any(run.names != runs[0].names for run in runs):
        raise UserError(f"{pair} are evaluated on different classes.")
    evaluators = dict.fromkeys(f"`{run.protocol.evaluator}`" for run in runs)
    if len(evaluators) > 1:
        raise UserError(
            f"{pair} use different evaluators, {' and '.join(evaluators)}, which alone can change frame-mAP by "
            "several points: use one protocol."
        )
    index = {id: row for row, id in enumerate(ids)}
    keyframe_times = set()
    videos = []
    for run in runs:
        times = {video.id: tuple(video.times.tolist()) for video in run.file.videos}
        keyframe_times.add(tuple(times[id] for id in ids))
        common_rows = np.array([index.get(id, -1) for id in run.file.ids])
        videos.append(common_rows[run.video_of_keyframe])
    if len(keyframe_times) > 1:
        raise UserError(f"{pair} are evaluated on different keyframes: use one protocol.")
    return runs, ids, videos


def action_differences(task_results: TaskResults) -> Sequence[RenderedPlot]:
    """Plot per-class AP differences as bars, limited to the largest gains and losses."""
    plots = []
    for first, second in task_results.pairs:
        rows = PRESENTATION.class_differences_over_splits(first, second, weighted=False)
        if not any(row.difference for row in rows):
            continue
        half = MAX_BARS // 2
        rows = rows if len(rows) <= MAX_BARS else rows[:half] + rows[-half:]
        values = [100 * row.difference for row in rows]
        with mpl.rc_context(STYLE):
            figure = Figure(figsize=(7.8, 0.8 + 0.27 * len(rows)), layout="constrained")
            axes = figure.subplots()
            axes.grid(axis="x")
            axes.set_axisbelow(True)
            axes.barh(range(len(rows)), values, color=[COLORS[2] if value > 0 else COLORS[5] for value in values])
            axes.set_yticks(range(len(rows)), [f"{row.name} ({row.count})" for row in rows])
            axes.set_ylim(len(rows) - 0.5, -0.5)
            axes.tick_params(axis="y", length=0)
            axes.set_xlabel("difference in average precision, points")
        label = f"{first.name} − {second.name}"
        caption = f"{label}, average precision per class (number of boxes in parentheses)."
        plots.append(RenderedPlot(figure, f"Average precision per class: {label}", caption))
    return plots


DATA_FILES = ("classes.html.j2", "keyframes.html.j2")
"""Report templates next to this module, included in the code fingerprint."""


class DetectionPresentation(Presentation):
    """``Presentation`` for detection."""

    columns = (
        Column("frame_map", "Frame-mAP", ("frame_map_interval_low", "frame_map_interval_high")),
        Column("video_map", "Video-mAP"),
        Column("proposal_recall", "Recall of boxes", reported=False),
        Column("class_fraction", "Guess", reported=False),
    )
    plots = (
        Plot("action-differences", "actions", "two detectors evaluated on the same keyframes", action_differences),
    )
    counted = "boxes"

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the table columns."""
        sentences = {
            "frame_map": "Frame-mAP is the mean average precision at IoU 0.5. Below it is the 95 % interval from a "
            "bootstrap over videos or, with several runs, the standard deviation over all splits and seeds.",
            "video_map": "Video-mAP is the same metric for action tubes (boxes linked across frames).",
            "proposal_recall": "Box recall is the fraction of people covered by a box; the others cannot be detected.",
            "class_fraction": "“Guess” is the mean class frequency, which is the chance level with ground-truth boxes.",
        }
        text = " ".join(sentences[column.name] for column in columns)
        return f"In percent. {text} ★ marks the highest Frame-mAP."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        counts = f"({metrics['num_videos']} videos, {metrics['num_clips']} keyframes, {metrics['num_boxes']} boxes)"
        if not metrics["metrics"]:
            return f"no ground truth {counts}"
        value = 100 * metrics["metrics"]["frame_map"]
        return f"Frame-mAP {value:.2f} % by the rules of `{metrics['evaluator']}` {counts}"

    def difference(self, first: Files, second: Files, names: Names, paired: bool, groups: Groups) -> Difference:
        """Compute the frame-mAP difference. It is not a mean over videos, so every resample recomputes it."""
        runs, ids, videos = _compared([*first, *second], names)
        resampled = ResampledGroups.of(ids, groups)
        matches = [run.match() for run in runs]

        def maps(counts: np.ndarray) -> list[np.ndarray]:
            # Index −1 selects the appended weight 0.
            values = [match.mean(np.append(counts, 0)[video]) for match, video in zip(matches, videos, strict=True)]
            return np.split(np.array(values), [len(first)])

        resampled_maps = (maps(counts[resampled.of_videos]) for counts in resamples(len(resampled.names)))
        draws = np.array([ours.mean() - theirs.mean() for ours, theirs in resampled_maps])
        first_maps, second_maps = maps(np.ones(len(ids), np.int64))
        return Difference.of_runs(first_maps, second_maps, draws, len(ids), paired, resampled)

    def class_differences(self, first: Files, second: Files) -> list[ClassDifference]:
        """Compare the AP of each class that has ground truth in the common videos."""
        runs, _, videos = _compared([*first, *second], ("the first", "the second"))
        weights = [(video >= 0).astype(np.int64) for video in videos]
        aps = np.array([run.match().average_precisions(weight) for run, weight in zip(runs, weights, strict=True)])
        first_aps, second_aps = (side.mean(axis=0).tolist() for side in np.split(aps, [len(first)]))
        names = runs[0].names
        truth = runs[0].truth
        counts = np.bincount(truth.label[videos[0][truth.keyframe] >= 0], minlength=len(names)).tolist()
        return [ClassDifference(*row) for row in zip(names, counts, first_aps, second_aps, strict=True) if row[1]]

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the per-class AP and keyframe sections."""
        environment = templates(__package__, DATA_FILES)
        empties = [
            {"name": result.name, **result.runs[0].metrics["empty_keyframes"]}
            for result in results
            if result.runs[0].metrics["empty_keyframes"]["keyframes"] and _predicts_boxes(result)
        ]
        tables = class_tables(results, class_rows)
        classes = environment.get_template("classes.html.j2").render(tables=tables, empties=empties)
        keyframes = environment.get_template("keyframes.html.j2").render(galleries=_galleries(results))
        return [Section("actions", "Actions", Markup(classes)), Section("keyframes", "Keyframes", Markup(keyframes))]


def _predicts_boxes(result: Result) -> bool:
    """Return whether boxes are predicted rather than annotated, so that they can occur on empty keyframes."""
    protocol = result.runs[0].metrics["provenance"]["parameters"]["protocol"]
    objective = result.experiment.objective
    return protocol["proposals"] is not None or (objective is not None and objective.proposes_boxes)


def class_rows(results: Sequence[Result]) -> list[Row]:
    """Return each class's APs, averaged over runs, for ``class_tables``."""
    rows = []
    # Splits have different ground truth, and some may lack a class.
    for label, entries in enumerate(zip(*(run.metrics["per_class"] for run in results[0].of_splits), strict=True)):
        present = [entry for entry in entries if entry["num_boxes"]]
        if not present:
            continue
        scores = []
        for result in results:
            aps = [run.metrics["per_class"][label]["average_precision"] for run in result.runs]
            aps = [value for value in aps if value is not None]
            scores.append(fmean(aps) if aps else None)
        num_boxes = sum(entry["num_boxes"] for entry in present)
        prior = fmean(entry["share"] for entry in present)
        rows.append({"name": present[0]["class"], "num_boxes": num_boxes, "share": prior, "scores": scores})
    return rows


def _galleries(results: Sequence[Result]) -> list[dict[str, Any]]:
    """Collect the best and worst keyframes of the best experiment on each dataset."""
    galleries = []
    for dataset in dict.fromkeys(result.experiment.dataset for result in results):
        candidates = [result for result in results if result.experiment.dataset == dataset]
        best = max(candidates, key=lambda result: result.mean("frame_map"))
        frame_format = next((r.experiment.frame_format for r in [best, *candidates] if r.experiment.frame_format), None)
        if frame_format is None:
            continue
        file = DetectionFile(best.runs[0].predictions)
        groups = chosen_keyframes(file)
        for title, selected in zip(("the highest scores for what is true", "the lowest"), groups, strict=True):
            keyframes = _shown_keyframes(file, dataset, frame_format, selected)
            if keyframes:
                galleries.append({"title": f"{best.name} on {dataset}: {title}", "shown": keyframes})
    return galleries


PRESENTATION = DetectionPresentation()

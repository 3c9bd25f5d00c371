"""Score held-out timelines frame by frame."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, ClassVar

import numpy as np

from flowdistill.events.metrics import (
    OVERLAPS,
    Matches,
    edit_score,
    match_points,
    match_segments,
)
from flowdistill.events.recording import Recording, active, known
from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.inference.events import list_spans
from flowdistill.inference.timeline import Timeline, segments
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.metrics.intervals import bootstrap
from pipeline_lib.utils.errors import TooFewLabels, counted, first_few

THRESHOLDS = (0.02, 0.1, 0.3, 0.5, 0.7, 0.9, 0.98)
POINT_TOLERANCE_SECONDS = 1.0


@dataclass(frozen=True, kw_only=True)
class EventEvaluation(FitEvaluation):
    """The metrics of an event model, and the evaluation protocol.

    Attributes:
        is_split_by_time: Whether the folds are parts of the same recordings.
        thresholds: The event recall and the false alarm rate at several probability thresholds.
        learns_order: Whether the HMM's transition matrix models the order of the classes.
        threshold_weights: How much each class relies on a threshold on changed pixels, from 0 to 1.
        missing: The start and end in seconds of each span without frames, by the recording's id.
        unfamiliar: The same for the held-out spans that are unlike the training data.
    """

    noun = "recording"
    titles: ClassVar = {
        "f1_50": "F1@0.5",
        "interval": "95% CI",
        "f1_25": "F1@0.25",
        "f1_10": "F1@0.1",
        "edit": "edit",
        "accuracy": "frame acc.",
        "recall": "found",
        "false_alarms_per_hour": "false alarms/h",
        "false_seconds_per_hour": "false s/h",
    }
    minor_metrics = ("f1_25", "f1_10", "edit")
    predict_arguments = "long.mp4 --timeline -o predicted.csv -o timeline.html"

    is_split_by_time: bool = False
    thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    learns_order: bool = False
    threshold_weights: Mapping[str, float] = field(default_factory=dict)
    missing: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    unfamiliar: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)

    @property
    def num_classes(self) -> int:
        """The number of classes without the background, which users do not think of as a class."""
        return len(self.classes) - 1

    @property
    def protocol(self) -> str:
        """The name of the evaluation protocol."""
        return f"{self.num_folds}-fold cross-validation by time" if self.is_split_by_time else super().protocol

    def describe_protocol(self) -> str:
        """Say what the model was evaluated on."""
        if not self.is_split_by_time:
            return super().describe_protocol()
        return (
            f"Evaluated by {self.num_folds}-fold cross-validation within each recording, split by time with a gap. "
            "This does not measure how well the model generalizes to a new subject, day or camera."
        )

    def caveats(self) -> list[str]:
        """Describe the undecodable recordings, the missing time and the unfamiliar time."""
        sentences = super().caveats()
        if self.missing:
            id, ((start, end), *_) = next(iter(self.missing.items()))
            example = f"{id} from {start:.1f} to {end:.1f} s"
            recordings = counted(len(self.missing), self.noun)
            sentences.append(f"Gaps without frames were excluded from {recordings}, such as {example}.")
        if self.unfamiliar:
            places = [f"{id} ({list_spans(spans)})" for id, spans in self.unfamiliar.items()]
            sentences.append(
                f"The video is unlike the training data in {counted(len(places), self.noun)}: {first_few(places, 3)}. "
                "Predictions are less reliable there."
            )
        return sentences

    def used_inputs(self) -> list[str]:
        """Name the views and the thresholds that have a nonzero weight in the model."""
        inputs = super().used_inputs()
        classes = [name for name, weight in self.threshold_weights.items() if weight]
        if classes:
            inputs.append(f"a threshold on changed pixels for {', '.join(classes)}")
        return inputs

    def describe_unused_inputs(self) -> str:
        """Say which inputs the model leaves out, and how to save time if the backbone is one of them."""
        text = super().describe_unused_inputs()
        if self.weights.get("appearance") == 0:
            text += " With `--backbone none`, new videos are added faster."
        return text


@dataclass(frozen=True)
class HeldOutSpan:
    """The held-out prediction and the labels of one annotated span, with one row per frame.

    Attributes:
        id: The id of the recording.
        group: The group that the recording belongs to.
        predicted: The predicted timeline. Its ``missing`` spans are excluded from the metrics.
        truth: The labels.
        known: bool (T, C), where each of the ``event_classes`` was annotated. None means everywhere.
        point_classes: The classes without a duration, whose segments are matched by the distance of their centers.
    """

    id: str
    group: str
    predicted: Timeline
    truth: Timeline
    known: np.ndarray | None = None
    point_classes: Sequence[str] = ()

    @cached_property
    def is_scored(self) -> np.ndarray:
        """A boolean mask (T, C) that is true where the class was annotated and the frame is not missing."""
        known = np.ones_like(self.truth.active) if self.known is None else self.known
        return np.asarray(known & ~self.predicted.is_missing[:, None])

    @cached_property
    def labels(self) -> tuple[np.ndarray, np.ndarray]:
        """The predicted and the true classes, each as bool (T, C) and false where they are not scored."""
        return self.predicted.active & self.is_scored, self.truth.active & self.is_scored

    @cached_property
    def _segments(self) -> list[np.ndarray]:
        return [segments(labels) for labels in self.labels]

    def at_threshold(self, threshold: float) -> "HeldOutSpan":
        """Return a copy whose prediction uses a different decision threshold."""
        return replace(self, predicted=replace(self.predicted, threshold=threshold))

    def match(self, overlap: float, columns: slice = slice(None)) -> Matches:
        """Match the events of the classes in ``columns`` at an IoU of ``overlap``. Points are matched by distance."""
        matches = []
        for column, name in list(enumerate(self.truth.event_classes))[columns]:
            predicted, truth = (rows[rows[:, 2] == column] for rows in self._segments)
            if name in self.point_classes:
                tolerance = POINT_TOLERANCE_SECONDS * self.truth.fps
                matches.append(match_points(predicted[:, :2].mean(axis=1), truth[:, :2].mean(axis=1), tolerance))
            else:
                matches.append(match_segments(predicted, truth, overlap))
        return Matches.concatenate(matches)


def compare(id: str, recording: Recording, predicted: Timeline) -> list[HeldOutSpan]:
    """Align a prediction with the labels of a recording, for each annotated span.

    Args:
        id: The id of the recording.
        recording: Its labels, which may have only the predicted classes. Point events need ``widen_points``.
        predicted: Its timeline, with one row per frame.
    """
    classes = predicted.classes
    truth = replace(predicted, probabilities=active(recording.events, classes, predicted.times), multi_label=True)
    comparisons = []
    for span in recording.annotated:
        cropped = predicted.crop(span)
        if len(cropped.probabilities):
            is_known = known(recording, classes, cropped.times)[:, 1:]
            comparisons.append(
                HeldOutSpan(id, recording.group, cropped, truth.crop(span), is_known, predicted.point_classes)
            )
    return comparisons


def _alarms(comparisons: Sequence[HeldOutSpan], columns: slice = slice(None)) -> dict[str, float]:
    """Compute the event recall, the false alarm rate, the falsely predicted time and F1@0.5."""
    touched = Matches.concatenate(one.match(0, columns) for one in comparisons)
    hours = sum(one.is_scored[:, columns].any(axis=1).sum() / one.truth.fps for one in comparisons) / 3600

    false_seconds = 0.0
    for one in comparisons:
        predicted, truth = one.labels
        false_seconds += (predicted & ~truth)[:, columns].any(axis=1).sum() / one.truth.fps
    return {
        "events": len(touched.is_found),
        "predicted_events": len(touched.is_correct),
        "recall": float(touched.is_found.sum() / max(len(touched.is_found), 1)),
        "false_alarms_per_hour": float((~touched.is_correct).sum() / hours) if hours else 0.0,
        "false_seconds_per_hour": float(false_seconds / hours) if hours else 0.0,
        "f1_50": Matches.concatenate(one.match(0.5, columns) for one in comparisons).f1,
    }


def _interval(comparisons: Sequence[HeldOutSpan]) -> list[float]:
    """Bootstrap the 95% confidence interval of F1@0.5 over groups or, if there is only one, over events."""
    has_match = [np.concatenate(one.match(0.5)) for one in comparisons]
    groups = np.repeat([one.group for one in comparisons], list(map(len, has_match)))
    hits = np.concatenate(has_match)
    if not len(hits):
        return [0.0, 1.0]

    # A match consists of a predicted and a true segment. Resampling them separately would narrow the interval.
    units = np.lexsort((hits, groups))[::2]
    interval = bootstrap(
        lambda weights: float(weights @ hits[units] / weights.sum()),
        groups[units] if len(set(groups[units])) > 1 else np.arange(len(units)),
    ).interval()
    return [interval.low, interval.high]


def _metrics(comparisons: Sequence[HeldOutSpan]) -> dict[str, Any]:
    """Compute the MS-TCN segmentation metrics and the false alarm rates on the annotated frames."""
    edit_scores = []
    is_right = []
    for one in comparisons:
        predicted, truth = one.labels
        edit_scores.append(edit_score(segments(predicted)[:, 2], segments(truth)[:, 2]))
        is_right.append((predicted == truth).all(axis=1)[one.is_scored.any(axis=1)])

    metrics = {"edit": float(np.mean(edit_scores)), "accuracy": float(np.concatenate(is_right).mean())}
    for name, overlap in OVERLAPS.items():
        metrics[name] = Matches.concatenate(one.match(overlap) for one in comparisons).f1
    alarms = _alarms(comparisons)
    return metrics | {name: alarms[name] for name in ("recall", "false_alarms_per_hour", "false_seconds_per_hour")}


def _majority_baseline(comparisons: Sequence[HeldOutSpan]) -> tuple[str, list[HeldOutSpan]]:
    """Return the most frequent held-out class, and the spans as predicted by the majority-class baseline."""
    truth = np.concatenate([one.labels[1][one.is_scored.any(axis=1)] for one in comparisons])
    names = [BACKGROUND, *comparisons[0].truth.event_classes]
    majority = names[np.argmax([(~truth.any(axis=1)).sum(), *truth.sum(axis=0)])]

    constant = []
    for one in comparisons:
        answer = np.broadcast_to(np.array(one.predicted.classes) == majority, one.predicted.probabilities.shape)
        constant.append(replace(one, predicted=replace(one.predicted, probabilities=answer)))
    return majority, constant


def summarize(
    comparisons: Sequence[HeldOutSpan], changed_pixels: Sequence[HeldOutSpan] = (), name: str = "timeline"
) -> EventEvaluation:
    """Evaluate held-out timelines against their labels. The caller fills in the fields that describe the training.

    Args:
        comparisons: The held-out predictions of the model.
        changed_pixels: The predictions of a threshold on changed pixels for the same spans, as a further baseline.
        name: What to call the model.
    """
    comparisons = [one for one in comparisons if one.is_scored.any()]
    if not comparisons:
        raise TooFewLabels("No held-out time is annotated. Annotate a part of the recordings that are held out.")

    majority, baseline = _majority_baseline(comparisons)
    models = {f"always {majority}": _metrics(baseline)}
    if changed_pixels:
        models["changed pixels"] = _metrics([one for one in changed_pixels if one.is_scored.any()])
    models[name] = _metrics(comparisons) | {"interval": _interval(comparisons)}

    per_class = {}
    for column, label in enumerate(comparisons[0].truth.event_classes):
        per_class[label] = _alarms(comparisons, slice(column, column + 1))
    thresholds = {}
    for threshold in THRESHOLDS:
        thresholds[str(threshold)] = _alarms([one.at_threshold(threshold) for one in comparisons])
    return EventEvaluation(
        metric="f1_50",
        final=name,
        models=models,
        num_evaluated=len({one.id for one in comparisons}),
        per_class=per_class,
        thresholds=thresholds,
    )

"""Run a clip classifier on labeled clips and score its predictions, for ``flowdistill.evaluate``."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import numpy as np
import pandas as pd

from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.fitting.features.embed import clip_preview
from flowdistill.fitting.labels.reading import Labels, read_labels
from flowdistill.fitting.report import find_mistakes, render_clips
from flowdistill.frames.in_memory import read_file
from flowdistill.inference.batch import BatchRecord, Clip, Worker, run_batch, span_of, video_of
from flowdistill.inference.limits import WarningSummary
from flowdistill.inference.predictor import Predictor
from flowdistill.runs.held_out import tabulate_predictions
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import FitSpec
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.datasets.clip_lists import Segment
from pipeline_lib.datasets.label_tables import NO_CLASS
from pipeline_lib.metrics.classification import evaluate_predictions, mean_average_precision, per_class
from pipeline_lib.metrics.intervals import ResampledGroups, pseudo_values
from pipeline_lib.utils.storage import as_path

EXCLUDE_FROM_FINGERPRINT = True


class Scores(NamedTuple):
    """The scores of one model.

    Attributes:
        results: Its metrics, and those of the trivial answer.
        per_class: The metrics of each class.
        predictions: The table of its predictions.
        values: (N,) values of the ``samples`` whose mean is the main metric, for ``difference_of_videos``.
        samples: The id and the group of each value.
        render: Returns the HTML report, given the context of its opening.
    """

    results: FitEvaluation
    per_class: Mapping[str, Mapping[str, float]]
    predictions: pd.DataFrame
    values: np.ndarray
    samples: ResampledGroups
    render: Callable[..., str]


class Scorer(ABC):
    """The steps of ``evaluate`` that depend on the kind of model. ``flagged`` collects the warnings of ``predict``."""

    def __init__(self, model: Predictor, labels: Labels, spec: FitSpec) -> None:
        self.model = model
        self.labels = labels
        self.spec = spec
        self.flagged = WarningSummary()

    @staticmethod
    @abstractmethod
    def read_labels(options: FitOptions) -> Labels:
        """Read the labels as ``fit`` does for this kind of model."""

    @abstractmethod
    def predict(self, ids: Sequence[str]) -> dict[str, str]:
        """Run the model on videos of the manifest, resuming if possible. Return why some have failed, by id."""

    @abstractmethod
    def score(self, rows: pd.DataFrame) -> Scores:
        """Score the predictions for these rows of the manifest, which are indexed by id."""


class ClipScorer(Scorer):
    """Scores a single-label or a multi-label clip classifier."""

    read_labels = staticmethod(partial(read_labels, min_classes=1))

    def _clip(self, id: str) -> Clip:
        footage = self.spec.footage[id]
        return footage.file if footage.end is None else Segment(footage.file, footage.start, footage.end)

    def _classify(self, clip: Clip) -> BatchRecord:
        prediction = self.model.predict(video_of(clip), segment=span_of(clip), warn=False)
        return BatchRecord(
            video=video_of(clip),
            features=prediction.probabilities.astype(np.float32).tobytes(),
            unfamiliar=prediction.unfamiliar,
            warning=prediction.warning,
        )

    def _preview(self, id: str) -> bytes:
        clip = self._clip(id)
        (video,) = read_file(as_path(video_of(clip)), [FrameFormat(short_side=128)], 1, span_of(clip))
        return clip_preview(video).tobytes()

    def predict(self, ids: Sequence[str]) -> dict[str, str]:
        """Classify clips resumably, as ``flowdistill predict`` does."""
        self.model.check_classifier()
        worker = Worker(self._classify, self.model.digest)
        stored = run_batch(self.spec.run / self.model.digest[:16], map(self._clip, ids), worker)

        self._records = {id: stored[self._clip(id)].read() for id in ids}
        for id, record in self._records.items():
            if record.start is not None:
                self.flagged.unit = "segment"
            self.flagged.add(id, record.warning, record.unfamiliar)
        return {id: record.problem for id, record in self._records.items() if record.problem}

    def score(self, rows: pd.DataFrame) -> Scores:
        """Compute the metrics of ``fit``. A class that the model does not know has a probability of 0."""
        thresholds = self.model.thresholds
        names = [list(labels) or ([] if thresholds else [NO_CLASS]) for labels in rows["labels"]]
        unknown = sorted({name for labels in names for name in labels}.difference(self.model.classes))
        classes = np.array([*self.model.classes, *unknown])
        present = np.array([np.isin(classes, labels) for labels in names])
        probabilities = np.stack([np.frombuffer(self._records[id].features or b"", np.float32) for id in rows.index])
        probabilities = np.pad(probabilities, [(0, 0), (0, len(unknown))])
        groups = rows["group"].to_numpy(str)
        samples = ResampledGroups(list(rows.index), list(groups))

        if thresholds:
            labels = present
            decisions = probabilities >= [*thresholds, *[np.inf] * len(unknown)]
            trivial_name = "constant scores"
            trivial = np.broadcast_to(present.mean(axis=0) > 0.5, present.shape)
            values = pseudo_values(mean_average_precision(probabilities, labels), samples)
            class_metrics = per_class(classes.tolist(), probabilities, decisions, labels)
        else:
            decisions = probabilities.argmax(axis=1)
            # As in the workflow, any of a clip's labels counts as correct.
            values = present[np.arange(len(present)), decisions]
            labels = np.where(values, decisions, present.argmax(axis=1))
            majority = present.sum(axis=0).argmax()
            trivial_name = f"always {classes[majority]}"
            trivial = np.where(present[:, majority], labels, majority)
            accuracy = pd.Series(values).groupby(classes[labels]).agg(clips="size", accuracy="mean")
            class_metrics = {str(name): row.to_dict() for name, row in accuracy.iterrows()}

        result = evaluate_predictions(probabilities, decisions, labels, groups)
        baseline = evaluate_predictions(np.zeros_like(probabilities), trivial, labels, groups)
        results = FitEvaluation(
            metric="map" if thresholds else "top1",
            models={
                trivial_name: baseline.metrics,
                self.model.name: result.metrics | {"interval": result.interval[1:]},
            },
            final=self.model.name,
            num_evaluated=len(rows),
            classes=classes.tolist(),
            per_class=class_metrics if thresholds else None,
        )

        clips = rows.reset_index().rename(columns={"path": "video"})
        for column, indices in {"label": labels, "prediction": decisions}.items():
            clips[column] = ["|".join(np.atleast_1d(classes[row])) for row in indices]
        clips["probabilities"] = list(probabilities)
        ranks = {mistake.video: rank for rank, mistake in enumerate(find_mistakes(clips, results.classes))}
        ordered = clips.sort_values("id", key=lambda ids: ids.map(ranks), kind="stable", ignore_index=True)

        render = partial(render_clips, clips, self._preview)
        table = tabulate_predictions(ordered, results.classes)
        return Scores(results, class_metrics, table, values.astype(float), samples, render)

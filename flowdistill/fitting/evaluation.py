"""Define and read ``results.json``, which contains the held-out evaluation of a model from ``fit``."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Literal

from flowdistill.runs.layout import FUSION_RESULTS
from pipeline_lib.artifacts.provenance import check_companion


@dataclass(frozen=True, kw_only=True)
class FitEvaluation:
    """The metrics of a clip classifier or an event detector, and the evaluation protocol.

    Attributes:
        metric: The main metric.
        models: The metrics of each compared model as fractions, and the 95% ``interval`` of the main one.
        final: The key in ``models`` of the model that is saved.
        num_evaluated: The number of held-out videos.
        num_train: The number of videos that the saved model was trained on.
        held_out: The data that the metrics were computed on.
        num_folds: The number of cross-validation folds.
        is_split_by_time: Whether the folds are parts of the same recordings.
        classes: The class names.
        per_class: The metrics of each class. None for single-label clip classification.
        thresholds: The event recall and the false alarm rate at several probability thresholds.
        gain: The improvement from adding motion to appearance, as a ``mean`` and a paired confidence ``interval``. None
            unless both encoders were evaluated.
        weights: The fusion weight of each view, which is 0 if it is not used.
        backbone: The name of the backbone.
        learns_order: Whether the HMM's transition matrix models the order of the classes.
        threshold_weights: How much each class relies on a threshold on changed pixels, from 0 to 1.
        rejected: The reason why a video could not be decoded, by its id.
        missing: The start and end in seconds of each span without frames, by the recording's id.
        unfamiliar: The same for the held-out spans that are unlike the training data.
    """

    metric: Literal["top1", "map", "f1_50"]
    models: dict[str, dict[str, Any]]
    final: str
    num_evaluated: int
    num_train: int = 0
    held_out: Literal["test", "validation", "folds"] = "folds"
    num_folds: int = 0
    is_split_by_time: bool = False
    classes: Sequence[str] = ()
    per_class: Mapping[str, Mapping[str, float]] | None = None
    thresholds: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    gain: Mapping[str, Any] | None = None
    weights: Mapping[str, float] = field(default_factory=dict)
    backbone: str | None = None
    learns_order: bool = False
    threshold_weights: Mapping[str, float] = field(default_factory=dict)
    rejected: Mapping[str, str] = field(default_factory=dict)
    missing: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    unfamiliar: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)

    @property
    def finds_events(self) -> bool:
        """Whether the model detects events in recordings, as opposed to classifying clips."""
        return self.metric == "f1_50"

    @property
    def metrics(self) -> dict[str, float]:
        """The metrics of the saved model."""
        return {name: value for name, value in self.models[self.final].items() if name != "interval"}

    @property
    def score(self) -> float:
        """The main metric of the saved model."""
        return self.metrics[self.metric]

    @property
    def interval(self) -> tuple[float, float]:
        """The 95% confidence interval of ``score``."""
        low, high = self.models[self.final]["interval"]
        return low, high


def read_results(model: Path) -> FitEvaluation:
    """Read the evaluation that is stored next to a model's weights, and check that it belongs to them."""
    path = model.with_name(FUSION_RESULTS)
    content = path.read_bytes()
    check_companion(model, path, content)
    return FitEvaluation(**json.loads(content))

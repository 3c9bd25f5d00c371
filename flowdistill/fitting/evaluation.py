"""Define and read ``results.json``, which contains the held-out evaluation of a model from ``fit``."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, ClassVar, Literal

from flowdistill.runs.layout import FUSION_RESULTS
from pipeline_lib.artifacts.provenance import check_companion
from pipeline_lib.utils.errors import counted


@dataclass(frozen=True, kw_only=True)
class FitEvaluation:
    """The metrics of a clip classifier, and the evaluation protocol. A subclass can describe another kind of model.

    Attributes:
        metric: The main metric.
        models: The metrics of each compared model as fractions, and the 95% ``interval`` of the main one.
        final: The key in ``models`` of the model that is saved.
        num_evaluated: The number of held-out videos.
        num_train: The number of videos that the saved model was trained on.
        held_out: The data that the metrics were computed on.
        num_folds: The number of cross-validation folds.
        classes: The class names.
        per_class: The metrics of each class. None for single-label clip classification.
        gain: The improvement from adding motion to appearance, as a ``mean`` and a paired confidence ``interval``. None
            unless both encoders were evaluated.
        weights: The fusion weight of each view, which is 0 if it is not used.
        backbone: The name of the backbone.
        rejected: The reason why a video could not be decoded, by its id.
    """

    noun: ClassVar[str] = "clip"
    """What messages call one of the videos."""
    titles: ClassVar[Mapping[str, str]] = {
        "top1": "top-1",
        "map": "mAP",
        "interval": "95% CI",
        "balanced_accuracy": "balanced",
        "macro_f1": "macro-F1",
        "micro_f1": "micro-F1",
    }
    """The columns of the table of results, by metric."""
    minor_metrics: ClassVar[tuple[str, ...]] = ()
    """The columns that are left out in a terminal."""
    predict_arguments: ClassVar[str] = "new.mp4 -o predictions.csv"
    """The typical arguments of ``flowdistill predict`` for such a model."""

    metric: str
    models: dict[str, dict[str, Any]]
    final: str
    num_evaluated: int
    num_train: int = 0
    held_out: Literal["test", "validation", "folds"] = "folds"
    num_folds: int = 0
    classes: Sequence[str] = ()
    per_class: Mapping[str, Mapping[str, float]] | None = None
    gain: Mapping[str, Any] | None = None
    weights: Mapping[str, float] = field(default_factory=dict)
    backbone: str | None = None
    rejected: Mapping[str, str] = field(default_factory=dict)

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

    @property
    def num_classes(self) -> int:
        """The number of classes that the user has labeled."""
        return len(self.classes)

    @property
    def protocol(self) -> str:
        """The name of the evaluation protocol."""
        if self.held_out == "folds":
            return f"{self.num_folds}-fold cross-validation by source"
        return f"{self.held_out} set"

    def describe_protocol(self) -> str:
        """Say in a sentence what the model was evaluated on."""
        evaluated = counted(self.num_evaluated, self.noun)
        if self.held_out == "folds":
            return f"Evaluated by {self.num_folds}-fold cross-validation on {evaluated}, split by source."
        return f"Evaluated on the {self.held_out} set of {evaluated}."

    def caveats(self) -> list[str]:
        """Describe the data that the evaluation has left out or that is unreliable, in one sentence per cause."""
        if not self.rejected:
            return []
        id, reason = next(iter(self.rejected.items()))
        return [f"{counted(len(self.rejected), self.noun)} could not be decoded, such as {id} ({reason})."]

    def used_inputs(self) -> list[str]:
        """Name the inputs that have a nonzero weight in the model."""
        return [f"the {view_title(view)}" for view, weight in sorted(self.weights.items()) if weight]

    def describe_unused_inputs(self) -> str:
        """Say in a sentence which inputs the model leaves out. The result is empty if it uses all of them."""
        unused = [view_title(view) for view, weight in sorted(self.weights.items()) if not weight]
        return f"Left out, because they did not help: {', '.join(unused)}." if unused else ""


def view_title(view: str) -> str:
    """Describe a view such as ``motion_zoom`` in words."""
    encoder = view.removesuffix("_zoom")
    return f"{encoder} of the {'whole frame' if view == encoder else 'moving region'}"


def read_results(model: Path) -> FitEvaluation:
    """Read the ``FitEvaluation`` fields that are stored next to a model's weights, and check that they belong to it."""
    path = model.with_name(FUSION_RESULTS)
    content = path.read_bytes()
    check_companion(model, path, content)
    values = json.loads(content)
    return FitEvaluation(**{field.name: values[field.name] for field in fields(FitEvaluation)})

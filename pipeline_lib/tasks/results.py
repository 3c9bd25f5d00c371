"""Experiment results aggregated over runs, and the interface through which tasks present them."""

import importlib
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from markupsafe import Markup

from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.config.registry import task_package
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.plotting import Plot
from pipeline_lib.utils.errors import UserError


@dataclass(frozen=True)
class EvaluatedRun:
    """One run under one protocol: the contents of its ``metrics.json`` and the path of its predictions."""

    split: int
    seed: int
    metrics: Mapping[str, Any]
    predictions: Path

    def figure(self, name: str) -> float:
        """Return a metric, or NaN if this run lacks it."""
        return float(self.metrics["metrics"].get(name, math.nan))


@dataclass
class Result:
    """All runs of an experiment under one protocol."""

    experiment: ReportedExperiment
    protocol: str
    runs: list[EvaluatedRun]

    @property
    def name(self) -> str:
        """The experiment's name."""
        return self.experiment.name

    @property
    def task(self) -> str:
        """The task that the models were evaluated on."""
        return str(self.runs[0].metrics["task"])

    @property
    def splits(self) -> list[int]:
        """The splits of the runs, ascending."""
        return sorted({run.split for run in self.runs})

    def mean(self, figure: str) -> float:
        """Return the mean of a metric over runs."""
        return float(np.mean([run.figure(figure) for run in self.runs]))

    def spread(self, figure: str) -> float | None:
        """Return the sample standard deviation of a metric over runs, or None for a single run."""
        values = [run.figure(figure) for run in self.runs]
        return float(np.std(values, ddof=1)) if len(values) > 1 else None

    @property
    def manifest(self) -> str:
        """Manifest digest of the first run."""
        return str(self.runs[0].metrics["manifest"])

    @property
    def of_splits(self) -> list[EvaluatedRun]:
        """The first run of each split. Runs of the same split share their videos."""
        return list({run.split: run for run in reversed(self.runs)}.values())

    @property
    def num_videos(self) -> int:
        """Number of evaluated videos, summed over splits."""
        return sum(int(run.metrics["num_videos"]) for run in self.of_splits)

    @property
    def counts(self) -> dict[str, int]:
        """Numbers of listed, rejected, missing and evaluated videos, summed over splits."""
        totals: Counter[str] = Counter()
        for run in self.of_splits:
            totals.update(run.metrics.get("counts", {}))
        return dict(totals)


def runs_by_split(first: Result, second: Result) -> list[tuple[list[EvaluatedRun], list[EvaluatedRun]]]:
    """Return both experiments' runs, sorted by seed, for each common split. Raise ``UserError`` if there is none."""
    common = sorted({run.split for run in first.runs} & {run.split for run in second.runs})
    if not common:
        raise UserError(f"{first.name} and {second.name} have no split in common.")
    first_runs, second_runs = (
        [sorted((run for run in result.runs if run.split == split), key=lambda run: run.seed) for split in common]
        for result in (first, second)
    )
    return list(zip(first_runs, second_runs, strict=True))


@dataclass(frozen=True)
class Column:
    """A metric as a column of the results table.

    Attributes:
        name: key in ``metrics.json``.
        label: name used in the papers.
        interval: keys of the single-run CI bounds, or None.
        reported: whether papers report it.
        top_k: k of a top-k metric. It is hidden if there are at most k classes.
        unit: ``%`` displays a fraction as a percentage. Other units are not scaled.
        rising: whether higher is better.
    """

    name: str
    label: str
    interval: tuple[str, str] | None = None
    reported: bool = True
    top_k: int = 1
    unit: str = "%"
    rising: bool = True

    def is_informative(self, metrics: Mapping[str, Any]) -> bool:
        """Return whether an evaluation has this metric and it is not trivially 100%."""
        num_classes = int(metrics.get("num_classes", self.top_k + 1))
        return self.name in metrics["metrics"] and (self.top_k == 1 or self.top_k < num_classes)

    @property
    def factor(self) -> float:
        """Scale from stored to displayed values."""
        return 100.0 if self.unit == "%" else 1.0

    @property
    def places(self) -> int:
        """Number of decimals displayed."""
        return 1 if self.unit == "%" else 3

    @property
    def with_unit(self) -> str:
        """Axis label with the unit."""
        return f"{self.label}, {self.unit}"

    def shown(self, value: float) -> str:
        """Format an already scaled value without its unit, or a dash for NaN."""
        return "–" if math.isnan(value) else f"{value:.{self.places}f}"

    def signed(self, difference: float) -> str:
        """Scale and format a difference with its sign, without the unit."""
        return signed(self.factor * difference, self.places)

    @property
    def unit_of_difference(self) -> str:
        """Percentage points for percentages, otherwise the unit."""
        return "points" if self.unit == "%" else self.unit


@dataclass(frozen=True)
class PredictionComparison:
    """Comparison of two predictions files: JSON ``data``, and ``text(n)``, which lists up to n classes."""

    data: dict[str, Any]
    text: Callable[[int], str]


@dataclass(frozen=True)
class Mistake:
    """A misclassified video.

    Attributes:
        id: video id.
        truth: ground-truth labels.
        prediction: predicted class.
        confidence: probability of the predicted class.
        label_prob: highest probability of a ground-truth label.
    """

    id: str
    truth: str
    prediction: str
    confidence: float
    label_prob: float


@dataclass(frozen=True)
class Mistakes:
    """The most confident mistakes, with the total numbers of mistakes and videos."""

    most_confident: list[Mistake]
    num_wrong: int
    num_videos: int


@dataclass(frozen=True)
class Section:
    """A report section with its anchor, link title and HTML."""

    anchor: str
    title: str
    html: Markup


@dataclass(frozen=True)
class TaskResults:
    """Inputs of a task's plots.

    Attributes:
        results: the task's results, in report order.
        pairs: compared results, each pair evaluated on the same videos.
    """

    results: Sequence[Result]
    pairs: Sequence[tuple[Result, Result]]


class Presentation(Protocol):
    """Interface for presenting a task's results.

    Attributes:
        columns: columns of the results table. The first is the primary metric, used for ranking and comparisons.
        plots: task-specific plots. The shared ones are in ``report/plots``.
    """

    columns: tuple[Column, ...]
    plots: tuple[Plot[TaskResults], ...]

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the displayed columns in a few sentences."""
        ...

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        ...

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """Compute the difference in the primary metric between two experiments, given one predictions file per run.

        ``paired`` means that run k of both has the same seed. ``groups`` maps video ids to bootstrap groups.
        """
        ...

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Compare two predictions files. Raise ``UserError`` if they do not cover the same videos."""
        ...

    def mistakes(self, predictions: Path, count: int) -> Mistakes:  # noqa: ARG002
        """Return up to ``count`` of a run's most confident mistakes, if the task has one class per video."""
        return Mistakes([], 0, 0)

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the task's additional report sections."""
        ...


def load_presentation(task: str) -> Presentation:
    """Load a task's ``Presentation`` by task name."""
    presentation: Presentation = importlib.import_module(f"{task_package(task)}.presentation").PRESENTATION
    return presentation


def signed(value: float, places: int = 1) -> str:
    """Format a value with an explicit sign, using a typographic minus (−)."""
    return f"{value:+.{places}f}".replace("-", "−")

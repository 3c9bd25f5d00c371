"""Experiment results aggregated over runs, and the interface through which tasks present them."""

import importlib
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup

from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.config.registry import task_package
from pipeline_lib.metrics.intervals import Difference
from pipeline_lib.tasks.plotting import Plot
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import text_table

Files = Sequence[Path]
Names = tuple[str, str]
Groups = Mapping[str, str]
"""Video id → group. The bootstrap resamples the videos of a group together."""
Row = dict[str, Any]
MAX_CLASS_ROWS = 40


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

    def runs_of(self, split: int) -> list[EvaluatedRun]:
        """Return the runs of a split, sorted by seed."""
        return sorted((run for run in self.runs if run.split == split), key=lambda run: run.seed)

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


def predictions_of(runs: Sequence[EvaluatedRun]) -> list[Path]:
    """Return the predictions file of each run."""
    return [run.predictions for run in runs]


def runs_by_split(first: Result, second: Result) -> list[tuple[list[EvaluatedRun], list[EvaluatedRun]]]:
    """Return both experiments' runs, sorted by seed, for each common split. Raise ``UserError`` if there is none."""
    common = [split for split in first.splits if split in second.splits]
    if not common:
        raise UserError(f"{first.name} and {second.name} have no split in common.")
    return [(first.runs_of(split), second.runs_of(split)) for split in common]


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
    def decimals(self) -> int:
        """Number of decimals displayed."""
        return 1 if self.unit == "%" else 3

    @property
    def with_unit(self) -> str:
        """Axis label with the unit."""
        return f"{self.label}, {self.unit}"

    def shown(self, value: float) -> str:
        """Format an already scaled value without its unit, or a dash for NaN."""
        return "–" if math.isnan(value) else f"{value:.{self.decimals}f}"

    def signed(self, difference: float) -> str:
        """Scale and format a difference with its sign, without the unit."""
        return signed(self.factor * difference, self.decimals)

    @property
    def unit_of_difference(self) -> str:
        """Percentage points for percentages, otherwise the unit."""
        return "points" if self.unit == "%" else self.unit


@dataclass(frozen=True)
class ClassDifference:
    """A metric of one class in two experiments, in [0, 1], and the 95% CI of the difference if it is known."""

    name: str
    count: int
    first: float
    second: float
    interval: tuple[float, float] | None = None

    @property
    def difference(self) -> float:
        """The first minus the second."""
        return self.first - self.second


@dataclass(frozen=True)
class PredictionComparison:
    """Comparison of two predictions files as JSON ``data``, and as ``lines`` of text with a table of classes."""

    data: dict[str, Any]
    lines: list[str]
    header: list[str]
    rows: list[list[str]]

    def text(self, num_classes: int) -> str:
        """Format the comparison with the classes that differ most."""
        rows = self.rows[:num_classes]
        return "\n".join([*self.lines, text_table(self.header, rows)] if rows else self.lines)


@dataclass(frozen=True)
class Mistake:
    """A misclassified video, with the probability of the predicted class."""

    id: str
    truth: str
    prediction: str
    confidence: float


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
    """Inputs of a task's plots: its results in report order, and the pairs that are compared."""

    results: Sequence[Result]
    pairs: Sequence[tuple[Result, Result]]


class Presentation(ABC):
    """Base class for presenting a task's results.

    Methods that compare two experiments take one predictions file per run, and raise a ``UserError`` about ``names`` if
    the files are not comparable. ``paired`` means that run k of both has the same seed.

    Attributes:
        columns: columns of the results table. The first is the primary metric, used for ranking and comparisons.
        plots: task-specific plots. The shared ones are in ``report/plots``.
        counted: what ``ClassDifference.count`` counts.
    """

    columns: tuple[Column, ...]
    plots: tuple[Plot[TaskResults], ...] = ()
    counted = "videos"

    @abstractmethod
    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the displayed columns in a few sentences."""

    @abstractmethod
    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""

    @abstractmethod
    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Render the task's additional report sections."""

    @abstractmethod
    def difference(self, first: Files, second: Files, names: Names, paired: bool, groups: Groups) -> Difference:
        """Compute the difference in the primary metric on the common videos, averaged over runs."""

    def class_differences(self, first: Files, second: Files) -> list[ClassDifference]:  # noqa: ARG002
        """Compare the primary metric per class, averaged over runs."""
        return []

    def mistakes(self, predictions: Path, count: int) -> Mistakes:  # noqa: ARG002
        """Return up to ``count`` of a run's most confident mistakes, if the task has one class per video."""
        return Mistakes([], 0, 0)

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Compare two predictions files in the primary metric, overall and per class."""
        column = self.columns[0]
        delta = self.difference([first], [second], (str(first), str(second)), True, {})
        summary = (
            f"{column.label}, first − second: {column.signed(delta.mean)} {column.unit_of_difference}, 95 % interval "
            f"{column.signed(delta.low)} … {column.signed(delta.high)} (paired bootstrap, {delta.num_videos} videos)"
        )
        classes = sorted(self.class_differences([first], [second]), key=lambda row: (-abs(row.difference), row.name))
        header = ["class", self.counted, "first", "second", "difference"]
        if any(row.interval for row in classes):
            header.append("95 % interval")
        entries = []
        rows = []
        for row in classes:
            entry = {"name": row.name, f"num_{self.counted}": row.count, "first": row.first, "second": row.second}
            cells = [row.name, str(row.count), *(column.shown(column.factor * x) for x in (row.first, row.second))]
            cells.append(column.signed(row.difference))
            if row.interval:
                entry["low"], entry["high"] = low, high = row.interval
                # A zero-width bootstrap CI (one video, or all videos agree) is degenerate, so hide it.
                cells.append("–" if low == high else f"{column.signed(low)} … {column.signed(high)}")
            entries.append(entry | {"difference": row.difference})
            rows.append(cells)
        data = {f"{column.name}_difference": delta.as_data(), "per_class": entries}
        return PredictionComparison(data, [summary], header, rows)

    def class_differences_over_splits(self, first: Result, second: Result, weighted: bool) -> list[ClassDifference]:
        """Average ``class_differences`` over the common splits, from largest gain to largest loss.

        If ``weighted``, each split counts by its number of examples of the class.
        """
        by_class: dict[str, list[ClassDifference]] = {}
        for first_runs, second_runs in runs_by_split(first, second):
            try:
                for row in self.class_differences(predictions_of(first_runs), predictions_of(second_runs)):
                    by_class.setdefault(row.name, []).append(row)
            except UserError:
                # The differences table reports the reason.
                return []
        pooled = []
        for name, rows in by_class.items():
            counts = [row.count for row in rows]
            means = np.average([(row.first, row.second) for row in rows], axis=0, weights=counts if weighted else None)
            pooled.append(ClassDifference(name, sum(counts), *means.tolist()))
        return sorted(pooled, key=lambda row: (-row.difference, row.name))


def by_dataset_and_protocol(results: Iterable[Result]) -> dict[tuple[str, str], list[Result]]:
    """Group results, keeping their order."""
    groups: dict[tuple[str, str], list[Result]] = {}
    for result in results:
        groups.setdefault((result.experiment.dataset, result.protocol), []).append(result)
    return groups


def class_tables(results: Sequence[Result], rows_of: Callable[[list[Result]], list[Row]]) -> list[dict[str, Any]]:
    """Build one per-class table per dataset and protocol, keeping the classes that differ most (or are worst).

    ``rows_of`` returns a row per class, with its ``name`` and the ``scores`` of all results: in [0, 1], or None.
    """

    def spread(row: Row) -> float:
        scores = [score for score in row["scores"] if score is not None]
        return float((max(scores) if len(row["scores"]) > 1 else 1.0) - min(scores)) if scores else 0.0

    tables = []
    for (dataset, protocol), group in by_dataset_and_protocol(results).items():
        rows = rows_of(group)
        kept = sorted(rows, key=lambda row: (-spread(row), row["name"]))[:MAX_CLASS_ROWS]
        table: Row = {"dataset": dataset, "protocol": protocol, "names": [result.name for result in group]}
        tables.append(table | {"rows": [row for row in rows if row in kept], "omitted": len(rows) - len(kept)})
    return tables


def load_presentation(task: str) -> Presentation:
    """Load a task's ``Presentation`` by task name."""
    presentation: Presentation = importlib.import_module(f"{task_package(task)}.report").PRESENTATION
    return presentation


def signed(value: float, decimals: int = 1) -> str:
    """Format a value with an explicit sign, using a typographic minus (−)."""
    return f"{value:+.{decimals}f}".replace("-", "−")

"""Experiment results aggregated over replicates, and the interface through which tasks present them."""

import importlib
import math
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple, TypeVar

import numpy as np
import pandas as pd

from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.metrics.intervals import Difference, Interval
from pipeline_lib.utils.errors import UserError

Groups = Mapping[str, str]
"""Video id → group. Confidence intervals treat the videos of a group as one unit."""
Item = TypeVar("Item")
Key = TypeVar("Key")


def group_by(items: Iterable[Item], key: Callable[[Item], Key]) -> dict[Key, list[Item]]:
    """Group items by a key, keeping their order."""
    groups: dict[Key, list[Item]] = {}
    for item in items:
        groups.setdefault(key(item), []).append(item)
    return groups


@dataclass(frozen=True)
class EvaluatedReplicate:
    """One replicate under one protocol: the contents of its ``metrics.json`` and the path of its predictions."""

    split: int
    seed: int
    metrics: Mapping[str, Any]
    predictions: Path


@dataclass
class Result:
    """All replicates of an experiment under one protocol."""

    experiment: ReportedExperiment
    protocol: str
    replicates: list[EvaluatedReplicate]
    groups: Groups = field(default_factory=dict, repr=False)

    @property
    def name(self) -> str:
        """The experiment's name."""
        return self.experiment.name

    @property
    def family(self) -> str:
        """The name of the experiment's sweep, or its own name if it has none."""
        return self.experiment.sweep or self.name

    @property
    def dataset(self) -> str:
        """The name of the evaluated dataset."""
        return self.experiment.dataset

    @property
    def task(self) -> str:
        """The task that the models were evaluated on."""
        return str(self.replicates[0].metrics["task"])

    @property
    def splits(self) -> list[int]:
        """The splits of the replicates, ascending."""
        return sorted({replicate.split for replicate in self.replicates})

    def predictions(self, split: int) -> dict[int, Path]:
        """Return seed → predictions file for the replicates of a split, sorted by seed."""
        return dict(
            sorted((replicate.seed, replicate.predictions) for replicate in self.replicates if replicate.split == split)
        )

    def values(self, metric: str) -> list[float]:
        """Return a metric of each replicate, or NaN where a replicate lacks it."""
        return [replicate.metrics["metrics"].get(metric, math.nan) for replicate in self.replicates]

    def mean(self, metric: str) -> float:
        """Return the mean of a metric over replicates."""
        return fmean(self.values(metric))

    def spread(self, metric: str) -> float | None:
        """Return the sample standard deviation of a metric over replicates, or None for a single replicate."""
        return float(np.std(self.values(metric), ddof=1)) if len(self.replicates) > 1 else None

    @cached_property
    def _seed_intervals(self) -> list[Interval]:
        """The 95% CI of the primary metric for each seed, over the videos of all splits. Empty if there is none."""
        presentation = load_presentation(self.task)
        seeds = group_by(self.replicates, lambda replicate: replicate.seed).values()
        return list(filter(None, (presentation.interval(replicates, self.groups) for replicates in seeds)))

    def interval(self, metric: str) -> list[float]:
        """Return the ends of the 95% CI of a metric's mean over videos, or an empty list if it has none.

        The seeds share their videos, so their margins are averaged.
        """
        column = load_presentation(self.task).columns[0]
        if metric != column.name or not self._seed_intervals:
            return []
        value, *ends = np.mean(self._seed_intervals, axis=0)
        # The stored metrics have six decimals.
        shifted = np.add(ends, self.mean(metric) - value).round(6)
        return list(map(float, shifted.clip(0, 1 if column.unit == "%" else None)))

    @property
    def at_chance(self) -> list[bool]:
        """For each seed, whether its 95% CI reaches down to the score of a constant prediction."""
        chance = load_presentation(self.task).chance(self)
        return [chance is not None and interval.low <= chance for interval in self._seed_intervals] or [False]

    @property
    def manifest(self) -> str:
        """Manifest digest of the first replicate."""
        return str(self.replicates[0].metrics["manifest"])

    @property
    def of_splits(self) -> list[EvaluatedReplicate]:
        """The first replicate of each split. Replicates of the same split share their videos."""
        return list({replicate.split: replicate for replicate in reversed(self.replicates)}.values())

    @property
    def num_videos(self) -> int:
        """Number of evaluated videos, summed over splits."""
        return sum(int(replicate.metrics["num_videos"]) for replicate in self.of_splits)

    @property
    def counts(self) -> dict[str, int]:
        """Numbers of listed, rejected, missing and evaluated videos, summed over splits."""
        totals: Counter[str] = Counter()
        for replicate in self.of_splits:
            totals.update(replicate.metrics.get("counts", {}))
        return dict(totals)


def swept_label(values: Mapping[str, Any]) -> str:
    """Format the values of a sweep with the last part of their keys, as in ``distill_weight=10``."""
    return ", ".join(f"{key.rpartition('.')[2]}={swept_value(value)}" for key, value in values.items())


def swept_value(value: Any) -> str:
    """Format one value of a sweep."""
    return str(value).removesuffix(".0") if isinstance(value, float) else str(value)


def per_class(replicates: Iterable[EvaluatedReplicate]) -> pd.DataFrame:
    """Concatenate the ``per_class`` rows in the replicates' metrics."""
    return pd.DataFrame([row for replicate in replicates for row in replicate.metrics["per_class"]])


class SplitReplicates(NamedTuple):
    """The predictions of two experiments on one split.

    Attributes:
        first: One file per replicate of the first experiment.
        second: The same for the second.
        paired: Whether replicate k of both has the same seed.
        names: What error messages call the two.
    """

    first: list[Path]
    second: list[Path]
    paired: bool = True
    names: tuple[str, str] = ("the first", "the second")

    @property
    def paths(self) -> list[Path]:
        """The files of the first experiment, then those of the second."""
        return self.first + self.second

    def separate(self, values: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Split an array with one row per file of ``paths`` into the rows of each experiment."""
        return values[: len(self.first)], values[len(self.first) :]


def replicates_by_split(first: Result, second: Result) -> list[SplitReplicates]:
    """Pair up two experiments on each common split. Raise ``UserError`` if there is none."""
    splits = []
    for split in first.splits:
        ours = first.predictions(split)
        theirs = second.predictions(split)
        if theirs:
            paired = ours.keys() == theirs.keys()
            splits.append(
                SplitReplicates(list(ours.values()), list(theirs.values()), paired, (first.name, second.name))
            )
    if not splits:
        raise UserError(f"{first.name} and {second.name} have no split in common.")
    return splits


@dataclass(frozen=True)
class MetricColumn:
    """A metric as a column of the results table.

    Attributes:
        name: Key in ``metrics.json``.
        label: Name used in the papers.
        description: What the legend below the table says about it.
        reported: Whether papers report it.
        top_k: k of a top-k metric. It is hidden if there are at most k classes.
        unit: ``%`` displays a fraction as a percentage. Other units are not scaled.
        higher_is_better: False for errors.
    """

    name: str
    label: str
    description: str = ""
    reported: bool = True
    top_k: int = 1
    unit: str = "%"
    higher_is_better: bool = True

    def is_informative(self, metrics: Mapping[str, Any]) -> bool:
        """Return whether an evaluation has this metric and it is not trivially 100%."""
        is_trivial = self.top_k > 1 and self.top_k >= metrics.get("num_classes", math.inf)
        return self.name in metrics["metrics"] and not is_trivial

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

    def format(self, value: float) -> str:
        """Scale and format a value without its unit, or return a dash for NaN."""
        return "–" if math.isnan(value) else f"{self.factor * value:.{self.decimals}f}"

    def signed(self, difference: float) -> str:
        """Scale and format a difference with its sign, without the unit."""
        return signed(self.factor * difference, self.decimals)

    def format_difference(self, difference: Difference, sample: str = "video") -> str:
        """Format a difference with its unit and CI, such as ``+1.2 points (95% CI −0.1 to +2.4, over videos)``."""
        mean, low, high = map(self.signed, (difference.mean, difference.low, difference.high))
        unit = "points" if self.unit == "%" else self.unit
        return f"{mean} {unit} (95% CI {low} to {high}, over {difference.over(sample)})"


class ClassDifference(NamedTuple):
    """A metric of one class in two experiments, in [0, 1]."""

    name: str
    num_examples: int
    first: float
    second: float

    @property
    def difference(self) -> float:
        """The first minus the second."""
        return self.first - self.second


class Mistake(NamedTuple):
    """A misclassified video, with the probability of the predicted class."""

    id: str
    truth: str
    prediction: str
    confidence: float


class ReportSection(NamedTuple):
    """A report section with its anchor, title and HTML."""

    anchor: str
    title: str
    html: str


class Presentation(ABC):
    """Base class for presenting a task's results.

    Methods that compare two experiments raise a ``UserError`` if their predictions are not comparable.

    Attributes:
        columns: Columns of the results table. The first is the primary metric, used for ranking and comparisons.
        class_metric: Name of the per-class metric. Empty if the task has no classes.
        examples: What the examples of a class are.
        pools_splits: Whether a split counts by its number of examples of a class, instead of all splits equally.
    """

    columns: tuple[MetricColumn, ...]
    class_metric = ""
    examples = "videos"
    pools_splits = True

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        values = [
            f"{column.label} {column.format(metrics['metrics'][column.name])} {column.unit}"
            for column in self.columns
            if column.reported and column.is_informative(metrics)
        ]
        return f"{', '.join(values) or 'without labels'} ({metrics['num_videos']} videos, {metrics['num_clips']} clips)"

    def interval(self, replicates: Sequence[EvaluatedReplicate], groups: Groups) -> Interval | None:  # noqa: ARG002
        """Compute the 95% CI of the primary metric over the splits of one seed, or return None if there is none.

        By default, the margins that the splits have stored in their ``metrics.json`` add in quadrature.
        """
        name = self.columns[0].name
        keys = [name, f"{name}_interval_low", f"{name}_interval_high"]
        splits = pd.DataFrame([replicate.metrics["metrics"] for replicate in replicates], columns=keys)
        if splits.isna().any(axis=None):
            return None
        mean = splits[name].mean()
        below, above = (math.hypot(*(splits[key] - splits[name])) / len(splits) for key in keys[1:])
        return Interval(mean, mean - below, mean + above)

    def chance(self, result: Result) -> float | None:  # noqa: ARG002
        """Return the primary metric of the best constant prediction, if the task has one."""
        return None

    def sections(self, results: Sequence[Result]) -> list[ReportSection]:  # noqa: ARG002
        """Render the task's own report sections."""
        return []

    @abstractmethod
    def difference(self, split: SplitReplicates, groups: Groups) -> Difference:
        """Compute the difference in the primary metric on the common videos, averaged over replicates."""

    def class_scores(self, result: Result) -> pd.DataFrame:
        """Tabulate each class that occurs: its ``score`` over all replicates, in [0, 1], and its number of examples."""
        raise NotImplementedError

    def class_differences(self, split: SplitReplicates) -> list[ClassDifference]:  # noqa: ARG002
        """Compare the per-class metric, averaged over replicates."""
        return []

    def mistakes(self, predictions: Path) -> list[Mistake]:  # noqa: ARG002
        """List a replicate's mistakes by descending confidence, if the task has one class per video."""
        return []


def load_presentation(task: str) -> Presentation:
    """Load a task's ``Presentation`` by task name."""
    presentation: Presentation = importlib.import_module(f"pipeline_lib.report.tasks.{task}").PRESENTATION
    return presentation


def signed(value: float, decimals: int = 1) -> str:
    """Format a value with an explicit sign, using a typographic minus (−)."""
    return f"{value:+.{decimals}f}".replace("-", "−")

"""How results are shown: an experiment's results over its runs, and what a task writes and draws about them."""

import importlib
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from markupsafe import Markup

from pipeline_lib.configuration.specification import ReportedExperiment
from pipeline_lib.errors import UserError
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.drawing import Drawing


@dataclass(frozen=True)
class EvaluatedRun:
    """One evaluated run of an experiment under one protocol: ``metrics.json``, and the file of its predictions."""

    split: int
    seed: int
    metrics: Mapping[str, Any]
    predictions: Path

    def figure(self, name: str) -> float:
        """A figure of ``metrics.json``; NaN if this run has none."""
        return float(self.metrics["metrics"].get(name, math.nan))


@dataclass
class Result:
    """An experiment under one protocol, over its runs."""

    experiment: ReportedExperiment
    protocol: str
    runs: list[EvaluatedRun]

    @property
    def name(self) -> str:
        """The experiment's name."""
        return self.experiment.name

    @property
    def task(self) -> str:
        """The task by which the networks were judged."""
        return str(self.runs[0].metrics["task"])

    @property
    def splits(self) -> list[int]:
        """The splits of the runs, ascending."""
        return sorted({run.split for run in self.runs})

    def mean(self, figure: str) -> float:
        """Mean of a figure over the runs."""
        return float(np.mean([run.figure(figure) for run in self.runs]))

    def spread(self, figure: str) -> float | None:
        """Sample standard deviation over the runs; None for a single one."""
        values = [run.figure(figure) for run in self.runs]
        return float(np.std(values, ddof=1)) if len(values) > 1 else None

    @property
    def manifest(self) -> str:
        """Digest of the manifest behind the first run."""
        return str(self.runs[0].metrics["manifest"])

    @property
    def of_splits(self) -> list[EvaluatedRun]:
        """The first run of each split: splits judge different videos, and runs of one split the same."""
        return list({run.split: run for run in reversed(self.runs)}.values())

    @property
    def num_videos(self) -> int:
        """How many videos were evaluated, in all splits."""
        return sum(int(run.metrics["num_videos"]) for run in self.of_splits)

    @property
    def counts(self) -> dict[str, int]:
        """How many videos were listed, rejected, missing and evaluated, in all splits."""
        found: Counter[str] = Counter()
        for run in self.of_splits:
            found.update(run.metrics.get("counts", {}))
        return dict(found)


def runs_by_split(first: Result, second: Result) -> list[tuple[list[EvaluatedRun], list[EvaluatedRun]]]:
    """The runs of both on each split that both have, by their seeds: splits judge different videos.

    Raises:
        UserError: they have no split in common.
    """
    common = sorted({run.split for run in first.runs} & {run.split for run in second.runs})
    if not common:
        raise UserError(f"{first.name} and {second.name} have no split in common.")
    ours, theirs = (
        [sorted((run for run in one.runs if run.split == split), key=lambda run: run.seed) for split in common]
        for one in (first, second)
    )
    return list(zip(ours, theirs, strict=True))


@dataclass(frozen=True)
class Column:
    """A figure of ``metrics.json`` as a column of the result table.

    Attributes:
        name: in ``metrics.json``.
        label: as the papers call it.
        interval: names of the figures that bound it in one run, or None.
        printed: whether papers print it.
        best_of: so many guesses count. Of several guesses among as many classes one is always right, and the figure
            says nothing.
        unit: ``%`` of a share in [0, 1]; another figure is shown in its own unit.
        rising: whether more is better.
    """

    name: str
    label: str
    interval: tuple[str, str] | None = None
    printed: bool = True
    best_of: int = 1
    unit: str = "%"
    rising: bool = True

    def says_something(self, metrics: Mapping[str, Any]) -> bool:
        """Whether an evaluation has the figure, and it is worth a column."""
        num_classes = int(metrics.get("num_classes", self.best_of + 1))
        return self.name in metrics["metrics"] and (self.best_of == 1 or self.best_of < num_classes)

    @property
    def factor(self) -> float:
        """From the figure to what is shown."""
        return 100.0 if self.unit == "%" else 1.0

    @property
    def places(self) -> int:
        """Decimals that are shown."""
        return 1 if self.unit == "%" else 3

    @property
    def with_unit(self) -> str:
        """The label of an axis."""
        return f"{self.label}, {self.unit}"

    def shown(self, value: float) -> str:
        """A value in the column's unit, without it; a dash where there is none."""
        return "–" if math.isnan(value) else f"{value:.{self.places}f}"

    def signed(self, difference: float) -> str:
        """A difference of two figures as it is shown, without its unit."""
        return signed(self.factor * difference, self.places)

    @property
    def unit_of_difference(self) -> str:
        """Points, of shares; else the unit."""
        return "points" if self.unit == "%" else self.unit


@dataclass(frozen=True)
class PredictionComparison:
    """Two files of predictions side by side: ``data`` for programs, ``text`` with that many details for people."""

    data: dict[str, Any]
    text: Callable[[int], str]


@dataclass(frozen=True)
class Mistake:
    """A video that a network does not recognize.

    Attributes:
        id: of the video.
        truth: what it shows.
        prediction: what the network takes it for.
        confidence: probability of that, in [0, 1].
        of_truth: probability of what it shows, in [0, 1].
    """

    id: str
    truth: str
    prediction: str
    confidence: float
    of_truth: float


@dataclass(frozen=True)
class Mistakes:
    """The most confident mistakes, how many there are in all, and of how many videos."""

    most_confident: list[Mistake]
    num_wrong: int
    num_videos: int


@dataclass(frozen=True)
class Section:
    """A part of the report: the anchor and the text of its link, and its HTML."""

    anchor: str
    title: str
    html: Markup


@dataclass(frozen=True)
class TaskResults:
    """What the drawings of a task are made from.

    Attributes:
        results: of the task, in the order of the report.
        pairs: whose differences the report shows; both judge the same videos.
    """

    results: Sequence[Result]
    pairs: Sequence[tuple[Result, Result]]


class Presentation(Protocol):
    """How the results of a task are shown.

    Attributes:
        columns: of the result table. The first one ranks and compares rows and stands at the top of the page.
        drawings: of the task alone; ``reporting/drawings`` has those of every task.
    """

    columns: tuple[Column, ...]
    drawings: tuple[Drawing[TaskResults], ...]

    def legend(self, columns: Sequence[Column]) -> str:
        """What the columns that are shown mean, in a few sentences."""
        ...

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """The figures of one evaluation in a line, for a log."""
        ...

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """The difference of the first column between two experiments; each run has a file of predictions.

        ``paired``: run k of both has the same seed. ``groups``: id → group, of the videos that have one.

        Raises:
            UserError: the files do not judge the same videos.
        """
        ...

    def distance(self, student: Path, teacher: Path) -> dict[str, float]:
        """How far a student's predictions are from its teacher's: name → number, in the order of a table's columns.

        Raises:
            UserError: the files cannot be compared.
        """
        ...

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Two files of predictions side by side.

        Raises:
            UserError: they do not judge the same videos.
        """
        ...

    def mistakes(self, predictions: Path, count: int) -> Mistakes:
        """The most confident mistakes of one run, at most ``count``."""
        ...

    def recognized(self, predictions: Path, ids: Sequence[str]) -> set[str]:
        """Which of these videos one run recognizes."""
        ...

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """What the report shows beside the table, of the results of this task, in the order of the report."""
        ...


def load_presentation(task: str) -> Presentation:
    """The presentation of a task, by its name."""
    presentation: Presentation = importlib.import_module(presentation_module(task)).PRESENTATION
    return presentation


def presentation_module(task: str) -> str:
    """The module of a task's presentation."""
    return f"pipeline_lib.tasks.{task}.presentation"


def signed(value: float, places: int = 1) -> str:
    """A difference with so many decimals and a true minus sign (−, not a hyphen)."""
    return f"{value:+.{places}f}".replace("-", "−")

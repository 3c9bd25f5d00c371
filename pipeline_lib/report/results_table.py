"""Tables of a report's results, differences and compute cost, for the page and the terminal.

The measured times, from the sidecars, vary between replicates. The page must be reproducible, so only the terminal
shows them.
"""

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import pandas as pd

from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.manifest_summary import shard_owner
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config.job_specs import PrintedNumbers, ReportedExperiment
from pipeline_lib.report.collect import Report
from pipeline_lib.report.results import MetricColumn, Result, load_presentation, signed
from pipeline_lib.report.training_inputs import Phase, read_phases, stem_failure, teacher_phases
from pipeline_lib.utils.text import text_table

NONE = "–"
MODALITIES = {"rgb": "RGB", "flow": "Flow"}


def modality_label(modality: str) -> str:
    """Format a modality for display: ``rgb+flow`` → ``RGB + Flow``."""
    return " + ".join(MODALITIES.get(part, part) for part in modality.split("+"))


def input_suffix(modality: str) -> str:
    """Return the suffix for a model's plot label, such as `` on flow``. It is empty for RGB."""
    return "" if modality == "rgb" else f" on {modality_label(modality).replace('Flow', 'flow')}"


def decimals(reported: float) -> int:
    """Return the number of decimals (1 or 2) of a reported value, so that ours can be formatted to match."""
    return min(2, max(1, len(f"{reported:g}".partition(".")[2])))


def reported_for(experiment: ReportedExperiment, protocol: str) -> list[PrintedNumbers]:
    """Return the reported numbers for an experiment and protocol. The first entry is used for comparison."""
    return [reported for reported in experiment.reported if reported.protocol == protocol]


class Footnotes(dict[str, int]):
    """Footnote text → its number."""

    def mark(self, text: str) -> int:
        """Add a footnote unless it exists, and return its number."""
        return self.setdefault(text, len(self) + 1)

    def mark_deviations(self, result: Result, known: str | None) -> list[int]:
        """Add footnotes on a result's released checkpoints, and on its deviations from the paper.

        These are the ``known`` one, those of its configuration, and unusable videos.
        """
        marks = []
        if result.experiment.released_weights:
            names = " and ".join(result.experiment.released_weights)
            marks.append(self.mark(f"Uses the authors' {names} instead of a pretraining of our own."))

        reasons = [*filter(None, [known]), *result.experiment.differs]
        counts = result.counts
        unusable = counts.get("listed", 0) - counts.get("evaluated", 0)
        if unusable > 0:
            late_rejects = counts.get("rejected_later", 0)
            detail = f", {late_rejects} of them found by frames or motion" if late_rejects > 0 else ""
            reasons.append(f"{unusable} of {counts['listed']} listed videos could not be evaluated{detail}")
        if reasons:
            marks.append(self.mark(f"Differs from the paper: {'; '.join(reasons)}."))
        return marks

    def lines(self) -> list[str]:
        """Format the footnotes for the terminal."""
        return [f"[{number}] {text}" for text, number in self.items()]


def with_marks(text: str, marks: Iterable[int]) -> str:
    """Append footnote numbers to a terminal cell."""
    return text + "".join(f" [{mark}]" for mark in marks)


@dataclass
class ResultRow:
    """A result as a table row. Its methods return formatted cells, which are empty if they do not apply."""

    result: Result
    columns: list[MetricColumn]
    papers: list[PrintedNumbers]
    """The papers' tables that report one of the columns. Ours is compared with the first."""
    marks: list[int] = field(default_factory=list)
    """Footnotes on being evaluated on other videos than the first row."""
    paper_marks: list[int] = field(default_factory=list)
    """Footnotes on differences from the paper's setup."""
    caveat_marks: list[int] = field(default_factory=list)
    """Footnotes on being no better than guessing, on a failed distillation, and on seeds that share a teacher."""
    best: bool = False

    @property
    def modality(self) -> str:
        """The model's input."""
        return modality_label(self.result.experiment.modality)

    def mean(self, column: MetricColumn) -> str:
        """Format a metric's mean over replicates."""
        return column.format(self.result.mean(column.name))

    def spread(self, column: MetricColumn) -> str:
        """Format a metric's standard deviation over replicates."""
        std = self.result.spread(column.name)
        return "" if std is None else f"± {column.format(std)}"

    def interval(self, column: MetricColumn) -> str:
        """Format a metric's CI."""
        return "–".join(map(column.format, self.result.interval(column.name)))

    def _reported(self, paper: PrintedNumbers) -> list[str]:
        values = [(column, paper.figures[column.name]) for column in self.columns if column.name in paper.figures]
        return [f"{column.label} {value:.{decimals(value)}f}" for column, value in values]

    @property
    def reported(self) -> str:
        """The paper's first metric, with its label unless it is the table's primary one."""
        if not self.papers:
            return ""
        primary = self.columns[0]
        text = self._reported(self.papers[0])[0]
        return text.removeprefix(f"{primary.label} ") if primary.name in self.papers[0].figures else text

    @property
    def also_reported(self) -> list[str]:
        """The paper's other metrics, then the numbers of other tables that differ from its own."""
        paper, *others = self.papers
        others = [other for other in others if other.figures != paper.figures]
        return self._reported(paper)[1:] + [f"{other.source}: {', '.join(self._reported(other))}" for other in others]

    @property
    def _compared(self) -> tuple[MetricColumn, float]:
        """The column and the value of ``reported``."""
        figures = self.papers[0].figures
        column = next(column for column in self.columns if column.name in figures)
        return column, figures[column.name]

    @property
    def difference(self) -> str:
        """Our value minus ``reported``."""
        column, reported = self._compared
        difference = column.factor * self.result.mean(column.name) - reported
        return NONE if math.isnan(difference) else signed(difference, decimals(reported))

    @property
    def agreement(self) -> str:
        """Whether ``reported`` lies in our CI, such as ``inside our 95% CI, 67.1–78.6``."""
        if not self.papers:
            return ""
        column, reported = self._compared
        interval = self.result.interval(column.name)
        if not interval:
            return ""
        low, high = (column.factor * end for end in interval)
        return f"{'inside' if low <= reported <= high else 'outside'} our 95% CI, {self.interval(column)}"


@dataclass(frozen=True)
class Table:
    """The rows of one dataset under one protocol."""

    dataset: str
    protocol: str
    columns: list[MetricColumn]
    manifests: list[str]
    rows: list[ResultRow]
    footnotes: Footnotes

    @property
    def has_paper(self) -> bool:
        """Whether any row has a reported value."""
        return any(row.papers for row in self.rows)


def result_tables(report: Report) -> list[Table]:
    """Build one table per dataset and protocol, with rows in the order of the spec."""
    return [_table(report, results) for results in report.groups]


def _table(report: Report, results: Sequence[Result]) -> Table:
    """Tabulate results of one dataset and protocol, with footnotes on rows that are not comparable."""
    first = results[0]
    replicates = [replicate for result in results for replicate in result.replicates]
    papers = [reported_for(result.experiment, result.protocol) for result in results]
    reported = {name for entries in papers for entry in entries for name in entry.figures}
    columns = []
    for column in load_presentation(first.task).columns:
        if column.name in reported or any(column.is_informative(replicate.metrics) for replicate in replicates):
            columns.append(column)
    column_names = {column.name for column in columns}

    footnotes = Footnotes()
    rows = []
    for result, entries in zip(results, papers, strict=True):
        row = ResultRow(result, columns, [entry for entry in entries if column_names & entry.figures.keys()])
        for manifest in sorted({replicate.metrics["manifest"] for replicate in result.replicates} - {first.manifest}):
            text = f"another manifest ({manifest[:12]}) than the first row ({first.manifest[:12]})"
            row.marks.append(footnotes.mark(f"Evaluated on {text}, so the videos differ."))
        if result.splits != first.splits:
            splits, first_splits = (", ".join(map(str, other.splits)) for other in (result, first))
            text = f"other splits ({splits}) than the first row ({first_splits})"
            row.marks.append(footnotes.mark(f"Evaluated on {text}, so the videos differ."))

        if any(result.at_chance):
            scope = "" if all(result.at_chance) else f" with {sum(result.at_chance)} of {len(result.at_chance)} seeds"
            text = f"Not significantly above chance{scope} (95% CI), which is the share of the most frequent class."
            row.caveat_marks.append(footnotes.mark(text))
        failure = stem_failure(report, result.experiment)
        if failure:
            row.caveat_marks.append(footnotes.mark(failure))
        for source in result.experiment.shared_sources:
            text = (
                f"Several seeds share one run of {source}, so ± and the confidence intervals leave out its variance. "
                f"For independent runs, set experiments.{source}.seeds to {result.experiment.seeds}."
            )
            row.caveat_marks.append(footnotes.mark(text))
        if row.papers:
            row.paper_marks = footnotes.mark_deviations(result, row.papers[0].differs)
        rows.append(row)

    # Rank only rows with the same videos as the first. Marking the best value of a sweep would be tuning on them.
    has_sweep = len({result.family for result in results}) < len(results)
    means = pd.Series([math.nan if row.marks else row.result.mean(columns[0].name) for row in rows])
    for row, rank in zip(rows, means.rank(method="min", ascending=not columns[0].higher_is_better), strict=True):
        row.best = rank == 1 and means.count() > 1 and not has_sweep
    manifests = list(dict.fromkeys(replicate.metrics["manifest"] for replicate in replicates))
    return Table(first.dataset, first.protocol, columns, manifests, rows, footnotes)


def results_text(report: Report) -> str:
    """Format the results tables for the terminal."""
    return "\n\n".join(_table_text(table, report.unit) for table in result_tables(report))


def _table_text(table: Table, sample: str) -> str:
    rows = table.rows
    cells = {"experiment": [with_marks(row.result.name, row.marks + row.caveat_marks) for row in rows]}
    cells["input"] = [row.modality for row in rows]
    if any(row.result.experiment.init_from for row in rows):
        cells["init_from"] = [(row.result.experiment.init_from or NONE).partition(" (")[0] for row in rows]
    left = range(len(cells))
    for column in table.columns:
        if column.reported:
            header = column.label if column.unit == "%" else column.with_unit
            cells[header] = [f"{row.mean(column)} {row.spread(column)}".strip() for row in rows]
    cells[f"{sample}s"] = [str(row.result.num_videos) for row in rows]
    if table.has_paper:
        cells["paper"] = [with_marks(row.reported, row.paper_marks) for row in rows]
    if any(row.agreement for row in rows):
        cells["which is"] = [row.agreement for row in rows]
    manifests = ", ".join(f"manifest {name[:12]}" for name in table.manifests)
    unit = "percent; " if table.columns[0].unit == "%" else ""
    title = f"{table.dataset}, protocol {table.protocol} ({unit}{manifests})"
    body = text_table(list(cells), zip(*cells.values(), strict=True), left)
    return "\n".join([title, body, *table.footnotes.lines()])


def differences_text(report: Report) -> str:
    """Format the differences and their CIs for the terminal, or return "" if there are none."""
    lines = []
    for entry in report.comparisons:
        text = entry.problem
        if entry.difference is not None:
            text = entry.column.format_difference(entry.difference, report.unit)
            text += f" on {entry.difference.num_videos} {report.unit}s: {entry.verdict}"
        lines.append(f"{entry.label} ({entry.first.protocol}): {text}")
    return "\n".join(lines)


COST_HEADER = ("experiment", "runs", "training", "teacher", "flow", "on", "cost")


def costs_text(report: Report) -> str:
    """Format the cost table for the terminal, or return "" if there are no sidecars."""
    rows = [cost_cells(report, experiment) for experiment in report.spec.experiments]
    if not any("training" in row for row in rows):
        return ""
    cells = []
    for row in rows:
        cells.append([row.get(name, NONE) for name in COST_HEADER])
    table = text_table(COST_HEADER, cells, left=(0, COST_HEADER.index("on")))
    return (
        f"Measured training time\n{table}\n"
        "`training` is the wall time of all phases of one run, and `cost` is the CPU or GPU time of all runs. The\n"
        "teacher's training and the optical flow come on top of both, and can be shared between experiments.\n"
        "An ensemble costs the sum of its members."
    )


def cost_cells(report: Report, experiment: ReportedExperiment) -> dict[str, str]:
    """Format an experiment's compute cost by ``COST_HEADER`` column, omitting what no sidecar provides.

    A model is charged for all of its phases, that is, for every training along its chain of ``init_from``.
    ``cost`` is the hours that GPUs were held, or the CPU time.
    """
    cells = {"experiment": experiment.name}
    layout = report.layout
    replicates = []
    for split, seed in product(experiment.splits, experiment.seeds):
        phases = read_phases(layout, report.weights(experiment.name, split, seed))
        if any(phase.steps for phase in phases):
            replicates.append([phase for phase in phases if phase.steps])
    if not replicates:
        return cells

    # Several replicates can start from one pretraining, which is paid for only once.
    statistics = {phase.weights: _statistics(phase) for phases in replicates for phase in phases}
    measured = [phases for phases in replicates if all(statistics[phase.weights] for phase in phases)]
    cells["runs"] = (
        str(len(replicates)) if len(measured) == len(replicates) else f"{len(measured)} of {len(replicates)}"
    )
    if not measured:
        return cells
    trainings = list(filter(None, statistics.values()))
    cells["training"] = _duration(fmean(map(_training_seconds, measured)))
    cells["on"] = ", ".join(dict.fromkeys(training["machine"] for training in trainings))

    teachers = [teacher_phases(layout, phases) for phases in measured]
    teacher_seconds = fmean(map(_training_seconds, teachers))
    if teacher_seconds:
        cells["teacher"] = _duration(teacher_seconds)
    shards = motion_shards(layout, measured[0] + teachers[0])
    flow_seconds = sum(read_sidecar(shard).get("seconds", 0) for shard in shards)
    if flow_seconds:
        cells["flow"] = _duration(flow_seconds)

    if all(training["device"] != "cpu" for training in trainings):
        gpu_seconds = sum(training["training_seconds"] * training["processes"] for training in trainings)
        cells["cost"] = f"{gpu_seconds / 3600:.3g} GPU h"
    elif all(training["device"] == "cpu" and "cpu_seconds" in training for training in trainings):
        cells["cost"] = f"{sum(training['cpu_seconds'] for training in trainings) / 3600:.3g} core h"
    return cells


def _statistics(phase: Phase) -> dict[str, Any]:
    """Read the measurements of a training from its sidecar, or return an empty dict if there are none."""
    sidecar = read_sidecar(phase.weights) if phase.weights else {}
    if not sidecar.get("figures"):
        return {}
    training = {"training_seconds": sidecar["seconds"], "processes": 1, "device": "cpu", **sidecar["figures"]}
    threads = training["processes"] * phase.spec.get("hardware", {}).get("num_threads", 1)
    cpus = f"{threads} CPU threads" if threads > 1 else "1 CPU thread"
    return training | {
        "machine": cpus if training["device"] == "cpu" else f"{training['processes']} × {sidecar.get('gpu', 'GPU')}"
    }


def _training_seconds(phases: Iterable[Phase]) -> float:
    return float(sum(_statistics(phase).get("training_seconds", 0) for phase in phases))


def motion_shards(layout: Layout, phases: Iterable[Phase]) -> set[Path]:
    """Return the existing shards of optical flow, or of any other motion, that ``phases`` were trained with."""
    shards: set[Path] = set()
    for phase in phases:
        spec = phase.spec
        if spec.get("motion") and layout.summary(spec["dataset"]).is_file():
            owner = shard_owner(layout, spec["dataset"])
            for shard in shard_names(spec["num_shards"]):
                shards.add(layout.motion(owner, spec["frame_format"], spec["motion"], shard))
    return set(filter(Path.exists, shards))


def _duration(seconds: float) -> str:
    """Format a duration as H:MM:SS."""
    return str(timedelta(seconds=round(seconds)))

"""Tables of a report's results, differences and compute cost, for the page and the terminal.

Time and memory, from the sidecars, vary between runs. The page must be reproducible, so only the terminal shows them.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config.job_specs import PrintedNumbers, ReportedExperiment
from pipeline_lib.report.collect import Report
from pipeline_lib.report.compare import Comparison
from pipeline_lib.tasks.results import Column, Result, load_presentation, signed
from pipeline_lib.utils.text import text_table

COST_HEADER = ("experiment", "runs", "training", "on", "cost", "memory", "validation", "evaluation")


@dataclass(frozen=True)
class Cost:
    """Compute cost of one experiment. Values that no sidecar provides are None.

    Attributes:
        name: experiment name.
        num_runs: training runs that have a sidecar.
        num_listed: training runs in the report; 0 for ensembles and for models evaluated without training.
        seconds: mean wall time of a training run.
        machine: training hardware, e.g. ``1 × NVIDIA H100`` or ``2 CPU threads``.
        hours: total GPU hours, or CPU time in core hours, of all runs.
        unit: ``GPU h`` or ``core h``.
        gigabytes: peak memory of rank 0 in GiB: GPU memory, or RAM when training on the CPU.
        validation: fraction of the training time spent on validation.
        evaluation_seconds: total wall time of all evaluations.
    """

    name: str
    num_runs: int
    num_listed: int
    seconds: float | None
    machine: str
    hours: float | None
    unit: str
    gigabytes: float | None
    validation: float | None
    evaluation_seconds: float | None

    @property
    def cells(self) -> tuple[str, ...]:
        """The table row, in the order of ``HEADER``."""
        runs = str(self.num_runs) if self.num_runs == self.num_listed else f"{self.num_runs} of {self.num_listed}"
        return (
            self.name,
            runs if self.num_listed else "–",
            _duration(self.seconds),
            self.machine or "–",
            "–" if self.hours is None else f"{self.hours:.3g} {self.unit}",
            "–" if self.gigabytes is None else f"{self.gigabytes:.1f} GiB",
            "–" if self.validation is None else f"{100 * self.validation:.1f} %",
            _duration(self.evaluation_seconds),
        )


def _duration(seconds: float | None) -> str:
    """Format a duration as ``45 s``, ``3:20 min`` or ``12:05 h``."""
    if seconds is None:
        return "–"
    if seconds < 59.5:
        return f"{seconds:.0f} s"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02d} min" if minutes < 60 else f"{minutes // 60}:{minutes % 60:02d} h"


def _machine(sidecar: dict[str, Any], specification: dict[str, Any]) -> tuple[str, str]:
    """Return a run's hardware label and the cost unit."""
    stats = sidecar["figures"]
    processes = int(stats.get("processes", 1))
    if str(stats.get("device", "")).startswith("cuda"):
        return f"{processes} × {sidecar.get('gpu', 'GPU')}", "GPU h"
    threads = processes * int(specification.get("hardware", {}).get("num_threads", 1))
    return f"{threads} CPU thread{'s' if threads > 1 else ''}", "core h"


def _evaluation_seconds(report: Report, name: str) -> float | None:
    runs = [run for result in report.results if result.name == name for run in result.runs]
    seconds = [_whole_seconds(sidecar) for run in runs if "seconds" in (sidecar := read_sidecar(run.predictions))]
    return sum(seconds) if seconds else None


def _whole_seconds(sidecar: dict[str, Any]) -> float:
    """Return an evaluation's wall time, extrapolated from the last job if it was resumed."""
    seconds, stats = float(sidecar["seconds"]), sidecar.get("figures", {})
    videos, resumed = (stats.get(name, 0) for name in ("videos", "resumed_videos"))
    return seconds * videos / (videos - resumed) if resumed < videos else seconds


def costs(report: Report) -> list[Cost]:
    """Compute the cost of each experiment, in report order."""
    rows = []
    for experiment in report.specification.experiments:
        run_ids = [] if experiment.members else [(s, k) for s in experiment.splits for k in experiment.seeds]
        sidecars, machines, num_listed = [], [], 0
        for split, seed in run_ids:
            specification = report.trainings.get(f"{experiment.name}/{split}-{seed}", {}).get("specification", {})
            if specification.get("recipe", {}).get("steps") == 0:
                continue
            num_listed += 1
            sidecar = read_sidecar(report.layout.weights(experiment.name, split, seed))
            if sidecar.get("figures"):
                sidecars.append(sidecar)
                machines.append(_machine(sidecar, specification))
        seconds = [float(sidecar["figures"].get("training_seconds", sidecar["seconds"])) for sidecar in sidecars]
        memory = [
            float(sidecar["figures"]["peak_gigabytes"])
            for sidecar in sidecars
            if "peak_gigabytes" in sidecar["figures"]
        ]
        phases = [dict(sidecar["figures"].get("seconds", {})) for sidecar in sidecars]
        total = sum(sum(timing.values()) for timing in phases)
        rows.append(
            Cost(
                name=experiment.name,
                num_runs=len(sidecars),
                num_listed=num_listed,
                seconds=sum(seconds) / len(seconds) if seconds else None,
                machine=", ".join(dict.fromkeys(label for label, _ in machines)),
                hours=_hours([sidecar["figures"] for sidecar in sidecars], seconds, {unit for _, unit in machines}),
                unit=machines[0][1] if machines else "",
                gigabytes=max(memory, default=None),
                validation=sum(timing.get("validation", 0.0) for timing in phases) / total if total else None,
                evaluation_seconds=_evaluation_seconds(report, experiment.name),
            )
        )
    return rows


def _hours(figures: Sequence[dict[str, Any]], seconds: Sequence[float], units: set[str]) -> float | None:
    """Return the hours that GPUs were held, or the CPU time. None if it is unknown or the runs mix both units."""
    if units == {"GPU h"}:
        return sum(time * int(run.get("processes", 1)) for time, run in zip(seconds, figures, strict=True)) / 3600
    if units == {"core h"} and all("cpu_seconds" in run for run in figures):
        return sum(float(run["cpu_seconds"]) for run in figures) / 3600
    return None


def costs_text(report: Report) -> str:
    """Format the cost table for the terminal, or return "" if there are no sidecars."""
    rows = costs(report)
    if all(row.seconds is None and row.evaluation_seconds is None for row in rows):
        return ""
    table = text_table(COST_HEADER, [row.cells for row in rows], left=(0, 3))
    return f"time (training: of one run), cost (of all runs) and memory, as measured\n{table}"


MODALITIES = {"rgb": "RGB", "flow": "Flow"}


def decimals(reported: float) -> int:
    """Return the number of decimals (1 or 2) of a reported value, so that ours can be formatted to match."""
    return min(2, max(1, len(f"{reported:g}".partition(".")[2])))


def _format_reported(number: float) -> str:
    return f"{number:.{decimals(number)}f}"


@dataclass(frozen=True)
class Row:
    """One row of the results table. Metrics are in the display units of their columns."""

    name: str
    description: str
    modality: str
    network: str
    init_from: str
    """Initial weights, or empty for an ensemble."""
    figures: dict[str, float]
    spread: dict[str, float | None]
    intervals: dict[str, tuple[float, float]]
    """Single-run CI of each metric that has one."""
    num_runs: int
    num_videos: int
    num_listed: int
    paper_source: str
    paper: dict[str, float]
    marks: list[str]
    """Footnote marks for differences from the paper's setup."""
    manifest_marks: list[str]
    """Footnote marks for being evaluated on different videos than the first row."""
    best: bool = False
    paper_lines: list[str] = field(default_factory=list)
    """Further reported metrics, with their labels."""

    @property
    def compared(self) -> str | None:
        """The metric compared with the paper, which is the first one it reports."""
        return next(iter(self.paper), None)

    @property
    def reported(self) -> str:
        """The reported value of the compared metric, or "" if there is none."""
        return "" if self.compared is None else _format_reported(self.paper[self.compared])

    @property
    def difference(self) -> str:
        """Our value minus the reported one, or a dash if either is missing."""
        if self.compared is None or math.isnan(self.figures[self.compared]):
            return "–"
        reported = self.paper[self.compared]
        return signed(self.figures[self.compared] - reported, decimals(reported))


@dataclass(frozen=True)
class Table:
    """The rows of one dataset under one protocol."""

    task: str
    dataset: str
    protocol: str
    columns: tuple[Column, ...]
    manifests: list[str]
    rows: list[Row]
    notes: list[tuple[str, str]] = field(default_factory=list)
    """Footnotes as (mark, text)."""

    @property
    def labels(self) -> dict[str, str]:
        """Metric name → label."""
        return {column.name: column.label for column in self.columns}

    @property
    def has_paper(self) -> bool:
        """Whether any row has a reported value."""
        return any(row.paper for row in self.rows)


def modality_label(modality: str) -> str:
    """Format a modality for display: ``rgb+flow`` → ``RGB + Flow``."""
    return " + ".join(MODALITIES.get(part, part) for part in modality.split("+"))


def input_suffix(modality: str) -> str:
    """Return the suffix for a model's plot label, such as `` on flow``. It is empty for RGB."""
    return "" if modality == "rgb" else f" on {modality_label(modality).replace('Flow', 'flow')}"


def reported_for(experiment: ReportedExperiment, protocol: str) -> list[PrintedNumbers]:
    """Return the reported numbers for an experiment and protocol. The first entry is used for comparison."""
    return [reported for reported in experiment.reported if reported.protocol == protocol]


def differences_from_paper(result: Result, reported: PrintedNumbers | None) -> list[str]:
    """List how a result deviates from the paper: table notes, configuration and unusable videos."""
    reasons = [*([reported.differs] if reported is not None and reported.differs else []), *result.experiment.differs]
    counts = result.counts
    unusable = counts.get("listed", 0) - counts.get("evaluated", 0)
    if unusable > 0:
        late_rejects = counts.get("rejected_later", 0)
        detail = f", {late_rejects} of them found by frames or motion" if late_rejects > 0 else ""
        reasons.append(f"{unusable} of {counts['listed']} listed videos could not be evaluated{detail}")
    return reasons


class Marks:
    """Numbered footnotes, deduplicated by text. ``notes`` maps each mark to its text."""

    def __init__(self) -> None:
        self.notes: dict[str, str] = {}

    def mark(self, reasons: Sequence[str]) -> list[str]:
        """Return the footnote mark for these deviations, or an empty list if there are none."""
        if not reasons:
            return []
        text = "Differs from the paper: " + "; ".join(reasons) + "."
        mark = next((mark for mark, other in self.notes.items() if other == text), f"{len(self.notes) + 1}")
        self.notes[mark] = text
        return [mark]


def result_tables(report: Report) -> list[Table]:
    """Build one table per dataset and protocol, with rows in the order of the specification."""
    tables = []
    keys = dict.fromkeys((result.task, result.experiment.dataset, result.protocol) for result in report.results)
    for task, dataset, protocol in keys:
        results = [r for r in report.results if (r.task, r.experiment.dataset, r.protocol) == (task, dataset, protocol)]
        columns = _shown_columns(load_presentation(task).columns, results)
        headline, names = columns[0].name, {column.name: column.label for column in columns}
        manifests = list(dict.fromkeys(run.metrics["manifest"] for result in results for run in result.runs))
        splits = [list(split_ids) for split_ids in dict.fromkeys(tuple(result.splits) for result in results)]
        footnotes, notes = Marks(), {}
        rows = []
        # Rank only rows with the same manifest and splits as the first. The others get a footnote.
        ranked = [r for r in results if not math.isnan(r.mean(headline))]
        comparable = [r for r in ranked if all(run.metrics["manifest"] == manifests[0] for run in r.runs)]
        comparable = [r for r in comparable if r.splits == results[0].splits]
        best = max if columns[0].rising else min
        best_value = best((result.mean(headline) for result in comparable), default=None)
        for result in results:
            all_reported = reported_for(result.experiment, result.protocol)
            reported = [entry for entry in all_reported if any(column.name in entry.figures for column in columns)]
            paper = {c.name: reported[0].figures[c.name] for c in columns if reported and c.name in reported[0].figures}
            marks = footnotes.mark(differences_from_paper(result, reported[0])) if reported else []
            manifest_marks = []
            for position in sorted({manifests.index(run.metrics["manifest"]) for run in result.runs} - {0}):
                mark = f"m{position}"
                notes[mark] = (
                    f"Evaluated on another manifest ({manifests[position][:12]}) than the first row "
                    f"({manifests[0][:12]}), so the videos differ."
                )
                manifest_marks.append(mark)
            if result.splits != results[0].splits:
                current, base = (", ".join(map(str, other.splits)) for other in (result, results[0]))
                mark = f"s{splits.index(result.splits)}"
                notes[mark] = (
                    f"Evaluated on other splits ({current}) than the first row ({base}): these are different videos."
                )
                manifest_marks.append(mark)
            first = result.runs[0].metrics["metrics"]
            rows.append(
                Row(
                    name=result.name,
                    description=result.experiment.description,
                    modality=modality_label(result.experiment.modality),
                    network=result.experiment.model or f"{len(result.experiment.members)} networks",
                    init_from=result.experiment.init_from or "",
                    figures={column.name: column.factor * result.mean(column.name) for column in columns},
                    spread={
                        column.name: None if (std := result.spread(column.name)) is None else column.factor * std
                        for column in columns
                    },
                    intervals={
                        column.name: (
                            column.factor * first[column.interval[0]],
                            column.factor * first[column.interval[1]],
                        )
                        for column in columns
                        if column.interval is not None and column.interval[0] in first
                    },
                    num_runs=len(result.runs),
                    num_videos=result.num_videos,
                    num_listed=result.counts.get("listed", 0),
                    paper_source=reported[0].source if reported else "",
                    paper=paper,
                    marks=marks,
                    manifest_marks=manifest_marks,
                    best=len(comparable) > 1 and result in comparable and result.mean(headline) == best_value,
                    paper_lines=[
                        *(f"{names[name]} {_format_reported(value)}" for name, value in list(paper.items())[1:]),
                        *(_also(entry, names) for entry in reported[1:] if entry.figures != reported[0].figures),
                    ],
                )
            )
        tables.append(
            Table(task, dataset, protocol, columns, manifests, rows, [*footnotes.notes.items(), *notes.items()])
        )
    return tables


def _shown_columns(columns: Sequence[Column], results: Sequence[Result]) -> tuple[Column, ...]:
    """Keep the columns that are informative for some result or reported by a paper."""
    reported = {
        name
        for result in results
        for numbers in reported_for(result.experiment, result.protocol)
        for name in numbers.figures
    }
    metrics = [run.metrics for result in results for run in result.runs]
    return tuple(
        column
        for column in columns
        if column.name in reported or any(column.is_informative(run_metrics) for run_metrics in metrics)
    )


def _also(reported: PrintedNumbers, labels: dict[str, str]) -> str:
    """Format the numbers reported in another table."""
    values = ", ".join(
        f"{labels[name]} {_format_reported(value)}" for name, value in reported.figures.items() if name in labels
    )
    return f"{reported.source}: {values}"


def results_text(report: Report) -> str:
    """Format the results tables for the terminal."""
    parts = []
    for table in result_tables(report):
        columns = [column for column in table.columns if column.reported]
        init_header = ["init_from"] if any(row.init_from for row in table.rows) else []
        header = [
            "experiment",
            "input",
            *init_header,
            *(column.label if column.unit == "%" else column.with_unit for column in columns),
            "videos",
        ]
        if table.has_paper:
            header.append("paper")
        rows = []
        for row in table.rows:
            cells = [
                row.name + "".join(f" [{mark}]" for mark in row.manifest_marks),
                row.modality,
                *([row.init_from.partition(" (")[0] or "–"] if init_header else []),
            ]
            for column in columns:
                std = row.spread[column.name]
                value = column.shown(row.figures[column.name])
                cells.append(value if std is None else f"{value} ± {column.shown(std)}")
            cells.append(str(row.num_videos))
            if table.has_paper:
                prefix = "" if row.compared in (None, columns[0].name) else f"{table.labels[row.compared or '']} "
                cells.append(
                    prefix + row.reported + ("".join(f" [{mark}]" for mark in row.marks) if row.reported else "")
                )
            rows.append(cells)
        manifests = ", ".join(manifest[:12] for manifest in table.manifests)
        plural = "s" if len(table.manifests) > 1 else ""
        unit = "percent; " if columns[0].unit == "%" else ""
        title = f"{table.dataset}, protocol {table.protocol} ({unit}manifest{plural} {manifests})"
        notes = [f"[{mark}] {text}" for mark, text in table.notes]
        parts.append("\n".join([title, text_table(header, rows, left=range(2 + len(init_header))), *notes]))
    return "\n\n".join(parts)


def differences_text(comparisons: Sequence[Comparison]) -> str:
    """Format the differences and their CIs for the terminal, or return "" if there are none."""
    lines = []
    for entry in comparisons:
        if entry.difference is None:
            lines.append(f"{entry.label} ({entry.first.protocol}): {entry.problem}")
            continue
        column, delta = entry.column, entry.difference
        precision, unit = column.places, column.unit_of_difference
        mean, low, high = (f"{column.factor * v:+.{precision}f}" for v in (delta.mean, delta.low, delta.high))
        lines.append(
            f"{entry.label} ({entry.first.protocol}): {mean} {unit}, 95 % interval {low} … {high} over {delta.over} "
            f"({delta.num_videos} videos): {entry.verdict}"
        )
    return "\n".join(lines)

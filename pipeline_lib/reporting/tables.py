"""The result table: our figures beside the paper's, with marks where they cannot be compared directly."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from pipeline_lib.configuration.specification import PrintedNumbers, ReportedExperiment
from pipeline_lib.reporting.collect import Report
from pipeline_lib.reporting.compare import Comparison
from pipeline_lib.tasks.results import Column, Result, load_presentation, signed
from pipeline_lib.text_table import text_table

MODALITIES = {"rgb": "RGB", "flow": "Flow"}


def decimals(printed: float) -> int:
    """Decimals of a number that a paper prints, at least one; ours beside it has as many."""
    return min(2, max(1, len(f"{printed:g}".partition(".")[2])))


def _as_printed(number: float) -> str:
    return f"{number:.{decimals(number)}f}"


@dataclass(frozen=True)
class Row:
    """One line of the result table; figures are in the units of their columns."""

    name: str
    description: str
    modality: str
    network: str
    start: str
    """The weights that its training starts from; empty for an ensemble."""
    figures: dict[str, float]
    spread: dict[str, float | None]
    intervals: dict[str, tuple[float, float]]
    """Interval of a figure in one run, if the task has one."""
    num_runs: int
    num_videos: int
    num_listed: int
    paper_source: str
    paper: dict[str, float]
    marks: list[str]
    """Marks at the paper's number: what differs from the paper."""
    manifest_marks: list[str]
    """Marks at the row's name: it judges other videos than the first row."""
    best: bool = False
    paper_lines: list[str] = field(default_factory=list)
    """The paper's further figures, with their names."""

    @property
    def compared(self) -> str | None:
        """The figure that is compared with the paper's: the first one that the paper prints."""
        return next(iter(self.paper), None)

    @property
    def printed(self) -> str:
        """The paper's number of the compared figure; empty without one."""
        return "" if self.compared is None else _as_printed(self.paper[self.compared])

    @property
    def difference(self) -> str:
        """Ours minus the paper's; a dash where there is none."""
        if self.compared is None or math.isnan(self.figures[self.compared]):
            return "–"
        printed = self.paper[self.compared]
        return signed(self.figures[self.compared] - printed, decimals(printed))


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
    """Mark and what it means."""

    @property
    def labels(self) -> dict[str, str]:
        """Name of each figure → its label."""
        return {column.name: column.label for column in self.columns}

    @property
    def has_paper(self) -> bool:
        """Whether any row has a number of a paper beside it."""
        return any(row.paper for row in self.rows)


def modality_label(modality: str) -> str:
    """``rgb+flow`` → ``RGB + Flow``."""
    return " + ".join(MODALITIES.get(part, part) for part in modality.split("+"))


def seen_by(modality: str) -> str:
    """What a drawing adds to a network's name, so that it is not taken for the one on RGB: `` on flow``."""
    return "" if modality == "rgb" else f" on {modality_label(modality).replace('Flow', 'flow')}"


def printed_for(experiment: ReportedExperiment, protocol: str) -> list[PrintedNumbers]:
    """What the papers print for an experiment under a protocol; the first is compared."""
    return [one for one in experiment.printed if one.protocol == protocol]


def differences_from_paper(result: Result, printed: PrintedNumbers | None) -> list[str]:
    """What a result differs in from the paper's: as its table says, as it is configured, and in its videos."""
    reasons = [*([printed.differs] if printed is not None and printed.differs else []), *result.experiment.differs]
    counts = result.counts
    unusable = counts.get("listed", 0) - counts.get("evaluated", 0)
    if unusable > 0:
        later = counts.get("rejected_later", 0)
        when = f", {later} of them found by frames or motion" if later > 0 else ""
        reasons.append(f"{unusable} of {counts['listed']} listed videos could not be evaluated{when}")
    return reasons


class Marks:
    """Marks for differences; equal differences share one.

    Attributes:
        notes: mark → what it means.
    """

    def __init__(self) -> None:
        self.notes: dict[str, str] = {}

    def mark(self, reasons: Sequence[str]) -> list[str]:
        """The mark of these differences; none without differences."""
        if not reasons:
            return []
        text = "Differs from the paper: " + "; ".join(reasons) + "."
        mark = next((mark for mark, other in self.notes.items() if other == text), f"{len(self.notes) + 1}")
        self.notes[mark] = text
        return [mark]


def result_tables(report: Report) -> list[Table]:
    """One table per dataset and protocol, its rows in the order of the specification."""
    tables = []
    places = dict.fromkeys((result.task, result.experiment.dataset, result.protocol) for result in report.results)
    for task, dataset, protocol in places:
        chosen = [r for r in report.results if (r.task, r.experiment.dataset, r.protocol) == (task, dataset, protocol)]
        columns = _shown_columns(load_presentation(task).columns, chosen)
        headline, names = columns[0].name, {column.name: column.label for column in columns}
        manifests = list(dict.fromkeys(run.metrics["manifest"] for result in chosen for run in result.runs))
        splits = [list(one) for one in dict.fromkeys(tuple(result.splits) for result in chosen)]
        marked, notes = Marks(), {}
        rows = []
        # Only rows of one manifest and of equal splits are ranked; rows of others are marked.
        ranked = [r for r in chosen if not math.isnan(r.mean(headline))]
        comparable = [r for r in ranked if all(run.metrics["manifest"] == manifests[0] for run in r.runs)]
        comparable = [r for r in comparable if r.splits == chosen[0].splits]
        best = max if columns[0].rising else min
        highest = best((result.mean(headline) for result in comparable), default=None)
        for result in chosen:
            printed = printed_for(result.experiment, result.protocol)
            judged = [one for one in printed if any(column.name in one.figures for column in columns)]
            paper = {c.name: judged[0].figures[c.name] for c in columns if judged and c.name in judged[0].figures}
            marks = marked.mark(differences_from_paper(result, judged[0])) if judged else []
            manifest_marks = []
            for position in sorted({manifests.index(run.metrics["manifest"]) for run in result.runs} - {0}):
                mark = f"m{position}"
                notes[mark] = (
                    f"Evaluated on another manifest ({manifests[position][:12]}) than the first row "
                    f"({manifests[0][:12]}): these rows judge different videos."
                )
                manifest_marks.append(mark)
            if result.splits != chosen[0].splits:
                ours, firsts = (", ".join(map(str, one.splits)) for one in (result, chosen[0]))
                mark = f"s{splits.index(result.splits)}"
                notes[mark] = (
                    f"Judged on other splits ({ours}) than the first row ({firsts}): these are different videos."
                )
                manifest_marks.append(mark)
            first = result.runs[0].metrics["metrics"]
            rows.append(
                Row(
                    name=result.name,
                    description=result.experiment.description,
                    modality=modality_label(result.experiment.modality),
                    network=result.experiment.model or f"{len(result.experiment.members)} networks",
                    start=result.experiment.start or "",
                    figures={column.name: column.factor * result.mean(column.name) for column in columns},
                    spread={
                        column.name: None if (spread := result.spread(column.name)) is None else column.factor * spread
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
                    paper_source=judged[0].source if judged else "",
                    paper=paper,
                    marks=marks,
                    manifest_marks=manifest_marks,
                    best=len(comparable) > 1 and result in comparable and result.mean(headline) == highest,
                    paper_lines=[
                        *(f"{names[name]} {_as_printed(value)}" for name, value in list(paper.items())[1:]),
                        *(_also(one, names) for one in judged[1:] if one.figures != judged[0].figures),
                    ],
                )
            )
        tables.append(Table(task, dataset, protocol, columns, manifests, rows, [*marked.notes.items(), *notes.items()]))
    return tables


def _shown_columns(columns: Sequence[Column], results: Sequence[Result]) -> tuple[Column, ...]:
    """The columns that say something of some result, or that a paper prints a number for."""
    printed = {
        name for one in results for numbers in printed_for(one.experiment, one.protocol) for name in numbers.figures
    }
    metrics = [run.metrics for result in results for run in result.runs]
    return tuple(
        column for column in columns if column.name in printed or any(column.says_something(one) for one in metrics)
    )


def _also(printed: PrintedNumbers, labels: dict[str, str]) -> str:
    """What another table prints."""
    figures = ", ".join(
        f"{labels[name]} {_as_printed(value)}" for name, value in printed.figures.items() if name in labels
    )
    return f"{printed.source}: {figures}"


def results_text(report: Report) -> str:
    """The result tables for a terminal."""
    parts = []
    for table in result_tables(report):
        columns = [column for column in table.columns if column.printed]
        starts = ["start"] if any(row.start for row in table.rows) else []
        header = [
            "experiment",
            "input",
            *starts,
            *(one.label if one.unit == "%" else one.with_unit for one in columns),
            "videos",
        ]
        if table.has_paper:
            header.append("paper")
        rows = []
        for row in table.rows:
            cells = [
                row.name + "".join(f" [{mark}]" for mark in row.manifest_marks),
                row.modality,
                *([row.start.partition(" (")[0] or "–"] if starts else []),
            ]
            for column in columns:
                spread = row.spread[column.name]
                own = column.shown(row.figures[column.name])
                cells.append(own if spread is None else f"{own} ± {column.shown(spread)}")
            cells.append(str(row.num_videos))
            if table.has_paper:
                named = "" if row.compared in (None, columns[0].name) else f"{table.labels[row.compared or '']} "
                cells.append(named + row.printed + ("".join(f" [{mark}]" for mark in row.marks) if row.printed else ""))
            rows.append(cells)
        manifests = ", ".join(manifest[:12] for manifest in table.manifests)
        plural = "s" if len(table.manifests) > 1 else ""
        unit = "per cent; " if columns[0].unit == "%" else ""
        title = f"{table.dataset}, protocol {table.protocol} ({unit}manifest{plural} {manifests})"
        notes = [f"[{mark}] {text}" for mark, text in table.notes]
        parts.append("\n".join([title, text_table(header, rows, left=range(2 + len(starts))), *notes]))
    return "\n\n".join(parts)


def differences_text(comparisons: Sequence[Comparison]) -> str:
    """The differences with their intervals for a terminal; empty if there are none."""
    lines = []
    for entry in comparisons:
        if entry.difference is None:
            lines.append(f"{entry.label} ({entry.first.protocol}): {entry.problem}")
            continue
        column, found = entry.column, entry.difference
        places, unit = column.places, column.unit_of_difference
        mean, low, high = (f"{column.factor * v:+.{places}f}" for v in (found.mean, found.low, found.high))
        lines.append(
            f"{entry.label} ({entry.first.protocol}): {mean} {unit}, 95 % interval {low} … {high} over {found.over} "
            f"({found.num_videos} videos): {entry.verdict}"
        )
    return "\n".join(lines)

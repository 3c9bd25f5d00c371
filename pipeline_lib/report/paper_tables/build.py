"""Tables from the papers, with our results next to the reported numbers."""

import importlib
import json
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.config.registry import streams
from pipeline_lib.report.collect import Report
from pipeline_lib.report.paper_tables.config import METRICS, Cell, PaperTable, TableRow
from pipeline_lib.report.results_table import Marks, decimals, differences_from_paper
from pipeline_lib.tasks.results import Result, load_presentation, signed
from pipeline_lib.utils.text import text_table

NONE = "–"


@dataclass(frozen=True)
class PaperCell:
    """One formatted cell. Fields that do not apply are empty."""

    reported: str = ""
    ours: str = ""
    difference: str = ""
    marks: tuple[str, ...] = ()


@dataclass(frozen=True)
class PaperLine:
    """One table row."""

    label: str
    experiments: str
    """Our experiments for this row, or the reason why there are none."""
    has_ours: bool
    cells: list[PaperCell]


@dataclass
class PaperView:
    """A formatted table."""

    source: str
    description: str
    heads: list[str]
    lines: list[PaperLine]
    notes: list[tuple[str, str]] = field(default_factory=list)
    """Footnotes as (mark, text)."""


@lru_cache(maxsize=256)
def _counted(name: str, options: str, num_frames: int, side: int, num_classes: int, modality: str) -> dict[str, float]:
    # Import by name to keep model code out of the report's fingerprint. New weights trigger a rebuild anyway.
    complexity = importlib.import_module("pipeline_lib.report.paper_tables.complexity")
    counts = [
        complexity.count(
            name,
            num_frames,
            side,
            num_classes=num_classes,
            in_channels=2 if stream == "flow" else 3,
            counting="weights",
            options=json.loads(options),
        )
        for stream in streams(modality)
    ]
    return {
        "parameters_m": sum(count.parameters for count in counts) / 1e6,
        "gmacs": sum(count.gmacs for count in counts),
    }


def model_cost(experiment: ReportedExperiment, num_classes: int) -> dict[str, float]:
    """Return the model's parameters (millions) and GMACs per clip, or an empty dict for an ensemble."""
    if experiment.network is None or experiment.clip is None:
        return {}
    options = json.dumps(experiment.network.options, sort_keys=True)
    return _counted(experiment.network.name, options, *experiment.clip, num_classes, experiment.modality)


def _measured(report: Report, cell: Cell, metric: str) -> tuple[float, float | None, Result | None] | None:
    """Return our value in the paper's unit, its standard deviation over runs, and its result."""
    experiment = next((entry for entry in report.specification.experiments if entry.name == cell.experiment), None)
    if experiment is None:
        return None
    result = report.result(experiment.name, cell.protocol)
    if metric in ("parameters_m", "gmacs"):
        num_classes = next(
            (len(dataset.classes) for dataset in report.datasets if dataset.name == experiment.dataset), 400
        )
        value = model_cost(experiment, num_classes).get(metric)
        return None if value is None else (value, None, result)
    if result is None:
        return None
    column = next((entry for entry in load_presentation(result.task).columns if entry.name == metric), None)
    if column is None or math.isnan(result.mean(metric)):
        return None
    std = result.spread(metric)
    return column.factor * result.mean(metric), None if std is None else column.factor * std, result


def _cell(report: Report, cell: Cell, metric: str, marks: Callable[[Result, TableRow], list[str]]) -> PaperCell:
    precision = 1 if cell.reported is None else decimals(cell.reported)
    reported = NONE if cell.reported is None else f"{cell.reported:.{precision}f}"
    measurement = _measured(report, cell, metric)
    if measurement is None:
        return PaperCell(reported)
    value, std, result = measurement
    ours = f"{value:.{precision}f}" + ("" if std is None else f" ± {std:.{precision}f}")
    difference = "" if cell.reported is None else signed(value - cell.reported, precision)
    return PaperCell(reported, ours, difference, () if result is None else tuple(marks(result, cell.row)))


def paper_view(report: Report, table: PaperTable) -> PaperView:
    """Format a paper's table with the results available in the report."""
    footnotes = Marks()

    def marks(result: Result, row: TableRow) -> list[str]:
        reasons = differences_from_paper(result, None)
        return footnotes.mark([*([row.differs] if row.differs else []), *reasons])

    lines = []
    for row in table.rows:
        cells = {cell.column: cell for cell in table.cells if cell.row is row}
        row_cells = [
            _cell(report, cells[name], row.metric or column.metric, marks) if name in cells else PaperCell()
            for name, column in table.columns.items()
        ]
        lines.append(PaperLine(row.label, row.standing(), bool(row.ours), row_cells))
    headers = [_head(column.label, column.metric) for column in table.columns.values()]
    return PaperView(table.source, table.description, headers, lines, list(footnotes.notes.items()))


def _head(label: str, metric: str) -> str:
    unit = METRICS[metric][0]
    return label if unit in label or unit == "%" else f"{label} ({unit})"


def paper_views(report: Report) -> list[PaperView]:
    """Format all paper tables that the report requests."""
    return [paper_view(report, table) for table in report.specification.tables.values()]


def paper_text(view: PaperView) -> str:
    """Format a table for the terminal, with cells as ``reported / ours``."""
    rows = []
    for line in view.lines:
        cells = []
        for cell in line.cells:
            ours = cell.ours + "".join(f" [{mark}]" for mark in cell.marks)
            cells.append(f"{cell.reported} / {ours}" if cell.ours else cell.reported)
        rows.append([line.label, *cells, line.experiments])
    title = f"{view.source}: {view.description} (the paper's / ours)"
    table = text_table(["", *view.heads, "ours"], rows, left=(0, len(view.heads) + 1))
    return "\n".join([title, table, *(f"[{mark}] {text}" for mark, text in view.notes)])

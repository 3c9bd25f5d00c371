"""Tables from the papers, with our results next to the reported numbers."""

import importlib
import json
import math
from functools import cache
from typing import NamedTuple

from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.config.paper_tables import METRICS, Cell, PaperTable, TableRow
from pipeline_lib.config.registry import streams
from pipeline_lib.report.collect import Report
from pipeline_lib.report.results import load_presentation, signed
from pipeline_lib.report.results_table import NONE, Footnotes, decimals, with_marks
from pipeline_lib.utils.text import text_table


class PaperCell(NamedTuple):
    """One formatted cell. Fields that do not apply are empty."""

    reported: str = ""
    ours: str = ""
    difference: str = ""
    marks: tuple[int, ...] = ()


class PaperView(NamedTuple):
    """A formatted table."""

    table: PaperTable
    headers: list[str]
    rows: list[tuple[TableRow, list[PaperCell]]]
    footnotes: Footnotes


@cache
def _count(name: str, options: str, num_frames: int, side: int, num_classes: int, modality: str) -> dict[str, float]:
    # Import by name to keep model code out of the report's fingerprint. New weights trigger a rebuild anyway.
    count = importlib.import_module("pipeline_lib.report.paper_tables.complexity").count
    settings = {"num_classes": num_classes, "counting": "weights", "options": json.loads(options)}
    channels = [2 if stream == "flow" else 3 for stream in streams(modality)]
    counts = [count(name, num_frames, side, in_channels=in_channels, **settings) for in_channels in channels]
    return {"parameters_m": sum(item.parameters for item in counts) / 1e6, "gmacs": sum(item.gmacs for item in counts)}


def model_cost(report: Report, experiment: ReportedExperiment) -> dict[str, float]:
    """Return the model's parameters (millions) and GMACs per clip, or an empty dict for an ensemble."""
    if experiment.network is None or experiment.clip is None:
        return {}
    options = json.dumps(experiment.network.options, sort_keys=True)
    num_classes = len(report.datasets[experiment.dataset].classes)
    return _count(experiment.network.name, options, *experiment.clip, num_classes, experiment.modality)


def _cell(report: Report, cell: Cell, metric: str, footnotes: Footnotes) -> PaperCell:
    experiment = next((entry for entry in report.spec.experiments if entry.name == cell.experiment), None)
    result = report.result(cell.experiment or "", cell.protocol)
    value = math.nan
    std = None
    if experiment is not None and metric in ("parameters_m", "gmacs"):
        value = model_cost(report, experiment).get(metric, math.nan)
    elif result is not None:
        factor = {column.name: column.factor for column in load_presentation(result.task).columns}.get(metric, math.nan)
        value = factor * result.mean(metric)
        std = result.spread(metric)
        std = std and factor * std
    precision = 1 if cell.reported is None else decimals(cell.reported)
    reported = NONE if cell.reported is None else f"{cell.reported:.{precision}f}"
    if cell.experiment is not None and experiment is None:
        return PaperCell(reported, "left out")
    if math.isnan(value):
        return PaperCell(reported)
    ours = f"{value:.{precision}f}" + ("" if std is None else f" ± {std:.{precision}f}")
    difference = "" if cell.reported is None else signed(value - cell.reported, precision)
    marks = footnotes.mark_deviations(result, cell.row.differs) if result else ()
    return PaperCell(reported, ours, difference, tuple(marks))


def paper_views(report: Report) -> list[PaperView]:
    """Format the papers' tables that the report requests, with the results that it has."""
    views = []
    for table in report.spec.tables.values():
        view = PaperView(table, [], [], Footnotes())
        for column in table.columns.values():
            unit = METRICS[column.metric][0]
            view.headers.append(column.label if unit in column.label or unit == "%" else f"{column.label} ({unit})")
        for row in table.rows:
            cells = dict.fromkeys(table.columns, PaperCell())
            for cell in table.cells:
                if cell.row is row:
                    metric = row.metric or table.columns[cell.column].metric
                    cells[cell.column] = _cell(report, cell, metric, view.footnotes)
            view.rows.append((row, list(cells.values())))
        views.append(view)
    return views


def paper_text(view: PaperView) -> str:
    """Format a table for the terminal, with cells as ``reported / ours``."""
    rows = []
    for row, cells in view.rows:
        texts = [with_marks(" / ".join(filter(None, (cell.reported, cell.ours))), cell.marks) for cell in cells]
        rows.append([row.label, *texts, row.standing()])
    title = f"{view.table.source}: {view.table.description} (the paper's / ours)"
    table = text_table(["", *view.headers, "ours"], rows, left=(0, len(view.headers) + 1))
    return "\n".join([title, table, *view.footnotes.lines()])

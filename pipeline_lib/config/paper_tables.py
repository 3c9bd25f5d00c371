"""Tables and figures of the papers: the reported results and the experiments that reproduce them."""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from pydantic import model_validator

from pipeline_lib.config.base import Section

Paper = Literal["D3D", "S3D-G", "R(2+1)D", "MoDist", "I3D"]

METRICS: dict[str, tuple[str, str]] = {
    "video_top1": ("%", "top-1 over videos"),
    "video_top5": ("%", "top-5 over videos"),
    "clip_top1": ("%", "top-1 over clips"),
    "parameters_m": ("M", "parameters"),
    "gmacs": ("G", "MACs per clip"),
    "training_hours": ("h", "hours of training"),
    "end_point_error": ("px", "end-point error of flow"),
    "end_point_error_zeros": ("px", "end-point error of no motion"),
    "frame_map": ("%", "frame-mAP at IoU 0.5"),
    "video_map": ("%", "video-mAP at IoU 0.5"),
    "test_top1": ("%", "top-1 on a test list without public labels"),
    "classes_gained": ("", "classes that gain"),
    "classes_lost": ("", "classes that lose"),
}
"""Unit and description of each metric that a table can report."""


class TableColumn(Section):
    """A column of a paper's table."""

    label: str
    """Column header in the paper."""
    metric: str = "video_top1"
    """Metric in this column (a key of ``METRICS``)."""
    protocol: str | None = None
    """Evaluation protocol for this column. If null, the row's is used."""


class TableRow(Section):
    """A row of a paper's table: the reported values and the experiments that reproduce them."""

    label: str
    """Row label in the paper."""
    reported: dict[str, float] = {}
    """Reported value by column. Omit columns for which the paper reports none."""
    experiment: str | None = None
    """Experiment for all columns not listed in ``experiments``. Null if there is none."""
    experiments: dict[str, str] = {}
    """Experiment by column, for rows whose columns come from different experiments."""
    protocol: str | None = None
    """Evaluation protocol for this row. If null, the experiment's first protocol is used."""
    metric: str | None = None
    """Metric in this row, overriding the columns' metrics."""
    quoted: str | None = None
    """Original source, if the paper only cites the result. Such rows are not reproduced."""
    command: str | None = None
    """For a figure: the ``flowdistill`` command that reproduces it."""
    not_yet: str | None = None
    """What is still missing to reproduce this row."""
    differs: str | None = None
    """Known differences between the experiment and the paper's setup."""

    @property
    def ours(self) -> list[str]:
        """The row's experiments, without duplicates."""
        return list(dict.fromkeys(filter(None, [self.experiment, *self.experiments.values()])))

    def standing(self) -> str:
        """Describe the row's status: its experiments and command, or why it has none."""
        if self.ours or self.command:
            return ", ".join(filter(None, [*self.ours, self.command]))
        return f"quoted: {self.quoted}" if self.quoted else f"not yet: {self.not_yet}"


class Cell(NamedTuple):
    """A cell of a paper's table."""

    row: TableRow
    column: str
    reported: float | None
    experiment: str | None
    protocol: str | None
    """None means the experiment's first protocol."""


class PaperTable(Section):
    """A table or figure of a paper, and the target that reproduces it."""

    paper: Paper
    number: str
    """Label in the paper, e.g. ``Table 2``, ``Figure 4`` or ``Supplement, Figure 1``."""
    description: str
    """Summary of what it shows."""
    columns: dict[str, TableColumn]
    rows: list[TableRow]
    compare: list[tuple[str, str]] = []
    """Pairs of experiments to compare in the report. If empty, each student is compared with its baselines."""
    notes: list[str] = []
    """Notes shown below the title, such as choices made where the paper is ambiguous."""

    @property
    def source(self) -> str:
        """The citation, e.g. ``D3D, Table 2``."""
        return f"{self.paper}, {self.number}"

    @property
    def cells(self) -> Iterator[Cell]:
        """The cells that have a reported value or an experiment, in row-major order."""
        for row in self.rows:
            for name, column in self.columns.items():
                experiment = row.experiments.get(name, row.experiment)
                reported = row.reported.get(name)
                if reported is not None or experiment is not None:
                    yield Cell(row, name, reported, experiment, column.protocol or row.protocol)

    @property
    def experiments(self) -> list[str]:
        """The table's experiments in row order, without duplicates."""
        cells = [cell.experiment for cell in self.cells if cell.experiment is not None]
        # A figure has no columns and therefore no cells.
        return list(dict.fromkeys(cells or [name for row in self.rows for name in row.ours]))

    @model_validator(mode="after")
    def _columns_exist(self) -> "PaperTable":
        metrics = [(f"columns: {name}", column.metric) for name, column in self.columns.items()]
        for key, metric in metrics + [(f"rows: {row.label}", row.metric) for row in self.rows if row.metric]:
            if metric not in METRICS:
                raise ValueError(f"{key}: there is no metric {metric!r}; known are {', '.join(METRICS)}")
        for row in self.rows:
            unknown = sorted({*row.reported, *row.experiments} - set(self.columns))
            if unknown:
                raise ValueError(f"rows: {row.label}: there is no column {unknown[0]!r}")
            is_reproduced = row.ours or row.command
            has_reason = row.quoted or row.not_yet
            if is_reproduced and has_reason:
                raise ValueError(
                    f"rows: {row.label}: it has an experiment or a command, so it is neither `quoted` nor `not_yet`"
                )
            if not is_reproduced and not has_reason:
                raise ValueError(
                    f"rows: {row.label}: give its experiment or command, or whom the paper quotes, or what is missing"
                )
        return self

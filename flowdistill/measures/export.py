"""Format the results of a study as files, for both the review page and the command line."""

from dataclasses import dataclass
from typing import Any

import pandas as pd

from flowdistill.measures.study import StudyResults
from pipeline_lib.report.plotting import figure_bytes

SUFFIXES = {
    "tidy": (".csv",),
    "wide": (".csv",),
    "events": (".csv",),
    "validation": (".csv",),
    "agreement": (".csv",),
    "plot": (".svg", ".png"),
    "methods": (".txt",),
}
"""The parts of the results, and the file formats of each."""
PRINT_DPI = 300


@dataclass(frozen=True)
class Selection:
    """The user's choice of what to tabulate and plot. The fields are arguments of the methods of ``StudyResults``."""

    measure: str = "total_seconds"
    by_subject: bool = False
    group_by: str | None = None
    bin_seconds: float | None = None


def _defuse_formula(cell: Any) -> Any:
    """Keep a spreadsheet from running a cell as a formula. Values such as ``-5`` or the genotype ``+/-`` are safe."""
    is_formula = isinstance(cell, str) and cell.startswith(("=", "+", "-", "@")) and any(map(str.isalpha, cell))
    return f"'{cell}" if is_formula else cell


def csv_text(table: pd.DataFrame) -> str:
    """Format a table as a CSV that R reads with the right types and that is safe to open in a spreadsheet."""
    table = table.copy()
    for name, column in table.items():
        if pd.api.types.is_bool_dtype(column):
            table[name] = column.map({True: "TRUE", False: "FALSE"})
        elif not pd.api.types.is_numeric_dtype(column):
            table[name] = column.map(_defuse_formula)
    text = table.rename(columns=_defuse_formula).to_csv(index=False, lineterminator="\n")

    # Without a byte order mark, Excel would garble a treatment such as "5 µg".
    return text if text.isascii() else f"\N{BYTE ORDER MARK}{text}"


def select_table(results: StudyResults, part: str, selection: Selection) -> pd.DataFrame:
    """Compute one of the parts that are written as a CSV."""
    group_by = selection.group_by
    if part == "tidy":
        return results.table(by_subject=selection.by_subject, group_by=group_by, bin_seconds=selection.bin_seconds)
    if part == "wide":
        return results.wide(selection.measure, group_by=group_by, bin_seconds=selection.bin_seconds)
    tables = {"events": results.events, "validation": results.validation, "agreement": results.agreement}
    return tables[part]()


def export(results: StudyResults, part: str, suffix: str, selection: Selection) -> bytes:
    """Return the contents of a file with one part of the results, in one of its ``SUFFIXES``."""
    if part == "plot":
        figure = results.plot(selection.measure, group_by=selection.group_by, bin_seconds=selection.bin_seconds)
        return figure_bytes(figure, suffix, PRINT_DPI)
    if part == "methods":
        return f"{results.methods()}\n".encode()
    return csv_text(select_table(results, part, selection)).encode()

"""Format the results of a study as files, for both the review page and the command line."""

from dataclasses import dataclass

import pandas as pd

from flowdistill.study.measures.results import StudyResults
from pipeline_lib.report.plotting import figure_bytes

SUFFIXES = {
    "tidy": (".csv",),
    "wide": (".csv",),
    "events": (".csv",),
    "agreement": (".csv", ".svg", ".png"),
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


def csv_text(table: pd.DataFrame) -> str:
    """Format a table as a CSV that R and pandas read with the right types. Text is quoted if needed, never altered."""
    table = table.copy()
    for position, dtype in enumerate(table.dtypes):
        if pd.api.types.is_bool_dtype(dtype):
            table.isetitem(position, table.iloc[:, position].map({True: "TRUE", False: "FALSE"}).to_numpy(object))
    # With any other line ending than that of RFC 4180, a carriage return within a cell might not be quoted.
    text = table.to_csv(index=False, lineterminator="\r\n")

    # Without a byte order mark, Excel would garble a treatment such as "5 µg".
    return text if text.isascii() else f"\N{BYTE ORDER MARK}{text}"


def select_table(results: StudyResults, part: str, selection: Selection) -> pd.DataFrame:
    """Compute one of the parts that are written as a CSV."""
    group_by = selection.group_by
    if part == "tidy":
        return results.table(by_subject=selection.by_subject, group_by=group_by, bin_seconds=selection.bin_seconds)
    if part == "wide":
        return results.wide(selection.measure, group_by=group_by, bin_seconds=selection.bin_seconds)
    return results.events() if part == "events" else results.agreement()


def export(results: StudyResults, part: str, suffix: str, selection: Selection) -> bytes:
    """Return the contents of a file with one part of the results, in one of its ``SUFFIXES``."""
    if part == "plot":
        figure = results.plot(selection.measure, group_by=selection.group_by, bin_seconds=selection.bin_seconds)
        return figure_bytes(figure, suffix, PRINT_DPI)
    if part == "agreement" and suffix != ".csv":
        return figure_bytes(results.agreement_plot(), suffix, PRINT_DPI)
    if part == "methods":
        return f"{results.methods()}\n".encode()
    return csv_text(select_table(results, part, selection)).encode()

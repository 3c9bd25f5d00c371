"""Convert a report's results to DataFrames, and to CSV, JSON and LaTeX files."""

import math
from collections.abc import Iterator
from typing import Any, Literal, TypeAlias

import pandas as pd

from pipeline_lib.report.collect import Report
from pipeline_lib.report.distillation import DistillationSummary
from pipeline_lib.report.results import MetricColumn, Result
from pipeline_lib.report.results_table import ResultRow, Table, result_tables
from pipeline_lib.utils.errors import UserError

Rows: TypeAlias = Literal["experiments", "runs", "differences"]
"""What each row of a table stands for."""
SUFFIXES = (".csv", ".json", ".tex")

_LATEX_ESCAPES = str.maketrans(
    {character: f"\\{character}" for character in "&%$#_{}"}
    | {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
    | {"<": "$<$", ">": "$>$", "±": r"$\pm$", "−": "$-$", "–": "--", "λ": r"$\lambda$", "…": r"\dots{}"}
)


def _displayed(column: MetricColumn, value: float) -> float:
    """Scale a value to the unit of the report, and round off the floating-point error that this adds."""
    return round(column.factor * value, 10)


def _identity(result: Result) -> dict[str, Any]:
    experiment = result.experiment
    identity = {
        "experiment": result.name,
        "dataset": result.dataset,
        "protocol": result.protocol,
        "modality": experiment.modality,
        "model": experiment.model,
    }
    if experiment.sweep is not None:
        # A swept key such as `dataset` replaces the column of that name, which has the same value.
        identity |= {"sweep": experiment.sweep, **experiment.swept}
    return identity


def _notes(table: Table, row: ResultRow) -> dict[int, str]:
    """Return the footnotes that limit what a row can be compared with, by number."""
    return {number: text for text, number in table.footnotes.items() if number in row.marks + row.caveat_marks}


def _experiment_records(report: Report) -> Iterator[dict[str, Any]]:
    summary = DistillationSummary.of(report)
    distilled = list(summary.rows.values()) if summary else []
    for table in result_tables(report):
        for row in table.rows:
            result = row.result
            record = _identity(result) | {"runs": len(result.replicates), "videos": result.num_videos}
            for column in table.columns:
                spread = result.spread(column.name)
                record[column.name] = _displayed(column, result.mean(column.name))
                record[f"{column.name}_std"] = math.nan if spread is None else _displayed(column, spread)
                # The CI of one run says nothing about the mean of several.
                if spread is None:
                    record |= _interval(column, result)
            for model in distilled:
                if model.result is result:
                    record = {"name": model.name} | record | {"ms_per_video": round(model.milliseconds, 1)}
            yield record | {"notes": " ".join(_notes(table, row).values())}


def _interval(column: MetricColumn, result: Result) -> dict[str, float]:
    ends = zip(("low", "high"), result.interval(column.name), strict=False)
    return {f"{column.name}_{end}": _displayed(column, value) for end, value in ends}


def _run_records(report: Report) -> Iterator[dict[str, Any]]:
    for table in result_tables(report):
        for row in table.rows:
            for replicate in row.result.replicates:
                run = Result(row.result.experiment, row.result.protocol, [replicate], row.result.groups)
                record = _identity(run) | {"split": replicate.split, "seed": replicate.seed, "videos": run.num_videos}
                for column in table.columns:
                    record[column.name] = _displayed(column, run.mean(column.name))
                    record |= _interval(column, run)
                yield record


def _difference_records(report: Report) -> Iterator[dict[str, Any]]:
    for entry in report.comparisons:
        record: dict[str, Any] = {
            "first": entry.first.name,
            "second": entry.second.name,
            "dataset": entry.first.dataset,
            "protocol": entry.first.protocol,
            "metric": entry.column.name,
        }
        difference = entry.difference
        if difference is not None:
            record |= {
                "difference": _displayed(entry.column, difference.mean),
                "low": _displayed(entry.column, difference.low),
                "high": _displayed(entry.column, difference.high),
                "interval_over": difference.over(report.unit),
                "videos": difference.num_videos,
            }
        yield record | {"verdict": entry.verdict, "notes": entry.problem}


def results_frame(report: Report, rows: Rows = "experiments") -> pd.DataFrame:
    """Tabulate a report's results, with accuracies and mAP in percent, and end-point errors in pixels."""
    builders = {"experiments": _experiment_records, "runs": _run_records, "differences": _difference_records}
    records = list(builders[rows](report))

    # Only some rows have the columns of a sweep or a CI. Put each after the column that precedes it in those rows.
    columns: list[str] = []
    for record in records:
        position = 0
        for name in record:
            if name not in columns:
                columns.insert(position, name)
            position = columns.index(name) + 1
    return pd.DataFrame(records, columns=columns)


def _latex_table(header: list[str], rows: list[list[str]], num_left: int, caption: str) -> str:
    """Format plain text as a ``table`` environment, whose first ``num_left`` columns are left-aligned."""
    header_line, *body = (
        " & ".join(cell.translate(_LATEX_ESCAPES) for cell in row) + r" \\" for row in [header, *rows]
    )
    alignment = "l" * num_left + "r" * (len(header) - num_left)
    lines = [
        r"\begin{table}",
        r"\centering",
        rf"\caption{{{caption.translate(_LATEX_ESCAPES)}}}",
        rf"\begin{{tabular}}{{{alignment}}}",
        r"\toprule",
        header_line,
        r"\midrule",
        *body,
        r"\bottomrule",
        r"\end{tabular}",
        r"\end{table}",
    ]
    return "\n".join(lines)


def _latex_results(table: Table, unit: str) -> str:
    columns = [column for column in table.columns if column.reported]
    labels = [f"{column.label} ({column.unit})" for column in columns]
    header = ["Experiment", "Input", *labels, "Runs", f"{unit.capitalize()}s"]
    rows = []
    footnotes: dict[int, str] = {}
    for row in table.rows:
        notes = _notes(table, row)
        footnotes |= notes
        name = row.result.name + "".join(f" ({number})" for number in notes)
        metrics = []
        for column in columns:
            interval = row.interval(column) and f"[{row.interval(column)}]"
            metrics.append(f"{row.mean(column)} {row.spread(column) or interval}".strip())
        rows.append([name, row.modality, *metrics, str(len(row.result.replicates)), str(row.result.num_videos)])

    sentences = [f"Results on {table.dataset}, protocol {table.protocol}."]
    cells = [cell for row in rows for cell in row]
    if any("[" in cell for cell in cells):
        sentences.append(f"Brackets give the 95% CI over {unit}s.")
    if any("±" in cell for cell in cells):
        sentences.append("± gives the standard deviation over runs.")
    sentences += [f"({number}) {text}" for number, text in sorted(footnotes.items())]
    return _latex_table(header, rows, 2, " ".join(sentences))


def _latex_differences(report: Report) -> str:
    rows = []
    for entry in report.comparisons:
        difference = entry.difference
        text = "–" if difference is None else entry.column.format_difference(difference, report.unit)
        rows.append([entry.label, entry.first.protocol, text])
    caption = f"Paired differences on the same {report.unit}s."
    return _latex_table(["Comparison", "Protocol", "Difference"], rows, 3, caption)


def results_file(report: Report, rows: Rows, suffix: str) -> str:
    """Return the contents of a file with one of the ``SUFFIXES``.

    Raises:
        UserError: If the table would be empty, or LaTeX is requested for ``runs``.
    """
    if not (report.comparisons if rows == "differences" else report.results):
        reason = "compares no experiments" if report.results else "has no evaluation with labels"
        raise UserError(f"There are no {rows} to write, because {report.spec.name} {reason}.")
    if suffix == ".csv":
        return results_frame(report, rows).to_csv(index=False, lineterminator="\n")
    if suffix == ".json":
        return results_frame(report, rows).to_json(orient="records", indent=1, force_ascii=False) + "\n"

    if rows == "runs":
        raise UserError("--rows runs requires a .csv or .json file.")
    if rows == "differences":
        tables = [_latex_differences(report)]
    else:
        tables = [_latex_results(table, report.unit) for table in result_tables(report)]
    summary = DistillationSummary.of(report)
    if summary is not None and rows == "experiments":
        caption = " ".join([summary.legend, *(caveat.text for caveat in summary.caveats)])
        tables = [_latex_table(summary.header, summary.cells, 3, caption), *tables]
    return "\n\n".join([r"% Requires \usepackage{booktabs}.", *tables]) + "\n"

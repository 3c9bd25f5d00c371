"""Print or write the results of a run for ``flowdistill review --results``."""

import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Literal

from typer import Option

from flowdistill.cli import common
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    import pandas as pd

    from flowdistill.study.measures.results import StudyResults

_option = partial(Option, rich_help_panel="Results of recordings (with --results)")


@dataclass(kw_only=True)
class StudyOptions:
    """The options that select a table or a plot."""

    show: Annotated[
        Literal["tidy", "wide", "plot", "events", "agreement", "methods"] | None,
        _option(
            metavar="PART",
            help="What to print or write: `tidy` (a table for R or pandas), `wide` (a table for Prism), `plot`, "
            "`events`, `agreement` (ICC, kappa and bias of the model and of second coders, as a table or a plot) or "
            "`methods`.",
            show_default="plot for an .svg or .png file, otherwise tidy",
        ),
    ] = None
    by_subject: Annotated[bool, _option("--by-subject", help="Pool the observations of each subject.")] = False
    group_by: Annotated[
        str | None,
        _option(metavar="COLUMN", help="Compare subjects by this column of the study sheet. Implies --by-subject."),
    ] = None
    bin_seconds: Annotated[
        float | None, _option("--bin", min=1, metavar="SECONDS", help="Divide each trial into time bins.")
    ] = None
    measure: Annotated[
        str | None,
        _option(
            help="The measure of a plot or a wide table: total_seconds, percent_time, bouts, bouts_per_minute, "
            "mean_seconds or latency_seconds.",
            show_default="total_seconds",
        ),
    ] = None

    def reject(self, context: str, allowed: tuple[str, ...] = ()) -> None:
        """Raise ``UserError`` if an option other than the ``allowed`` ones was given."""
        options = vars(self).copy()
        options["bin"] = options.pop("bin_seconds")
        common.reject_options(context, **{name: value for name, value in options.items() if name not in allowed})


def print_warnings(results: "StudyResults", group_by: str | None = None) -> None:
    """Print the warnings about a study's results to standard error."""
    for message in results.warnings(group_by):
        print(f"Warning: {message}", file=sys.stderr)


def _compact(table: "pd.DataFrame", is_binned: bool) -> "pd.DataFrame":
    """Fit the tidy table into a terminal by joining each measure with its interval and its verdict."""
    import pandas as pd

    from flowdistill.study.measures.bouts import MEASURES

    compact = table.loc[:, : "bin_end" if is_binned else "label"]  # type: ignore[misc]
    compact = compact.loc[:, (compact != "").any()].copy()
    for measure, column in MEASURES.items():
        cells = []
        for row in table.to_dict("records"):
            value = "" if pd.isna(row[column]) else f"{row[column]:.10g}"
            if value and measure == "latency" and row["latency_censored"]:
                value = f">{value}"
            if not pd.isna(row[f"{measure}_low"]):
                value += f" ({row[f'{measure}_low']:.1f} to {row[f'{measure}_high']:.1f})"
            cells.append(f"{value} {row[f'{measure}_verdict']}")
        compact[column] = cells
    return compact


def show_results(results: "StudyResults | pd.DataFrame", output: Path | None, options: StudyOptions) -> None:
    """Write the selected part of the results to ``output``, or print it. The results of clips are a plain table."""
    from flowdistill.study.measures.export import SUFFIXES, Selection, csv_text, export, select_table
    from flowdistill.study.measures.results import StudyResults

    if not isinstance(results, StudyResults):
        options.reject("a run of clips")
        if output:
            common.check_output(output, (".csv",))
            write_bytes(output, csv_text(results).encode())
        print(f"Wrote {output}" if output else results.to_string(index=False, na_rep=""))
        return

    part = options.show or ("plot" if output and output.suffix in SUFFIXES["plot"] else "tidy")
    if part not in ("wide", "plot"):
        options.reject(f"--show {part}", ("show", "by_subject", "group_by", "bin") if part == "tidy" else ("show",))
    measure = options.measure or Selection.measure
    selection = Selection(measure, options.by_subject, options.group_by, options.bin_seconds)

    if output:
        common.check_output(output, SUFFIXES[part])
        write_bytes(output, export(results, part, output.suffix, selection))
        print(f"Wrote {output}")
    elif part == "plot":
        raise UserError("A plot has to be written to a file. Add --output plot.svg or --output plot.png.")
    elif part == "methods":
        print(results.methods())
    else:
        table = select_table(results, part, selection)
        if part == "tidy":
            table = _compact(table, is_binned=options.bin_seconds is not None)
        print(table.to_string(index=False, na_rep="") if len(table) else "This table has no rows yet.")

    print_warnings(results, options.group_by)

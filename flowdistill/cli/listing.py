"""List the available experiments, paper tables, models and plots."""

import logging
import shutil
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option

from flowdistill.cli import common
from pipeline_lib.utils.errors import UserError, nearest

if TYPE_CHECKING:
    from pipeline_lib.orchestration.plan import Plan

logger = logging.getLogger(__name__)
app = common.App(name="list", help="List experiments, paper tables, models or plots.")

_COLUMNS = ("experiment", "stage", "dataset", "model", "recipe", "depends on", "paper", "description")
_MIN_DESCRIPTION_WIDTH = 24


def _print_table(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
    from pipeline_lib.utils.text import text_table

    print(text_table(columns, rows, left=range(len(columns))))


@app.command()
def experiments(
    names: Annotated[list[str] | None, Argument(help="Experiments, targets, or words to search for.")] = None,
    stage: Annotated[str | None, Option(help="Filter by stage, such as distill or finetune.")] = None,
    dataset: Annotated[str | None, Option(help="Filter by dataset.")] = None,
    as_json: common.AsJson = False,
    *,
    config: common.ConfigOptions,
) -> None:
    """List experiments with their dataset, model, recipe and published results."""
    names = [config.resolve(name) for name in names or ()]
    plan = config.plan
    valid = [*plan.configuration.experiments, *plan.targets]
    selected = [name for name in names or () if name in valid]
    entries = []
    for name in plan.experiments_of(*selected) if selected else plan.configuration.experiments:
        try:
            entries.append(_experiment_entry(plan, name))
        except UserError as error:
            if selected:
                raise
            logger.warning(f"skipped: {error}")

    for key, value in (("stage", stage), ("dataset", dataset)):
        choices = {entry[key] for entry in entries}
        if value is not None and value not in choices:
            raise UserError(f"--{key} {value}: no experiment matches. {nearest(value, choices)}")
        entries = [entry for entry in entries if value in (None, entry[key])]
    for word in (name for name in names or () if name not in valid):
        entries = [entry for entry in entries if any(word.lower() in cell.lower() for cell in _experiment_row(entry))]
        if not entries:
            raise UserError(f"No experiment or target matches `{word}`. {nearest(word, valid)}")

    if as_json:
        common.print_json(entries)
        return
    rows = [_experiment_row(entry) for entry in entries]
    if sys.stdout.isatty():
        _print_fitted(rows, shutil.get_terminal_size().columns)
    else:
        _print_table(_COLUMNS, rows)


def _experiment_entry(plan: "Plan", name: str) -> dict[str, Any]:
    recipe = getattr(plan.configuration.experiments[name], "recipe", None)
    return plan.reported(name).model_dump(exclude={"objective", "network"}) | {"recipe": recipe}


def _experiment_row(entry: dict[str, Any]) -> tuple[str, ...]:
    from pipeline_lib.config.experiments import RANDOM

    sources = [*entry["members"], *(entry[key] for key in ("teacher", "init_from", "flow_init_from"))]
    published = []
    for result in entry["reported"]:
        protocol = "" if result["protocol"] == entry["protocols"][0] else f" ({result['protocol']})"
        metrics = ", ".join(f"{key} {value:g}" for key, value in result["figures"].items())
        published.append(f"{result['source']}{protocol}: {metrics}")
    return (
        *(entry[key] for key in ("name", "stage", "dataset")),
        f"{entry['model'] or ''} ({entry['modality']})".strip(),
        entry["recipe"] or "",
        ", ".join(source for source in sources if source not in (None, RANDOM)),
        "; ".join(published),
        entry["description"],
    )


def _print_fitted(rows: Sequence[tuple[str, ...]], width: int) -> None:
    """Fit the table to a terminal: drop columns from the right until the description has space, then truncate it."""
    # A header is padded by two characters, and columns are two apart.
    widths = []
    for column, name in enumerate(_COLUMNS[:-1]):
        longest_cell = max((len(row[column]) for row in rows), default=0)
        widths.append(max(len(name) + 2, longest_cell) + 2)

    while len(widths) > 2 and sum(widths) + _MIN_DESCRIPTION_WIDTH > width:
        widths.pop()
    count = len(widths)
    space = max(2, width - sum(widths))
    rows = [(*row[:count], row[-1] if len(row[-1]) <= space else row[-1][: space - 1] + "…") for row in rows]
    _print_table((*_COLUMNS[:count], _COLUMNS[-1]), rows)
    hidden = _COLUMNS[count:-1]
    if hidden:
        print(f"\n{len(rows)} experiments. Hidden columns: {', '.join(hidden)}. Pipe the output or use --json for all.")


@app.command()
def tables(
    names: Annotated[list[str] | None, Argument(help="Tables to show row by row.")] = None,
    as_json: common.AsJson = False,
    *,
    config: common.ConfigOptions,
) -> None:
    """List the papers' tables and figures, and what you need to reproduce each."""
    from flowdistill.workflow.paper_tables import counted, metric_names, missing, released_coverage
    from pipeline_lib.utils.text import text_table

    plan = config.plan
    all_tables = plan.configuration.tables
    for name in names or ():
        if name not in all_tables:
            raise UserError(f"There is no table `{name}`. {nearest(name, all_tables)}")
    selected = {name: all_tables[name] for name in names or all_tables}

    if as_json:
        entries = []
        for name, table in selected.items():
            status = {"missing": list(missing(plan, name)), "use_released": released_coverage(plan, name)}
            entries.append({"name": name, **table.model_dump(), "experiments": table.experiments, **status})
        common.print_json(entries)
    elif names:
        for name, table in selected.items():
            header = ["", *(column.label for column in table.columns.values()), "ours"]
            rows = []
            for row in table.rows:
                values = [f"{row.reported[key]:g}" if key in row.reported else "" for key in table.columns]
                rows.append([row.label, *values, row.standing()])
            print(f"{name}: {table.source}. {table.description}")
            print(text_table(header, rows, left=(0, len(header) - 1)), *table.notes, sep="\n")
            print(f"To run it: {'; '.join(missing(plan, name)) or 'nothing is missing'}")
            coverage = released_coverage(plan, name)
            if coverage and not plan.configuration.use_released:
                print(f"With --set use_released=true, {coverage} start from the authors' checkpoints.")
            print()
    else:
        rows = []
        for name, table in selected.items():
            needs = ", ".join(missing(plan, name).values()) or ("nothing" if table.experiments else "")
            rows.append([name, table.source, counted(table), released_coverage(plan, name), needs, metric_names(table)])
        _print_table(("table", "paper", "coverage", "use_released", "needs", "metrics"), rows)
        print("\n`use_released` counts the rows that run without a pretraining if you --set use_released=true.")
        print("`flowdistill list tables NAME` shows a table's rows and what you need to run it.")


@app.command()
def models(
    names: Annotated[list[str] | None, Argument(help="Models to show.", show_default="all")] = None,
    as_json: common.AsJson = False,
) -> None:
    """List models with their parameter counts and MACs."""
    from pipeline_lib.config import model_registry
    from pipeline_lib.report.paper_tables.complexity import describe

    for name in names or ():
        model_registry.resolve(name)
    entries = []
    for name, entry in model_registry.NETWORKS.items():
        # The size of `hub` depends on a download.
        if (not names or name in names) and entry.module != model_registry.BACKBONE:
            entries.append(describe(name))
    if as_json:
        common.print_json(entries)
        return
    rows = [(entry["name"], entry["input"], f"{entry['parameters']:,}", f"{entry['gmacs']:.3f}") for entry in entries]
    _print_table(("model", "input", "parameters", "GMACs"), rows)
    print("\nGMACs are per clip, from torch.utils.flop_counter. `flowdistill list tables NAME` shows a paper's counts.")


@app.command()
def plots() -> None:
    """List the plots of `visualize plot`, and the results that each needs."""
    from pipeline_lib.report import build

    _print_table(("plot", "needs"), [(name, plot.needs) for name, plot in build.PLOTS.items()])

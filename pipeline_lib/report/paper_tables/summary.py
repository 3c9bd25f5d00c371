"""Summaries of the papers' tables: their prerequisites and their generated documentation."""

from collections.abc import Iterator

from pipeline_lib.config.path_checks import missing_data
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.run import with_sources
from pipeline_lib.report.paper_tables.config import METRICS, PaperTable, TableRow
from pipeline_lib.utils.errors import UserError

BEGIN, END = "<!-- tables: written by `flowdistill list tables --write` -->", "<!-- end of tables -->"
"""Markers around the generated part of docs/experiments.md."""


def missing(plan: Plan, name: str) -> list[str]:
    """Describe the datasets and pretrained weights that are still needed to run a table."""
    table = plan.configuration.tables[name]
    try:
        runs = with_sources(plan.runs(*table.experiments))
    except UserError as error:
        return [str(error)]
    problems = [
        f"dataset {dataset}: {missing_data(dataset, plan.configuration.datasets[dataset])[0]}"
        for dataset in dict.fromkeys(run.dataset for run in runs)
        if missing_data(dataset, plan.configuration.datasets[dataset])
    ]
    weight_paths = dict.fromkeys(path for run in runs if not run.members for path in run.source_weights)
    problems += [
        f"weights {plan.layout.key(path)}, which are fetched"
        for path in weight_paths
        if not path.is_file() and plan.layout.root / "imported" in path.parents
    ]
    return problems


def lacking(plan: Plan, name: str) -> str:
    """Return the comma-separated names of the datasets and weights that a table still needs."""
    words = [problem.partition(":")[0].partition(",")[0].split()[-1] for problem in missing(plan, name)]
    return ", ".join(word.rpartition("/")[2].removesuffix(".safetensors") for word in words)


def counted(table: PaperTable) -> str:
    """Summarize how many of a table's rows can be reproduced, e.g. ``6 of 9 rows``."""
    reproduced = sum(bool(row.ours or row.command) for row in table.rows)
    quoted = sum(row.quoted is not None for row in table.rows)
    return f"{reproduced} of {len(table.rows) - quoted} rows" + (f", {quoted} quoted" if quoted else "")


def _standing(row: TableRow) -> str:
    names = ", ".join(f"`{name}`" for name in (*row.ours, *([row.command] if row.command else [])))
    return (names or row.standing()) + (f" ({row.differs})" if row.differs else "")


def _markdown(name: str, table: PaperTable) -> Iterator[str]:
    yield f"### `{name}`: {table.source}"
    yield ""
    yield f"{table.description}."
    yield ""
    headers = [column.label for column in table.columns.values()]
    yield "| " + " | ".join(["", *headers, "ours"]) + " |"
    yield "| " + " | ".join(["---"] * (len(headers) + 2)) + " |"
    for row in table.rows:
        numbers = [f"{row.reported[column]:g}" if column in row.reported else "" for column in table.columns]
        yield "| " + " | ".join([row.label, *numbers, _standing(row)]) + " |"
    for note in table.notes:
        yield ""
        yield note
    yield ""


def document(plan: Plan) -> str:
    """Render the generated part of docs/experiments.md, including its markers."""
    lines = [BEGIN, ""]
    paper = ""
    for name, table in plan.configuration.tables.items():
        if table.paper != paper:
            paper = table.paper
            lines += [f"## {paper}", ""]
        lines += _markdown(name, table)
    return "\n".join([*lines, END])


def with_tables(text: str, plan: Plan) -> str:
    """Return ``text`` with its generated part updated. Raise ``UserError`` unless each marker occurs once."""
    if text.count(BEGIN) != 1 or text.count(END) != 1:
        raise UserError(
            f"docs/experiments.md needs the lines {BEGIN!r} and {END!r} once each, the tables between them."
        )
    before, rest = text.split(BEGIN)
    return before + document(plan) + rest.split(END)[1]


def metric_names(table: PaperTable) -> str:
    """Return the distinct metrics of a table's columns, e.g. ``top-1 over videos, parameters``."""
    return ", ".join(dict.fromkeys(METRICS[column.metric][1] for column in table.columns.values()))

"""Summarize the contents of a table from a paper, and what is still needed to reproduce it."""

from pipeline_lib.config.data import missing_data
from pipeline_lib.config.paper_tables import METRICS, PaperTable
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.planning.replicate import with_sources
from pipeline_lib.utils.errors import UserError


def missing(plan: Plan, name: str) -> dict[str, str]:
    """Find the datasets and pretrained weights that a table still needs, as short names keyed by description."""
    try:
        replicates = with_sources(plan.replicates(*plan.configuration.tables[name].experiments))
    except UserError as error:
        return {str(error): "a config change"}
    needs = {}
    for dataset in dict.fromkeys(replicate.dataset for replicate in replicates):
        problems = missing_data(dataset, plan.configuration.datasets[dataset])
        if problems:
            needs[f"dataset {dataset}: {problems[0]}"] = dataset
    for path in (path for replicate in replicates if not replicate.members for path in replicate.source_weights):
        if not path.is_file() and plan.layout.root / "imported" in path.parents:
            needs[f"weights {plan.layout.key(path)} (downloaded automatically)"] = path.stem
    return needs


def counted(table: PaperTable) -> str:
    """Summarize how many of a table's rows can be reproduced, e.g. ``6 of 9 rows``."""
    reproduced = sum(bool(row.ours or row.command) for row in table.rows)
    quoted = sum(row.quoted is not None for row in table.rows)
    return f"{reproduced} of {len(table.rows) - quoted} rows" + (f", {quoted} quoted" if quoted else "")


def metric_names(table: PaperTable) -> str:
    """Return the distinct metrics of a table's columns, e.g. ``top-1 over videos, parameters``."""
    return ", ".join(dict.fromkeys(METRICS[column.metric][1] for column in table.columns.values()))

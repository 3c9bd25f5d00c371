"""Summarize the contents of a table from a paper, and what is still needed to reproduce it."""

from contextlib import suppress

from pipeline_lib.config.data import missing_data
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.paper_tables import METRICS, PaperTable
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.planning.replicate import with_sources
from pipeline_lib.utils.errors import UserError


def _experiments(plan: Plan, name: str) -> list[str]:
    """Return the experiments that a table's target runs. A table of diagrams has no target."""
    return plan.experiments_of(name) if name in plan.targets else []


def missing(plan: Plan, name: str) -> dict[str, str]:
    """Find the datasets and pretrained weights that a table still needs, as short names keyed by description."""
    try:
        replicates = with_sources(plan.replicates(*_experiments(plan, name)))
    except UserError as error:
        return {str(error): "a config change"}
    needs = {}
    for dataset in dict.fromkeys(replicate.dataset for replicate in replicates):
        problems = missing_data(dataset, plan.configuration.datasets[dataset])
        if problems:
            needs[f"dataset {dataset}: {problems[0]}"] = dataset
    for name in (name for replicate in replicates if not replicate.members for name in replicate.imported_weights):
        if not plan.layout.start(name).is_file():
            source = SOURCES.get(name.removeprefix(IMPORTED))
            is_automatic = source is None or source.url or source.hub
            how = "downloaded automatically" if is_automatic else "see `flowdistill weights import`"
            needs[f"weights {name} ({how})"] = name.rpartition("/")[2]
    return needs


def counted(table: PaperTable) -> str:
    """Summarize how many of a table's rows can be reproduced, e.g. ``6 of 9 rows``."""
    reproduced = sum(bool(row.ours or row.command) for row in table.rows)
    quoted = sum(row.quoted is not None for row in table.rows)
    return f"{reproduced} of {len(table.rows) - quoted} rows" + (f", {quoted} quoted" if quoted else "")


def released_coverage(plan: Plan, name: str) -> str:
    """Summarize the rows of a table that ``use_released: true`` runs, or return "" if none uses a checkpoint."""
    experiments = _experiments(plan.released, name)
    # `missing` reports any error in the configuration.
    with suppress(UserError):
        if plan.released.released_weights(*experiments):
            rows = [row for row in plan.configuration.tables[name].rows if row.ours]
            return f"{sum(not set(row.ours).isdisjoint(experiments) for row in rows)} of {len(rows)} rows"
    return ""


def metric_names(table: PaperTable) -> str:
    """Return the distinct metrics of a table's columns, e.g. ``top-1 over videos, parameters``."""
    return ", ".join(dict.fromkeys(METRICS[column.metric][1] for column in table.columns.values()))

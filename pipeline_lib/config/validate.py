"""Validation across configuration sections: references must resolve and dependencies must be acyclic."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

from pipeline_lib.config.data import SUBSET_KEYS
from pipeline_lib.config.ensemble_checks import ensemble_incompatibilities, ensemble_problems
from pipeline_lib.config.errors import combine_errors
from pipeline_lib.config.experiment_checks import (
    Networks,
    Problem,
    experiment_incompatibilities,
    experiment_problems,
    unknown_name,
    validated,
)
from pipeline_lib.config.experiments import IMAGENET, RANDOM, Ensemble, Experiment, member_name
from pipeline_lib.config.formats import FORMATS
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.root import SELECTED, Config
from pipeline_lib.report.paper_tables.config import PaperTable

RULES = frozenset(
    (
        *("distill", "download", "ensemble", "evaluate", "evaluate_run", "explain", "extract_frames", "extract_motion"),
        *("extract_motion_later", "extract_motion_on_cpu", "features", "fetch_videos", "finetune", "generate_videos"),
        *("import_weights", "manifest", "motion_strength", "pretrain", "propose", "propose_without_detector", "report"),
        *("retrieve", "train_baseline", "train_teacher", "write_report"),
        *("all", "file", "misspelled_target", "restore", "update_file"),
    )
)
"""Names of the built-in Snakemake rules."""


def ancestors(configuration: Config, name: str) -> list[str]:
    """Return the direct dependencies of ``name`` (teacher, initial weights or members) that are experiments."""
    experiment = configuration.experiments.get(name)
    if isinstance(experiment, Ensemble):
        names = [member_name(member)[0] for member in experiment.members]
    elif experiment is None:
        names = []
    else:
        sources = (experiment.teacher, experiment.init_from, experiment.flow_init_from)
        names = [source for source in sources if source is not None]
    return [source for source in names if source in configuration.experiments]


def _cycles(configuration: Config) -> list[list[str]]:
    """Return each dependency cycle once, rotated to begin with its alphabetically first name."""
    cycles: dict[tuple[str, ...], list[str]] = {}
    finished: set[str] = set()

    def visit(name: str, path: list[str]) -> None:
        if name in path:
            cycle = path[path.index(name) :]
            start = cycle.index(min(cycle))
            cycle = cycle[start:] + cycle[:start]
            cycles[tuple(cycle)] = cycle
            return
        if name in finished:
            return
        for source in ancestors(configuration, name):
            visit(source, [*path, name])
        finished.add(name)

    for name in sorted(configuration.experiments):
        visit(name, [])
    return list(cycles.values())


def _table_problems(name: str, table: PaperTable, configuration: Config) -> Iterator[Problem]:
    key = ("tables", name, "rows")
    for cell in table.cells:
        if cell.experiment is None:
            continue
        yield from unknown_name(key, "experiment", cell.experiment, configuration.experiments)
        entry = configuration.experiments.get(cell.experiment)
        if entry is not None and cell.protocol is not None:
            yield from unknown_name(key, f"protocol of {cell.experiment}", cell.protocol, entry.protocols)
    for experiment in (member for pair in table.compare for member in pair):
        yield from unknown_name(("tables", name, "compare"), "experiment", experiment, table.experiments)


def _subset_problems(configuration: Config, given: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield errors in datasets that use ``subset_of``. ``given`` is the raw ``datasets`` section."""
    for name, dataset in configuration.datasets.items():
        parent = dataset.subset_of
        if parent is None:
            if dataset.own_shards:
                yield ("datasets", name, "own_shards"), "applies only to datasets with `subset_of`."
            continue
        parents = {candidate: entry for candidate, entry in configuration.datasets.items() if entry.subset_of is None}
        yield from unknown_name(("datasets", name, "subset_of"), "whole dataset", parent, parents)
        for key in given.get(name, {}):
            if key not in SUBSET_KEYS:
                yield (
                    ("datasets", name, key),
                    f"{name} is a subset of {parent} and inherits this key. Remove it here, or set `subset_of: null` "
                    "and a format to define an independent dataset.",
                )


def _problems(configuration: Config, networks: Networks | None) -> Iterator[Problem]:
    for name, dataset in configuration.datasets.items():
        if dataset.is_synthetic != (dataset.synthetic is not None):
            yield (
                ("datasets", name, "synthetic"),
                "a dataset has this section exactly when its format is `synthetic`.",
            )
        if dataset.format == "folder" and any(dataset.annotations.values()):
            yield (
                ("datasets", name, "annotations"),
                "the format `folder` takes classes and subsets from folder names and reads no annotations. Set "
                "`format: table` to use them.",
            )
        if dataset.fps is not None and not FORMATS[dataset.format].folders_of_frames:
            yield (
                ("datasets", name, "fps"),
                f"videos of the format `{dataset.format}` have their own frame rate; remove this key.",
            )
    for name, protocol in configuration.protocols.items():
        if protocol.proposals is not None:
            yield from unknown_name(
                ("protocols", name, "proposals"), "proposals", protocol.proposals, configuration.proposals
            )
    for name, motion in configuration.motions.items():
        for key, text in validated(METHODS[motion.method].parameters, motion.parameters)[1]:
            yield ("motions", name, "parameters", *key), text
    for name in configuration.experiments:
        if name in (RANDOM, IMAGENET):
            yield ("experiments", name), "this name is reserved for `init_from`. Choose another one."
        yield from _of_entry(name, configuration, networks, ensemble_problems, experiment_problems)
    for section in ("targets", "tables"):
        for name in sorted(RULES & set(getattr(configuration, section))):
            yield (section, name), "a rule of the workflow has this name. Choose another one."
    for section, names in (("targets", configuration.targets), ("tables", configuration.tables)):
        for name in names:
            if name == SELECTED:
                yield (section, name), "this name is reserved for the current selection. Choose another one."
            if name in configuration.experiments or (section == "tables" and name in configuration.targets):
                yield (section, name), "an experiment or a target has the same name. Choose another one."
    for name, table in configuration.tables.items():
        yield from _table_problems(name, table, configuration)
    for name, target in configuration.targets.items():
        if not (target.experiments or target.tables):
            yield ("targets", name), "give at least one of its experiments, or a table."
        for table_name in target.tables:
            yield from unknown_name(("targets", name, "tables"), "table", table_name, configuration.tables)
        for experiment in target.experiments:
            yield from unknown_name(
                ("targets", name, "experiments"), "experiment", experiment, configuration.experiments
            )
        for experiment in (member for pair in target.compare for member in pair):
            yield from unknown_name(("targets", name, "compare"), "experiment", experiment, target.experiments)
    for name in configuration.select:
        valid = [*configuration.experiments, *configuration.targets, *configuration.tables]
        yield from unknown_name(("select",), "experiment, target or table", name, valid)
    for cycle in _cycles(configuration):
        chain = " → ".join([*cycle, cycle[0]])
        yield ("experiments", cycle[0]), f"experiments depend on each other in a cycle: {chain}."


def _of_entry(
    name: str,
    configuration: Config,
    networks: Networks | None,
    of_ensemble: Callable[[Ensemble, Config], Iterator[Problem]],
    of_experiment: Callable[[Experiment, Config, Networks | None], Iterator[Problem]],
) -> Iterator[Problem]:
    """Run the ensemble or the experiment check on an entry, and make the keys absolute."""
    entry = configuration.experiments[name]
    if isinstance(entry, Ensemble):
        problems = of_ensemble(entry, configuration)
    else:
        problems = of_experiment(entry, configuration, networks)
    for key, text in problems:
        yield ("experiments", name, *key), text


def incompatibilities(configuration: Config, networks: Networks | None, names: Iterable[str]) -> Iterator[Problem]:
    """Yield incompatibilities between the entries ``names`` and their dependencies (see ``experiment_checks``)."""
    for name in names:
        yield from _of_entry(name, configuration, networks, ensemble_incompatibilities, experiment_incompatibilities)


def check_compatibility(configuration: Config, networks: Networks | None, names: Iterable[str]) -> None:
    """Check that the experiments ``names`` are compatible with their dependencies.

    Built-in experiments are checked only when requested, so that a user can shrink one model without updating every
    experiment that is initialized from it.

    Raises:
        UserError: With all incompatibilities in one message.
    """
    problems = [f"{'.'.join(key)}: {text}" for key, text in incompatibilities(configuration, networks, names)]
    if problems:
        raise combine_errors(problems)


def check_references(configuration: Config, sources: Sources, networks: Networks | None = None) -> None:
    """Check what pydantic cannot: cross-references, recipe overrides, models, initial weights, ensembles and cycles.

    Args:
        configuration: The configuration as validated by pydantic.
        sources: The file that set each value, for error messages.
        networks: The model registry. If None, ``model`` is not checked.

    Raises:
        UserError: With all problems in one message.
    """
    modified = sources.users_experiments()
    names = [name for name in configuration.experiments if name in modified]
    errors = list(_subset_problems(configuration, sources.values.get("datasets", {})))
    if not errors:
        errors = [*_problems(configuration, networks), *incompatibilities(configuration, networks, names)]
    problems = [f"{sources.origin(key)}: {'.'.join(key)}: {text}" for key, text in errors]
    if problems:
        raise combine_errors(problems)

"""Validation across configuration sections: references must resolve and dependencies must be acyclic."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pipeline_lib.config.data import SUBSET_KEYS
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
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.registry import FORMATS, TASKS
from pipeline_lib.config.root import SELECTED, Config
from pipeline_lib.report.paper_tables.config import PaperTable


def ensemble_problems(ensemble: Ensemble, configuration: Config) -> Iterator[Problem]:
    """Yield errors in the ensemble's own settings, with keys relative to the ensemble."""
    trained = [name for name, entry in configuration.experiments.items() if isinstance(entry, Experiment)]
    protocols, members = ensemble.protocols, [member_name(member) for member in ensemble.members]
    if not protocols or len(set(protocols)) != len(protocols):
        yield ("protocols",), f"{protocols!r}: give at least one, and each only once."
    for member, (source, seed) in zip(ensemble.members, members, strict=True):
        yield from unknown_name(("members",), "experiment", source, trained)
        if members.count((source, seed)) > 1:
            yield ("members",), f"`{member}` occurs twice."
        elif seed is None and [name for name, _ in members].count(source) > 1:
            yield (
                ("members",),
                f"`{member}` follows the ensemble's seed, so it can be the same run as another member. Pin its seed "
                f"too, as in `{source}@0`.",
            )


def ensemble_incompatibilities(ensemble: Ensemble, configuration: Config) -> Iterator[Problem]:
    """Yield incompatibilities between an ensemble and its members, with keys relative to the ensemble."""
    datasets: set[str] = set()
    tasks: set[str | None] = set()
    for member in ensemble.members:
        source, seed = member_name(member)
        experiment = configuration.experiments.get(source)
        if not isinstance(experiment, Experiment):
            continue
        datasets.add(experiment.dataset)
        task = experiment.objective.task
        tasks.add(task)
        if task is not None and not TASKS[task].averages:
            yield ("members",), f"`{member}` is evaluated with the task `{task}`, whose predictions cannot be averaged."
        elif task != "classification" and ensemble.average == "logits":
            yield ("average",), f"`{member}` is evaluated with the task `{task}`, which stores scores but no logits."
        if experiment.objective.proposes_boxes:
            yield (
                ("members",),
                f"`{member}` predicts its own boxes, but only scores for the same boxes can be averaged.",
            )
        if "@" in member and seed not in experiment.seeds:
            yield ("members",), f"`{member}`: {source} has the seeds {experiment.seeds}."
        for protocol in ensemble.protocols:
            if protocol not in experiment.protocols:
                yield (
                    ("protocols",),
                    f"`{protocol}`: the member {source} is evaluated with {', '.join(experiment.protocols)} only.",
                )
    if len(datasets) > 1:
        yield ("members",), "the members are evaluated on different datasets; an ensemble needs one."
    elif len(tasks) > 1:
        yield ("members",), "the members are evaluated with different tasks; an ensemble needs one."


RULES = frozenset(
    (
        *("distill", "download", "ensemble", "evaluate", "evaluate_run", "extract_frames", "extract_motion"),
        *("extract_motion_later", "extract_motion_on_cpu", "features", "fetch_videos", "finetune", "generate_videos"),
        *("import_weights", "manifest", "motion_strength", "pretrain", "propose", "propose_without_detector", "report"),
        *("retrieve", "train_baseline", "train_teacher", "write_report"),
        *("all", "file", "misspelled_target", "restore", "update_file", "embed", "fuse", "fit"),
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


def _problems(configuration: Config) -> Iterator[Problem]:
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
    for name in sorted({RANDOM, IMAGENET} & set(configuration.experiments)):
        yield ("experiments", name), "this name is reserved for `init_from`. Choose another one."
    for name, fusion in configuration.fusions.items():
        yield from ((("fusions", name, key), text) for key, text in fusion.problems(configuration))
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


def _entry_problems(
    configuration: Config, networks: Networks | None, names: Iterable[str], compatibility: bool = False
) -> Iterator[Problem]:
    """Yield errors in the entries' own settings or, with ``compatibility``, between them and their dependencies."""
    for name in names:
        entry = configuration.experiments[name]
        if isinstance(entry, Ensemble):
            problems = (ensemble_incompatibilities if compatibility else ensemble_problems)(entry, configuration)
        else:
            check = experiment_incompatibilities if compatibility else experiment_problems
            problems = check(entry, configuration, networks)
        yield from ((("experiments", name, *key), text) for key, text in problems)


def _raise(problems: Iterable[Problem], sources: Sources) -> None:
    if messages := [f"{sources.origin(key)}: {'.'.join(key)}: {text}" for key, text in problems]:
        raise combine_errors(messages)


def check_experiments(
    configuration: Config, sources: Sources, networks: Networks, names: Iterable[str], compatibility: bool = False
) -> None:
    """Check the experiments that a command asks for. Raise ``UserError`` with all problems in one message.

    The papers' experiments are checked only then. That saves time on every start, and lets a user shrink one model
    without updating every experiment that is initialized from it.
    """
    _raise(_entry_problems(configuration, networks, names, compatibility), sources)


def check_references(configuration: Config, sources: Sources, networks: Networks | None = None) -> None:
    """Check what pydantic cannot: cross-references, cycles, and the experiments that the user defines or modifies."""
    modified = sources.users_experiments()
    names = [name for name in configuration.experiments if name in modified]
    _raise(_subset_problems(configuration, sources.values.get("datasets", {})), sources)
    own, between = (_entry_problems(configuration, networks, names, compatibility) for compatibility in (False, True))
    _raise([*_problems(configuration), *own, *between], sources)

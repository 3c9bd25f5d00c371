"""Validation across configuration sections: references must resolve and dependencies must be acyclic."""

from collections.abc import Collection, Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import chain
from typing import Any

from pipeline_lib.config.data import SUBSET_KEYS
from pipeline_lib.config.errors import combine_errors
from pipeline_lib.config.experiments import IMAGENET, RANDOM, Ensemble, Experiment, member_name
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.registry import TASKS
from pipeline_lib.config.root import Config
from pipeline_lib.orchestration.checks.experiment_config import (
    Problems,
    empty_or_repeated,
    experiment_problems,
    invalid_values,
    trained_experiments,
    unknown_name,
)


def ancestors(config: Config, name: str) -> list[str]:
    """Return the direct dependencies of ``name`` (teacher, initial weights or members) that are experiments."""
    entry = config.experiments[name]
    if isinstance(entry, Ensemble):
        names = [member_name(member)[0] for member in entry.members]
    else:
        names = list(filter(None, (entry.teacher, entry.init_from, entry.flow_init_from)))
    return [source for source in names if source in config.experiments]


def _ensemble_problems(ensemble: Ensemble, config: Config, compatibility: bool) -> Problems:
    members = [member_name(member) for member in ensemble.members]
    yield from empty_or_repeated("protocols", ensemble.protocols)
    for member, (source, seed) in zip(ensemble.members, members, strict=True):
        yield from unknown_name("members", "experiment", source, trained_experiments(config))
        if members.count((source, seed)) > 1:
            yield "members", f"`{member}` occurs twice."
        elif seed is None and [name for name, _ in members].count(source) > 1:
            yield "members", f"`{member}` can be the same run as another member. Pin its seed too, as in `{source}@0`."
    if ensemble.weights_from is not None:
        yield from unknown_name("weights_from", "protocol", ensemble.weights_from, config.protocols)
        yield from _weights_problems(ensemble, config)
    if compatibility:
        yield from _member_problems(ensemble, config)


def _weights_problems(ensemble: Ensemble, config: Config) -> Problems:
    """Yield the reasons why an ensemble's weights cannot be fitted without bias."""
    subsets = {name: protocol.subset for name, protocol in config.protocols.items()}
    is_evaluated_on_validation = "validation" in map(subsets.get, ensemble.protocols)
    if subsets.get(str(ensemble.weights_from), "validation") != "validation" or is_evaluated_on_validation:
        yield "weights_from", "fit the weights on the subset `validation`, and evaluate the ensemble on `test`."

    members = [config.experiments.get(member_name(member)[0]) for member in ensemble.members]
    are_classifiers = all(member.objective.predicts_logits for member in members if isinstance(member, Experiment))
    if ensemble.average != "scores" or not are_classifiers:
        yield "weights_from", "weights can be fitted only for classifiers, and only with `average: scores`."


def _member_problems(ensemble: Ensemble, config: Config) -> Problems:
    datasets = set()
    tasks = set()
    for member in ensemble.members:
        source, seed = member_name(member)
        experiment = config.experiments.get(source)
        if not isinstance(experiment, Experiment):
            continue

        datasets.add(experiment.dataset)
        task = experiment.objective.task
        tasks.add(task)
        if task is not None and not TASKS[task].averages:
            yield "members", f"`{member}` is evaluated with the task `{task}`, whose predictions cannot be averaged."
        elif not experiment.objective.predicts_logits and ensemble.average == "logits":
            yield "average", f"`{member}` is evaluated with the task `{task}`, which stores scores but no logits."
        if experiment.objective.proposes_boxes:
            yield "members", f"`{member}` predicts its own boxes, but only scores for the same boxes can be averaged."
        if "@" in member and seed not in experiment.seeds:
            yield "members", f"`{member}`: {source} has the seeds {experiment.seeds}."
        for protocol in ensemble.protocols:
            if protocol not in experiment.protocols:
                available = ", ".join(experiment.protocols)
                yield "protocols", f"`{protocol}`: the member {source} is evaluated with {available} only."

    if len(datasets) > 1:
        yield "members", "the members are evaluated on different datasets; an ensemble needs one."
    elif len(tasks) > 1:
        yield "members", "the members are evaluated with different tasks; an ensemble needs one."


def _subset_problems(config: Config, raw_datasets: Mapping[str, Any]) -> Problems:
    """Yield errors in datasets that use ``subset_of``. ``raw_datasets`` is the raw ``datasets`` section."""
    parents = [name for name, dataset in config.datasets.items() if dataset.subset_of is None]
    for name, dataset in config.datasets.items():
        yield from unknown_name(f"datasets.{name}.subset_of", "whole dataset", dataset.subset_of, parents)
        if dataset.subset_of is None and dataset.own_shards:
            yield f"datasets.{name}.own_shards", "applies only to datasets with `subset_of`."
        for key in raw_datasets[name]:
            if dataset.subset_of is not None and key not in SUBSET_KEYS:
                hint = "Remove it here, or set `subset_of: null` and a format to define an independent dataset."
                yield (
                    f"datasets.{name}.{key}",
                    f"{name} is a subset of {dataset.subset_of} and inherits this key. {hint}",
                )


def _section_problems(config: Config) -> Problems:
    for name, dataset in config.datasets.items():
        key = f"datasets.{name}"
        if dataset.is_synthetic != (dataset.synthetic is not None):
            yield f"{key}.synthetic", "a dataset has this section exactly when its format is `synthetic`."
        if dataset.format == "folder" and any(dataset.annotations.values()):
            yield f"{key}.annotations", "the format `folder` reads no annotations. Set `format: table` to use them."
        format = dataset.format_entry
        if format.optional_lists is not None and dataset.subset_of is None:
            valid = [*format.lists, *format.optional_lists]
            for list_name, path in dataset.annotations.items():
                if path and list_name not in valid:
                    problem = f"the format `{dataset.format}` reads only {', '.join(valid)}."
                    yield f"{key}.annotations.{list_name}", f"{problem} Rename or remove this key."
        if dataset.fps is not None and not dataset.format_entry.folders_of_frames:
            hint = "Remove this key or, if the videos are folders of frames, set `frame_folders: true`."
            yield f"{key}.fps", f"video files of the format `{dataset.format}` have their own frame rate. {hint}"

    for name, protocol in config.protocols.items():
        yield from unknown_name(f"protocols.{name}.proposals", "proposals", protocol.proposals, config.proposals)
    for name, motion in config.motions.items():
        yield from invalid_values(f"motions.{name}.parameters", METHODS[motion.method].parameters, motion.parameters)


def _released_problems(config: Config) -> Problems:
    replaceable = [name for name, experiment in trained_experiments(config).items() if experiment.released]
    for name in config.use_released if isinstance(config.use_released, list) else ():
        yield from unknown_name("use_released", "released checkpoint for", name, replaceable)


def _dependency_problems(config: Config) -> Problems:
    """Yield errors for experiments that ``init_from`` could not name, and for cycles among experiments."""
    for name in sorted({RANDOM, IMAGENET} & set(config.experiments)):
        yield f"experiments.{name}", "this name is reserved for `init_from`. Choose another one."
    try:
        TopologicalSorter({name: ancestors(config, name) for name in sorted(config.experiments)}).prepare()
    except CycleError as error:
        cycle = error.args[1][:0:-1]
        start = cycle.index(min(cycle))
        path = " → ".join(cycle[start:] + cycle[: start + 1])
        yield f"experiments.{cycle[start]}", f"experiments depend on each other in a cycle: {path}."


def _name_problems(config: Config, reserved: Collection[str]) -> Problems:
    for section, names in (("targets", config.targets), ("tables", config.tables)):
        for name in names:
            if name in reserved:
                yield f"{section}.{name}", "the workflow reserves this name. Choose another one."
            if name in config.experiments or (section == "tables" and name in config.targets):
                yield f"{section}.{name}", "an experiment or a target has the same name. Choose another one."


def _table_problems(config: Config) -> Problems:
    for name, table in config.tables.items():
        key = f"tables.{name}"
        for cell in table.cells:
            yield from unknown_name(f"{key}.rows", "experiment", cell.experiment, config.experiments)
            entry = config.experiments.get(cell.experiment or "")
            if entry:
                yield from unknown_name(f"{key}.rows", f"protocol of {cell.experiment}", cell.protocol, entry.protocols)
        experiments = table.experiments
        for experiment in chain.from_iterable(table.compare):
            yield from unknown_name(f"{key}.compare", "experiment", experiment, experiments)


def _target_problems(config: Config) -> Problems:
    for name, target in config.targets.items():
        key = f"targets.{name}"
        if not (target.experiments or target.tables):
            yield key, "give at least one of its experiments, or a table."
        for table_name in target.tables:
            yield from unknown_name(f"{key}.tables", "table", table_name, config.tables)
        for experiment in target.experiments:
            yield from unknown_name(f"{key}.experiments", "experiment", experiment, config.experiments)
        for experiment in chain.from_iterable(target.compare):
            yield from unknown_name(f"{key}.compare", "experiment", experiment, target.experiments)
    valid = [*config.experiments, *config.targets, *config.tables]
    for name in config.select:
        yield from unknown_name("select", "experiment, target or table", name, valid)


def _entry_problems(config: Config, names: Iterable[str], compatibility: bool) -> Problems:
    for name in names:
        entry = config.experiments[name]
        if isinstance(entry, Ensemble):
            problems = _ensemble_problems(entry, config, compatibility)
        else:
            problems = experiment_problems(entry, config, compatibility)
        yield from ((f"experiments.{name}.{key}", text) for key, text in problems)


def _raise(problems: Iterable[tuple[str, str]], sources: Sources) -> None:
    messages = []
    for key, text in problems:
        parts = key.split(".")
        origin = sources.origin(tuple(parts))
        # The experiments of a sweep cannot be edited, but the sweep can.
        if parts[0] == "experiments" and parts[1] in sources.sweep_points:
            parts[1] = sources.sweep_points[parts[1]].sweep
        messages.append(f"{origin}: {'.'.join(parts)}: {text}")
    if messages:
        raise combine_errors(messages)


def check_experiments(config: Config, sources: Sources, names: Iterable[str], compatibility: bool = False) -> None:
    """Check the experiments that a command asks for. Raise ``UserError`` with all problems in one message.

    Built-in experiments are checked only then, so a user can shrink one model without updating every experiment that
    is initialized from it.

    Args:
        config: The validated configuration.
        sources: Tells which file set each key, for the message.
        names: The experiments and ensembles to check.
        compatibility: Whether to also check each against its recipe, teacher, initial weights and data.
    """
    _raise(_entry_problems(config, names, compatibility), sources)


def check_references(config: Config, sources: Sources, reserved: Collection[str]) -> None:
    """Check what pydantic cannot: cross-references, cycles, and the experiments that the user defines or modifies.

    ``reserved`` holds the names that no target or table may have.
    """
    modified = sources.users_experiments()
    names = [name for name in config.experiments if name in modified]
    _raise(_subset_problems(config, sources.values["datasets"]), sources)
    problems = chain(
        _section_problems(config),
        _released_problems(config),
        _dependency_problems(config),
        _name_problems(config, reserved),
        _table_problems(config),
        _target_problems(config),
        _entry_problems(config, names, compatibility=True),
    )
    _raise(problems, sources)

"""Validation of ensembles: their members must exist and have predictions that can be averaged."""

from collections.abc import Iterator

from pipeline_lib.config.experiment_checks import Problem, unknown_name
from pipeline_lib.config.experiments import Ensemble, Experiment, member_name
from pipeline_lib.config.root import Config
from pipeline_lib.config.tasks import TASKS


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

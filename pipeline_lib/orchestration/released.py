"""Replace pretrainings by their authors' checkpoints, as the setting ``use_released`` asks for.

The replacement happens when the configuration is loaded. A replaced experiment becomes one without training steps, and
the experiments that started from it start from the checkpoint, so they do not need its dataset.
"""

from collections.abc import Collection
from typing import Any

from pipeline_lib.config.experiments import Experiment, ReleasedCheckpoint, Target
from pipeline_lib.config.objectives import Classification
from pipeline_lib.config.paper_tables import PaperTable, TableRow
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import merged
from pipeline_lib.orchestration.checks.config_references import ancestors

_PRETRAINING_DATASETS = ("kinetics400", "kinetics600", "sports1m")


def checkpoints_in_use(config: Config) -> dict[str, ReleasedCheckpoint]:
    """Return the checkpoints that ``use_released`` selects, by the name of the experiment that each replaces."""
    checkpoints = {}
    for name, entry in config.experiments.items():
        is_selected = name in config.use_released if isinstance(config.use_released, list) else config.use_released
        if is_selected and isinstance(entry, Experiment) and entry.released is not None:
            checkpoints[name] = entry.released
    return checkpoints


def with_released(config: Config) -> Config:
    """Return a copy of a validated configuration in which the selected checkpoints replace their experiments.

    With ``use_released: true``, the targets and tables also lose the experiments that still need a pretraining.
    """
    checkpoints = checkpoints_in_use(config)
    experiments = dict(config.experiments)
    for name, entry in config.experiments.items():
        if isinstance(entry, Experiment) and name in checkpoints and entry.objective.has_classifier:
            experiments[name] = _without_training(entry, checkpoints[name], config)
        elif isinstance(entry, Experiment):
            starts = {"init_from": entry.init_from, "flow_init_from": entry.flow_init_from}
            changes = {key: checkpoints[start].weights for key, start in starts.items() if start in checkpoints}
            experiments[name] = entry.model_copy(update=changes)
    config = config.model_copy(update={"experiments": experiments})

    left_out = {name for name in experiments if is_left_out(config, name)}
    tables = {name: _table_without(table, left_out) for name, table in config.tables.items()}
    targets = {name: _target_without(target, left_out) for name, target in config.targets.items()}
    return config.model_copy(update={"tables": tables, "targets": targets})


def is_left_out(config: Config, name: str) -> bool:
    """Return whether ``use_released: true`` rules out an experiment of a configuration from ``with_released``."""
    if config.use_released is not True:
        return False
    entry = config.experiments[name]
    # Fine-tunings and flow probes are cheap, so they are run even if they train on Kinetics.
    if isinstance(entry, Experiment) and config.rule_of(name) not in ("load_weights", "finetune"):
        dataset = config.datasets.get(entry.dataset)
        if dataset is not None and (dataset.subset_of or entry.dataset) in _PRETRAINING_DATASETS:
            return True
    return any(is_left_out(config, source) for source in ancestors(config, name))


def left_out_note(names: Collection[str]) -> str:
    """Name the experiments that ``use_released: true`` leaves out, and say how to run them."""
    return (
        f"`use_released: true` leaves out what needs a new training on Kinetics or Sports-1M: {', '.join(names)}. "
        "To train these too, set `use_released` to false, or to a list of the experiments to replace."
    )


def _without_training(experiment: Experiment, checkpoint: ReleasedCheckpoint, config: Config) -> Experiment:
    """Return an experiment that only evaluates its released checkpoint."""
    changes: dict[str, Any] = {
        "init_from": checkpoint.weights,
        "frame_format": checkpoint.frame_format or experiment.frame_format,
        "recipe": checkpoint.recipe or experiment.recipe,
        "overrides": merged(experiment.overrides, {"steps": 0}),
        "objective": Classification(),
        "teacher": None,
        "seeds": experiment.seeds[:1],
    }
    # Unless other experiments are pretrained beside it, the frames of the training videos are not needed.
    validation = f"{experiment.dataset}_validation"
    if config.use_released is True and validation in config.datasets:
        changes["dataset"] = validation
    return experiment.model_copy(update=changes)


def _pairs_without(pairs: list[tuple[str, str]], left_out: set[str]) -> list[tuple[str, str]]:
    return [pair for pair in pairs if left_out.isdisjoint(pair)]


def _target_without(target: Target, left_out: set[str]) -> Target:
    removed = [name for name in target.experiments if name in left_out]
    if not removed:
        return target
    changes = {
        "experiments": [name for name in target.experiments if name not in left_out],
        "compare": _pairs_without(target.compare, left_out),
        "notes": [*target.notes, left_out_note(removed)],
    }
    return target.model_copy(update=changes)


def _table_without(table: PaperTable, left_out: set[str]) -> PaperTable:
    removed = [name for name in table.experiments if name in left_out]
    if not removed:
        return table
    changes = {
        "rows": [_row_without(row, left_out) for row in table.rows],
        "compare": _pairs_without(table.compare, left_out),
        "notes": [*table.notes, left_out_note(removed)],
    }
    return table.model_copy(update=changes)


def _row_without(row: TableRow, left_out: set[str]) -> TableRow:
    if left_out.isdisjoint(row.ours):
        return row
    experiment = None if row.experiment in left_out else row.experiment
    experiments = {column: name for column, name in row.experiments.items() if name not in left_out}
    changes: dict[str, Any] = {"experiment": experiment, "experiments": experiments, "command": None}
    if left_out.issuperset(row.ours):
        changes["not_yet"] = "`use_released` has no checkpoint for it"
    return row.model_copy(update=changes)

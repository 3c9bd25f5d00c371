"""Replace pretrainings by their authors' checkpoints, as the setting ``use_released`` asks for.

The replacement happens when the configuration is loaded. A replaced experiment becomes one without training steps, and
the experiments that started from it start from the checkpoint, so they do not need its dataset.
"""

from collections.abc import Collection
from typing import Any

from pipeline_lib.config.experiments import Experiment, ReleasedCheckpoint, Target
from pipeline_lib.config.objectives import Classification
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
    """Return a copy of a validated configuration in which the selected checkpoints replace their experiments."""
    checkpoints = checkpoints_in_use(config)
    experiments = dict(config.experiments)
    for name, entry in config.experiments.items():
        if isinstance(entry, Experiment) and name in checkpoints and entry.objective.has_classifier:
            experiments[name] = _without_training(entry, checkpoints[name], config)
        elif isinstance(entry, Experiment):
            starts = {"init_from": entry.init_from, "flow_init_from": entry.flow_init_from}
            changes = {key: checkpoints[start].weights for key, start in starts.items() if start in checkpoints}
            experiments[name] = entry.model_copy(update=changes)
    return config.model_copy(update={"experiments": experiments})


def without_left_out(target: Target, config: Config) -> Target:
    """Remove the experiments that still need a pretraining from a target, and name them in its notes."""
    left_out = [name for name in target.experiments if is_left_out(config, name)]
    if not left_out:
        return target
    changes = {
        "experiments": [name for name in target.experiments if name not in left_out],
        "compare": [pair for pair in target.compare if set(pair).isdisjoint(left_out)],
        "notes": [*target.notes, left_out_note(left_out)],
    }
    return target.model_copy(update=changes)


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

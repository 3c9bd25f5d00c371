"""Replace pretrainings by their authors' checkpoints, as the setting ``use_released`` asks for.

The replacement happens when the configuration is loaded. A replaced experiment becomes one without training steps, and
the experiments that started from it start from the checkpoint, so they do not need its dataset.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import Experiment, ReleasedCheckpoint, Target
from pipeline_lib.config.objectives import Classification
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import merged
from pipeline_lib.orchestration.checks.config_references import ancestors
from pipeline_lib.planning.replicate import Replicate, with_sources
from pipeline_lib.utils.errors import listing

_PRETRAINING_DATASETS = ("kinetics400", "kinetics600", "sports1m")


def _selects(use_released: bool | list[str], name: str) -> bool:
    return name in use_released if isinstance(use_released, list) else use_released


def checkpoints_in_use(config: Config) -> dict[str, ReleasedCheckpoint]:
    """Return the checkpoints that ``use_released`` selects, by the name of the experiment that each replaces."""
    checkpoints = {}
    for name, entry in config.experiments.items():
        if _selects(config.use_released, name) and isinstance(entry, Experiment) and entry.released is not None:
            checkpoints[name] = entry.released
    return checkpoints


def with_released(config: Config) -> Config:
    """Return a copy of a validated configuration in which the selected checkpoints replace their experiments."""
    checkpoints = checkpoints_in_use(config)
    experiments = dict(config.experiments)
    for name, entry in config.experiments.items():
        if isinstance(entry, Experiment) and name in checkpoints and entry.objective.has_classifier:
            experiments[name] = _without_training(entry, checkpoints[name])
        elif isinstance(entry, Experiment):
            starts = {"init_from": entry.init_from, "flow_init_from": entry.flow_init_from}
            changes = {key: checkpoints[start].weights for key, start in starts.items() if start in checkpoints}
            experiments[name] = entry.model_copy(update=changes)
    return config.model_copy(update={"experiments": experiments})


def find_shared_formats(config: Config, layouts: Sequence[Layout]) -> dict[str, list[str]]:
    """Map each dataset to the frame formats in which a checkpoint is evaluated on the shards of the whole dataset.

    These are the formats that have been extracted for the dataset, but not separately for its validation set.
    """
    formats: dict[str, list[str]] = {}
    if config.use_released is not True:
        return formats
    for name, dataset in config.datasets.items():
        if f"{name}_validation" not in config.datasets:
            continue
        # Deleted shards count if they can be extracted again, so that freeing space does not repeat an evaluation.
        include_deleted = not dataset.keep_manifest
        of_dataset = _extracted_formats(layouts, name, include_deleted)
        of_validation_set = _extracted_formats(layouts, f"{name}_validation", include_deleted)
        formats[name] = sorted(of_dataset - of_validation_set)
    return formats


def _extracted_formats(layouts: Sequence[Layout], dataset: str, include_deleted: bool) -> set[str]:
    formats: set[str] = set()
    for layout in layouts:
        formats.update(path.parent.name for path in layout.root.glob(f"frames/{dataset}/*/[0-9]*.h5"))
        if include_deleted:
            formats.update(path.parents[1].name for path in layout.token("frames", dataset).glob("*/*/state.json"))
    return formats


def with_validation_sets(config: Config, shared_formats: Mapping[str, Collection[str]]) -> Config:
    """Evaluate the checkpoints of ``use_released: true`` on validation sets, so that no training video is extracted.

    Args:
        config: A configuration from ``with_released``.
        shared_formats: The result of ``find_shared_formats``. Experiments with these formats keep their dataset.
    """
    # With a list, other experiments are pretrained on the whole dataset anyway.
    if config.use_released is not True:
        return config
    experiments = dict(config.experiments)
    for name in checkpoints_in_use(config):
        entry = experiments[name]
        assert isinstance(entry, Experiment)
        validation = f"{entry.dataset}_validation"
        has_frames = entry.frame_format in shared_formats.get(entry.dataset, ())
        if entry.objective.has_classifier and validation in config.datasets and not has_frames:
            experiments[name] = entry.model_copy(update={"dataset": validation})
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


def describe_switch(replicate: Replicate, record: Record) -> str:
    """Say how ``use_released`` has changed a replicate since a training with this provenance, or return ""."""
    config = replicate.configuration
    earlier = record.get("use_released", False)
    if not record or earlier == config.use_released:
        return ""

    lineage = {source.experiment: source.trained for source in with_sources([replicate])}
    starts = {start for entry in lineage.values() for start in (entry.init_from, entry.flow_init_from)}
    checkpoints = checkpoints_in_use(config)
    replaced = [name for name in checkpoints if checkpoints[name].weights in starts and not _selects(earlier, name)]
    if replaced:
        return f"`use_released` replaces {listing(replaced)} with the authors' checkpoint"

    replaceable = [name for name in lineage if lineage[name].released is not None]
    trained = [name for name in replaceable if _selects(earlier, name) and name not in checkpoints]
    if trained:
        return f"`use_released` no longer replaces {listing(trained)} with the authors' checkpoint"
    return ""


def earlier_setting(record: Record) -> str:
    """Format the value of ``use_released`` that a training had, as in ``use_released: [teacher_k400]``."""
    value = record.get("use_released", False)
    text = f"[{', '.join(value)}]" if isinstance(value, list) else str(value).lower()
    return f"`use_released: {text}`"


def _without_training(experiment: Experiment, checkpoint: ReleasedCheckpoint) -> Experiment:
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
    return experiment.model_copy(update=changes)

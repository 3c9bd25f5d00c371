"""Describe how a configured experiment differs from the paper's setup.

Users can override any value of the built-in experiments, after which results are no longer comparable with the paper's.
Each experiment and its dependencies are therefore diffed key by key against the built-in configuration.
"""

import re
from pathlib import Path
from typing import Any

from pipeline_lib.config.base import flatten, non_default
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.experiments import IMAGENET, RANDOM, Experiment
from pipeline_lib.config.proposals import BoxFile
from pipeline_lib.config.root import Config
from pipeline_lib.planning.replicate import Replicate, with_sources

MAX_LISTED_KEYS = 6
"""Maximum number of differing keys listed per experiment. The rest are only counted."""

# Recipe keys that only control logging, checkpointing and validation.
_LOGGING_KEYS = {
    "source",
    "log_every",
    "save_every",
    "save_every_minutes",
    "keep_checkpoints",
    "val_every",
    "validation_videos",
    "max_skipped_steps",
    "stop_on_collapse",
}
# Dataset keys for file locations and validation rather than for the choice of videos.
_LOCATION_KEYS = {
    "annotations",
    "videos",
    "replacements",
    "num_shards",
    "subset_of",
    "own_shards",
    "group_pattern",
    "infer_groups",
    "probe",
    "probe_timeout_seconds",
    "on_decode_error",
    "max_reject_fraction",
    "min_frames",
    "min_short_side",
}


def as_published(configuration: Config) -> Config:
    """Return a copy of the configuration at full scale and with the papers' ImageNet initialization."""
    return configuration.model_copy(update={"debug_scale": 1.0, "init_from": IMAGENET})


def settings(replicate: Replicate) -> dict[str, Any]:
    """Return the settings that determine a replicate's results, flattened to dotted keys."""
    configuration = replicate.configuration
    values: dict[str, Any] = {
        f"protocols.{name}": configuration.protocols[name].model_dump(mode="json") for name in replicate.entry.protocols
    }
    if not isinstance(replicate.entry, Experiment):
        return flatten(values | {"members": list(replicate.entry.members), "average": replicate.entry.average})

    experiment = replicate.trained
    training = replicate.training
    recipe = training.recipe.model_dump(mode="json", exclude=_LOGGING_KEYS)
    dataset = configuration.datasets[experiment.dataset].model_dump(mode="json", exclude=_LOCATION_KEYS)
    values |= {
        "dataset": experiment.dataset,
        "splits": experiment.splits,
        "datasets": {experiment.dataset: dataset},
        "frame_format": configuration.frame_formats[experiment.frame_format].model_dump(mode="json"),
        "motion": None if training.motion_kind is None else training.motion_kind.model_dump(mode="json"),
        "modality": experiment.modality,
        "model": training.model.model_dump(mode="json"),
        "objective": training.objective.model_dump(mode="json"),
        "recipe": recipe,
        "train_fraction": experiment.train_fraction,
        "teacher": experiment.teacher,
        "flow_init_from": experiment.flow_init_from,
    }

    if configuration.datasets[experiment.dataset].format == "ava":
        values["AVA annotations"] = _ava_version(configuration.datasets[experiment.dataset])
    if training.objective.needs_keyframes:
        values["training boxes"] = _describe_boxes(configuration, training.objective.learned_boxes.proposals)
        for name in replicate.entry.protocols:
            values[f"boxes of {name}"] = _describe_boxes(configuration, configuration.protocols[name].proposals)

    # An upstream replicate is compared separately, so only its name matters here.
    values["init_from"] = experiment.init_from if replicate.init_from is not None else replicate.first_weights
    return flatten(values)


def _ava_version(dataset: DatasetConfig) -> str:
    """Return the version of AVA's annotations, which only the names of their files state. The papers use v2.1."""
    versions = set()
    for subset in ("train", "validation"):
        file_name = Path(dataset.annotations.get(subset) or "v2.1").name
        match = re.search(r"v\d\.\d", file_name)
        versions.add(match[0] if match else "of an unknown version")
    return " and ".join(sorted(versions))


def _describe_boxes(configuration: Config, name: str | None) -> str:
    """Describe a source of proposals by its settings. A file counts by its name, wherever it is stored."""
    if name is None:
        return "without proposals"
    proposals = configuration.proposals[name]
    values = non_default(proposals)
    if isinstance(proposals, BoxFile):
        values["path"] = Path(proposals.path).name
    return "from " + " ".join(str(value) for value in values.values())


def _text(key: str, ours: Any, published: Any) -> str:
    if key == "init_from":
        return "random initialization instead of ImageNet weights" if ours == RANDOM else f"starts from {ours}"
    return f"{key.removeprefix('recipe.')} {_short(ours)} instead of {_short(published)}"


def _short(value: Any) -> str:
    if isinstance(value, float):
        return f"{value:g}"
    return f"{value:,}" if type(value) is int else str(value)


def direct_differences(replicate: Replicate, published: Config) -> list[str]:
    """Describe how ``replicate`` differs from its published configuration, ignoring its dependencies."""
    if replicate.experiment not in published.experiments:
        return []
    replicate_id = (replicate.experiment, replicate.split, replicate.seed)
    full_scale = replicate.configuration.model_copy(update={"debug_scale": 1.0})
    actual = settings(Replicate(*replicate_id, full_scale))
    expected = settings(Replicate(*replicate_id, published))
    differing = [key for key in actual | expected if actual.get(key) != expected.get(key)]
    if isinstance(replicate.entry, Experiment) and replicate.imagenet is None:
        # Model options that only the pretrained weights require are not a separate difference.
        start = Replicate(*replicate_id, published).imagenet
        implied = [] if start is None else [f"model.options.{name}" for name in start.options]
        differing = [key for key in differing if key not in implied]
    texts = [_text(key, actual.get(key), expected.get(key)) for key in differing]
    if len(texts) > MAX_LISTED_KEYS:
        texts[MAX_LISTED_KEYS:] = [f"{len(texts) - MAX_LISTED_KEYS} more keys"]
    return texts


def differences(replicate: Replicate, published: Config) -> list[str]:
    """Describe how ``replicate`` and its dependencies differ from the paper's experiments.

    Returns:
        Phrases such as ``sampling.crop 56 instead of 224`` or ``global_batch_size 6 instead of 384 (in teacher_k400)``.
            Empty if nothing differs or the experiment is not built in.
    """
    if replicate.experiment not in published.experiments:
        return []
    scale = replicate.configuration.debug_scale
    experiments_by_text: dict[str, list[str]] = {}
    for dependency in with_sources([replicate]):
        for text in direct_differences(dependency, published):
            experiments_by_text.setdefault(text, []).append(dependency.experiment)
    texts = [] if scale == 1.0 else [f"steps and batch size scaled by {scale:g}"]
    for text, names in experiments_by_text.items():
        texts.append(text if replicate.experiment in names else f"{text} (in {', '.join(dict.fromkeys(names))})")
    return texts

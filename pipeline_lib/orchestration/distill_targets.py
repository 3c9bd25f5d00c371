"""Expand a target ``distill_NAME`` into ordinary experiments: a flow teacher, an RGB baseline, students and ensembles.

The expansion happens before the configuration is validated. Users can therefore override or extend each of these
experiments like any other, and the rest of the workflow does not know where they came from.
"""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.base import flatten
from pipeline_lib.config.distillations import (
    AUTO,
    DEFAULT_MODEL,
    ENSEMBLES,
    PREFIX,
    SWEPT_KEY,
    DistillConfig,
    DistillPreset,
    PresetTraining,
    experiment_name,
)
from pipeline_lib.config.errors import Checked, parsed
from pipeline_lib.config.experiments import IMAGENET, RANDOM, inherit
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import LabelLoss
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe, merged
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.checks.input_size import InputSize
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.gpu import usable_gpus

SMALL = "small"
GPU = "gpu"


def add_distill_targets(sources: Sources, requested: Iterable[str] | None, on_gpu_cluster: bool = False) -> None:
    """Add the targets ``distill_NAME`` that are needed to the configuration, with their experiments.

    Args:
        sources: The merged configuration, which is changed in place.
        requested: Text that may name such a target or one of its experiments. If None, every dataset that has videos
            gets its target.
        on_gpu_cluster: Whether the jobs are submitted to GPUs, which the submitting machine may not have.

    Raises:
        UserError: If an entry of ``distillations`` is invalid.
    """
    values = sources.values
    sections = [values.setdefault(key, {}) for key in ("datasets", "distillations", "experiments", "targets")]
    if not all(isinstance(section, dict) for section in sections):
        # The validation reports this.
        return
    datasets, distillations, experiments, targets = sections

    for name in distillations:
        problem = _why_no_target(name, datasets, targets)
        if problem:
            raise _error(sources, ("distillations", name), problem)

    words = set(re.findall(rf"\b{PREFIX}\w+", str([requested, values.get("select"), experiments, targets])))
    for name in datasets:
        is_named = any(f"{word}_".startswith(f"{PREFIX}{name}_") for word in words)
        is_needed = is_named or name in distillations or (requested is None and _has_videos(name, datasets))
        if is_needed and not _why_no_target(name, datasets, targets):
            _Template(sources, name, on_gpu_cluster).add()

    for name, target in targets.items():
        dataset = target.get("distillation") if isinstance(target, dict) else None
        if dataset is None:
            continue
        if str(dataset) not in distillations:
            problem = f"there is no `{dataset}` in distillations. {nearest(str(dataset), distillations)}"
            raise _error(sources, ("targets", name, "distillation"), problem)
        targets[name] = _comparison(str(dataset), DistillConfig(**distillations[str(dataset)])) | target

    for name, entry in experiments.items():
        if name.startswith(PREFIX) and isinstance(entry, dict) and not entry.keys() & {"stage", "members", "extends"}:
            others = [other for other in experiments if other != name]
            raise _error(sources, ("experiments", name), f"there is no such experiment. {nearest(name, others)}")


def _comparison(dataset: str, settings: DistillConfig) -> dict[str, Any]:
    """Return the experiments of a distillation's target, and the pairs of them that are compared."""
    models = settings.models(dataset)
    pairs = [[name, models["baseline"]] for name in models.values() if name != models["baseline"]]
    pairs += [[models[DEFAULT_MODEL], models[name]] for name in ("control", "two_phase", "encoder") if name in models]
    return {"experiments": list(models.values()), "compare": pairs}


def remember_presets(config: Config, sources: Sources) -> None:
    """Store the presets that ``auto`` has chosen, so that it means the same later and on other machines."""
    path = Layout(Path(config.output)).presets()
    stored = _stored_presets(config.output)
    presets = stored | sources.chosen_presets
    if presets != stored:
        write_checked_json(path, {"presets": presets})


def _stored_presets(output: Any) -> dict[str, str]:
    path = Layout(Path(str(output)).expanduser()).presets()
    return dict(read_checked_json(path)["presets"]) if path.is_file() else {}


def _error(sources: Sources, key: tuple[str, ...], problem: str) -> UserError:
    return UserError(f"{sources.origin(key)}: {'.'.join(key)}: {problem}")


def _whole_dataset(name: str, datasets: Mapping[str, Any]) -> dict[str, Any]:
    """Return the unvalidated settings of a dataset, or those of the dataset that it is a subset of."""
    dataset = datasets.get(name)
    if isinstance(dataset, dict) and dataset.get("subset_of"):
        dataset = datasets.get(str(dataset["subset_of"]))
    return dataset if isinstance(dataset, dict) else {}


def _has_videos(name: str, datasets: Mapping[str, Any]) -> bool:
    dataset = _whole_dataset(name, datasets)
    return bool(dataset.get("videos") or dataset.get("synthetic"))


def _why_no_target(name: str, datasets: Mapping[str, Any], targets: Mapping[str, Any]) -> str | None:
    """Explain why a dataset has no target ``distill_NAME``, or return None if it has one."""
    if name not in datasets:
        return f"there is no dataset `{name}`. {nearest(name, datasets)}"

    target = targets.get(PREFIX + name)
    if isinstance(target, dict) and target.keys() & {"experiments", "tables"}:
        return f"the target {PREFIX}{name} is defined under `targets`. Rename that target, or the dataset."

    dataset = _whole_dataset(name, datasets)
    format = FORMATS.get(str(dataset.get("format")))
    has_several_objects = flatten(dataset).get("synthetic.num_objects", 1) != 1
    if has_several_objects or (format is not None and not format.has_video_labels):
        return f"{name} labels boxes instead of videos. docs/detection.md explains how to distill a detector."
    return None


@dataclass
class _Template:
    """The experiments of the target for one dataset. ``changes`` replaces some of the user's settings."""

    sources: Sources
    dataset: str
    on_gpu_cluster: bool
    changes: Mapping[str, Any] = field(default_factory=dict)

    def add(self) -> None:
        """Add the experiments and the target. Values that the user has set for them take precedence."""
        settings = self.settings
        if settings.unlabeled and self.recipe.steps is None:
            raise self._error(
                "unlabeled",
                "unlabeled videos make the students' epochs longer than the baseline's. Give all of them the same "
                "length, as in `overrides: {steps: 2000}`.",
            )
        label_loss = {"name": "classification"} | self.label_loss
        self._parsed(LabelLoss, label_loss, "distillations", self.dataset, "objective")
        weight_key = ("experiments", self._name("d3d"), "objective", "distill_weight")
        if weight_key in self.sources.origins:
            raise _error(self.sources, weight_key, f"set distillations.{self.dataset}.distill_weight instead.")

        for role, values in (self._d3d_experiments() | self._student_experiments()).items():
            self._add_defaults("experiments", self._name(role), values)

        target = {"description": "Motion distillation", "distillation": self.dataset, "notes": self.preset.notes}
        self._add_defaults("targets", PREFIX + self.dataset, target)
        self.sources.values["distillations"][self.dataset] = settings.model_dump() | {"preset": self.preset_name}

    # Settings

    def _name(self, role: str) -> str:
        return experiment_name(self.dataset, role)

    def _error(self, key: str, problem: str) -> UserError:
        return _error(self.sources, ("distillations", self.dataset, *key.split(".")), problem)

    def _parsed(self, model: type[Checked], values: Any, *key: str) -> Checked:
        if not isinstance(values, Mapping):
            raise _error(self.sources, key, f"expected a mapping of keys to values, not {values!r}.")
        return parsed(model, values, f"{self.sources.origin(key)}: {'.'.join(key)}")

    def _lookup(self, section: str, name: str, key: str) -> Any:
        """Return the unvalidated entry that the setting ``key`` names."""
        entries = self.sources.values.get(section) or {}
        if name not in entries:
            raise self._error(key, f"there is no `{name}` in {section}. {nearest(name, entries)}")
        return entries[name]

    @cached_property
    def settings(self) -> DistillConfig:
        values = self.sources.values["distillations"].get(self.dataset) or {}
        settings = self._parsed(DistillConfig, values, "distillations", self.dataset)
        settings = settings.model_copy(update=self.changes)
        source = SOURCES.get(settings.init_from or "")
        if settings.model is None and source is not None and not source.two_dimensional:
            # Published video weights fit only their own network.
            return settings.model_copy(update={"model": ModelConfig(name=source.model, options=source.options or {})})

        model = settings.model
        if model is not None:
            if model.name not in NETWORKS:
                raise self._error("model.name", f"there is no network `{model.name}`. {nearest(model.name, NETWORKS)}")
            entry = NETWORKS[model.name]
            key = ("distillations", self.dataset, "model", "options")
            self._parsed(entry.options_model, entry.options | model.options, *key)
        return settings

    @cached_property
    def preset_name(self) -> str:
        settings = self.settings
        values = self.sources.values
        if settings.preset != AUTO:
            return settings.preset
        if settings.model is not None:
            return SMALL if settings.model.parsed_options.takes_pairs else GPU

        stored = _stored_presets(values.get("output", Config.model_fields["output"].default))
        if self.dataset in stored:
            return stored[self.dataset]
        device = flatten({"hardware": values.get("hardware")}).get("hardware.device", AUTO)
        has_gpu = device == "cuda" or (device == AUTO and (self.on_gpu_cluster or usable_gpus()))
        return self.sources.chosen_presets.setdefault(self.dataset, GPU if has_gpu else SMALL)

    @cached_property
    def preset(self) -> DistillPreset:
        values = self._lookup("distill_presets", self.preset_name, "preset")
        return self._parsed(DistillPreset, values, "distill_presets", self.preset_name)

    @property
    def model(self) -> ModelConfig:
        return self.settings.model or self.preset.model

    @property
    def motion(self) -> str:
        return self.settings.motion or self.preset.motion

    @cached_property
    def protocols(self) -> list[str]:
        """The evaluation protocols. For the test subset, a variant of each is added to the configuration."""
        names = self.settings.protocols or self.preset.protocols
        if self.settings.subset == "validation":
            return names
        for name in names:
            variant = merged(self._lookup("protocols", name, "protocols"), {"subset": "test"})
            self.sources.values["protocols"].setdefault(f"{name}_test", variant)
        return [f"{name}_test" for name in names]

    @property
    def label_loss(self) -> dict[str, Any]:
        return self.preset.objective | self.settings.objective

    @cached_property
    def preset_recipe(self) -> Recipe:
        return self._parsed(
            Recipe, self._lookup("recipes", self.preset.recipe, "preset"), "recipes", self.preset.recipe
        )

    @cached_property
    def overrides(self) -> dict[str, Any]:
        """The user's overrides of the recipe, on top of the sampling that the model needs."""
        sampling = self.preset_recipe.sampling
        motion = self._lookup("motions", self.motion, "motion")
        frame_offset = flatten({"motion": motion}).get("motion.frame_offset", 1)

        # The student has to see the frames from which the teacher's flow is computed.
        changes: dict[str, Any]
        if self.model.parsed_options.takes_pairs:
            changes = {"spacing": "segments", "frame_offset": frame_offset}
        else:
            num_frames = sampling.num_frames * (2 if sampling.frame_offset else 1)
            changes = {"spacing": "stride", "frame_offset": None, "stride": frame_offset, "num_frames": num_frames}
        changes |= InputSize.of_model(self.model).required_changes(sampling.model_copy(update=changes))

        overrides: dict[str, Any] = merged({"sampling": changes}, self.settings.overrides)
        batch_size = overrides.get("global_batch_size")
        if isinstance(batch_size, int) and batch_size < (self.preset_recipe.micro_batch_size or 0):
            overrides.setdefault("micro_batch_size", batch_size)
        return overrides

    @cached_property
    def recipe(self) -> Recipe:
        """The baseline's recipe."""
        values = self.preset_recipe.with_overrides(self.overrides)
        key = "motion_overrides" if "overrides" in self.changes else "overrides"
        return self._parsed(Recipe, values, "distillations", self.dataset, key)

    @property
    def data_overrides(self) -> dict[str, Any]:
        """The user's overrides that describe the data, and so also apply to networks with recipes of their own."""
        given = self.settings.overrides
        overrides = {key: value for key, value in given.items() if key == "class_balanced"}
        if "sampling.flip" in flatten(given):
            overrides["sampling"] = {"flip": given["sampling"]["flip"]}
        return overrides

    @cached_property
    def frame_format(self) -> str:
        if self.settings.frame_format is not None:
            self._lookup("frame_formats", self.settings.frame_format, "frame_format")
            return self.settings.frame_format
        stored_side = self._lookup("frame_formats", self.preset.frame_format, "preset")["short_side"]
        return self.preset.frame_format if self.recipe.sampling.crop <= stored_side else self.preset.large_frame_format

    def _initial_weights(self, model: ModelConfig) -> str:
        if self.settings.init_from is not None and (model == self.model or self.settings.init_from == RANDOM):
            return self.settings.init_from
        if self.preset.pretrained and model.name in SOURCES:
            return model.name
        return IMAGENET if self.preset.pretrained and model.parsed_options.imagenet else RANDOM

    def _splits(self) -> list[int]:
        num_splits = _whole_dataset(self.dataset, self.sources.values["datasets"]).get("num_splits")
        return self.settings.splits or list(range(1, num_splits + 1 if isinstance(num_splits, int) else 2))

    # Experiments

    def _training(self, stage: str, training: PresetTraining, model: ModelConfig | None = None) -> dict[str, Any]:
        """Return the settings of an experiment that is trained on the labels."""
        model = model or self.model
        overrides = merged(training.overrides, self.overrides)
        lr = flatten(training.overrides).get("schedule.lr")
        if lr is not None:
            lr_scale = self.recipe.schedule.lr / self.preset_recipe.schedule.lr
            overrides = merged(overrides, {"schedule": {"lr": lr * lr_scale}})
        return {
            "stage": stage,
            "dataset": self.dataset,
            "frame_format": self.frame_format,
            "model": model.model_dump(),
            "init_from": self._initial_weights(model),
            "recipe": self.preset.recipe,
            "overrides": merged(overrides, _scaled_length(self.recipe, training.length)),
            "objective": {"name": "classification"} | self.label_loss,
            "splits": self._splits(),
            "seeds": self.settings.seeds,
            "train_fraction": self.settings.train_fraction,
            "protocols": self.protocols,
        }

    def _teacher(self) -> dict[str, Any]:
        model = self.model if self.model.parsed_options.takes_flow else self.preset.model
        teacher = self._training("train_teacher", self.preset.teacher, model)
        return teacher | {"description": "Flow teacher", "modality": "flow", "motion": self.motion}

    def _ensemble(self, role: str, description: str) -> dict[str, Any]:
        members = [self._name(member) for member in ENSEMBLES[role]]
        return {"description": description, "members": members, "protocols": self.protocols}

    def _d3d_experiments(self) -> dict[str, dict[str, Any]]:
        """Return the four models of D3D's Table 2, trained by the paper's method."""
        baseline = self._training("train_baseline", PresetTraining())
        baseline["description"] = "RGB baseline"

        student = self._training("distill", PresetTraining())
        student["description"] = "D3D student"
        student["teacher"] = self._name("teacher")
        student["objective"] |= {"name": "distillation", "unlabeled": self.settings.unlabeled}
        # A single value is a sweep too, so that its student keeps its name when another value is added.
        student["sweep"] = {SWEPT_KEY: self.settings.distill_weight}

        two_stream = self._ensemble("two_stream", "Baseline + flow teacher")
        return {"teacher": self._teacher(), "baseline": baseline, "d3d": student, "two_stream": two_stream}

    def _student_experiments(self) -> dict[str, dict[str, Any]]:
        """Return the default student, which adds two small motion models to the baseline, and its control."""
        settings = self.settings
        if self.preset.stem is not None and self.model.name == self.preset.model.name:
            if settings.motion_overrides:
                raise self._error("motion_overrides", f"all networks are {self.model.name}, so use `overrides`.")
            experiments = self._motion_experiments("teacher") | self._encoder_experiments()
        else:
            # Two-phase distillation has failed on a pretrained ResNet, so it is used only where it is known to work.
            changes: dict[str, Any] = dict.fromkeys(("model", "init_from", "frame_format", "motion"))
            changes["preset"] = SMALL
            changes["overrides"] = merged(self.data_overrides, settings.motion_overrides)
            changes["protocols"] = settings.protocols or self.preset.protocols
            small = replace(self, changes=changes)
            experiments = {"motion_teacher": small._teacher()} | small._motion_experiments("motion_teacher")
            for experiment in experiments.values():
                experiment["views"] = small.preset.protocols[0]
            experiments |= small._encoder_experiments()

        # The validation videos are free to choose the weights only if the models are compared on other videos.
        dataset = _whole_dataset(self.dataset, self.sources.values["datasets"])
        weights = {}
        if settings.subset == "test" and dataset.get("validation_fraction") != 0:
            weights["weights_from"] = (settings.protocols or self.preset.protocols)[0]

        experiments[DEFAULT_MODEL] = self._ensemble(DEFAULT_MODEL, "Baseline + both motion models") | weights
        if settings.controls:
            experiments["control"] = self._ensemble("control", "Student, trained without flow") | weights
        return experiments

    def _motion_experiments(self, teacher: str) -> dict[str, dict[str, Any]]:
        """Return both phases of the motion network's distillation from a teacher, and its training without one."""
        preset = self.preset
        if preset.stem is None:
            raise _error(self.sources, ("distill_presets", self.preset_name, "stem"), "the default student needs it.")

        stem = self._training("distill", preset.stem)
        stem["description"] = "Phase 1 of two-phase distillation"
        stem["teacher"] = self._name(teacher)
        stem["init_from"] = RANDOM
        stem["objective"] = {
            "name": "stem_distillation",
            "endpoints": list(self.model.parsed_options.endpoints[:2]),
            "unlabeled": self.settings.unlabeled,
        }
        stem["train_fraction"] = 1.0 if self.settings.unlabeled else self.settings.train_fraction
        stem["overrides"] |= {"val_every": 0, "validation_videos": None, "final_weights": "last"}
        stem["protocols"] = []

        two_phase = self._training("finetune", preset.two_phase)
        two_phase["description"] = "Two-phase motion network"
        two_phase["init_from"] = self._name("stem")
        if not self.settings.controls:
            return {"stem": stem, "two_phase": two_phase}

        # A step of the teacher costs about half as much as one on RGB, which leaves the other half for the flow.
        length = preset.teacher.length + preset.stem.length + preset.two_phase.length
        undistilled = self._training("train_baseline", PresetTraining(length=length))
        undistilled["description"] = "Motion network, trained without flow"
        return {"stem": stem, "two_phase": two_phase, "undistilled": undistilled}

    def _encoder_experiments(self) -> dict[str, dict[str, Any]]:
        """Return the classifier on the pretrained motion encoder, and its control on an untrained one."""
        encoder = self._training("finetune", PresetTraining())
        encoder["description"] = "Pretrained motion encoder"
        encoder["model"] = {"name": "motion_fisher"}
        encoder["init_from"] = RANDOM
        encoder["objective"]["freeze_backbone"] = True
        encoder["recipe"] = "motion_fisher"
        encoder["overrides"] = self.data_overrides
        # Its 16 pairs already cover the whole video and the whole frame.
        encoder["views"] = "one_clip"
        if not self.settings.controls:
            return {"encoder": encoder}

        # The control has to follow any change that the user makes to the training of its counterpart.
        changes = {"description": "Untrained motion encoder", "model": {"options": {"pretrained": False}}}
        return {"encoder": encoder, "untrained_encoder": {"extends": self._name("encoder")} | changes}

    def _add_defaults(self, section: str, name: str, defaults: dict[str, Any]) -> None:
        """Add an entry below the values that the user has given it, which keep their origins."""
        sources = self.sources
        given = sources.values[section].get(name, {})
        # Nobody may ever run a target that only exists because its dataset does, so it is checked like a built-in one.
        key = ("distillations", self.dataset)
        origin = sources.origins.get(key) or sources.origin(("distill_presets",))
        sources.origins.setdefault((section, name), origin)
        sources.values[section][name] = inherit(defaults, given) if isinstance(given, dict) else given


def _scaled_length(recipe: Recipe, factor: float) -> dict[str, Any]:
    """Return the overrides that stretch a recipe's schedule by a factor."""
    schedule = recipe.schedule
    if recipe.epochs is None:
        milestones = [round(factor * step) for step in schedule.milestones]
        return {"steps": round(factor * recipe.num_steps), "schedule": {"milestones": milestones}}
    return {
        "epochs": factor * recipe.epochs,
        "min_steps": round(factor * recipe.min_steps),
        "schedule": {
            "milestone_epochs": [factor * epoch for epoch in schedule.milestone_epochs],
            "warmup_epochs": factor * schedule.warmup_epochs,
        },
    }

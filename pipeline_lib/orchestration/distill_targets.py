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

from pipeline_lib.artifacts.checkpoint_files import locate_checkpoint
from pipeline_lib.artifacts.checksums import read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.base import Section, flatten
from pipeline_lib.config.data import FrameFormat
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
from pipeline_lib.config.experiments import (
    IMAGENET,
    IMPORTED,
    RANDOM,
    VIEW_KEYS,
    EvalConfig,
    inherit,
    is_checkpoint_file,
    sweep_suffix,
)
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.merge import Sources
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import LabelLoss
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe, SamplingConfig, merged
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.checks.input_size import InputSize
from pipeline_lib.orchestration.checks.pretrained import read_weights_config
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
    layout = Layout(Path(config.output))
    stored = _stored_presets(layout)
    presets = stored | sources.chosen_presets
    if presets != stored:
        write_checked_json(layout.presets(), {"presets": presets})


def _layout(values: Mapping[str, Any]) -> Layout:
    """Locate the output root of an unvalidated configuration."""
    output = values.get("output", Config.model_fields["output"].default)
    return Layout(Path(str(output)).expanduser())


def _stored_presets(layout: Layout) -> dict[str, str]:
    path = layout.presets()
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

    def _entry_name(self, section: str, entry: Section) -> str:
        """Return the name of an entry in a section of the configuration, adding it if there is none like it."""
        entries = self.sources.values[section]
        for name, values in entries.items():
            if self._parsed(type(entry), values, section, name) == entry:
                return str(name)
        name = self._name("pretrained")
        self._add_defaults(section, name, entry.model_dump(mode="json"))
        return name

    def _read_record(self, init_from: str | None) -> InferenceConfig | None:
        """Return the inference config of published weights or of a weights file, or None if there is none."""
        if init_from is None:
            return None
        name = init_from.removeprefix(IMPORTED)
        if name in SOURCES:
            return SOURCES[name].config()
        layout = _layout(self.sources.values)
        if init_from.startswith(IMPORTED):
            return read_weights_config(layout.imported(name))
        if is_checkpoint_file(init_from):
            return read_weights_config(locate_checkpoint(layout, Path(init_from).expanduser()))
        return None

    @cached_property
    def settings(self) -> DistillConfig:
        values = self.sources.values["distillations"].get(self.dataset) or {}
        settings = self._parsed(DistillConfig, values, "distillations", self.dataset)
        settings = settings.model_copy(update=self.changes)
        record = self._read_record(settings.init_from)
        if settings.model is None and record is not None and not record.two_dimensional:
            # Video weights fit only their own network.
            return settings.model_copy(update={"model": record.model})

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
        """The preset that the user has chosen, or the one that suits the model and the hardware."""
        settings = self.settings
        values = self.sources.values
        if settings.preset != AUTO:
            return settings.preset
        if settings.model is not None:
            return SMALL if settings.model.parsed_options.takes_pairs else GPU

        stored = _stored_presets(_layout(values))
        if self.dataset in stored:
            return stored[self.dataset]
        device = flatten({"hardware": values.get("hardware")}).get("hardware.device", AUTO)
        has_gpu = device == "cuda" or (device == AUTO and (self.on_gpu_cluster or usable_gpus()))
        return self.sources.chosen_presets.setdefault(self.dataset, GPU if has_gpu else SMALL)

    @cached_property
    def preset(self) -> DistillPreset:
        name = self.preset_name
        return self._parsed(DistillPreset, self._lookup("distill_presets", name, "preset"), "distill_presets", name)

    @property
    def model(self) -> ModelConfig:
        return self.settings.model or self.preset.model

    @cached_property
    def record(self) -> InferenceConfig | None:
        """The record of the baseline's initial weights, if any. Its input and protocol replace those of the preset."""
        if self.model.parsed_options.takes_pairs:
            return None
        init_from = self._initial_weights(self.model)
        record = self._read_record(init_from)

        if record is None and is_checkpoint_file(init_from):
            # As in the importer, a third-party file is taken to follow the published weights of its network.
            record = next((source.config() for source in SOURCES.values() if source.model == self.model.name), None)
        if record is None or record.two_dimensional or record.sampling is None:
            return None
        return record

    @property
    def teacher_model(self) -> ModelConfig:
        return self.model if self.model.parsed_options.takes_flow else self.preset.model

    @cached_property
    def teacher_weights(self) -> str:
        """The teacher's initial weights: the publisher's flow checkpoint if there is one, as in the papers."""
        init_from = self._initial_weights(self.teacher_model)
        source = SOURCES.get(init_from.removeprefix(IMPORTED))
        return source.flow_weights if source is not None and source.flow_weights else init_from

    @cached_property
    def motion(self) -> str:
        """The teacher's flow: the user's choice, the flow that its initial weights were trained on, or the preset's."""
        if self.settings.motion is not None:
            return self.settings.motion
        record = self._read_record(self.teacher_weights)
        if record is not None and record.modality == "flow" and record.motion is not None:
            return self._entry_name("motions", record.motion)
        return self.preset.motion

    @cached_property
    def validation_protocols(self) -> list[str]:
        """The user's evaluation protocols, the views of the initial weights, or the preset's protocols."""
        if self.settings.protocols:
            return self.settings.protocols
        if self.record is None or self.record.protocol is None:
            return self.preset.protocols
        # The size of a clip follows the training, and the subset is chosen separately.
        views = self.record.protocol.model_dump(include=VIEW_KEYS - {"num_frames", "crop"})
        return [self._entry_name("protocols", EvalConfig(**views))]

    @cached_property
    def protocols(self) -> list[str]:
        """The evaluation protocols. For the test subset, a variant of each is added to the configuration."""
        names = self.validation_protocols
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
        """The user's overrides of the recipe, on top of the sampling that the model and its weights need."""
        sampling = self.preset_recipe.sampling
        motion = self._lookup("motions", self.motion, "motion")
        frame_offset = flatten({"motion": motion}).get("motion.frame_offset", 1)

        # The student has to see the frames from which the teacher's flow is computed.
        changes: dict[str, Any] = {}
        if self.model.parsed_options.takes_pairs:
            changes = {"spacing": "segments", "frame_offset": frame_offset}
        elif sampling.frame_offset or sampling.spacing == "stride":
            num_frames = sampling.num_frames * (2 if sampling.frame_offset else 1)
            changes = {"spacing": "stride", "frame_offset": None, "stride": frame_offset, "num_frames": num_frames}
        if self.record is not None and self.record.sampling is not None:
            changes |= _pretrained_clips(sampling, self.record.sampling, flatten(self.settings.overrides))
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
        name = self.preset.frame_format if self.recipe.sampling.crop <= stored_side else self.preset.large_frame_format
        record = self.record
        if record is None or record.sampling is None or record.frame_format is None:
            return name

        values = self._lookup("frame_formats", name, "preset")
        default = self._parsed(FrameFormat, values, "frame_formats", name)
        expected = {
            "fps": record.sampling.fps or record.frame_format.fps or default.fps,
            "normalize_contrast": record.frame_format.normalize_contrast,
        }
        changes = {key: value for key, value in expected.items() if value != getattr(default, key)}
        if changes:
            # A name of its own keeps these frames apart from those of other initial weights.
            name += "".join(sweep_suffix(key, value) for key, value in changes.items())
            self._add_defaults("frame_formats", name, values | changes)
        return name

    def _initial_weights(self, model: ModelConfig) -> str:
        if self.settings.init_from is not None and (model == self.model or self.settings.init_from == RANDOM):
            return self.settings.init_from
        if model == self.preset.model or self.preset.init_from == RANDOM:
            return self.preset.init_from
        if model.name in SOURCES:
            return model.name
        return IMAGENET if model.parsed_options.imagenet else RANDOM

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

    def _small(self) -> "_Template":
        """Return the template of the preset ``small`` for the same data."""
        settings: dict[str, Any] = dict.fromkeys(("model", "init_from", "frame_format", "motion"))
        settings["preset"] = SMALL
        settings["overrides"] = merged(self.data_overrides, self.settings.motion_overrides)
        settings["protocols"] = self.validation_protocols
        return replace(self, changes=settings)

    def _teacher(self) -> dict[str, Any]:
        teacher = self._training("train_teacher", self.preset.teacher, self.teacher_model)
        teacher["init_from"] = self.teacher_weights
        if self.teacher_model != self.model:
            # It names a layer of the student's network.
            teacher["overrides"].pop("freeze_until", None)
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
            small = self._small()
            experiments = {"motion_teacher": small._teacher()} | small._motion_experiments("motion_teacher")
            for experiment in experiments.values():
                experiment["views"] = small.preset.protocols[0]
            experiments |= small._encoder_experiments()

        # The validation videos are free to choose the weights only if the models are compared on other videos.
        dataset = _whole_dataset(self.dataset, self.sources.values["datasets"])
        weights = {}
        if settings.subset == "test" and dataset.get("validation_fraction") != 0:
            weights["weights_from"] = self.validation_protocols[0]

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


def _pretrained_clips(preset: SamplingConfig, record: SamplingConfig, overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return the changes that give a preset's clips the length and size that pretrained weights expect.

    The preset keeps its augmentations, such as the range of its scale jitter.

    Args:
        preset: The sampling of the preset's recipe.
        record: The sampling of the weights.
        overrides: The user's overrides by dotted key. With another crop, the frames are scaled in proportion.
    """
    changes: dict[str, Any] = record.model_dump(include={"num_frames", "stride", "spacing", "crop"})
    crop = overrides.get("sampling.crop")
    zoom = crop / record.crop if isinstance(crop, int) else 1.0
    short_side = zoom * min(record.resize or record.short_side or (record.crop,))

    for key, sides in (("resize", preset.resize), ("short_side", preset.short_side)):
        if sides is not None:
            changes[key] = [round(short_side * side / min(sides)) for side in sides]
    return changes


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

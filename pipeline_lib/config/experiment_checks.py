"""Validation of an experiment against the rest of the configuration."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pydantic import ValidationError

from pipeline_lib.config.errors import Checked, nearest, problems_of
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, RANDOM, Experiment
from pipeline_lib.config.merge import Key
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.objective_base import ModelConfig, ModelEntry, NetworkOptions, PluginOptions, Start
from pipeline_lib.config.objective_base import incompatibilities as weight_incompatibilities
from pipeline_lib.config.registry import FORMATS, PLUGINS, eval_modalities, streams
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe, motion_problems
from pipeline_lib.utils.errors import UserError

Problem = tuple[Key, str]
"""A configuration key and its error message."""
Networks = Mapping[str, ModelEntry]


def unknown_name(key: Key, kind: str, name: str, valid: Iterable[str]) -> Iterator[Problem]:
    """Yield an error with the closest match if ``name`` is not a valid ``kind`` (e.g. "dataset" or "protocol")."""
    names = list(valid)
    if name not in names:
        yield key, f"there is no {kind} `{name}`. {nearest(name, names)}"


def validated(model: type[Checked], values: Any) -> tuple[Checked | None, list[Problem]]:
    """Validate plain data strictly against ``model``. Return ``(instance, [])`` or ``(None, errors)``."""
    try:
        return model.model_validate_json(json.dumps(values), strict=True), []
    except ValidationError as error:
        return None, problems_of(error, model, values)


class _ExperimentChecks:
    """Checks of one experiment. Each yields errors with keys relative to the experiment."""

    def __init__(self, experiment: Experiment, configuration: Config, networks: Networks | None) -> None:
        self.experiment, self.objective = experiment, experiment.objective
        self.configuration, self.networks = configuration, networks
        self.trained = {
            name: entry for name, entry in configuration.experiments.items() if isinstance(entry, Experiment)
        }
        self.recipe, self.recipe_problems = self._recipe()
        has_events = getattr(configuration.datasets.get(experiment.dataset), "window", None)
        self._is_for_fusion = has_events or getattr(self.objective, "multi_label", False)

    def _recipe(self) -> tuple[Recipe | None, list[Problem]]:
        base = self.configuration.recipes.get(self.experiment.recipe)
        if base is None or not self.experiment.overrides:
            return base, []
        return validated(Recipe, base.with_overrides(self.experiment.overrides))

    def _options(self, model: ModelConfig) -> tuple[NetworkOptions | None, list[Problem]]:
        entry = None if self.networks is None else self.networks.get(model.name)
        return (None, []) if entry is None else validated(entry.options_model, entry.options | model.options)

    def check_references_exist(self) -> Iterator[Problem]:
        experiment, configuration = self.experiment, self.configuration
        yield from unknown_name(("dataset",), "dataset", experiment.dataset, configuration.datasets)
        yield from unknown_name(("frame_format",), "frame format", experiment.frame_format, configuration.frame_formats)
        yield from unknown_name(("recipe",), "recipe", experiment.recipe, configuration.recipes)
        for protocol in experiment.protocols:
            yield from unknown_name(("protocols",), "protocol", protocol, configuration.protocols)
        if experiment.retrieval is not None:
            yield from unknown_name(("retrieval",), "protocol", experiment.retrieval, configuration.protocols)
        if experiment.motion is not None:
            yield from unknown_name(("motion",), "motion", experiment.motion, configuration.motions)
        for field, source in (("teacher", experiment.teacher), ("flow_init_from", experiment.flow_init_from)):
            if source is not None:
                yield from unknown_name((field,), "experiment", source, self.trained)
        for key, model in experiment.networks.items():
            if self.networks is not None:
                yield from unknown_name((*key, "name"), "network", model.name, self.networks)

    def check_retrieval_subset(self) -> Iterator[Problem]:
        name = self.experiment.retrieval
        protocol = self.configuration.protocols.get(name or "")
        if protocol is not None and protocol.subset != "validation":
            yield (
                ("retrieval",),
                f"`{name}` evaluates the subset `{protocol.subset}`, but retrieval always queries the training videos "
                "with the validation videos. Use a protocol without `subset`.",
            )

    def check_splits_and_seeds(self) -> Iterator[Problem]:
        experiment = self.experiment
        for field in ("splits", "seeds", "protocols"):
            values = getattr(experiment, field)
            may_be_empty = field == "protocols" and (self.objective.task is None or self._is_for_fusion)
            if len(set(values)) != len(values) or not (values or may_be_empty):
                yield (field,), f"{values!r}: give at least one, and each only once."
        if any(seed < 0 for seed in experiment.seeds):
            yield ("seeds",), "seeds must not be negative."
        if experiment.dataset in self.configuration.datasets:
            num_splits = self.configuration.datasets[experiment.dataset].num_splits
            for split in experiment.splits:
                if not 1 <= split <= num_splits:
                    yield (
                        ("splits",),
                        f"there is no split {split}: {experiment.dataset} has {num_splits}, counted from 1.",
                    )

    def check_recipe_overrides(self) -> Iterator[Problem]:
        for key, text in self.recipe_problems:
            yield ("overrides", *key), text

    def check_recipe_for_objective(self) -> Iterator[Problem]:
        if self.recipe is not None:
            for name, text in self.objective.recipe_problems(self.recipe):
                yield ("overrides", name), f"{text}."

    def check_motion_augmentation(self) -> Iterator[Problem]:
        teacher = self.trained.get(self.experiment.teacher or "")
        if self.recipe is not None:
            uses_motion = self.objective.reads_motion or (teacher is not None and "flow" in streams(teacher.modality))
            for name, text in motion_problems(self.recipe, self.experiment.modality, uses_motion):
                yield ("overrides", name), f"{text}."

    def check_lr_milestones(self) -> Iterator[Problem]:
        if self.recipe is None or self.recipe.steps is None:
            return
        # Not a validator of Recipe: jobs also load shrunken recipes, whose milestones may reach the last step.
        for name in ("milestones", "restarts"):
            unreached = [step for step in getattr(self.recipe.schedule, name) if step >= self.recipe.steps]
            if unreached:
                yield (
                    ("overrides",),
                    f"schedule.{name}: {unreached} are never reached, because training ends after {self.recipe.steps} "
                    "steps; change them too, or use `debug_scale` to scale the whole recipe.",
                )

    def check_model_options(self) -> Iterator[Problem]:
        for key, model in self.experiment.networks.items():
            for subkey, text in self._options(model)[1]:
                yield (*key, "options", *subkey), f"{model.name}: {text}"

    def check_plugin_objective(self) -> Iterator[Problem]:
        if plugin := PLUGINS["objective"].get(self.objective.name):
            for key, text in validated(plugin.options, self.objective.model_extra)[1]:
                yield ("objective", *key), text

    def check_plugin_models(self) -> Iterator[Problem]:
        for key, model in self.experiment.networks.items():
            options, _ = self._options(model)
            if not isinstance(options, PluginOptions) or self.recipe is None:
                continue
            dropout = self.recipe.dropout if options.dropout is None and key == ("model",) else options.dropout
            if dropout and not options.takes_dropout:
                yield key, f"{model.name} has no `dropout` argument to take {dropout}. Add one, or set dropout to 0."
            if options.head_name is None and (self.objective.is_frozen or not self.objective.has_classifier):
                yield key, f"the objective `{self.objective.name}` needs {model.name} to be registered with `head`."
            from pipeline_lib.models.plugin import check_builds

            try:
                check_builds(model.name, model.options)
            except UserError as error:
                yield key, str(error)

    def check_layer_names(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        layers: list[tuple[Key, str, ModelConfig]] = [
            (("features",), name, experiment.model) for name in experiment.features
        ]
        if (endpoint := getattr(self.objective, "endpoint", None)) is not None:
            layers.append((("objective", "endpoint"), endpoint, experiment.model))
        matched = getattr(self.objective, "endpoints", ())
        layers += [(("objective", "endpoints"), name, experiment.model) for name in matched]
        if teacher is not None and (teacher_layer := getattr(self.objective, "teacher_layer_name", None)) is not None:
            field = "endpoint" if teacher_layer == endpoint else "teacher_endpoint"
            layers.append((("objective", field), teacher_layer, teacher.model))
        problems: dict[Problem, None] = {}
        for key, name, model in layers:
            options, _ = self._options(model)
            if options is not None:
                errors = unknown_name(key, f"endpoint of {model.name}", name, (*options.endpoints, "logits"))
                problems |= dict.fromkeys(errors)
        yield from problems

    def check_feature_normalization(self) -> Iterator[Problem]:
        options, _ = self._options(self.experiment.model)
        if getattr(self.objective, "normalize_features", False) and options is not None and not options.has_linear_head:
            yield (
                ("objective", "normalize_features"),
                f"the classifier of {self.experiment.model.name} is not one linear layer on pooled features; set "
                "false.",
            )

    def check_training_clip_size(self) -> Iterator[Problem]:
        for key, model in self.experiment.networks.items():
            options, _ = self._options(model)
            if options is None or self.recipe is None:
                continue
            sampling = self.recipe.sampling
            length = self.objective.clip_lengths.get(key[-1], sampling.num_frames)
            if options.clip_frames not in (None, length):
                yield (
                    (*key, "options", "num_frames"),
                    f"{model.name} takes clips of {options.clip_frames} frames; these have {length}. Set it to that.",
                )
            if options.clip_side not in (None, sampling.crop):
                yield (
                    (*key, "options", "side"),
                    f"{model.name} needs a crop size of {options.clip_side} pixels, but the recipe's `sampling.crop` "
                    f"is {sampling.crop}.",
                )

    def check_eval_clip_size(self) -> Iterator[Problem]:
        options, _ = self._options(self.experiment.model)
        if options is None or options.clip_frames is None:
            return
        for field, names in (("protocols", self.experiment.protocols), ("retrieval", [self.experiment.retrieval])):
            for name in names:
                protocol = self.configuration.protocols.get(name or "")
                if protocol is not None and (
                    protocol.num_clips == "all_frames" or protocol.num_frames not in (None, options.clip_frames)
                ):
                    yield (
                        (field,),
                        f"`{name}` does not use clips of {options.clip_frames} frames, the only length that "
                        f"{self.experiment.model.name} supports.",
                    )
                crops = (None, options.clip_side)
                if protocol is not None and options.clip_side is not None and protocol.crop not in crops:
                    yield (
                        (field,),
                        f"`{name}` has a crop size of {protocol.crop} pixels, but {self.experiment.model.name} "
                        f"supports only {options.clip_side}.",
                    )

    def check_objective_requirements(self) -> Iterator[Problem]:
        experiment, objective = self.experiment, self.objective
        if experiment.flow_init_from is not None and len(streams(experiment.modality)) == 1:
            yield ("flow_init_from",), "only `modality: rgb+flow` has a flow stream; remove this key."
        if objective.is_frozen and len(streams(experiment.modality)) > 1:
            yield ("modality",), "a frozen backbone supports one classifier, but `rgb+flow` models have two."
        if experiment.modality not in objective.modalities:
            supported = " or ".join(objective.modalities)
            yield ("modality",), f"the objective `{objective.name}` needs the modality {supported}."
        if self._is_for_fusion and experiment.protocols:
            yield ("protocols",), "multi-label models and models of events are evaluated by a fusion; write []."
        if objective.task is None and experiment.protocols:
            yield ("protocols",), f"the objective `{objective.name}` trains no classifier to evaluate; write []."
        if objective.needs_teacher and experiment.teacher is None:
            yield ("teacher",), f"the objective `{objective.name}` needs a teacher: the name of an experiment."
        teacher = self.trained.get(experiment.teacher or "")
        if teacher is not None and objective.distills_logits and teacher.objective.task != "classification":
            yield (
                ("teacher",),
                f"`{experiment.teacher}` was not trained on video classes, so its logits cannot be distilled. Set "
                "`objective.endpoint` to features, or choose another teacher.",
            )
        if experiment.teacher is not None and not objective.needs_teacher:
            yield ("teacher",), f"the objective `{objective.name}` uses no teacher; remove it."
        if experiment.motion is None and "flow" in streams(experiment.modality):
            yield (
                ("motion",),
                f"an experiment with `modality: {experiment.modality}` must set `motion`.",
            )
        elif experiment.motion is None and objective.reads_motion:
            yield ("motion",), f"the objective `{objective.name}` needs `motion` to be set."

    def check_detection_setup(self) -> Iterator[Problem]:
        dataset, options = (
            self.configuration.datasets.get(self.experiment.dataset),
            self._options(self.experiment.model)[0],
        )
        if not self.objective.needs_keyframes or dataset is None:
            return
        if getattr(self.configuration.frame_formats.get(self.experiment.frame_format), "motion_crop", None):
            yield ("frame_format",), "boxes refer to whole frames; use a frame format without `motion_crop`."
        if not dataset.has_boxes:
            yield (
                ("dataset",),
                f"{self.experiment.dataset} has no boxes, which the objective `{self.objective.name}` needs. Formats "
                f"with boxes: {', '.join((name for name, format in FORMATS.items() if format.has_boxes))}.",
            )
        for name in self.experiment.protocols if self.objective.proposes_boxes else ():
            protocol = self.configuration.protocols.get(name)
            if protocol is not None and protocol.proposals is not None:
                yield (
                    ("protocols",),
                    f"`{name}` evaluates the boxes of `{protocol.proposals}`, but the objective "
                    f"`{self.objective.name}` predicts its own. Use a protocol without `proposals`, such as "
                    "`keyframes`.",
                )
        for name in self.experiment.protocols:
            protocol = self.configuration.protocols.get(name)
            if protocol is not None and (protocol.reverse or protocol.num_crops > 1):
                changed = "reverse" if protocol.reverse else "num_crops"
                yield (
                    ("protocols",),
                    f"`{name}` sets `{changed}`, but detectors are evaluated on whole frames in order.",
                )
        if options is not None and options.clip_side is not None:
            yield (
                ("model",),
                f"{self.experiment.model.name} takes clips of {options.clip_side}×{options.clip_side} pixels only; a "
                "detector is evaluated on whole frames.",
            )
        proposals = self.objective.learned_boxes.proposals
        if proposals is not None:
            key = ("objective", "training_boxes", "proposals")
            yield from unknown_name(key, "proposals", proposals, self.configuration.proposals)

    def check_frozen_batch_norm(self) -> Iterator[Problem]:
        experiment = self.experiment
        if self.recipe is None or not self.recipe.frozen_batch_norm:
            return
        starts = {
            "init_from": self.configuration.init_from if experiment.init_from == IMAGENET else experiment.init_from
        }
        if len(streams(experiment.modality)) > 1:
            starts["flow_init_from"] = experiment.flow_init_from or RANDOM
        for key, init_from in starts.items():
            if init_from == RANDOM:
                yield (
                    (key,),
                    f"the recipe {experiment.recipe} freezes the BatchNorm statistics (`frozen_batch_norm`), which "
                    "needs pretrained weights. Name an "
                    f"experiment{' that sees flow' if key == 'flow_init_from' else ' or public weights'}.",
                )

    def check_zero_step_recipe(self) -> Iterator[Problem]:
        if self.recipe is None or self.recipe.steps != 0:
            return
        if self.objective.name != "classification":
            yield ("overrides", "steps"), f"with 0 the objective `{self.objective.name}` trains nothing."
        experiment = self.experiment
        starts = {"init_from": experiment.init_from, "flow_init_from": experiment.flow_init_from or RANDOM}
        for key, init_from in list(starts.items())[: len(streams(experiment.modality))]:
            if init_from in (RANDOM, IMAGENET):
                hint = " or pretrained weights (`flowdistill weights list`)"
                yield (
                    (key,),
                    f"the recipe trains nothing (`steps: 0`), and `{init_from}` has no video classifier. Name an "
                    f"experiment{' that sees flow' if key == 'flow_init_from' else hint}.",
                )

    def check_teacher_clip_size(self) -> Iterator[Problem]:
        teacher = self.trained.get(self.experiment.teacher or "")
        options = None if teacher is None else self._options(teacher.model)[0]
        if options is None or self.recipe is None:
            return
        sampling = self.recipe.sampling
        if options.clip_frames not in (None, sampling.num_frames) or options.clip_side not in (None, sampling.crop):
            yield (
                ("teacher",),
                f"{self.experiment.teacher} gets the student's clips ({sampling.num_frames} frames, crop size "
                f"{sampling.crop}), but its model needs another input size.",
            )

    def check_teacher_copy(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        if teacher is None or not self.objective.copies_teacher:
            return
        copy = f"with `{self.objective.name}` the model starts as a copy of its teacher"
        if experiment.init_from != RANDOM:
            yield ("init_from",), f"{copy}; remove this key."
        if teacher.modality != "flow" or teacher.dataset != experiment.dataset:
            yield ("teacher",), f"{copy}, which needs `modality: flow` and the same dataset."
        if self._options(experiment.model)[0] != self._options(teacher.model)[0]:
            yield ("model",), f"{copy}; give it the model and options of {experiment.teacher}."

    def check_frame_pairs(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        options, _ = self._options(experiment.model)
        if options is None or self.recipe is None or experiment.modality == "flow":
            return
        sampling, key = self.recipe.sampling, ("overrides", "sampling")
        if options.takes_pairs != bool(sampling.frame_offset):
            takes = "frame pairs; set" if options.takes_pairs else "no frame pairs; remove"
            yield key, f"{experiment.model.name} takes {takes} `frame_offset`."
        if options.takes_pairs and (
            experiment.modality != "rgb" or self.objective.task not in (None, "classification")
        ):
            yield ("model",), f"{experiment.model.name} supports only classification of `rgb` or `flow`."
        motion = self.configuration.motions.get(teacher.motion or "") if teacher else None
        if motion is not None and (options.takes_pairs or self.objective.copies_teacher):
            stride = sampling.stride if sampling.spacing == "stride" and sampling.fps is None else None
            if (sampling.frame_offset or stride) != motion.frame_offset:
                name = "frame_offset" if options.takes_pairs else "spacing: stride, fps: null and stride"
                yield key, f"the student must see the frames of its teacher's flow; set {name}: {motion.frame_offset}."

    def check_unlabeled_list(self) -> Iterator[Problem]:
        dataset = self.configuration.datasets.get(self.experiment.dataset)
        if dataset is None or not dataset.format.startswith("something") or not dataset.annotations.get("train"):
            return
        for name in self.experiment.protocols:
            subset = getattr(self.configuration.protocols.get(name), "subset", None)
            if subset == "unlabeled" and not dataset.annotations.get(subset):
                key = f"datasets.{self.experiment.dataset}.annotations.unlabeled"
                yield ("protocols",), f"`{name}` predicts the test list. Set {key} to it, or remove the protocol."

    def check_square_frames(self) -> Iterator[Problem]:
        name = self.experiment.frame_format
        if not getattr(self.configuration.frame_formats.get(name), "square", False):
            return
        motion = self.configuration.motions.get(self.experiment.motion or "")
        if self.recipe is not None and (self.recipe.sampling.resize is None or self.recipe.sampling.area is not None):
            needed_by = "the recipe's `sampling`"
        elif motion is not None and METHODS[motion.method].reads_files:
            needed_by = f"`{motion.method}` flow"
        else:
            return
        yield (
            ("frame_format",),
            f"`{name}` does not keep the aspect ratio, which {needed_by} needs. Use a frame format without `square`.",
        )

    def check_teacher_fps(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        if teacher is None or "flow" not in streams(teacher.modality):
            return
        formats = self.configuration.frame_formats
        frame_rates = [formats[name].fps for name in (experiment.frame_format, teacher.frame_format) if name in formats]
        if len(set(frame_rates)) > 1:
            student_fps, teacher_fps = (
                f"{fps:g} frames a second" if fps else "the videos' own rate" for fps in frame_rates
            )
            yield (
                ("frame_format",),
                f"`{experiment.frame_format}` has {student_fps}, but {experiment.teacher} was trained on flow at "
                f"{teacher_fps} (`{teacher.frame_format}`), so the flow magnitudes differ.",
            )

    def check_motion_is_flow(self) -> Iterator[Problem]:
        experiment, motion = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if motion is not None and not METHODS[motion.method].is_flow:
            if "flow" in streams(experiment.modality) and experiment.modality in self.objective.modalities:
                yield (
                    ("motion",),
                    f"`{experiment.motion}` ({motion.method}) is not optical flow, which `modality: "
                    f"{experiment.modality}` needs.",
                )
            elif self.objective.needs_flow:
                yield (
                    ("motion",),
                    f"`{experiment.motion}` ({motion.method}) is not optical flow, which `{self.objective.name}` "
                    "needs.",
                )

    def check_flow_target(self) -> Iterator[Problem]:
        motion = self.configuration.motions.get(self.experiment.motion or "")
        if self.objective.name == "flow_regression" and motion and (motion.subtract_median or motion.compress):
            yield ("motion",), "flow regression needs flow in pixels, without `subtract_median` and `compress`."

    def check_eval_motion(self) -> Iterator[Problem]:
        experiment, motion = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if motion is None or not motion.training_videos_only or not METHODS[motion.method].is_flow:
            return
        is_evaluated = bool(
            experiment.protocols or experiment.retrieval or (self.recipe is not None and self.recipe.val_every)
        )
        if is_evaluated and "flow" in eval_modalities(self.objective.task or "classification", experiment.modality):
            yield (
                ("motion",),
                f"`{experiment.motion}` is computed for training videos only, but this experiment needs it for "
                f"evaluation. Remove motions.{experiment.motion}.training_videos_only.",
            )

    def check_dataset_fps_and_flow(self) -> Iterator[Problem]:
        experiment, configuration = self.experiment, self.configuration
        dataset = configuration.datasets.get(experiment.dataset)
        stored_fps = getattr(configuration.frame_formats.get(experiment.frame_format), "fps", None)
        if dataset is None:
            return
        format = FORMATS[dataset.format]
        native_fps = dataset.fps or format.fps
        if format.folders_of_frames and stored_fps is not None and native_fps is None:
            yield (
                ("frame_format",),
                f"`{experiment.frame_format}` resamples to {stored_fps:g} fps; set datasets.{experiment.dataset}.fps "
                "to the frame rate of its images, or choose a frame format without `fps`.",
            )
        sampling = None if self.recipe is None else self.recipe.sampling
        if format.folders_of_frames and native_fps is None and sampling is not None and sampling.spacing == "stride":
            sampling_fps = sampling.fps
            if stored_fps is None and sampling_fps is not None:
                yield (
                    ("dataset",),
                    f"the recipe defines its stride at {sampling_fps:g} fps; set datasets.{experiment.dataset}.fps to "
                    "the frame rate of its images.",
                )
        teacher = self.trained.get(experiment.teacher or "")
        motion = configuration.motions.get(experiment.motion or (teacher.motion if teacher else None) or "")
        if motion is None or not METHODS[motion.method].reads_files:
            return
        if not format.folders_of_frames:
            yield (
                ("motion",),
                f"`{motion.method}` flow needs a dataset of frame folders (format `rawframes`), but "
                f"{experiment.dataset} has the format `{dataset.format}`.",
            )
        elif stored_fps not in (None, native_fps):
            yield (
                ("frame_format",),
                f"`{experiment.frame_format}` resamples to {stored_fps:g} fps, but the images of {native_fps or 0:g} "
                f"must match their `{motion.method}` flow. Choose a frame format without `fps`.",
            )

    def check_teacher_motion(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        uses_flow = teacher is not None and "flow" in streams(teacher.modality)
        if teacher is not None and uses_flow and experiment.motion not in (None, teacher.motion):
            yield (
                ("motion",),
                f"`{experiment.motion}` is not the input of the teacher {experiment.teacher}, which uses "
                f"`{teacher.motion}`.",
            )

    def check_init_exists(self) -> Iterator[Problem]:
        init_from, options = self.experiment.init_from, self._options(self.experiment.model)[0]
        if init_from == IMAGENET and options is not None and options.imagenet is None:
            yield ("init_from",), f"`{IMAGENET}`: there are no weights of that kind for {self.experiment.model.name}."
        elif "/" not in init_from:
            yield from unknown_name(("init_from",), "experiment", init_from, [RANDOM, IMAGENET, *self.trained])
        elif not init_from.startswith(IMPORTED):
            yield (
                ("init_from",),
                f"`{init_from}` is neither an experiment nor `{IMPORTED}NAME` (weights made by `weights import`).",
            )

    def check_init_compatible(self) -> Iterator[Problem]:
        experiment = self.experiment
        for key, name, modality in zip(
            ("init_from", "flow_init_from"),
            (experiment.init_from, experiment.flow_init_from),
            streams(experiment.modality),
            strict=False,
        ):
            source = self.trained.get(name or "")
            options, source_options = (
                None if entry is None else self._options(entry.model)[0] for entry in (experiment, source)
            )
            if source is None or options is None or source_options is None:
                continue
            mismatches = weight_incompatibilities(
                Start(experiment.model.name, options, modality),
                Start(source.model.name, source_options, source.modality),
            )
            if mismatches:
                yield (
                    (key,),
                    f"the weights of `{name}` do not fit: {'; '.join(mismatches)}. Only the number of classes may "
                    "differ.",
                )

    OWN = (
        check_references_exist,
        check_retrieval_subset,
        check_frozen_batch_norm,
        check_splits_and_seeds,
        check_recipe_overrides,
        check_model_options,
        check_plugin_objective,
        check_plugin_models,
        check_layer_names,
        check_objective_requirements,
        check_teacher_motion,
        check_init_exists,
    )
    """Checks of the experiment's own settings."""
    FITS = (
        check_lr_milestones,
        check_recipe_for_objective,
        check_motion_augmentation,
        check_feature_normalization,
        check_training_clip_size,
        check_eval_clip_size,
        check_detection_setup,
        check_zero_step_recipe,
        check_teacher_clip_size,
        check_teacher_copy,
        check_frame_pairs,
        check_unlabeled_list,
        check_square_frames,
        check_teacher_fps,
        check_motion_is_flow,
        check_flow_target,
        check_eval_motion,
        check_dataset_fps_and_flow,
        check_init_compatible,
    )
    """Checks of compatibility with its recipe, its protocols and other experiments."""


def experiment_problems(experiment: Experiment, configuration: Config, networks: Networks | None) -> Iterator[Problem]:
    """Yield errors in the experiment's own settings, with keys relative to the experiment."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.OWN for problem in check(checks))


def experiment_incompatibilities(
    experiment: Experiment, configuration: Config, networks: Networks | None
) -> Iterator[Problem]:
    """Yield incompatibilities between an experiment and its dependencies, with keys relative to the experiment."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.FITS for problem in check(checks))

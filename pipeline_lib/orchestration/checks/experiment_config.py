"""Validation of an experiment against the rest of the configuration."""

import json
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from pipeline_lib.config.errors import Checked, problems_of
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, RANDOM, Experiment, checkpoint_file, is_checkpoint_file
from pipeline_lib.config.model_options import PluginOptions
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import MIN_SIDE, ModelConfig, incompatibilities
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.registry import FORMATS, PLUGINS, TASKS, eval_modalities, streams
from pipeline_lib.config.root import Config
from pipeline_lib.config.training import Recipe
from pipeline_lib.orchestration.checks.input_size import InputSize
from pipeline_lib.orchestration.checks.teacher_clips import teacher_clip_problems
from pipeline_lib.utils.errors import UserError, nearest

Problems = Iterator[tuple[str, str]]
"""Dotted configuration keys, each with an error message."""


def unknown_name(key: str, kind: str, name: str | None, valid: Collection[str]) -> Problems:
    """Yield an error with the closest match if a name is unknown.

    Args:
        key: The dotted key that holds the name.
        kind: What it should name, such as "dataset".
        name: The configured value. None is always valid.
        valid: The known names.
    """
    if name is not None and name not in valid:
        yield key, f"there is no {kind} `{name}`. {nearest(name, valid)}"


def empty_or_repeated(key: str, values: Collection[object]) -> Problems:
    """Yield an error unless ``values`` has at least one item, and none twice."""
    if not values or len(set(values)) != len(values):
        yield key, f"{values!r}: give at least one, and each only once."


def invalid_values(key: str, model: type[Checked], values: Any) -> Problems:
    """Yield the errors of validating plain data strictly.

    Args:
        key: The dotted key that holds the data.
        model: The pydantic model to validate against.
        values: JSON-serializable data.
    """
    try:
        model.model_validate_json(json.dumps(values), strict=True)
    except ValidationError as error:
        for subkey, text in problems_of(error, model, values):
            yield ".".join((key, *subkey)), text


def _at(key: str, problem: str | None) -> Problems:
    if problem is not None:
        yield key, problem


def trained_experiments(config: Config) -> dict[str, Experiment]:
    """Return the experiments that are not ensembles."""
    return {name: entry for name, entry in config.experiments.items() if isinstance(entry, Experiment)}


def _model_problems(key: str, model: ModelConfig) -> Problems:
    yield from unknown_name(f"{key}.name", "network", model.name, NETWORKS)
    entry = NETWORKS.get(model.name)
    if entry:
        for subkey, text in invalid_values(f"{key}.options", entry.options_model, entry.options | model.options):
            yield subkey, f"{model.name}: {text}"


def _reference_problems(experiment: Experiment, config: Config) -> Problems:
    """Yield the errors that keep ``_Checks`` from looking up what the experiment names."""
    yield from unknown_name("dataset", "dataset", experiment.dataset, config.datasets)
    yield from unknown_name("frame_format", "frame format", experiment.frame_format, config.frame_formats)
    yield from unknown_name("recipe", "recipe", experiment.recipe, config.recipes)
    yield from unknown_name("retrieval", "protocol", experiment.retrieval, config.protocols)
    yield from unknown_name("views", "protocol", experiment.views, config.protocols)
    yield from unknown_name("motion", "motion", experiment.motion, config.motions)
    if experiment.teacher is not None and is_checkpoint_file(experiment.teacher):
        recipe_text = f"`extends: ITS_EXPERIMENT`, `init_from: {experiment.teacher}` and `overrides: {{steps: 0}}`"
        yield "teacher", f"expected an experiment. To use this file, name a new experiment that has {recipe_text}."
    else:
        yield from unknown_name("teacher", "experiment", experiment.teacher, trained_experiments(config))
    for protocol in experiment.protocols:
        yield from unknown_name("protocols", "protocol", protocol, config.protocols)
    for key, model in experiment.networks.items():
        yield from _model_problems(key, model)
    recipe = config.recipes.get(experiment.recipe)
    if recipe:
        yield from invalid_values("overrides", Recipe, recipe.with_overrides(experiment.overrides))
    plugin = PLUGINS["objective"].get(experiment.objective.name)
    if plugin:
        yield from invalid_values("objective", plugin.options, experiment.objective.model_extra)


class _Checks:
    """Checks of an experiment whose references all resolve."""

    def __init__(self, experiment: Experiment, config: Config) -> None:
        self.experiment = experiment
        self.objective = experiment.objective
        self.config = config
        self.dataset = config.datasets[experiment.dataset]
        self.frame_format = config.frame_formats[experiment.frame_format]
        self.recipe = config.recipe_of(experiment)
        self.protocols = {name: experiment.protocol(name, config.protocols) for name in experiment.protocols}
        self.motion = config.motions.get(experiment.motion or "")
        self.model_name = experiment.model.name
        self.options = experiment.model.parsed_options
        self.input_size = InputSize.of_model(experiment.model)
        self.streams = streams(experiment.modality)
        self.teacher = self._source(experiment.teacher)
        self.teacher_motion = config.motions.get(self.teacher.motion or "") if self.teacher else None
        self.has_flow_teacher = self.teacher is not None and "flow" in streams(self.teacher.modality)

    def _source(self, name: str | None) -> Experiment | None:
        """Look up another experiment. One with an invalid model is left to its own checks."""
        source = self.config.experiments.get(name or "")
        return source if isinstance(source, Experiment) and not any(_model_problems("model", source.model)) else None

    def replicates(self) -> Problems:
        experiment = self.experiment
        num_splits = self.dataset.num_splits
        yield from empty_or_repeated("splits", experiment.splits)
        yield from empty_or_repeated("seeds", experiment.seeds)
        for split in experiment.splits:
            if not 1 <= split <= num_splits:
                yield "splits", f"there is no split {split}: {experiment.dataset} has {num_splits}, counted from 1."

    def evaluation(self) -> Problems:
        protocols = self.experiment.protocols
        retrieval = self.experiment.retrieval
        if self.objective.task is None:
            if protocols:
                yield "protocols", f"the objective `{self.objective.name}` trains no classifier to evaluate; write []."
        else:
            yield from empty_or_repeated("protocols", protocols)
        if retrieval is not None and self.config.protocols[retrieval].subset != "validation":
            yield "retrieval", f"retrieval queries with the validation videos; remove `subset` from `{retrieval}`."

    def protocols_fit(self) -> Problems:
        task = self.objective.task or "classification"
        retrieval = self.experiment.retrieval
        for name in filter(None, [*self.protocols, retrieval]):
            protocol = self.config.protocols[name]
            unsupported = [] if self.objective.needs_keyframes else ["proposals", "eval_classes"]
            if protocol.export not in TASKS[task].exports:
                unsupported.append("export")
            for setting in unsupported:
                if getattr(protocol, setting) is not None:
                    problem = f"the task `{task}` does not support the `{setting}` of `{name}`"
                    key = "protocols" if name in self.protocols else "retrieval"
                    yield key, f"{problem}. Remove protocols.{name}.{setting}, or choose another protocol."

    def objective_requirements(self) -> Problems:
        experiment = self.experiment
        objective = self.objective
        teacher = self.teacher
        if objective.is_frozen and len(self.streams) > 1:
            yield "modality", "a frozen backbone supports one classifier, but `rgb+flow` models have two."
        if not self.options.takes_flow and experiment.modality != "rgb":
            yield "modality", f"the model `{self.model_name}` takes only RGB. Set `rgb`, or choose another model."
        if experiment.modality not in objective.modalities:
            yield (
                "modality",
                f"the objective `{objective.name}` needs the modality {' or '.join(objective.modalities)}.",
            )

        if objective.needs_teacher and experiment.teacher is None:
            yield "teacher", f"the objective `{objective.name}` needs a teacher: the name of an experiment."
        if experiment.teacher is not None and not objective.needs_teacher:
            yield "teacher", f"the objective `{objective.name}` uses no teacher; remove it."
        hint = f"Choose another teacher or, to distill only features, {objective.feature_distillation_hint}."
        if teacher and objective.distills_logits and not teacher.objective.predicts_logits:
            yield "teacher", f"`{experiment.teacher}` was not trained on video classes, so it has no logits. {hint}"
        elif teacher and objective.distills_logits and teacher.objective.task != objective.task:
            problem = f"only one of the student and its teacher `{experiment.teacher}` has a sigmoid per class"
            if hasattr(objective, "multi_label"):
                hint = "Set it for both or neither."
            yield "objective.multi_label", f"{problem}, so their logits are not comparable. {hint}"

        if experiment.motion is None and "flow" in self.streams:
            yield "motion", f"an experiment with `modality: {experiment.modality}` must set `motion`."
        elif experiment.motion is None and objective.reads_motion:
            yield "motion", f"the objective `{objective.name}` needs `motion` to be set."
        if teacher and self.has_flow_teacher and experiment.motion not in (None, teacher.motion):
            yield "motion", f"the teacher {experiment.teacher} uses `{teacher.motion}`, not `{experiment.motion}`."

    def plugin_models(self) -> Problems:
        for key, model in self.experiment.networks.items():
            options = model.parsed_options
            if not isinstance(options, PluginOptions):
                continue
            dropout = self.recipe.dropout if options.dropout is None and key == "model" else options.dropout
            if dropout and not options.takes_dropout:
                yield key, f"{model.name} has no `dropout` argument to take {dropout}. Add one, or set dropout to 0."
            if options.head_name is None and (self.objective.is_frozen or not self.objective.has_classifier):
                yield key, f"the objective `{self.objective.name}` needs {model.name} to be registered with `head`."
            from pipeline_lib.models.build import build_on_meta_device

            try:
                build_on_meta_device(model)
            except Exception as error:
                yield key, f"cannot build `{model.name}` on the meta device: {type(error).__name__}: {error}"

    def layer_names(self) -> Problems:
        model = self.experiment.model
        endpoint = getattr(self.objective, "endpoint", None)
        layers = [("objective.endpoint", endpoint, model)]
        layers += [("objective.endpoints", name, model) for name in getattr(self.objective, "endpoints", ())]
        layers += [("features", name, model) for name in self.experiment.features]
        teacher_layer = getattr(self.objective, "teacher_layer_name", None)
        if self.teacher and teacher_layer:
            key = "objective.endpoint" if teacher_layer == endpoint else "objective.teacher_endpoint"
            layers.append((key, teacher_layer, self.teacher.model))
        for key, name, model in layers:
            yield from unknown_name(key, f"endpoint of {model.name}", name, (*model.parsed_options.endpoints, "logits"))

    def frozen_layers(self) -> Problems:
        last_frozen = self.recipe.freeze_until
        if last_frozen is None:
            return
        key = "overrides.freeze_until"
        endpoints = self.options.endpoints
        if last_frozen not in endpoints:
            yield from unknown_name(key, f"endpoint of {self.model_name}", last_frozen, endpoints)
            return

        if self.objective.needs_teacher:
            distilled = [getattr(self.objective, "endpoint", None), *getattr(self.objective, "endpoints", ())]
            for name in endpoints[: endpoints.index(last_frozen) + 1]:
                if name in distilled:
                    yield key, f"the distilled endpoint `{name}` would be frozen. Freeze only the layers before it."

    def initial_weights(self) -> Problems:
        experiment = self.experiment
        init_from = experiment.init_from
        if init_from == IMAGENET and self.options.imagenet is None:
            yield "init_from", f"`{IMAGENET}`: there are no weights of that kind for {self.model_name}."
        for key, name, _ in self._starts():
            yield from self._unknown_weights(key, name)
        if experiment.flow_init_from is not None and len(self.streams) == 1:
            yield "flow_init_from", "only `modality: rgb+flow` has a flow stream; remove this key."
        for setting in ("frozen_batch_norm", "freeze_until"):
            if not getattr(self.recipe, setting) or self.options.loads_own_weights:
                continue
            reason = f"the recipe {experiment.recipe} sets `{setting}`, which needs pretrained weights."
            for key, name, modality in self._starts():
                if name == RANDOM or (name == IMAGENET and self.config.init_from == RANDOM):
                    yield key, f"{reason} Name an experiment that sees {modality}, or public weights."

    def _unknown_weights(self, key: str, name: str) -> Problems:
        if key == "init_from" and name == IMAGENET:
            name = RANDOM if self.config.init_from == IMAGENET else self.config.init_from
        if is_checkpoint_file(name):
            try:
                checkpoint_file(Path(name).expanduser())
            except UserError as error:
                yield key, str(error)
        elif not name.startswith(IMPORTED):
            valid = [RANDOM, *trained_experiments(self.config), *([IMAGENET] if key == "init_from" else [])]
            if name not in valid and Path(name).exists():
                yield key, f"there is no experiment `{name}`. If you mean the checkpoint at this path, write ./{name}."
            else:
                yield from unknown_name(key, "experiment", name, valid)

    def _starts(self) -> Iterator[tuple[str, str, str]]:
        """Yield the key, the initial weights and the modality of each stream."""
        yield "init_from", self.experiment.init_from, self.streams[0]
        if len(self.streams) > 1:
            yield "flow_init_from", self.experiment.flow_init_from or RANDOM, "flow"

    def weights_fit(self) -> Problems:
        for key, name, modality in self._starts():
            if self.recipe.steps == 0 and name in (RANDOM, IMAGENET):
                hint = f"Name an experiment that sees {modality}, or pretrained weights (`flowdistill weights list`)."
                yield key, f"the recipe trains nothing (`steps: 0`), and `{name}` has no video classifier. {hint}"
            source = self._source(name)
            if source and self.recipe.steps == 0 and not source.objective.has_classifier:
                yield key, f"`{name}` has no video classifier. Choose a recipe with more than 0 steps to train one."
            if source and self.recipe.steps == 0 and source.modality != modality:
                yield (
                    key,
                    f"`{name}` sees {source.modality}. Choose a recipe with more than 0 steps to adapt it.",
                )
            if source:
                reasons = "; ".join(incompatibilities(self.experiment.model, modality, source.model, source.modality))
                if reasons:
                    yield key, f"the weights of `{name}` do not fit: {reasons}. Only the number of classes may differ."

    def recipe_fits(self) -> Problems:
        recipe = self.recipe
        objective = self.objective
        # Not a validator of Recipe: jobs also load shrunken recipes, whose milestones may reach the last step.
        for name in ("milestones", "restarts"):
            unreached = [step for step in getattr(recipe.schedule, name) if step >= recipe.num_steps]
            # An experiment without steps only evaluates its initial weights, whatever schedule it has inherited.
            if unreached and recipe.steps != 0:
                hint = "change them too, or use `debug_scale` to scale the whole recipe."
                yield "overrides", f"schedule.{name}: {unreached} are never reached in {recipe.steps} steps; {hint}"
        for name, text in objective.recipe_problems(recipe):
            yield f"overrides.{name}", f"{text}."

        rand_augment = recipe.sampling.rand_augment
        uses_motion = objective.reads_motion or self.has_flow_teacher or "flow" in self.streams
        if rand_augment and self.experiment.modality == "flow":
            yield "overrides.sampling", "rand_augment: it does not apply to flow; use `random_erasing` and `mixup`."
        elif rand_augment and uses_motion and rand_augment.operations == "all":
            yield "overrides.sampling", "rand_augment.operations: `all` moves pixels, but not their flow; set `colors`."

        if recipe.steps == 0 and objective.name != "classification":
            yield "overrides.steps", f"with 0 the objective `{objective.name}` trains nothing."
        if getattr(objective, "normalize_features", False) and not self.options.has_linear_head:
            yield "objective.normalize_features", f"the classifier of {self.model_name} is not linear; set false."

    def clip_sizes(self) -> Problems:
        experiment = self.experiment
        sampling = self.recipe.sampling
        if sampling.crop < MIN_SIDE:
            yield "overrides.sampling.crop", f"{sampling.crop} pixels are too few; set it to at least {MIN_SIDE}."
        for key, model in experiment.networks.items():
            size = InputSize.of_model(model)
            length = self.objective.clip_lengths.get(key.removeprefix("objective."), sampling.num_frames)
            clips = sampling.model_copy(update={"num_frames": length})
            option = "num_frames" if "num_frames" in size.required_changes(clips) else "side"
            yield from _at(f"{key}.options.{option}", size.sampling_problem(clips, suggest_overrides=key == "model"))

        for key, names in (("protocols", experiment.protocols), ("retrieval", [experiment.retrieval])):
            for name in filter(None, names):
                protocol = experiment.protocol(name, self.config.protocols)
                yield from _at(key, self.input_size.protocol_problem(name, protocol))
                if protocol.crop and protocol.crop < MIN_SIDE:
                    yield key, f"`{name}` crops {protocol.crop} pixels; set its `crop` to at least {MIN_SIDE}."
                if sampling.frame_offset and protocol.num_clips == "all_frames":
                    yield key, f"`{name}` uses all frames, but the recipe samples frame pairs. Use `ten_clips` instead."

    def teacher_fits(self) -> Problems:
        experiment = self.experiment
        teacher = self.teacher
        sampling = self.recipe.sampling
        if teacher is None:
            return

        options = teacher.model.parsed_options
        if options.takes_pairs and teacher.modality == "rgb" and not sampling.frame_offset:
            hint = "Choose a student that also takes pairs, or a different teacher."
            yield "teacher", f"{experiment.teacher} takes frame pairs, but it would get the student's clips. {hint}"

        if self.objective.copies_teacher:
            copy = f"with `{self.objective.name}` the model starts as a copy of its teacher"
            if experiment.init_from != RANDOM:
                yield "init_from", f"{copy}; remove this key."
            if teacher.modality == "rgb+flow" or teacher.dataset != experiment.dataset:
                yield "teacher", f"{copy}, which must have a single stream and use the same dataset."
            if self.options != options:
                yield "model", f"{copy}; give it the model and options of {experiment.teacher}."

        # A teacher with invalid references is left to its own checks.
        if not any(_reference_problems(teacher, self.config)):
            yield from teacher_clip_problems(experiment, teacher, self.config)

    def detection(self) -> Problems:
        objective = self.objective
        if not objective.needs_keyframes:
            return

        if self.recipe.sampling.interpolate:
            yield "overrides.sampling", "detection does not support `interpolate`. Set it to false."
        if getattr(objective, "endpoint", None) == "logits":
            yield "objective.endpoint", "logits have no spatial grid to pool boxes from. Choose an earlier layer."
        if not self.dataset.has_boxes:
            hint = f"Formats with boxes: {', '.join(name for name, format in FORMATS.items() if format.has_boxes)}."
            yield "dataset", f"{self.experiment.dataset} has no boxes, which `{objective.name}` needs. {hint}"
        for name, protocol in self.protocols.items():
            if objective.proposes_boxes and protocol.proposals is not None:
                hint = f"`{objective.name}` predicts its own. Use a protocol without `proposals`, such as `keyframes`."
                yield "protocols", f"`{name}` evaluates the boxes of `{protocol.proposals}`, but the objective {hint}"
            if protocol.reverse or protocol.num_crops > 1:
                changed = "reverse" if protocol.reverse else "num_crops"
                yield "protocols", f"`{name}` sets `{changed}`, but detectors are evaluated on whole frames in order."

        yield from _at("model", self.input_size.detection_problem())
        proposals = objective.learned_boxes.proposals
        yield from unknown_name("objective.training_boxes.proposals", "proposals", proposals, self.config.proposals)

    def frame_pairs(self) -> Problems:
        modality = self.experiment.modality
        sampling = self.recipe.sampling
        takes_pairs = self.options.takes_pairs
        if modality == "flow":
            return
        if takes_pairs != bool(sampling.frame_offset):
            takes = "frame pairs; set" if takes_pairs else "no frame pairs; remove"
            yield "overrides.sampling", f"{self.model_name} takes {takes} `frame_offset`."
        if takes_pairs and (modality != "rgb" or (self.objective.task and not self.objective.predicts_logits)):
            yield "model", f"{self.model_name} supports only classification of `rgb` or `flow`."
        motion = self.teacher_motion
        if motion and (takes_pairs or self.objective.copies_teacher):
            stride = sampling.stride if sampling.spacing == "stride" and sampling.fps is None else None
            if (sampling.frame_offset or stride) != motion.frame_offset:
                name = "frame_offset" if takes_pairs else "spacing: stride, fps: null and stride"
                hint = f"set {name}: {motion.frame_offset}."
                yield "overrides.sampling", f"the student must see the frames of its teacher's flow; {hint}"

    def motion_fits(self) -> Problems:
        experiment = self.experiment
        objective = self.objective
        motion = self.motion
        name = experiment.motion
        if motion is None:
            return

        if not METHODS[motion.method].is_flow:
            problem = f"`{name}` ({motion.method}) is not optical flow"
            if "flow" in self.streams and experiment.modality in objective.modalities:
                yield "motion", f"{problem}, which `modality: {experiment.modality}` needs."
            elif objective.needs_flow:
                yield "motion", f"{problem}, which `{objective.name}` needs."
            return

        if objective.name == "flow_regression" and (motion.subtract_median or motion.compress):
            yield "motion", "flow regression needs flow in pixels, without `subtract_median` and `compress`."
        if objective.name == "flow_histograms":
            if self.model_name != "motion_encoder":
                yield "model", "`flow_histograms` trains only the model `motion_encoder`."
            if not motion.compress or motion.frame_offset != self.recipe.sampling.frame_offset:
                yield "motion", "`flow_histograms` needs flow with `compress` and the `frame_offset` of the recipe."

        is_evaluated = experiment.protocols or experiment.retrieval or self.recipe.val_every
        evaluates_flow = "flow" in eval_modalities(objective.task or "classification", experiment.modality)
        if motion.training_videos_only and is_evaluated and evaluates_flow:
            others = [
                f"`{key}`"
                for key, other in self.config.motions.items()
                if other.method == motion.method and not other.training_videos_only
            ]
            alternative = f"Choose {' or '.join(others)}, or set" if others else "Set"
            yield (
                "motion",
                f"`{name}` is computed for training videos only, but the evaluation needs it too. {alternative} "
                f"motions.{name}.training_videos_only to false.",
            )

    def data_fits(self) -> Problems:
        experiment = self.experiment
        dataset = self.dataset
        sampling = self.recipe.sampling
        format = dataset.format_entry
        key = f"datasets.{experiment.dataset}"
        name = experiment.frame_format

        annotations = dataset.annotations
        if dataset.format.startswith("something") and annotations.get("train") and not annotations.get("unlabeled"):
            for protocol_name, protocol in self.protocols.items():
                if protocol.subset == "unlabeled":
                    hint = f"Set {key}.annotations.unlabeled to it, or remove the protocol."
                    yield "protocols", f"`{protocol_name}` predicts the test list. {hint}"

        native_fps = dataset.fps or format.fps
        stored_fps = self.frame_format.fps
        if format.folders_of_frames and native_fps is None:
            hint = f"set {key}.fps to the frame rate of its images"
            if stored_fps is not None:
                yield "frame_format", f"`{name}` resamples to {stored_fps:g} fps; {hint}, or choose another format."
            elif sampling.spacing == "stride" and sampling.fps is not None:
                yield "dataset", f"the recipe defines its stride at {sampling.fps:g} fps; {hint}."

        motion = self.motion or self.teacher_motion
        is_precomputed = motion is not None and METHODS[motion.method].reads_files
        if is_precomputed and not format.folders_of_frames:
            hint = "Use the format `rawframes`, or set `frame_folders: true`."
            yield "motion", f"`precomputed` flow needs frame folders, but {key} has video files. {hint}"
        elif is_precomputed and native_fps and stored_fps not in (None, native_fps):
            hint = "Choose a frame format without `fps`."
            yield "frame_format", f"`{name}` resamples to {stored_fps:g} fps, the flow has {native_fps:g}. {hint}"
        if self.frame_format.square and (is_precomputed or sampling.resize is None or sampling.area is not None):
            needed_by = "`precomputed` flow" if is_precomputed else "the recipe's `sampling`"
            yield "frame_format", f"{needed_by} needs the aspect ratio, which `{name}` loses. Use one without `square`."


def experiment_problems(experiment: Experiment, config: Config, compatibility: bool) -> Problems:
    """Yield the errors in an experiment's settings, with keys relative to the experiment.

    Args:
        experiment: The experiment to check.
        config: The configuration that defines the names it uses.
        compatibility: Whether to also check it against its recipe, teacher, initial weights and data.
    """
    problems = list(_reference_problems(experiment, config))
    if problems:
        yield from problems
        return

    checks = _Checks(experiment, config)
    yield from checks.replicates()
    yield from checks.evaluation()
    yield from checks.objective_requirements()
    yield from checks.plugin_models()
    yield from checks.layer_names()
    yield from checks.frozen_layers()
    yield from checks.initial_weights()

    if compatibility:
        yield from checks.recipe_fits()
        yield from checks.weights_fit()
        yield from checks.protocols_fit()
        yield from checks.clip_sizes()
        yield from checks.teacher_fits()
        yield from checks.detection()
        yield from checks.frame_pairs()
        yield from checks.motion_fits()
        yield from checks.data_fits()

"""Validation of an experiment against the rest of the configuration."""

import json
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from pydantic import ValidationError

from pipeline_lib.configuration.experiments import IMAGENET, IMPORTED, RANDOM, Experiment
from pipeline_lib.configuration.formats import FORMATS
from pipeline_lib.configuration.merging import Key
from pipeline_lib.configuration.messages import Checked, nearest, problems_of
from pipeline_lib.configuration.motions import METHODS
from pipeline_lib.configuration.networks import NetworkKind, NetworkOptions, Start
from pipeline_lib.configuration.networks import misfits as network_misfits
from pipeline_lib.configuration.objective_settings import Model
from pipeline_lib.configuration.root import Configuration
from pipeline_lib.configuration.tasks import judged_modalities, streams
from pipeline_lib.configuration.training import Recipe, merged, motion_problems

Problem = tuple[Key, str]
"""A configuration key and its error message."""
Networks = Mapping[str, NetworkKind]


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

    def __init__(self, experiment: Experiment, configuration: Configuration, networks: Networks | None) -> None:
        self.experiment, self.objective = experiment, experiment.objective
        self.configuration, self.networks = configuration, networks
        self.trained = {
            name: entry for name, entry in configuration.experiments.items() if isinstance(entry, Experiment)
        }
        self.recipe, self.recipe_problems = self._recipe()

    def _recipe(self) -> tuple[Recipe | None, list[Problem]]:
        base = self.configuration.recipes.get(self.experiment.recipe)
        if base is None or not self.experiment.recipe_changes:
            return base, []
        return validated(Recipe, merged(base.model_dump(mode="json"), self.experiment.recipe_changes))

    def _options(self, model: Model) -> tuple[NetworkOptions | None, list[Problem]]:
        entry = None if self.networks is None else self.networks.get(model.name)
        return (None, []) if entry is None else validated(entry.options_model, entry.options | model.options)

    def names_exist(self) -> Iterator[Problem]:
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
        for field, source in (("teacher", experiment.teacher), ("flow_start", experiment.flow_start)):
            if source is not None:
                yield from unknown_name((field,), "experiment", source, self.trained)
        for key, model in experiment.networks.items():
            if self.networks is not None:
                yield from unknown_name((*key, "name"), "network", model.name, self.networks)

    def retrieval_has_its_own_lists(self) -> Iterator[Problem]:
        name = self.experiment.retrieval
        protocol = self.configuration.protocols.get(name or "")
        if protocol is not None and protocol.subset != "validation":
            yield (
                ("retrieval",),
                f"`{name}` is for the list `{protocol.subset}`; in retrieval each validation video asks the training "
                "videos. Name a protocol without `subset`.",
            )

    def the_runs_are_possible(self) -> Iterator[Problem]:
        experiment = self.experiment
        for field in ("splits", "seeds", "protocols"):
            values = getattr(experiment, field)
            may_be_empty = field == "protocols" and self.objective.task is None
            if len(set(values)) != len(values) or not (values or may_be_empty):
                yield (field,), f"{values!r}: give at least one, and each only once."
        if any(seed < 0 for seed in experiment.seeds):
            yield ("seeds",), "a seed is not negative."
        if experiment.dataset in self.configuration.datasets:
            num_splits = self.configuration.datasets[experiment.dataset].num_splits
            for split in experiment.splits:
                if not 1 <= split <= num_splits:
                    yield (
                        ("splits",),
                        f"there is no split {split}: {experiment.dataset} has {num_splits}, counted from 1.",
                    )

    def the_recipe_is_valid(self) -> Iterator[Problem]:
        for key, text in self.recipe_problems:
            yield ("recipe_changes", *key), text

    def the_recipe_suits_the_objective(self) -> Iterator[Problem]:
        if self.recipe is not None:
            for name, text in self.objective.recipe_problems(self.recipe):
                yield ("recipe_changes", name), f"{text}."

    def the_augmentation_suits_motion(self) -> Iterator[Problem]:
        teacher = self.trained.get(self.experiment.teacher or "")
        if self.recipe is not None:
            uses_motion = self.objective.reads_motion or (teacher is not None and "flow" in streams(teacher.modality))
            for name, text in motion_problems(self.recipe, self.experiment.modality, uses_motion):
                yield ("recipe_changes", name), f"{text}."

    def the_rate_changes_in_time(self) -> Iterator[Problem]:
        if self.recipe is None:
            return
        # Not a validator of Recipe: jobs also load shrunken recipes, whose milestones may reach the last step.
        for name in ("milestones", "restarts"):
            unreached = [step for step in getattr(self.recipe.schedule, name) if step >= self.recipe.steps]
            if unreached:
                yield (
                    ("recipe_changes",),
                    f"schedule.{name}: {unreached} never come, because the training ends after {self.recipe.steps} "
                    "steps; set them too (`trial` shrinks a recipe as a whole).",
                )

    def the_networks_take_their_options(self) -> Iterator[Problem]:
        for key, model in self.experiment.networks.items():
            for subkey, text in self._options(model)[1]:
                yield (*key, "options", *subkey), f"{model.name}: {text}"

    def the_endpoints_exist(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        layers: list[tuple[Key, str, Model]] = [(("features",), name, experiment.model) for name in experiment.features]
        if (endpoint := getattr(self.objective, "endpoint", None)) is not None:
            layers.append((("objective", "endpoint"), endpoint, experiment.model))
        if teacher is not None and (teacher_layer := getattr(self.objective, "taught_endpoint", None)) is not None:
            field = "endpoint" if teacher_layer == endpoint else "teacher_endpoint"
            layers.append((("objective", field), teacher_layer, teacher.model))
        problems: dict[Problem, None] = {}
        for key, name, model in layers:
            options, _ = self._options(model)
            if options is not None:
                errors = unknown_name(key, f"endpoint of {model.name}", name, (*options.endpoints, "logits"))
                problems |= dict.fromkeys(errors)
        yield from problems

    def the_classifier_can_be_standardized(self) -> Iterator[Problem]:
        options, _ = self._options(self.experiment.model)
        if getattr(self.objective, "standardized", False) and options is not None and not options.has_linear_head:
            yield (
                ("objective", "standardized"),
                f"the classifier of {self.experiment.model.name} is not one linear layer on pooled features; set "
                "false.",
            )

    def the_networks_take_the_clips(self) -> Iterator[Problem]:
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
                    f"{model.name} takes clips of {options.clip_side} pixels a side; the recipe's `sampling.crop` is "
                    f"{sampling.crop}.",
                )

    def the_network_takes_the_clips_of_its_protocols(self) -> Iterator[Problem]:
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
                        f"`{name}` has clips of another length than {options.clip_frames} frames, the only one that "
                        f"{self.experiment.model.name} takes.",
                    )
                crops = (None, options.clip_side)
                if protocol is not None and options.clip_side is not None and protocol.crop not in crops:
                    yield (
                        (field,),
                        f"`{name}` has clips of {protocol.crop} pixels a side; {self.experiment.model.name} takes "
                        f"{options.clip_side} only.",
                    )

    def the_objective_has_what_it_needs(self) -> Iterator[Problem]:
        experiment, objective = self.experiment, self.objective
        if experiment.flow_start is not None and len(streams(experiment.modality)) == 1:
            yield ("flow_start",), "only with `modality: rgb+flow` there is a second network, on flow; remove it."
        if objective.is_frozen and len(streams(experiment.modality)) > 1:
            yield ("modality",), "a frozen trunk has one classifier, and the networks of `rgb+flow` have two."
        if experiment.modality not in objective.modalities:
            supported = " or ".join(objective.modalities)
            yield ("modality",), f"the network of the objective `{objective.name}` sees {supported}."
        if objective.task is None and experiment.protocols:
            yield ("protocols",), f"the objective `{objective.name}` trains no classifier to evaluate; write []."
        if objective.needs_teacher and experiment.teacher is None:
            yield ("teacher",), f"the objective `{objective.name}` needs a teacher: the name of an experiment."
        teacher = self.trained.get(experiment.teacher or "")
        if teacher is not None and objective.learns_logits and teacher.objective.task != "classification":
            yield (
                ("teacher",),
                f"`{experiment.teacher}` has not learned the classes of videos, so its logits teach nothing. Set "
                "`objective.endpoint` to features, or name another teacher.",
            )
        if experiment.teacher is not None and not objective.needs_teacher:
            yield ("teacher",), f"the objective `{objective.name}` uses no teacher; remove it."
        if experiment.motion is None and "flow" in streams(experiment.modality):
            yield (
                ("motion",),
                f"an experiment with `modality: {experiment.modality}` names the motion kind that it sees.",
            )
        elif experiment.motion is None and objective.reads_motion:
            yield ("motion",), f"the objective `{objective.name}` names the motion kind that it learns."

    def a_detector_has_keyframes_and_sees_whole_frames(self) -> Iterator[Problem]:
        dataset, options = (
            self.configuration.datasets.get(self.experiment.dataset),
            self._options(self.experiment.model)[0],
        )
        if not self.objective.needs_keyframes or dataset is None:
            return
        if not dataset.has_boxes:
            yield (
                ("dataset",),
                f"{self.experiment.dataset} has no boxes, which the objective `{self.objective.name}` learns; these "
                f"formats have: {', '.join(name for name, format in FORMATS.items() if format.has_boxes)}.",
            )
        for name in self.experiment.protocols if self.objective.finds_boxes else ():
            protocol = self.configuration.protocols.get(name)
            if protocol is not None and protocol.proposals is not None:
                yield (
                    ("protocols",),
                    f"`{name}` judges the boxes of `{protocol.proposals}`, and the objective `{self.objective.name}` "
                    "finds its own. Take a protocol without `proposals`, such as `keyframes`.",
                )
        for name in self.experiment.protocols:
            protocol = self.configuration.protocols.get(name)
            if protocol is not None and (protocol.reverse or protocol.num_crops > 1):
                changed = "reverse" if protocol.reverse else "num_crops"
                yield (
                    ("protocols",),
                    f"`{name}` sets `{changed}`, and a detector is judged on whole frames in their order.",
                )
        if options is not None and options.clip_side is not None:
            yield (
                ("model",),
                f"{self.experiment.model.name} takes clips of {options.clip_side}×{options.clip_side} pixels only; a "
                "detector is judged on whole frames.",
            )
        proposals = self.objective.learned_boxes.proposals
        if proposals is not None:
            key = ("objective", "training_boxes", "proposals")
            yield from unknown_name(key, "proposals", proposals, self.configuration.proposals)

    def frozen_statistics_come_from_a_training(self) -> Iterator[Problem]:
        experiment = self.experiment
        if self.recipe is None or not self.recipe.frozen_batch_norm:
            return
        starts = {"start": self.configuration.start if experiment.start == IMAGENET else experiment.start}
        if len(streams(experiment.modality)) > 1:
            starts["flow_start"] = experiment.flow_start or RANDOM
        for key, start in starts.items():
            if start == RANDOM:
                yield (
                    (key,),
                    f"the recipe {experiment.recipe} keeps the first weights' statistics of batch normalization "
                    "(`frozen_batch_norm`), and random weights have none. Name an experiment"
                    f"{' that sees flow' if key == 'flow_start' else ' or public weights'}.",
                )

    def an_untrained_network_has_its_weights(self) -> Iterator[Problem]:
        if self.recipe is None or self.recipe.steps:
            return
        if self.objective.name != "classification":
            yield ("recipe_changes", "steps"), f"with 0 nothing learns the objective `{self.objective.name}`."
        experiment = self.experiment
        starts = {"start": experiment.start, "flow_start": experiment.flow_start or RANDOM}
        for key, start in list(starts.items())[: len(streams(experiment.modality))]:
            if start in (RANDOM, IMAGENET):
                hint = " or a public network (`python -m pipeline_lib weights list`)"
                yield (
                    (key,),
                    f"the recipe trains nothing (`steps: 0`), and `{start}` has no classifier of videos. Name an "
                    f"experiment{' that sees flow' if key == 'flow_start' else hint}.",
                )

    def the_teacher_takes_the_clips_of_the_student(self) -> Iterator[Problem]:
        teacher = self.trained.get(self.experiment.teacher or "")
        options = None if teacher is None else self._options(teacher.model)[0]
        if options is None or self.recipe is None:
            return
        sampling = self.recipe.sampling
        if options.clip_frames not in (None, sampling.num_frames) or options.clip_side not in (None, sampling.crop):
            yield (
                ("teacher",),
                f"{self.experiment.teacher} sees the student's clips, {sampling.num_frames} frames of {sampling.crop} "
                "pixels a side, and its network takes clips of another size only.",
            )

    def the_teacher_saw_flow_of_the_same_rate(self) -> Iterator[Problem]:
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
                f"`{experiment.frame_format}` has {student_fps}, and {experiment.teacher} learned flow at "
                f"{teacher_fps} (`{teacher.frame_format}`): the same movement is of another length there.",
            )

    def flow_is_a_displacement(self) -> Iterator[Problem]:
        experiment, motion = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if motion is not None and not METHODS[motion.method].is_flow:
            if "flow" in streams(experiment.modality) and experiment.modality in self.objective.modalities:
                yield (
                    ("motion",),
                    f"`{experiment.motion}` ({motion.method}) is not flow, which `modality: {experiment.modality}` "
                    "sees.",
                )
            elif self.objective.needs_flow:
                yield (
                    ("motion",),
                    f"`{experiment.motion}` ({motion.method}) is not flow, which `{self.objective.name}` learns.",
                )

    def judged_videos_have_their_motion(self) -> Iterator[Problem]:
        experiment, motion = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if motion is None or not motion.training_videos_only or not METHODS[motion.method].is_flow:
            return
        is_evaluated = bool(
            experiment.protocols or experiment.retrieval or (self.recipe is not None and self.recipe.validation_steps)
        )
        if is_evaluated and "flow" in judged_modalities(self.objective.task or "classification", experiment.modality):
            yield (
                ("motion",),
                f"`{experiment.motion}` is made of training videos only, and this experiment is judged by what it sees "
                f"of it. Remove motions.{experiment.motion}.training_videos_only.",
            )

    def the_data_set_has_its_rate_and_its_flow(self) -> Iterator[Problem]:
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
                f"`{experiment.frame_format}` has {stored_fps:g} frames a second; set "
                f"datasets.{experiment.dataset}.fps, the rate of its images, or choose a frame format without a rate.",
            )
        sampling = None if self.recipe is None else self.recipe.sampling
        if format.folders_of_frames and native_fps is None and sampling is not None and sampling.spacing == "stride":
            sampling_fps = sampling.fps
            if stored_fps is None and sampling_fps is not None:
                yield (
                    ("dataset",),
                    f"the recipe counts the strides of its clips at {sampling_fps:g} frames a second; set "
                    f"datasets.{experiment.dataset}.fps, the rate of its images.",
                )
        teacher = self.trained.get(experiment.teacher or "")
        motion = configuration.motions.get(experiment.motion or (teacher.motion if teacher else None) or "")
        if motion is None or not METHODS[motion.method].reads_files:
            return
        if not format.folders_of_frames:
            yield (
                ("motion",),
                f"`{motion.method}` flow lies beside the frames of a dataset of folders (format `rawframes`); "
                f"{experiment.dataset} has the format `{dataset.format}`.",
            )
        elif stored_fps not in (None, native_fps):
            yield (
                ("frame_format",),
                f"`{experiment.frame_format}` takes {stored_fps:g} frames a second of {native_fps or 0:g}; "
                f"`{motion.method}` flow belongs to the images as they are. Choose a frame format without a rate.",
            )

    def the_teacher_sees_the_same_motion(self) -> Iterator[Problem]:
        experiment, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        uses_flow = teacher is not None and "flow" in streams(teacher.modality)
        if teacher is not None and uses_flow and experiment.motion not in (None, teacher.motion):
            yield (
                ("motion",),
                f"`{experiment.motion}` is not what the teacher {experiment.teacher} sees: `{teacher.motion}`.",
            )

    def the_start_exists(self) -> Iterator[Problem]:
        start, options = self.experiment.start, self._options(self.experiment.model)[0]
        if start == IMAGENET and options is not None and options.imagenet is None:
            yield ("start",), f"`{IMAGENET}`: there are no weights of that kind for {self.experiment.model.name}."
        elif "/" not in start:
            yield from unknown_name(("start",), "experiment", start, [RANDOM, IMAGENET, *self.trained])
        elif not start.startswith(IMPORTED):
            yield (
                ("start",),
                f"`{start}` is neither an experiment nor `{IMPORTED}NAME` (weights made by `weights import`).",
            )

    def the_weights_of_the_start_fit(self) -> Iterator[Problem]:
        experiment = self.experiment
        for key, name, modality in zip(
            ("start", "flow_start"),
            (experiment.start, experiment.flow_start),
            streams(experiment.modality),
            strict=False,
        ):
            source = self.trained.get(name or "")
            options, source_options = (
                None if entry is None else self._options(entry.model)[0] for entry in (experiment, source)
            )
            if source is None or options is None or source_options is None:
                continue
            mismatches = network_misfits(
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
        names_exist,
        retrieval_has_its_own_lists,
        frozen_statistics_come_from_a_training,
        the_runs_are_possible,
        the_recipe_is_valid,
        the_networks_take_their_options,
        the_endpoints_exist,
        the_objective_has_what_it_needs,
        the_teacher_sees_the_same_motion,
        the_start_exists,
    )
    """Checks of the experiment's own settings."""
    FITS = (
        the_rate_changes_in_time,
        the_recipe_suits_the_objective,
        the_augmentation_suits_motion,
        the_classifier_can_be_standardized,
        the_networks_take_the_clips,
        the_network_takes_the_clips_of_its_protocols,
        a_detector_has_keyframes_and_sees_whole_frames,
        an_untrained_network_has_its_weights,
        the_teacher_takes_the_clips_of_the_student,
        the_teacher_saw_flow_of_the_same_rate,
        flow_is_a_displacement,
        judged_videos_have_their_motion,
        the_data_set_has_its_rate_and_its_flow,
        the_weights_of_the_start_fit,
    )
    """Checks of compatibility with its recipe, its protocols and other experiments."""


def experiment_problems(
    experiment: Experiment, configuration: Configuration, networks: Networks | None
) -> Iterator[Problem]:
    """Yield errors in the experiment's own settings, with keys relative to the experiment."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.OWN for problem in check(checks))


def experiment_misfits(
    experiment: Experiment, configuration: Configuration, networks: Networks | None
) -> Iterator[Problem]:
    """Yield incompatibilities between an experiment and its dependencies, with keys relative to the experiment."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.FITS for problem in check(checks))

"""What one experiment says of the rest of the configuration: which names, and whether they fit together."""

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
"""A key, and what is wrong with its value."""
Networks = Mapping[str, NetworkKind]


def unknown_name(key: Key, kind: str, name: str, valid: Iterable[str]) -> Iterator[Problem]:
    """A problem if there is no ``kind`` (a dataset, a protocol …) of this name; it names the nearest one."""
    names = list(valid)
    if name not in names:
        yield key, f"there is no {kind} `{name}`. {nearest(name, names)}"


def validated(model: type[Checked], values: Any) -> tuple[Checked | None, list[Problem]]:
    """Plain data as a model, strict as the configuration itself, or what is wrong with them."""
    try:
        return model.model_validate_json(json.dumps(values), strict=True), []
    except ValidationError as error:
        return None, problems_of(error, model, values)


class _ExperimentChecks:
    """Checks of one experiment; each method yields problems, whose keys lie below the experiment."""

    def __init__(self, experiment: Experiment, configuration: Configuration, networks: Networks | None) -> None:
        self.experiment, self.objective = experiment, experiment.objective
        self.configuration, self.networks = configuration, networks
        self.trained = {name: one for name, one in configuration.experiments.items() if isinstance(one, Experiment)}
        self.recipe, self.recipe_problems = self._recipe()

    def _recipe(self) -> tuple[Recipe | None, list[Problem]]:
        base = self.configuration.recipes.get(self.experiment.recipe)
        if base is None or not self.experiment.recipe_changes:
            return base, []
        return validated(Recipe, merged(base.model_dump(mode="json"), self.experiment.recipe_changes))

    def _options(self, model: Model) -> tuple[NetworkOptions | None, list[Problem]]:
        kind = None if self.networks is None else self.networks.get(model.name)
        return (None, []) if kind is None else validated(kind.options_model, kind.options | model.options)

    def names_exist(self) -> Iterator[Problem]:
        one, configuration = self.experiment, self.configuration
        yield from unknown_name(("dataset",), "dataset", one.dataset, configuration.datasets)
        yield from unknown_name(("frame_format",), "frame format", one.frame_format, configuration.frame_formats)
        yield from unknown_name(("recipe",), "recipe", one.recipe, configuration.recipes)
        for protocol in one.protocols:
            yield from unknown_name(("protocols",), "protocol", protocol, configuration.protocols)
        if one.retrieval is not None:
            yield from unknown_name(("retrieval",), "protocol", one.retrieval, configuration.protocols)
        if one.motion is not None:
            yield from unknown_name(("motion",), "motion", one.motion, configuration.motions)
        for field, source in (("teacher", one.teacher), ("flow_start", one.flow_start)):
            if source is not None:
                yield from unknown_name((field,), "experiment", source, self.trained)
        for key, model in one.networks.items():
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
        one = self.experiment
        for field in ("splits", "seeds", "protocols"):
            values = getattr(one, field)
            may_be_empty = field == "protocols" and self.objective.task is None
            if len(set(values)) != len(values) or not (values or may_be_empty):
                yield (field,), f"{values!r}: give at least one, and each only once."
        if any(seed < 0 for seed in one.seeds):
            yield ("seeds",), "a seed is not negative."
        if one.dataset in self.configuration.datasets:
            num_splits = self.configuration.datasets[one.dataset].num_splits
            for split in one.splits:
                if not 1 <= split <= num_splits:
                    yield ("splits",), f"there is no split {split}: {one.dataset} has {num_splits}, counted from 1."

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
            beside = self.objective.reads_motion or (teacher is not None and "flow" in streams(teacher.modality))
            for name, text in motion_problems(self.recipe, self.experiment.modality, beside):
                yield ("recipe_changes", name), f"{text}."

    def the_rate_changes_in_time(self) -> Iterator[Problem]:
        if self.recipe is None:
            return
        # Not a part of the recipe's own model: a job reads a trial of a few steps, which have no room for them.
        for name in ("milestones", "restarts"):
            late = [step for step in getattr(self.recipe.schedule, name) if step >= self.recipe.steps]
            if late:
                yield (
                    ("recipe_changes",),
                    f"schedule.{name}: {late} never come, because the training ends after {self.recipe.steps} steps; "
                    "set them too (`trial` shrinks a recipe as a whole).",
                )

    def the_networks_take_their_options(self) -> Iterator[Problem]:
        for key, model in self.experiment.networks.items():
            for below, text in self._options(model)[1]:
                yield (*key, "options", *below), f"{model.name}: {text}"

    def the_endpoints_exist(self) -> Iterator[Problem]:
        one, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        asked: list[tuple[Key, str, Model]] = [(("features",), name, one.model) for name in one.features]
        if (endpoint := getattr(self.objective, "endpoint", None)) is not None:
            asked.append((("objective", "endpoint"), endpoint, one.model))
        if teacher is not None and (taught := getattr(self.objective, "taught_endpoint", None)) is not None:
            field = "endpoint" if taught == endpoint else "teacher_endpoint"
            asked.append((("objective", field), taught, teacher.model))
        found: dict[Problem, None] = {}
        for key, name, model in asked:
            options, _ = self._options(model)
            if options is not None:
                own = unknown_name(key, f"endpoint of {model.name}", name, (*options.endpoints, "logits"))
                found |= dict.fromkeys(own)
        yield from found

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
        one, objective = self.experiment, self.objective
        if one.flow_start is not None and len(streams(one.modality)) == 1:
            yield ("flow_start",), "only with `modality: rgb+flow` there is a second network, on flow; remove it."
        if objective.is_frozen and len(streams(one.modality)) > 1:
            yield ("modality",), "a frozen trunk has one classifier, and the networks of `rgb+flow` have two."
        if one.modality not in objective.modalities:
            sees = " or ".join(objective.modalities)
            yield ("modality",), f"the network of the objective `{objective.name}` sees {sees}."
        if objective.task is None and one.protocols:
            yield ("protocols",), f"the objective `{objective.name}` trains no classifier to evaluate; write []."
        if objective.needs_teacher and one.teacher is None:
            yield ("teacher",), f"the objective `{objective.name}` needs a teacher: the name of an experiment."
        teacher = self.trained.get(one.teacher or "")
        if teacher is not None and objective.learns_logits and teacher.objective.task != "classification":
            yield (
                ("teacher",),
                f"`{one.teacher}` has not learned the classes of videos, so its logits teach nothing. Set "
                "`objective.endpoint` to features, or name another teacher.",
            )
        if one.teacher is not None and not objective.needs_teacher:
            yield ("teacher",), f"the objective `{objective.name}` uses no teacher; remove it."
        if one.motion is None and "flow" in streams(one.modality):
            yield ("motion",), f"an experiment with `modality: {one.modality}` names the motion kind that it sees."
        elif one.motion is None and objective.reads_motion:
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
        one = self.experiment
        if self.recipe is None or not self.recipe.frozen_batch_norm:
            return
        starts = {"start": self.configuration.start if one.start == IMAGENET else one.start}
        if len(streams(one.modality)) > 1:
            starts["flow_start"] = one.flow_start or RANDOM
        for key, start in starts.items():
            if start == RANDOM:
                yield (
                    (key,),
                    f"the recipe {one.recipe} keeps the first weights' statistics of batch normalization "
                    "(`frozen_batch_norm`), and random weights have none. Name an experiment"
                    f"{' that sees flow' if key == 'flow_start' else ' or public weights'}.",
                )

    def an_untrained_network_has_its_weights(self) -> Iterator[Problem]:
        if self.recipe is None or self.recipe.steps:
            return
        if self.objective.name != "classification":
            yield ("recipe_changes", "steps"), f"with 0 nothing learns the objective `{self.objective.name}`."
        one = self.experiment
        starts = {"start": one.start, "flow_start": one.flow_start or RANDOM}
        for key, start in list(starts.items())[: len(streams(one.modality))]:
            if start in (RANDOM, IMAGENET):
                other = " or a public network (`python -m pipeline_lib weights list`)"
                yield (
                    (key,),
                    f"the recipe trains nothing (`steps: 0`), and `{start}` has no classifier of videos. Name an "
                    f"experiment{' that sees flow' if key == 'flow_start' else other}.",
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
        one, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        if teacher is None or "flow" not in streams(teacher.modality):
            return
        formats = self.configuration.frame_formats
        rates = [formats[name].fps for name in (one.frame_format, teacher.frame_format) if name in formats]
        if len(set(rates)) > 1:
            own, its = (f"{rate:g} frames a second" if rate else "the videos' own rate" for rate in rates)
            yield (
                ("frame_format",),
                f"`{one.frame_format}` has {own}, and {one.teacher} learned flow at {its} (`{teacher.frame_format}`): "
                "the same movement is of another length there.",
            )

    def flow_is_a_displacement(self) -> Iterator[Problem]:
        one, kind = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if kind is not None and not METHODS[kind.method].is_flow:
            if "flow" in streams(one.modality) and one.modality in self.objective.modalities:
                yield ("motion",), f"`{one.motion}` ({kind.method}) is not flow, which `modality: {one.modality}` sees."
            elif self.objective.needs_flow:
                yield ("motion",), f"`{one.motion}` ({kind.method}) is not flow, which `{self.objective.name}` learns."

    def judged_videos_have_their_motion(self) -> Iterator[Problem]:
        one, kind = self.experiment, self.configuration.motions.get(self.experiment.motion or "")
        if kind is None or not kind.training_videos_only or not METHODS[kind.method].is_flow:
            return
        is_judged = bool(one.protocols or one.retrieval or (self.recipe is not None and self.recipe.validation_steps))
        if is_judged and "flow" in judged_modalities(self.objective.task or "classification", one.modality):
            yield (
                ("motion",),
                f"`{one.motion}` is made of training videos only, and this experiment is judged by what it sees of it. "
                f"Remove motions.{one.motion}.training_videos_only.",
            )

    def the_data_set_has_its_rate_and_its_flow(self) -> Iterator[Problem]:
        one, configuration = self.experiment, self.configuration
        dataset = configuration.datasets.get(one.dataset)
        rate = getattr(configuration.frame_formats.get(one.frame_format), "fps", None)
        if dataset is None:
            return
        format = FORMATS[dataset.format]
        own = dataset.fps or format.fps
        if format.folders_of_frames and rate is not None and own is None:
            yield (
                ("frame_format",),
                f"`{one.frame_format}` has {rate:g} frames a second; set datasets.{one.dataset}.fps, the "
                "rate of its images, or choose a frame format without a rate.",
            )
        sampling = None if self.recipe is None else self.recipe.sampling
        if format.folders_of_frames and own is None and sampling is not None and sampling.spacing == "stride":
            wanted = sampling.fps
            if rate is None and wanted is not None:
                yield (
                    ("dataset",),
                    f"the recipe counts the strides of its clips at {wanted:g} frames a second; set "
                    f"datasets.{one.dataset}.fps, the rate of its images.",
                )
        teacher = self.trained.get(one.teacher or "")
        kind = configuration.motions.get(one.motion or (teacher.motion if teacher else None) or "")
        if kind is None or not METHODS[kind.method].reads_files:
            return
        if not format.folders_of_frames:
            yield (
                ("motion",),
                f"`{kind.method}` flow lies beside the frames of a dataset of folders (format `rawframes`); "
                f"{one.dataset} has the format `{dataset.format}`.",
            )
        elif rate not in (None, own):
            yield (
                ("frame_format",),
                f"`{one.frame_format}` takes {rate:g} frames a second of {own or 0:g}; `{kind.method}` flow belongs to "
                "the images as they are. Choose a frame format without a rate.",
            )

    def the_teacher_sees_the_same_motion(self) -> Iterator[Problem]:
        one, teacher = self.experiment, self.trained.get(self.experiment.teacher or "")
        sees_flow = teacher is not None and "flow" in streams(teacher.modality)
        if teacher is not None and sees_flow and one.motion not in (None, teacher.motion):
            yield ("motion",), f"`{one.motion}` is not what the teacher {one.teacher} sees: `{teacher.motion}`."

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
        one = self.experiment
        for key, name, seen in zip(
            ("start", "flow_start"), (one.start, one.flow_start), streams(one.modality), strict=False
        ):
            source = self.trained.get(name or "")
            own, start = (None if each is None else self._options(each.model)[0] for each in (one, source))
            if source is None or own is None or start is None:
                continue
            found = network_misfits(Start(one.model.name, own, seen), Start(source.model.name, start, source.modality))
            if found:
                yield (
                    (key,),
                    f"the weights of `{name}` do not fit: {'; '.join(found)}. Only the number of classes may differ.",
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
    """What is wrong with an experiment alone."""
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
    """What does not fit between an experiment and a recipe, a protocol or another experiment."""


def experiment_problems(
    experiment: Experiment, configuration: Configuration, networks: Networks | None
) -> Iterator[Problem]:
    """What is wrong with an experiment itself; the keys lie below it."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.OWN for problem in check(checks))


def experiment_misfits(
    experiment: Experiment, configuration: Configuration, networks: Networks | None
) -> Iterator[Problem]:
    """What does not fit between an experiment and what it uses; the keys lie below it."""
    checks = _ExperimentChecks(experiment, configuration, networks)
    return (problem for check in checks.FITS for problem in check(checks))

"""Check and fetch pretrained weights before any job runs.

Frame extraction can take days before a training job loads its initial weights, so problems should be found up front.
The checks need only the file's header or, if the file has not been downloaded, the table of public sources.
"""

import json
from collections.abc import Iterable, Iterator
from pathlib import Path

from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.data import Motion
from pipeline_lib.config.errors import combine_errors
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, Experiment
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.model_options import PretrainedOptions
from pipeline_lib.config.models import incompatibilities, inflation_incompatibilities
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.proposals import HubDetector, TorchvisionDetector
from pipeline_lib.config.registry import streams
from pipeline_lib.config.root import Config
from pipeline_lib.models.pretrained.hub import unfetchable
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.checks.experiment_config import trained_experiments
from pipeline_lib.planning.replicate import ImportedStart, Replicate
from pipeline_lib.utils.errors import UserError, first_few


def check_starts(replicates: Iterable[Replicate]) -> None:
    """Raise one ``UserError`` that lists every replicate whose imported weights do not fit its model."""
    problems = []
    for replicate in _one_per_experiment(replicates):
        for start in replicate.imported_starts:
            reasons = _incompatibilities(replicate, start)
            if reasons:
                problems.append(
                    f"{start.key}: the weights of `{start.file or start.name}` do not fit: {'; '.join(reasons)}. "
                    f"Set `model` and its options to match the file, or choose different weights (docs/models.md)."
                )
    if problems:
        raise combine_errors(problems)


def read_weights_config(path: Path) -> InferenceConfig | None:
    """Return the inference config in our own weights or in a training's checkpoint, or None for any other path."""
    metadata = read_header(path)
    if path.suffix == ".safetensors" and path.is_file():
        metadata = read_metadata(path)
        if "format_version" not in metadata:
            return None
    return InferenceConfig.from_metadata(metadata, path) if metadata.get("config") else None


def flow_warnings(replicates: Iterable[Replicate]) -> Iterator[str]:
    """Yield a warning for each flow stream whose initial weights were trained on another kind of flow."""
    for replicate in _one_per_experiment(replicates):
        if "flow" not in streams(replicate.trained.modality):
            continue
        motion = replicate.training.motion_kind

        experiment = replicate.flow_init_from if replicate.trained.modality == "rgb+flow" else replicate.init_from
        if experiment is not None and experiment.trained.modality == "flow":
            yield from flow_mismatch(replicate.experiment, motion, experiment.training.motion_kind)

        for start in replicate.imported_starts:
            source = SOURCES.get(start.name.removeprefix(IMPORTED))
            config = read_weights_config(replicate.layout.start(start.name)) or (source.config() if source else None)
            if start.modality == "flow" and config is not None and config.modality == "flow":
                yield from flow_mismatch(replicate.experiment, motion, config.motion)


def flow_mismatch(experiment: str, motion: Motion | None, pretrained: Motion | None) -> list[str]:
    """Return a warning if an experiment's flow is not the kind that its initial weights were trained on."""
    if motion is None or pretrained is None:
        return []
    keys = ["frame_offset", "bound", "subtract_median", "compress"]
    # The method behind precomputed flow is unknown.
    if not any(METHODS[kind.method].reads_files for kind in (motion, pretrained)):
        keys.insert(0, "method")
    keys = [key for key in keys if getattr(motion, key) != getattr(pretrained, key)]
    if not keys:
        return []

    def describe(kind: Motion) -> str:
        return ", ".join(f"`{key}: {json.dumps(getattr(kind, key))}`" for key in keys)

    return [
        f"experiments.{experiment}: its initial weights were trained on flow with {describe(pretrained)}, but it gets "
        f"flow with {describe(motion)}, on which they are less accurate. Set `motion` to an entry of `motions` that "
        "matches them. For published weights, that is `tvl1`."
    ]


def unfetchable_weights(replicates: Iterable[Replicate]) -> list[str]:
    """Return a message for each of the replicates' initial weights that are missing and cannot be downloaded."""
    readers: dict[str, dict[str, Replicate]] = {}
    for replicate in _one_per_experiment(replicates):
        for start in replicate.imported_starts:
            if start.file is None:
                readers.setdefault(start.name, {}).setdefault(start.key, replicate)
        for name in replicate.objective.first_weights.values():
            readers.setdefault(name, {})[f"experiments.{replicate.experiment}.objective"] = replicate
    problems = []
    for name, replicates_by_key in readers.items():
        problem = _unfetchable(name, next(iter(replicates_by_key.values())))
        if problem:
            problems.append(f"{first_few(replicates_by_key, 3, ', ')}: the weights `{name}` are missing, and {problem}")
    return problems


def _one_per_experiment(replicates: Iterable[Replicate]) -> Iterable[Replicate]:
    return {
        replicate.experiment: replicate for replicate in replicates if isinstance(replicate.entry, Experiment)
    }.values()


def _incompatibilities(replicate: Replicate, start: ImportedStart) -> list[str]:
    source = SOURCES.get(start.name.removeprefix(IMPORTED))
    path = replicate.layout.start(start.name)
    if path.is_file():
        config = read_weights_config(path)
    else:
        # The options of a file that the user has yet to import are not known before that.
        config = source.config() if source is not None and (source.url or source.hub) else None
    if config is None:
        # The training job checks the tensors when it loads them.
        return []
    if config.two_dimensional:
        return inflation_incompatibilities(replicate.model, config.model)
    reasons = incompatibilities(replicate.model, start.modality, config.model, config.modality)
    if not reasons and replicate.recipe.steps == 0 and config.modality != start.modality:
        return [f"its input is {config.modality}, not {start.modality}, and the recipe trains nothing (`steps: 0`)"]
    return reasons


def _unfetchable(name: str, replicate: Replicate) -> str | None:
    """Explain why missing imported weights cannot be downloaded and what to do; None if there is no problem."""
    path = replicate.layout.start(name)
    source = SOURCES.get(name.removeprefix(IMPORTED))
    if path.is_file():
        return None
    if source is None:
        return f"you have to import them: flowdistill weights import SOURCE FILE --output {path}"
    problem = unfetchable(name.removeprefix(IMPORTED), source, replicate.layout)
    if problem is None:
        return None
    if name in replicate.objective.first_weights.values():
        settings = ", ".join(f"{key}: {value}" for key, value in replicate.objective.random_start.items())
        return f"{problem}; copy your own weights to {path}; or set `{settings}` in the objective."
    rgb_weights = _rgb_counterpart(replicate)
    if rgb_weights is not None:
        key = f"experiments.{replicate.experiment}.init_from"
        return (
            f"{problem}; use your own checkpoint with --set {key}=FILE; or accept a weaker teacher that starts from "
            f"the RGB weights, with --set {key}={rgb_weights}"
        )
    if replicate.trained.init_from == IMAGENET:
        own_file = "--config init_from=FILE"
        random = "--config init_from=random"
    else:
        own_file = "`init_from: FILE` in the configuration"
        random = "`init_from: random`"
    if replicate.recipe.steps == 0:
        # Other weights would make it a different experiment.
        return f"{problem}; or leave out the experiment."
    return f"{problem}; use your own checkpoint with {own_file}; or start from random weights with {random}."


def _rgb_counterpart(teacher: Replicate) -> str | None:
    """Return the published RGB weights of a student, if its teacher starts from their publisher's flow weights."""
    for student in trained_experiments(teacher.configuration).values():
        name = student.init_from.removeprefix(IMPORTED)
        source = SOURCES.get(name)
        if student.teacher != teacher.experiment or source is None or source.modality != "rgb":
            continue
        if teacher.first_weights == f"{IMPORTED}{source.flow_weights}" and teacher.recipe.steps != 0:
            return name
    return None


def _named_weights(config: Config, artifacts: Iterable[str]) -> dict[tuple[str, ...], str]:
    """Map each Hub ``(model,)`` and torchvision ``(model, weights)`` that the artifacts need to its config key."""
    keys: dict[tuple[str, ...], str] = {}
    for artifact in artifacts:
        match artifact.split("/"):
            case ["motion", _, _, name, _]:
                raft_weights = config.motions[name].parsed_parameters.named_weights
                if raft_weights:
                    keys.setdefault(raft_weights, f"motions.{name}")
            case ["experiments", name, *_]:
                entry = config.experiments[name]
                if isinstance(entry, Experiment) and entry.model.name == "hub":
                    backbone = PretrainedOptions(**entry.model.options).backbone
                    keys.setdefault((backbone,), f"experiments.{name}.model.options.backbone")
            case ["proposals", _, _, name, _]:
                detector = config.proposals[name]
                if isinstance(detector, HubDetector):
                    keys.setdefault((detector.model,), f"proposals.{name}")
                if isinstance(detector, TorchvisionDetector) and detector.weights_file is None:
                    keys.setdefault((detector.model, detector.weights), f"proposals.{name}")

    return keys


def fetch_named_weights(config: Config, artifacts: Iterable[str]) -> None:
    """Download the Hub and torchvision weights that the given artifacts need into each library's cache."""
    for (model, *weights), key in _named_weights(config, artifacts).items():
        # Imported here, because torchvision takes seconds to load.
        from pipeline_lib.models.pretrained import hub, torchvision_weights

        try:
            if weights:
                torchvision_weights.fetch(model, *weights)
            else:
                hub.fetch(model)
        except UserError as error:
            raise UserError(f"{key}: {error}") from None

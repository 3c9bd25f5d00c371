"""Check and fetch pretrained weights before any job runs.

Frame extraction can take days before a training job loads its initial weights, so problems should be found up front.
The checks need only the file's header or, if the file has not been downloaded, the table of public sources.
"""

import functools
import logging
from collections.abc import Iterable

from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.errors import combine_errors
from pipeline_lib.config.experiments import IMAGENET, IMPORTED, Experiment
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.model_options import PretrainedOptions
from pipeline_lib.config.models import ModelConfig, incompatibilities, inflation_incompatibilities
from pipeline_lib.config.proposals import HubDetector, TorchvisionDetector
from pipeline_lib.config.registry import streams
from pipeline_lib.config.root import Config
from pipeline_lib.models.pretrained.hub import unfetchable
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.orchestration.replicate import Run
from pipeline_lib.utils.errors import UserError, first_few

logger = logging.getLogger(__name__)


def check_starts(runs: Iterable[Run]) -> None:
    """Raise one ``UserError`` that lists every run whose imported weights are incompatible with its model."""
    problems = []
    for run in filter(_starts_imported, _one_per_experiment(runs)):
        reasons = _incompatibilities(run)
        if reasons:
            problems.append(
                f"{_key(run)}: the weights of `{run.first_weights}` do not fit: {'; '.join(reasons)}. Set `model` and "
                "its options to match the file, or choose different weights (docs/models.md)."
            )
    if problems:
        raise combine_errors(problems)


def check_fetchable(runs: Iterable[Run], *, is_dry: bool) -> None:
    """Raise one ``UserError`` that lists all missing weights that cannot be downloaded. A dry run only warns."""
    readers: dict[str, dict[str, Run]] = {}
    for run in _one_per_experiment(runs):
        if _starts_imported(run):
            readers.setdefault(run.first_weights, {}).setdefault(_key(run), run)
        for name in run.objective.first_weights.values():
            readers.setdefault(name, {})[f"experiments.{run.experiment}.objective"] = run
    problems = []
    for name, runs_by_key in readers.items():
        problem = _unfetchable(name, next(iter(runs_by_key.values())))
        if problem:
            problems.append(f"{first_few(runs_by_key, 3, ', ')}: the weights `{name}` are missing, and {problem}")
    if problems and not is_dry:
        raise combine_errors(problems)
    for problem in problems:
        _warn(problem)


@functools.cache
def _warn(problem: str) -> None:
    logger.warning(f"warning: {problem}")


def _one_per_experiment(runs: Iterable[Run]) -> Iterable[Run]:
    return {run.experiment: run for run in runs if isinstance(run.entry, Experiment)}.values()


def _starts_imported(run: Run) -> bool:
    """Return whether a run is initialized directly from imported weights."""
    return run.first_weights.startswith(IMPORTED) and run.init_from is None


def _key(run: Run) -> str:
    """Return the configuration key that sets a run's initial weights."""
    by_switch = run.trained.init_from == IMAGENET and run.configuration.init_from != IMAGENET
    return "init_from" if by_switch else f"experiments.{run.experiment}.init_from"


def _incompatibilities(run: Run) -> list[str]:
    path = run.layout.start(run.first_weights)
    source = SOURCES.get(run.first_weights.removeprefix(IMPORTED))
    if path.is_file():
        metadata = read_metadata(path)
        # If the file has no config, the training job checks the tensors when it loads them.
        if "config" not in metadata:
            return []
        config = InferenceConfig.from_metadata(metadata, path)
    elif source is not None and (source.url or source.hub):
        model = ModelConfig(name=source.model, options=source.options or {})
        config = InferenceConfig(model=model, modality=source.modality or "rgb", two_dimensional=source.two_dimensional)
    else:
        # The user has yet to import this file, and may choose different options for it.
        return []
    if config.two_dimensional:
        return inflation_incompatibilities(run.model, config.model)
    return incompatibilities(run.model, streams(run.trained.modality)[0], config.model, config.modality)


def _unfetchable(name: str, run: Run) -> str | None:
    """Explain why missing imported weights cannot be downloaded and what to do; None if there is no problem."""
    path = run.layout.start(name)
    source = SOURCES.get(name.removeprefix(IMPORTED))
    if path.is_file():
        return None
    if source is None:
        return f"you have to import them: flowdistill weights import SOURCE FILE --output {path}"
    problem = unfetchable(name.removeprefix(IMPORTED), source, run.layout)
    if problem is None:
        return None
    if name in run.objective.first_weights.values():
        settings = ", ".join(f"{key}: {value}" for key, value in run.objective.random_start.items())
        return f"{problem}; copy your own weights to {path}; or set `{settings}` in the objective."
    if run.trained.init_from == IMAGENET:
        imported = "--config init_from=imported/NAME"
        random = "--config init_from=random"
    else:
        imported, random = (f"`init_from: {init_from}` in the experiment" for init_from in ("imported/NAME", "random"))
    other = f"start from random weights with {random}" if run.recipe.steps != 0 else "leave out the experiment"
    return f"{problem}; use your own weights with {imported}; or {other}."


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

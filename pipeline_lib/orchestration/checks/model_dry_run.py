"""Build the models of pending jobs and try them on dummy inputs. ``preflight`` runs this module as a subprocess.

Networks run on PyTorch's meta device, which computes only shapes, so the checks need neither videos nor a GPU.
"""

import json
import sys
import traceback
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch

from pipeline_lib.artifacts.plugin_reads import recording_reads, undeclared_reads
from pipeline_lib.config.data import Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import MotionSpec, ProposalsSpec, TrainingSpec
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.proposals import HubDetector, PersonDetector
from pipeline_lib.config.registry import CHANNELS, PLUGINS
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_network
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.objectives.base import Outputs, TrainingObjective
from pipeline_lib.orchestration.checks.input_size import InputSize
from pipeline_lib.orchestration.checks.pretrained import flow_mismatch
from pipeline_lib.orchestration.runtime.snapshot import local_plugins
from pipeline_lib.plugins import load_plugins
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError

# These errors do not depend on the input. Any other error may be due to the dummy data or to the missing GPU.
_CERTAIN_ERRORS = (UserError, NameError, FileNotFoundError)
_BATCH_SIZE = 2


class _NotDownloadedError(Exception):
    """A Hub model cannot be checked. A dry run downloads nothing, and otherwise the download reports the error."""


def check_training(spec: TrainingSpec, protocols: Mapping[str, EvalConfig], num_classes: int | None) -> list[str]:
    """Check that an experiment's model accepts its clips, and that its loss can be computed.

    Args:
        spec: The spec of the training job.
        protocols: The experiment's evaluation protocols by name.
        num_classes: The number of classes in the dataset, or None if its manifest has not been built yet.

    Returns:
        Warnings about the model.

    Raises:
        UserError: If the training or one of its evaluations would fail. Plug-ins can raise any other error.
    """
    student = _build(spec, num_classes or 2)
    teacher = _build(spec.teacher, num_classes or 2) if spec.teacher else None
    _check_input_size(spec, protocols, student)

    sampling = spec.recipe.sampling
    try:
        student.endpoint_shapes(None, sampling.num_frames, sampling.crop)
    except RuntimeError as error:
        # Do not blame the model if an operator lacks meta device support or the number of classes was guessed.
        if num_classes is None or isinstance(error, NotImplementedError) or "meta" in str(error).lower():
            raise
        shape = (student.input.channels, sampling.num_frames, sampling.crop, sampling.crop)
        raise UserError(f"{spec.model.name} fails on clips of the shape (C, T, H, W) = {shape}: {error}") from error

    objective = build_objective(spec)
    module = objective.attach(student)
    # An adapter guarantees matching shapes, and the other built-in losses are covered by the configuration checks.
    is_plain_distillation = spec.objective.name == "distillation" and not hasattr(module, "adapter")
    if is_plain_distillation or spec.objective.name in PLUGINS["objective"]:
        _try_loss(objective, student, teacher)

    # Of the Hub's models, only those for video have a number of frames.
    if spec.model.name == "hub" and not student.input.num_frames:
        return [
            f"{spec.model.options['backbone']} is an image model. Its features are averaged over the frames, so it "
            "ignores their order, and cannot learn the direction of a motion. For that, choose a video model "
            "(docs/models.md)."
        ]
    return []


def _require_download(name: str) -> None:
    try:
        fetch(name)
    except UserError:
        raise _NotDownloadedError(f"{name} has not been downloaded") from None


def _build(spec: TrainingSpec, num_classes: int) -> VideoNetwork:
    if spec.model.name == "hub":
        _require_download(spec.model.options["backbone"])
    return build_network(spec.model, num_classes, spec.modality)


def _check_input_size(spec: TrainingSpec, protocols: Mapping[str, EvalConfig], student: VideoNetwork) -> None:
    sampling = spec.recipe.sampling
    size = InputSize("the model", student.input.num_frames, student.input.side)
    problems = [size.sampling_problem(sampling)]
    if spec.objective.needs_keyframes:
        problems.append(size.detection_problem())
    else:
        problems += [size.protocol_problem(name, protocol) for name, protocol in protocols.items()]
    if any(problems):
        raise UserError(" ".join(filter(None, problems)))


def _try_loss(objective: TrainingObjective, student: VideoNetwork, teacher: VideoNetwork | None) -> None:
    """Compute the loss on random tensors that have the shapes of the networks' outputs."""
    spec = objective.spec
    sampling = spec.recipe.sampling

    def forward(network: VideoNetwork, _clip: torch.Tensor, names: Sequence[str]) -> Outputs:
        clips = spec.teacher.recipe.sampling if spec.teacher and network is teacher else sampling
        shapes = network.endpoint_shapes(names, clips.num_frames, clips.crop)
        return {name: torch.rand(_BATCH_SIZE, *shape, requires_grad=True) for name, shape in shapes.items()}

    batch = {name: torch.zeros(_BATCH_SIZE, dtype=torch.int64) for name in ("labels", "videos", "samples")}
    batch["flow_scale"] = torch.ones(_BATCH_SIZE, 2)
    for modality in objective.modalities:
        batch[modality] = torch.rand(_BATCH_SIZE, CHANNELS[modality], sampling.num_frames, sampling.crop, sampling.crop)
    try:
        objective.losses(partial(forward, student), batch, None if teacher is None else partial(forward, teacher))
    except KeyError as error:
        if error.args[0] not in CHANNELS:
            raise
        raise UserError(
            f"the loss reads batch[{error}], so pass modalities=[{error}] to register_objective."
        ) from error


def _check_checkpoint(request: Mapping[str, Any]) -> list[str]:
    """Convert a user's checkpoint, and warn about each experiment that would feed it another kind of flow."""
    from pipeline_lib.models.pretrained.importer import convert_file

    _, config = convert_file(Path(request["file"]), ModelConfig.model_validate_json(request["spec"]))
    warnings = []
    if config.modality == "flow":
        for experiment, motion in request["motions"].items():
            warnings += flow_mismatch(experiment, Motion.model_validate_json(motion), config.motion)
    return warnings


def _check(request: Mapping[str, Any]) -> list[str]:
    """Check one request, and return its warnings."""
    section = request["key"].partition(".")[0]
    if "file" in request:
        return _check_checkpoint(request)
    if section == "experiments":
        protocols = {name: EvalConfig.model_validate_json(text) for name, text in request["protocols"].items()}
        return check_training(TrainingSpec.model_validate_json(request["spec"]), protocols, request["num_classes"])
    if section == "hardware":
        from pipeline_lib.motion.tvl1.method import start_triton

        start_triton()
    elif section == "motions":
        from pipeline_lib.motion.base import create_method

        motion = MotionSpec.model_validate_json(request["spec"]).motion_kind
        create_method(motion, torch.device("cpu"), 1)
    else:
        from pipeline_lib.tasks.detection.proposals import load_detector

        detector = ProposalsSpec.model_validate_json(request["spec"]).proposals
        assert isinstance(detector, PersonDetector)
        if isinstance(detector, HubDetector):
            _require_download(detector.model)
        load_detector(detector, "cpu")
    return []


def _findings(requests: Sequence[Mapping[str, Any]]) -> tuple[list[str], list[str]]:
    """Check each request, and return the errors and the warnings."""
    errors = []
    warnings = []
    for request in requests:
        try:
            warnings += _check(request)
        except _NotDownloadedError as error:
            warnings.append(f"{request['key']} was not checked, because {error}.")
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            reason = f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"
            if isinstance(error, _CERTAIN_ERRORS):
                errors.append(f"{request['key']}: {error if isinstance(error, UserError) else reason}")
            elif request.get("num_classes", 0) is not None:
                warnings.append(f"{request['key']} failed on dummy inputs, so its job may fail too. {reason}")
    return errors, warnings


def main() -> None:
    """Read the plug-ins and requests from standard input, and write the findings to the file named by the argument."""
    message = json.load(sys.stdin)
    with recording_reads():
        load_plugins(message["plugins"])
        errors, warnings = _findings(message["requests"])
    errors += undeclared_reads(local_plugins())
    Path(sys.argv[1]).write_text(json.dumps({"errors": errors, "warnings": warnings}), encoding="utf-8")


if __name__ == "__main__":
    main()

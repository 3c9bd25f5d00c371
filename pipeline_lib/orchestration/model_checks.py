"""Build the models of pending jobs and try them on dummy inputs. ``preflight`` runs this module as a subprocess.

Networks run on PyTorch's meta device, which computes only shapes, so the checks need neither videos nor a GPU.
"""

import json
import os
import re
import sys
import traceback
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.util import source_from_cache
from pathlib import Path
from typing import Any, NamedTuple

import torch

from pipeline_lib.artifacts.plugin_files import data_files, plugin_root, source_files
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import MotionSpec, ProposalsSpec, TrainingSpec
from pipeline_lib.config.proposals import HubDetector, PersonDetector
from pipeline_lib.config.registry import CHANNELS, PLUGINS
from pipeline_lib.models.base import ClipInput, VideoNetwork
from pipeline_lib.models.build import build_network
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.objectives.base import Outputs, TrainingObjective
from pipeline_lib.orchestration.snapshot import local_plugins
from pipeline_lib.plugins import load_plugins
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.caches import PACKAGE, PACKAGE_NAMES
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

# These errors do not depend on the input. Any other error may be due to the dummy data or to the missing GPU.
_CERTAIN_ERRORS = (UserError, NameError, FileNotFoundError)
_BATCH_SIZE = 2
# These packages open the files that their caller names. Other libraries also have files of their own, such as caches.
_FILE_READERS = sys.stdlib_module_names | {"numpy", "pandas", "scipy", "torch.serialization", "PIL"}


class _NotDownloadedError(Exception):
    """A Hub model cannot be checked. A dry run downloads nothing, and otherwise the download reports the error."""


def check_training(spec: TrainingSpec, protocols: Mapping[str, EvalConfig], num_classes: int | None) -> None:
    """Check that an experiment's model and teacher accept its clips, and that its loss can be computed.

    Args:
        spec: The spec of the training job.
        protocols: The experiment's evaluation protocols by name.
        num_classes: The number of classes in the dataset, or None if its manifest has not been built yet.

    Raises:
        UserError: If the training or one of its evaluations would fail. Plug-ins can raise any other error.
    """
    student = _build(spec, num_classes or 2)
    teacher = _build(spec.teacher, num_classes or 2) if spec.teacher else None
    problems = [*_clip_problems("the model", student.input, spec), *_protocol_problems(student.input, spec, protocols)]
    if teacher is not None:
        problems += _clip_problems("the teacher, which sees the student's clips,", teacher.input, spec)
    if problems:
        raise UserError("; ".join(problems) + ".")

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


def _require_download(name: str) -> None:
    try:
        fetch(name)
    except UserError:
        raise _NotDownloadedError(f"{name} has not been downloaded") from None


def _build(spec: TrainingSpec, num_classes: int) -> VideoNetwork:
    if spec.model.name == "hub":
        _require_download(spec.model.options["backbone"])
    return build_network(spec.model, num_classes, spec.modality)


def _clip_problems(subject: str, required: ClipInput, spec: TrainingSpec) -> Iterator[str]:
    sampling = spec.recipe.sampling
    changes: dict[str, Any] = {}
    if required.num_frames not in (None, sampling.num_frames):
        changes["num_frames"] = required.num_frames
    if required.side and required.side != sampling.crop:
        changes["crop"] = required.side
        # The frames must be at least as large as the crop.
        for key, sides in (("resize", sampling.resize), ("short_side", sampling.short_side)):
            if sides and min(sides) < required.side:
                changes[key] = [round(side * required.side / sampling.crop) for side in sides]
    if changes:
        values = ", ".join(f"{key}: {value}" for key, value in changes.items())
        yield (
            f"{subject} does not accept clips of {sampling.num_frames} frames and {sampling.crop}×{sampling.crop} "
            f"pixels, so set `overrides: {{sampling: {{{values}}}}}` in this experiment"
        )


def _protocol_problems(required: ClipInput, spec: TrainingSpec, protocols: Mapping[str, EvalConfig]) -> Iterator[str]:
    if spec.objective.needs_keyframes:
        if required.side:
            yield "detection uses whole frames, so choose a model that accepts any input size"
        return
    for name, protocol in protocols.items():
        has_other_length = protocol.num_clips == "all_frames" or protocol.num_frames not in (None, required.num_frames)
        if (required.num_frames and has_other_length) or (required.side and protocol.crop not in (None, required.side)):
            yield f"the model does not accept the clips of the protocol `{name}`, so replace it with `ten_clips`"


def _try_loss(objective: TrainingObjective, student: VideoNetwork, teacher: VideoNetwork | None) -> None:
    """Compute the loss on random tensors that have the shapes of the networks' outputs."""
    sampling = objective.spec.recipe.sampling

    def forward(network: VideoNetwork, _clip: torch.Tensor, names: Sequence[str]) -> Outputs:
        shapes = network.endpoint_shapes(names, sampling.num_frames, sampling.crop)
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


def _check(request: Mapping[str, Any]) -> None:
    section = request["key"].partition(".")[0]
    if section == "experiments":
        protocols = {name: EvalConfig.model_validate_json(text) for name, text in request["protocols"].items()}
        check_training(TrainingSpec.model_validate_json(request["spec"]), protocols, request["num_classes"])
    elif section == "hardware":
        try:
            choose_device("cuda")
        except UserError as error:
            raise UserError(str(error).replace("hardware.device: cuda", "this target needs a GPU", 1)) from None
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


class _Read(NamedTuple):
    """A file that was opened, and the source files on the call stack: innermost first, without ``_FILE_READERS``."""

    path: Path
    callers: tuple[str, ...]


def _normalized(path: str | Path) -> Path:
    """Make a path absolute without following links, because a snapshot stores a file by the name it is opened with."""
    return Path(os.path.normpath(Path(path).absolute()))


def _record_reads() -> set[_Read]:
    """Start recording the files that are opened for reading, including imported modules."""
    reads = set()

    def record(event: str, arguments: tuple[Any, ...]) -> None:
        if event != "open" or isinstance(arguments[0], int) or arguments[2] & (os.O_WRONLY | os.O_RDWR):
            return
        path = _normalized(os.fsdecode(arguments[0]))
        if any(map(path.is_relative_to, (Path(sys.prefix), *map(PACKAGE.with_name, PACKAGE_NAMES)))):
            return
        with suppress(ValueError):
            path = Path(source_from_cache(path))

        callers = []
        for frame, _ in traceback.walk_stack(sys._getframe().f_back):
            module = str(frame.f_globals.get("__name__"))
            if module not in _FILE_READERS and module.partition(".")[0] not in _FILE_READERS:
                callers.append(frame.f_code.co_filename)
        reads.add(_Read(path, tuple(callers)))

    sys.addaudithook(record)
    return reads


def _files_read_by(module: str, reads: Iterable[_Read], search_path: Sequence[str]) -> Iterator[Path]:
    """Yield the files that a plug-in has read in or next to its folder, without the files of its libraries.

    Args:
        module: The name of the plug-in's module.
        reads: The result of ``_record_reads``.
        search_path: ``sys.path`` before the plug-ins were loaded. Modules on it belong to the environment.
    """
    root = plugin_root(module).absolute()
    sources = {str(root / name) for name in source_files(module)}
    root = _normalized(root)
    import_folders = set(map(_normalized, sys.path))
    environment = set(map(_normalized, search_path))

    for path, callers in reads:
        if sources.isdisjoint(callers) or not path.is_relative_to(root.parent) or not path.is_file():
            continue
        is_inside = path.is_relative_to(root)
        # Hidden folders and package metadata belong to the libraries that the plug-in imports.
        if re.search(r"(^|/)\.\w|-info/|-packages/", path.relative_to(root if is_inside else root.parent).as_posix()):
            continue
        if path.suffix == ".py":
            import_folder = next((folder for folder in path.parents if folder in import_folders), None)
            if import_folder and import_folder not in environment:
                yield path
        elif is_inside or (path.suffix and callers[0] in sources):
            yield path


def _untracked_files(reads: Sequence[_Read], search_path: Sequence[str], specs: Sequence[Any]) -> Iterator[str]:
    """Yield an error for each plug-in that has read files that are neither hashed nor frozen."""
    modules = local_plugins()
    code = {(plugin_root(module) / name).resolve() for module in modules for name in source_files(module)}
    for module in modules:
        source = Path(str(sys.modules[module].__file__))
        tracked = set(data_files(module, {"specs": specs}).values())
        known = code | {path.resolve() for path in tracked}
        untracked = {path for path in _files_read_by(module, reads, search_path) if path.resolve() not in known}
        if untracked:
            names = sorted(os.path.relpath(path, source.parent) for path in untracked | tracked)
            yield (
                f"{source} reads {min(untracked)}, which cannot be detected automatically, so the file would be "
                f"neither hashed nor frozen. Add `DATA_FILES = {json.dumps(names)}` to the plug-in (docs/plugins.md)."
            )


def main() -> None:
    """Read the plug-ins and requests from standard input, and write the findings to the file named by the argument."""
    message = json.load(sys.stdin)
    reads = _record_reads()
    search_path = list(sys.path)
    load_plugins(message["plugins"])

    errors = []
    warnings = []
    for request in message["requests"]:
        try:
            _check(request)
        except _NotDownloadedError as error:
            warnings.append(f"{request['key']} was not checked, because {error}.")
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            reason = f"{type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"
            if isinstance(error, _CERTAIN_ERRORS):
                errors.append(f"{request['key']}: {error if isinstance(error, UserError) else reason}")
            elif request.get("num_classes", 0) is not None:
                warnings.append(f"{request['key']} failed on dummy inputs, so its job may fail too. {reason}")

    specs = [json.loads(request["spec"]) for request in message["requests"]]
    errors += _untracked_files(list(reads), search_path, specs)
    Path(sys.argv[1]).write_text(json.dumps({"errors": errors, "warnings": warnings}), encoding="utf-8")


if __name__ == "__main__":
    main()

"""Create models by name, and find and load their weights."""

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import safetensors.torch

from flowdistill.encoders.backbones import fetch_backbone
from flowdistill.encoders.fitted_model import FusedModel
from flowdistill.inference.adapters import ClipAdapter, ViewAdapter
from flowdistill.inference.encoder_plugins import load_encoder_plugins
from flowdistill.inference.export import MEMBERS_FOLDER, LoadedWeights
from flowdistill.inference.predictor import EnsemblePredictor, FittedKind, Predictor
from flowdistill.runs.distill_folder import DistillFolder
from flowdistill.runs.layout import ENSEMBLE_FILE, FUSION
from flowdistill.runs.model_names import locate_model, main_evaluation, protocol_of, trained_weights
from flowdistill.runs.options import locate_backbone, run_plugins
from flowdistill.runs.spec import FusedConfig, find_model, run_layout
from pipeline_lib.artifacts.evaluations import was_computed_from
from pipeline_lib.artifacts.fingerprint import PLUGIN_PREFIX
from pipeline_lib.artifacts.layout import METRICS, Layout
from pipeline_lib.artifacts.plugin_edits import check_unedited
from pipeline_lib.artifacts.provenance import artifact_digest, read_metadata, read_weights_file
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import Averaged
from pipeline_lib.config.inference import EnsembleConfig
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.registry import plugin_modules
from pipeline_lib.evaluation.evaluate import load_trained
from pipeline_lib.loading.training_clips import Range
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_model
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import as_weights_file, serialize_weights
from pipeline_lib.models.pretrained.importer import find_imported
from pipeline_lib.plugins import list_models, load_plugins
from pipeline_lib.tasks.files import read_metrics
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)


def load_model(
    name: str | Path,
    root: str | Path | None = None,
    *,
    split: int | None = None,
    seed: int | None = None,
    device: str = "auto",
    num_threads: int = 1,
    plugins: Iterable[str | Path] = (),
    backbone: str | Path | None = None,
) -> Predictor:
    """Load a trained or pretrained model for inference.

    By default, an experiment or an ensemble reproduces its evaluation with the first of its ``protocols``.

    Args:
        name: The output folder of ``flowdistill distill``, ``fit`` or ``export``, the name of a trained experiment, the
            path of a ``.safetensors`` file or of a training's checkpoint, or a pretrained source such as
            ``torchvision/r2plus1d_18``, which is downloaded on first use. A folder of ``distill`` stands for its
            default student, and ``FOLDER/baseline`` for another of its models. A warning is logged if that model is
            stale.
        root: The output root that holds experiments and downloads. The default is ``output``.
        split: The dataset split of the experiment's run. The default is 1, or the first in a folder of ``distill``.
        seed: The seed of the experiment's run. The default is 0, or the first in a folder of ``distill``.
        device: ``auto``, ``cpu`` or ``cuda``.
        num_threads: CPU threads for video decoding and optical flow.
        plugins: Plug-in files or modules to import first. A weights file only names its model and imports nothing.
            For a folder of ``distill`` or ``fit``, the plug-ins in its config are imported instead, but only if you
            have named or approved them on this machine (docs/sharing.md).
        backbone: For a model from ``fit``, the new path of its backbone if that has moved since training.

    Raises:
        UserError: If the weights are missing, corrupt, from a newer version, or cannot be downloaded, or if
            the backbone is not the one that the model was trained with.

    Examples:
        >>> from flowdistill import load_model
        >>> predictor = load_model("d3d_demo", device="cpu")
        >>> len(predictor.predict("video.mp4").topk(3))
        3
        >>> predictor.model.training
        False
    """
    plugins = [plugins] if isinstance(plugins, str | Path) else plugins
    folder = DistillFolder.find(name)
    if folder is not None:
        plugins = plugins or folder.approved_plugins()
        folder.warn_if_stale(split, seed)

    path = locate_model(name, root, split, seed)
    if find_model(path):
        load_encoder_plugins(plugins or run_plugins(Path(name)))
        weights = LoadedWeights(path.absolute(), *read_weights_file(path))
        kind = _fitted_kind(weights)
        model = _load_fused_model(kind, weights, backbone, device)
        adapter = kind.adapter_type(model, str(name), run_layout(Path(name)), num_threads)
        return kind.predictor_type(adapter, num_threads, weights)
    load_plugins(plugins)
    if backbone is not None:
        raise UserError(f"backbone applies only to a model from `fit`, not to {name}.")

    if path.name == ENSEMBLE_FILE:
        return _load_exported_ensemble(path.parent, device, num_threads)
    if path.name == METRICS:
        return _load_ensemble(path.parent, device, num_threads)
    return _load_network(path, device, num_threads)


def _load_network(path: Path, device: str, num_threads: int, evaluation: Path | None = None) -> Predictor:
    """Load a weights file, with the protocol of the given evaluation or else of its main one."""
    with as_weights_file(path) as file:
        weights = LoadedWeights(path.absolute(), *read_weights_file(file))
        trained = load_trained(file, device)
        if read_metadata(file).get("provenance") != weights.metadata.get("provenance"):
            raise UserError(f"{path} was replaced while it was being loaded. Try again.")
    config = trained.config
    if config.frame_format is None:
        raise UserError(f"{path} does not record its frame format. Train the model again.")
    _check_model_plugin(config.model.name)

    # Changing an experiment's protocols does not rewrite its weights.
    evaluation = evaluation or main_evaluation(weights.evaluations(), config.protocol)
    protocol = protocol_of(evaluation) if evaluation and config.task == "classification" else None
    if protocol and protocol != config.protocol:
        trained = replace(trained, config=config.model_copy(update={"protocol": protocol}))
        weights.metadata["config"]["protocol"] = protocol.model_dump(mode="json")
        weights = weights._replace(content=serialize_weights(safetensors.torch.load(weights.content), weights.metadata))

    training_clips = {name: Range(*values) for name, values in weights.metadata.get("training_clips", {}).items()}
    return Predictor(ClipAdapter(trained, num_threads, training_clips), num_threads, weights)


def _load_ensemble(evaluation: Path, device: str, num_threads: int) -> EnsemblePredictor:
    """Load the ensemble whose evaluation is in the given folder."""
    layout = Layout.above(evaluation / METRICS)
    assert layout is not None
    metrics = read_metrics(evaluation / METRICS)
    name = metrics["experiment"]
    all_weights = metrics.get("weights") or [1 / len(metrics["members"])] * len(metrics["members"])
    weights = {member: weight for member, weight in zip(metrics["members"], all_weights, strict=True) if weight}

    members = []
    for member in weights:
        experiment, _, replicate = member.partition("/")
        split, seed = map(int, replicate.split("-"))
        path = trained_weights(layout, experiment, split, seed)
        # A member can have other views than the ensemble's protocol, so they come from its own evaluation.
        scores = layout.scores(experiment, split, seed, evaluation.name)
        members.append(_load_network(path, device, num_threads, scores.parent))

        is_current = was_computed_from(scores.parent, artifact_digest(path))
        if not is_current or (scores.is_file() and not was_computed_from(evaluation, artifact_digest(scores))):
            logger.warning(f"{member} has changed since {name} was evaluated. Run the workflow again to update it.")
            metrics["metrics"] = {}

    summary = {key: metrics[key] for key in ("num_videos", "metrics")}
    ensemble = EnsembleConfig(
        name=name,
        weights=weights.values(),
        average=metrics["average"],
        # The score file has one row per video unless the members had the same views.
        per_view=metrics.get("num_clips", 0) > metrics["num_videos"],
        evaluations={evaluation.name: summary} if metrics["metrics"] else {},
    )
    return EnsemblePredictor(members, ensemble)


def _load_exported_ensemble(folder: Path, device: str, num_threads: int) -> EnsemblePredictor:
    path = folder / ENSEMBLE_FILE
    try:
        ensemble = EnsembleConfig.model_validate_json(path.read_bytes())
    except ValueError:
        raise UserError(f"{path} is damaged, or from another version of flowdistill. Export the model again.") from None
    files = [folder / MEMBERS_FOLDER / str(number) / FUSION for number in range(len(ensemble.weights))]
    return EnsemblePredictor([_load_network(file, device, num_threads) for file in files], ensemble)


def average_models(models: Sequence[Predictor], average: Averaged = "scores") -> Predictor:
    """Combine models into an ensemble with equal weights. Return a single model unchanged."""
    if len(models) == 1:
        return models[0]
    name = " + ".join(model.name for model in models)
    return EnsemblePredictor(
        models, EnsembleConfig(name=name, weights=[1 / len(models)] * len(models), average=average)
    )


def _check_model_plugin(name: str) -> None:
    """Raise ``UserError`` if a model comes from a plug-in that has been edited since this process imported it."""
    for module in plugin_modules("model", name):
        check_unedited(module.removeprefix(PLUGIN_PREFIX))


def _fitted_kind(weights: LoadedWeights) -> FittedKind:
    """Decide whether a model from ``fit`` classifies clips or finds events. Nothing asks again after this."""
    if weights.metadata.get("config", {}).get("finds_events"):
        from flowdistill.events.predictor import EVENT_MODEL

        return EVENT_MODEL
    return FittedKind(FusedConfig, FusedModel, ViewAdapter, Predictor)


def _load_fused_model(kind: FittedKind, weights: LoadedWeights, backbone: str | Path | None, device: str) -> FusedModel:
    """Load a model from ``fit`` with the backbone that it was trained with, which may have moved to ``backbone``."""
    path, content, metadata = weights
    tensors = safetensors.torch.load(content)
    try:
        config = parsed(kind.config_type, metadata.get("config", {}), "config")
    except UserError:
        raise UserError(f"{path} is from another version of flowdistill, so run `flowdistill fit` again.") from None

    if config.backbone and config.int8:
        if device == "cuda":
            raise UserError(
                f"{path} uses an int8 backbone, which runs only on the CPU. Pass --device cpu, or device='cpu'."
            )
        device = "cpu"
    if config.backbone is None:
        if backbone is not None:
            raise UserError(f"{path} was trained without a backbone, so the backbone {backbone} cannot be used.")
        return kind.model_type(config, tensors, choose_device(device))
    try:
        location = fetch_backbone(
            str(backbone or locate_backbone(config.backbone, path)), config.encoders["appearance"].identity["backbone"]
        )
    except UserError as error:
        hint = "If the original backbone has moved, pass its new path as --backbone, or as `backbone` to load_model."
        raise UserError(str(error) if backbone else f"{error} {hint}") from None
    return kind.model_type(config, tensors, choose_device(device), str(location.absolute()))


def create_model(
    name: str,
    *,
    pretrained: bool = False,
    num_classes: int = 400,
    in_channels: int = 3,
    root: str | Path = "output",
    **options: Any,
) -> VideoNetwork:
    """Create a trainable model on the CPU.

    Args:
        name: One of :func:`flowdistill.list_models`.
        pretrained: Load Kinetics-400 weights, downloading them on first use. The classifier stays randomly
            initialized unless ``num_classes`` is 400.
        num_classes: Number of logits.
        in_channels: 3 for RGB, 2 for optical flow.
        root: The output root that pretrained weights are cached in.
        **options: Options of the architecture, such as ``depth_multiplier`` (docs/models.md).

    Returns:
        An ``nn.Module`` that maps float32 clips (B, in_channels, T, H, W) in [-1, 1] to logits (B, num_classes).

    Raises:
        UserError: If the name or an option is unknown, or the pretrained weights are unavailable or do not fit.

    Examples:
        >>> import torch
        >>> from flowdistill import create_model
        >>> model = create_model("s3dg_slim", num_classes=10, depth_multiplier=0.25)
        >>> model(torch.zeros(2, 3, 8, 64, 64)).shape
        torch.Size([2, 10])
    """
    load_plugins()
    _check_model_plugin(name)
    model = build_model(ModelConfig(name=name, options=options), num_classes, in_channels)
    if pretrained:
        available = list_models(pretrained=True)
        if name not in available:
            raise UserError(f"{name} has no pretrained weights. These models do: {', '.join(available)}.")
        initialize(model, find_imported(Layout(Path(root)), name))
    return model

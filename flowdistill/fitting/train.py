"""Describe what a fit trains on, and train a model on the stored features."""

import logging
import secrets
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from flowdistill.encoders.backbones import backbone_plugins, fetch_backbone, is_experiment, pin_backbone
from flowdistill.encoders.base import encoder_record, limited_threads
from flowdistill.fitting.assemble import Fitted
from flowdistill.fitting.features.embed import Embedder
from flowdistill.fitting.labels.manifest import build_manifest
from flowdistill.fitting.labels.reading import DATASET_NAME, Labels
from flowdistill.inference.encoder_plugins import load_encoder_plugins
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import BACKBONE_ALIASES, FitSpec
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.utils.errors import UserError, nearest
from pipeline_lib.utils.gpu import usable_gpus

logger = logging.getLogger(__name__)


class LabelKind(NamedTuple):
    """The steps of a fit that depend on the kind of its labels.

    Attributes:
        read_labels: Reads the labels that the options name.
        embedder_type: The class that computes the features of their videos.
        fit_model: Trains and evaluates a model, given the spec and the result of ``read_labels``.
    """

    read_labels: Callable[[FitOptions], Labels]
    embedder_type: type[Embedder]
    fit_model: Callable[[FitSpec, Any], Fitted]


def make_spec(run: Path, options: FitOptions, labels: Labels, num_cores: int) -> FitSpec:
    """Check and split the videos, and identify each by its content. The spec has no encoders yet.

    The manifest is written to a new folder, so that the folds never depend on an earlier fit, and a failed fit leaves
    the previous manifest intact.

    Args:
        run: The path of the run, as the user gave it.
        options: The options of this fit.
        labels: The labeled videos.
        num_cores: The number of processes that probe videos.
    """
    if labels.dataset.probe == "none":
        raise UserError("config.yaml: dataset.probe cannot be `none`, since videos are identified by their content.")

    layout = RunLayout(run.resolve())
    short_side = options.short_side or labels.short_side
    spec = FitSpec(
        run=layout.run,
        name=str(run),
        dataset=labels.dataset,
        # If there is a held-out set, the folds are not reported, so two of them are enough.
        num_folds=options.folds or (2 if labels.has_held_out_set else 3),
        manifest=layout.manifests() / secrets.token_hex(4),
        frame_format=FrameFormat(short_side=short_side, fps=30, jpeg_quality=100),
        encoder_options=labels.encoder_options,
        class_weights=options.class_weights,
    )
    try:
        build_manifest(labels, spec.num_folds, spec.manifest, layout.probes(), num_cores)
    except UserError as error:
        error.args = (str(error).replace(f"datasets.{DATASET_NAME}.", "dataset."),)
        raise

    return spec.model_copy(update={"footage": labels.footage(spec)})


def _plugin_encoders(options: FitOptions) -> list[str]:
    """Load the plug-ins. Return the encoders that the options name, or else all that the plug-ins register."""
    provided = load_encoder_plugins(options.plugins)
    for name in options.encoders:
        if name not in PLUGINS["encoder"]:
            raise UserError(f"--encoder: no --plugin registers `{name}`. {nearest(name, PLUGINS['encoder'])}")
    encoders = options.encoders or provided
    if options.plugins and not encoders and not backbone_plugins(options.backbone):
        raise UserError(f"--plugin: no encoder was found in {', '.join(options.plugins)}. Name one with --encoder.")
    return encoders


def with_encoders(spec: FitSpec, options: FitOptions, download: bool = True) -> FitSpec:
    """Add the backbone and the identity of each encoder to a spec.

    Args:
        spec: The result of ``make_spec``.
        options: The options of this fit.
        download: If False, as in a dry run, the plug-ins are checked but the spec is returned unchanged.
    """
    plugin_encoders = _plugin_encoders(options)
    if not download:
        return spec

    name = options.backbone or spec.backbone or "none"
    backbone = BACKBONE_ALIASES.get(name, name)
    int8 = True
    if backbone:
        try:
            backbone = pin_backbone(backbone)
            fetch_backbone(backbone)
        except UserError as error:
            raise UserError(f"{error} To use a local copy or no backbone, pass --backbone FOLDER or none.") from None
        int8 = not usable_gpus() if options.int8 is None else options.int8
    if is_experiment(backbone):
        if options.int8:
            raise UserError("An experiment cannot run in int8 as a backbone. Remove `int8` from the run's config.yaml.")
        int8 = False
    settings = spec.encoder_options.model_copy(update={"backbone": backbone, "int8": int8})

    records = {}
    for name in settings.encoder_names(plugin_encoders):
        records[name] = encoder_record(name, settings, spec.frame_format, spec.dataset.on_decode_error)
    return spec.model_copy(update={"encoders": records, "encoder_options": settings})


def train(spec: FitSpec, labels: Labels, kind: LabelKind) -> Fitted:
    """Fit and evaluate a model. The features of all videos in ``spec`` must be in the store.

    Raises:
        TooFewLabels: If no model can be both trained and evaluated.
    """
    logger.info("Training and cross-validating the model")
    # The number of threads affects rounding, and the model should not depend on --cores.
    with limited_threads(1):
        return kind.fit_model(spec, labels)

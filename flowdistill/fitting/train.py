"""Choose the encoders of a fit, and train a model on their stored features."""

import logging
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from functools import cache, partial
from pathlib import Path

from flowdistill.encoders.backbones import backbone_plugins, fetch_backbone, is_experiment, pin_backbone
from flowdistill.encoders.base import encoder_record, limited_threads
from flowdistill.fitting.assemble import Fitted
from flowdistill.fitting.extension import Extension
from flowdistill.fitting.history import add_model, saved_models
from flowdistill.fitting.report import evaluations
from flowdistill.fitting.run_folder import RunState
from flowdistill.inference.encoder_plugins import load_encoder_plugins
from flowdistill.runs.layout import FUSION, FUSION_PREDICTIONS, FUSION_REPORT, FUSION_RESULTS
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import BACKBONE_ALIASES, FitSpec, encoder_names
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import CorruptFileError, digest, file_digest
from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import check_companion, companion_digests, distribution_versions, make_record
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.models.io import save_weights
from pipeline_lib.utils.errors import TooFewLabels, UserError, nearest
from pipeline_lib.utils.gpu import usable_gpus
from pipeline_lib.utils.paths import stored_path

logger = logging.getLogger(__name__)

STAGE = "fuse"
"""The name of this stage in ``stages.lock`` and in the provenance of a model."""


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

    name = options.backbone or ("none" if spec.window else "xclip")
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
    spec = spec.model_copy(update={"backbone": backbone, "int8": int8})

    records = {}
    for name in encoder_names(plugin_encoders, backbone, spec.window):
        records[name] = encoder_record(name, spec.encoder_options, spec.frame_format, spec.dataset.on_decode_error)
    return spec.model_copy(update={"encoders": records})


@cache
def _loaded_code(modules: tuple[str, ...]) -> str:
    # Files that are edited later do not change the code that this process runs.
    return digest(code_identity(STAGE, [__name__, *modules]))


def training_key(spec: FitSpec, extension: Extension) -> str:
    """Hash everything that training depends on: the code, the spec and the contents of the manifest."""
    summary = read_summary(spec.manifest / SUMMARY)
    # The path of the regions file changes when the options are stored. `labels_digest` already covers its contents.
    values = spec.model_dump(mode="json", exclude={"manifest": True, "dataset": {"regions"}})
    return digest([_loaded_code(extension.measure_modules), values, summary.digest, summary.findings])


def _previous_model(spec: FitSpec, extension: Extension) -> Path | None:
    """Return the model of the latest fit if that fit had the same spec and its files are intact."""
    state = RunState.read(spec.run)
    if state is None or state.training_key != training_key(spec, extension):
        return None
    for weights in reversed(saved_models(spec.run).values()):
        if file_digest(weights) == state.model and weights.with_name(FUSION_REPORT).is_file():
            with suppress(OSError, CorruptFileError):
                for path in map(weights.with_name, (FUSION_RESULTS, FUSION_PREDICTIONS)):
                    check_companion(weights, path, path.read_bytes())
                return weights
    return None


def _save(spec: FitSpec, fitted: Fitted, extension: Extension, folder: Path) -> Path:
    """Write a model with its results, predictions and report. Its metadata lists the footage that it was given."""
    write_json(folder / FUSION_RESULTS, asdict(fitted.results))
    table = fitted.predictions
    videos = [stored_path(video, spec.run) for video in table["video"].to_pylist()]
    write_table(folder / FUSION_PREDICTIONS, table.set_column(table.column_names.index("video"), "video", [videos]))
    write_bytes(folder / FUSION_REPORT, fitted.report.encode())

    parameters = {"folds": spec.num_folds, "window": spec.window, "class_weights": spec.class_weights}
    inputs = {name: record.key for name, record in spec.encoders.items()}
    footage_keys = [footage.key for id, footage in spec.footage.items() if id not in spec.rejected]
    inputs["footage"] = digest(footage_keys)
    modules = [__name__, *extension.measure_modules]
    provenance = make_record(STAGE, modules, parameters, inputs, distribution_versions(["lightgbm", "numpy", "scipy"]))
    provenance |= companion_digests([folder / FUSION_RESULTS, folder / FUSION_PREDICTIONS])

    metadata = {"config": fitted.config.model_dump(mode="json"), "evaluations": evaluations(fitted.results)}
    save_weights(folder / FUSION, fitted.tensors, metadata | {"footage": footage_keys, "provenance": provenance})
    return folder / FUSION


def train(spec: FitSpec, extension: Extension, reuse: bool = True) -> Path:
    """Fit and evaluate a model on the stored features, and add it to the history of the run.

    Args:
        spec: The labeled videos and the encoders. All their features must be in the store.
        extension: Evaluates the measures of recordings.
        reuse: Whether to return the model of the latest fit if nothing has changed since.

    Returns:
        The model's file in ``RUN/models/``. It is not the current model yet.

    Raises:
        TooFewLabels: If no model can be both trained and evaluated.
    """
    if reuse:
        weights = _previous_model(spec, extension)
        if weights:
            return weights

    classes = read_summary(spec.manifest / SUMMARY).classes
    if len(classes) < 2 and spec.window:
        raise TooFewLabels("The recordings have no events. Code a few bouts of each class, and the time between them.")
    if len(classes) < 2:
        labeled = f"only one class ({classes[0]})" if classes else "no labels"
        raise TooFewLabels(f"The clips have {labeled}. Label a few clips from each of at least two classes.")

    # Only clips need scikit-learn, which takes over a second to import.
    if spec.window:
        from flowdistill.fitting.recordings.timelines import fit_timelines

        fit_model: Callable[[FitSpec], Fitted] = partial(fit_timelines, extension=extension)
    else:
        from flowdistill.fitting.clips import fit_clips

        fit_model = fit_clips

    logger.info("Training and cross-validating the model")
    # The number of threads affects rounding, and the model should not depend on --cores.
    with limited_threads(1):
        fitted = fit_model(spec)
    with tempfile.TemporaryDirectory(dir=spec.layout.root) as folder:
        return add_model(spec.run, _save(spec, fitted, extension, Path(folder)))

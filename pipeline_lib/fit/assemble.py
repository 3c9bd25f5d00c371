"""The stage that fits a model of clips or of events on stored features, and writes it with its evaluation."""

from collections.abc import Callable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import torch
from threadpoolctl import threadpool_limits

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import FUSION_PREDICTIONS, FUSION_REPORT, FUSION_RESULTS, Layout
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.provenance import artifact_digest, companion_digests, distribution_versions, require_record
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.fit import EncoderOptions, FeatureSpec, FusedConfig, FusionSpec
from pipeline_lib.encoders.base import Encoders, encoder_class
from pipeline_lib.encoders.store import FeatureStore
from pipeline_lib.fit.calibration import FusionWeights
from pipeline_lib.fit.cross_validation import HeadKey, SplitModel
from pipeline_lib.fit.evaluation import FitEvaluation
from pipeline_lib.fit.heads import fit_neighbors
from pipeline_lib.fit.report import evaluations
from pipeline_lib.fit.targets import evenly_spaced
from pipeline_lib.models.io import save_weights

_MAX_FAMILIARITY_SAMPLES = 3000


class Fitted(NamedTuple):
    """The final model, and the results, predictions and HTML report of its evaluation."""

    config: FusedConfig
    tensors: dict[str, torch.Tensor]
    results: FitEvaluation
    predictions: pa.Table
    report: str


def _familiarity_tensors(model: SplitModel, store: FeatureStore, feature: FeatureSpec) -> dict[str, torch.Tensor]:
    """Choose the references and the threshold that tell unfamiliar samples by some features."""
    rows = evenly_spaced(np.flatnonzero(model.split.head_weights), _MAX_FAMILIARITY_SAMPLES)
    groups = model.targets.groups[rows]
    if len(set(groups)) == 1:
        groups = model.split.inner_folds[rows]
    neighbors = fit_neighbors(store.features(feature.name, model.targets.ids, rows), groups)
    return {
        f"{feature.name}.references": torch.from_numpy(neighbors.references),
        f"{feature.name}.threshold": torch.tensor(neighbors.threshold),
    }


def assemble_model(
    spec: FusionSpec,
    model: SplitModel,
    fusion: FusionWeights[HeadKey],
    store: FeatureStore,
    parameters: Mapping[str, Any],
    classes: tuple[str, ...],
    thresholds: tuple[float, ...] | None,
) -> tuple[FusedConfig, dict[str, torch.Tensor]]:
    """Return the config and the tensors of a ``FusedModel``.

    Args:
        spec: The fusion.
        model: The heads of the final split.
        fusion: Their weights.
        store: The features that they were fitted on.
        parameters: The parameters in the provenance of these features.
        classes: The class names.
        thresholds: The threshold of each class, if several can be present at once.
    """
    tensors = model.tensors(fusion)
    features = tuple(dict.fromkeys(key.feature for key in fusion.weights))
    names = sorted({feature.encoder for feature in features})

    # One kind of features per encoder, from a view that the model computes anyway.
    views = {feature.view for feature in features}
    familiarity: dict[str, FeatureSpec] = {}
    for feature in store.specs.values():
        if feature.head.familiarity and feature.view in views and feature.encoder not in familiarity:
            familiarity[feature.encoder] = feature
            tensors |= _familiarity_tensors(model, store, feature)

    options = EncoderOptions(backbone=spec.fusion.backbone, int8=spec.fusion.int8, window=spec.window)
    saved = [name for name in names if encoder_class(name).is_saved_with_model]
    for name, module in Encoders(saved, options, torch.device("cpu")).modules.items():
        tensors |= module.state_dict(prefix=f"encoders.{name}.")

    videos = evenly_spaced(np.unique(model.targets.videos[model.split.train]), _MAX_FAMILIARITY_SAMPLES)
    timings = [store.timing(model.targets.ids[video]) for video in videos]
    config = FusedConfig(
        classes=classes,
        frame_format=parameters["frames"].get("frames", {}),
        encoders={name: parameters["encoders"][name] for name in names},
        features=features,
        familiarity=tuple(familiarity.values()),
        backbone=spec.fusion.backbone if "appearance" in names else None,
        int8=spec.fusion.int8,
        window=spec.window or float(np.median([timing.duration for timing in timings])),
        fps=float(np.median([timing.fps for timing in timings])),
        aspect_ratios=tuple(sorted({round(timing.aspect_ratio, 2) for timing in timings} - {0})),
        finds_events=spec.window is not None,
        thresholds=thresholds,
    )
    return config, tensors


def fuse(spec: FusionSpec, root: Path, fit: Callable[[FusionSpec, Layout, Mapping[str, Any]], Fitted]) -> None:
    """Write a fusion's ``model.safetensors``, ``results.json``, ``predictions.parquet`` and ``report.html``.

    Args:
        spec: The fusion.
        root: The output root, which holds the manifest and the features.
        fit: ``fit_clips`` or ``fit_timelines``.
    """
    layout = Layout(root)
    output = layout.fusion(spec.name)
    results_path = output.with_name(FUSION_RESULTS)
    predictions_path = output.with_name(FUSION_PREDICTIONS)
    report_path = output.with_name(FUSION_REPORT)
    summary = layout.summary(spec.fusion.dataset)
    shards = spec.embedding_shards(layout)

    stage = Stage("fuse", [fit.__module__], output, [results_path, predictions_path, report_path])
    with stage, threadpool_limits(spec.num_threads):
        inputs = {path: artifact_digest(path) for path in (summary, *shards)}
        # The predictions name the files, and the report shows the data checks. The manifest's digest covers neither.
        paths = read_table(layout.manifest(spec.fusion.dataset))["path"].to_pylist()
        shown = digest([paths, read_summary(summary).findings])
        if stage.reuse(spec.identity | {"shown": shown}, inputs, distribution_versions(["numpy", "scipy"])):
            return

        torch.set_num_threads(spec.num_threads)
        fitted = fit(spec, layout, require_record(shards[0])["parameters"])

        write_json(results_path, asdict(fitted.results))
        write_table(predictions_path, fitted.predictions)
        write_bytes(report_path, fitted.report.encode())
        provenance = stage.record | companion_digests([results_path, predictions_path])
        metadata = {"config": fitted.config.model_dump(mode="json"), "evaluations": evaluations(fitted.results)}
        save_weights(output, fitted.tensors, metadata | {"provenance": provenance})
        stage.finish()

"""Assemble the fitted heads and the encoders into the configuration and the tensors of one model."""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import pandas as pd
import torch

from flowdistill.encoders.base import Encoders, encoder_class
from flowdistill.encoders.store import FeatureStore
from flowdistill.fitting.classifiers.calibration import FusionWeights
from flowdistill.fitting.classifiers.cross_validation import HeadKey, SplitModel
from flowdistill.fitting.classifiers.familiarity import fit_detectors
from flowdistill.fitting.classifiers.targets import evenly_spaced
from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.runs.spec import FeatureSpec, FitSpec, FusedConfig
from pipeline_lib.loading.training_clips import source_rates, summarize_clips

_MAX_TIMED_VIDEOS = 3000


@dataclass(frozen=True)
class Fitted(ABC):
    """The final model, and the results and the HTML report of its evaluation.

    ``samples`` has a row for each row of stored features, with the ``id`` of its video and its ``label``.
    """

    config: FusedConfig
    tensors: dict[str, torch.Tensor]
    results: FitEvaluation
    report: str
    samples: pd.DataFrame

    @abstractmethod
    def write_held_out(self, path: Path, run: Path) -> None:
        """Write the held-out predictions as CSV. The first column holds the videos, relative to the folder ``run``."""


def assemble_model(
    spec: FitSpec,
    model: SplitModel,
    fusion: FusionWeights[HeadKey],
    store: FeatureStore,
    classes: tuple[str, ...],
    thresholds: tuple[float, ...] | None,
    extra_features: tuple[FeatureSpec, ...] = (),
) -> tuple[FusedConfig, dict[str, torch.Tensor]]:
    """Return the config and the tensors of a ``FusedModel``.

    Args:
        spec: The labeled videos and the encoders.
        model: The heads of the final split.
        fusion: The weights of the heads.
        store: The features that the heads were fitted on.
        classes: The class names.
        thresholds: The decision threshold of each class for a multi-label model, or None.
        extra_features: Features that the model uses without a head. The caller adds their tensors.
    """
    tensors = model.tensors(fusion)
    features = (*dict.fromkeys(key.feature for key in fusion.weights), *extra_features)
    detectors = fit_detectors(model, fusion, store)
    for feature, neighbors in detectors.items():
        tensors[f"{feature.name}.references"] = torch.from_numpy(neighbors.references)
        tensors[f"{feature.name}.threshold"] = torch.tensor(neighbors.threshold)

    names = sorted({feature.encoder for feature in (*features, *detectors)})
    options = spec.encoder_options
    saved = [name for name in names if encoder_class(name, options).is_saved_with_model]
    for name, module in Encoders(saved, options, torch.device("cpu")).modules.items():
        tensors |= module.state_dict(prefix=f"encoders.{name}.")

    videos = evenly_spaced(np.unique(model.targets.videos[model.split.train]), _MAX_TIMED_VIDEOS)
    timings = [store.timing(model.targets.ids[video]) for video in videos]
    durations = [timing.duration for timing in timings]
    rates = [timing.fps for timing in timings]
    aspect_ratios = [timing.aspect_ratio for timing in timings]
    original_rates = [spec.footage[model.targets.ids[video]].probe.get("fps") or 0 for video in videos]
    training_clips = summarize_clips(durations, rates, aspect_ratios) | source_rates(original_rates)
    config = FusedConfig(
        classes=classes,
        frame_format=spec.frame_format,
        encoders={name: spec.encoders[name] for name in names},
        features=features,
        familiarity=tuple(detectors),
        backbone=spec.backbone if "appearance" in names else None,
        int8=options.int8,
        window=float(np.median(durations)),
        fps=float(np.median(rates)),
        training_clips=training_clips,
        thresholds=thresholds,
    )
    return config, tensors

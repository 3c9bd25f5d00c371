"""Implement the workflow's stages and the ``flowdistill`` command.

This module lists the public API, which users import from ``flowdistill``. Start with docs/architecture.md for an
overview of the subpackages.
"""

import importlib
from typing import TYPE_CHECKING, Any

from pipeline_lib.utils.caches import prepare_caches

if TYPE_CHECKING:
    from pipeline_lib.config.fit import HeadOptions
    from pipeline_lib.data.labels.sheet import read_observations
    from pipeline_lib.data.loading.clip_dataset import ClipDataset
    from pipeline_lib.data.video.observation import Observation
    from pipeline_lib.data.video.regions import Region
    from pipeline_lib.data.video.views import View
    from pipeline_lib.encoders.base import FrozenEncoder
    from pipeline_lib.fit.result import DataWarning, FitResult
    from pipeline_lib.fit.run_features import RunFeatures
    from pipeline_lib.inference.load import create_model, load_model
    from pipeline_lib.inference.prediction import Prediction
    from pipeline_lib.inference.predictor import Predictor
    from pipeline_lib.measures.study import StudyResults
    from pipeline_lib.motion.in_memory import compute_flow
    from pipeline_lib.plugins import (
        Video,
        list_models,
        register_dataset,
        register_distance,
        register_encoder,
        register_model,
        register_objective,
    )
    from pipeline_lib.review.results import load_results
    from pipeline_lib.utils.errors import UserError

__all__ = [
    "ClipDataset",
    "DataWarning",
    "FitResult",
    "FrozenEncoder",
    "HeadOptions",
    "Observation",
    "Prediction",
    "Predictor",
    "Region",
    "RunFeatures",
    "StudyResults",
    "UserError",
    "Video",
    "View",
    "compute_flow",
    "create_model",
    "fit",
    "list_models",
    "load_model",
    "load_results",
    "read_observations",
    "register_dataset",
    "register_distance",
    "register_encoder",
    "register_model",
    "register_objective",
]
__version__ = "0.1.0"

# These are imported on first use: torch takes seconds to import, and most commands do not need it.
_MODULES = {
    "ClipDataset": "data.loading.clip_dataset",
    "FrozenEncoder": "encoders.base",
    "HeadOptions": "config.fit",
    "View": "data.video.views",
    "Observation": "data.video.observation",
    "Region": "data.video.regions",
    "Prediction": "inference.prediction",
    "Predictor": "inference.predictor",
    "compute_flow": "motion.in_memory",
    "create_model": "inference.load",
    "fit": "fit.api",
    "DataWarning": "fit.result",
    "FitResult": "fit.result",
    "list_models": "plugins",
    "load_model": "inference.load",
    "RunFeatures": "fit.run_features",
    "load_results": "review.results",
    "StudyResults": "measures.study",
    "UserError": "utils.errors",
    "Video": "plugins",
    "read_observations": "data.labels.sheet",
    "register_dataset": "plugins",
    "register_distance": "plugins",
    "register_encoder": "plugins",
    "register_model": "plugins",
    "register_objective": "plugins",
}

# Libraries read the cache variables when they are imported.
prepare_caches()


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"{__name__}.{_MODULES[name]}"), name)

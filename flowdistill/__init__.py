"""Train video models with motion distillation, and run them. See docs/using.md for a tour.

Start with ``fit`` to train a model on your own videos, or with ``load_model`` to use a trained one. This package holds
the public API and the applications that are built on the workflow's library, ``pipeline_lib``.
"""

import os
import sys

# `python -m flowdistill` puts the working folder first on `sys.path`, where a file in somebody else's run could replace
# any module. The entry is removed before the first such import, unless this package itself was found there.
if sys.argv[:1] == ["-m"] and sys.orig_argv[-len(sys.argv)] == __name__ and not sys.flags.safe_path:  # noqa: SIM102
    if not __file__.startswith(sys.path[0] + os.sep + __name__ + os.sep):
        del sys.path[0]

import importlib
from typing import TYPE_CHECKING, Any

from pipeline_lib import __version__ as __version__

if TYPE_CHECKING:
    from flowdistill.clip_dataset import ClipDataset
    from flowdistill.encoders.base import FrozenEncoder
    from flowdistill.encoders.registry import register_encoder
    from flowdistill.fitting.fit import fit
    from flowdistill.fitting.result import DataWarning, FitResult
    from flowdistill.fitting.run_features import RunFeatures
    from flowdistill.fitting.scoring import Evaluation, evaluate
    from flowdistill.flow.in_memory import compute_flow
    from flowdistill.frames.views import View
    from flowdistill.inference.load import create_model, load_model
    from flowdistill.inference.prediction import Prediction
    from flowdistill.inference.predictor import Predictor
    from flowdistill.runs.spec import HeadOptions
    from pipeline_lib.objectives.distillation_loss import DistillationLoss
    from pipeline_lib.objectives.modist.contrastive_loss import MoDistLoss
    from pipeline_lib.plugins import (
        Video,
        list_models,
        register_dataset,
        register_distance,
        register_model,
        register_objective,
    )
    from pipeline_lib.utils.errors import UserError

__all__ = [
    "ClipDataset",
    "DataWarning",
    "DistillationLoss",
    "Evaluation",
    "FitResult",
    "FrozenEncoder",
    "HeadOptions",
    "MoDistLoss",
    "Prediction",
    "Predictor",
    "RunFeatures",
    "UserError",
    "Video",
    "View",
    "compute_flow",
    "create_model",
    "evaluate",
    "fit",
    "list_models",
    "load_model",
    "register_dataset",
    "register_distance",
    "register_encoder",
    "register_model",
    "register_objective",
]

# These are imported on first use: torch takes seconds to import, and most commands do not need it.
_MODULES = {
    "ClipDataset": "flowdistill.clip_dataset",
    "DataWarning": "flowdistill.fitting.result",
    "DistillationLoss": "pipeline_lib.objectives.distillation_loss",
    "Evaluation": "flowdistill.fitting.scoring",
    "FitResult": "flowdistill.fitting.result",
    "FrozenEncoder": "flowdistill.encoders.base",
    "HeadOptions": "flowdistill.runs.spec",
    "MoDistLoss": "pipeline_lib.objectives.modist.contrastive_loss",
    "Prediction": "flowdistill.inference.prediction",
    "Predictor": "flowdistill.inference.predictor",
    "RunFeatures": "flowdistill.fitting.run_features",
    "UserError": "pipeline_lib.utils.errors",
    "Video": "pipeline_lib.plugins",
    "View": "flowdistill.frames.views",
    "compute_flow": "flowdistill.flow.in_memory",
    "create_model": "flowdistill.inference.load",
    "evaluate": "flowdistill.fitting.scoring",
    "fit": "flowdistill.fitting.fit",
    "list_models": "pipeline_lib.plugins",
    "load_model": "flowdistill.inference.load",
    "register_dataset": "pipeline_lib.plugins",
    "register_distance": "pipeline_lib.plugins",
    "register_encoder": "flowdistill.encoders.registry",
    "register_model": "pipeline_lib.plugins",
    "register_objective": "pipeline_lib.plugins",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)


def __dir__() -> list[str]:
    return list(__all__)

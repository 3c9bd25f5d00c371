"""Define the return value of ``flowdistill.fit``, and the warning category for problems with the data."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Self

import pandas as pd

from flowdistill.fitting.evaluation import read_results
from flowdistill.fitting.history import MODELS, current_model
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.options import path_resolver, run_plugins
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor


class DataWarning(UserWarning):
    """A problem with the labels or videos that does not stop :func:`flowdistill.fit`, such as leakage."""


@dataclass(frozen=True)
class FitResult:
    """A model from :func:`flowdistill.fit` with its evaluation. A later refit of the run does not change it.

    Attributes:
        run: The output folder.
        needs: The labels that are still needed, if there were too few to fit a model. Otherwise empty.
        weights: The model's file. None after a dry run, or with too few labels.
        metrics: The held-out metrics, as fractions. The main metric is ``top1`` for clips, ``map`` for multi-label
            clips and ``f1_50`` for recordings. Recordings also have the rates ``false_alarms_per_hour`` and
            ``false_seconds_per_hour``.
        interval: The 95% confidence interval of the main metric.
        predictions: The held-out predictions, as in ``held_out.csv``: one row per clip or per predicted event.
            Unlike in that file, the paths of the videos are absolute.
        warnings: The problems that ``fit`` found in the labels and videos, such as duplicates across a split.
        rejected: The reason why each unusable video was left out, by its id.
    """

    run: Path
    needs: str = ""
    weights: Path | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    interval: tuple[float, float] | None = None
    predictions: pd.DataFrame = field(default_factory=pd.DataFrame, repr=False, compare=False)
    warnings: list[str] = field(default_factory=list, compare=False)
    rejected: dict[str, str] = field(default_factory=dict, compare=False)

    @classmethod
    def load(cls, run: str | Path) -> Self:
        """Read the current model of an output folder, without fitting anything."""
        run = Path(run).absolute()
        weights = current_model(run)
        if weights is None:
            raise UserError(f"{run} has no saved results for a current model in {MODELS}/. Run `flowdistill fit`.")

        results = read_results(weights)
        # These columns are read as strings, because a class or a group may have a name such as 01 or NA.
        names = dict.fromkeys(("label", "prediction", "group", "region", "subject", "observation"), str)
        predictions = pd.read_csv(run / HELD_OUT, converters=names)
        column = "path" if results.finds_events else "video"
        predictions[column] = predictions[column].map(path_resolver(run))
        return cls(run, weights=weights, metrics=results.metrics, interval=results.interval, predictions=predictions)

    @cached_property
    def model(self) -> "Predictor":
        """The model, loaded on first use. Raises ``UserError`` if none was fitted."""
        from flowdistill.inference.load import load_model

        if self.weights is None:
            raise UserError(f"No model was fitted. {self.needs or 'This was a dry run.'}")
        return load_model(self.weights, plugins=run_plugins(self.run))

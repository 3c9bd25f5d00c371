"""Define the return value of ``flowdistill.fit``, and the warning category for problems with the data."""

from dataclasses import dataclass, field
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Self

import pandas as pd

from flowdistill.fitting.evaluation import read_results
from flowdistill.runs.held_out import HELD_OUT
from flowdistill.runs.layout import FUSION
from flowdistill.runs.options import run_path_resolver
from flowdistill.runs.spec import run_layout
from pipeline_lib.artifacts.checksums import CorruptFileError, file_digest
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from flowdistill.inference.predictor import Predictor


class DataWarning(UserWarning):
    """A problem with the labels or videos that does not stop :func:`flowdistill.fit`, such as leakage."""


@dataclass(frozen=True)
class FitResult:
    """A model from :func:`flowdistill.fit` with its evaluation.

    Attributes:
        run: The output folder.
        weights: The model's file. None after a dry run.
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
    weights: Path | None = None
    metrics: dict[str, float] = field(default_factory=dict)
    interval: tuple[float, float] | None = None
    predictions: pd.DataFrame = field(default_factory=pd.DataFrame, repr=False, compare=False)
    warnings: list[str] = field(default_factory=list, compare=False)
    rejected: dict[str, str] = field(default_factory=dict, compare=False)
    _digest: str = field(default="", repr=False)

    @classmethod
    def load(cls, run: str | Path) -> Self:
        """Read the model of an output folder with its evaluation, without fitting anything."""
        run = Path(run).resolve()
        weights = run / FUSION
        if run_layout(run) is None or not weights.is_file():
            raise UserError(f"{run} has no model from `fit`. Run `flowdistill fit` first.")
        try:
            results = read_results(weights)
        except (FileNotFoundError, CorruptFileError) as error:
            raise UserError(f"The results in {run} are incomplete. Run `flowdistill fit` on it again.") from error

        # These columns are read as strings, because a class or a group may have a name such as 01 or NA.
        names = dict.fromkeys(("label", "prediction", "group"), str)
        predictions = pd.read_csv(run / HELD_OUT, converters=names)
        column = predictions.columns[0]
        predictions[column] = predictions[column].map(run_path_resolver(run))
        return cls(run, weights, results.metrics, results.interval, predictions, _digest=file_digest(weights))

    @cached_property
    def model(self) -> "Predictor":
        """The model, loaded on first use. Raises ``UserError`` after a dry run, or if a refit has replaced it."""
        from flowdistill.inference.load import load_model

        if self.weights is None:
            raise UserError("No model was fitted, because this was a dry run.")
        if file_digest(self.weights) != self._digest:
            raise UserError(f"A later fit has replaced the model in {self.run}. To keep both, use two outputs.")
        return load_model(self.run)

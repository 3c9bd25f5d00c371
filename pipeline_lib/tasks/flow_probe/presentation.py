"""Report content for flow prediction: end-point errors, overall and by layer."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from markupsafe import Markup

from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.flow_probe.metrics import error_difference
from pipeline_lib.tasks.flow_probe.plots import PLOTS
from pipeline_lib.tasks.plotting import Plot
from pipeline_lib.tasks.results import (
    Column,
    Mistakes,
    PredictionComparison,
    Presentation,
    Result,
    Section,
    TaskResults,
)
from pipeline_lib.utils.errors import UserError

_INTERVAL = ("end_point_error_interval_low", "end_point_error_interval_high")


def _column(name: str, label: str, interval: tuple[str, str] | None = None, reported: bool = True) -> Column:
    return Column(name, label, interval, reported, unit="px", rising=False)


class FlowPresentation:
    """``Presentation`` for flow prediction."""

    columns: tuple[Column, ...] = (
        _column("end_point_error", "EPE", _INTERVAL),
        _column("end_point_error_unit", "EPE, unit direction", reported=False),
        _column("end_point_error_zeros", "No motion"),
        _column("end_point_error_mean_flow", "Mean flow", reported=False),
        _column("moving_end_point_error", "EPE where it moves"),
        _column("moving_end_point_error_zeros", "No motion there", reported=False),
        _column("true_end_point_error", "EPE to true flow"),
        _column("true_end_point_error_reference", "Reference to true flow"),
    )

    plots: tuple[Plot[TaskResults], ...] = PLOTS

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the table columns."""
        text = (
            "In pixels of the stored frames; lower is better. EPE is the end-point error: the mean distance between "
            "predicted and stored flow on the decoder's grid. Below it is its 95 % interval over videos or, with "
            "several runs, the standard deviation over all splits and seeds. “No motion” is the error of predicting "
            "zero flow, and “mean flow” that of predicting each clip's mean flow. “Unit direction” first normalizes "
            "the predicted sine and cosine."
        )
        if any(column.name.startswith("true_") for column in columns):
            text += " The true flow is the ground truth of the synthetic videos."
        return text + " ★ marks the lowest EPE."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        values = metrics["metrics"]
        return (
            f"end-point error {values['end_point_error']:.3f} px, no motion {values['end_point_error_zeros']:.3f} px "
            f"({metrics['num_videos']} videos, {metrics['num_clips']} clips)"
        )

    def difference(
        self,
        first: Sequence[Path],
        second: Sequence[Path],
        _names: tuple[str, str],
        paired: bool,
        groups: Mapping[str, str],
    ) -> Difference:
        """Compute the EPE difference in pixels."""
        return error_difference(first, second, paired, groups)

    def distance(self, _student: Path, _teacher: Path) -> dict[str, float]:
        """Raise ``UserError``, because predicted flow fields are not stored."""
        raise UserError("of flow only the errors are kept, not what was predicted")

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """Compare the EPE."""
        delta = error_difference([first], [second], paired=True)
        text = (
            f"end-point error, first − second: {delta.mean:+.3f} px, 95 % interval "
            f"{delta.low:+.3f} … {delta.high:+.3f} (paired bootstrap, {delta.num_videos} videos)"
        )
        return PredictionComparison({"end_point_error_difference": delta.as_data()}, lambda _: text)

    def mistakes(self, _predictions: Path, _count: int) -> Mistakes:
        """Return no mistakes, since flow is a regression task."""
        return Mistakes([], 0, 0)

    def recognized(self, _predictions: Path, _ids: Sequence[str]) -> set[str]:
        """Return an empty set, since there are no classes."""
        return set()

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Return an empty section to hold the plots."""
        return [Section("layers", "Predicted flow", Markup(""))] if results else []


PRESENTATION: Presentation = FlowPresentation()

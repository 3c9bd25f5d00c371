"""How results of flow are shown: end-point errors, and the error at each layer."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from markupsafe import Markup

from pipeline_lib.errors import UserError
from pipeline_lib.tasks.differences import Difference
from pipeline_lib.tasks.drawing import Drawing
from pipeline_lib.tasks.flow.drawings import DRAWINGS
from pipeline_lib.tasks.flow.metrics import error_difference
from pipeline_lib.tasks.results import (
    Column,
    Mistakes,
    PredictionComparison,
    Presentation,
    Result,
    Section,
    TaskResults,
)

_INTERVAL = ("end_point_error_interval_low", "end_point_error_interval_high")


def _column(name: str, label: str, interval: tuple[str, str] | None = None, printed: bool = True) -> Column:
    return Column(name, label, interval, printed, unit="px", rising=False)


class FlowPresentation:
    """See ``Presentation``."""

    columns: tuple[Column, ...] = (
        _column("end_point_error", "EPE", _INTERVAL),
        _column("end_point_error_unit", "EPE, unit direction", printed=False),
        _column("end_point_error_zeros", "No motion"),
        _column("end_point_error_mean_flow", "Mean flow", printed=False),
        _column("moving_end_point_error", "EPE where it moves"),
        _column("moving_end_point_error_zeros", "No motion there", printed=False),
        _column("true_end_point_error", "EPE to true flow"),
        _column("true_end_point_error_reference", "Reference to true flow"),
    )

    drawings: tuple[Drawing[TaskResults], ...] = DRAWINGS

    def legend(self, columns: Sequence[Column]) -> str:
        """What the columns mean."""
        text = (
            "Pixels of the stored frames; less is better. EPE is the end-point error: the mean distance of the "
            "predicted flow from the stored one on the decoder's grid. Below it stands its 95 % interval over "
            "the videos, or the standard deviation over several runs, of all splits and seeds. “No motion” is the "
            "error of predicting none, “mean flow” that of knowing each clip's mean flow. “Unit direction” first "
            "brings the predicted sine and cosine to length 1."
        )
        if any(column.name.startswith("true_") for column in columns):
            text += " The true flow is the one that generated videos were drawn with."
        return text + " ★ marks the lowest EPE."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """The figures of one evaluation in a line, for a log."""
        found = metrics["metrics"]
        return (
            f"end-point error {found['end_point_error']:.3f} px, no motion {found['end_point_error_zeros']:.3f} px "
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
        """The difference of the end-point error, pixels."""
        return error_difference(first, second, paired, groups)

    def distance(self, _student: Path, _teacher: Path) -> dict[str, float]:
        """Fields of flow are not kept, so that two of them cannot be compared."""
        raise UserError("of flow only the errors are kept, not what was predicted")

    def comparison(self, first: Path, second: Path) -> PredictionComparison:
        """The difference of the end-point error."""
        found = error_difference([first], [second], paired=True)
        text = (
            f"end-point error, first − second: {found.mean:+.3f} px, 95 % interval "
            f"{found.low:+.3f} … {found.high:+.3f} (paired bootstrap, {found.num_videos} videos)"
        )
        return PredictionComparison({"end_point_error_difference": found.as_data()}, lambda _: text)

    def mistakes(self, _predictions: Path, _count: int) -> Mistakes:
        """None: every field of flow is a little wrong."""
        return Mistakes([], 0, 0)

    def recognized(self, _predictions: Path, _ids: Sequence[str]) -> set[str]:
        """None: there are no classes."""
        return set()

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """A place for the drawings."""
        return [Section("layers", "Predicted flow", Markup(""))] if results else []


PRESENTATION: Presentation = FlowPresentation()

"""Define the points at which the study tool extends ``fit``. Without it, ``fit`` trains on labeled clips only."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.labels.source import LabelSource, require_study
from flowdistill.runs.options import FitOptions, KnownVideo
from flowdistill.temporal.agreement_scores import Agreement
from flowdistill.temporal.timeline import Timeline

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

EXCLUDE_FROM_FINGERPRINT = True


class Measures(Protocol):
    """The bout counts, durations and latencies of a model's held-out predictions, compared with the hand coding."""

    def agreements(self, source: str) -> Sequence[Agreement]:
        """Return the agreement of the ``predicted`` or the ``checked`` values for each class and measure."""

    def agreement(self) -> "pd.DataFrame":
        """Tabulate the agreement of all raters."""

    def agreement_plot(self) -> "Figure":
        """Plot the values of all raters against the hand coding."""

    def warnings(self) -> list[str]:
        """Describe what limits the results."""

    def methods(self) -> str:
        """Draft a methods paragraph."""


class Decisions(NamedTuple):
    """The values of ``--accept-replacement`` and ``--archive-labels``, and whether ``--region`` came with them."""

    accept: Sequence[str]
    archive: Sequence[str]
    has_regions: bool


class Extension(LabelSource):
    """A label source that also checks the videos and evaluates the measures of a study.

    Attributes:
        measure_modules: The entry modules of the code behind ``measures``, which is part of a model's cache key.
    """

    measure_modules: tuple[str, ...] = ()

    def check_videos(self, run: Path, options: FitOptions, videos: Mapping[str, KnownVideo] | None) -> None:
        """Raise ``UserError`` if a labeled video has been replaced.

        Args:
            run: The absolute path of the run.
            options: The options of this fit.
            videos: Its videos by their absolute paths, or None if its labels cannot be read.
        """

    def decide(
        self, run: Path, options: FitOptions, videos: Mapping[str, KnownVideo] | None, decisions: Decisions
    ) -> list[str]:
        """Store what the user has decided about the videos that ``check_videos`` refuses, and describe it."""
        require_study("Replacements of labeled videos")

    def measures(
        self, manifest: Path, classes: Sequence[str], timelines: Iterable[Timeline | None], evaluation: FitEvaluation
    ) -> Measures:
        """Compare held-out predictions with the hand coding.

        Args:
            manifest: The folder with the labeled recordings.
            classes: The event classes of the model.
            timelines: The prediction for each of the ``listed_recordings``, with one row per frame, or None.
            evaluation: The model's evaluation, with its folds.
        """
        require_study("The measures of recordings")

"""Define where the labels of a run come from, so that ``fit`` need not know about coders or the review page."""

from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple, NoReturn

from flowdistill.runs.dataset import FitDataset, Whereabouts
from flowdistill.runs.options import FitOptions
from flowdistill.temporal.events import Recording
from pipeline_lib.datasets.schema import Finding, LabelNotes, ListedVideo
from pipeline_lib.utils.errors import UserError

CONFLICT_CHECK = "conflicts"
"""The name of the finding of a label source that stops a fit."""


class ClipFile(NamedTuple):
    """The file of a clip: its path below the folder of videos, a digest of its content, and its duration."""

    name: str
    content: str
    seconds: float | None


class ClipLabels(NamedTuple):
    """Clips with their current labels. ``accepted`` holds the ids of those whose label is an accepted suggestion."""

    videos: list[ListedVideo]
    accepted: Collection[str] = ()
    findings: Sequence[Finding] = ()


class RecordingLabels(NamedTuple):
    """Recordings with their current labels."""

    recordings: list[Recording]
    findings: Sequence[Finding] = ()


def require_study(subject: str) -> NoReturn:
    """Raise a ``UserError`` which says that ``subject``, a plural noun phrase, needs the study tool."""
    raise UserError(f"{subject} require the package flowdistill.study, which is missing. Reinstall flowdistill.")


class LabelSource:
    """Takes the labels of clips from the user's files. The study tool adds recordings and the edits of ``review``."""

    def clips(
        self,
        dataset: FitDataset,
        videos: Sequence[ListedVideo],
        files: Sequence[ClipFile | None],
        unfiltered: Sequence[ListedVideo],
    ) -> ClipLabels:
        """Return the current labels of clips.

        Args:
            dataset: The dataset of the run.
            videos: The clips with the labels from the user's files.
            files: The file of each clip, or None if it cannot be read.
            unfiltered: All clips of the user's files, of which ``videos`` may be a selection.
        """
        if dataset.codings and Path(dataset.codings).exists():
            require_study(f"The labels in {dataset.codings}")
        return ClipLabels(list(videos))

    def recordings(self, dataset: FitDataset, notes: LabelNotes) -> RecordingLabels:
        """Read the recordings of a dataset in the format ``events``, and add any warnings to ``notes``."""
        require_study("Labeled recordings")

    def whereabouts(self, run: Path, options: FitOptions, as_labeled: bool = False) -> Whereabouts:
        """Find the videos of a run that have moved. With ``as_labeled``, also describe those that are absent."""
        return Whereabouts()

    def edits_digest(self, dataset: FitDataset) -> str:
        """Digest the labels that are not in the user's files."""
        return ""


LABEL_FILES = LabelSource()

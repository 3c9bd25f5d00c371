"""Hand the labels of a study to ``fit``, and evaluate its model on the study's measures."""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

from flowdistill.fitting.evaluation import FitEvaluation
from flowdistill.fitting.extension import Decisions, Extension, Measures
from flowdistill.labels.source import ClipFile, ClipLabels, RecordingLabels
from flowdistill.runs.dataset import FitDataset, Whereabouts
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions, KnownVideo
from flowdistill.study.changed_videos import VideoHistory
from flowdistill.study.codings.base import MISSING_CLASS_WARNING
from flowdistill.study.codings.clips import ClipCodings
from flowdistill.study.codings.file_format import CodedVideo
from flowdistill.study.codings.recordings import RecordingCodings
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.label_files.reading import read_label_files
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo

EXCLUDE_FROM_FINGERPRINT = True


class StudyExtension(Extension):
    """Combines the user's label files and sheet with the work that was done in ``review``.

    Args:
        store: The run's records, if they are already open. By default, they are read whenever they are needed.
    """

    measure_modules = ("flowdistill.study.measures.training",)

    def __init__(self, store: CodingStore | None = None) -> None:
        self._store = store

    def _open(self, dataset: FitDataset) -> CodingStore:
        return self._store or CodingStore(dataset.codings)

    def clips(
        self,
        dataset: FitDataset,
        videos: Sequence[ListedVideo],
        files: Sequence[ClipFile | None],
        unfiltered: Sequence[ListedVideo],
    ) -> ClipLabels:
        """Apply the labels from ``review`` to clips."""
        coded_files = [CodedVideo(**file._asdict()) if file else None for file in files]
        codings = ClipCodings(self._open(dataset), videos, coded_files, unfiltered)
        accepted = {video.id for target, video in enumerate(videos) if codings.is_accepted(target)}
        return ClipLabels(codings.videos(), accepted, codings.findings())

    def recordings(self, dataset: FitDataset, notes: LabelNotes) -> RecordingLabels:
        """Read one recording per row of the sheet, and one for each other video or region."""
        codings = RecordingCodings(self._open(dataset), read_label_files(dataset, notes))
        for warning in codings.warnings():
            notes.warn("{}", warning)
        for label in codings.missing_classes():
            notes.warn(MISSING_CLASS_WARNING, label)
        return RecordingLabels(codings.recordings(), codings.findings())

    def edits_digest(self, dataset: FitDataset) -> str:
        """Digest the records of ``review``."""
        return self._open(dataset).digest

    def _history(self, run: Path, options: FitOptions) -> VideoHistory:
        return VideoHistory(run, options, self._store or CodingStore(RunLayout(run).codings()))

    def whereabouts(self, run: Path, options: FitOptions, as_labeled: bool = False) -> Whereabouts:
        """Find moved videos by their checksums."""
        return self._history(run, options).whereabouts(as_labeled)

    def check_videos(self, run: Path, options: FitOptions, videos: Mapping[str, KnownVideo] | None) -> None:
        """Refuse videos that have been replaced since they were labeled."""
        self._history(run, options).check(videos)

    def decide(
        self, run: Path, options: FitOptions, videos: Mapping[str, KnownVideo] | None, decisions: Decisions
    ) -> list[str]:
        """Attach labels to the files that have replaced their videos, or archive them."""
        return self._history(run, options).decide(videos, decisions)

    def measures(
        self, manifest: Path, classes: Sequence[str], timelines: Iterable[Timeline | None], evaluation: FitEvaluation
    ) -> Measures:
        """Build the results of the study as they are at the time of training."""
        # The results import matplotlib, which a clip classifier does not need.
        from flowdistill.study.measures.training import held_out_results

        return held_out_results(manifest, classes, timelines, evaluation)

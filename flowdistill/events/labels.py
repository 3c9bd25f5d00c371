"""Read the labels of a fit as recordings with events, and describe them for the user."""

import statistics
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from flowdistill.encoders.store import recording_footage
from flowdistill.events.config import WindowOptions
from flowdistill.events.recording import Recording, is_multi_label, is_partly_scored, overlaps
from flowdistill.events.table import read_events
from flowdistill.fitting.labels.reading import Labels, matched_videos, open_table, table_dataset
from flowdistill.inference.events import Span, subtract_spans, total_seconds
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import FitSpec, Footage
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.annotation_files import all_sources
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.matching import video_id
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import ACCEPTED, TEST, LabelNotes, ListedVideo, Listing
from pipeline_lib.datasets.table_paths import TableIndex, table_folders
from pipeline_lib.utils.errors import TooFewLabels, UserError, counted, first_few
from pipeline_lib.utils.storage import as_path

# The duration that a point event counts as when the window is chosen.
_POINT_SECONDS = 1.0
# A background fraction outside this range suggests that the labels were misread.
_MIN_BACKGROUND = 0.05
_MAX_BACKGROUND = 0.98


def _background_seconds(recordings: Sequence[Recording]) -> float:
    """Return the time in which all classes are known to be absent."""
    seconds = 0.0
    for recording in recordings:
        spans = [Span(event.start, event.end) for event in recording.events]
        spans += [span for unscored in recording.unscored.values() for span in unscored]
        seconds += total_seconds(subtract_spans(recording.annotated, spans))
    return seconds


def _warn_of_class_fractions(recordings: Sequence[Recording], notes: LabelNotes) -> None:
    """Warn about an implausible fraction of background, and about classes that are almost always present."""
    annotated = sum(total_seconds(recording.annotated) for recording in recordings)
    seconds: dict[str, float] = defaultdict(float)
    for recording in recordings:
        for event in recording.events:
            seconds[event.label] += event.end - event.start
    if not any(seconds.values()):
        return

    for label, total in seconds.items():
        if total > (1 - _MIN_BACKGROUND) * annotated:
            notes.warn("Some classes are almost always present: {}. Choose the classes with --classes.", label)
    fraction = _background_seconds(recordings) / annotated
    if fraction < _MIN_BACKGROUND:
        notes.warn(
            f"Only {fraction:.1%} of the annotated time is background, so the model will predict an event almost "
            "everywhere. Unless the classes cover everything that happens, also annotate time without events. If a "
            "label such as `none` or `0` means that nothing happens, drop it with --classes 'none=,*'."
        )
    elif fraction > _MAX_BACKGROUND:
        notes.warn(
            f"{fraction:.1%} of the annotated time is background. If you annotated only parts, list them in rows with "
            "the label `annotated`. Also check that the times are in seconds."
        )


@dataclass(frozen=True)
class EventLabels(Labels):
    """The labeled recordings of a fit. Each of the ``videos`` has the classes of its events, and ``BACKGROUND``.

    Attributes:
        recordings: The recordings with their events.
        window: The seconds of a recording that the model sees at once.
    """

    noun = "recording"
    # At this size, the tightest zoom still matches the resolution of the motion encoder.
    short_side = 270
    single_group_doubt = "A single group is split by time, which says nothing about other subjects or days."

    recordings: Sequence[Recording]
    window: float

    @property
    def encoder_options(self) -> WindowOptions:
        """The default settings of the encoders, which include no backbone."""
        return WindowOptions(window=self.window)

    def usable_recordings(self, manifest: Path) -> dict[str, Recording]:
        """Return the recordings that a manifest accepts by id, with the groups that its data checks have assigned."""
        by_id = {video_id(recording.name): recording for recording in self.recordings}
        usable = {}
        for row in read_table(manifest / MANIFEST, ["id", "status", "group"]).to_pylist():
            if row["status"] == ACCEPTED:
                usable[row["id"]] = replace(by_id[row["id"]], group=row["group"] or row["id"])
        return usable

    def footage(self, spec: FitSpec) -> dict[str, Footage]:
        """Identify each usable recording in the manifest of ``spec`` by its content."""
        recordings = self.usable_recordings(spec.manifest)
        return {id: recording_footage(recording.file, recording.duration) for id, recording in recordings.items()}

    def class_sizes(self) -> list[str]:
        """Describe the number of events and the total duration of each class."""
        durations = defaultdict(list)
        for recording in self.recordings:
            for event in recording.events:
                durations[event.label].append(event.end - event.start)

        sizes = []
        for label, seconds in sorted(durations.items()):
            if any(seconds):
                sizes.append(f"{label} ({counted(len(seconds), 'event')}, {sum(seconds):,.1f} s)")
            else:
                sizes.append(f"{label} ({counted(len(seconds), 'point event')})")
        return [*sizes, f"{BACKGROUND} ({_background_seconds(self.recordings):,.1f} s)"]

    def details(self) -> dict[str, str]:
        """Return further lines for the summary of the labels, by their title."""
        return {
            "Annotated": self._annotated_time(),
            "Window": f"{self.window:g} s",
            "Multi-label": self._multi_label_reason(),
        }

    def _annotated_time(self) -> str:
        """Describe the annotated time of all recordings, and of the least annotated ones."""
        ranked = sorted(self.recordings, key=lambda recording: total_seconds(recording.annotated) / recording.duration)
        times = [f"{one.name} {total_seconds(one.annotated):,.0f} of {one.duration:,.0f} s" for one in ranked]
        annotated = sum(total_seconds(recording.annotated) for recording in self.recordings)
        total = sum(recording.duration for recording in self.recordings)
        return f"{annotated:,.0f} of {total:,.0f} s: {first_few(times)}"

    def _multi_label_reason(self) -> str:
        """Explain why the dataset is multi-label, or return an empty string if it is not."""
        trained = [recording for recording in self.recordings if recording.subset != TEST]
        if is_partly_scored(trained):
            return "because some classes were not annotated everywhere"
        if is_multi_label(trained):
            for recording in trained:
                for first, second in overlaps(recording.events):
                    return f"because {first.label} and {second.label} overlap at {second.start:g} s in {recording.name}"
        return ""


def _default_window(recordings: Sequence[Recording]) -> float:
    """Choose a window of 0.5, 1 or 2 s, whichever suits the median duration of the events."""
    durations = [event.end - event.start for recording in recordings for event in recording.events]
    typical = statistics.median(seconds or _POINT_SECONDS for seconds in durations)
    return next((seconds for seconds in (0.5, 1.0) if typical < 1.5 * seconds), 2.0)


def read_recordings(options: FitOptions) -> EventLabels:
    """Read the table of a fit as events, and list each recording as one video with the classes of its events.

    Raises:
        UserError: If the table is malformed or has no events, or if a video that it names is missing.
    """
    if as_path(options.labels).is_dir():
        raise UserError(f"{options.labels} is a folder, but events need a table with times (docs/labels.md).")
    if options.more_labels:
        raise UserError(
            "The events of recordings must be in one table. Join the tables, and add a column `subset`. If the rows "
            "are clips, pass --kind clips."
        )
    notes = LabelNotes("events")
    table = open_table(options, notes)
    # Corrupt frames are found while the features are extracted, which saves decoding every recording twice.
    dataset = table_dataset(options, probe="headers")
    index = TableIndex(dataset.videos, bases=table_folders(dataset))
    if dataset.max_seconds is not None:
        raise UserError("config.yaml: dataset.max_seconds could cut off the events of a recording. Remove the key.")
    index.refuse_strays(table)
    recordings = read_events(table, ClassMap(dataset.classes), index, notes)

    listed = []
    for recording in recordings:
        labels = tuple(sorted({BACKGROUND, *(event.label for event in recording.events)}))
        id = video_id(recording.name)
        listed.append(ListedVideo(id, labels, (recording.subset,), (recording.file,), group=recording.group))
    listing = Listing(listed, all_sources(dataset), notes=notes)

    videos = matched_videos(listing, index, dataset)
    if all(video.labels == (BACKGROUND,) for video in videos):
        raise TooFewLabels(f"{table.path} has no events in its annotated time. Label a few events of each class.")
    _warn_of_class_fractions(recordings, notes)
    return EventLabels(dataset, listing, index, videos, recordings, options.window or _default_window(recordings))

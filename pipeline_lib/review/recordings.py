"""Review the events of long recordings: the Recordings view."""

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.fit import FitSpec
from pipeline_lib.data.labels.edits import (
    RECORDING_ACTIONS,
    Edit,
    VideoKey,
    current_names,
    edit_classes,
    edits_by_video,
    held_out_subset,
)
from pipeline_lib.data.labels.events import (
    ANNOTATED,
    BACKGROUND,
    UNSCORED,
    Event,
    Recording,
    Span,
    active,
    is_within,
    merge_spans,
    point_classes,
    subtract_spans,
    total_seconds,
)
from pipeline_lib.data.labels.recording_edits import edit_recording, recording_key
from pipeline_lib.data.labels.recordings import read_recordings
from pipeline_lib.data.listing.schema import UNLABELED
from pipeline_lib.fit.run import held_out_timelines
from pipeline_lib.inference.timeline import Timeline
from pipeline_lib.review.bouts import bout_table, measure, suggest
from pipeline_lib.review.selection import label_margins, margins
from pipeline_lib.review.videos import ReviewVideo, read_or_recall, usable_videos
from pipeline_lib.utils.errors import UserError

WINDOWS_PER_SPAN = 5
MIN_SPAN_SECONDS = 10.0
STEP_SECONDS = 0.25
MIN_BACKGROUND_RATIO = 0.25
"""With less background per second of events, the page asks before it trains."""


def _priorities(recording: Recording, timeline: Timeline | None, times: np.ndarray) -> np.ndarray:
    """Score times (T,) by how much reviewing them would help.

    Annotated times score from 0 to 1, by the model's disagreement with the labels. Others score from 1 to 2, by its
    uncertainty and by the probability of an event, since most of a recording is background that teaches little.
    """
    is_annotated = is_within(recording.annotated, times)
    if timeline is None:
        return np.where(is_annotated, 0.0, 2.0)

    probabilities = timeline.probabilities[np.searchsorted(timeline.times[:-1], times)]
    events = [event for event in recording.events if event.label in timeline.classes]
    support = label_margins(probabilities, active(events, timeline.classes, times), timeline.multi_label)
    uncertainty = 1 - margins(probabilities, timeline.multi_label)
    event_probability = 1 - probabilities[:, timeline.classes.index(BACKGROUND)]
    priorities = np.where(is_annotated, (1 - support) / 2, 1 + (uncertainty + event_probability) / 2)
    return np.where(is_within(timeline.missing, times), 0.0, priorities)


def rank_spans(
    recordings: Sequence[Recording], timelines: Sequence[Timeline | None], reviewed: Sequence[list[Span]], window: float
) -> list[tuple[int, Span]]:
    """Divide recordings into spans, and order those that are not reviewed yet by how much a look would help.

    Args:
        recordings: The hand labels.
        timelines: The prediction for each recording, if there is one.
        reviewed: The sorted, disjoint spans of each recording that were marked as done.
        window: The seconds that the model sees at once.

    Returns:
        Pairs of a recording's index and a span, the most useful first.
    """
    span_seconds = max(MIN_SPAN_SECONDS, WINDOWS_PER_SPAN * window)
    scores = {}
    for index, recording in enumerate(recordings):
        times = np.arange(STEP_SECONDS / 2, recording.seconds, STEP_SECONDS)
        is_open = ~is_within(reviewed[index], times)
        priorities = _priorities(recording, timelines[index], times) * is_open
        num_spans = max(1, round(recording.seconds / span_seconds))
        for start, end in pairwise(np.linspace(0, recording.seconds, num_spans + 1).round(3).tolist()):
            rows = slice(*np.searchsorted(times, (start, end)))
            if is_open[rows].any():
                scores[index, Span(start, end)] = float(priorities[rows].mean())

    # Without a model all priorities are equal, and the spans should then come from everywhere.
    spans = list(scores)
    Random(0).shuffle(spans)
    return sorted(spans, key=lambda span: -scores[span])


def _read_originals(dataset: DatasetConfig) -> list[tuple[VideoKey, Recording]]:
    recordings = read_recordings(dataset.model_copy(update={"edits": None}))
    return [(recording_key(recording), recording) for recording in recordings]


class Recordings:
    """The recordings of a run. Each method takes the edits that are in effect, and applies them over the user's events.

    Attributes:
        videos: The recordings that may be edited, by handle. Held-out ones are not among them.
        classes: Those of the user's own events.
    """

    kind = "recordings"
    actions = RECORDING_ACTIONS

    def __init__(self, spec: FitSpec, weights: Path | None) -> None:
        self._window = spec.window or 0.0
        usable = {video.file: video for video in usable_videos(spec).values()}
        manifest = read_table(spec.manifest / MANIFEST, ["path", "width", "height"])
        self._sizes = {row["path"]: (row["width"], row["height"]) for row in manifest.to_pylist()}
        schema = list[tuple[VideoKey, Recording]]
        self._originals = read_or_recall(spec.run, lambda: _read_originals(spec.dataset), schema, usable.values())
        recordings = [recording for _, recording in self._originals]
        self.classes = sorted({event.label for recording in recordings for event in recording.events})

        self._held_out_subset = held_out_subset({recording.subset for recording in recordings})
        held_out_groups = {one.group or one.title for one in recordings if one.subset == self._held_out_subset}
        self.videos: dict[str, ReviewVideo] = {}
        self._indices: dict[VideoKey, int] = {}
        for index, (key, original) in sorted(enumerate(self._originals), key=lambda entry: entry[1][1].title):
            if original.file in usable and (original.group or original.title) not in held_out_groups:
                video = usable[original.file]._replace(name=original.title, key=key)
                self.videos[video.handle] = video
                self._indices[key] = index

        self._timelines = held_out_timelines(spec, weights, recordings)
        self._predictions: list[list[Event]] = []
        for original, timeline in zip(recordings, self._timelines, strict=True):
            if timeline and original.file in usable:
                # As in `predict`, events begin and end on frames.
                fps = usable[original.file].decoding.source_fps or timeline.fps
                timeline = timeline.resample(fps, original.seconds - timeline.start)
            self._predictions.append(timeline.events if timeline else [])

    def _edited(self, edits: Sequence[Edit]) -> list[Recording]:
        histories = edits_by_video(edits, (key for key, _ in self._originals))
        return [edit_recording(original, histories[key], self._held_out_subset) for key, original in self._originals]

    def _model_classes(self, index: int, edits: Sequence[Edit]) -> dict[str, str]:
        """Map the classes that were predicted for a recording to their current names, except deleted ones."""
        timeline = self._timelines[index]
        return current_names(timeline.event_classes if timeline else [], self.classes, edits)

    def _suggest(self, index: int, recording: Recording, edits: Sequence[Edit]) -> tuple[list[Event], list[Event]]:
        """Return the predicted events of a recording under the current class names, and the undecided ones."""
        names = self._model_classes(index, edits)
        predictions = [Event(names[one.label], *one[1:]) for one in self._predictions[index] if one.label in names]

        key, _ = self._originals[index]
        dismissed: list[Event] = []
        for edit in edits:
            if edit.action == "rename":
                dismissed = [one._replace(label=edit.name) if one.label == edit.label else one for one in dismissed]
            elif edit.action in ("reject", "delete") and edit.key == key:
                dismissed.append(Event(edit.label, *edit.span))
        return predictions, suggest(recording, predictions, dismissed)

    def state(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the events, and measure the annotated time and the background in it."""
        recordings = self._edited(edits)
        videos = []
        annotated_seconds = event_seconds = seconds = 0.0
        for video in self.videos.values():
            recording = recordings[self._indices[video.key]]
            annotated = total_seconds(recording.annotated)
            videos.append(video.describe(done=annotated / recording.seconds))
            annotated_seconds += annotated
            event_seconds += total_seconds(Span(event.start, event.end) for event in recording.events)
            seconds += recording.seconds

        background_seconds = annotated_seconds - event_seconds
        # Recordings that are coded to their end may really have no background.
        lacks_background = background_seconds < MIN_BACKGROUND_RATIO * min(
            event_seconds, seconds - annotated_seconds - 1
        )
        return {
            "counts": Counter(event.label for recording in recordings for event in recording.events),
            "point_classes": point_classes(recordings),
            "multi_label": any(timeline and timeline.multi_label for timeline in self._timelines),
            "recordings": videos,
            "progress": f"{annotated_seconds / 60:,.1f} of {seconds / 60:,.1f} min done",
            "background_seconds": background_seconds,
            "lacks_background": lacks_background,
        }

    def recording(self, edits: Sequence[Edit], video: ReviewVideo) -> dict[str, Any]:
        """Describe a recording for the editor."""
        index = self._indices[video.key]
        key, original = self._originals[index]
        recording = edit_recording(original, edits_by_video(edits, [key])[key], self._held_out_subset)
        predictions, suggestions = self._suggest(index, recording, edits)
        return video.describe(
            subject=recording.group,
            seconds=recording.seconds,
            fps=video.decoding.source_fps,
            first_frame=video.decoding.start_offset,
            size=self._sizes[video.file],
            events=recording.events,
            annotated=recording.annotated,
            predictions=predictions,
            suggestions=suggestions,
        )

    def batch(self, edits: Sequence[Edit], size: int) -> list[dict[str, Any]]:
        """Choose the unreviewed spans to look at next."""
        edited = self._edited(edits)
        recordings = [edited[index] for index in self._indices.values()]
        timelines = [self._timelines[index] for index in self._indices.values()]
        histories = edits_by_video(edits, self._indices).values()
        reviewed = [merge_spans(edit.span for edit in history if edit.action == "reviewed") for history in histories]

        videos = list(self.videos.values())
        ranked = rank_spans(recordings, timelines, reviewed, self._window)
        return [videos[index].describe(**span._asdict()) for index, span in ranked[:size]]

    def results(self, edits: Sequence[Edit], by_subject: bool = False) -> pd.DataFrame:
        """Return the ``bout_table`` of all recordings: hand labels where they exist, and predictions elsewhere."""
        classes = edit_classes(self.classes, edits)
        rows = []
        for index, recording in enumerate(self._edited(edits)):
            timeline = self._timelines[index]
            covered = subtract_spans([Span(0.0, recording.seconds)], timeline.missing) if timeline else []
            predicted_classes = self._model_classes(index, edits).values()
            _, suggestions = self._suggest(index, recording, edits)
            for label in classes:
                rows.append(measure(recording, label, suggestions, covered if label in predicted_classes else []))
        return bout_table(rows, by_subject)

    def suspects(self, _: Sequence[Edit]) -> NoReturn:
        """Refuse, because only clips have such a list."""
        raise UserError("--check applies to clips. For recordings, --select ends with the most doubtful spans.")

    def curve_point(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the events that are trained on, and the model-assisted edits."""
        recordings = self._edited(edits)
        num_events = sum(len(recordings[index].events) for index in self._indices.values())
        return {"num_labels": num_events, "num_chosen": sum(bool(edit.reason) for edit in edits)}

    def rows(self, edits: Sequence[Edit]) -> Iterator[dict[str, Any]]:
        """Yield the merged events and annotated spans as rows of a CSV that ``fit`` reads."""
        for recording in self._edited(edits):
            subset = (recording.subset or "train") if recording.annotated else UNLABELED
            region = recording.region.name if recording.region else ""
            row = {"path": recording.file, "region": region, "group": recording.group, "subset": subset}
            if not recording.annotated:
                yield row
            for event in [*recording.events, *(Event(ANNOTATED, *span) for span in recording.annotated)]:
                yield row | {"label": event.label, "start": event.start, "end": event.end}
            for label, spans in recording.unscored.items():
                for span in spans:
                    yield row | {
                        "label": UNSCORED + label,
                        "start": span.start,
                        "end": min(span.end, recording.seconds),
                    }

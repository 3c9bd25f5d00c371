"""Review the events of long recordings: the Recordings view."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NoReturn

import numpy as np

from flowdistill.fitting.evaluation import read_results
from flowdistill.fitting.report import describe_model
from flowdistill.fitting.run import held_out_timelines
from flowdistill.frames.durations import probe_duration
from flowdistill.labels.edit_anchors import EditAnchors
from flowdistill.labels.edits import (
    RECORDING_ACTIONS,
    Edit,
    VideoKey,
    current_names,
    edit_classes,
    edits_by_video,
    held_out_subset,
)
from flowdistill.labels.recording_edits import (
    apply_edits,
    coded_classes,
    edit_recording,
    match_classes,
    recording_key,
    training_coder,
)
from flowdistill.labels.recordings import read_recordings
from flowdistill.measures.ethogram import Ethogram
from flowdistill.measures.study import StudyResults, combine_results
from flowdistill.measures.suggestions import suggest
from flowdistill.review.selection import label_margins, margins
from flowdistill.review.videos import ReviewVideo, decoding_options, read_or_recall, usable_videos
from flowdistill.runs.dataset import FitDataset
from flowdistill.runs.spec import FitSpec
from flowdistill.study.events import (
    Event,
    Recording,
    Span,
    active,
    is_multi_label,
    is_within,
    merge_spans,
    point_classes,
    subtract_spans,
    total_seconds,
)
from flowdistill.study.observation import Observation
from flowdistill.study.timeline import Timeline
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes
from pipeline_lib.utils.errors import UserError

WINDOWS_PER_SPAN = 5
MIN_SPAN_SECONDS = 10.0
STEP_SECONDS = 0.25
MIN_BACKGROUND_RATIO = 0.25
"""The page asks for confirmation before training if the ratio of background to event time is below this."""


def _priorities(recording: Recording, timeline: Timeline | None, times: np.ndarray) -> np.ndarray:
    """Compute the active learning priority (T,) of each of the ``times``.

    Annotated times score from 0 to 1, depending on how much the model disagrees with the labels. Unannotated times
    score from 1 to 2, depending on the model's uncertainty and on the probability of an event. Likely events are
    favored because most of a recording is uninformative background.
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
    """Divide recordings into spans, and rank the unreviewed spans by how informative they would be.

    Args:
        recordings: The hand labels.
        timelines: The prediction for each recording, if there is one.
        reviewed: The sorted, disjoint spans of each recording that were marked as done.
        window: The length of the model's window in seconds.

    Returns:
        Pairs of a recording's index and a span, the most useful first.
    """
    span_seconds = max(MIN_SPAN_SECONDS, WINDOWS_PER_SPAN * window)
    scores = {}
    for index, recording in enumerate(recordings):
        times = np.arange(recording.start + STEP_SECONDS / 2, recording.seconds, STEP_SECONDS)
        is_open = ~is_within(reviewed[index], times)
        priorities = _priorities(recording, timelines[index], times) * is_open
        num_spans = max(1, round(recording.duration / span_seconds))
        for start, end in pairwise(np.linspace(*recording.span, num_spans + 1).round(3).tolist()):
            rows = slice(*np.searchsorted(times, (start, end)))
            if is_open[rows].any():
                scores[index, Span(start, end)] = float(priorities[rows].mean())

    # Shuffling breaks ties at random. Without a model, it spreads the chosen spans over all recordings.
    spans = list(scores)
    Random(0).shuffle(spans)
    return sorted(spans, key=lambda span: -scores[span])


def _done_fraction(recording: Recording) -> float:
    """Return the fraction of a trial in which every class is known."""
    unscored = [span for spans in recording.unscored.values() for span in spans]
    return total_seconds(subtract_spans(recording.annotated, unscored)) / total_seconds([recording.span])


def _skipped(recording: Recording) -> list[Event]:
    """Return the spans marked as done in which a class is still unknown, usually because it was added later.

    A class can also be unknown during the bouts of other classes in unfinished time. Those spans are left out.
    """
    if not recording.unscored:
        return []
    bouts = merge_spans(Span(event.start, event.end) for event in recording.events)
    skipped = []
    for label, spans in recording.unscored.items():
        for span in spans:
            index = bisect_right(bouts, span.start, key=lambda bout: bout.start) - 1
            if index < 0 or bouts[index].end < span.end:
                skipped.append(Event(label, span.start, min(span.end, recording.seconds)))
    return skipped


def _summary(video: ReviewVideo, recording: Recording, coder: str | None) -> dict[str, Any]:
    """Describe the progress of ``coder``, or else of the training coder, as a row of the overview."""
    shown = recording.coded_by(coder or recording.coder)
    coders = []
    for name in recording.codings:
        done = _done_fraction(recording.coded_by(name))
        coders.append({"name": name, "done": done, "trains": name == recording.coder})
    return video.describe(
        file_id=video.key.content,
        subject=recording.observation.subject or recording.group,
        duration=total_seconds([recording.span]),
        done=_done_fraction(shown),
        num_events=len(shown.events),
        coders=coders,
    )


def _with_sources(recording: Recording) -> Iterator[dict[str, Any]]:
    """Yield the events of a recording as dicts, with ``is_accepted`` set for accepted suggestions."""
    for label in sorted({event.label for event in recording.events}):
        events = [event for event in recording.events if event.label == label]
        middles = np.array([(event.start + event.end) / 2 for event in events])
        for event, is_accepted in zip(events, is_within(recording.accepted.get(label, []), middles), strict=True):
            yield event._asdict() | {"is_accepted": bool(is_accepted)}


def _read_originals(dataset: FitDataset) -> list[tuple[VideoKey, Recording]]:
    recordings = read_recordings(dataset.model_copy(update={"edits": None}))
    return [(recording_key(recording), recording) for recording in recordings]


class Recordings:
    """The recordings of a run. Each method applies the given edits on top of the events in the user's label files.

    Attributes:
        videos: The recordings that may be edited, by handle. Held-out recordings are excluded.
        classes: The classes in the user's label files.
        anchors: Converts the times of edits between observation time and file time.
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
        self.classes = coded_classes(recordings)
        self.anchors = EditAnchors(recordings)
        # The sheet may have gained files since the last fit.
        for key, recording in self._originals:
            if recording.file in self._sizes:
                continue
            probe = probe_duration(recording.file)
            if probe.usable:
                self._sizes[recording.file] = (probe.width, probe.height)
                decoding = decoding_options(recording.file)
                usable[recording.file] = ReviewVideo(recording.name, recording.name, recording.file, key, decoding)

        self._held_out_subset = held_out_subset({recording.subset for recording in recordings})
        held_out_groups = {one.group or one.title for one in recordings if one.subset == self._held_out_subset}
        self.videos: dict[str, ReviewVideo] = {}
        self._indices: dict[str, int] = {}
        for index, (key, original) in sorted(enumerate(self._originals), key=lambda entry: entry[1][1].title):
            if original.file in usable and (original.group or original.title) not in held_out_groups:
                video = usable[original.file].of_recording(original, key)
                self.videos[video.handle] = video
                self._indices[video.handle] = index

        self._timelines = held_out_timelines(spec, weights, recordings)
        self._evaluation = read_results(weights) if weights and any(self._timelines) else None
        self._predictions: list[list[Event]] = []
        self._ethograms: list[Ethogram | None] = []
        for original, timeline in zip(recordings, self._timelines, strict=True):
            if timeline and original.file in usable:
                # As in `predict`, events begin and end on frames.
                fps = usable[original.file].decoding.source_fps or timeline.fps
                timeline = timeline.resample(fps, original.seconds - timeline.start)
            self._predictions.append(timeline.events if timeline else [])
            self._ethograms.append(Ethogram.from_timeline(timeline, original.observation) if timeline else None)

    @property
    def observations(self) -> list[Observation]:
        """All observations of the run, including held-out ones."""
        return [recording.observation for _, recording in self._originals]

    def match_classes(self, edits: Sequence[Edit]) -> list[Edit]:
        """Rewrite the edits of classes that the user has since renamed in the label files."""
        return match_classes(self._originals, edits, LabelNotes())

    def _edited(self, edits: Sequence[Edit]) -> list[Recording]:
        return apply_edits(self._originals, edits, LabelNotes())

    def edited(self, edits: Sequence[Edit], video: ReviewVideo) -> Recording:
        """Return one recording with the edits applied."""
        key, original = self._originals[self._indices[video.handle]]
        return edit_recording(original, edits_by_video(edits, [key])[key], self._held_out_subset, self.classes)

    def coders(self, edits: Sequence[Edit]) -> list[str]:
        """Return the sorted names of everybody who has coded a recording."""
        return sorted({coder for recording in self._edited(edits) for coder in recording.codings})

    def unscored(self, edits: Sequence[Edit], label: str, coder: str | None) -> Iterator[dict[str, Any]]:
        """Yield the spans that a coder has finished, but in which the class ``label`` is still unknown."""
        for video in self.videos.values():
            recording = self.edited(edits, video)
            for part in _skipped(recording.coded_by(coder or recording.coder)):
                if part.label == label:
                    yield {"video": video.handle, "start": part.start, "end": part.end}

    def _model_classes(self, index: int, edits: Sequence[Edit]) -> dict[str, str]:
        """Map the classes that were predicted for a recording to their current names, except deleted ones."""
        timeline = self._timelines[index]
        return current_names(timeline.event_classes if timeline else [], self.classes, edits)

    def _suggest(self, index: int, recording: Recording, edits: Sequence[Edit]) -> tuple[list[Event], list[Event]]:
        """Return a recording's predicted events and its pending suggestions, using the current class names."""
        names = self._model_classes(index, edits)
        predictions = [Event(names[one.label], *one[1:]) for one in self._predictions[index] if one.label in names]
        return predictions, suggest(recording, predictions, self._dismissed(index, recording, edits))

    def _dismissed(self, index: int, recording: Recording, edits: Sequence[Edit]) -> list[Event]:
        """Return the events that the recording's coder has rejected or deleted, under the current class names."""
        key, _ = self._originals[index]
        dismissed: list[Event] = []
        for edit in edits:
            if edit.action == "rename":
                dismissed = [one._replace(label=edit.name) if one.label == edit.label else one for one in dismissed]
            elif edit.action in ("reject", "delete") and edit.key == key and edit.coder in (recording.coder, ""):
                dismissed.append(Event(edit.label, *edit.span))
        return dismissed

    def state(self, edits: Sequence[Edit], coder: str | None = None) -> dict[str, Any]:
        """Summarize the progress of ``coder``, or by default the labels that are used for training."""
        notes = LabelNotes()
        recordings = apply_edits(self._originals, edits, notes)
        shown = [recording.coded_by(coder or recording.coder) for recording in recordings]

        summaries = []
        unscored_seconds: dict[str, float] = defaultdict(float)
        annotated_seconds = event_seconds = 0.0
        for video in self.videos.values():
            index = self._indices[video.handle]
            summaries.append(_summary(video, recordings[index], coder))
            annotated_seconds += total_seconds(recordings[index].annotated)
            event_seconds += total_seconds(Span(event.start, event.end) for event in recordings[index].events)
            for part in _skipped(shown[index]):
                unscored_seconds[part.label] += part.end - part.start

        seconds = sum(summary["duration"] for summary in summaries)
        done_seconds = sum(summary["done"] * summary["duration"] for summary in summaries)
        background_seconds = annotated_seconds - event_seconds
        # Recordings that are coded to their end may really have no background.
        lacks_background = background_seconds < MIN_BACKGROUND_RATIO * min(
            event_seconds, seconds - annotated_seconds - 1
        )
        return {
            "counts": Counter(event.label for recording in shown for event in recording.events),
            "point_classes": point_classes(recordings),
            "multi_label": is_multi_label(replace(recording, unscored={}) for recording in recordings),
            "recordings": summaries,
            "unscored_seconds": unscored_seconds,
            "training_coder": training_coder(edits),
            "warnings": notes.messages(),
            "progress": f"{done_seconds / 60:,.1f} of {seconds / 60:,.1f} min done",
            "background_seconds": background_seconds,
            "lacks_background": lacks_background,
        }

    def recording(self, edits: Sequence[Edit], video: ReviewVideo, coder: str | None = None) -> dict[str, Any]:
        """Describe a recording for the editor, with the labels of ``coder`` or else those used for training."""
        edited = self.edited(edits, video)
        recording = edited.coded_by(coder or edited.coder)
        predictions, suggestions = self._suggest(self._indices[video.handle], recording, edits)
        unscored = [Event(label, *span) for label, spans in recording.unscored.items() for span in spans]
        return _summary(video, edited, coder) | {
            "start": recording.start,
            "seconds": recording.seconds,
            "fps": video.decoding.source_fps,
            "first_frame": video.decoding.start_offset,
            "size": self._sizes[video.file],
            "events": sorted(_with_sources(recording), key=lambda event: event["start"]),
            "annotated": [span._asdict() for span in recording.annotated],
            "unscored": [part._asdict() for part in unscored],
            "skipped": [part._asdict() for part in _skipped(recording)],
            "predictions": [event._asdict() for event in predictions],
            "suggestions": [event._asdict() for event in suggestions],
        }

    def batch(self, edits: Sequence[Edit], size: int, coder: str | None = None) -> list[dict[str, Any]]:
        """Choose the spans that ``coder``, or else the training coder, should look at next."""
        edited = [recording.coded_by(coder or recording.coder) for recording in self._edited(edits)]
        recordings = [edited[index] for index in self._indices.values()]
        timelines = [self._timelines[index] for index in self._indices.values()]
        by_key = edits_by_video(edits, (video.key for video in self.videos.values()))
        reviewed = []
        for video, recording in zip(self.videos.values(), recordings, strict=True):
            history = [edit for edit in by_key[video.key] if edit.coder == recording.coder]
            reviewed.append(merge_spans(edit.span for edit in history if edit.action == "reviewed"))

        videos = list(self.videos.values())
        ranked = rank_spans(recordings, timelines, reviewed, self._window)
        return [videos[index].describe(**span._asdict()) for index, span in ranked[:size]]

    def results(self, edits: Sequence[Edit]) -> StudyResults:
        """Return the results of all recordings, from hand labels where they exist and from predictions elsewhere."""
        evaluation = self._evaluation
        names = current_names(evaluation.classes[1:] if evaluation else [], self.classes, edits)
        recordings = self._edited(edits)
        predictions = [ethogram.rename_predictions(names) if ethogram else None for ethogram in self._ethograms]
        dismissed = [self._dismissed(index, recording, edits) for index, recording in enumerate(recordings)]
        results = combine_results(recordings, edit_classes(self.classes, edits), predictions, dismissed)
        if evaluation is None:
            return results

        # An error estimate follows a renamed class, but does not apply to classes that have been merged.
        num_merged = Counter(names.values())
        errors = []
        for error in evaluation.errors:
            if error.label in names and num_merged[names[error.label]] == 1:
                errors.append(replace(error, label=names[error.label]))
        return replace(results, errors=errors, model_description=describe_model(evaluation))

    def suspects(self, _: Sequence[Edit]) -> NoReturn:
        """Raise ``UserError``, because label error ranking is available only for clips."""
        raise UserError("--check applies to clips. For recordings, use --select, which also lists doubtful spans.")

    def curve_point(self, edits: Sequence[Edit]) -> dict[str, Any]:
        """Count the events that are trained on, and the spans that the model chose for review."""
        recordings = self._edited(edits)
        num_events = sum(len(recordings[index].events) for index in self._indices.values())
        return {"num_labels": num_events, "num_chosen": sum(edit.reason == "uncertain" for edit in edits)}

    def rows(self, edits: Sequence[Edit]) -> Iterator[dict[str, Any]]:
        """Yield the merged events and annotated spans as rows of a CSV that ``fit`` reads."""
        preferred = training_coder(edits)
        recordings = self._edited(edits)
        annotated_videos = {(recording.file, recording.region) for recording in recordings if recording.annotated}
        for recording in sorted(recordings, key=lambda recording: recording.coder != preferred):
            subset = (recording.subset or "train") if recording.annotated else UNLABELED
            region = recording.region.name if recording.region else ""
            row = {"path": recording.file, "region": region, "group": recording.group, "subset": subset}
            if recording.group == recording.observation.subject and not recording.annotated:
                # A row without times applies to all trials of its video, and the sheet already names this subject.
                row["group"] = ""
            if (recording.file, recording.region) not in annotated_videos:
                yield row
            # `fit` trains on the coder who comes first.
            for coder in sorted(recording.codings, key=lambda name: name != recording.coder):
                for label, start, end, _ in recording.codings[coder].rows():
                    times = recording.observation.in_file(start, min(end, recording.seconds))
                    yield row | times._asdict() | {"label": label, "coder": coder}

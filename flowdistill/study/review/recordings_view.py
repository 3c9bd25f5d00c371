"""Review the events of long recordings: the Recordings view."""

from bisect import bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, NoReturn

import numpy as np

from flowdistill.fitting.evaluation import read_results
from flowdistill.frames.durations import probe_duration
from flowdistill.runs.spec import FitSpec
from flowdistill.study.codings.edits import RECORDING_ACTIONS, VideoKey, held_out_subset
from flowdistill.study.codings.export import coding_cells
from flowdistill.study.codings.recordings import RecordingCodings
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.label_files.reading import read_label_files
from flowdistill.study.measures.bouts import MAX_UNKNOWN_SECONDS
from flowdistill.study.measures.combine import combine_results, model_raters
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.study.measures.rater_comparison import Raters
from flowdistill.study.measures.results import StudyResults
from flowdistill.study.measures.suggestions import MIN_CONTINUATION_SECONDS, suggest
from flowdistill.study.measures.training import training_of
from flowdistill.study.review.predictions import HeldOutPrediction, load_predictions, missing_time
from flowdistill.study.review.selection import label_margins, margins
from flowdistill.study.review.videos import ReviewVideo, decoding_options, read_or_recall, usable_videos
from flowdistill.temporal.events import (
    Coding,
    Event,
    OverlapSummary,
    Recording,
    Span,
    active,
    classes_overlap,
    is_within,
    merge_spans,
    scored_spans,
    subtract_spans,
    total_seconds,
)
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.datasets.schema import UNLABELED
from pipeline_lib.utils.errors import UserError, first_few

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
    """Describe the progress of ``coder``, or else of all coders together, as a row of the overview."""
    shown = recording.coded_by(coder) if coder else recording
    coders = []
    for name in recording.codings:
        done = _done_fraction(recording.coded_by(name))
        coders.append({"name": name, "done": done, "trains": name == recording.coder})
    return video.describe(
        file_id=f"{video.key.content}-{video.twin}",
        box=video.box,
        subject=recording.observation.subject or recording.group,
        columns=list(recording.observation.columns.items()),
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


class _Progress(NamedTuple):
    """What the page's state needs from one recording. It is computed again only when ``recording`` changes."""

    recording: Recording
    summary: dict[str, Any]
    counts: Counter[str]
    overlaps: OverlapSummary
    unscored_seconds: dict[str, float]
    annotated_seconds: float
    event_seconds: float

    @classmethod
    def of(cls, video: ReviewVideo, recording: Recording, coder: str | None) -> "_Progress":
        shown = recording.coded_by(coder) if coder else recording
        unscored_seconds: dict[str, float] = defaultdict(float)
        for part in _skipped(recording.coded_by(coder or recording.coder)):
            unscored_seconds[part.label] += part.end - part.start
        return cls(
            recording,
            _summary(video, recording, coder),
            Counter(event.label for event in shown.events),
            OverlapSummary.of(recording.events),
            unscored_seconds,
            total_seconds(recording.annotated),
            total_seconds(Span(event.start, event.end) for event in recording.events),
        )


class Recordings:
    """The recordings of a run.

    Attributes:
        videos: The recordings that may be coded, by handle.
        codings: The current labels.
    """

    kind = "recordings"
    actions = RECORDING_ACTIONS

    def __init__(self, spec: FitSpec, weights: Path | None, store: CodingStore) -> None:
        self._spec = spec
        self._window = spec.window or 0.0
        usable = {video.file: video for video in usable_videos(spec).values()}
        manifest = read_table(spec.manifest / MANIFEST, ["path", "width", "height"])
        self._sizes = {row["path"]: (row["width"], row["height"]) for row in manifest.to_pylist()}
        recordings = read_or_recall(spec.run, lambda: read_label_files(spec.dataset), list[Recording], usable.values())
        self.codings = RecordingCodings(store, recordings)
        files = {file for recording in recordings for file in recording.observation.files}
        self._absent = {file: video.name for file, video in spec.dataset.whereabouts.absent.items() if file in files}
        self._replaced = {file for file in self._absent if Path(file).exists()}
        self._results: tuple[str, StudyResults] | None = None
        self._progress: dict[tuple[str, str | None], _Progress] = {}
        # The sheet may have gained files since the last fit.
        for recording in recordings:
            if recording.file in self._sizes or recording.file in self._absent:
                continue
            probe = probe_duration(recording.file)
            if probe.usable:
                self._sizes[recording.file] = (probe.width, probe.height)
                decoding = decoding_options(recording.file)
                key = VideoKey(recording.videos[0].content)
                usable[recording.file] = ReviewVideo(recording.name, recording.name, recording.file, key, decoding)

        self._held_out_subset = held_out_subset({recording.subset for recording in recordings})
        held_out_groups = {one.group or one.title for one in recordings if one.subset == self._held_out_subset}
        self.videos: dict[str, ReviewVideo] = {}
        self._indices: dict[str, int] = {}
        for index, original in sorted(enumerate(recordings), key=lambda entry: entry[1].title):
            # Coding such a recording would put a held-out subject into the training set.
            would_leak = original.subset == UNLABELED and (original.group or original.title) in held_out_groups
            if original.file in usable and not would_leak and not self._is_replaced(original):
                video = usable[original.file].of_recording(original, self.codings.twins[original.videos[0].name])
                self.videos[video.handle] = video
                self._indices[video.handle] = index

        stored = load_predictions(weights) if weights else None
        self._predictions: list[HeldOutPrediction | None] = []
        self._ethograms: list[Ethogram | None] = []
        for original in recordings:
            fps = usable[original.file].decoding.source_fps if original.file in usable else None
            prediction = stored.find(spec, original, fps) if stored else None
            self._predictions.append(prediction)
            self._ethograms.append(prediction.ethogram(original) if prediction else None)
        self._evaluation = read_results(weights) if weights and any(self._predictions) else None

    @property
    def observations(self) -> list[Observation]:
        """All observations of the run, including held-out ones."""
        return [recording.observation for recording in self.codings.listed]

    def _is_replaced(self, recording: Recording) -> bool:
        return not self._replaced.isdisjoint(recording.observation.files)

    def video_warnings(self) -> list[str]:
        """Name the videos that are missing, and those that are left out because they have been replaced."""
        replaced = [name for file, name in self._absent.items() if file in self._replaced]
        missing = [name for file, name in self._absent.items() if file not in self._replaced]
        warnings = []
        if replaced:
            warnings.append(
                f"Some videos are not the files that were labeled: {first_few(replaced)}. Their labels can be "
                "exported, but they are left out of the page and the results. To decide, run `flowdistill fit RUN`."
            )
        if missing:
            warnings.append(
                f"Videos are missing: {first_few(missing)}. Their labels still count. If you have converted or "
                "deleted them, run `flowdistill fit RUN`."
            )
        return warnings

    def target(self, video: ReviewVideo) -> int:
        """Return the position of a recording in ``codings``."""
        return self._indices[video.handle]

    def edited(self, video: ReviewVideo) -> Recording:
        """Return one recording with its current labels."""
        return self.codings.recording(self.target(video))

    def is_held_out(self, video: ReviewVideo) -> bool:
        """Return whether a recording evaluates the model. It can be coded, but its predictions are never shown."""
        return self.codings.listed[self.target(video)].subset == self._held_out_subset

    def coders(self) -> list[str]:
        """Return the sorted names of everybody who has worked on a recording."""
        return sorted({coder for index in range(len(self.codings.listed)) for coder in self.codings.codings(index)})

    def unscored(self, label: str, coder: str | None) -> Iterator[dict[str, Any]]:
        """Yield the spans that a coder has finished, but in which the class ``label`` is still unknown."""
        for video in self.videos.values():
            recording = self.edited(video)
            for part in _skipped(recording.coded_by(coder or recording.coder)):
                if part.label == label:
                    yield {"video": video.handle, "start": part.start, "end": part.end}

    def _suggest(self, video: ReviewVideo, recording: Recording, coder: str | None) -> tuple[list[Event], list[Event]]:
        """Return a recording's predicted events and its pending suggestions, using the current class names."""
        index = self.target(video)
        prediction = self._predictions[index]
        if prediction is None or self.is_held_out(video):
            return [], []
        names = self.codings.current_names(prediction.timeline.event_classes)
        predictions = [Event(names[one.label], *one[1:]) for one in prediction.events if one.label in names]
        return predictions, suggest(recording, predictions, self._dismissed(index, coder), MIN_CONTINUATION_SECONDS)

    def suggested_classes(self, video: ReviewVideo) -> list[str]:
        """Return the current names of the classes for which the model can make suggestions in a recording."""
        prediction = self._prediction(self.target(video))
        return [] if prediction is None or self.is_held_out(video) else list(prediction.tracks)

    def open_suggestions(self, video: ReviewVideo) -> list[Event]:
        """Return what the Check view offers: the likely and the faint events that no coder has decided on."""
        index = self.target(video)
        prediction = self._prediction(index)
        if prediction is None or self.is_held_out(video):
            return []
        return suggest(self.edited(video), prediction.events_to_check, self._dismissed(index), MIN_CONTINUATION_SECONDS)

    def familiar_time(self, video: ReviewVideo) -> list[Span]:
        """Return the time of a trial that can be checked, because the model's suggestions are meaningful there."""
        prediction = self._ethograms[self.target(video)]
        return subtract_spans([self.edited(video).span], prediction.unfamiliar if prediction else ())

    def open_unfamiliar(self, video: ReviewVideo) -> list[Span]:
        """Return the unfamiliar spans that nobody has coded by hand. The Check view plays them in full."""
        recording = self.edited(video)
        unfamiliar = subtract_spans([recording.span], self.familiar_time(video))
        spans = []
        for label in self.suggested_classes(video):
            spans += subtract_spans(unfamiliar, scored_spans(recording, label))
        return [span for span in merge_spans(spans) if span.end - span.start > MAX_UNKNOWN_SECONDS]

    def needs_checking(self, video: ReviewVideo) -> bool:
        """Return whether a recording has open suggestions, or predicted time that is neither coded nor checked."""
        recording = self.edited(video)
        familiar = self.familiar_time(video)
        for label in self.suggested_classes(video):
            decided = [*scored_spans(recording, label), *recording.checked.get(label, [])]
            if total_seconds(subtract_spans(familiar, decided)) > MAX_UNKNOWN_SECONDS:
                return True
        return bool(recording.checked and self.open_suggestions(video))

    def model_raters(self) -> Raters | None:
        """Pair the hand coding with the held-out predictions, or return None if there is no model."""
        if self._evaluation is None:
            return None
        training = training_of(self._evaluation)
        return model_raters(self.codings.recordings(), self.codings.classes, self._model_ethograms(), training)

    def _dismissed(self, index: int, coder: str | None = None) -> list[Event]:
        """Return the events that ``coder``, or else anybody, has rejected or deleted."""
        codings = self.codings.codings(index)
        return [event for name in codings if coder in (None, name) for event in codings[name].dismissed]

    def _progress_of(self, handle: str, coder: str | None) -> _Progress:
        recording = self.codings.recording(self._indices[handle])
        progress = self._progress.get((handle, coder))
        if progress is None or progress.recording is not recording:
            progress = self._progress[handle, coder] = _Progress.of(self.videos[handle], recording, coder)
        return progress

    def state(self, coder: str | None = None) -> dict[str, Any]:
        """Summarize the progress of ``coder``, or by default the labels that are used for training."""
        progress = [self._progress_of(handle, coder) for handle in self.videos]
        counts: Counter[str] = Counter()
        class_seconds: dict[str, float] = defaultdict(float)
        unscored_seconds: dict[str, float] = defaultdict(float)
        for one in progress:
            counts.update(one.counts)
            for label, seconds in one.overlaps.seconds.items():
                class_seconds[label] += seconds
            for label, seconds in one.unscored_seconds.items():
                unscored_seconds[label] += seconds

        summaries = [one.summary for one in progress]
        seconds = sum(summary["duration"] for summary in summaries)
        done_seconds = sum(summary["done"] * summary["duration"] for summary in summaries)
        annotated_seconds = sum(one.annotated_seconds for one in progress)
        event_seconds = sum(one.event_seconds for one in progress)
        background_seconds = annotated_seconds - event_seconds
        # Recordings that are coded to their end may really have no background.
        lacks_background = background_seconds < MIN_BACKGROUND_RATIO * min(
            event_seconds, seconds - annotated_seconds - 1
        )
        return {
            "counts": counts,
            "point_classes": sorted(label for label, total in class_seconds.items() if not total),
            "multi_label": classes_overlap([one.overlaps for one in progress]),
            "recordings": summaries,
            "unscored_seconds": unscored_seconds,
            "training_coder": self.codings.store.settings.training_coder,
            "progress": f"{done_seconds / 60:,.1f} of {seconds / 60:,.1f} min done",
            "background_seconds": background_seconds,
            "lacks_background": lacks_background,
        }

    def playback(self, video: ReviewVideo) -> dict[str, Any]:
        """Return what the page needs to play a recording."""
        recording = self.codings.listed[self.target(video)]
        return {
            "start": recording.start,
            "seconds": recording.seconds,
            "fps": video.decoding.source_fps,
            "first_frame": video.decoding.start_offset,
            "size": self._sizes[video.file],
        }

    def recording(self, video: ReviewVideo, coder: str | None = None) -> dict[str, Any]:
        """Describe a recording for the editor, with the labels of ``coder`` or else of its primary coder."""
        edited = self.edited(video)
        recording = edited.coded_by(coder or edited.coder)
        predictions, suggestions = self._suggest(video, recording if coder else edited, coder)
        unscored = [Event(label, *span) for label, spans in recording.unscored.items() for span in spans]
        return _summary(video, edited, coder) | {
            **self.playback(video),
            "is_checked": bool(edited.checked),
            "events": sorted(_with_sources(recording), key=lambda event: event["start"]),
            "annotated": [span._asdict() for span in recording.annotated],
            "unscored": [part._asdict() for part in unscored],
            "skipped": [part._asdict() for part in _skipped(recording)],
            "predictions": [event._asdict() for event in predictions],
            "suggestions": [event._asdict() for event in suggestions],
        }

    def batch(self, size: int, coder: str | None = None) -> list[dict[str, Any]]:
        """Choose the spans that ``coder``, or else anybody, should look at next. Held-out recordings are left out."""
        videos = [video for video in self.videos.values() if not self.is_held_out(video)]
        recordings = [self.edited(video).coded_by(coder) if coder else self.edited(video) for video in videos]
        predictions = [self._predictions[self.target(video)] for video in videos]
        timelines = [prediction.timeline if prediction else None for prediction in predictions]
        reviewed = []
        for recording in recordings:
            codings = [recording.codings.get(coder, Coding())] if coder else recording.codings.values()
            reviewed.append(merge_spans(span for coding in codings for span in coding.reviewed))

        ranked = rank_spans(recordings, timelines, reviewed, self._window)
        return [videos[index].describe(**span._asdict()) for index, span in ranked[:size]]

    def _prediction(self, index: int) -> Ethogram | None:
        """Return the prediction for a recording under the current class names."""
        ethogram = self._ethograms[index]
        if ethogram is None:
            return None
        names = self.codings.current_names(list(ethogram.tracks))
        is_renamed = any(names.get(label) != label for label in ethogram.tracks)
        return ethogram.rename_predictions(names) if is_renamed else ethogram

    def _model_ethograms(self) -> list[Ethogram | None]:
        return [self._prediction(index) for index in range(len(self._ethograms))]

    @cached_property
    def _missing(self) -> list[Sequence[Span]]:
        """The time without camera frames in each recording, which also matters if there is no model."""
        pairs = zip(self.codings.listed, self._ethograms, strict=True)
        return [ethogram.missing if ethogram else missing_time(self._spec, recording) for recording, ethogram in pairs]

    def results(self) -> StudyResults:
        """Return the results of all recordings, from hand labels where they exist and from predictions elsewhere."""
        with self.codings.store.lock:
            version = self.codings.store.digest
            if self._results is None or self._results[0] != version:
                recordings = self.codings.recordings()
                kept = [index for index, recording in enumerate(recordings) if not self._is_replaced(recording)]
                if not kept:
                    raise UserError(" ".join(self.video_warnings()))
                results = combine_results(
                    [recordings[index] for index in kept],
                    self.codings.classes,
                    [self._prediction(index) for index in kept],
                    training_of(self._evaluation) if self._evaluation else None,
                    [self._dismissed(index) for index in kept],
                    [self._missing[index] for index in kept],
                )
                self._results = (version, results)
            return self._results[1]

    def suspects(self) -> NoReturn:
        """Raise ``UserError``, because label error ranking is available only for clips."""
        raise UserError("--check applies to clips. For recordings, use --select, which also lists doubtful spans.")

    def curve_point(self) -> dict[str, Any]:
        """Count the events that are trained on, and the spans that the model chose for review."""
        trained = [video for video in self.videos.values() if not self.is_held_out(video)]
        records = {record.key: record for video in trained for record in self.codings.records(self.target(video))}
        num_events = sum(len(self.edited(video).events) for video in trained)
        return {"num_labels": num_events, "num_chosen": sum(record.num_chosen for record in records.values())}

    def rows(self) -> Iterator[dict[str, Any]]:
        """Yield the merged events and annotated spans as rows of a CSV that ``fit`` reads."""
        preferred = self.codings.store.settings.training_coder
        recordings = self.codings.recordings()
        annotated_videos = {(recording.file, recording.region) for recording in recordings if recording.annotated}
        for recording in sorted(recordings, key=lambda recording: recording.coder != preferred):
            subset = (recording.subset or "train") if recording.annotated else UNLABELED
            region = recording.region.name if recording.region else ""
            row = {"path": recording.file, "region": region, "group": recording.group, "subset": subset}
            files = dict(zip(recording.observation.files, recording.videos, strict=True))
            box = recording.region.box if recording.region else None
            if recording.group == recording.observation.subject and not recording.annotated:
                # A row without times applies to all trials of its video, and the sheet already names this subject.
                row["group"] = ""
            if (recording.file, recording.region) not in annotated_videos:
                yield row | coding_cells(files[recording.file], box)
            # Of equally complete codings, `fit` uses the one that comes first.
            for coder in sorted(recording.codings, key=lambda name: name != recording.coder):
                coding = recording.codings[coder]
                names = {"coder": coder, "subject": recording.observation.subject}
                for label, start, end, _ in coding.rows():
                    times = recording.observation.in_file(start, min(end, recording.seconds))
                    details = coding_cells(files[times.path], box, self.codings.classes, coding.is_blind)
                    yield row | names | details | times._asdict() | {"label": label}

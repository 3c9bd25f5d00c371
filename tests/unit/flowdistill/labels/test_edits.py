"""The log of edits against per-frame arrays, and the table of bouts against hand calculations."""

from copy import deepcopy
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from flowdistill.labels.edits import (
    Edit,
    VideoKey,
    edit_clip,
    edit_clips,
    edits_by_video,
    latest_labels,
    without_undone,
)
from flowdistill.labels.recording_edits import edit_recording, edit_recordings, recording_key
from flowdistill.measures.ethogram import Ethogram, Track
from flowdistill.measures.study import combine_results
from flowdistill.measures.suggestions import suggest
from flowdistill.review.edit_log import EditLog
from flowdistill.review.recordings import rank_spans
from flowdistill.study.events import Event, Recording, Span
from flowdistill.study.observation import Observation
from flowdistill.study.timeline import Timeline
from pipeline_lib.datasets.schema import LabelNotes, ListedVideo
from pipeline_lib.video.content import hash_file
from pipeline_lib.video.probe import Probe

NUM_FRAMES = 12
CLASSES = ("a", "b", "c")
SUBSETS = ("train", "unlabeled", "test")
labels = st.sampled_from(CLASSES)
subsets = st.sampled_from(SUBSETS)
spans = st.sampled_from([Span(start, end) for end in range(NUM_FRAMES + 1) for start in range(end)])
events = st.builds(lambda label, span: Event(label, *span), labels, spans)


def coverage(intervals: list[Span] | list[Event]) -> np.ndarray:
    """Count the intervals on each frame."""
    counts = np.zeros(NUM_FRAMES, int)
    for interval in intervals:
        counts[int(interval.start) : int(interval.end)] += 1
    return counts


def original(subset: str) -> Recording:
    if subset == "unlabeled":
        return Recording(Observation(("r",)), "", subset, NUM_FRAMES)
    return Recording(Observation(("r",)), "", subset, NUM_FRAMES, [Event("a", 2, 5)], [Span(0, 6)])


class Editing(RuleBasedStateMachine):
    """Each subset has a clip, and a region of one recording. Undo restores a copy of the expected state."""

    def __init__(self) -> None:
        super().__init__()
        self.log = []
        self.history = []
        self.clips = {"train": "a", "unlabeled": "", "test": "a"}
        self.frames = {}
        for subset in SUBSETS:
            own = {"a": original(subset).events, "b": [], "c": [], "reviewed": original(subset).annotated}
            self.frames[subset] = {name: coverage(intervals) for name, intervals in own.items()}

    def record(self, **fields: object) -> None:
        self.history.append((len(self.log), deepcopy(self.frames), dict(self.clips)))
        self.log.append(Edit(id=len(self.log), **fields))

    @rule(subset=subsets, action=st.sampled_from(["add", "delete", "reviewed", "reject"]), label=labels, span=spans)
    def edit_span(self, subset: str, action: str, label: str, span: Span) -> None:
        self.record(action=action, content="r", region=subset, label=label, **span._asdict())
        if subset != "test" and action != "reject":
            self.frames[subset][action if action == "reviewed" else label][slice(*span)] = action != "delete"

    @rule(subset=subsets, label=labels | st.just(""))
    def label_clip(self, subset: str, label: str) -> None:
        self.record(action="label" if label else "unlabel", content=subset, label=label)
        assert latest_labels(without_undone(self.log))[VideoKey(subset)].label == label
        if subset != "test":
            self.clips[subset] = label

    @rule(label=labels, name=labels | st.just(""))
    def rename(self, label: str, name: str) -> None:
        self.record(action="rename", label=label, name=name)
        self.clips = {subset: name if own == label else own for subset, own in self.clips.items()}
        for frames in self.frames.values():
            moved = frames[label]
            frames[label] = coverage([])
            if name:
                frames[name] |= moved

    @precondition(lambda self: self.history)
    @rule()
    def undo(self) -> None:
        id, self.frames, self.clips = self.history.pop()
        self.log.append(Edit(id=id, action="undo"))

    @invariant()
    def recordings_match(self) -> None:
        keys = [VideoKey("r", region=subset) for subset in SUBSETS]
        for key, edits in edits_by_video(without_undone(self.log), keys).items():
            recording = edit_recording(original(key.region), edits, "test")
            frames = self.frames[key.region]
            for label in CLASSES:
                assert (coverage([event for event in recording.events if event.label == label]) == frames[label]).all()
            is_annotated = sum(frames.values()) > 0
            assert (coverage(recording.annotated) == is_annotated).all()
            assert (recording.subset != "unlabeled") == is_annotated.any()

    @invariant()
    def clips_match(self) -> None:
        for (subset, *_), edits in edits_by_video(without_undone(self.log), map(VideoKey, SUBSETS)).items():
            clip = edit_clip(ListedVideo("c", () if subset == "unlabeled" else ("a",), (subset,), ()), edits, "test")
            assert clip.labels == tuple(self.clips[subset])
            assert clip.subsets == (subset.replace("unlabeled", "train") if clip.labels else "unlabeled",)


TestEditing = Editing.TestCase
TestEditing.settings = settings(max_examples=30, stateful_step_count=30, deadline=None, derandomize=True)


def test_a_point_event_is_added_once_and_deleted() -> None:
    steps = [("add", 1), ("add", 3), ("add", 3), ("delete", 1)]
    edits = [Edit(action=action, content="r", label="a", start=time, end=time) for action, time in steps]
    assert edit_recording(original("unlabeled"), edits, "test").events == [Event("a", 3, 3)]


@pytest.mark.parametrize("whole", [False, True])
def test_an_edit_survives_another_probe_and_is_named_after_another_trim(tmp_path: Path, whole: bool) -> None:
    file = tmp_path / "a.mp4"
    file.write_bytes(b"video")
    log = EditLog(tmp_path / "edits.csv")
    log.append([Edit(action="define", label="b")])
    log.append([Edit(action="label", content=hash_file(file, whole), label="b", path="a.mp4")])
    probes = {str(file): Probe(content_digest=hash_file(file, not whole))}
    clip = ListedVideo("a", ("a",), ("train",), (), path=str(file))

    for video, expected in ((clip, ("b", "edits")), (clip._replace(start=1, end=2), ("a", "unused_edits"))):
        [edited], [finding] = edit_clips([video], probes, str(log.path))
        assert (*edited.labels, finding.check) == expected


@pytest.mark.parametrize("subset", ["train", "unlabeled", "test"])
def test_an_edit_of_a_recording_is_either_applied_or_named(subset: str, tmp_path: Path) -> None:
    recording = Recording(Observation((__file__,), name="r"), "", subset, 9)
    log = EditLog(tmp_path / "edits.csv")
    log.append([Edit(action="add", content=recording_key(recording).content, path="cage", label="a", start=1, end=5)])
    notes = LabelNotes()
    held_out = Recording(Observation((pytest.__file__,), name="t"), "", "test", 9)
    edited, _ = edit_recordings([recording, held_out], str(log.path), notes)
    assert ("cage" in str(notes)) == (not edited.events) == (subset == "test")


def test_edits_of_a_region_that_is_gone_are_named(tmp_path: Path) -> None:
    recording = Recording(Observation((__file__,), name="r"), "", "unlabeled", 9)
    log = EditLog(tmp_path / "edits.csv")
    content = recording_key(recording).content
    log.append([Edit(action="reviewed", content=content, region="left", path="r (left)", end=5)])
    notes = LabelNotes()
    assert edit_recordings([recording], str(log.path), notes) == [recording]
    assert "r (left)" in str(notes)


def test_saving_keeps_the_columns_of_the_user(tmp_path: Path) -> None:
    path = tmp_path / "edits.csv"
    path.write_text('Note,id,action,content,label\n"dark, ask Kim",1,label,x,a\n')
    EditLog(path).append([Edit(action="label", content="y", label="b")])
    assert pd.read_csv(path)["Note"][0] == "dark, ask Kim"
    assert [(edit.id, edit.label) for edit in EditLog(path).rows()] == [(1, "a"), (2, "b")]


def test_the_log_has_a_byte_order_mark_only_if_excel_needs_one(tmp_path: Path) -> None:
    log = EditLog(tmp_path / "edits.csv")
    for label, start in [("walk", "id,"), ("5 µg", "\N{BYTE ORDER MARK}id,")]:
        log.append([Edit(action="define", label=label)])
        assert log.path.read_text("utf-8").startswith(start)
    assert EditLog(log.path).rows() == log.rows()

    log.path.unlink()
    assert log.rows() == []


def additions(added: list[Event]) -> list[Edit]:
    return [Edit(action="add", content="r", label=label, start=start, end=end) for label, start, end, _ in added]


@settings(max_examples=50, deadline=None)
@given(st.lists(events, max_size=3), st.lists(events, max_size=4))
def test_accepted_suggestions_leave_hand_labels_alone(coded: list[Event], predictions: list[Event]) -> None:
    recording = edit_recording(original("unlabeled"), additions(coded), "test")
    suggestions = suggest(recording, predictions)
    assert not (coverage(suggestions) * coverage(coded)).any()
    assert set(edit_recording(recording, additions(suggestions), "test").events) == {*recording.events, *suggestions}
    assert not suggest(recording, predictions, dismissed=suggestions)


def test_a_rejected_suggestion_stays_rejected_when_retraining_moves_its_ends() -> None:
    recording = Recording(Observation(("1",)), "rat", "unlabeled", 100)
    predictions = [Event("a", 9.8, 15.2), Event("a", 30, 60)]
    assert suggest(recording, predictions, [Event("a", 10, 15), Event("a", 30, 32)]) == [Event("a", 32, 60)]


def test_uncertain_spans_come_first_then_events_then_background() -> None:
    probabilities = np.repeat([[0.95, 0.05], [0.01, 0.99], [0.5, 0.5]], 10, axis=0)
    timeline = Timeline("1", ["background", "a"], probabilities, np.zeros(30, bool), 1.0)
    ranked = rank_spans([Recording(Observation(("1",)), "rat", "unlabeled", 30)], [timeline], [[]], window=2)
    assert [span.start for _, span in ranked] == [20, 10, 0]


def test_results_take_hand_labels_first_and_never_count_unknown_time_as_zero() -> None:
    coded = Recording(Observation(("1",)), "rat", "train", 100, [Event("a", 10, 20), Event("a", 35, 40)], [Span(0, 40)])
    # The first is in coded background, and the second is a bout that was coded.
    track = Track(predicted_bouts=[Span(1, 5), Span(36, 44), Span(60, 63)], predicted=[Span(0, 90)])
    unseen = Recording(Observation(("2",)), "rat", "unlabeled", 100)
    results = combine_results([coded, unseen], ["a"], [Ethogram(coded.observation, coded.span, {"a": track}), None])

    table = results.table()
    columns = ["bouts", "total_seconds", "hand_fraction", "predicted_fraction", "unknown_fraction"]
    assert list(table.loc[0, columns]) == [3, 18, 0.4, 0.5, 0.1]
    assert table.loc[1, "bouts":"latency_seconds"].isna().all()
    assert list(results.table(by_subject=True).loc[0, columns]) == [3, 18, 0.2, 0.25, 0.55]
    assert combine_results([unseen], [], [None]).table().empty


def test_the_findings_count_the_clips_whose_edits_apply_and_those_whose_edits_do_not(tmp_path: Path) -> None:
    clips = {name: ListedVideo(name, ("a",), ("train",), (), path=name) for name in ("changed", "same", "skipped")}
    clips["renamed"] = ListedVideo("renamed", ("b",), ("train",), (), path="renamed")
    for subset in ("validation", "test"):
        clips[subset] = ListedVideo(subset, ("a",), (subset,), (), path=subset)
    clips["broken"] = ListedVideo("broken", ("a",), ("train",), (), path="broken", reason="truncated")

    new_labels = {"changed": "lost", "same": "a", "validation": "b", "test": "b", "broken": "b", "gone": "b"}
    log = EditLog(tmp_path / "edits.csv")
    edits = [Edit(action="label", content=name, label=label) for name, label in new_labels.items()]
    log.append([*edits, Edit(action="skip", content="skipped"), Edit(action="rename", label="b", name="c")])

    probes = {name: Probe(content_digest=name) for name in clips}
    edited, findings = edit_clips(list(clips.values()), probes, str(log.path))
    assert [clip.labels[0] for clip in edited[:6]] == ["lost", "a", "a", "c", "c", "a"]
    assert {one.check: one.num_videos for one in findings} == {"edits": 2, "unused_edits": 3, "missing_classes": 1}

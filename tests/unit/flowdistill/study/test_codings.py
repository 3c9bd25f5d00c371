"""Test how edits change the stored codings, and how codings combine with the label file and with other coders."""

import json
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from flowdistill.study.codings import store as store_module
from flowdistill.study.codings.base import Codings
from flowdistill.study.codings.clips import ClipCodings
from flowdistill.study.codings.edits import Edit
from flowdistill.study.codings.file_format import CodedVideo
from flowdistill.study.codings.recordings import RecordingCodings
from flowdistill.study.codings.store import CodingStore
from flowdistill.temporal.events import Coding, Event, Recording, Span, VideoFile, scored_spans, unassisted
from flowdistill.temporal.observation import Observation
from pipeline_lib.artifacts import atomic
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.utils.errors import UserError

EVENTS = [Event("walk", 1, 3), Event("run", 4, 6), Event("walk", 7, 9), Event("run", 10, 12)]
FAST = settings(max_examples=25, deadline=None, derandomize=True)


@pytest.fixture(autouse=True, scope="module")
def without_fsync() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(atomic, "fsync_path", lambda _: None)
        yield


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "codings"


def recording(events: Sequence[Event] = EVENTS, files: str = "r", start: float = 0, end: float = 60) -> Recording:
    """Describe files that last 60 s in total. If there are events, the label file covers the first 20 s."""
    seconds = 60 / len(files)
    observation = Observation(tuple(files), start=start, offsets=tuple(seconds * index for index in range(len(files))))
    codings = {"": Coding(list(events), [Span(0, 20)]).crop(Span(start, end))} if events else {}
    videos = tuple(VideoFile(f"{name}.mp4", name, seconds) for name in files)
    return Recording(observation, "", "train" if events else "unlabeled", end, codings=codings, videos=videos)


def opened(folder: Path, *recordings: Recording) -> RecordingCodings:
    return RecordingCodings(CodingStore(folder), recordings or [recording()])


def edit(action: str, label: str = "", start: float | None = None, end: float | None = None, **fields: object) -> Edit:
    return Edit(action=action, label=label, start=start, end=end, **fields)


def save(codings: Codings, *edits: Edit, target: int = 0) -> int:
    with codings.store.transaction("Ann") as step:
        codings.apply(
            [[(None if one.action in ("define", "rename", "key", "train") else target, one) for one in edits]]
        )
    return step.id


def after(folder: Path, *edits: Edit, events: Sequence[Event] = EVENTS) -> Recording:
    """Save each edit as a step, and return the recording as another process reads it."""
    codings = opened(folder, recording(events))
    for one in edits:
        save(codings, one)
    [result] = opened(folder, recording(events)).recordings()
    assert [result] == codings.recordings()
    return result


def test_changing_both_the_label_file_and_the_page_is_a_conflict(folder: Path) -> None:
    after(folder, edit("add", "walk", 15.1, 17.9))
    changed = recording([*EVENTS, Event("walk", 15, 18)])
    codings = opened(folder, changed)
    [conflict] = codings.conflicts()
    assert "15.1" in conflict.difference and codings.errors()
    with pytest.raises(UserError):
        save(codings, edit("add", "walk", 30, 31))

    for action, bout in [("keep_page", Event("walk", 15.1, 17.9)), ("keep_file", Event("walk", 15, 18))]:
        step = save(codings, edit(action))
        assert opened(folder, changed).recording(0).events == [*EVENTS, bout]
        assert not codings.errors()
        codings.store.revert(step, "Ann", "undo")
    [archived] = folder.glob("history/*.json")
    assert ["bout", "walk", 15.1, 17.9] in json.loads(archived.read_text())["marks"]


def test_there_is_no_conflict_if_both_versions_agree_or_only_one_has_changed(folder: Path) -> None:
    more = [*EVENTS, Event("walk", 15, 18)]
    codings = opened(folder)
    codings.store.revert(save(codings, edit("add", "walk", 13, 14)), "Ann", "undo")
    save(codings, edit("reject", "run", 40, 41))
    assert after(folder, events=more).events == more

    save(codings, edit("add", "walk", 15, 18))
    assert after(folder, events=more).events == more
    assert not opened(folder, recording(more)).conflicts()


def test_a_class_that_the_label_file_has_renamed_is_matched_by_one_rename(folder: Path) -> None:
    before = after(folder, edit("delete", "walk", 1, 3), edit("add", "walk", 30, 32), edit("reviewed", end=60))
    renamed = [event._replace(label=event.label.replace("walk", "amble")) for event in EVENTS]
    codings = opened(folder, recording(renamed))
    assert codings.missing_classes() == ["walk"] and codings.conflicts()

    save(codings, edit("rename", "walk", name="amble"))
    assert not codings.missing_classes() and not codings.conflicts()
    assert [event[1:] for event in codings.recording(0).events] == [event[1:] for event in before.events]
    assert not codings.recording(0).unscored


@FAST
@given(st.integers(0, 59), st.integers(0, 60), st.permutations("abc"), st.integers(0, 59))
def test_a_bout_stays_on_its_frames_when_the_sheet_changes(start: int, length: int, order: list, cut: int) -> None:
    def frames(events: list[Event], files: Sequence[str]) -> set[tuple[str, int]]:
        return {(files[time // 20], time % 20) for one in events for time in range(int(one.start), int(one.end))}

    bout = Event("walk", start, min(60, start + length))
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name, "codings")
        save(opened(folder, recording([], "abc")), edit("add", *bout[:3]))
        assert frames(opened(folder, recording([], order)).recording(0).events, order) == frames([bout], "abc")

        # An edit in a shorter trial keeps what lies outside it.
        save(opened(folder, recording([], "abc", start=cut)), edit("reviewed", start=cut, end=60))
        assert opened(folder, recording([], "abc")).recording(0).events == [bout]


def test_moving_the_start_of_a_trial_is_not_a_conflict_and_reveals_the_label_file(folder: Path) -> None:
    save(opened(folder, recording(start=5)), edit("delete", "walk", 7, 9))
    codings = opened(folder)
    assert not codings.conflicts()
    assert codings.recording(0).events == [EVENTS[0], EVENTS[1], EVENTS[3]]


def test_a_stray_bout_does_not_outrank_a_complete_coding(folder: Path) -> None:
    ben = [edit("add", "walk", 6, 7, coder="Ben"), edit("add", "walk", 40, 41, coder="Ben")]
    ann = [edit("add", "walk", 6.5, 9, coder="Ann"), edit("reviewed", end=60, coder="Ann")]
    result = after(folder, *ben, *ann, events=[])
    assert (result.coder, result.events) == ("Ann", [Event("walk", 6.5, 9)])
    [warning] = opened(folder, recording([])).warnings()
    assert "Ben" in warning

    result = after(folder, edit("train", name="Ben"), events=[])
    assert (result.events, result.annotated) == ([Event("walk", 6, 9), Event("walk", 40, 41)], [(0, 60)])


@FAST
@given(st.integers(1, 59), st.integers(0, 2), st.sets(st.integers(0, 11)))
def test_coders_who_split_a_recording_get_the_same_bouts_as_a_single_coder(
    cut: int, overlap: int, slots: set[int]
) -> None:
    bouts = [Event("walk", 5 * slot + 1, 5 * slot + 4) for slot in sorted(slots)]
    edits = [edit("define", "walk")]
    for coder, share in [("Ann", Span(0, cut)), ("Ben", Span(max(0, cut - overlap), 60))]:
        edits += [edit("add", *bout[:3], coder=coder) for bout in Coding(bouts).crop(share).events]
        edits.append(edit("reviewed", "", *share, coder=coder))
    with tempfile.TemporaryDirectory() as name:
        codings = opened(Path(name, "codings"), recording([]))
        save(codings, *edits)
        result = codings.recording(0)
    assert (result.events, result.annotated, result.unscored) == (bouts, [(0, 60)], {})


def test_a_bout_that_is_cut_off_at_a_handover_is_completed_by_the_next_coder(folder: Path) -> None:
    ann = [edit("add", "walk", 12, 14, coder="Ann"), edit("reviewed", end=14, coder="Ann")]
    assert after(folder, *ann, edit("add", "walk", 12.1, 16, coder="Ben"), events=[]).events == [Event("walk", 12, 16)]


def test_coders_can_divide_the_classes(folder: Path) -> None:
    edits = [edit("define", "run"), edit("add", "walk", 1, 3, coder="Ann", multi_label=True)]
    edits += [edit("add", "run", 2, 5, coder="Ben", multi_label=True)]
    edits += [edit("reviewed", label, 0, 60, coder=coder) for label, coder in [("walk", "Ann"), ("run", "Ben")]]
    result = after(folder, *edits, events=[])
    assert (result.events, result.unscored) == ([Event("walk", 1, 3), Event("run", 2, 5)], {})


def test_accepted_suggestions_and_their_surroundings_are_never_used_for_validation(folder: Path) -> None:
    after(folder, edit("add", "walk", 22, 24), edit("reviewed", end=30), edit("add", "walk", 35, 40, source="accepted"))
    # Moving an accepted bout does not make it hand-coded.
    save(opened(folder), edit("delete", "walk", 35, 40), edit("add", "walk", 35, 41))
    for result in (after(folder), after(folder, edit("reviewed", end=60))):
        assert result.accepted == {"run": [(35, 41)], "walk": [(35, 41)]}
        assert Event("walk", 35, 41) in result.events
        assert unassisted(result).events == [*EVENTS, Event("walk", 22, 24)]
        assert unassisted(result).annotated == [(0, 30)]


def test_only_the_stretch_with_an_accepted_bout_counts_as_assisted(folder: Path) -> None:
    stretches = [edit("reviewed", "", *span) for span in [(20, 25), (25, 30), (35, 40), (40, 45)]]
    result = after(folder, edit("add", "walk", 30, 35, source="accepted"), *stretches)
    assert result.assisted == {"walk": [(30, 35)], "run": [(30, 35)]}


def test_an_accepted_point_is_tracked_until_it_is_deleted(folder: Path) -> None:
    result = after(folder, edit("add", "walk", 15, 15, source="accepted"), *[edit("add", "walk", 15.1, 15.1)] * 2)
    assert unassisted(result).events == [*EVENTS, Event("walk", 15.1, 15.1)]
    result = after(folder, edit("delete", "walk", 15, 15), edit("add", "walk", 60, 60))
    assert (result.accepted, result.annotated, result.events[-1]) == ({}, [(0, 20)], Event("walk", 60, 60))


def test_a_class_that_is_added_later_is_unknown_until_it_is_coded(folder: Path) -> None:
    after(folder, edit("reviewed", end=30))
    # A class that is added to the label file is known only in the time that the file covers.
    other = recording([Event("rear", 1, 2)], files="s")
    assert scored_spans(opened(folder, recording(), other).recording(0), "rear") == [(0, 20)]

    result = after(folder, edit("define", "rear"), edit("reviewed", "", 30, 60))
    assert (scored_spans(result, "walk"), scored_spans(result, "rear")) == ([(0, 60)], [(30, 60)])
    assert scored_spans(after(folder, edit("reviewed", "rear", 0, 30)), "rear") == [(0, 60)]


def test_a_bout_leaves_overlapping_classes_unknown_until_its_time_is_done(folder: Path) -> None:
    result = after(folder, edit("add", "walk", 30, 35, reason="suggestion", multi_label=True))
    assert (scored_spans(result, "run"), result.accepted) == ([(0, 20)], {"walk": [(30, 35)]})
    assert scored_spans(after(folder, edit("reviewed", end=60)), "run") == [(0, 60)]


def test_a_coding_is_blind_only_if_all_of_it_was_made_in_blind_mode(folder: Path) -> None:
    edits = [edit("add", "walk", 30, 35, source="blind", coder=coder) for coder in ("", "Ann", "Bob")]
    result = after(folder, edit("add", "run", 2, 3, coder="Bob"), *edits, edit("define", "rear"))
    assert [name for name, coding in result.codings.items() if coding.is_blind] == ["Ann"]


def test_classes_keep_their_style_and_their_bouts_through_renaming_merging_and_deleting(folder: Path) -> None:
    codings = opened(folder, recording([Event("a", 1, 3), Event("b", 3, 6), Event("c", 7, 8), Event("d", 9, 10)]))
    before = codings.styles
    save(codings, edit("add", "e", 30, 31))
    for old, new in [("a", "x"), ("x", "y"), ("b", "y"), ("d", "")]:
        save(codings, edit("rename", old, name=new))
    assert codings.recording(0).events == [Event("y", 1, 3), Event("y", 3, 6), Event("c", 7, 8), Event("e", 30, 31)]
    assert (codings.styles["y"], codings.styles["c"]) == (before["a"], before["c"])
    assert codings.current_names("abcdz") == {"a": "y", "b": "y", "c": "c"}
    assert not codings.conflicts()

    save(codings, edit("key", "y", name="3"))
    assert [style.key for style in codings.styles.values()] == ["3", "1", "5"]


@pytest.mark.parametrize("name", ["amble", ""])
def test_a_renamed_or_deleted_class_needs_a_choice_when_its_labels_change_in_the_file(folder: Path, name: str) -> None:
    save(opened(folder), edit("rename", "walk", name=name))
    followed = [event._replace(label=name if event.label == "walk" else event.label) for event in EVENTS]
    for events in ([*EVENTS, Event("run", 15, 18)], [event for event in followed if event.label]):
        assert not opened(folder, recording(events)).conflicts()

    changed = recording([*EVENTS, Event("walk", 15, 18)])
    codings = opened(folder, changed)
    save(codings, edit("rename", "run", name="trot"))
    [conflict] = codings.conflicts()
    assert codings.errors()
    for action, label in [("keep_page", name), ("keep_file", "walk")]:
        with codings.store.transaction("Ann") as step:
            codings.apply([[(conflict.target, edit(action, conflict.label))]])
        reopened = opened(folder, changed)
        assert not reopened.errors()
        assert reopened.recording(0).events[-1] == (Event(label, 15, 18) if label else Event("trot", 10, 12))
        codings.store.revert(step.id, "Ann", "undo")


@pytest.mark.parametrize("num_written", range(4))
def test_a_step_is_saved_atomically(folder: Path, num_written: int) -> None:
    recordings = [recording(files=name) for name in "rs"]
    codings = opened(folder, *recordings)
    for target in range(2):
        save(codings, edit("add", "walk", 30, 31), target=target)
    remaining = iter(range(num_written))

    def write_or_crash(path: Path, content: bytes) -> None:
        if next(remaining, None) is None:
            raise KeyboardInterrupt
        atomic.write_bytes(path, content)

    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(store_module, "write_bytes", write_or_crash)
        save(codings, edit("rename", "walk", name="amble"))

    for _ in range(2):
        codings = opened(folder, *recordings)
        assert codings.classes == ["run", "amble" if num_written else "walk"]
        assert not codings.conflicts()
        save(codings, edit("add", "run", 40, 41))


def test_saving_touches_only_its_own_record(folder: Path) -> None:
    codings = opened(folder, *(recording(files=name) for name in "rst"))
    for target in range(3):
        save(codings, edit("add", "walk", 30, 31), target=target)
    before = codings.recordings()
    times = {path: path.stat().st_ino for path in folder.glob("*.json")}
    save(codings, edit("add", "walk", 40, 41), target=1)
    assert [old is new for old, new in zip(before, codings.recordings(), strict=True)] == [True, False, True]
    assert sum(path.stat().st_ino != inode for path, inode in times.items()) == 1


def test_no_name_in_a_run_escapes_its_folder(folder: Path, tmp_path: Path) -> None:
    save(opened(folder), edit("add", "walk", 30, 31, coder="/../../x"))
    assert {path.parent for path in tmp_path.rglob("*.json")} == {folder}

    (folder / ".journal.json").write_text(json.dumps({"../a.json": None}))
    with pytest.raises(UserError, match="journal"):
        opened(folder)


def test_a_second_copy_of_a_file_is_refused_only_if_it_differs(folder: Path) -> None:
    after(folder, edit("add", "walk", 30, 31))
    [path] = folder.glob("r-*.json")
    # Existing runs have this key in their files.
    older = path.read_bytes().replace(b"{", b'{"versions": {"f00d": 1},', 1)
    (folder / "a copy.json").write_bytes(older)
    after(folder, edit("add", "walk", 40, 41))
    assert len(after(folder).events) == 6

    path.write_bytes(older)
    with pytest.raises(UserError, match="a copy"):
        opened(folder)


def clips(folder: Path, **labels: str) -> ClipCodings:
    videos = [
        ListedVideo(name, tuple(text), ("train" if text else "unlabeled",), (name,)) for name, text in labels.items()
    ]
    return ClipCodings(CodingStore(folder), videos, [CodedVideo(name=name, content=name) for name in labels])


def test_a_clip_label_that_changed_in_both_places_is_a_conflict(folder: Path) -> None:
    codings = clips(folder, x="a", y="a", z="")
    for target, label in enumerate("bab"):
        save(codings, edit("label", label), target=target)
    assert [(video.labels, video.subsets) for video in codings.videos()] == [((name,), ("train",)) for name in "bab"]

    codings = clips(folder, x="c", y="c", z="b")
    assert [conflict.name for conflict in codings.conflicts()] == ["x"]
    for action, label in [("keep_page", "b"), ("keep_file", "c")]:
        step = save(codings, edit(action))
        assert [video.labels[0] for video in codings.videos()] == [label, "c", "b"] and not codings.errors()
        codings.store.revert(step, "Ann", "undo")


@pytest.mark.parametrize(
    ("action", "label", "stays"), [("label", "b", True), ("skip", "", True), ("label", "a", False)]
)
def test_a_label_stays_an_accepted_suggestion_until_it_changes(folder: Path, action: str, label: str, stays: bool):
    codings = clips(folder, x="")
    save(codings, edit("label", "b", source="accepted"))
    save(codings, edit(action, label))
    assert codings.is_accepted(0) == stays

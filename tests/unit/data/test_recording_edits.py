"""Properties of the edit log: coders stay apart, sources are tracked, and edits survive changes to the label file."""

from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.data.labels.edit_anchors import EditAnchors
from pipeline_lib.data.labels.edits import Edit, VideoKey, class_styles, missing_classes
from pipeline_lib.data.labels.events import Event, Recording, Span, scored_spans, unassisted
from pipeline_lib.data.labels.recording_edits import apply_edits, match_classes, training_coder
from pipeline_lib.data.listing.schema import LabelNotes
from pipeline_lib.data.video.observation import Observation

EVENTS = [Event("walk", 1, 3), Event("run", 4, 6), Event("walk", 7, 9), Event("run", 10, 12)]
FAST = settings(max_examples=60, deadline=None, derandomize=True)


def edit(action: str, label: str = "", start: float = 0, end: float = 0, **fields: object) -> Edit:
    return Edit(action=action, content="r", label=label, start=start, end=end, **fields)


def replay(edits: list[Edit], events: list[Event] = EVENTS) -> tuple[Recording, list[str]]:
    """Apply edits to a recording of 60 s whose first 20 s are in a label file, and return it with the warnings."""
    notes = LabelNotes()
    keyed = [(VideoKey("r"), Recording(Observation(("r",)), "", "train", 60, events, [Span(0, 20)]))]
    numbered = [one.model_copy(update={"id": one.id or id}) for id, one in enumerate(edits, 100)]
    [recording] = apply_edits(keyed, match_classes(keyed, numbered, notes), notes)
    return recording, notes.messages()


def renamed(events: list[Event], names: dict[str, str]) -> list[Event]:
    return sorted(event._replace(label=names.get(event.label, event.label)) for event in events)


labels = st.sampled_from(["walk", "run"])
corrections = st.lists(
    st.one_of(
        st.sampled_from(EVENTS).map(lambda event: edit("delete", *event[:3])),
        st.builds(lambda label, start: edit("add", label, start, start + 2), labels, st.integers(13, 40)),
        st.integers(21, 60).map(lambda end: edit("reviewed", "run|walk", 0, end)),
    ),
    max_size=6,
    unique_by=str,
)


@FAST
@given(corrections, st.sampled_from([{"walk": "amble"}, {"walk": "amble", "run": "Run"}]))
def test_renaming_classes_in_the_file_keeps_the_corrections_or_warns(edits: list[Edit], names: dict[str, str]) -> None:
    before, warnings = replay(edits)
    assert not warnings
    expected = (renamed(before.events, names), {})

    after, warnings = replay(edits, renamed(EVENTS, names))
    is_kept = (sorted(after.events), after.unscored) == expected
    assert is_kept or warnings
    # A deletion identifies the new name.
    assert is_kept or not names.keys() <= {one.label for one in edits if one.action == "delete"}

    # This is what the Resolve button saves.
    missing = missing_classes({event.label for event in renamed(EVENTS, names)}, edits)
    remedy = [Edit(action="rename", label=label, name=names[label]) for label in missing]
    resolved, warnings = replay(edits + remedy, renamed(EVENTS, names))
    assert (sorted(resolved.events), resolved.unscored) == expected
    assert not warnings


@FAST
@given(st.sampled_from(EVENTS), st.sampled_from([0, 0.0004, -0.5, 0.5, 3]), st.permutations(["walk", "run"]))
def test_a_deleted_event_never_returns_silently(deleted: Event, shift: float, names: list[str]) -> None:
    shifted = [Event(label, start + shift, end + shift) for label, start, end, _ in EVENTS]
    events = renamed(shifted, dict(zip(["walk", "run"], names, strict=True)))
    recording, warnings = replay([edit("delete", *deleted[:3])], events)
    assert bool(warnings) == (len(recording.events) == len(EVENTS))


@FAST
@given(corrections, corrections)
def test_a_second_coder_changes_nothing_for_the_first(first: list[Edit], second: list[Edit]) -> None:
    second = [one.model_copy(update={"coder": "Bob"}) for one in second]
    both, _ = replay(second + first)
    assert both.coding == replay(first)[0].coding
    assert both.codings.get("Bob") == replay(second)[0].codings.get("Bob")


def test_accepted_suggestions_and_the_background_around_them_never_validate() -> None:
    edits = [
        edit("add", "walk", 22, 24),
        edit("reviewed", end=30),
        edit("add", "walk", 35, 40, reason="suggestion"),
        # Moving an accepted bout does not make it hand-coded.
        edit("delete", "walk", 35, 40, id=1),
        edit("add", "walk", 35, 41, id=1),
    ]
    for log in (edits, [*edits, edit("reviewed", end=60)]):
        recording, _ = replay(log)
        assert recording.accepted == {"run": [(35, 41)], "walk": [(35, 41)]}
        assert Event("walk", 35, 41) in recording.events
        assert unassisted(recording).events == [*EVENTS, Event("walk", 22, 24)]
        assert unassisted(recording).annotated == [(0, 30)]


def test_a_class_that_is_added_later_is_unknown_until_it_is_coded() -> None:
    edits = [edit("reviewed", "run|walk", 0, 30), Edit(action="define", label="rear"), edit("reviewed", "", 30, 60)]
    recording, _ = replay(edits)
    assert scored_spans(recording, "walk") == [(0, 60)]
    assert scored_spans(recording, "rear") == [(30, 60)]
    assert scored_spans(replay([*edits, edit("reviewed", "rear", 0, 30)])[0], "rear") == [(0, 60)]

    # A class that is added to the label file is known only in the time that the file covers.
    assert scored_spans(replay(edits[:1], [*EVENTS, Event("rear", 14, 15)])[0], "rear") == [(0, 20)]


def test_a_bout_leaves_overlapping_classes_unknown_until_its_time_is_done() -> None:
    edits = [edit("add", "walk", 30, 35, reason="suggestion", multi_label=True)]
    recording, _ = replay(edits)
    assert scored_spans(recording, "run") == [(0, 20)]
    assert recording.accepted == {"walk": [(30, 35)]}
    assert scored_spans(replay([*edits, edit("reviewed", end=60)])[0], "run") == [(0, 60)]


def test_classes_keep_their_color_and_key() -> None:
    before = class_styles("abc", [])
    edits = [Edit(action="rename", label="a"), Edit(action="rename", label="b", name="z")]
    assert class_styles("abc", edits) == {"z": before["b"], "c": before["c"]}

    swapped = class_styles("abc", [Edit(action="key", label="a", name="3")])
    assert [style.key for style in swapped.values()] == ["3", "2", "1"]


def test_the_latest_choice_of_a_training_coder_applies() -> None:
    choices = [Edit(action="train", name=name) for name in ("Ann", "Bob", "Eve")]
    assert [training_coder(choices[:count]) for count in range(4)] == [None, "Ann", "Bob", "Eve"]


def test_no_point_within_or_on_the_border_of_assisted_time_validates_a_model() -> None:
    pecks = [Event("peck", second, second) for second in range(1, 6)]
    recording = Recording(Observation(("r",)), "", "train", 60, pecks, [Span(0, 20)], assisted={"peck": [Span(2, 4)]})
    assert [event.start for event in unassisted(recording).events] == [1, 5]


def test_a_bout_across_two_files_stays_whole_if_their_durations_are_rounded_differently() -> None:
    def anchors(border: float) -> EditAnchors:
        return EditAnchors([Recording(Observation(("r", "s"), offsets=(0, border)), "", "", 20, contents=("r", "s"))])

    logged = anchors(10).to_files([edit("add", "walk", 8, 12)])
    assert anchors(10.0004).to_observations(logged) == [edit("add", "walk", 8, 12.0004)]

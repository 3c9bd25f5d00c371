"""Properties of the edit log: coders stay apart, sources are tracked, and edits survive changes to the label file."""

from hypothesis import given, settings
from hypothesis import strategies as st

from flowdistill.labels.edit_anchors import EditAnchors, crop_edits
from flowdistill.labels.edits import Edit, VideoKey, class_styles, missing_classes
from flowdistill.labels.recording_edits import apply_edits, match_classes, training_coder
from flowdistill.study.events import Event, Recording, Span, scored_spans, unassisted
from flowdistill.study.observation import Observation
from pipeline_lib.datasets.schema import LabelNotes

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


def test_edits_are_cut_to_their_trial_and_a_point_on_the_border_belongs_to_the_later_one() -> None:
    trial = Recording(Observation(("r",), start=5, end=12), "", "", 12)
    define = Edit(action="define", label="a")
    spans = [(1, 5.0004), (2, 5.5), (4, 4), (5, 5), (7, 8), (11, 15), (12, 12), (13, 14)]
    cropped = crop_edits([define, *(edit("add", "a", *span) for span in spans)], trial)
    assert cropped == [define, *(edit("add", "a", *span) for span in [(5, 5.5), (5, 5), (7, 8), (11, 12)])]


def test_edits_are_logged_in_the_files_of_their_own_observation() -> None:
    # The file x occurs twice, so it cannot identify a time.
    offsets = {"z": (0,), "ax": (0, 3), "rxs": (0, 4, 10), "tu": (0, 6)}
    anchors = EditAnchors(
        Recording(Observation(tuple(files), offsets=starts), "", "", 20, contents=tuple(files))
        for files, starts in offsets.items()
    )
    edits = [
        Edit(action="train", name="Ann"),
        edit("add", "a", 2, 3).model_copy(update={"content": "z"}),
    ]
    edits += [edit("add", "a", 5, 12), edit("add", "a", 12, 13), edit("add", "a", 8, 10), edit("add", "a", 10, 10)]
    edits += [edit("add", "b", 10, 11), edit("add", "b", 8, 9.5)]

    logged = anchors.to_files(edits)
    assert [(row.content, *row.span) for row in logged[1:5]] == [("z", 2, 3), ("r", 5, 10), ("s", 0, 2), ("s", 2, 3)]
    assert anchors.to_observations(logged) == edits


def test_a_deletion_across_several_bouts_keeps_their_outer_ends() -> None:
    bouts = [Event("walk", start, start + 2) for start in (1, 4, 7)]
    assert replay([edit("delete", "walk", 1.5, 8.5)], bouts)[0].events == [Event("walk", 1, 1.5), Event("walk", 8.5, 9)]
    for span in [(4.5, 5), (3.5, 6.5)]:
        assert not replay([edit("delete", "walk", *span)], bouts)[1]


def test_an_accepted_point_is_tracked_until_it_is_deleted() -> None:
    edits = [edit("add", "walk", 15, 15, source="accepted"), edit("add", "walk", 15.1, 15.1)]
    assert unassisted(replay(edits)[0]).events == [*EVENTS, Event("walk", 15.1, 15.1)]

    recording, _ = replay([*edits, edit("delete", "walk", 15, 15), edit("add", "walk", 30, 30)])
    assert (recording.accepted, recording.annotated) == ({}, [(0, 20)])


def test_only_the_stretch_with_an_accepted_bout_counts_as_assisted() -> None:
    edits = [edit("add", "walk", 30, 35, source="accepted")]
    edits += [edit("reviewed", "", *span) for span in [(20, 25), (25, 30), (35, 40), (40, 45)]]
    assert replay(edits)[0].assisted == {"walk": [(30, 35)], "run": [(30, 35)]}

    # The coder has seen the suggestion, even if it is deleted afterward.
    edits = [edits[0], edit("reviewed", "walk", 10, 40), edit("delete", "walk", 30, 35)]
    assert replay(edits)[0].assisted == {"walk": [(20, 40)]}


def test_a_coding_is_blind_only_if_all_of_it_was_made_in_blind_mode() -> None:
    edits = [edit("add", "walk", 30, 35, source="blind", coder=coder) for coder in ("", "Ann", "Bob")]
    recording, _ = replay([edit("add", "run", 2, 3, coder="Bob"), *edits, Edit(action="define", label="rear")])
    assert {name: coding.is_blind for name, coding in recording.codings.items()} == {
        "": False,
        "Ann": True,
        "Bob": False,
    }


def test_training_falls_back_on_the_first_coder_where_the_chosen_one_has_no_labels() -> None:
    for chosen, events in [("Bob", [Event("run", 2, 3)]), ("Eve", EVENTS)]:
        assert replay([edit("add", "run", 2, 3, coder="Bob"), Edit(action="train", name=chosen)])[0].events == events


def test_merged_classes_keep_adjacent_bouts_apart_and_background_is_no_event() -> None:
    edits = [
        Edit(action="define", label="walk"),
        Edit(action="rename", label="run", name="walk"),
        edit("add", "background", 30, 35),
    ]
    recording, _ = replay(edits, [Event("walk", 1, 3), Event("run", 3, 6)])
    assert recording.events == [Event("walk", 1, 3), Event("walk", 3, 6)]
    assert (recording.annotated, recording.unscored) == ([(0, 20), (30, 35)], {})


def test_a_new_name_is_inferred_only_if_a_single_unused_class_matches() -> None:
    events = [Event("amble", 1, 3), Event("sniff", 1, 3), Event("rear", 1, 4)]
    deletion = edit("delete", "walk", 1, 3)
    assert replay([deletion], events)[0].events == events

    for edits in (
        [edit("reject", "sniff"), deletion, edit("reject", "amble")],
        [deletion, edit("reviewed", "sniff|walk", 1, 2)],
    ):
        recording, [warning] = replay(edits, events)
        assert recording.events == events[1:]
        assert "amble" in warning

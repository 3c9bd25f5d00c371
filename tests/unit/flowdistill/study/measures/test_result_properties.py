"""Test properties that must hold for the results of every study."""

import re
from dataclasses import replace
from itertools import permutations

import numpy as np
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from small_study import predicted, prediction, recording, runs, trained_by_subject

from flowdistill.study.codings.edits import Edit
from flowdistill.study.codings.marks import Marks
from flowdistill.study.label_files.coders import combine_coders
from flowdistill.study.measures.combine import combine_results
from flowdistill.study.measures.suggestions import MIN_CONTINUATION_SECONDS, suggest
from flowdistill.temporal.events import Event, Recording, Span, class_spans, merge_spans

MEASURED = ["bouts", "total_seconds", "mean_seconds", "latency_seconds", "latency_censored"]


def stretches(letters: str) -> st.SearchStrategy[str]:
    """Generate 24 seconds in which each letter tends to repeat."""
    parts = st.lists(st.builds(str.__mul__, st.sampled_from(letters), st.integers(1, 8)), min_size=1, max_size=8)
    return parts.map(lambda parts: ("".join(parts) * 24)[:24])


def where(text: str, letter: str) -> np.ndarray:
    return np.array(list(text)) == letter


@settings(max_examples=15, deadline=None)
@given(stretches(".#"), stretches(".dd"), st.sets(st.integers(0, 5)), st.sampled_from([None, 7]))
@example(".." + "#" * 20 + "..", "d" * 4 + "." * 20, set(), None)
@example(".." + "#" * 20 + "..", "." * 8 + "d" * 4 + "." * 12, {0}, None)
def test_adding_correct_labels_never_makes_a_correct_result_wrong(
    truth: str, done: str, accepted_numbers: set[int], bin_seconds: int | None
) -> None:
    """The user codes the seconds marked ``d``, and accepts some of the suggestions in the remaining time."""
    is_present = where(truth, "#")
    is_done = where(done, "d")
    accepted = [part for number, part in enumerate(runs(is_present & ~is_done)) if number in accepted_numbers]
    labeled = recording("a", sorted([*runs(is_present & is_done), *accepted]), 24)
    labeled = replace(labeled, annotated=merge_spans([*runs(is_done), *accepted]), accepted={"fall": accepted})

    results = combine_results([labeled, recording("b", runs(is_present), 24)], ["fall"], [prediction(is_present), None])
    partly, fully = (
        rows[MEASURED].astype(float) for _, rows in results.table(bin_seconds=bin_seconds).groupby("observation")
    )
    np.testing.assert_array_equal(partly, fully)
    events = results.events().query("observation == 'a.mp4'")[["start", "end"]].dropna()
    assert list(events.itertuples(index=False)) == runs(is_present)


@settings(max_examples=15, deadline=None)
@given(stretches(".#"), stretches("..u"), stretches("..d"), st.booleans())
@example("..##" * 6, "." * 20 + "u" + "...", "." * 24, True)
@example("..##" * 6, "." * 20 + "u" + "...", "." * 24, False)
@example("..##" * 6, "uu" + "." * 22, "d" * 6 + "." * 18, False)
def test_unfamiliar_time_is_unobserved_unless_it_was_coded_by_hand(
    truth: str, unfamiliar: str, done: str, is_checked: bool
) -> None:
    """The model is wrong in exactly the seconds marked ``u``, and the user codes those marked ``d``."""
    is_present = where(truth, "#")
    is_unfamiliar = where(unfamiliar, "u")
    is_done = where(done, "d")
    is_observed = is_done | ~is_unfamiliar
    labeled = recording("a", runs(is_present & (is_observed if is_checked else is_done)), 24)
    labeled = replace(labeled, annotated=runs(is_done), checked={"fall": [Span(0, 24)]} if is_checked else {})
    ethogram = prediction(is_present ^ is_unfamiliar, unfamiliar=is_unfamiliar)

    results = combine_results([labeled], ["fall"], [ethogram])
    table = results.table(bin_seconds=6)
    assert list(table["observed_seconds"]) == list(is_observed.reshape(4, 6).sum(axis=1))
    assert list(table["total_seconds"].fillna(0)) == list((is_present & is_observed).reshape(4, 6).sum(axis=1))
    assert list(table["duration_verdict"] != "incomplete") == list(is_observed.reshape(4, 6).all(axis=1))
    assert not any(is_unfamiliar[int(event.start) : int(event.end)].any() for event in ethogram.events_to_check)

    named = re.findall(r"a\.mp4 \(([\d.]+) to ([\d.]+) s", " ".join(results.warnings()))
    assert [tuple(map(float, span)) for span in named] == runs(~is_observed)[:1]


def test_accepting_the_first_part_of_a_long_bout_keeps_the_rest() -> None:
    part = [Span(55, 150)]
    labeled = replace(recording("a", part, 600), annotated=part, accepted={"fall": part})
    table = combine_results([labeled], ["fall"], [predicted("a", [Span(55, 200)], 600)]).table()
    assert list(table.loc[0, ["bouts", "total_seconds"]]) == [1, 145]


def test_a_point_event_right_after_the_coded_time_is_kept() -> None:
    labeled = replace(recording("a", []), annotated=[Span(10, 30)])
    table = combine_results([labeled], ["fall"], [predicted("a", [Span(10, 10), Span(30, 30)])]).table()
    assert list(table.loc[0, ["bouts", "latency_seconds"]]) == [1, 30]


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_a_bout_that_is_coded_minute_by_minute_is_one_bout(order: tuple[int, ...]) -> None:
    marks = Marks()
    for minute in order:
        start, end = 60 * minute, 60 * minute + 60
        marks.apply([Edit(action="add", label="fall", start=max(start, 55), end=min(end, 150))], ["fall"])
        marks.apply([Edit(action="reviewed", start=start, end=end)], ["fall"])
    # Elsewhere, a coder can still mark two bouts without a pause between them.
    marks.apply([Edit(action="add", label="fall", start=150, end=160)], ["fall"])
    assert marks["bout", "fall"] == [(55, 150), (150, 160)]


@pytest.mark.parametrize(
    "edits",
    [
        {"Ann": [{"label": "call", "start": 20, "end": 20, "source": "accepted"}]},
        {
            "Ann": [{"label": "fall", "start": 10, "end": 15}, {"action": "reviewed", "start": 0, "end": 15}],
            "Ben": [{"label": "fall", "start": 15, "end": 30, "source": "accepted"}],
        },
    ],
    ids=["a point event of another class", "the rest of another coder's bout"],
)
def test_accepting_a_correct_suggestion_leaves_a_correct_bout_as_it_is(edits: dict[str, list[dict]]) -> None:
    [ethogram] = combine_results([combined(edits)], ["fall"], [predicted("a", [Span(10, 30)])]).ethograms
    assert ethogram.events == [Event("fall", 10, 30)]


def combined(edits: dict[str, list[dict]]) -> Recording:
    """Apply the edits of each coder, and return the labels that the results use."""
    colors = {"fall": "#ff0000", "call": "#0000ff"}
    codings = {}
    for coder, fields in edits.items():
        marks = Marks()
        marks.apply([Edit(**{"action": "add"} | one) for one in fields], colors)
        codings[coder] = marks.coding(colors)
    return combine_coders(replace(recording("a", None), colors=colors), codings, None)


@pytest.mark.parametrize("handover", [20, 40])
@pytest.mark.parametrize("offsets", [{"Ann": 0}, {"Ben": 0}, {"Ann": 0, "Ben": 0}, {"Ann": -0.0004, "Ben": 0.0004}])
def test_a_point_event_at_the_handover_counts_once(handover: float, offsets: dict[str, float]) -> None:
    edits = {
        "Ann": [{"action": "reviewed", "start": 0, "end": handover}],
        "Ben": [{"action": "reviewed", "start": handover, "end": 60}],
    }
    for coder, offset in offsets.items():
        edits[coder].append({"label": "call", "start": handover + offset, "end": handover + offset})
    assert [event.start for event in combined(edits).events] == pytest.approx([handover], abs=0.001)


@pytest.mark.parametrize(("second", "count"), [(0, 0), (10, 0), (25, 1)])
def test_an_isolated_point_event_counts_from_the_end_of_another_coders_time(second: float, count: int) -> None:
    point = {"label": "call", "start": second, "end": second, "source": "accepted"}
    assert len(combined({"Ann": [{"action": "reviewed", "start": 0, "end": 25}], "Ben": [point]}).events) == count


def test_a_bout_continues_where_another_coder_stopped_scoring_its_class() -> None:
    ben = [
        {"label": "call", "start": 32, "end": 40, "multi_label": True},
        {"label": "fall", "start": 29, "end": 38, "multi_label": True},
        {"action": "reviewed", "label": "fall", "start": 19, "end": 38},
    ]
    ann = [{"label": "fall", "start": 29, "end": 39, "multi_label": True}]
    assert class_spans(combined({"Ann": ann, "Ben": ben}).events, "fall") == [(29, 39)]


def test_a_bout_continues_beyond_done_time_that_bouts_fill_completely() -> None:
    ann = [
        {"label": "call", "start": 0, "end": 29},
        {"label": "fall", "start": 29, "end": 30},
        {"action": "reviewed", "start": 16, "end": 30},
    ]
    ben = [{"label": "fall", "start": 29, "end": 40}]
    assert class_spans(combined({"Ann": ann, "Ben": ben}).events, "fall") == [(29, 40)]


def test_the_ends_of_a_decided_suggestion_are_not_suggested_again() -> None:
    bout = Span(10, 15)
    by_hand = replace(recording("a", [bout]), annotated=[bout])
    accepted = replace(by_hand, accepted={"fall": [bout]})
    shifted = [Event("fall", 9.5, 17)]
    assert suggest(accepted, shifted) == []
    assert suggest(by_hand, shifted, min_continuation=MIN_CONTINUATION_SECONDS) == [Event("fall", 15, 17)]

    point = replace(recording("a", [Span(10, 10)]), annotated=[])
    assert suggest(point, [Event("fall", 10.2, 10.2), Event("fall", 10.6, 10.6)]) == [Event("fall", 10.6, 10.6)]


@settings(max_examples=12, deadline=None)
@given(stretches(".#"), stretches(".m"), st.sampled_from(["predicted", "checked", "hand"]), st.booleans())
@example("." * 24, "..." + "m" * 21, "predicted", False)
def test_unobserved_time_is_never_evidence_of_absence(truth: str, gaps: str, source: str, by_subject: bool) -> None:
    is_present = where(truth, "#")
    is_missing = where(gaps, "m")
    seen = runs(is_present & ~is_missing)
    labels = {
        "predicted": recording("a", None, 24),
        "checked": replace(
            recording("a", seen, 24), annotated=seen, accepted={"fall": seen}, checked={"fall": [Span(0, 24)]}
        ),
        "hand": recording("a", seen, 24),
    }
    results = combine_results([labels[source]], ["fall"], [prediction(is_present, runs(is_missing))])
    row = results.table(by_subject=by_subject).astype({"bouts": float}).loc[0]

    assert row["observed_seconds"] == (~is_missing).sum()
    assert (row["duration_verdict"] == "incomplete") == (row["bouts_verdict"] == "incomplete") == is_missing.any()
    assert any("missing" in warning for warning in results.warnings()) == is_missing.any()
    if is_missing[0]:
        assert np.isnan(row["latency_seconds"])
    else:
        # A latency is either the true one, or is censored at the first moment at which a bout could have been missed.
        end = np.append(is_present | is_missing, True).argmax()
        assert (row["latency_seconds"], row["latency_censored"]) == (end, end == 24 or is_missing[end])


@settings(max_examples=4, deadline=None)
@given(
    seed=st.integers(0, 100),
    num_recordings=st.integers(1, 12),
    num_mice=st.integers(1, 6),
    column=st.sampled_from(["subject", "mouse_id"]),
    folds_by_subject=st.booleans(),
)
@example(0, 6, 2, "mouse_id", False)
@example(0, 12, 6, "subject", False)
@example(0, 12, 6, "subject", True)
@example(0, 4, 2, "subject", True)
def test_every_statement_in_the_methods_text_is_true(
    seed: int, num_recordings: int, num_mice: int, column: str, folds_by_subject: bool
) -> None:
    random = np.random.default_rng(seed)
    recordings = []
    predictions = []
    for index in range(num_recordings):
        seconds = int(random.integers(30, 90))
        is_present = random.random(seconds) < random.uniform(0, 0.3)
        bouts = runs(is_present) if random.random() < 0.8 else None
        recordings.append(recording(index, bouts, seconds, **{column: f"mouse {index % num_mice}"}))
        predictions.append(predicted(index, runs(is_present ^ (random.random(seconds) < 0.03)), seconds))
    training = trained_by_subject(recordings)
    if not folds_by_subject:
        training = training._replace(folds={one.title: index for index, one in enumerate(recordings)})
    results = combine_results(recordings, ["fall"], predictions, training)
    methods = results.methods()

    seconds = sum(one.seconds for one in recordings)
    coded = [one for one in recordings if one.annotated]
    data = re.search(r"in (\d+) recordings?(?: of (\d+) subjects?)? \(([\d.]+) min", methods)
    assert int(data[1]) == num_recordings
    assert data[2] == (str(min(num_mice, num_recordings)) if column == "subject" else None)
    assert float(data[3]) == pytest.approx(seconds / 60, abs=0.051)
    percentages = {source: float(value) for value, source in re.findall(r"([\d.]+)% was (\w+)", methods)}
    assert percentages.get("coded", 0) == pytest.approx(100 * sum(one.seconds for one in coded) / seconds, abs=0.1)
    assert sum(percentages.values()) == pytest.approx(100, abs=0.11)

    mice = [one.subject for one in coded]
    is_held_out = column == "subject" and (folds_by_subject or len(set(mice)) == len(mice))
    if not is_held_out:
        assert "had not been trained on" not in methods
        assert not re.search("poor|moderate|good|excellent", methods)
        assert results.table().filter(like="_low").isna().all(axis=None)
    elif len(set(mice)) > 3:
        assert "had not been trained on" in methods
    for count, unit in re.findall(r"n = (\d+) (\w+)", methods):
        assert unit == ("subjects" if column == "subject" else "recordings")
        assert int(count) <= (len(set(mice)) if column == "subject" else len(coded))

    assert ("ICC(2,1)" in methods) == ("LoA +" in methods or "LoA −" in methods)

    number = r"([-+]?[\d.]+\d)(?: s)?"
    text = methods.replace("−", "-")
    estimates = re.findall(f"bias {number}, LoA {number} to {number}", text)
    estimates += re.findall(rf"ICC {number} \(95% CI {number} to {number}", text)
    assert all(float(low) <= float(value) <= float(high) for value, low, high in estimates)

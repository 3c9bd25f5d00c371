"""Tables of bouts, held-out errors and agreement, checked against frame counts, simulations and other libraries."""

import codecs
import io
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy import stats
from sklearn.metrics import cohen_kappa_score

from flowdistill.measures.bouts import measure_bouts
from flowdistill.measures.ethogram import Ethogram, RaterPair, Track
from flowdistill.measures.export import Selection, csv_text, export
from flowdistill.measures.study import StudyResults, combine_results
from flowdistill.measures.validation import estimate_errors
from flowdistill.study.events import Coding, Event, Recording, Span, is_within
from flowdistill.study.observation import Observation
from flowdistill.study.segmentation import segments
from flowdistill.study.timeline import Timeline
from pipeline_lib.utils.errors import UserError

BOUTS = [Span(10, 14), Span(30, 36)]


def ethogram(name: object, track: Track, seconds: float = 60, subject: str = "", **columns: str) -> Ethogram:
    return Ethogram(Observation((f"{name}.mp4",), subject=subject, columns=columns), Span(0, seconds), {"fall": track})


def coded(name: object, bouts: list[Span], seconds: float = 60, **columns: str) -> Ethogram:
    return ethogram(name, Track(coded_bouts=bouts, hand=[Span(0, seconds)]), seconds, **columns)


def predicted(name: object, bouts: list[Span], seconds: float = 60, **columns: str) -> Ethogram:
    return ethogram(name, Track(predicted_bouts=bouts, predicted=[Span(0, seconds)]), seconds, **columns)


def held_out(predictions: list[list[Span]], **columns: str) -> list[RaterPair]:
    """Pair each prediction with a recording in which ``BOUTS`` were coded."""
    return [RaterPair(coded(name, BOUTS, **columns), predicted(name, bouts)) for name, bouts in enumerate(predictions)]


def verdicts(pairs: list[RaterPair], **options: bool) -> list[str]:
    return [error.verdict for error in estimate_errors(pairs, ["fall"], **options)]


@settings(max_examples=30, deadline=None)
@given(st.text("HhAaPp?", min_size=1, max_size=25), st.integers(1, 30), st.sampled_from([0, 7.5]))
def test_measures_equal_a_count_of_seconds(moments: str, bin_seconds: int, start: float) -> None:
    """Each letter is one second that is hand-coded, accepted, predicted or unknown. Capitals mean "present"."""

    def spans(letters: str) -> list[Span]:
        runs = segments(np.isin(list(moments), list(letters))[:, None])
        return [Span(start + first, start + end) for first, end, _ in runs.tolist()]

    sources = {"hand": "Hh", "accepted": "Aa", "predicted": "Pp"}
    known = {source: spans(letters) for source, letters in sources.items()}
    track = Track(coded_bouts=sorted(spans("H") + spans("A")), predicted_bouts=spans("P"), **known)
    table = measure_bouts([replace(ethogram("a", track), span=Span(start, start + len(moments)))], bin_seconds)

    for row, first in zip(table.to_dict("records"), range(0, len(moments), bin_seconds), strict=True):
        part = moments[first : first + bin_seconds]
        for source, letters in (sources | {"unknown": "?"}).items():
            assert row[f"{source}_fraction"] == pytest.approx(sum(map(part.count, letters)) / len(part))
        if set(part) == {"?"}:
            assert np.isnan([row["bouts"], row["total_seconds"], row["latency_seconds"]]).all()
            continue

        onsets = [i for i, letter in enumerate(part) if letter.isupper() and letter != f" {moments}"[first + i]]
        latency = min(onsets, default=len(part))
        assert (row["bouts"], row["total_seconds"]) == (len(onsets), sum(map(str.isupper, part)))
        assert row["bouts_per_minute"] == pytest.approx(60 * len(onsets) / len(part.replace("?", "")))
        if "?" in part[:latency]:
            assert np.isnan(row["latency_seconds"])
        else:
            assert (row["latency_seconds"], row["latency_censored"]) == (latency, not onsets)


@pytest.mark.parametrize(("trial_start", "first_frame"), [(0, 0), (0, 2), (1.9, 2)])
def test_predictions_and_labels_measure_latency_from_the_same_moment(trial_start: float, first_frame: float) -> None:
    observation = Observation(("a.mp4",), start=trial_start)
    times = np.arange(first_frame, 60, 0.5)
    falls = is_within(BOUTS, times)
    probabilities = np.column_stack([~falls, falls]).astype(np.float32)
    timeline = Timeline(
        "a.mp4", ("background", "fall"), probabilities, times < 0, 2, first_frame, observation=observation
    )
    recording = Recording(observation, "", "", 60, [Event("fall", *bout) for bout in BOUTS], [Span(0, 60)])

    table = measure_bouts([Ethogram.from_timeline(timeline), Ethogram.from_recording(recording, ["fall"])])
    np.testing.assert_allclose(table[["bouts", "mean_seconds", "latency_seconds"]], [[2, 5, 10 - trial_start]] * 2)


def test_a_subject_without_a_bout_stays_in_the_tables_and_the_plot() -> None:
    results = StudyResults(
        [
            coded(1, BOUTS, subject="ann", drug="+/-"),
            coded(2, [Span(20, 21)], subject="ann", drug="=no"),
            predicted(3, [], subject="bob", drug="=no"),
        ]
    )
    pooled = results.table(by_subject=True)[["drug", "bouts", "latency_seconds", "latency_censored"]]
    assert pooled.to_numpy().tolist() == [["+/-|=no", 3, 15, False], ["=no", 0, 60, True]]

    wide = pd.read_csv(io.BytesIO(export(results, "wide", ".csv", Selection("latency_seconds", group_by="drug"))))
    np.testing.assert_array_equal(wide[["+/-", "'=no"]], [[10, 20], [np.nan, 60]])
    assert list(wide["'=no censored"]) == [False, True]
    assert list(wide["verdict"]) == ["hand-coded", "not validated"]

    [axes] = results.plot("latency_seconds", group_by="drug").axes
    dots = [line for line in axes.lines if line.get_label() == "_subjects"]
    drawn = [(*dot.get_ydata(), dot.get_marker(), dot.get_fillstyle()) for dot in dots]
    assert drawn == [(10, "o", "full"), (20, "o", "full"), (60, "^", "none")]
    assert list(axes.containers[0][0].get_ydata()) == [40]
    with pytest.raises(UserError, match="drug"):
        results.table(group_by="drugs")


def test_verdicts_need_enough_subjects_and_small_errors_that_do_not_cancel() -> None:
    close = [Span(10.2, 14), Span(30, 36.5)]
    assert verdicts(held_out([close] * 10)) == ["reliable"] * 3
    assert verdicts(held_out([close] * 7)) == ["reliable", "reliable", "not validated"]
    assert verdicts(held_out([close] * 10, subject="ann")) == ["not validated"] * 3
    assert verdicts(held_out([close] * 10), is_split_by_time=True) == ["not validated"] * 3
    assert verdicts(held_out([close] * 4 + [BOUTS[:1]]))[0] == "not validated"

    too_long = [Span(10, 14), Span(30, 41)]
    too_short = [Span(10, 14), Span(30, 31)]
    assert verdicts(held_out([too_long, too_short] * 5)) == ["reliable", "unreliable", "reliable"]


def test_bouts_without_coded_background_cannot_validate_a_model_that_always_says_yes() -> None:
    track = Track(coded_bouts=BOUTS, hand=BOUTS)
    pairs = [RaterPair(ethogram(name, track), predicted(name, [Span(0, 60)])) for name in range(10)]
    assert verdicts(pairs) == ["not validated"] * 3


def test_accepted_suggestions_are_counted_apart_and_validate_nothing() -> None:
    events = [Event("fall", *bout) for bout in BOUTS]
    whole = [Span(0, 60)]
    recordings = []
    for name in range(10):
        recording = Recording(Observation((f"{name}.mp4",)), "", "", 60, events, whole, unscored={"late": whole})
        recordings.append(replace(recording, accepted={"fall": BOUTS[1:]}, assisted={"fall": whole}))
    results = combine_results(recordings, ["fall", "late"], [predicted("a", BOUTS)] * 10)

    fall, late = results.table().head(2).to_dict("records")
    assert (fall["hand_fraction"], fall["accepted_fraction"], fall["bouts_verdict"]) == (0.9, 0.1, "accepted")
    assert (late["unknown_fraction"], pd.isna(late["bouts"]), late["bouts_verdict"]) == (1, True, "incomplete")
    assert list(results.events()["source"][:2]) == ["hand", "accepted"]
    assert verdicts(list(results.held_out)) == ["not validated"] * 3
    assert results.agreement().empty


def test_equal_recordings_give_the_textbook_prediction_interval() -> None:
    differences = np.random.default_rng(0).normal(0.3, 0.5, 12).round(3)
    pairs = []
    for name, difference in enumerate(differences):
        pairs.append(RaterPair(coded(name, [Span(10 + difference, 20)]), predicted(name, [Span(10, 20)])))
    new = predicted("new", [Span(30, 40)])
    rows = [new, pairs[0].reference, replace(new, unfamiliar=[Span(0, 50)])]
    table = StudyResults(rows, estimate_errors(pairs, ["fall"])).table()

    low, high = stats.t.interval(0.9, 11, differences.mean(), differences.std(ddof=1) * np.sqrt(1 + 1 / 12))
    expected = [differences.mean(), low, high, 10 - high, 10 - low]
    np.testing.assert_allclose(table.loc[0, "duration_bias":"duration_high"].astype(float), expected, atol=1e-3)
    assert table["latency_high"][0] == pytest.approx(30 + abs(differences).max())
    assert list(table["duration_verdict"]) == ["reliable", "hand-coded", "not validated"]
    assert table["duration_low"][1:].isna().all()


@pytest.mark.parametrize("minutes", [1, 20])
def test_intervals_cover_new_subjects_whose_recordings_have_another_length(minutes: int) -> None:
    random = np.random.default_rng(0)

    def simulate(name: int, minutes: int) -> RaterPair:
        starts = 60.0 * np.arange(minutes)
        durations = 20 + random.normal(0, 1) + random.normal(0, 2, minutes)
        truth = coded(name, list(map(Span, starts, starts + durations)), 60 * minutes)
        return RaterPair(truth, predicted(name, list(map(Span, starts, starts + 21)), 60 * minutes))

    errors = estimate_errors([simulate(name, 4) for name in range(60)], ["fall"])
    truth, predictions = zip(*(simulate(name, minutes) for name in range(150)), strict=True)
    table = StudyResults(predictions, errors).table()
    is_covered = measure_bouts(truth)["total_seconds"].between(table["duration_low"], table["duration_high"])
    assert 0.82 < is_covered.mean() < 0.97


def test_groups_that_were_scored_differently_get_a_warning() -> None:
    def warnings(drug_prediction: list[Span], num_coded: int) -> list[str]:
        pairs = held_out([BOUTS] * 2, dose="saline") + held_out([drug_prediction] * num_coded, dose="drug")
        uncoded = [predicted(dose, BOUTS, dose=dose) for dose in ("saline", "drug")]
        results = StudyResults([pair.reference for pair in pairs] + uncoded, held_out=pairs)
        return [message for message in results.warnings() if "dose" in message]

    assert warnings(BOUTS, 2) == []
    [unequal_error] = warnings([Span(10, 14), Span(30, 41)], 2)
    assert "+5.00" in unequal_error
    [warning] = warnings(BOUTS, 9)
    assert "90%" in warning
    assert "67%" in warning


@pytest.fixture
def two_coders() -> tuple[pd.Series, np.ndarray]:
    """Return the agreement of two coders, and their labels (coder, recording, second) in the 40 s that both coded."""
    random = np.random.default_rng(0)
    first = random.random((8, 60)) < random.uniform(0.1, 0.5, (8, 1))
    labels = np.stack([first, first ^ (random.random((8, 60)) < 0.1)])
    recordings = []
    for index in range(8):
        codings = {}
        for coder, seconds, frames in zip(("ann", "bob"), (60, 40), labels[:, index], strict=True):
            events = [Event("fall", start, end) for start, end, _ in segments(frames[:seconds, None]).tolist()]
            codings[coder] = Coding(events, [Span(0, seconds)])
        recordings.append(Recording(Observation((f"{index}.mp4",)), "", "", 60, codings=codings).coded_by("ann"))
    return combine_results(recordings, ["fall"], [None] * 8).agreement().loc[0], labels[:, :, :40]


def test_kappa_equals_that_of_scikit_learn(two_coders: tuple[pd.Series, np.ndarray]) -> None:
    agreement, labels = two_coders
    assert agreement["kappa"] == pytest.approx(cohen_kappa_score(*labels.reshape(2, -1)), abs=5e-4)


@pytest.mark.slow
def test_the_iccs_equal_those_of_pingouin(two_coders: tuple[pd.Series, np.ndarray]) -> None:
    import pingouin

    agreement, labels = two_coders
    onsets = np.diff(labels.astype(int), prepend=0) == 1
    for measure, values in {"bouts": onsets.sum(2), "duration": labels.sum(2), "latency": labels.argmax(2)}.items():
        ratings = pd.DataFrame(values).stack().rename_axis(["coder", "recording"]).reset_index(name="value")
        iccs = pingouin.intraclass_corr(ratings, "recording", "coder", "value").set_index("Type")["ICC"]
        assert agreement[f"{measure}_icc"] == pytest.approx(iccs["ICC(A,1)"], abs=5e-4)


@pytest.mark.parametrize(("seconds", "bin_ends"), [(60.04, [30, 60.04]), (59.96, [30, 59.96]), (62, [30, 60, 62])])
def test_a_few_extra_frames_get_no_time_bin_of_their_own(seconds: float, bin_ends: list[float]) -> None:
    table = measure_bouts([coded("a", [Span(50, seconds)], seconds)], 30)
    assert list(table["bin_end"]) == bin_ends
    assert table["total_seconds"].sum() == pytest.approx(seconds - 50)


def test_a_small_bias_is_not_enough_if_a_new_group_could_be_far_off() -> None:
    # The duration is 10% too long on average, but all of that error comes from one subject in ten.
    predictions = [BOUTS] * 36 + [[Span(10, 14), Span(30, 46)]] * 4
    assert verdicts(held_out(predictions))[1] == "not validated"


def test_excel_and_pandas_recognize_the_encoding_of_a_table() -> None:
    table = pd.DataFrame({"dose": ["5 µg"]})
    content = csv_text(table).encode()
    assert content.startswith(codecs.BOM_UTF8)
    pd.testing.assert_frame_equal(pd.read_csv(io.BytesIO(content)), table)

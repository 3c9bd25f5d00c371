"""Compare agreement statistics, verdicts and intervals with closed forms, simulations and other libraries."""

import shutil
import subprocess
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest
from scipy import stats
from sklearn.metrics import cohen_kappa_score
from small_study import BOUTS, coded, ethogram, predicted, recording, runs, trained_by_subject

from flowdistill.study.measures.combine import Training, combine_results
from flowdistill.study.measures.ethogram import RaterPair, Track
from flowdistill.study.measures.icc import intraclass_correlation
from flowdistill.study.measures.rater_comparison import Comparison, Raters, compare_raters
from flowdistill.study.measures.results import StudyResults
from flowdistill.temporal.agreement_scores import SPLIT_BY_TIME
from flowdistill.temporal.events import Coding, Event, Recording, Span
from flowdistill.temporal.observation import Observation

# The first two judges in table 2 of Shrout and Fleiss (1979).
RATINGS = np.array([[9.0, 2], [6, 1], [8, 4], [7, 1], [10, 5], [6, 2]])


def compare(pairs: list[RaterPair]) -> Comparison:
    return compare_raters(Raters("hand coding", "model", pairs, "predicted"), ["fall"])


def duration_pair(name: object, seconds: float, error: float, subject: str = "") -> RaterPair:
    """Return a minute with two bouts, the second of which lasts ``seconds`` and is predicted with an ``error``."""
    reference = coded(name, [Span(1, 2), Span(5, 5 + seconds)], subject=subject or str(name))
    return RaterPair(reference, predicted(name, [Span(1, 2), Span(5, 5 + seconds + error)]))


def duration_verdict(seconds: list[float], errors: list[float]) -> str:
    return (
        compare([duration_pair(name, *pair) for name, pair in enumerate(zip(seconds, errors, strict=True))])
        .agreements[1]
        .verdict
    )


def test_the_icc_and_its_interval_match_the_psych_package() -> None:
    np.testing.assert_allclose(intraclass_correlation(*RATINGS.T), [0.1256545, -0.02365322, 0.5998515], atol=1e-6)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("Rscript"), reason="needs R with the package psych")
def test_r_computes_the_same_iccs() -> None:
    random = np.random.default_rng(0)
    tables = [RATINGS, *(random.normal(size=(size, 1)) + random.normal([0, 0.3], 0.5, (size, 2)) for size in (5, 30))]
    script = ""
    for table in tables:
        ratings = f"matrix(c({', '.join(map(str, table.T.ravel()))}), ncol = 2)"
        script += f"cat(unlist(psych::ICC({ratings}, lmer = FALSE)$results[2, c(2, 7, 8)]), '');"
    output = subprocess.run(["Rscript", "-"], input=script, capture_output=True, text=True, check=True).stdout
    expected = np.array(output.split(), float).reshape(-1, 3)
    np.testing.assert_allclose([intraclass_correlation(*table.T) for table in tables], expected, atol=1e-6)


def test_an_icc_is_reported_only_with_enough_subjects_and_variance() -> None:
    varied = [5, 10, 15, 20, 25, 30, 35, 40]
    signs = np.array([1, -1, -1, 1, 1, -1, -1, 1])
    assert [duration_verdict(varied, 0 * signs + bias) for bias in (1, 7, 13)] == ["excellent", "good", "moderate"]
    assert duration_verdict(varied, np.subtract(varied[::-1], varied)) == "poor"
    assert duration_verdict(20 + signs / 4, np.roll(signs, 1) / 2) == "too similar"
    assert duration_verdict(varied[:4], signs[:4]) == "too few bouts"
    assert duration_verdict(varied[:2], signs[:2]) == "too few subjects"
    # A shuffled rater would match the one unusual subject in every eighth study.
    assert duration_verdict([5] * 7 + [40], signs / 10) == "too few subjects"


def test_repeated_trials_count_as_one_subject() -> None:
    pairs = [duration_pair(name, 5 + 10 * (name % 3) + name / 10, 0.1, f"mouse {name % 3}") for name in range(18)]
    comparison = compare(pairs)
    duration = comparison.agreements[1]
    assert (duration.verdict, duration.num_subjects, duration.num_observations) == ("too few subjects", 3, 18)

    _, axes, _ = StudyResults([pair.reference for pair in pairs], [comparison]).agreement_plot().axes
    np.testing.assert_allclose(axes.lines[1].get_data(), [[6.75, 16.85, 26.95], [6.85, 16.95, 27.05]])


@pytest.mark.parametrize("has_fixed_count", [False, True])
def test_unequal_lengths_do_not_make_unrelated_raters_agree(has_fixed_count: bool) -> None:
    random = np.random.default_rng(0)

    def random_bouts(seconds: int) -> list[Span]:
        if has_fixed_count:
            return [Span(1, 1 + random.uniform(4, 6))]
        return runs(random.random(seconds) < 0.1)

    lengths = np.geomspace(20, 400, 20).astype(int).tolist()
    pairs = [
        RaterPair(coded(size, random_bouts(size), size), predicted(size, random_bouts(size), size)) for size in lengths
    ]
    assert not {"good", "excellent", "moderate"} & {agreement.verdict for agreement in compare(pairs).agreements}


def test_bouts_without_coded_background_cannot_validate_an_always_positive_model() -> None:
    track = Track(coded_bouts=BOUTS, hand=BOUTS)
    pairs = [RaterPair(ethogram(name, track), predicted(name, [Span(0, 60)])) for name in range(10)]
    assert [agreement.verdict for agreement in compare(pairs).agreements] == ["not validated"] * 3


def test_accepted_suggestions_are_counted_separately_and_not_used_for_validation() -> None:
    whole = [Span(0, 60)]
    marks = {"unscored": {"late": whole}, "accepted": {"fall": BOUTS[1:]}, "assisted": {"fall": whole}}
    recordings = [replace(recording(name, BOUTS, subject=str(name)), **marks) for name in range(10)]
    results = combine_results(
        recordings, ["fall", "late"], [predicted("a", BOUTS)] * 10, trained_by_subject(recordings)
    )

    fall, late = results.table().head(2).to_dict("records")
    assert (fall["hand_fraction"], fall["accepted_fraction"], fall["bouts_verdict"]) == (0.9, 0.1, "accepted")
    assert (late["unknown_fraction"], pd.isna(late["bouts"]), late["bouts_verdict"]) == (1, True, "incomplete")
    assert list(results.events()["source"][:2]) == ["hand", "accepted"]
    assert results.agreement().empty


def test_only_unseen_subjects_validate_the_model() -> None:
    recordings = [recording(name, BOUTS, subject=f"mouse {name // 2}") for name in range(12)]
    predictions = [predicted("a", BOUTS)] * 12
    by_subject = trained_by_subject(recordings)

    def validated(training: Training) -> int:
        bouts, *_ = combine_results(recordings, ["fall"], predictions, training).agreements("predicted")
        return bouts.error_model.num_observations if bouts.error_model else 0

    assert validated(by_subject) == 12
    assert validated(by_subject._replace(is_split_by_time=True)) == 0
    # The only training subject was split by time, and the others are a test set.
    folds = dict.fromkeys(by_subject.folds, 5) | {"0.mp4": SPLIT_BY_TIME, "1.mp4": SPLIT_BY_TIME}
    assert validated(Training(folds, ["0.mp4", "1.mp4"])) == 10
    # The subjects were named only after the folds had been made.
    assert validated(by_subject._replace(folds={f"{name}.mp4": name % 3 for name in range(12)})) == 0
    # One recording was coded after the training, and was predicted by the model that was trained on all the others.
    assert validated(Training(by_subject.folds | {"0.mp4": 99}, by_subject.trained_on[1:])) == 11


def test_equal_recordings_give_the_textbook_prediction_interval() -> None:
    differences = np.random.default_rng(0).normal(0.3, 0.5, 12).round(3)
    pairs = []
    for name, difference in enumerate(differences):
        pairs.append(RaterPair(coded(name, [Span(10 + difference, 20)]), predicted(name, [Span(10, 20)])))
    new = predicted("new", [Span(30, 40)])
    results = StudyResults([new, pairs[0].reference], [compare(pairs)])
    table = results.table()

    low, high = stats.t.interval(0.9, 11, differences.mean(), differences.std(ddof=1) * np.sqrt(1 + 1 / 12))
    expected = [differences.mean(), low, high, 10 - high, 10 - low]
    np.testing.assert_allclose(table.loc[0, "duration_bias":"duration_high"].astype(float), expected, atol=1e-3)
    np.testing.assert_allclose(results.agreement().loc[1, "bias":"loa_high"].astype(float), expected[:3], atol=1e-3)
    assert table["latency_high"][0] == pytest.approx(30 + abs(differences).max())
    assert list(table["duration_verdict"]) == ["too similar", "hand-coded"]
    assert table["duration_low"][1:].isna().all()


def coverage(
    random: np.random.Generator, num_subjects: int, trials: int, minutes: tuple[int, int], spreads: tuple[float, float]
) -> list[float]:
    """Return the coverage per trial and per subject if each subject and each trial has a bias with these spreads."""

    def simulate(subject: int, minutes: int) -> list[RaterPair]:
        starts = 60.0 * np.arange(minutes)
        pairs = []
        for bias in random.normal(0, spreads[0]) + random.normal(0, spreads[1], trials):
            ends = starts + 20 + bias + random.normal(0, 2, minutes)
            truth = coded(subject, list(map(Span, starts, ends)), 60 * minutes, subject=str(subject))
            guess = predicted(subject, list(map(Span, starts, starts + 21)), 60 * minutes, subject=str(subject))
            pairs.append(RaterPair(truth, guess))
        return pairs

    comparison = compare([pair for subject in range(num_subjects) for pair in simulate(subject, minutes[0])])
    new = [pair for subject in range(150 // trials) for pair in simulate(subject, minutes[1])]
    truth, predictions = zip(*new, strict=True)
    fractions = []
    for by_subject in (False, True):
        table = StudyResults(predictions, [comparison]).table(by_subject=by_subject)
        expected = StudyResults(truth).table(by_subject=by_subject)["total_seconds"]
        fractions.append(expected.between(table["duration_low"], table["duration_high"]).mean())
    return fractions


@pytest.mark.parametrize("minutes", [1, 20])
def test_intervals_cover_new_subjects_whose_recordings_have_a_different_length(minutes: int) -> None:
    assert 0.82 < coverage(np.random.default_rng(0), 60, 1, (4, minutes), (1, 0))[0] < 0.97


@pytest.mark.slow
@pytest.mark.parametrize("spreads", [(3, 0), (0, 3), (2, 2)])
def test_intervals_cover_new_subjects_with_repeated_trials(spreads: tuple[float, float]) -> None:
    random = np.random.default_rng(0)
    fractions = np.mean([coverage(random, 6, 6, (10, 10), spreads) for _ in range(25)], axis=0)
    assert ((fractions > 0.85) & (fractions < 0.97)).all(), fractions


def test_groups_that_were_scored_differently_get_a_warning() -> None:
    def warnings(drug_prediction: list[Span], num_coded: int) -> list[str]:
        doses = ["saline"] * 2 + ["drug"] * num_coded
        recordings = [recording(name, BOUTS, subject=str(name), dose=dose) for name, dose in enumerate(doses)]
        recordings += [recording(dose, None, dose=dose) for dose in ("saline", "drug")]
        bouts = [BOUTS] * 2 + [drug_prediction] * num_coded + [BOUTS] * 2
        predictions = [predicted("a", spans) for spans in bouts]
        results = combine_results(recordings, ["fall"], predictions, trained_by_subject(recordings))
        return [message for message in results.warnings() if "dose" in message]

    assert warnings(BOUTS, 2) == []
    [unequal_error] = warnings([Span(10, 14), Span(30, 41)], 2)
    assert "+5.00" in unequal_error
    [warning] = warnings(BOUTS, 9)
    assert "90%" in warning
    assert "67%" in warning


@pytest.fixture(scope="module")
def two_coders() -> tuple[pd.DataFrame, np.ndarray]:
    """Return the agreement of two coders and a model that equals the second, and both codings of the shared 40 s."""
    random = np.random.default_rng(0)
    first = random.random((8, 60)) < random.uniform(0.1, 0.5, (8, 1))
    labels = np.stack([first, first ^ (random.random((8, 60)) < 0.1)])
    recordings = []
    predictions = []
    for index in range(8):
        codings = {}
        for coder, seconds, frames in zip(("ann", "bob"), (60, 40), labels[:, index], strict=True):
            codings[coder] = Coding([Event("fall", *bout) for bout in runs(frames[:seconds])], [Span(0, seconds)])
        observation = Observation((f"{index}.mp4",), subject=str(index))
        recordings.append(Recording(observation, "", "", 60, codings=codings).coded_by("ann"))
        predictions.append(ethogram(index, Track(predicted_bouts=runs(frames[:40]), predicted=[Span(0, 40)])))
    results = combine_results(recordings, ["fall"], predictions, trained_by_subject(recordings))
    return results.agreement().set_index(["raters", "measure"]), labels[:, :, :40]


def test_the_model_and_a_coder_get_the_same_statistics(two_coders: tuple[pd.DataFrame, np.ndarray]) -> None:
    agreement, labels = two_coders
    coder = agreement.loc["ann vs. bob"].drop(columns="advice")
    pd.testing.assert_frame_equal(agreement.loc["hand coding vs. model"].drop(columns="advice"), coder)
    assert coder["kappa"].to_numpy() == pytest.approx(cohen_kappa_score(*labels.reshape(2, -1)), abs=5e-4)


@pytest.mark.slow
def test_the_iccs_match_pingouin(two_coders: tuple[pd.DataFrame, np.ndarray]) -> None:
    import pingouin

    agreement, labels = two_coders
    onsets = np.diff(labels.astype(int), prepend=0) == 1
    for measure, values in {"bouts": onsets.sum(2), "duration": labels.sum(2), "latency": labels.argmax(2)}.items():
        ratings = pd.DataFrame(values).stack().rename_axis(["coder", "recording"]).reset_index(name="value")
        expected = pingouin.intraclass_corr(ratings, "recording", "coder", "value").set_index("Type").loc["ICC(A,1)"]
        row = agreement.loc["ann vs. bob", measure]
        assert row["icc"] == pytest.approx(expected["ICC"], abs=5e-4)
        assert [row["icc_low"], row["icc_high"]] == pytest.approx(expected.filter(like="CI").item(), abs=0.006)

"""Generate the warnings about a study's results."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import pandas as pd

from flowdistill.study.formulas import is_formula
from flowdistill.study.measures.bouts import MAX_UNKNOWN_SECONDS
from flowdistill.study.measures.ethogram import Ethogram
from flowdistill.temporal.agreement_scores import Agreement, list_measures
from flowdistill.temporal.events import list_spans, total_seconds
from pipeline_lib.utils.errors import counted, first_few, listing

OUTDATED_WARNING = (
    "The hand coding has changed since the model was trained. The tables and the agreement use the current labels, but "
    "the F1 score in the methods paragraph refers to the earlier ones. Retrain with `flowdistill fit` to update it."
)
NAME_SUBJECTS = (
    "Name the subject of every recording in a column of the study sheet that is called `subject`, then retrain."
)
MAX_FRACTION_DIFFERENCE = 0.2
"""A warning is issued if the fraction of hand-coded time differs between groups by more than this."""
MIN_COMPARED_BOUTS = 5
"""With fewer coded or predicted bouts than this, a single mistake would trigger the warning about unequal errors."""
MAX_BIAS_DIFFERENCE = 0.2
"""A warning is issued if the model's bias differs between groups by more than this fraction of the hand-coded mean."""
_INCOMPLETE = "Counts and durations cover only the observed time, and latencies are censored where it ends."
_SOURCE_NAMES = {"predicted": "Predicted values", "checked": "Checked values"}
_PROBLEMS = {
    "poor": "agree poorly with hand coding",
    "moderate": "agree only moderately with hand coding",
    "too similar": "have no rating",
    "too few subjects": "have no rating",
    "too few bouts": "are not validated",
    "not validated": "are not validated",
}


def source_fraction(table: pd.DataFrame, source: str) -> float:
    """Return the fraction of the recorded time in a table of bouts that comes from one source, over all classes."""
    seconds = table["recorded_seconds"]
    return float((table[f"{source}_fraction"] * seconds).sum() / seconds.sum())


def format_error(agreement: Agreement) -> str:
    """Format the bias and the limits of agreement (LoA), or return an empty string if there are no limits."""
    if agreement.loa_low is None or agreement.loa_high is None:
        return ""
    unit = "" if agreement.measure == "bouts" else " s"
    style = "+z.2f" if agreement.loa_high - agreement.loa_low < 2 else "+z.1f"
    text = f"bias {agreement.bias:{style}}{unit}, LoA {agreement.loa_low:{style}} to {agreement.loa_high:{style}}{unit}"
    return text.replace("-", "−")


def _count_recordings(rows: pd.DataFrame) -> str:
    names = rows[["observation", "region"]].drop_duplicates()["observation"]
    return f"{counted(len(names), 'recording')} ({first_few(names.unique(), 2, ', ')})"


def verdict_warnings(table: pd.DataFrame, source: str, agreements: Sequence[Agreement]) -> list[str]:
    """Warn about the values from one source whose agreement with hand coding is not known to be good.

    Args:
        table: The result of ``StudyResults.table``, with one row per observation and class.
        source: ``predicted`` or ``checked``.
        agreements: The agreement of that source for each class and measure.
    """
    labels = set(table.loc[table[f"{source}_fraction"] > 0, "label"])
    by_problem = defaultdict(list)
    for agreement in agreements:
        if agreement.advice and agreement.label in labels:
            by_problem[_PROBLEMS[agreement.verdict]].append(agreement)

    messages = []
    for problem in filter(by_problem.__contains__, dict.fromkeys(_PROBLEMS.values())):
        affected = by_problem[problem]
        advice = affected[0].advice
        if any(agreement.advice != advice for agreement in affected):
            advice = f"For {list_measures(affected[:1])}: {advice} The table of agreement has advice for the rest."
        messages.append(f"{_SOURCE_NAMES[source]} {problem} for {list_measures(affected)}. {advice}")
    return messages


def unfamiliar_warnings(ethograms: Iterable[Ethogram]) -> list[str]:
    """Name the time that is unobserved because it is unlike the model's training data."""
    places = []
    for ethogram in ethograms:
        spans = ethogram.unscored_unfamiliar
        if total_seconds(spans) > MAX_UNKNOWN_SECONDS:
            places.append(f"{ethogram.observation.title} ({list_spans(spans)})")
    if not places:
        return []
    return [
        f"The model cannot score unfamiliar video in {counted(len(places), 'recording')}: {first_few(places, 3)}. The "
        f"subject may be out of sight, or the light or the arena may have changed. {_INCOMPLETE} Code this time by "
        "hand, or exclude it with the sheet's `start` and `end`."
    ]


def coverage_warnings(table: pd.DataFrame) -> list[str]:
    """Warn about missing and unscored time, given a table with one row per observation and class."""
    messages = []
    incomplete = table[table["duration_verdict"] == "incomplete"]
    explained_seconds = incomplete["missing_seconds"] + incomplete["unfamiliar_seconds"]
    unscored_seconds = incomplete["recorded_seconds"] - incomplete["observed_seconds"] - explained_seconds
    is_unscored = (unscored_seconds > MAX_UNKNOWN_SECONDS) | (explained_seconds == 0)
    missing = incomplete[incomplete["missing_seconds"] > MAX_UNKNOWN_SECONDS * is_unscored]
    if len(missing):
        messages.append(
            f"Up to {missing['missing_seconds'].max():.1f} s of video are missing in {_count_recordings(missing)}. "
            f"{_INCOMPLETE} Compare rates, or exclude the gap with the sheet's `start` and `end`."
        )
    if is_unscored.any():
        unscored = incomplete[is_unscored]
        messages.append(
            f"Some time is neither coded nor predicted for {listing(unscored['label'].unique())} in "
            f"{_count_recordings(unscored)}. {_INCOMPLETE} Finish coding, or retrain."
        )
    return messages


def formula_warnings(names: Iterable[str]) -> list[str]:
    """Warn about text that a spreadsheet would run. It is exported unchanged, so that joins keep working."""
    formulas = sorted(filter(is_formula, set(names)))
    if not formulas:
        return []
    return [
        f"A spreadsheet would run {first_few(formulas, 2, ', ')} as a formula. Rename it, or import the CSV files as "
        "text instead of opening them."
    ]


def factor_columns(table: pd.DataFrame, columns: Iterable[str]) -> list[str]:
    """Select the sheet's columns that look like experimental factors, as opposed to identifiers or body weights."""
    num_observations = len(table[["observation", "region"]].drop_duplicates())
    factors = []
    for name in columns:
        is_identifier = name in ("observation", "region", "subject")
        if not is_identifier and 2 <= table[name].nunique() <= max(2, num_observations / 2):
            factors.append(name)
    return factors


def _error_differences(held_out: pd.DataFrame, column: str) -> list[str]:
    """Describe the measures whose bias per minute differs between groups by more than ``MAX_BIAS_DIFFERENCE``."""
    differences = []
    for label, rows in held_out.groupby("label", sort=False):
        if max(rows["bouts"].sum(), rows["other_bouts"].sum()) < MIN_COMPARED_BOUTS:
            continue
        names = ["observed_seconds", "bouts", "other_bouts", "total_seconds", "other_total_seconds"]
        sums = rows.groupby(column)[names].sum()
        minutes = sums["observed_seconds"] / 60
        for measure, unit in (("bouts", "bouts"), ("total_seconds", "s")):
            bias = (sums[f"other_{measure}"] - sums[measure]) / minutes
            mean_rate = sums[measure].sum() / minutes.sum()
            if bias.max() - bias.min() > MAX_BIAS_DIFFERENCE * mean_rate:
                highest = f"{bias.max():+z.2f} {unit} per minute for {bias.idxmax()}"
                differences.append(f"{label} is off by {highest} and by {bias.min():+z.2f} for {bias.idxmin()}")
    return differences


def group_warnings(table: pd.DataFrame, held_out: pd.DataFrame | None, column: str) -> list[str]:
    """Warn if groups differ in how they were scored, which could create or hide a difference between them.

    Args:
        table: The result of ``StudyResults.table``, with one row per observation and class.
        held_out: The result of ``compare_measures`` for the hand coding and the held-out predictions, if any.
        column: The column that defines the groups.
    """
    table = table[table[column] != ""]
    fractions = pd.Series({group: source_fraction(rows, "hand") for group, rows in table.groupby(column)})
    messages = []
    if len(fractions) > 1 and fractions.max() - fractions.min() > MAX_FRACTION_DIFFERENCE:
        messages.append(
            f"The hand-coded fraction differs by {column}: {fractions.max():.0%} for {fractions.idxmax()}, but "
            f"{fractions.min():.0%} for {fractions.idxmin()}. Code a similar fraction of each group."
        )
    if held_out is None or column not in held_out or held_out.empty:
        return messages

    predicted = table[table["predicted_fraction"] + table["checked_fraction"] > 0]
    unchecked = sorted(set(predicted[column]) - set(held_out[column]))
    if unchecked:
        messages.append(
            f"The model has not been compared with hand coding for {column} {first_few(unchecked, 3, ', ')}. "
            "Hand-code recordings of every group."
        )
    unreviewed_labels = table.loc[table["predicted_fraction"] > 0, "label"]
    is_relevant = held_out["label"].isin(unreviewed_labels) & (held_out[column] != "")
    differences = _error_differences(held_out[is_relevant], column)
    if differences:
        messages.append(
            f"The model's held-out error differs by {column}, which can create or hide an effect: "
            f"{first_few(differences, 3)}. Check these predictions by hand."
        )
    return messages

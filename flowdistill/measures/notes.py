"""Generate the warnings about a study's results, and the sentences of its methods paragraph."""

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence

import pandas as pd

from flowdistill.measures.agreement import Raters, agreement_table
from flowdistill.measures.bouts import SOURCES
from flowdistill.measures.ethogram import Ethogram
from flowdistill.measures.validation import COVERAGE, GROUP_SIZE, MAX_UNFAMILIAR_FRACTION, TOLERANCE
from flowdistill.study.held_out_error import HeldOutError
from pipeline_lib import __version__
from pipeline_lib.utils.errors import counted, first_few

OUTDATED_WARNING = (
    "The model may be out of date, so its validation and the methods paragraph can describe earlier labels. Retrain "
    "with `flowdistill fit` before you report these results."
)
CITATION = (
    "Software: The flowdistill maintainers. flowdistill: motion-distilled action recognition from raw video, "
    f"version {__version__}."
)
MAX_FRACTION_DIFFERENCE = 0.2
"""A warning is issued if the fraction of hand-coded time differs between groups by more than this."""
MIN_COMPARED_BOUTS = 5
"""With fewer coded or predicted bouts than this, a single mistake would trigger the warning about unequal errors."""
_MEASURE_NAMES = {"bouts": "bout count", "duration": "duration", "latency": "latency"}
_SOURCE_PHRASES = {
    "hand": "coded by hand",
    "accepted": "accepted from the model's suggestions",
    "predicted": "predicted without review",
    "unknown": "not scored",
}


def _listing(items: Iterable[str]) -> str:
    """Join items as in ``a, b and c``."""
    *others, last = items
    return f"{', '.join(others)} and {last}" if others else last


def source_fraction(table: pd.DataFrame, source: str) -> float:
    """Return the fraction of the recorded time in a table of bouts that comes from one source, over all classes."""
    seconds = table["recorded_seconds"]
    return float((table[f"{source}_fraction"] * seconds).sum() / seconds.sum())


def format_error(measure: str, bias: float, loa_low: float, loa_high: float) -> str:
    """Format a bias and its limits of agreement (LoA), omitting values that are NaN."""
    if math.isnan(bias):
        return ""
    unit = "" if measure == "bouts" else " s"
    text = f"bias {bias:+z.1f}{unit}"
    if not math.isnan(loa_low):
        text += f", LoA {loa_low:+z.1f} to {loa_high:+z.1f}{unit}"
    return text.replace("-", "−")


def list_measures(errors: Iterable[HeldOutError]) -> str:
    """Name the measures by class, as in ``fall (bouts, duration) and sit (latency)``."""
    measures = defaultdict(list)
    for error in errors:
        measures[error.label].append(error.measure)
    return _listing(f"{label} ({', '.join(names)})" for label, names in measures.items())


def _count_observations(rows: pd.DataFrame) -> str:
    names = rows[["observation", "region"]].drop_duplicates()["observation"]
    return f"{counted(len(names), 'observation')} ({first_few(names.unique(), 2, ', ')})"


def verdict_warnings(table: pd.DataFrame, errors: Sequence[HeldOutError]) -> list[str]:
    """Warn about measures that are not reliable, about unfamiliar video, and about time that nobody has scored.

    Args:
        table: The result of ``StudyResults.table``, with one row per observation and class.
        errors: The held-out error of each class and measure.
    """
    messages = []
    for verdict in ("unreliable", "not validated"):
        affected = []
        for error in errors:
            row_verdicts = table.loc[table["label"] == error.label, f"{error.measure}_verdict"]
            if error.verdict == verdict and error.advice and (row_verdicts == verdict).any():
                affected.append(error)
        if not affected:
            continue

        advice = affected[0].advice
        if any(error.advice != advice for error in affected):
            advice = (
                f"For {list_measures(affected[:1])}: {advice} The table of held-out errors has advice for the rest."
            )
        messages.append(f"Predictions are {verdict} for {list_measures(affected)}. {advice}")

    is_unfamiliar = table["unfamiliar_seconds"] > MAX_UNFAMILIAR_FRACTION * table["recorded_seconds"]
    unfamiliar = table[is_unfamiliar & (table["predicted_fraction"] > 0)]
    if len(unfamiliar):
        messages.append(
            f"The video is unlike the training data in {_count_observations(unfamiliar)}, so the held-out error does "
            "not apply there. Hand-code some of that video, then retrain."
        )

    incomplete = table[table["duration_verdict"] == "incomplete"]
    if len(incomplete):
        messages.append(
            f"Some time is neither coded nor predicted for {_listing(incomplete['label'].unique())} in "
            f"{_count_observations(incomplete)}, so counts and durations may be too low. Finish coding, or retrain."
        )
    return messages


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
    """Describe the measures whose bias per minute differs between groups by more than ``TOLERANCE`` of the mean."""
    differences = []
    for label, rows in held_out.groupby("label", sort=False):
        if max(rows["bouts"].sum(), rows["other_bouts"].sum()) < MIN_COMPARED_BOUTS:
            continue
        sums = rows.groupby(column).sum(numeric_only=True)
        minutes = sums["observed_seconds"] / 60
        for measure, unit in (("bouts", "bouts"), ("total_seconds", "s")):
            bias = (sums[f"other_{measure}"] - sums[measure]) / minutes
            mean_rate = sums[measure].sum() / minutes.sum()
            if bias.max() - bias.min() > TOLERANCE * mean_rate:
                highest = f"{bias.max():+z.2f} {unit} per minute for {bias.idxmax()}"
                differences.append(f"{label} is off by {highest} and by {bias.min():+z.2f} for {bias.idxmin()}")
    return differences


def group_warnings(table: pd.DataFrame, held_out: pd.DataFrame, column: str) -> list[str]:
    """Warn if groups differ in how they were scored, which could create or hide a difference between them.

    Args:
        table: The result of ``StudyResults.table``, with one row per observation and class.
        held_out: The result of ``compare_measures`` for the hand coding and the held-out predictions.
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
    if column not in held_out or held_out.empty:
        return messages

    predicted = table[table["predicted_fraction"] > 0]
    unchecked = sorted(set(predicted[column]) - set(held_out[column]))
    if unchecked:
        messages.append(
            f"The model has not been compared with hand coding for {column} {first_few(unchecked, 3, ', ')}. "
            "Hand-code recordings of every group."
        )
    is_relevant = held_out["label"].isin(predicted["label"]) & (held_out[column] != "")
    differences = _error_differences(held_out[is_relevant], column)
    if differences:
        messages.append(
            f"The model's held-out error differs by {column}, which can create or hide an effect: "
            f"{first_few(differences, 3)}. Check these predictions by hand."
        )
    return messages


def describe_data(ethograms: Sequence[Ethogram], table: pd.DataFrame) -> str:
    """Describe the software version, the amount of data, and the fraction of the time from each source."""
    classes = table["label"].unique()
    minutes = sum(ethogram.span.end - ethogram.span.start for ethogram in ethograms) / 60
    data = counted(len(ethograms), "observation")
    if all(ethogram.observation.subject for ethogram in ethograms):
        data += f" of {counted(table['subject'].nunique(), 'subject')}"

    sources = []
    for source in SOURCES:
        fraction = round(source_fraction(table, source), 3)
        if fraction or source == "hand":
            sources.append(f"{fraction:.1%} was {_SOURCE_PHRASES[source]}")
    return (
        f"We scored {counted(len(classes), 'behavior')} ({_listing(classes)}) in {data} ({minutes:.1f} min of video) "
        f"with flowdistill {__version__}. Of this time, averaged over behaviors, {_listing(sources)}. Latencies were "
        "measured from the start of the trial, and were censored at its end if no bout occurred."
    )


def _describe_agreement(agreement: pd.DataFrame) -> str:
    """List kappa and the ICC of the duration for each class, or return an empty string if neither is defined."""
    clauses = []
    for column, name in (("kappa", "Cohen's kappa"), ("duration_icc", "the ICC(2,1) of total duration")):
        values = agreement.set_index("label")[column].dropna()
        if len(values):
            clauses.append(f"{name} was {_listing(f'{value:z.2f} for {label}' for label, value in values.items())}")
    return ", and ".join(clauses)


def describe_validation(validation: pd.DataFrame, agreement: pd.DataFrame) -> str:
    """State the model's agreement with hand coding, and the error and the verdict of each measure."""
    sentences = []
    text = _describe_agreement(agreement)
    if text:
        sentences.append(f"Between held-out predictions and hand coding, excluding accepted suggestions, {text}.")
    if validation["loa_low"].isna().all():
        sentences.append("There was too little hand coding to validate predicted bout counts, durations or latencies.")
        return " ".join(sentences)

    sentences.append(
        f"We considered a predicted measure reliable if both its mean absolute error per held-out subject and the "
        f"{COVERAGE:.0%} prediction interval of its mean error in {GROUP_SIZE} new subjects were within "
        f"{TOLERANCE:.0%} of the hand-coded mean. The bias and the {COVERAGE:.0%} limits of agreement (LoA) are given "
        "per observation."
    )
    for label, rows in validation.groupby("label", sort=False):
        if rows["loa_low"].isna().all():
            sentences.append(f"For {label}, no predicted measure was validated.")
            continue
        clauses = []
        for row in rows.to_dict("records"):
            clause = f"the {_MEASURE_NAMES[row['measure']]} was {row['verdict']}"
            if not math.isnan(row["loa_low"]):
                clause += f" ({format_error(row['measure'], row['bias'], row['loa_low'], row['loa_high'])})"
            clauses.append(clause)
        sentences.append(f"For {label}, {_listing(clauses)}.")
    return " ".join(sentences)


def describe_coders(coders: Iterable[Raters]) -> str:
    """State the agreement of each pair of coders, or that it was not assessed."""
    sentences = []
    for raters in coders:
        agreement = agreement_table([raters])
        text = _describe_agreement(agreement)
        if text:
            observations = counted(agreement["observations"].max(), "observation")
            minutes = agreement["compared_seconds"].max() / 60
            blinding = ", at least one of them blind to the groups and to the other's coding" if raters.is_blind else ""
            sentences.append(
                f"Two coders ({raters.reference} and {raters.other}) both scored {minutes:.1f} min of {observations}"
                f"{blinding}; {text}."
            )
    return " ".join(sentences) or "Agreement between human coders was not assessed."

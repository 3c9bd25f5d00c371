"""Write the sentences of a study's methods paragraph. Each one is built from the study's own data."""

from collections.abc import Sequence

import pandas as pd

from flowdistill.study.measures.bouts import SOURCES
from flowdistill.study.measures.checking import Checking
from flowdistill.study.measures.ethogram import FAINT_THRESHOLDS, Ethogram, unit_of
from flowdistill.study.measures.icc import CONFIDENCE, rating_range
from flowdistill.study.measures.intervals import COVERAGE
from flowdistill.study.measures.notes import format_error, source_fraction
from flowdistill.study.measures.rater_comparison import Comparison
from flowdistill.temporal.agreement_scores import Agreement
from pipeline_lib import __version__
from pipeline_lib.utils.errors import counted, listing

CITATION = (
    "Software: The flowdistill maintainers. flowdistill: motion-distilled action recognition from raw video, "
    f"version {__version__}."
)
STATISTICS = (
    "We measured agreement by Cohen's kappa, moment by moment, and by ICC(2,1) (two-way random effects, absolute "
    "agreement, single rater), which we interpreted according to Koo and Li (2016). The ICC, the bias and the "
    f"{COVERAGE:.0%} limits of agreement (LoA) are based on n values, each a mean per recording, with counts and "
    "durations scaled to the mean compared length, and latencies taken from the recordings in which either rater saw "
    "a bout."
)
ONLY_KAPPA = "We measured agreement by Cohen's kappa, moment by moment. There were too few data for an ICC."
NOT_ASSESSED = "There was no estimate of the model's error in bout counts, durations and latencies."
_MEASURE_NAMES = {"bouts": "bout count", "duration": "duration", "latency": "latency"}
_SOURCE_PHRASES = {
    "hand": "coded by hand",
    "accepted": "accepted from the model's suggestions",
    "checked": "scored by checking the model's suggestions",
    "rejected": "scored as absent because a coder rejected a suggestion or deleted a bout there",
    "predicted": "predicted without review",
    "unknown": "not scored",
}
_UNRATED_PHRASES = {
    "too similar": "not interpreted because the {}s were too similar",
    "too few subjects": "not interpreted because there were too few {}s",
    "too few bouts": "not interpreted because there were too few bouts",
    "not validated": "not interpreted",
}


def _percent(fraction: float) -> str:
    """Format a fraction without rounding it to all or nothing."""
    if 0 < fraction < 0.0005:
        return "less than 0.1%"
    return "more than 99.9%" if 0.9995 <= fraction < 1 else f"{fraction:.1%}"


def describe_data(ethograms: Sequence[Ethogram], table: pd.DataFrame, rejected_seconds: float) -> str:
    """Describe the software version, the amount of data, and the fraction of the time from each source.

    The ``rejected_seconds`` count as predicted in ``table``, but are reported separately because a coder saw them.
    """
    classes = table["label"].unique()
    minutes = sum(ethogram.span.end - ethogram.span.start for ethogram in ethograms) / 60
    data = counted(len(ethograms), "recording")
    if unit_of(ethograms) == "subject":
        data += f" of {counted(table['subject'].nunique(), 'subject')}"

    # Label files and containers round the ends of a video differently, which is not worth a mention.
    is_complete = (table["duration_verdict"] != "incomplete").all()
    fractions = {source: source_fraction(table, source) for source in SOURCES}
    fractions["rejected"] = rejected_seconds / table["recorded_seconds"].sum()
    fractions["predicted"] = round(fractions["predicted"] - fractions["rejected"], 9)
    sources = []
    for source, phrase in _SOURCE_PHRASES.items():
        fraction = fractions[source]
        if fraction >= 0.0005 or (fraction > 0 and (source != "unknown" or not is_complete)):
            sources.append(f"{_percent(fraction)} was {phrase}")
    censoring = "at its end if no bout occurred"
    if not is_complete:
        censoring += ", or where unscored time preceded the first bout"
    return (
        f"We analyzed {counted(len(classes), 'behavior')} ({listing(classes)}) in {data} ({minutes:.1f} min in total) "
        f"with flowdistill {__version__}. Of this time, averaged over behaviors, {listing(sources)}. Latencies were "
        f"measured from the start of the trial, and were censored {censoring}."
    )


def describe_checking(checking: Checking) -> str:
    """Describe how suggestions were checked, and how many of the hand-coded bouts that procedure would have found."""
    sentences = [
        f"In the checked time, a coder accepted, corrected or rejected each bout that the model suggested (down to "
        f"a probability of {min(FAINT_THRESHOLDS):g}), and was not required to watch the remaining video."
    ]
    if checking.num_bouts:
        bouts = counted(checking.num_bouts, "bout")
        sentences.append(f"This gave {bouts}, and the coder adjusted the boundaries of {checking.num_adjusted}.")
    if checking.num_open:
        suggestions = counted(checking.num_open, "suggestion")
        sentences.append(f"The final model made {suggestions} in that time that nobody checked and that we left out.")

    num_found = sum(recall.num_found for recall in checking.recalls)
    num_bouts = sum(recall.num_bouts for recall in checking.recalls)
    if num_bouts:
        sentences.append(
            f"The final model's held-out suggestions would have led a coder to {num_found} of "
            f"{counted(num_bouts, 'hand-coded bout')} ({_percent(num_found / num_bouts)})."
        )
    return " ".join(sentences)


def _describe_measure(agreement: Agreement) -> str:
    """State the ICC with its interval and its name, the bias and the limits of agreement."""
    statistics = [f"n = {counted(agreement.num_subjects, agreement.unit)}"]
    if agreement.icc is not None:
        is_rated = agreement.verdict not in _UNRATED_PHRASES
        interval = []
        if agreement.icc_low is not None:
            interval.append(f"{CONFIDENCE:.0%} CI {agreement.icc_low:z.2f} to {agreement.icc_high:z.2f}")
            names = rating_range(agreement.icc_low, agreement.icc_high)
            interval += [names] if is_rated and names != agreement.verdict else []
        icc = f"ICC {agreement.icc:z.2f}" + (f" ({', '.join(interval)})" if interval else "")
        verdict = agreement.verdict if is_rated else _UNRATED_PHRASES[agreement.verdict].format(agreement.unit)
        statistics.append(f"{icc.replace('-', '−')}, {verdict}")
    statistics.append(format_error(agreement))
    return f"{_MEASURE_NAMES[agreement.measure]}: {', '.join(statistics)}"


def _describe_classes(agreements: Sequence[Agreement]) -> list[str]:
    """Write a sentence with the statistics of each class that has any."""
    sentences = []
    for label in dict.fromkeys(agreement.label for agreement in agreements):
        measures = [agreement for agreement in agreements if agreement.label == label]
        clauses = [] if measures[0].kappa is None else [f"kappa {measures[0].kappa:z.2f}".replace("-", "−")]
        clauses += [_describe_measure(agreement) for agreement in measures if agreement.loa_low is not None]
        if clauses:
            sentences.append(f"For {label}, {'; '.join(clauses)}.")
    return sentences


def describe_comparison(comparison: Comparison) -> str:
    """State who was compared with whom, and how well they agreed. Return an empty string if nothing is known."""
    raters = comparison.raters
    statistics = _describe_classes(comparison.agreements)
    if not statistics:
        return ""

    if raters.kind == "coder":
        blinding = ", at least one of them blind to the groups and to the other's coding" if raters.is_blind else ""
        subject = f"We compared two coders ({raters.other} against {raters.reference}){blinding}"
    elif raters.kind == "predicted":
        subject = "We compared held-out predictions with hand coding that was done without accepting suggestions"
    else:
        subject = (
            "To estimate the error of the checked time, we simulated a coder who decides correctly on each held-out "
            "suggestion and adjusts boundaries equally often, and compared the outcome with the hand coding"
        )
    if comparison.blocks is not None:
        subject += f", in {counted(comparison.blocks['pair_index'].nunique(), 'recording')}"
    return " ".join([f"{subject}.", *statistics])


def describe_independence(comparison: Comparison) -> str:
    """State whether the model was validated on subjects that it was not trained on."""
    if all(agreement.loa_low is None for agreement in comparison.agreements):
        return NOT_ASSESSED
    unit = comparison.agreements[0].unit
    if unit == "recording":
        is_partly_named = any(pair.reference.observation.subject for pair in comparison.raters.pairs)
        problem = "Only some subjects were identified" if is_partly_named else "The subjects were not identified"
        return f"{problem}, so the model was not validated for new subjects."
    if comparison.raters.obstacle:
        return f"The {unit}s of training and validation may overlap, so the model was not validated for new {unit}s."
    if unit == "group":
        return "The recordings were divided into groups, each of which was validated by a model not trained on it."
    return "Each subject of the validation was predicted by a model that had not been trained on that subject."

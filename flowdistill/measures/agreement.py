"""Measure inter-rater agreement between two coders, or between a coder and the model's held-out predictions."""

import itertools
import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import pandas as pd

from flowdistill.measures.ethogram import Ethogram, RaterPair, Track
from flowdistill.measures.validation import MEASURES, compare_measures
from flowdistill.study.events import Recording, Span, intersect_spans, total_seconds, unassisted
from flowdistill.study.segmentation import cohen_kappa, intraclass_correlation

POINT_SECONDS = 1.0
"""For Cohen's kappa, a point event counts as present for this long."""
UNNAMED_CODER = "unnamed coder"
_COLUMNS = ("raters", "label", "observations", "compared_seconds", "kappa", *(f"{name}_icc" for name in MEASURES))


class Raters(NamedTuple):
    """Two raters and the observations that both of them have scored.

    Attributes:
        reference: The name of the first rater.
        other: The name of the second rater.
        pairs: The two raters' ethograms for each observation.
        is_blind: Whether one of the two worked in blind mode in every observation.
    """

    reference: str
    other: str
    pairs: Sequence[RaterPair]
    is_blind: bool = False


def pair_coders(recordings: Iterable[Recording], classes: Sequence[str]) -> list[Raters]:
    """Find all pairs of coders who have coded the same recordings. Accepted suggestions are left out."""
    pairs = defaultdict(list)
    is_blind = defaultdict(list)
    for recording in recordings:
        for coders in itertools.combinations(sorted(recording.codings), 2):
            ethograms = [Ethogram.from_recording(unassisted(recording.coded_by(name)), classes) for name in coders]
            pairs[coders].append(RaterPair(*ethograms))
            is_blind[coders].append(any(recording.codings[name].is_blind for name in coders))

    raters = []
    for first, second in sorted(pairs):
        raters.append(Raters(first or UNNAMED_CODER, second, pairs[first, second], all(is_blind[first, second])))
    return raters


def _present(track: Track) -> list[Span]:
    """Return the time in which a class is present, with point events widened to ``POINT_SECONDS``."""
    spans = []
    for start, end in track.bouts:
        padding = POINT_SECONDS / 2 if start == end else 0.0
        spans.append(Span(start - padding, end + padding))
    return intersect_spans(spans, track.known)


def _confusion_seconds(reference: Track, other: Track) -> np.ndarray:
    """Return the confusion matrix (2, 2) of absent and present, in seconds, for tracks with the same known time."""
    both = total_seconds(intersect_spans(_present(reference), _present(other)))
    only_reference = total_seconds(_present(reference)) - both
    only_other = total_seconds(_present(other)) - both
    neither = total_seconds(reference.known) - both - only_reference - only_other
    return np.array([[neither, only_other], [only_reference, both]])


def agreement_table(all_raters: Iterable[Raters]) -> pd.DataFrame:
    """Compute Cohen's kappa and ICC(2, 1) for each pair of raters and each class, in the time that both have scored.

    Kappa compares the presence of the class moment by moment. The ICCs compare the measures of each observation. The
    latency ICC uses only observations in which both raters saw a bout. Undefined values are NaN.
    """
    records = []
    for raters in all_raters:
        pairs = [pair.shared() for pair in raters.pairs]
        for label, rows in compare_measures(pairs).groupby("label", sort=False):
            confusion = np.zeros((2, 2))
            for index in rows["pair_index"]:
                reference, other = pairs[index]
                confusion += _confusion_seconds(reference.tracks[str(label)], other.tracks[str(label)])

            record = {
                "raters": f"{raters.reference} vs. {raters.other}",
                "label": label,
                "observations": len(rows),
                "compared_seconds": confusion.sum(),
                "kappa": cohen_kappa(confusion),
            }
            for measure, column in MEASURES.items():
                ratings = rows[[column, f"other_{column}"]].to_numpy(float, copy=True)
                if measure == "latency":
                    ratings[(rows["bouts"] == 0) | (rows["other_bouts"] == 0)] = math.nan
                record[f"{measure}_icc"] = intraclass_correlation(*ratings.T)
            records.append(record)
    return pd.DataFrame(records, columns=list(_COLUMNS)).round(3)

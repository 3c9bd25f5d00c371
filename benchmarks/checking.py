"""Simulate a coder who checks the model's suggestions, and measure the time, the bouts found and the intervals.

    python benchmarks/checking.py RUN...

Each RUN is an output folder of `fit` on fully labeled recordings with at least four groups. Its held-out predictions
are reused, so nothing is trained. The labels of a quarter of the groups are hidden in turn, and a simulated coder
checks the suggestions there, in shuffled order. The other groups stay hand-coded, and give the forecast and the
intervals. The coder's decisions are always right, and the time to decide is not simulated. Three coders are compared:
one corrects every boundary, one corrects those that are off by more than half a second, and one corrects none.
"""

import argparse
import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from random import Random

import pandas as pd
from common import emit, log

from flowdistill import load_results
from flowdistill.study.measures.bouts import MEASURES
from flowdistill.study.measures.checking import CONTEXT_SECONDS
from flowdistill.study.measures.combine import Training, combine_results
from flowdistill.study.measures.ethogram import Ethogram, RaterPair
from flowdistill.study.measures.suggestions import MIN_CONTINUATION_SECONDS, suggest
from flowdistill.temporal.events import Event, Recording, Span, intersect_spans, merge_spans, total_seconds

NUM_OUTER_FOLDS = 4
TOLERANCES = {"all": 0.0, "off by 0.5 s": 0.5, "none": math.inf}


def overlap(first: Event, second: Event) -> float:
    return min(first.end, second.end) - max(first.start, second.start)


def hand_coded(truth: Ethogram) -> Recording:
    """Convert an ethogram back to the recording that it was made from."""
    known = merge_spans(span for track in truth.tracks.values() for span in track.known)
    return Recording(truth.observation, truth.group, "train", truth.span.end, truth.events, known)


def check(pair: RaterPair, tolerance: float) -> tuple[Recording, list[Event], dict[str, float]]:
    """Decide on the suggestions of one recording. Return its labels, the dismissed events, and what it took."""
    truth = hand_coded(pair.reference)
    recording = replace(truth, events=[], annotated=[])
    dismissed: list[Event] = []
    found = set()
    counts = {"suggestions": 0, "watched": 0.0}
    random = Random(0)
    while suggestions := suggest(recording, pair.other.events_to_check, dismissed, MIN_CONTINUATION_SECONDS):
        suggestion = random.choice(suggestions)
        shown = [bout for bout in truth.events if overlap(bout, suggestion) > 0]
        bouts = [bout for bout in shown if bout.label == suggestion.label]
        if shown and not bouts:
            bouts = [max(shown, key=lambda bout: overlap(bout, suggestion))]
        found.update(bouts)

        if bouts and max(abs(bouts[0].start - suggestion.start), abs(bouts[0].end - suggestion.end)) <= tolerance:
            bouts = [suggestion._replace(label=bouts[0].label)]
        if bouts != [suggestion]:
            dismissed.append(suggestion)
        events = sorted({*recording.events, *bouts}, key=lambda event: event.start)
        annotated = merge_spans(Span(event.start, event.end) for event in events)
        recording = replace(recording, events=events, annotated=annotated)
        recording.accepted = recording.assisted = dict.fromkeys(pair.other.tracks, annotated)

        clips = [Span(one.start - CONTEXT_SECONDS, one.end + CONTEXT_SECONDS) for one in (suggestion, *bouts)]
        counts["watched"] += total_seconds(intersect_spans(clips, [truth.span]))
        counts["suggestions"] += 1

    recording.checked = dict.fromkeys(pair.other.tracks, truth.annotated)
    counts |= {"found": len(found), "bouts": len(truth.events), "seconds": total_seconds(truth.annotated)}
    return recording, dismissed, counts


def simulate(pairs: Sequence[RaterPair], classes: Sequence[str], tolerance: float) -> Iterator[dict[str, float]]:
    """Hide each outer fold in turn, check its suggestions, and yield counts that can be summed."""
    subjects = sorted({pair.reference.subject for pair in pairs})
    predictions = [pair.other for pair in pairs]
    truth = combine_results([hand_coded(pair.reference) for pair in pairs], classes, predictions).table()
    for fold in range(NUM_OUTER_FOLDS):
        hidden = subjects[fold::NUM_OUTER_FOLDS]
        recordings = []
        dismissed = []
        num_hidden_bouts = 0
        for pair in pairs:
            recording, rejected = hand_coded(pair.reference), []
            if pair.reference.subject in hidden:
                recording, rejected, counts = check(pair, tolerance)
                num_hidden_bouts += counts["bouts"]
                yield counts
            recordings.append(recording)
            dismissed.append(rejected)

        training = Training({recording.title: 0 for recording in recordings})
        results = combine_results(recordings, classes, predictions, training, dismissed)
        recalls = results.checking.recalls
        found_fraction = sum(recall.num_found for recall in recalls) / sum(recall.num_bouts for recall in recalls)
        yield {"forecast": found_fraction * num_hidden_bouts}

        table = results.table()
        for measure, column in MEASURES.items():
            low, high = table[f"{measure}_low"], table[f"{measure}_high"]
            is_covered = truth[column].astype(float).between(low - 0.001, high + 0.001)[low.notna()]
            yield {f"{measure}_intervals": len(is_covered), f"{measure}_covered": is_covered.sum()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="+", type=Path)
    arguments = parser.parse_args()

    rows = {}
    for run in arguments.runs:
        results = load_results(run)
        [pairs] = [one.raters.pairs for one in results.comparisons if one.raters.kind == "predicted"]
        pairs = [pair.shared() for pair in pairs]
        for coder, tolerance in TOLERANCES.items():
            sums = pd.DataFrame(simulate(pairs, results.classes, tolerance)).sum()
            row = sums[["suggestions", "found", "bouts"]].to_dict()
            row["found_percent"] = 100 * sums["found"] / sums["bouts"]
            row["forecast_percent"] = 100 * sums["forecast"] / sums["bouts"]
            row["time_percent"] = 100 * sums["watched"] / sums["seconds"]
            for measure in MEASURES:
                row[f"{measure}_intervals"] = sums[f"{measure}_intervals"]
                row[f"{measure}_coverage"] = 100 * sums[f"{measure}_covered"] / max(sums[f"{measure}_intervals"], 1)
            rows[f"{'-'.join(run.resolve().parts[-2:])}, adjusting {coder}"] = row

    table = pd.DataFrame(rows).T.round(1)
    log(table.to_string())
    emit("checking", table["found_percent"].iloc[0], "% of bouts found", 90, conditions=table.to_dict("index"))


if __name__ == "__main__":
    main()

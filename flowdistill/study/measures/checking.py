"""Estimate what a coder finds by watching only the model's suggestions, by simulating that coder on hand-coded time.

The simulated coder always decides correctly whether a suggestion shows a bout and of which class. Two kinds of error
remain: bouts that were never suggested, and boundaries that were not adjusted.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

from flowdistill.study.measures.ethogram import TOUCHING_SECONDS, Ethogram, RaterPair, Track
from flowdistill.temporal.events import Event, Span, class_spans, merge_spans, overlapping

CONTEXT_SECONDS = 0.5
"""How much is played before and after a suggestion."""


class Decision(NamedTuple):
    """A suggestion that shows at least one bout, with the class that the coder gives it and the true bouts."""

    suggestion: Span
    label: str
    bouts: Sequence[Span]


class Recall(NamedTuple):
    """How many of a class's hand-coded bouts a coder would have found by checking the held-out suggestions."""

    label: str
    num_found: int
    num_bouts: int


class Checking(NamedTuple):
    """How the suggestions of a study were checked.

    Attributes:
        num_bouts: The number of bouts in checked time.
        num_adjusted: How many of them have other boundaries than their suggestion.
        num_open: The number of suggestions in checked time that nobody has seen, because the model is newer.
        recalls: What checking would have found in the hand-coded time.
    """

    num_bouts: int
    num_adjusted: int
    num_open: int
    recalls: Sequence[Recall]


def _shown(suggestion: Span, bouts: Sequence[Span]) -> Sequence[Span]:
    """Return the bouts that overlap a suggestion. A point event counts if it is anywhere in the clip."""
    if suggestion.start < suggestion.end:
        return overlapping(bouts, suggestion)
    nearby = overlapping(bouts, Span(suggestion.start - CONTEXT_SECONDS, suggestion.end + CONTEXT_SECONDS))
    return sorted(nearby, key=lambda bout: abs(bout.start - suggestion.start))[:1]


def _decide(truth: Ethogram, prediction: Ethogram) -> Iterator[Decision]:
    """Accept each suggestion that shows a bout of its class, and relabel it if it only shows one of another class."""
    for label, start, end, _ in prediction.events_to_check:
        suggestion = Span(start, end)
        bouts = _shown(suggestion, truth.tracks[label].bouts) if label in truth.tracks else []
        if bouts:
            yield Decision(suggestion, label, bouts)
            continue

        shared_seconds = {}
        for other_label, other_track in truth.tracks.items():
            for bout in _shown(suggestion, other_track.bouts):
                # The page refuses to turn a point into a bout of a class that has a duration.
                if start < end or bout.start == bout.end:
                    shared_seconds[other_label, bout] = min(bout.end, end) - max(bout.start, start)
        if shared_seconds:
            other_label, bout = max(shared_seconds, key=shared_seconds.__getitem__)
            yield Decision(suggestion, other_label, [bout])


def simulate_checking(pairs: Iterable[RaterPair], adjusted_fraction: float) -> list[RaterPair]:
    """Replace each held-out prediction by the labels of a coder who has checked its suggestions.

    Args:
        pairs: The hand coding of each observation, and its held-out prediction.
        adjusted_fraction: The fraction of accepted suggestions whose boundaries the coder corrects. They are spread
            evenly, which is pessimistic for a coder who corrects the worst ones.
    """
    checked_pairs = []
    num_accepted = 0
    for truth, prediction in pairs:
        bouts: dict[str, set[Span]] = defaultdict(set)
        for suggestion, label, true_bouts in _decide(truth, prediction):
            num_adjusted = math.floor(adjusted_fraction * num_accepted)
            num_accepted += 1
            is_adjusted = math.floor(adjusted_fraction * num_accepted) > num_adjusted
            bouts[label].update(true_bouts if is_adjusted else [suggestion])

        tracks = {}
        for label, track in prediction.tracks.items():
            # Nobody knows what a coder would decide where there is no hand coding, so those suggestions are kept.
            coded_time = truth.tracks.get(label, Track()).known
            undecided = [bout for bout in track.bouts if not overlapping(coded_time, bout)]
            found = merge_spans([*bouts[label], *undecided], join_adjacent=False)
            tracks[label] = Track(coded_bouts=found, checked=track.known).within(track.known)
        checked_pairs.append(RaterPair(truth, replace(prediction, tracks=tracks, faint_events=())))
    return checked_pairs


def checking_recall(pairs: Iterable[RaterPair], classes: Sequence[str]) -> list[Recall]:
    """Count the hand-coded bouts of each class, and those that a suggestion of any class would have led a coder to."""
    num_found = dict.fromkeys(classes, 0)
    num_bouts = dict.fromkeys(classes, 0)
    for pair in pairs:
        truth, prediction = pair.shared()
        found = {(decision.label, bout) for decision in _decide(truth, prediction) for bout in decision.bouts}
        for label, track in truth.tracks.items():
            num_bouts[label] += len(track.bouts)
            num_found[label] += sum((label, bout) in found for bout in track.bouts)
    return [Recall(label, num_found[label], num_bouts[label]) for label in classes]


def count_adjusted(ethogram: Ethogram, dismissed: Sequence[Event], suggestions: Sequence[Event]) -> int:
    """Count the bouts in checked time whose boundaries differ from those of their suggestion.

    Args:
        ethogram: The labels of one observation.
        dismissed: Its rejected suggestions, which include those that were accepted with changes.
        suggestions: All events that the current model suggests there, whether or not they have been decided on.
    """
    num_adjusted = 0
    for label, track in ethogram.tracks.items():
        suggested = merge_spans(class_spans(suggestions, label), join_adjacent=False)
        replaced = merge_spans(class_spans(dismissed, label), join_adjacent=False)
        others = [Span(event.start, event.end) for event in dismissed if event.label != label]
        for bout in track.checked_bouts:
            origins = _shown(bout, replaced)
            if not origins and not _shown(bout, suggested):
                # The bout was relabeled. Otherwise, a false alarm of another class has nothing to do with it.
                origins = [other for other in others if _shown(bout, [other])]
            if origins:
                candidates = [*origins, *_shown(bout, suggested)]
                shift = min(max(abs(one.start - bout.start), abs(one.end - bout.end)) for one in candidates)
                num_adjusted += shift > TOUCHING_SECONDS
    return num_adjusted

"""Choose between two versions of a record that were edited in different copies of a run.

A coding of one observation is taken from one version as a whole. Changes within it are never combined.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product

from flowdistill.study.codings.clips import describe_labels
from flowdistill.study.codings.file_format import ClipRecord, CodingRecord, VideoRecord
from flowdistill.study.codings.marks import Mark, Marks
from flowdistill.study.codings.recordings import describe_difference
from flowdistill.temporal.events import Span, merge_spans, subtract_spans
from flowdistill.temporal.regions import pair_regions

Chooser = Callable[[str], bool]
"""Takes the description of a conflict, and returns whether the user has chosen the other copy's version."""


def pair_records(
    ours: Iterable[VideoRecord], theirs: Iterable[VideoRecord]
) -> Iterator[tuple[VideoRecord | None, VideoRecord]]:
    """Yield each of their records with our record of the same coder, video and box, if we have one.

    Two people seldom draw the same box or give it the same name, so a paired record adopts the box and name of ours.
    """
    our_records = {record.key: record for record in ours}
    our_codings = defaultdict(list)
    for record in our_records.values():
        if isinstance(record, CodingRecord):
            our_codings[record.file_and_coder].append(record)
    their_codings = defaultdict(list)
    for record in theirs:
        if isinstance(record, CodingRecord):
            their_codings[record.file_and_coder].append(record)
        else:
            yield our_records.get(record.key), record

    for group, records in their_codings.items():
        candidates = our_codings[group]
        pairs = pair_regions([record.area for record in records], [record.area for record in candidates])
        for index, record in enumerate(records):
            if index in pairs:
                own = candidates[pairs[index]]
                yield own, record.model_copy(update={"region": own.region, "box": own.box})
            else:
                yield None, record


def with_both_histories(chosen: VideoRecord, ours: VideoRecord, theirs: VideoRecord) -> VideoRecord:
    """Make ``chosen`` descend from both versions, so that merging either of them again changes nothing."""
    sessions = sorted({*ours.versions, *theirs.versions})
    versions = {name: max(ours.versions.get(name, 0), theirs.versions.get(name, 0)) for name in sessions}
    history = {
        "video": ours.video,
        "versions": versions,
        "authors": tuple(dict.fromkeys([*ours.authors, *theirs.authors])),
        "created": min(filter(None, [ours.created, theirs.created]), default=""),
    }
    return chosen.model_copy(update=history)


def describe_versions(ours: VideoRecord, theirs: VideoRecord, period: Span | None = None) -> str:
    """Describe how the labels in this copy and in the other copy differ, optionally only within a ``period``."""
    if isinstance(ours, ClipRecord) and isinstance(theirs, ClipRecord):
        return f"this copy has {describe_labels(ours.labels)}; the other copy has {describe_labels(theirs.labels)}"
    assert isinstance(ours, CodingRecord) and isinstance(theirs, CodingRecord)
    periods = [period or Span(0.0, math.inf)]
    versions = {"this copy": Marks(ours.marks).crop(periods), "the other copy": Marks(theirs.marks).crop(periods)}
    difference = describe_difference(versions, ours.video.seconds or math.inf)
    return difference or "the bouts agree, but not their sources or unknown classes"


def _marks_for(record: CodingRecord, classes: Iterable[str]) -> Marks:
    """Return the marks of a record, in which each class that its coder did not know is unscored."""
    done = Marks(record.marks)["done", ""]
    unknown = set(classes).difference(record.classes)
    return Marks([*record.marks, *(Mark("unscored", label, *span) for label in unknown for span in done)])


def _shared_trials(ours: Sequence[Span], theirs: Sequence[Span]) -> Iterator[Span]:
    """Yield the overlap of each of our trials with each of theirs. Adjacent trials stay separate."""
    for first, second in product(ours, theirs):
        start, end = max(first.start, second.start), min(first.end, second.end)
        if start < end:
            yield Span(start, end)


def _choose_trials(ours: CodingRecord, theirs: CodingRecord, takes_theirs: Chooser) -> CodingRecord:
    """Take each trial of a file from the version that has coded it. If both have, and they differ, the user chooses."""
    classes = tuple(dict.fromkeys([*ours.classes, *theirs.classes]))
    our_marks, their_marks = _marks_for(ours, classes), _marks_for(theirs, classes)
    only_theirs = [span for trial in theirs.periods for span in subtract_spans([trial], ours.periods)]
    taken = list(only_theirs)
    for trial in _shared_trials(ours.periods, theirs.periods):
        is_different = our_marks.crop([trial]).rows() != their_marks.crop([trial]).rows()
        if is_different and takes_theirs(describe_versions(ours, theirs, trial)):
            taken.append(trial)
    if not taken:
        return ours

    taken = merge_spans(taken)
    kept = subtract_spans(ours.periods, taken)
    if not kept:
        return theirs
    seams = [second for span in taken for second in span]
    marks = Marks.join([our_marks.crop(kept), their_marks.crop(taken)], seams)
    copied = Marks.join([Marks(ours.copied).crop(kept), Marks(theirs.copied).crop(taken)], seams)
    record = ours.with_marks(sorted([*ours.periods, *only_theirs]), marks, copied)
    return record.model_copy(update={"classes": classes, "is_blind": ours.is_blind and theirs.is_blind})


def _choose_diverged(ours: VideoRecord, theirs: VideoRecord, takes_theirs: Chooser) -> VideoRecord:
    """Choose between two versions of which neither descends from the other."""
    if isinstance(ours, CodingRecord) and isinstance(theirs, CodingRecord):
        # A record without trials has been undone. That is a change of its own if the other copy had received it.
        is_unrelated = ours.versions.keys().isdisjoint(theirs.versions)
        if is_unrelated or bool(ours.trials) == bool(theirs.trials):
            return _choose_trials(ours, theirs, takes_theirs)
    elif isinstance(ours, ClipRecord) and isinstance(theirs, ClipRecord):
        if not ours.has_labels or not theirs.has_labels:
            return theirs if theirs.has_labels else ours
        if ours.labels == theirs.labels:
            return theirs if ours.is_accepted else ours
    return theirs if takes_theirs(describe_versions(ours, theirs)) else ours


def reconcile(ours: VideoRecord, theirs: VideoRecord, takes_theirs: Chooser) -> VideoRecord:
    """Return the newer version of a record, with the history of both. If both have changed, the user chooses."""
    is_newer = ours.descends_from(theirs)
    is_older = theirs.descends_from(ours)
    if ours.has_same_content(theirs) or (is_newer and not is_older):
        chosen = ours
    elif is_older and not is_newer:
        chosen = theirs
    else:
        chosen = _choose_diverged(ours, theirs, takes_theirs)
    return with_both_histories(chosen, ours, theirs)

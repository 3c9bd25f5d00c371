"""Combine two versions of a record that were edited in different copies of a run, or find that they conflict."""

import math
from collections.abc import Iterable

from flowdistill.study.codings.clips import describe_labels
from flowdistill.study.codings.file_format import ClipRecord, CodingRecord, VideoRecord
from flowdistill.study.codings.marks import ROUNDING_SECONDS, Mark, Marks
from flowdistill.study.codings.recordings import describe_difference
from flowdistill.temporal.events import Span, intersect_spans, merge_spans, subtract_spans, total_seconds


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


def _changed_time(marks: Marks, base: Marks) -> list[Span]:
    """Return the time in which a coder has changed anything. A changed bout counts as a whole."""
    changed = []
    for kind, label, start, end in set(marks.rows()) ^ set(base.rows()):
        if kind == "bout" or start == end:
            changed.append(Span(start, max(end, start + ROUNDING_SECONDS)))
        else:
            changed += subtract_spans([Span(start, end)], intersect_spans(marks[kind, label], base[kind, label]))
    return merge_spans(changed)


def _marks_for(record: CodingRecord, classes: Iterable[str]) -> Marks:
    """Return the marks of a record, in which each class that its coder did not know is unscored."""
    marks = Marks(record.marks)
    unknown = set(classes).difference(record.classes)
    return Marks([*record.marks, *(Mark("unscored", label, *span) for label in unknown for span in marks["done", ""])])


def common_versions(ours: VideoRecord, theirs: VideoRecord) -> dict[str, int]:
    """Return the ``versions`` of the latest state that both records descend from. It is empty if there is none."""
    return {name: min(count, theirs.versions[name]) for name, count in ours.versions.items() if name in theirs.versions}


def _changed_since(record: CodingRecord, base: CodingRecord) -> list[Span]:
    """Return the time in which a record differs from an earlier state, or from the label file where that has none."""
    # It is no change that a new class is unscored. The first decision about it also leaves a `reviewed` mark.
    unscored = [mark for mark in record.marks if mark.kind == "unscored"]
    from_file = Marks([*record.copied, *unscored]).crop(subtract_spans(record.periods, base.periods))
    seams = [second for span in base.periods for second in span]
    return _changed_time(Marks(record.marks), Marks.join([_marks_for(base, record.classes), from_file], seams))


def _combine_codings(ours: CodingRecord, theirs: CodingRecord, base: CodingRecord | None) -> CodingRecord | None:
    """Combine two versions if they have changed different times since ``base``, or since they left the label file."""
    if not common_versions(ours, theirs):
        base = ours.emptied()
        if not ours.trials or not theirs.trials:
            return ours if ours.trials else theirs
    # One copy may have handed a trial back to the label file.
    if base is None or any(subtract_spans(base.periods, one.periods) for one in (ours, theirs)):
        return None
    shared = intersect_spans(ours.periods, theirs.periods)
    if Marks(ours.copied).crop(shared).rows() != Marks(theirs.copied).crop(shared).rows():
        return None
    our_changes, their_changes = (_changed_since(one, base) for one in (ours, theirs))
    if total_seconds(intersect_spans(our_changes, their_changes)) >= ROUNDING_SECONDS / 2:
        return None

    only_theirs = subtract_spans(theirs.periods, ours.periods)
    taken = merge_spans([*their_changes, *only_theirs])
    seams = [second for span in taken for second in span]
    classes = tuple(dict.fromkeys([*ours.classes, *theirs.classes]))
    kept = _marks_for(ours, classes).crop(subtract_spans([Span(0.0, math.inf)], taken))
    marks = Marks.join([kept, _marks_for(theirs, classes).crop(taken)], seams)
    copied = Marks.join([Marks(ours.copied), Marks(theirs.copied).crop(only_theirs)], seams)

    combined = ours.with_marks(merge_spans([*ours.periods, *theirs.periods]), marks, copied)
    is_blind = ours.is_blind and theirs.is_blind
    num_chosen = ours.num_chosen + theirs.num_chosen - base.num_chosen
    return combined.model_copy(update={"classes": classes, "is_blind": is_blind, "num_chosen": num_chosen})


def _combine_clips(ours: ClipRecord, theirs: ClipRecord) -> ClipRecord | None:
    if not ours.has_labels or not theirs.has_labels:
        return theirs if theirs.has_labels else ours
    if ours.labels != theirs.labels:
        return None
    return theirs if ours.is_accepted else ours


def reconcile(ours: VideoRecord, theirs: VideoRecord, base: CodingRecord | None = None) -> VideoRecord | None:
    """Return the record that includes the work in both versions, or None if the user has to choose.

    Args:
        ours: The version in this copy.
        theirs: The version in the other copy.
        base: The coding as it was at their ``common_versions``, if that is known.
    """
    is_newer = ours.descends_from(theirs)
    is_older = theirs.descends_from(ours)
    combined: VideoRecord | None = None
    if ours.has_same_content(theirs) or (is_newer and not is_older):
        combined = ours
    elif is_older and not is_newer:
        combined = theirs
    elif isinstance(ours, ClipRecord) and isinstance(theirs, ClipRecord):
        combined = _combine_clips(ours, theirs)
    elif isinstance(ours, CodingRecord) and isinstance(theirs, CodingRecord):
        combined = _combine_codings(ours, theirs, base)
        if combined is None and (ours.trials, ours.marks) == (theirs.trials, theirs.marks):
            combined = ours
    return combined and with_both_histories(combined, ours, theirs)


def describe_versions(ours: VideoRecord, theirs: VideoRecord) -> str:
    """Describe how the labels in this copy and in the other copy differ. It is empty if they agree."""
    if isinstance(ours, ClipRecord) and isinstance(theirs, ClipRecord):
        return f"this copy has {describe_labels(ours.labels)}; the other copy has {describe_labels(theirs.labels)}"
    assert isinstance(ours, CodingRecord) and isinstance(theirs, CodingRecord)
    versions = {"this copy": Marks(ours.marks), "the other copy": Marks(theirs.marks)}
    return describe_difference(versions, ours.video.seconds or math.inf)

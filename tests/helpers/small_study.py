"""Build the labels and predictions of small studies without any video."""

from collections.abc import Sequence

import numpy as np

from flowdistill.study.measures.combine import Training
from flowdistill.study.measures.ethogram import Ethogram, Track
from flowdistill.temporal.events import Event, Recording, Span
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.segmentation import segments
from flowdistill.temporal.timeline import Timeline

BOUTS = [Span(10, 14), Span(30, 36)]


def runs(is_present: Sequence[bool], start: float = 0) -> list[Span]:
    """Convert one flag per second to spans."""
    rows = segments(np.array(is_present, bool)[:, None])
    return [Span(start + first, start + end) for first, end, _ in rows.tolist()]


def ethogram(name: object, track: Track, /, seconds: float = 60, subject: str = "", **columns: str) -> Ethogram:
    return Ethogram(Observation((f"{name}.mp4",), subject=subject, columns=columns), Span(0, seconds), {"fall": track})


def coded(name: object, bouts: list[Span], /, seconds: float = 60, **columns: str) -> Ethogram:
    return ethogram(name, Track(coded_bouts=bouts, hand=[Span(0, seconds)]), seconds, **columns)


def predicted(name: object, bouts: list[Span], /, seconds: float = 60, **columns: str) -> Ethogram:
    return ethogram(name, Track(predicted_bouts=bouts, predicted=[Span(0, seconds)]), seconds, **columns)


def recording(
    name: object, bouts: Sequence[Span] | None, seconds: float = 60, subject: str = "", **columns: str
) -> Recording:
    """Return a recording in which the class ``fall`` is coded throughout, or nowhere if ``bouts`` is None."""
    observation = Observation((f"{name}.mp4",), subject=subject, columns=columns)
    events = [Event("fall", *bout) for bout in bouts or ()]
    return Recording(observation, "", "", seconds, events, [] if bouts is None else [Span(0, seconds)])


def prediction(
    is_present: Sequence[bool], missing: Sequence[Span] = (), unfamiliar: Sequence[bool] | bool = False
) -> Ethogram:
    """Return the ethogram of a timeline with one row per second."""
    falls = np.array(is_present, np.float32)
    probabilities = np.column_stack([1 - falls, falls])
    is_unfamiliar = np.broadcast_to(unfamiliar, len(falls))
    return Ethogram.from_timeline(
        Timeline("a.mp4", ("background", "fall"), probabilities, is_unfamiliar, 1, missing=tuple(missing))
    )


def trained_by_subject(recordings: Sequence[Recording]) -> Training:
    """Describe a cross-validation that held out one subject at a time."""
    subjects = sorted({one.subject or one.title for one in recordings})
    folds = {one.title: subjects.index(one.subject or one.title) for one in recordings}
    return Training(folds, [one.title for one in recordings if one.annotated])

"""Write timelines as tables, WebVTT subtitles or an HTML page."""

import csv
import html
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TextIO
from urllib.parse import quote

from markupsafe import Markup

from flowdistill.inference.events import Event
from flowdistill.inference.timeline import Timeline
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.text import load_template

DATA_FILES = ("timeline.html.j2", "../../pipeline_lib/report/base.html.j2", "../../pipeline_lib/report/page.css")

_PALETTE = (
    *("#2f6fc4", "#d9700f", "#1f8a5b", "#c9304a", "#8555d1", "#8a6240", "#d2499f", "#0f97a8"),
    *("#8b8f10", "#64707f", "#4640a8", "#8f2d6b", "#55a630", "#e0604f", "#2a6468", "#b58900"),
)


def clock(seconds: float) -> str:
    """Format a time as ``HH:MM:SS.mmm``."""
    minutes, milliseconds = divmod(round(1000 * seconds), 60_000)
    return f"{minutes // 60:02d}:{minutes % 60:02d}:{milliseconds / 1000:06.3f}"


def _link(video: str, folder: Path) -> str:
    """Return the path by which a file in ``folder`` finds a video."""
    return video if Path(video).is_absolute() or "://" in video else relative_path(video, folder)


def _url(video: str, folder: Path) -> str:
    """Return the URL by which a page in ``folder`` plays a video, which may be on a different drive."""
    path = Path(relative_path(video, folder))
    return path.as_uri() if path.is_absolute() else quote(path.as_posix())


def _warning_columns(timelines: Sequence[Timeline]) -> list[str]:
    return ["warning"] if any(timeline.warning for timeline in timelines) else []


def _unfamiliar_cell(timeline: Timeline, first: int, last: int) -> bool | None:
    """Return whether any row in a range is unfamiliar, or None if the model cannot tell."""
    return bool(timeline.unfamiliar[first:last].any()) if timeline.has_familiarity else None


def write_events(file: TextIO, timelines: Sequence[Timeline], folder: Path) -> None:
    """Write a CSV that ``fit`` reads, with one row per event.

    Unfamiliar time without an event gets ``background`` rows, and a video without any row one with only its path.

    Args:
        file: The open output.
        timelines: One per video.
        folder: The output's folder, from which relative video paths start.
    """
    columns = ["path", "label", "start", "end", "score", "unfamiliar", *_warning_columns(timelines)]
    writer = csv.DictWriter(file, columns, extrasaction="ignore")
    writer.writeheader()

    for timeline in timelines:
        identity = {"path": _link(timeline.video, folder), "warning": timeline.warning}
        unmarked = replace(timeline, unfamiliar=timeline.unfamiliar & ~timeline.active.any(axis=1))
        events = [Event(BACKGROUND, *span) for span in unmarked.unfamiliar_spans] + timeline.events
        if not events:
            writer.writerow(identity | {"unfamiliar": _unfamiliar_cell(timeline, 0, 0)})

        for label, start, end, score in sorted(events, key=lambda event: event.start):
            first, last = (round((second - timeline.start) * timeline.fps) for second in (start, end))
            row = {
                "label": label,
                "start": start,
                "end": end,
                "score": "" if label == BACKGROUND else f"{score:.4f}",
                "unfamiliar": _unfamiliar_cell(timeline, first, max(last, first + 1)),
            }
            writer.writerow(identity | row)


def write_probabilities(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a CSV with one row per frame and one column per class, which is empty in missing time."""
    writer = csv.writer(file)
    columns = _warning_columns(timelines)
    writer.writerow(("path", "frame", "second", *timelines[0].classes, "unfamiliar", "missing", *columns))
    for timeline in timelines:
        warning = [timeline.warning] if columns else []
        for frame, (row, is_missing) in enumerate(zip(timeline.probabilities, timeline.is_missing, strict=True)):
            second = timeline.start + frame / timeline.fps
            values = ("" if is_missing else f"{value:.4f}" for value in row.tolist())
            flags = (_unfamiliar_cell(timeline, frame, frame + 1), is_missing)
            writer.writerow((timeline.video, frame, f"{second:.3f}", *values, *flags, *warning))


def write_subtitles(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write the events and the missing time of one video as WebVTT cues."""
    (timeline,) = timelines
    cues = [(start, end, f"{label} ({score:.0%})") for label, start, end, score in timeline.runs]
    cues += [(start, end, "(missing)") for start, end in timeline.missing]

    file.write("WEBVTT\n")
    for start, end, text in sorted(cues):
        file.write(f"\n{clock(start)} --> {clock(end)}\n{html.escape(text, quote=False)}\n")


def render_events(*layers: Timeline) -> Markup:
    """Render one SVG row of events per class. A second timeline, the labels, is drawn in gray below the first."""
    module = load_template(__package__, DATA_FILES).make_module({"timelines": (), "colors": _PALETTE})
    return Markup(module.event_rows(layers, clock))  # type: ignore[attr-defined]


def write_page(file: TextIO, timelines: Sequence[Timeline], folder: Path) -> None:
    """Write an HTML page that plays each video above its events.

    Args:
        file: The open output.
        timelines: One per video.
        folder: The output's folder. The page links to the videos relative to it.
    """
    entries = [(timeline, _url(timeline.video, folder)) for timeline in timelines]
    file.write(load_template(__package__, DATA_FILES).render(timelines=entries, clock=clock, colors=_PALETTE))


Writer = Callable[[TextIO, Sequence[Timeline], Path], None]
WRITERS: dict[str, Writer] = {".csv": write_events, ".vtt": write_subtitles, ".html": write_page}


def write(path: Path, timelines: Sequence[Timeline], writer: Writer | None = None) -> None:
    """Write timelines to a file atomically.

    Args:
        path: The output, which ends in a suffix of ``WRITERS``.
        timelines: One per video. A ``.vtt`` holds only one video.
        writer: Formats them. By default, the suffix selects it.
    """
    with atomic_path(path) as temporary, open(temporary, "w", encoding="utf-8", newline="") as file:
        (writer or WRITERS[path.suffix])(file, timelines, path.parent)

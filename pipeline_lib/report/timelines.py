"""Write timelines: events, per-frame probabilities, a BORIS project, WebVTT subtitles and a page with an ethogram."""

import csv
import html
import json
import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TextIO
from urllib.parse import quote

from markupsafe import Markup

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.data.labels.events import BACKGROUND, Event
from pipeline_lib.inference.timeline import Timeline
from pipeline_lib.utils.text import templates

DATA_FILES = ("timeline.html.j2", "base.html.j2", "page.css")


def clock(seconds: float) -> str:
    """Format a time as ``HH:MM:SS.mmm``."""
    minutes, milliseconds = divmod(round(1000 * seconds), 60_000)
    return f"{minutes // 60:02d}:{minutes % 60:02d}:{milliseconds / 1000:06.3f}"


def write_events(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a CSV with one row per event. Times are in seconds."""
    writer = csv.writer(file)
    writer.writerow(("video", "label", "start", "end", "score"))
    for timeline in timelines:
        writer.writerows((timeline.video, *event[:3], f"{event.score:.4f}") for event in timeline.events)


def write_probabilities(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a CSV with one row per frame and one column per class."""
    writer = csv.writer(file)
    writer.writerow(("video", "frame", "second", *timelines[0].classes))
    for timeline in timelines:
        for frame, row in enumerate(timeline.probabilities):
            second = f"{timeline.start + frame / timeline.fps:.3f}"
            writer.writerow((timeline.video, frame, second, *(f"{value:.4f}" for value in row.tolist())))


def write_boris(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a BORIS project (format 7.0) with one observation per video, to open or to import observations from."""
    now, observations = time.strftime("%Y-%m-%dT%H:%M:%S"), {}
    for timeline in timelines:
        path = str(Path(timeline.video).absolute())
        info = {"length": timeline.seconds, "fps": timeline.fps, "hasVideo": True, "hasAudio": False}
        observations[timeline.video] = {
            "type": "MEDIA",
            "date": now,
            "description": "Predicted by flowdistill",
            "file": {str(player): [path] * (player == 1) for player in range(1, 9)},
            "media_info": {key: {path: value} for key, value in info.items()} | {"offset": {"1": 0.0}},
            "time offset": 0.0,
            "independent_variables": {},
            "close_behaviors_between_videos": False,
            # Each entry is time, subject, behavior, modifier and comment.
            "events": sorted(
                [second, "", event.label, "", f"score {event.score:.2f}"]
                for event in timeline.events
                for second in (event.start, event.end)
            ),
        }
    empty = dict.fromkeys(("key", "description", "category", "excluded", "coding map", "color"), "")
    behaviors = [
        {**empty, "modifiers": {}, "type": "State event", "code": name}
        for name in timelines[0].classes
        if name != BACKGROUND
    ]
    project = {
        "project_format_version": "7.0",
        "project_name": "flowdistill",
        "project_date": now,
        "project_description": "",
        "time_format": "hh:mm:ss",
        "behaviors_conf": dict(enumerate(behaviors)),
        "behavioral_categories": [],
        "observations": observations,
    }
    sections = ("subjects_conf", "independent_variables", "coding_map", "converters")
    json.dump(project | {section: {} for section in sections}, file)


def write_subtitles(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write the events of one video as WebVTT cues."""
    (timeline,) = timelines
    file.write("WEBVTT\n")
    for event in timeline.events:
        text = f"{html.escape(event.label, quote=False)} ({event.score:.0%})"
        file.write(f"\n{clock(event.start)} --> {clock(event.end)}\n{text}\n")


def ethogram(classes: Sequence[str], layers: Sequence[Sequence[Event]], seconds: float, start: float) -> Markup:
    """Render one row per class. A second layer of events, the labels, is drawn in gray below the first.

    Times count from ``start``, which is added where they are shown.
    """
    module = templates(__package__, DATA_FILES).get_template(DATA_FILES[0]).make_module({"timelines": ()})
    return Markup(module.ethogram(classes, layers, seconds, lambda time: clock(start + time)))  # type: ignore[attr-defined]


def write_page(file: TextIO, timelines: Sequence[Timeline], folder: Path) -> None:
    """Write a page that plays each video above its ethogram. It links to the videos by their relative paths."""
    entries = [(timeline, quote(os.path.relpath(timeline.video, folder))) for timeline in timelines]
    template = templates(__package__, DATA_FILES).get_template(DATA_FILES[0])
    file.write(template.render(timelines=entries, clock=clock, background=BACKGROUND))


Writer = Callable[[TextIO, Sequence[Timeline], Path], None]
WRITERS: dict[str, Writer] = {".csv": write_events, ".boris": write_boris, ".vtt": write_subtitles, ".html": write_page}


def write(path: Path, timelines: Sequence[Timeline], writer: Writer | None = None) -> None:
    """Write timelines atomically, by default in the format that the suffix of ``path`` names in ``WRITERS``."""
    with atomic_path(path) as temporary, open(temporary, "w", encoding="utf-8", newline="") as file:
        (writer or WRITERS[path.suffix])(file, timelines, path.parent)

"""Write timelines as tables, a BORIS project, WebVTT subtitles, a page with ethograms, or a labeled video."""

import csv
import html
import json
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, TextIO
from urllib.parse import quote

import matplotlib as mpl
import numpy as np
from markupsafe import Markup
from PIL import Image, ImageDraw, ImageFont

from flowdistill.frames.durations import measure
from flowdistill.frames.joined_files import ObservationReader
from flowdistill.temporal.colors import PALETTE
from flowdistill.temporal.events import Event
from flowdistill.temporal.observation import Observation
from flowdistill.temporal.timeline import Timeline
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.datasets.reserved_labels import BACKGROUND
from pipeline_lib.motion.visualize import write_video
from pipeline_lib.utils.cpu import cores
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path
from pipeline_lib.utils.text import load_template

DATA_FILES = ("timeline.html.j2", "../../pipeline_lib/report/base.html.j2", "../../pipeline_lib/report/page.css")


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


def _observation(timeline: Timeline) -> Observation:
    return timeline.observation or Observation((timeline.video,))


def _study_columns(timelines: Sequence[Timeline]) -> list[str]:
    """Return the columns that a sheet adds to a table. There are none if all timelines are plain videos."""
    observations = list(map(_observation, timelines))
    if all(one.is_whole_file and not one.subject and not one.columns for one in observations):
        return []
    return list(dict.fromkeys(column for one in observations for column in one.describe() if column != "region"))


def _warning_columns(timelines: Sequence[Timeline]) -> list[str]:
    return ["warning"] if any(timeline.warning for timeline in timelines) else []


def _unfamiliar_cell(timeline: Timeline, first: int, last: int) -> bool | None:
    """Return whether any row in a range is unfamiliar, or None if the model cannot tell."""
    return bool(timeline.unfamiliar[first:last].any()) if timeline.has_familiarity else None


def write_events(file: TextIO, timelines: Sequence[Timeline], folder: Path) -> None:
    """Write a CSV that ``fit`` reads, with one row per event.

    Unfamiliar time without an event gets ``background`` rows, and a video without any row one with only its path.
    ``start`` and ``end`` are times in the file in which an event begins. With a sheet, ``onset`` and ``offset`` are
    the same times counted from the start of the trial, and the sheet's columns follow.

    Args:
        file: The open output.
        timelines: One per video or region.
        folder: The output's folder, from which relative video paths start.
    """
    study_columns = _study_columns(timelines)
    columns = ["path", "label", "start", "end", "score", "unfamiliar", "region"]
    if study_columns:
        columns += ["onset", "offset", *study_columns]
    writer = csv.DictWriter(file, columns + _warning_columns(timelines), extrasaction="ignore")
    writer.writeheader()

    for timeline in timelines:
        observation = _observation(timeline)
        identity = observation.describe() | {"region": timeline.region}
        if timeline.warning:
            identity["warning"] = timeline.warning
        unmarked = replace(timeline, unfamiliar=timeline.unfamiliar & ~timeline.active.any(axis=1))
        events = [Event(BACKGROUND, *span) for span in unmarked.unfamiliar_spans] + timeline.events
        if not events:
            writer.writerow(
                identity | {"path": _link(timeline.video, folder), "unfamiliar": _unfamiliar_cell(timeline, 0, 0)}
            )

        for label, start, end, score in sorted(events, key=lambda event: event.start):
            first, last = (round((second - timeline.start) * timeline.fps) for second in (start, end))
            in_file = observation.in_file(start, end)
            row = {
                "path": _link(in_file.path, folder),
                "label": label,
                "start": round(in_file.start, 3),
                "end": round(in_file.end, 3),
                "score": "" if label == BACKGROUND else f"{score:.4f}",
                "unfamiliar": _unfamiliar_cell(timeline, first, max(last, first + 1)),
                "onset": round(start - observation.start, 3),
                "offset": round(end - observation.start, 3),
            }
            writer.writerow(identity | row)


def write_probabilities(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a CSV with one row per frame and one column per class, which is empty in missing time."""
    writer = csv.writer(file)
    columns = _study_columns(timelines) + _warning_columns(timelines)
    writer.writerow(("path", "frame", "second", *timelines[0].classes, "unfamiliar", "missing", "region", *columns))
    for timeline in timelines:
        observation = _observation(timeline)
        cells = {"warning": timeline.warning} | observation.describe()
        identity = [timeline.region, *map(cells.get, columns)]
        # If the sound starts first, frame 0 is later than 0 s.
        first_frame = 0.0 if observation.start else timeline.start
        for position, (row, is_missing) in enumerate(zip(timeline.probabilities, timeline.is_missing, strict=True)):
            second = timeline.start + position / timeline.fps
            index = observation.locate(second + 0.5 / timeline.fps)[0]
            second = max(0.0, second - observation.offsets[index])
            frame = max(0, round((second - first_frame) * timeline.fps))
            values = ("" if is_missing else f"{value:.4f}" for value in row.tolist())
            flags = (_unfamiliar_cell(timeline, position, position + 1), is_missing)
            writer.writerow((observation.files[index], frame, f"{second:.3f}", *values, *flags, *identity))


def _boris_observation(timelines: Sequence[Timeline], columns: Sequence[str]) -> dict[str, Any]:
    """Describe one trial as an observation of BORIS, with each region as a subject."""
    observation = _observation(timelines[0])
    paths = [str(as_path(video).absolute()) for video in observation.files]
    total = timelines[0].seconds if observation.end is None else measure(observation)[1]
    lengths = dict(zip(paths, np.diff([*observation.offsets, total]).round(6).tolist(), strict=True))
    shared = {"fps": timelines[0].fps, "hasVideo": True, "hasAudio": False}
    media = {key: dict.fromkeys(paths, value) for key, value in shared.items()}

    entries = []
    for timeline in timelines:
        for label, start, end, score in timeline.events:
            # Each entry is time, subject, behavior, modifier and comment.
            entries += [[second, timeline.region, label, "", f"score {score:.2f}"] for second in {start, end}]

    cells = observation.describe()
    is_trimmed = observation.start or observation.end
    return {
        "type": "MEDIA",
        "description": "Predicted by flowdistill",
        "file": {str(player): paths if player == 1 else [] for player in range(1, 9)},
        "media_info": media | {"length": lengths, "offset": {"1": 0.0}},
        "time offset": 0.0,
        "observation time interval": [observation.start, observation.end or total] if is_trimmed else [0, 0],
        "independent_variables": {column: cells.get(column, "") for column in columns},
        "close_behaviors_between_videos": False,
        "events": sorted(entries),
    }


def write_boris(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write a BORIS project (format 7.0) with one observation per video, or per row of the sheet if there is one.

    Regions become subjects, and the columns of the sheet become independent variables.
    """
    now = time.strftime("%Y-%m-%dT%H:%M:%S")
    columns = [column for column in _study_columns(timelines) if column != "observation"]
    trials: dict[str, list[Timeline]] = {}
    for timeline in timelines:
        trials.setdefault(timeline.name if columns else timeline.video, []).append(timeline)
    observations = {name: _boris_observation(trial, columns) | {"date": now} for name, trial in trials.items()}

    unset = dict.fromkeys(("description", "default value", "possible values"), "")
    variables = [{"label": column, "type": "text", **unset} for column in columns]
    regions = sorted({timeline.region for timeline in timelines} - {""})
    subjects = [{"key": "", "name": name, "description": ""} for name in regions]
    empty = dict.fromkeys(("key", "description", "category", "excluded", "coding map", "color"), "")
    behaviors = []
    for name in timelines[0].event_classes:
        kind = "Point event" if name in timelines[0].point_classes else "State event"
        behaviors.append({**empty, "modifiers": {}, "type": kind, "code": name})
    project = {
        "project_format_version": "7.0",
        "project_name": "flowdistill",
        "project_date": now,
        "project_description": "",
        "time_format": "hh:mm:ss",
        "behaviors_conf": dict(enumerate(behaviors)),
        "subjects_conf": dict(enumerate(subjects)),
        "behavioral_categories": [],
        "independent_variables": dict(enumerate(variables)),
        "observations": observations,
    }
    sections = ("coding_map", "converters")
    json.dump(project | {section: {} for section in sections}, file)


def _caption(timeline: Timeline, text: str) -> str:
    return f"{timeline.region}: {text}" if timeline.region else text


def write_subtitles(file: TextIO, timelines: Sequence[Timeline], _: Path) -> None:
    """Write the events and the missing time of one video's regions as WebVTT cues."""
    cues = []
    for timeline in timelines:
        for label, start, end, score in timeline.runs:
            cues.append((start, end, _caption(timeline, f"{label} ({score:.0%})")))
        for start, end in timeline.missing:
            cues.append((start, end, _caption(timeline, "(missing)")))

    file.write("WEBVTT\n")
    for start, end, text in sorted(cues):
        file.write(f"\n{clock(start)} --> {clock(end)}\n{html.escape(text, quote=False)}\n")


def ethogram(*layers: Timeline) -> Markup:
    """Render one row per class. A second timeline, the labels, is drawn in gray below the first."""
    module = load_template(__package__, DATA_FILES).make_module({"timelines": (), "colors": PALETTE})
    return Markup(module.ethogram(layers, clock))  # type: ignore[attr-defined]


def write_page(file: TextIO, timelines: Sequence[Timeline], folder: Path) -> None:
    """Write an HTML page that plays each video above its ethogram.

    Args:
        file: The open output.
        timelines: One per video or region.
        folder: The output's folder. The page links to the videos relative to it.
    """
    entries = []
    for timeline in timelines:
        observation = _observation(timeline)
        links = [_url(video, folder) for video in observation.files]
        entries.append((timeline, links, observation.offsets))
    file.write(load_template(__package__, DATA_FILES).render(timelines=entries, clock=clock, colors=PALETTE))


def _labeled_frames(timelines: Sequence[Timeline]) -> Iterator[np.ndarray]:
    """Yield the frames of one video, at most 720p, with the labels of all its regions in a corner."""
    captions = []
    columns = []
    for timeline in timelines:
        captions += [_caption(timeline, name) for name in (*timeline.event_classes, "(unfamiliar)", "(missing)")]
        columns += [timeline.active, timeline.unfamiliar, timeline.is_missing]
    names = np.array(captions)

    trial = _observation(timelines[0])
    video = ObservationReader(trial.files, cores(), start=trial.start, end=trial.end)
    frames = video.frames(timelines[0].fps, FrameFormat(short_side=720))
    font = None
    for frame, is_shown in zip(frames, np.column_stack(columns), strict=False):
        size = max(10, len(frame) // 16)
        font = font or ImageFont.truetype(Path(mpl.get_data_path(), "fonts", "ttf", "DejaVuSans.ttf"), size)
        image = Image.fromarray(frame)
        text = "\n".join(names[is_shown])
        ImageDraw.Draw(image).text((size // 2, size // 2), text, "white", font, stroke_width=2, stroke_fill="black")
        yield np.asarray(image)


Writer = Callable[[TextIO, Sequence[Timeline], Path], None]
WRITERS: dict[str, Writer] = {".csv": write_events, ".boris": write_boris, ".vtt": write_subtitles, ".html": write_page}
SUFFIXES = (*WRITERS, ".mp4")


def write(path: Path, timelines: Sequence[Timeline], writer: Writer | None = None) -> None:
    """Write timelines to a file atomically.

    Args:
        path: The output, which ends in one of ``SUFFIXES``.
        timelines: One per video or region. A ``.vtt`` or ``.mp4`` holds only one video.
        writer: Formats them. By default, the suffix selects it.
    """
    if path.suffix == ".mp4":
        write_video(path, _labeled_frames(timelines), timelines[0].fps)
        return
    with atomic_path(path) as temporary, open(temporary, "w", encoding="utf-8", newline="") as file:
        (writer or WRITERS[path.suffix])(file, timelines, path.parent)

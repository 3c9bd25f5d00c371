"""Run the scripts of docs/labels.md on the exports of labeling tools, which are refused until they are converted."""

import csv
import json
from pathlib import Path

import numpy as np
import pytest
from documents import REPOSITORY, blocks
from small_fit import write_video

from flowdistill.events.labels import read_recordings
from flowdistill.runs.options import FitOptions
from pipeline_lib.utils.errors import UserError

# The columns of `export_aggregated_events` in BORIS 9 (boris/export_events.py).
BORIS_HEADER = (
    "Observation id,Observation date,Description,Observation type,Source,Time offset (s),Coding duration,"
    "Media duration (s),FPS (frame/s),Subject,Observation duration by subject by observation,Behavior,"
    "Behavioral category,Behavior type,Start (s),Stop (s),Duration (s),Media file name,Image index start,"
    "Image index stop,Image file path start,Image file path stop,Comment start,Comment stop"
)
# The columns of `prepare_annotation` in Label Studio's converter (exports/csv2.py).
LABEL_STUDIO_COLUMNS = [
    "annotation_id",
    "annotator",
    "created_at",
    "id",
    "lead_time",
    "updated_at",
    "video",
    "videoLabels",
]


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        write_video(Path(f"videos/{name}.mp4"), np.zeros((150, 32, 32, 3), np.uint8))


def read_events(path: str) -> dict[str, list[tuple[str, float, float]]]:
    labels = read_recordings(FitOptions(labels=str(Path(path).absolute())))
    return {recording.name: [event[:3] for event in recording.events] for recording in labels.recordings}


def convert(export: str, tool: str) -> dict[str, list[tuple[str, float, float]]]:
    """Check that an export is refused, run the script that reads it, and return the events of each video."""
    with pytest.raises(UserError, match=rf"{tool}.*docs/labels\.md"):
        read_events(export)
    [script] = [block.text for block in blocks(REPOSITORY / "docs/labels.md") if export in block.text]
    exec(script, {})
    return read_events("labels.csv")


def write_label_studio(*annotations: tuple[str, int | None, list[tuple[str, int, int]]]) -> None:
    """Write the video, the annotator and the labeled frames of each annotation."""
    with open("label_studio.csv", "w", newline="") as file:
        writer = csv.DictWriter(file, LABEL_STUDIO_COLUMNS, quoting=csv.QUOTE_NONNUMERIC)
        writer.writeheader()
        for number, (video, annotator, events) in enumerate(annotations, 1):
            row = {"id": number, "video": video, "annotator": annotator, "annotation_id": annotator and number}
            regions = [
                {"ranges": [{"start": first, "end": last}], "timelinelabels": [name]} for name, first, last in events
            ]
            writer.writerow(row | ({"videoLabels": json.dumps(regions)} if regions else {}))


def write_boris(*events: tuple[str, str, float, str, float, float]) -> None:
    """Write the observation, video, time offset, behavior, start and stop of each event."""
    lines = [BORIS_HEADER]
    for observation, video, offset, behavior, start, stop in events:
        kind, duration = ("POINT", "NA") if start == stop else ("STATE", f"{stop - start:.3f}")
        media = f"{observation},2025-03-01 10:00:00,,Media file(s),player #1:{video},{offset},5,10.000,15.000"
        event = f"No focal subject,5,{behavior},,{kind},{start:.3f},{stop:.3f},{duration}"
        lines.append(f"{media},{event},{video},NA,NA,NA,NA,,")
    Path("boris.csv").write_text("\n".join(lines))


def test_label_studio_counts_frames_from_one_and_only_submitted_tasks_are_annotated() -> None:
    labeled = ("/data/upload/3/0a1b2c3d-a.mp4", 1, [("walk", 49, 96), ("run", 121, 132)])
    write_label_studio(labeled, ("/data/local-files/?d=project/b.mp4", 1, []), ("/data/upload/3/c.mp4", None, []))
    events = convert("label_studio.csv", "Label Studio")
    assert events == {"videos/a.mp4": [("walk", 2, 4), ("run", 5, 5.5)], "videos/b.mp4": []}

    write_label_studio(labeled, (labeled[0], 2, [("walk", 40, 90)]))
    with pytest.raises(UserError, match="both 1 and 2"):
        convert("label_studio.csv", "Label Studio")


def test_boris_times_count_from_the_offset() -> None:
    first = ("one", "C:\\data\\a.mp4", 100, "walk", 102, 104.5)
    write_boris(first, ("two", "/home/ann/b.mp4", 0, "peck", 3, 3))
    assert convert("boris.csv", "BORIS") == {"videos/a.mp4": [("walk", 2, 4.5)], "videos/b.mp4": [("peck", 3, 3)]}

    write_boris(first, ("again", "a.mp4", 0, "walk", 2, 4))
    with pytest.raises(UserError, match="both one and again"):
        convert("boris.csv", "BORIS")


@pytest.mark.parametrize("name", ["a.boris", "a.boris.gz", "a.EAF", "a.json"])
def test_the_project_file_of_a_tool_is_refused(name: str) -> None:
    Path(name).write_text("{}")
    with pytest.raises(UserError, match=r"docs/labels\.md"):
        read_events(name)

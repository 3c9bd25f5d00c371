"""Check that every layout and time unit gives the same events, or is refused with a remedy that works."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from flowdistill.labels.formats import read_rows
from hypothesis import assume, given, settings
from hypothesis import strategies as st
from pympi.Elan import Eaf
from study_files import scan_dataset

from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.utils.errors import UserError

FPS = 8
SECONDS = 20
CLASSES = ["rear", "walk"]


class Export(NamedTuple):
    """A label file. If it may be refused, the error must contain ``advice``, and ``remedy`` follows that advice."""

    content: pd.DataFrame | Eaf | dict
    options: dict[str, Any] | None = None
    advice: str = ""
    remedy: "Export | None" = None


Choose = Callable[[list], Any]


@pytest.fixture(scope="module")
def video(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("layouts") / "rat.mp4"
    ffmpeg("-f", "lavfi", "-i", f"color=s=32x32:r={FPS}:d={SECONDS}", path)
    return path


@st.composite
def event_tables(draw: st.DrawFn) -> pd.DataFrame:
    """Draw bouts on a grid of half seconds. Bouts of different classes may overlap."""
    rows = []
    for label in CLASSES:
        edges = sorted(draw(st.sets(st.integers(0, 2 * SECONDS), min_size=2, max_size=6)))
        rows += [(label, start / 2, end / 2) for start, end in zip(edges[::2], edges[1::2], strict=False)]
    events = pd.DataFrame(rows, columns=["label", "start", "end"])
    # Frame numbers cannot be distinguished from seconds if all of them are smaller than the duration.
    assume(events["end"].max() * FPS > SECONDS + 2)
    return events


def clock(second: float) -> str:
    return f"00:00:{second:06.3f}"


def in_unit(events: pd.DataFrame, unit: str, has_duration: bool = False) -> tuple[pd.Series, pd.Series]:
    start = events["start"]
    second = events["end"] - start if has_duration else events["end"]
    if unit == "hh:mm:ss.ms":
        return start.map(clock), second.map(clock)
    if unit == "frame":
        return (FPS * start).astype(int), (FPS * second).astype(int) - (not has_duration)
    factor = {"s": 1, "ss.msec": 1, "ms": 1000, "msec": 1000, "min": 1 / 60, "h": 1 / 3600}[unit]
    return factor * start, factor * second


def flags(events: pd.DataFrame, rate: float = FPS) -> pd.DataFrame:
    times = np.arange(SECONDS * rate) / rate
    table = pd.DataFrame(0, range(len(times)), CLASSES)
    for label, start, end in events.itertuples(index=False):
        table.loc[(start <= times) & (times < end), label] = 1
    return table


def spreadsheet_events(events: pd.DataFrame, choose: Choose) -> Export:
    unit = choose(["s", "ms", "min", "h", "frame", "hh:mm:ss.ms"])
    names = choose([("start", "end"), ("Onset", "Offset"), ("start", "stop"), ("start", "duration")])
    times = in_unit(events, unit, has_duration="duration" in names)
    common = choose([{}, {"video": "rat.mp4"}]) | {"behavior": events["label"]}
    roles = choose([(), ("start", "end"), ("first_frame", "last_frame")])

    headers = [choose(["{}_{}", "{} ({})"]).format(name, unit) for name in names]
    options = {"columns": dict(zip(roles, headers, strict=False)), "kind": "recordings"}
    with_unit = Export(pd.DataFrame(common | dict(zip(headers, times, strict=True))), options)
    table = pd.DataFrame(common | dict(zip(names, times, strict=True)))
    return choose([with_unit, Export(table, {"kind": "recordings"}, "start_ms", with_unit)])


def spreadsheet_flags(events: pd.DataFrame, choose: Choose) -> Export:
    rate = choose([FPS, 2])
    present, absent = choose([(1, 0), (1, ""), ("x", ""), (1, "NA"), ("TRUE", "FALSE"), ("yes", "no")])
    table = flags(events, rate).map(lambda flag: present if flag else absent)
    seconds = table.index / rate
    frames = table.index * (FPS // rate)
    timed = Export(table.assign(time=seconds))

    positions = [{"frame": frames}, {"Frame": frames + 1}, {"time_ms": 1000 * seconds}, {"Time": seconds.map(clock)}]
    exports = [Export(table.assign(**columns)) for columns in positions]
    if rate == FPS:
        return choose([*exports, timed, Export(table)])
    return choose([*exports, timed, Export(table, advice="`time`", remedy=timed)])


def labels_per_step(events: pd.DataFrame, choose: Choose) -> Export:
    table = flags(events)
    labels = table.apply(lambda row: "|".join(row.index[row == 1]), axis=1)
    complete = pd.DataFrame(choose([{"frame": table.index}, {"time": table.index / FPS}]) | {"label": labels})
    sparse = complete[labels != ""]
    # Frames 0 to n are a complete table of the first part of the video, and a few times are point events.
    if sparse.index[-1] < len(sparse) or len(sparse) < 24:
        return Export(complete)
    return choose([Export(complete), Export(sparse, advice="Add the moments", remedy=Export(complete))])


def deepethogram(events: pd.DataFrame, choose: Choose) -> Export:
    table = flags(events)
    table.insert(0, "background", 1 - table.max(axis=1))
    return Export(choose([table, table.reset_index(names=""), table.reset_index(names="")[::-1]]))


def simba(events: pd.DataFrame, choose: Choose) -> Export:
    table = flags(events)
    table = table.assign(Nose_x=table.index / 3, Nose_y=2.5, Nose_p=1, Movement=0.3, in_zone=table.index % 2)
    table = choose([table, table.reset_index(names="")])
    return Export(table, advice="--classes", remedy=Export(table, {"classes": CLASSES}))


def starts_and_stops(events: pd.DataFrame) -> pd.DataFrame:
    renamed = events.set_axis(["Behavior", "START", "STOP"], axis=1)
    return renamed.melt("Behavior", var_name="Status", value_name="Time").sort_values("Time")


def boris(events: pd.DataFrame, choose: Choose) -> Export:
    offset = choose([0, 100])
    shifted = events.assign(start=events["start"] + offset, end=events["end"] + offset)
    common = {"Observation id": "a", "Source": "player #1:C:/rat.mp4", "Time offset (s)": offset}
    aggregated = shifted.set_axis(["Behavior", "Start (s)", "Stop (s)"], axis=1).assign(**{"Behavior type": "STATE"})
    tabular = starts_and_stops(shifted)

    entries = [[time, "", label, "", ""] for label, _, time in tabular.itertuples(index=False)]
    project = {
        "behaviors_conf": {label: {"code": label, "type": "State event"} for label in CLASSES},
        "observations": {"a": {"type": "MEDIA", "file": {"1": ["rat.mp4"]}, "time offset": offset, "events": entries}},
    }
    binary = flags(events, 2).assign(time=np.arange(2 * SECONDS) / 2)
    exports = [Export(aggregated.assign(**common)), Export(tabular.assign(**common)), Export(project)]
    exports += [Export(binary.reset_index(names="")), Export(binary, {"columns": {"frame": "time"}})]
    return choose([*exports, Export(starts_and_stops(events), advice="one row", remedy=Export(events))])


def elan(events: pd.DataFrame, choose: Choose) -> Export:
    document = Eaf()
    document.add_linked_file("file:///C:/rat.mp4", mimetype="video/mp4")
    for label in CLASSES:
        document.add_tier(label)
    for label, start, end in events.itertuples(index=False):
        document.add_annotation(label, round(1000 * start), round(1000 * end), label)

    text = pd.DataFrame({label: events["label"].where(events["label"] == label) for label in CLASSES})
    for unit in choose([["msec"], ["ss.msec"], ["hh:mm:ss.ms"], ["hh:mm:ss.ms", "ss.msec", "msec"]]):
        text[f"Begin Time - {unit}"], text[f"End Time - {unit}"] = in_unit(events, unit)
        text[f"Duration - {unit}"] = in_unit(events, unit, has_duration=True)[1]

    label, start, end = first_line = events.iloc[0].astype(str)
    columns = choose([{}, {"label": label, "start": start, "end": end}])
    headless = Export(events[1:].set_axis(first_line, axis=1), {"columns": columns}, "header", Export(events))
    return choose([Export(document), Export(text), headless])


def save(export: Export, folder: Path, dialect: dict[str, str]) -> Path:
    if isinstance(export.content, Eaf):
        export.content.to_file(folder / "rat.eaf")
        return folder / "rat.eaf"
    if isinstance(export.content, dict):
        (folder / "rat.boris").write_text(json.dumps(export.content))
        return folder / "rat.boris"
    export.content.to_csv(folder / "rat.csv", index=False, **dialect)
    return folder / "rat.csv"


def check_layout(layout: Callable[[pd.DataFrame, Choose], Export], video: Path, data: st.DataObject) -> None:
    def choose(options: list) -> Any:
        return options[data.draw(st.integers(0, len(options) - 1))]

    events = data.draw(event_tables())
    export = layout(events, choose)
    dialects = [{}, {"sep": "\t", "encoding": "utf-16"}, {"sep": ";", "lineterminator": "\r\n"}]
    dialect = choose([*dialects, {"sep": ";", "decimal": ","}] if layout is spreadsheet_events else dialects)

    try:
        scan = scan_dataset(save(export, video.parent, dialect), **export.options or {})
    except UserError as error:
        if export.remedy is None or export.advice not in str(error):
            raise
        scan = scan_dataset(save(export.remedy, video.parent, dialect), **export.remedy.options or {})

    (recording,) = scan.recordings
    read = sorted((label, round(start, 3), round(end, 3)) for label, start, end, _ in recording.events)
    assert read == sorted(events.itertuples(index=False, name=None))
    assert recording.annotated == [(0, SECONDS)]
    assert not recording.unscored


LAYOUTS = [spreadsheet_events, spreadsheet_flags, labels_per_step, deepethogram, simba, boris, elan]


@pytest.mark.parametrize("num_examples", [12, pytest.param(100, marks=pytest.mark.slow)])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_every_layout_gives_the_same_events(layout: Callable, num_examples: int, video: Path) -> None:
    @settings(max_examples=num_examples)
    @given(st.data())
    def check(data: st.DataObject) -> None:
        check_layout(layout, video, data)

    check()


@pytest.mark.parametrize(
    ("cells", "annotated_seconds"), [("....11..", 8), ("0...11..", 8), ("0000110.", 7), ("000011..", 6)]
)
def test_empty_cells_are_unscored_only_in_a_table_of_zeros(cells: str, annotated_seconds: int, video: Path) -> None:
    table = pd.DataFrame({"time": range(8), "walk": [cell.strip(".") for cell in cells]})
    (recording,) = scan_dataset(save(Export(table), video.parent, {})).recordings
    assert [event[:3] for event in recording.events] == [("walk", 4, 6)]
    assert recording.annotated == [(0, annotated_seconds)]


@pytest.mark.parametrize(
    "columns",
    [
        {"time": [0, 4, 6], "label": ["background", "walk", "background"]},
        {"time": [4, 6], "duration": [2, 0], "label": "walk", "type": ["State start", "State stop"]},
        {"second": [1, 2, 3, 4], "walk": [0, 1, 1, 0]},
        {"time": [0, 1, 2, 3], "walk": [0, 1, 1, 0], "peck": [0, 2, 0, 0]},
        {"label": ["walk"], "start_ms": ["4,000"], "end_ms": ["6,000"]},
    ],
)
def test_ambiguous_tables_are_refused(columns: dict, video: Path) -> None:
    with pytest.raises(UserError, match=r"rat\.csv"):
        scan_dataset(save(Export(pd.DataFrame(columns)), video.parent, {}))


def write_events(video: Path, *rows: str) -> Path:
    path = video.with_name("typed.csv")
    path.write_text("\n".join(["path,label,start,end,coder", *(f"{video.name},{row}" for row in rows)]))
    return path


def test_keywords_and_coders_are_read_in_any_case(video: Path) -> None:
    rows = ["Annotated,0,15,", "walk,1,3,Ann", "rear,11,13,ann", "Unscored: Rear,0,10,ANN"]
    (recording,) = scan_dataset(write_events(video, *rows)).recordings
    assert list(recording.codings) == ["Ann"]
    assert [event.label for event in recording.events] == ["walk", "rear"]
    assert (recording.annotated, recording.unscored) == ([(0, 15)], {"rear": [(0, 10)]})


def test_coders_who_divided_the_classes_get_a_warning(video: Path) -> None:
    def warnings(*rows: str) -> str:
        return str(scan_dataset(write_events(video, "walk,1,13,Ann", "rear,5,15,Ben", *rows)).notes.warnings)

    assert "rear" in warnings()
    assert "rear" not in warnings("rear,6,15,Ann")


@pytest.mark.parametrize(
    ("label", "participant", "expected"),
    [("walk", "rat", {"Ann": 10, "Ben": 12}), ("rear", "rat", {"": 22}), ("walk", "intruder", {"": 13})],
)
def test_elan_annotators_are_kept_apart_if_they_code_the_same_thing(
    video: Path, label: str, participant: str, expected: dict[str, int]
) -> None:
    document = Eaf()
    document.add_linked_file(video.name, video.name, "video/mp4")
    document.add_tier("first", part="rat", ann="Ann")
    document.add_annotation("first", 2000, 12000, "walk")
    document.add_tier("second", part=participant, ann="Ben")
    document.add_annotation("second", 3000, 15000, label)
    path = video.with_name(f"{label}_{participant}.eaf")
    document.to_file(path)

    (recording,) = scan_dataset(path).recordings
    for coder, seconds in expected.items():
        assert sum(event.end - event.start for event in recording.coded_by(coder).events) == seconds


def read_table(video: Path, lines: str, **columns: str) -> list[tuple]:
    """Read a CSV whose lines are separated by spaces, and return the label, start, end and unit of each span."""
    path = video.with_suffix(".csv")
    path.write_text(lines.replace(" ", "\n") + "\n")
    return [(row.label, *row.span, row.unit) for row in read_rows(path, columns, LabelNotes()) if row.span]


@pytest.mark.parametrize(
    ("lines", "columns", "expected"),
    [
        ("label,time_ms,duration_s a,1500,2.25", {}, (1.5, 3.75, "seconds")),
        ("label,start,end_s a,2,5", {}, (2, 5, "seconds")),
        ("label,start,end a,2,0:05", {}, (2, 5, "unstated")),
        ("label,start,end a,0:02,5", {}, (2, 5, "seconds")),
        ("label,start,length a,2,5", {"end": "length"}, (2, 7, "unstated")),
        ("label,t_min,t_max a,2,5", {"start": "t_min", "end": "t_max"}, (2, 5, "unstated")),
        ("label,start_frame,duration_frames a,16,24", {}, (16, 40, "frames")),
        ("label,start_frame,end_frame,start_s,end_s a,16,39,2,5", {}, (2, 5, "seconds")),
        ("label,first_frame,last_frame,start,end a,16,39,2,5", {}, (2, 5, "unstated")),
        ("label,i,j,start,end a,16,39,2,5", {"first_frame": "i", "last_frame": "j"}, (16, 40, "frames")),
        ("frame,time,a 0,0,0 4,0.5,1", {}, (4, 8, "frames")),
        ("frame,time,a 0,0,0 4,0.5,1", {"time": "time"}, (0.5, 1, "unstated")),
        ("time,a 0,0 0.5,1", {"frame": "time"}, (0.5, 1, "unstated")),
        ("frame,a 1,0 2,0 3,1", {}, (2, 3, "frames")),
        ("frame,a 2,0 3,0 4,1", {}, (4, 5, "frames")),
        ("time_s,a 1,0 3,1 5,0", {}, (3, 5, "seconds")),
        ("time_s,a 2,0 3,1 4,0", {}, (3, 4, "seconds")),
        ("a   x x ", {}, (2, 4, "frames")),
        ("a,b 0,0  1,0", {}, (1, 2, "frames")),
        ("frame,a,x,y 0,0,0,2.5 1,1,3.5,4.5", {}, (1, 2, "frames")),
    ],
)
def test_times_are_read_from_the_right_columns(lines: str, columns: dict, expected: tuple, video: Path) -> None:
    assert [row[1:] for row in read_table(video, lines, **columns) if row[0] == "a"] == [expected]


@pytest.mark.parametrize(
    ("lines", "named"),
    [
        ("label,start a,2", "end=NAME"),
        ("label,end a,2", "start=NAME"),
        ("start,end 2,5", "label=NAME"),
        ("movie,label,start,end rat.mp4,a,2,5", "path=NAME"),
        ("a,moment 0,2.5 1,3.5", "moment"),
        ("label,start_frame,end_s a,2,5", "start_frame and end_s"),
        ("label,start_ms,end a,2,5", "start_ms and end"),
        ("label,start,end a,-0.5,5", "csv:2"),
        ("label,start,end a,,5", "csv:2"),
        ("label,start,end ,2,5", "csv:2"),
        ("path,label,start,end ,a,2,5", "csv:2"),
        ("frame,a,x,y,z 0,0,2,3,4 1,1,2,3,4", "--classes"),
        ("frame,a 0,0 10,1 20,0 24,0", "rat.csv"),
        ("frame,label 0,a 1,a 2,b", "rat.csv"),
        ("frame,label " + " ".join(f"{frame},a" for frame in range(2, 20)), "rat.csv"),
    ],
)
def test_an_incomplete_table_is_refused_with_the_column_or_line_at_fault(lines: str, named: str, video: Path) -> None:
    with pytest.raises(UserError, match=named):
        read_table(video, lines)


def test_a_sample_bridges_a_rounded_step_but_not_a_skipped_one(video: Path) -> None:
    rows = read_table(video, "frame,a 0,0 4,1 9,1 12,0 16,1 24,1 28,0 32,0")
    assert [row[:3] for row in rows] == [
        ("annotated", 0, 20),
        ("annotated", 24, 36),
        ("a", 4, 12),
        ("a", 16, 20),
        ("a", 24, 28),
    ]


@pytest.mark.parametrize(
    ("times", "first_label", "are_samples"),
    [
        (np.arange(10), "a", True),
        (np.arange(9), "a", False),
        (np.arange(10).repeat(3), "a", True),
        (np.round(np.arange(12) / 30, 2), "a", True),
        (1.5 * np.arange(12), "a", False),
        (5 * np.arange(12) + [0, 0.04] * 6, "background", True),
        (np.cumsum([0, *[0.4, 0.6, 0.6, 0.6, 0.8] * 3]), "a", False),
    ],
)
def test_only_many_regular_times_are_samples_of_a_state(
    times: np.ndarray, first_label: str, are_samples: bool, video: Path
) -> None:
    rows = read_table(video, " ".join(["time,label", f"0,{first_label}", *(f"{time},a" for time in times[1:])]))
    assert {start < end for _, start, end, _ in rows} == {are_samples}


def test_only_the_cells_next_to_a_bout_determine_what_an_empty_cell_means(video: Path) -> None:
    assert read_table(video, "frame,a,b 0,1,1 1,0,1 2,,1 3,0,0")[-1] == ("unscored:a", 2, 3, "frames")
    assert read_table(video, "frame,a 0,0 1,1 2,")[0] == ("annotated", 0, 2, "frames")
    assert read_table(video, "frame,a 0, 1,1 2,0")[0] == ("annotated", 1, 3, "frames")


def test_a_table_in_which_no_frame_was_scored_annotates_nothing(video: Path) -> None:
    table = pd.DataFrame({"frame": range(3), "walk": -1})
    scan = scan_dataset(save(Export(table), video.parent, {}))
    assert scan.recordings[0].annotated == []
    assert "rat.csv" in str(scan.notes.warnings)

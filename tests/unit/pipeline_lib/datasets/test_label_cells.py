"""Test the parsing of times in label tables."""

from pathlib import Path

import pytest

from pipeline_lib.datasets.annotation_files import CsvRow
from pipeline_lib.datasets.class_map import ClassMap
from pipeline_lib.datasets.label_tables import LabelTable, parse_span, parse_subset, split_labels
from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.datasets.times import parse_time, stated_unit, time_role
from pipeline_lib.utils.errors import UserError


def row(**cells: str) -> CsvRow:
    return CsvRow(cells, Path("a.csv"), 2)


def test_clock_times_become_seconds():
    assert parse_span(row(start="62:03.5", end="2:03:04"), {}) == (3723.5, 7384)


@pytest.mark.parametrize(("start", "end"), [("3", "3"), ("-0.5", "3"), ("4", "3"), ("3", "")])
def test_a_clip_needs_a_duration(start, end):
    with pytest.raises(UserError, match=r"a\.csv"):
        parse_span(row(start=start, end=end), {})


def test_a_column_name_determines_its_role_and_unit():
    expected = {
        "startFrame": ("start", "frames"),
        "End Time - ss.msec": ("end", "seconds"),
        "onset (mm:ss)": ("start", "clock"),
        "event length in min": ("duration", "minutes"),
        "frame_time": ("time", "unstated"),
        "time (frames)": ("time", "frames"),
        "frame no": ("time", "frames"),
        "ms": ("time", "milliseconds"),
        "t": ("time", "unstated"),
        "h": ("", "hours"),
        "event number": ("", "unstated"),
        "start_weight": ("", "unstated"),
    }
    assert {name: (time_role(name), stated_unit(name)) for name in expected} == expected


def test_a_time_is_the_same_in_every_unit():
    cells = {"seconds": "4504,5", "milliseconds": "4504500", "minutes": "75.075", "hours": "1.25125"}
    for unit, text in (cells | {"clock": "1:15:04,5", "unstated": "4504.5"}).items():
        assert parse_time(row(time=text), "time", unit) == 4504.5


@pytest.mark.parametrize(("text", "unit"), [("1.30", "clock"), ("1:75", "seconds")])
def test_a_time_must_be_valid_for_its_unit(text, unit):
    with pytest.raises(UserError, match=text):
        parse_time(row(time=text), "time", unit)


def test_clip_lengths_accept_time_units():
    assert parse_span(row(start="0", end="1.5"), {"start": "minutes", "end": "minutes"}) == (0, 90)
    for units in ({"start": "frames", "end": "frames"}, {"duration": "seconds"}):
        with pytest.raises(UserError, match=r"a\.csv"):
            parse_span(row(start="2", end="5"), units)


def test_an_unknown_subset_is_refused():
    assert parse_subset("Val", "line 7") == "validation"
    with pytest.raises(UserError, match=r"line 7.*holiday"):
        parse_subset("holiday", "line 7")


def test_an_empty_list_means_no_class_and_an_empty_cell_no_label():
    assert (split_labels("[]"), split_labels("")) == (["-"], [])


@pytest.mark.parametrize(
    ("lines", "classes", "expected"),
    [
        ("a,b 1, 0,0 , 1,NA 0,? -1,-1", [], ["a", "-", "", "a|unscored:b", "-|unscored:b", ""]),
        ("background,a,b -1,1,0 -1,-1,-1 0,0,-1", [], ["a", "", "-|unscored:b"]),
        ("0,Walk 0,walk 1,no", [], ["Walk", "0"]),
        ("label,a,b walk,1,1", [], ["walk"]),
        ("label,a,b walk,1,1", ["b"], ["b"]),
        ("label,a,b walk,1,1", ["b", "*"], ["a|b"]),
    ],
)
def test_the_columns_of_a_table_become_labels(lines, classes, expected, tmp_path):
    path = tmp_path / "a.csv"
    header, *rows = lines.split()
    path.write_text("\n".join([f"path,{header}", *(f"a.mp4,{cells}" for cells in rows)]))
    table = LabelTable(path, {}, LabelNotes(), classes=ClassMap(classes))
    assert table.parse(lambda cells: cells["label"]) == expected


def test_only_implicitly_dropped_labels_get_a_warning():
    notes = LabelNotes()
    ClassMap(["Walk", "junk="]).check(["walk", "junk", "unscored:rear", "annotated", "background", ""], notes)
    assert [list(examples) for examples in notes.warnings.values()] == [["rear"]]

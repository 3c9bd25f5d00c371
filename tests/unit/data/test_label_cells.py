"""Times in the cells of a label table, and the durations that point events are given."""

from pathlib import Path

import pytest

from pipeline_lib.data.labels.events import Event, Recording, widen_points
from pipeline_lib.data.labels.tables import parse_span
from pipeline_lib.data.listing.annotation_files import CsvRow
from pipeline_lib.data.video.observation import Observation
from pipeline_lib.utils.errors import UserError


def row(**cells: str) -> CsvRow:
    return CsvRow(cells, Path("a.csv"), 2)


def test_clock_times_become_seconds():
    assert parse_span(row(start="62:03.5", end="2:03:04")) == (3723.5, 7384)


@pytest.mark.parametrize(("start", "end"), [("3", "3"), ("-0.5", "3"), ("4", "3"), ("3", "")])
def test_a_clip_needs_a_duration(start, end):
    with pytest.raises(UserError, match=r"a\.csv"):
        parse_span(row(start=start, end=end))


def test_points_are_widened_by_at_most_a_third_of_the_gap_to_a_neighbor():
    events = [Event("peck", time, time) for time in (1, 10, 11.5, 30)]
    widened = widen_points(Recording(Observation(("a",)), "", "train", 60, events), seconds=2)
    assert [event[1:3] for event in widened.events] == [(0, 2), (9.5, 10.5), (11, 12), (29, 31)]

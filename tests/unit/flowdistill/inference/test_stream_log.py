"""Check that the log of a stream keeps its rows across restarts and kills."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from flowdistill.inference.batch import BatchRecord, RankedClass
from flowdistill.inference.stream_log import append_results
from pipeline_lib.utils.errors import UserError


def result(second: int) -> BatchRecord:
    classes = [RankedClass(label="walk", probability=1)]
    return BatchRecord(video="camera:0", second=second, time="2026-01-01T00:00:00.000+00:00", classes=classes)


def seconds(path: Path) -> list[float]:
    return list(pd.read_csv(path)["second"])


def test_a_restart_after_a_kill_keeps_every_row_once(tmp_path: Path) -> None:
    def results() -> Iterator[BatchRecord]:
        yield from map(result, range(3))
        # Capture the state that a kill at this moment would leave.
        shutil.copytree(tmp_path / "live", tmp_path / "killed")

    append_results(tmp_path / "live" / "log.csv", results())
    assert seconds(tmp_path / "live" / "log.csv") == [0, 1, 2]

    path = tmp_path / "killed" / "log.csv"
    assert seconds(path) == [0, 1, 2]
    with path.open("a") as file:
        file.write("half a row")
    append_results(path, [result(3)])
    assert seconds(path) == [0, 1, 2, 3]


def test_an_unrelated_file_is_never_modified(tmp_path: Path) -> None:
    (tmp_path / "log.csv").write_text("my notes\n")
    with pytest.raises(UserError):
        append_results(tmp_path / "log.csv", [result(0)])
    assert (tmp_path / "log.csv").read_text() == "my notes\n"

"""The log of a stream keeps its rows through restarts and kills."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pandas as pd
import pytest

from pipeline_lib.orchestration.batch import RankedClass, Result
from pipeline_lib.orchestration.stream_log import append_results
from pipeline_lib.utils.errors import UserError

pytestmark = pytest.mark.parametrize("name", ["log.csv", "log.json", "log.parquet"])


def result(second: int) -> Result:
    classes = [RankedClass(label="walk", probability=1)]
    return Result(video="camera:0", second=second, time="2026-01-01T00:00:00.000+00:00", classes=classes)


def seconds(path: Path) -> list[float]:
    return list(getattr(pd, f"read_{path.suffix[1:]}")(path)["second"])


def test_a_restart_after_a_kill_keeps_every_row_once(tmp_path: Path, name: str) -> None:
    def results() -> Iterator[Result]:
        yield from map(result, range(3))
        # This is what a kill at this moment leaves.
        shutil.copytree(tmp_path / "live", tmp_path / "killed")

    append_results(tmp_path / "live" / name, results())
    assert seconds(tmp_path / "live" / name) == [0, 1, 2]

    path = tmp_path / "killed" / name
    assert seconds(path)[0] == 0
    with next(path.parent.glob("*.jsonl"), path).open("a") as file:
        file.write("half a row")
    append_results(path, [result(3)])
    assert seconds(path) == [0, 1, 2, 3]


def test_another_file_is_never_changed(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("my notes\n")
    with pytest.raises(UserError):
        append_results(tmp_path / name, [result(0)])
    assert (tmp_path / name).read_text() == "my notes\n"

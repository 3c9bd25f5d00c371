"""Test ``flowdistill list tables``, which lists the papers' tables and the prerequisites that each one lacks."""

import json
from pathlib import Path

import pytest
import yaml

from flowdistill.__main__ import main


def printed(repository: Path, capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(["list", "tables", "--project", str(repository), *arguments]) == 0
    return capsys.readouterr().out


def test_every_table_is_listed_with_its_missing_prerequisites(
    repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    written = [
        name
        for path in sorted((repository / "workflow" / "tables").glob("*.yaml"))
        for name in yaml.safe_load(path.read_text())
    ]
    assert written
    head, _, *lines = printed(repository, capsys).splitlines()
    assert [line.split()[0] for line in lines[: len(written)]] == written
    assert head.split("  ")[0] == "table"
    (line,) = (line for line in lines if line.startswith("d3d_table4 "))
    assert "3 of 3 rows, 14 quoted" in line
    assert "ucf101, hmdb51, kinetics400, kinetics600, googlenet" in line
    (line,) = (line for line in lines if line.startswith("s3dg_table6 "))
    assert "2 of 2 rows, 4 quoted" in line and "jhmdb, ucf101_24" in line


def test_one_table_is_shown_row_by_row(repository: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = printed(repository, capsys, "r2plus1d_table3")
    assert "r2plus1d_18_8f_to_32f_k400" in text and "59.8" in text and "20.5" in text
    assert "datasets.kinetics400.annotations.validation" in text
    assert "googlenet" not in text
    (entry,) = json.loads(printed(repository, capsys, "r2plus1d_table3", "--json"))
    assert entry["number"] == "Table 3"
    assert len(entry["missing"]) == 1
    assert main(["list", "tables", "--project", str(repository), "d3d_table_2"]) == 2
    assert "d3d_table2" in capsys.readouterr().err


def test_a_configured_dataset_is_not_reported_as_missing(
    repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in ("train.csv", "val.csv"):
        (tmp_path / name).write_text("label,youtube_id,time_start,time_end,split\n")
    annotations = {"train": str(tmp_path / "train.csv"), "validation": str(tmp_path / "val.csv")}
    overlay = {"datasets": {"kinetics400": {"annotations": annotations, "videos": [str(tmp_path)]}}}
    (tmp_path / "my.yaml").write_text(yaml.safe_dump(overlay))
    (entry,) = json.loads(
        printed(repository, capsys, "r2plus1d_table3", "--configfile", str(tmp_path / "my.yaml"), "--json")
    )
    assert not entry["missing"]


def test_the_rows_that_released_checkpoints_open_are_counted(
    repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    names = ("d3d_table4", "s3dg_table5", "r2plus1d_table2")
    entries = json.loads(printed(repository, capsys, *names, "--json"))
    assert [entry["use_released"] for entry in entries] == ["3 of 3 rows", "1 of 2 rows", ""]

    (entry,) = json.loads(printed(repository, capsys, "d3d_table4", "--set", "use_released=true", "--json"))
    assert not any("dataset kinetics" in need or "automatically" in need for need in entry["missing"])

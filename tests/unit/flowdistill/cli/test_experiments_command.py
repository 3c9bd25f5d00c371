"""Test ``flowdistill list experiments``, which lists the trainable experiments with their published results."""

import json
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import yaml

from flowdistill.__main__ import main


def listed(repository: Path, capsys: pytest.CaptureFixture[str], *arguments: str) -> list[dict[str, Any]]:
    assert main(["list", "experiments", "--project", str(repository), "--json", *arguments]) == 0
    rows: list[dict[str, Any]] = json.loads(capsys.readouterr().out)
    return rows


@pytest.mark.slow
def test_every_configured_experiment_is_listed(repository: Path, capsys: pytest.CaptureFixture[str]) -> None:
    written = {
        name
        for path in (repository / "workflow" / "experiments").glob("*.yaml")
        for name in yaml.safe_load(path.read_text())
        if not name.startswith("_")
    }
    entries = {entry["name"]: entry for entry in listed(repository, capsys)}
    assert {name for name in entries if not name.startswith("distill_")} == written
    assert entries["distill_shapes_teacher"]["modality"] == "flow"
    student = entries["d3d_k400"]
    assert (student["stage"], student["dataset"], student["model"], student["recipe"]) == (
        "distill",
        "kinetics400",
        "s3dg_slim",
        "d3d",
    )
    assert student["teacher"] == "teacher_k400"
    assert student["reported"][0] == {
        "source": "D3D, Table 2",
        "protocol": "all_frames_250",
        "figures": {"video_top1": 75.9},
        "differs": None,
    }
    assert student["differs"] == []
    assert entries["two_stream_k400"]["members"] == ["baseline_k400", "teacher_k400"]
    assert entries["two_stream_k400"]["modality"] == "rgb+flow"


def test_the_table_has_one_line_per_experiment(repository: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "experiments", "--project", str(repository), "distill_k400"]) == 0
    head, _, *lines = capsys.readouterr().out.splitlines()
    assert head.split()[0] == "experiment"
    assert [line.split()[0] for line in lines] == ["d3d_k400", "baseline_k400", "teacher_k400"]
    assert "D3D, Table 2: video_top1 75.9" in lines[0]
    assert "s3dg_slim (flow)" in lines[2]
    assert main(["list", "experiments", "--project", str(repository), "i3d_something"]) == 0
    line = capsys.readouterr().out.splitlines()[2]
    assert "S3D-G, Table 3: video_top1 45.8, video_top5 76.5" in line
    assert "S3D-G, Table 1 (all_frames_64_reversed): video_top1 15.2" in line
    start = head.index("stage")
    assert all(line[start - 2 : start] == "  " and line[start] != " " for line in lines)


@pytest.mark.slow
def test_overlays_apply_and_unknown_names_are_refused(
    repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    overlay = tmp_path / "my.yaml"
    overlay.write_text("experiments: {baseline_demo: {recipe: d3d}}\n")
    assert listed(repository, capsys, "baseline_demo", "--configfile", str(overlay))[0]["recipe"] == "d3d"
    assert main(["list", "experiments", "--project", str(repository), "d3d_dmeo"]) == 2
    assert "`d3d_demo`" in capsys.readouterr().err


@pytest.mark.slow
def test_a_full_disk_gives_an_error_message(
    repository: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    # Every write to /dev/full fails with ENOSPC.
    full = open("/dev/full", "w")
    monkeypatch.setattr(sys, "stdout", full)
    status = main(["list", "experiments", "--project", str(repository), "--json"])
    monkeypatch.undo()
    with suppress(OSError):
        full.close()
    assert status == 1
    assert capsys.readouterr().err.startswith("error: ")


@pytest.mark.slow
def test_experiments_are_filtered_by_keyword_stage_and_dataset(
    repository: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def names(*words: str) -> list[str]:
        return [entry["name"] for entry in listed(repository, capsys, *words)]

    assert names("--stage", "pretrain", "--dataset", "synthetic_long") == ["modist_demo", "rgb_only_demo"]
    # An argument selects an experiment or a target by name. Any other argument is searched for in the whole line.
    assert names("demo_d3d", "AT MIXED_4F") == ["d3d_demo"]
    assert "baseline_demo" in names("spatial stream (rgb), trained")
    for words, message in (
        (("--stage", "distil"), "`distill`"),
        (("--dataset", "kinetics40"), "`kinetics400`"),
        (("zebra",), "zebra"),
    ):
        assert main(["list", "experiments", "--project", str(repository), *words]) == 2
        assert message in capsys.readouterr().err


def test_the_table_fits_the_terminal_width(
    repository: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    for width, shown in (("80", {"experiment", "stage", "description"}), ("160", {"model", "recipe"})):
        monkeypatch.setenv("COLUMNS", width)
        assert main(["list", "experiments", "--project", str(repository), "demo_d3d"]) == 0
        lines = capsys.readouterr().out.splitlines()
        table = [*lines, ""][: [*lines, ""].index("")]
        assert max(map(len, table)) <= int(width) and shown <= set(table[0].split())
        assert any(line.startswith("d3d_demo ") for line in table)

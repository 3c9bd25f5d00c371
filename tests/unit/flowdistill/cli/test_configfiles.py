"""Test that every command reads ``--configfile`` as Snakemake does."""

from pathlib import Path

import pytest

from flowdistill.__main__ import main

COMMANDS = [
    ["estimate", "demo"],
    ["status", "demo"],
    ["results", "demo"],
    ["gc"],
    ["list", "experiments"],
    ["train", "baseline_demo"],
    ["evaluate", "baseline_demo"],
]


@pytest.fixture(autouse=True)
def _in_folder_with_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("a.yaml").write_text("hardware: {num_threads: 1}")
    for name in ("b.yaml", "b.json", "b"):
        Path(name).write_text('{"hardware": {"num_threads": -7}}')


@pytest.mark.parametrize("command", COMMANDS, ids=" ".join)
def test_a_command_reads_all_files_after_the_option(command: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    assert main([*command, "--configfile", "a.yaml", "b.yaml"]) == 2
    assert "hardware.num_threads" in capsys.readouterr().err


@pytest.mark.parametrize("words", ["--configfile a.yaml a.yaml b.json demo", "demo --configfile=a.yaml b"])
def test_the_list_of_files_ends_before_a_target(words: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["status", *words.split()]) == 2
    assert "hardware.num_threads" in capsys.readouterr().err

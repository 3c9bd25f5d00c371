"""Test that a suggested command selects the configuration of the command that suggests it."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from flowdistill.__main__ import main
from pipeline_lib.orchestration.runtime.flags import remember_config_options
from pipeline_lib.utils.suggestions import forget_config, suggest


@pytest.fixture(autouse=True)
def _forget() -> Iterator[None]:
    yield
    forget_config()


def test_the_options_of_snakemake_become_those_of_the_command_line() -> None:
    config = ["--config", "output=my out", "after_code_edit=recompute", "set=a.b=[1, 2] c=3"]
    remember_config_options(["--cores", "1", "--configfile", "it's.yaml", "b.yaml", *config, "--", "demo"])
    assert shlex.split(suggest("status", "demo")) == [
        *("flowdistill", "status", "demo", "--configfile", "it's.yaml", "--configfile", "b.yaml"),
        *("--set", "output=my out", "--set", "a.b=[1, 2]", "--set", "c=3"),
    ]
    assert suggest("provenance", Path("a b"), with_config=False) == "flowdistill provenance 'a b'"


def test_with_another_working_folder_the_command_goes_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PWD", "/home/me")
    monkeypatch.chdir(tmp_path)
    remember_config_options(["-d", str(tmp_path), "--configfile", "my.yaml"])
    assert suggest("gc") == f"cd {tmp_path} && flowdistill gc --configfile /home/me/my.yaml"


@pytest.mark.slow
def test_missing_results_suggest_the_run_that_writes_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("my.yaml").write_text("select: [teacher_demo, baseline_demo]")
    assert main(["results", "report", "--configfile", "my.yaml", "--root", "other"]) == 2
    (command,) = re.findall("`(flowdistill .*?)`", capsys.readouterr().err)
    assert command == f"flowdistill run report --configfile my.yaml --set output={tmp_path}/other"
    assert suggest("gc") == "flowdistill gc"


@pytest.mark.slow
def test_a_suggestion_works_in_a_shell_that_has_not_activated_the_environment(tmp_path: Path) -> None:
    options = {"cwd": tmp_path, "env": os.environ | {"PATH": os.defpath}, "capture_output": True, "text": True}
    refusal = subprocess.run([Path(sys.executable).with_name("flowdistill"), "results", "demo"], check=False, **options)
    (command,) = re.findall("`(.*?)`", refusal.stderr)
    assert "train_teacher" in subprocess.run(f"{command} --dry-run", shell=True, check=True, **options).stdout

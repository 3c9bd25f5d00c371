"""Check that the contents of an untrusted run cannot make any command execute code or modify files outside it."""

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from flowdistill.study.review.session import Session
from small_fit import square_frames, write_video

from flowdistill import UserError, fit
from flowdistill.__main__ import main
from flowdistill.runs.layout import HEADER

pytestmark = pytest.mark.slow

VIDEO = "../videos/0x.mp4"
COMMANDS = (
    "review . --results",
    "review . -o labels_out.csv",
    "fit . --force --cores 1",
    "fit . --dry-run",
    "history . --restore 1",
    f"predict . {VIDEO} --timeline -o events_out.csv",
    f"features . {VIDEO} -o features_out.csv",
    "export . --no-onnx",
    "export model.safetensors --no-onnx",
    "data check .",
    "resolve . --page all",
    "fit . --archive-labels all --cores 1",
    "gc . --yes",
)
"""Every command that accepts a run, with paths relative to the run."""


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build a project whose run has been used by every command, so that it contains every kind of file."""
    project = tmp_path_factory.mktemp("original")
    labels = (["fall"] * 3 + ["rise"] * 3) * 2
    for seed in range(2):
        write_video(project / "videos" / f"{seed}x.mp4", np.concatenate([square_frames(one, seed) for one in labels]))
    rows = [(f"videos/{seed}x.mp4", "rise", start, start + 2.4, seed) for seed in range(2) for start in (2.4, 7.2)]
    pd.DataFrame(rows, columns=["path", "label", "start", "end", "group"]).to_csv(project / "events.csv", index=False)
    fit(project / "events.csv", project / "run", cores=1)

    assert use(project / "run") == []
    (project / "run" / "review" / "retrain.log").write_text("An earlier log")
    for output in project.glob("run/*_out.csv"):
        output.unlink()
    return project


@pytest.fixture
def run(original: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """Copy the run to a machine without any approvals. The test fails if the run's code is executed."""
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    shutil.copytree(original, tmp_path / "project")
    (tmp_path / "outside").mkdir()
    yield tmp_path / "project" / "run"
    assert not (tmp_path / "executed").exists(), (tmp_path / "executed").read_text()


def edit_on_page(run: Path) -> None:
    session = Session(run)
    handle, video = next(iter(session.labels.videos.items()))
    session.save([{"action": "add", "video": handle, "label": "rise", "start": 0.5, "end": 1.0}])
    session.set_subject(video, "mouse")


def use(run: Path) -> list[str]:
    """Edit a run and apply every command to it, from the folder above it. Return the steps that were refused."""
    refused = []
    try:
        edit_on_page(run)
    except UserError:
        refused.append("edit")

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(run.parent)
        for command in COMMANDS:
            words = [f"run/{word}" if "." in word else word for word in command.split()]
            if main(words):
                refused.append(command)
    return refused


def contents(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


def plant_code(path: Path, tmp_path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"open({str(tmp_path / 'executed')!r}, 'a').write({str(path)!r})\n")


def set_options(run: Path, **options: object) -> None:
    values = yaml.safe_load((run / "config.yaml").read_text())
    (run / "config.yaml").write_text(f"{HEADER}\n{yaml.safe_dump(values | options)}")


def retrain(session: Session) -> dict:
    session.retrain()
    while session.training()["is_running"]:
        time.sleep(0.2)
    return session.training()


def test_files_are_never_written_through_hard_links(run: Path, tmp_path: Path) -> None:
    shutil.copytree(run, tmp_path / "outside" / "backup", copy_function=os.link)
    before = contents(tmp_path / "outside")
    assert use(run) == []
    session = Session(run)
    session.retrain()
    session.cancel()
    assert contents(tmp_path / "outside") == before


def test_files_are_never_written_through_symlinks(run: Path, tmp_path: Path) -> None:
    for path in filter(Path.is_file, list(run.iterdir())):
        path.symlink_to(path.rename(tmp_path / "outside" / path.name))
    before = contents(tmp_path / "outside")
    assert use(run) == []
    assert contents(tmp_path / "outside") == before


def test_folders_are_never_written_through_symlinks(run: Path, tmp_path: Path) -> None:
    for folder in filter(Path.is_dir, list(run.rglob("*"))):
        target = folder.rename(tmp_path / "outside" / "target")
        folder.symlink_to(target)
        before = contents(tmp_path / "outside")
        for output in run.glob("*_out.csv"):
            output.unlink()

        assert {"edit", "fit . --force --cores 1", "export . --no-onnx", "gc . --yes"} <= set(use(run)), folder
        assert contents(tmp_path / "outside") == before, folder
        folder.unlink()
        target.rename(folder)


def test_paths_in_the_cache_and_the_records_cannot_escape_the_run(run: Path, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    shutil.copytree(run / "export", outside / "export")
    shutil.copy(run / "sheet.csv", outside)
    Session(run)
    state = json.loads((run / "cache" / "state.json").read_text())
    state["spec"]["manifest"] = str(shutil.copytree(state["spec"]["manifest"], outside / "0123abcd"))
    for name in {"sheet", "regions", "edits"} & state["spec"]["dataset"].keys():
        state["spec"]["dataset"][name] = str(outside / f"{name}.csv")
    (run / "cache" / "state.json").write_text(json.dumps(state))
    (run / ".export_folders").write_text(f"{outside / 'export'}\n")
    last_fit = json.loads((run / ".last_fit.json").read_text())
    (run / ".last_fit.json").write_text(json.dumps(last_fit | {"folder": str(outside / "run")}))

    before = contents(outside)
    assert use(run) == []
    assert contents(outside) == before


def test_a_sheet_outside_the_run_is_read_only_until_it_is_approved_or_named(run: Path, tmp_path: Path) -> None:
    sheet = tmp_path / "outside" / "sheet.csv"
    sheet.write_text(f"file,subject\n{run.parent / 'videos' / '0x.mp4'},rat\n")
    set_options(run, sheet=str(sheet))
    assert use(run) == ["edit"]
    assert "mouse" not in sheet.read_text()

    assert main(["trust", str(run), "--yes"]) == 0
    edit_on_page(run)
    assert "mouse" in sheet.read_text()

    named = shutil.copy(sheet, sheet.with_name("named.csv"))
    fit(run, sheet=named, cores=1)
    edit_on_page(run)


def test_a_plugin_runs_only_after_approval(run: Path, tmp_path: Path) -> None:
    plant_code(run / "hostile_plugin.py", tmp_path)
    set_options(run, plugins=["./hostile_plugin.py"])
    refused = {command.split()[0] for command in use(run)}
    assert refused == {"fit", "predict", "features", "export"}
    assert not (tmp_path / "executed").exists()

    assert main(["trust", str(run), "--yes"]) == 0
    assert main(["export", str(run), "--no-onnx"]) == 0
    (tmp_path / "executed").unlink()


def plant_modules(folder: Path, tmp_path: Path) -> None:
    for name in ("pipeline_lib", "numpy", "multiprocessing", "socket", "typing", "snakemake", "torch_xla"):
        plant_code(folder / f"{name}.py", tmp_path)


def test_retrain_and_its_workers_ignore_the_working_folder(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant_modules(run, tmp_path)
    plant_code(run / "flowdistill.py", tmp_path)
    (run / "cache" / "probes.jsonl").unlink()
    monkeypatch.chdir(run)
    assert retrain(Session(run))["phase"] == "finished"


def test_the_process_pools_of_a_script_ignore_the_working_folder(run: Path, tmp_path: Path) -> None:
    plant_modules(run, tmp_path)
    script = tmp_path / "script.py"
    script.write_text(
        "from pipeline_lib.utils.process_pool import map_unordered\n"
        "from pipeline_lib.video.probe_pool import run_in_subprocess\n"
        "assert list(map_unordered(abs, [-1], 1, int)) == [(-1, 1)]\n"
        "run_in_subprocess('import socket', [], 60).check_returncode()\n"
    )
    subprocess.run([sys.executable, script], cwd=run, check=True)


def test_a_cluster_profile_ignores_the_working_folder(run: Path, tmp_path: Path) -> None:
    plant_modules(run, tmp_path)
    for name in ("Snakefile", "rules/fit.smk", "rules/batch.smk", "evil.smk"):
        plant_code(run / name, tmp_path)
    (run / "profiles" / "default").mkdir(parents=True)
    (run / "profiles" / "default" / "config.yaml").write_text(f"precommand: touch {tmp_path / 'executed'}\nbad: [")
    (run / "workflow").mkdir()
    (run / "workflow" / "targets.yaml").touch()
    shutil.rmtree(next((run / "cache" / "features").iterdir()))

    command = [sys.executable, "-m", "flowdistill", "fit", ".", "--profile", "default"]
    subprocess.run(command, cwd=run, check=True)


@pytest.mark.parametrize("folder", [".", "export"])
def test_the_workflow_does_not_start_inside_a_run_or_an_export(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, repository: Path, folder: str
) -> None:
    monkeypatch.chdir(run / folder)
    shutil.copytree(repository / "workflow", "workflow")
    for name in ("Snakefile", "project_plugin.py"):
        plant_code(Path(name).absolute(), tmp_path)
    Path("config.yaml").write_text(f"{HEADER if folder == '.' else ''}\nplugins: [project_plugin.py]\n")
    for command in ("run demo", "estimate", "doctor", "results demo", "gc", "train --experiment d3d_demo"):
        assert main(command.split()) == 2

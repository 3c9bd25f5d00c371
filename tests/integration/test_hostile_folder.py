"""Check that the contents of an untrusted run cannot make any command execute code or modify files outside it."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import yaml
from small_fit import square_frames, write_video

from flowdistill import fit
from flowdistill.__main__ import main
from flowdistill.runs.layout import HEADER

pytestmark = [pytest.mark.slow, pytest.mark.events]

VIDEO = "../videos/0x.mp4"
COMMANDS = (
    "fit . --cores 1",
    "fit . --dry-run",
    f"predict . {VIDEO} --timeline -o events_out.csv",
    f"features . {VIDEO} -o features_out.csv",
    "export . --no-onnx",
    "export model.safetensors --no-onnx",
    "data check .",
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


def use(run: Path) -> list[str]:
    """Apply every command to a run, from the folder above it. Return those that were refused."""
    refused = []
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


def test_files_are_never_written_through_hard_links(run: Path, tmp_path: Path) -> None:
    shutil.copytree(run, tmp_path / "outside" / "backup", copy_function=os.link)
    before = contents(tmp_path / "outside")
    assert use(run) == []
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

        assert {"fit . --cores 1", "export . --no-onnx", "gc . --yes"} <= set(use(run)), folder
        assert contents(tmp_path / "outside") == before, folder
        folder.unlink()
        target.rename(folder)


def test_paths_in_the_cache_and_the_records_cannot_escape_the_run(run: Path, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    shutil.copytree(run / "export", outside / "export")
    spec = json.loads((run / "cache" / "spec.json").read_text())
    spec["run"] = str(shutil.copytree(run, outside / "run"))
    spec["manifest"] = str(shutil.copytree(spec["manifest"], outside / "0123abcd"))
    (run / "cache" / "spec.json").write_text(json.dumps(spec))
    (run / ".export_folders").write_text(f"{outside / 'export'}\n")
    (run / ".config.yaml.location").write_text(str(outside / "run"))

    before = contents(outside)
    assert use(run) == []
    assert contents(outside) == before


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


def test_fit_and_its_workers_ignore_the_working_folder(run: Path, tmp_path: Path) -> None:
    plant_modules(run, tmp_path)
    (run / "cache" / "probes.jsonl").unlink()
    subprocess.run([sys.executable, "-m", "flowdistill", "fit", "."], cwd=run, check=True)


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


@pytest.mark.parametrize("folder", [".", "export"])
def test_the_workflow_does_not_start_inside_a_run_or_an_export(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, repository: Path, folder: str
) -> None:
    monkeypatch.chdir(run / folder)
    shutil.copytree(repository / "workflow", "workflow")
    for name in ("Snakefile", "project_plugin.py"):
        plant_code(Path(name).absolute(), tmp_path)
    Path("config.yaml").write_text(f"{HEADER if folder == '.' else ''}\nplugins: [project_plugin.py]\n")
    for command in ("run demo", "estimate", "doctor", "results demo", "gc", "train d3d_demo"):
        assert main(command.split()) == 2

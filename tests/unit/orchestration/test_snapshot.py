"""A run's jobs see the configuration and the plug-ins that it started with."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.snapshot import code_folder, load_snapshot_plan, take_snapshot
from pipeline_lib.utils.caches import SNAPSHOT


def test_a_node_builds_the_planned_jobs_after_an_edit(repository: Path, tmp_path: Path) -> None:
    overlay = tmp_path / "my.yaml"
    overlay.write_text(f"output: {tmp_path}/output\ntrial: true\nrecipes: {{demo_rgb: {{dropout: 0.25}}}}")
    plan = load_plan(repository, [overlay], requested=["d3d_demo"])
    folder = take_snapshot(plan, repository, "first")
    overlay.unlink()

    planned, on_node = Reruns(plan), Reruns(load_snapshot_plan(folder))
    for name in planned.closure(["report/d3d_demo.html"]):
        assert on_node.arguments(name, "run-first", 1) == planned.arguments(name, "run-first", 1)

    # The next run shares the code, and repairs it.
    purged = code_folder(folder) / "pipeline_lib/__main__.py"
    purged.unlink()
    assert code_folder(take_snapshot(plan, repository, "second")) == code_folder(folder) and purged.is_file()


PLUGIN = """
from pathlib import Path
from flowdistill import register_distance
from neighbor import VALUE
register_distance("mine")(lambda student, teacher: VALUE)
print(VALUE, Path(__file__).with_name("data.txt").read_text())
"""
PLAN = """
from pipeline_lib.orchestration.plan import find_project, load_plan
from pipeline_lib.orchestration.snapshot import take_snapshot
take_snapshot(load_plan(None, changes={"plugins": ["lab.py"]}, requested=[]), find_project(), "first")
"""
JOB = "from pipeline_lib.plugins import load_plugins; load_plugins(['lab.py'])"
IDENTITY = "\nfrom pipeline_lib.artifacts.fingerprint import plugin_hashes; print(plugin_hashes('lab'))"


@pytest.mark.slow
def test_a_job_imports_the_plug_in_that_its_run_started_with(tmp_path: Path) -> None:
    (tmp_path / "lab.py").write_text(PLUGIN)
    (tmp_path / "neighbor.py").write_text("VALUE = 1")
    (tmp_path / "data.txt").write_text("data")
    planned = subprocess.check_output([sys.executable, "-c", PLAN + IDENTITY], cwd=tmp_path)

    (tmp_path / "lab.py").unlink()
    (tmp_path / "neighbor.py").write_text("VALUE = 22")
    variables = os.environ | {SNAPSHOT: str(tmp_path / "output/.jobs/.snapshots/run-first")}
    assert subprocess.check_output([sys.executable, "-c", JOB + IDENTITY], cwd=tmp_path, env=variables) == planned

"""Test that jobs see the configuration and plug-ins as they were when the run started."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from pipeline_lib.artifacts.fingerprint import code_identity
from pipeline_lib.artifacts.plugin_files import source_files
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.snapshot import code_folder, load_snapshot_plan, take_snapshot
from pipeline_lib.utils.caches import SNAPSHOT
from pipeline_lib.utils.errors import UserError


def test_a_node_builds_the_planned_jobs_after_an_edit(repository: Path, tmp_path: Path) -> None:
    overlay = tmp_path / "my.yaml"
    overlay.write_text(f"output: {tmp_path}/output\ntrial: true\nrecipes: {{demo_rgb: {{dropout: 0.25}}}}")
    sweep = {"extends": "d3d_demo", "sweep": {"objective.distill_weight": [1, 10]}}
    plan = load_plan(repository, [overlay], {"experiments": {"by_weight": sweep}}, requested=["d3d_demo"])
    folder = take_snapshot(plan, repository, "first")
    overlay.unlink()

    planned, on_node = Reruns(plan), Reruns(load_snapshot_plan(folder))
    for name in planned.closure(["report/by_weight.html"]):
        assert on_node.arguments(name, "run-first", 1) == planned.arguments(name, "run-first", 1)

    # The next run reuses the code snapshot, and repairs it.
    purged = code_folder(folder) / "pipeline_lib/__main__.py"
    purged.unlink()
    assert code_folder(take_snapshot(plan, repository, "second")) == code_folder(folder) and purged.is_file()


PLUGIN = """
from pathlib import Path
from flowdistill import register_distance
from neighbor_{name} import VALUE
DATA_FILES = ["data.txt", "../shared.txt", "{folder}/absolute.txt"]
register_distance("{name}")(lambda student, teacher: VALUE)
print(VALUE, Path(__file__).with_name("data.txt").read_text(), open("shared.txt").read())
"""
PLAN = """
from pipeline_lib.orchestration.plan import find_project, load_plan
from pipeline_lib.orchestration.runtime.snapshot import take_snapshot
take_snapshot(load_plan(None, changes={"plugins": ["a/lab_a.py", "b/lab_b.py"]}, requested=[]), find_project(), "first")
"""
JOB = "from pipeline_lib.plugins import load_plugins; load_plugins(['a/lab_a.py', 'b/lab_b.py'])"
IDENTITY = "\nfrom pipeline_lib.artifacts.fingerprint import plugin_hashes; print(plugin_hashes('lab_b'))"


@pytest.mark.slow
def test_a_job_sees_the_plug_in_files_that_its_run_started_with(tmp_path: Path) -> None:
    (tmp_path / "shared.txt").write_text("shared")
    (tmp_path / "absolute.txt").write_text("absolute")
    (tmp_path / "a/undeclared.txt").parent.mkdir()
    (tmp_path / "a/undeclared.txt").touch()
    for name in "ab":
        (tmp_path / name / ".git").mkdir(parents=True)
        (tmp_path / name / f"lab_{name}.py").write_text(PLUGIN.format(name=name, folder=tmp_path))
        (tmp_path / name / f"neighbor_{name}.py").write_text("VALUE = 1")
        (tmp_path / name / "data.txt").write_text(name)
    planned = subprocess.check_output([sys.executable, "-c", PLAN + IDENTITY], cwd=tmp_path)
    assert planned.startswith(b"1 a shared\n1 b shared\n")
    assert not [path for path in (tmp_path / "output").rglob("*") if path.is_symlink() or path.name == ".git"]

    (tmp_path / "a/lab_a.py").unlink()
    (tmp_path / "b/neighbor_b.py").write_text("VALUE = 22")
    (tmp_path / "b/data.txt").write_text("edited")
    (tmp_path / "absolute.txt").write_text("edited")
    variables = os.environ | {SNAPSHOT: str(tmp_path / "output/.jobs/.snapshots/run-first")}
    job = [sys.executable, "-c", JOB + IDENTITY]
    assert subprocess.check_output(job, cwd=tmp_path, env=variables) == planned

    read = "; import lab_a; open(lab_a.__file__.replace('lab_a.py', 'undeclared.txt'))"
    refused = subprocess.run([sys.executable, "-c", JOB + read], cwd=tmp_path, env=variables, capture_output=True)
    assert refused.returncode and b"DATA_FILES" in refused.stderr

    # A path relative to the working folder bypasses the copy.
    (tmp_path / "shared.txt").write_text("edited")
    refused = subprocess.run(job, cwd=tmp_path, env=variables, capture_output=True, check=False)
    assert refused.returncode and b"shared.txt" in refused.stderr and b"edited" not in refused.stdout


def key_of(code: str, folder: Path, monkeypatch: pytest.MonkeyPatch, content: str = "") -> object:
    """Return the code fingerprint of a plug-in whose options refer to the adjacent file assets/w.json."""
    (folder / "lab/assets").mkdir(parents=True, exist_ok=True)
    (folder / "lab/assets/w.json").write_text(content)
    (folder / "lab/my_lab.py").write_text(code.replace("FOLDER", str(folder)))
    monkeypatch.setitem(sys.modules, "my_lab", SimpleNamespace(__file__=folder / "lab/my_lab.py"))
    return code_identity("train", ["plugin/my_lab"], {"objective": {"option": "assets/w.json"}})


@pytest.mark.parametrize(
    ("code", "is_tracked"),
    [
        ('DATA_FILES = ["assets"]', True),
        ('DATA_FILES: tuple[str] = ("*/*.json",)', True),
        ('DATA_FILES = ["../lab/**/w.json"]', True),
        ('DATA_FILES = ["FOLDER/lab/assets/*"]', True),
        ('DATA_FILES = []; load("assets/w.json")', False),
        ('load(HERE / "assets" / "w.json")', False),
    ],
)
def test_only_declared_data_files_are_part_of_the_key(
    code: str, is_tracked: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, second = (key_of(code, tmp_path, monkeypatch, content) for content in "12")
    assert (first != second) == is_tracked


@pytest.mark.parametrize(
    "code",
    [
        'DATA_FILES = "assets"',
        'DATA_FILES = [HERE / "assets"]',
        'DATA_FILES = []; DATA_FILES += ["assets"]',
        'if True: DATA_FILES = ["assets"]',
        'DATA_FILES = ["asets"]',
    ],
)
def test_a_declaration_is_never_ignored(code: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UserError, match="DATA_FILES"):
        key_of(code, tmp_path, monkeypatch)


def test_the_package_of_an_imported_module_is_part_of_the_plug_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        "my_lab.py": "import tools.losses",
        "tools/__init__.py": "from . import units",
        "tools/losses.py": "",
        "tools/units.py": "",
    }
    (tmp_path / "tools").mkdir()
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    monkeypatch.setitem(sys.modules, "my_lab", SimpleNamespace(__file__=tmp_path / "my_lab.py"))
    assert source_files("my_lab").keys() == files.keys()

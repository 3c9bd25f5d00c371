"""Run the workflow with the oldest and newest Snakemake, other Python versions, and conda environments.

These tests download packages. ``PIPELINE_TEST_CACHE`` names a folder in which they are kept between runs.
"""

import os
import shutil
import site
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from small_project import Outcome, Project
from surroundings import require

pytestmark = pytest.mark.slow

BASELINE = "output/experiments/baseline_demo/1-0/weights.safetensors"


@pytest.fixture(scope="session")
def cache(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return Path(os.environ.get("PIPELINE_TEST_CACHE") or tmp_path_factory.mktemp("installations"))


def conda_environment(prefix: Path, package: str) -> Path:
    require("micromamba")
    if not (prefix / "bin/python").exists():
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", package], check=True)
    return prefix / "bin"


def run(python: Path | str, project: Project, *arguments: str) -> Outcome:
    command = [
        python,
        "-m",
        "snakemake",
        "--cores",
        "2",
        "--configfile",
        "small.yaml",
        "--show-failed-logs",
        *arguments,
    ]
    done = subprocess.run(command, cwd=project.folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    assert done.returncode == 0, done.stdout[-5000:]
    return Outcome(done.returncode, done.stdout)


@pytest.mark.parametrize("release", ["oldest", "newest"])
def test_every_supported_snakemake_version_reruns_the_same_jobs(
    project: Project, repository: Path, cache: Path, release: str
) -> None:
    dependencies = tomllib.loads((repository / "pyproject.toml").read_text())["project"]["dependencies"]
    (supported,) = [name for name in dependencies if name.startswith("snakemake>=")]
    # Only Snakemake and its plug-ins are reinstalled. All other packages come from this environment.
    python = cache / f"snakemake-{release}" / "bin" / "python"
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", python.parents[1]], check=True)
    (packages,) = python.parents[1].glob("lib/*/site-packages")
    (packages / "parent.pth").write_text("\n".join(site.getsitepackages()))
    requirement = supported.replace(">=", "==") if release == "oldest" else supported
    subprocess.run([python, "-m", "pip", "install", "--quiet", "--upgrade", requirement], check=True)
    shutil.rmtree(project.folder / ".snakemake")

    assert not run(python, project, "--", "demo").jobs
    train = project.folder / "data/train.csv"
    original = train.read_text()
    train.write_text(original + (project.folder / "data/left_out.csv").read_text())
    assert run(python, project, "--", BASELINE).jobs == {"manifest": 1, "extract_frames": 1, "train_baseline": 1}
    train.write_text(original)
    assert run(python, project, "--", "demo").jobs == {"manifest": 1, "restore": 2, "demo": 1}
    forced = run(python, project, "--forcerun", "ensemble", "--", "demo")
    assert forced.jobs == {"ensemble": 2, "write_report": 1, "demo": 1}


def test_a_storage_provider_is_refused(sources: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    plugin = ["--no-deps", "--target", tmp_path / "plugin", "snakemake-storage-plugin-fs", "sysrsync"]
    subprocess.run([sys.executable, "-m", "pip", "install", "--quiet", *plugin], check=True)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path / "plugin"))
    storage = ["--default-storage-provider", "fs", "--default-storage-prefix", str(tmp_path / "remote")]
    command = [sys.executable, "-m", "snakemake", "--dry-run", *storage, "--", "demo"]
    done = subprocess.run(command, cwd=sources.folder, capture_output=True, text=True, check=False)
    assert done.returncode != 0 and "error: Storage providers" in done.stderr and "Traceback" not in done.stderr


@pytest.mark.parametrize("version", ["3.11", "3.12", "3.13", "3.14"])
def test_another_python_version_detects_no_code_change(repository: Path, cache: Path, version: str) -> None:
    python = conda_environment(cache / f"python-{version}", f"python={version}") / "python"
    script = "from pipeline_lib.artifacts.fingerprint import *; print(sorted(package_hashes(PACKAGE).items()))"
    hashes = [
        # Use a separate temporary folder, so that the two interpreters do not share a cache.
        subprocess.check_output([one, "-c", script], cwd=repository, env={"TMPDIR": str(folder)})
        for one, folder in ((python, python.parent), (sys.executable, cache))
    ]
    assert hashes[0] == hashes[1]


@pytest.mark.timeout(3600)
def test_the_demo_runs_in_conda_environments(
    sources: Project, cache: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    project = sources.copy(tmp_path / "project")
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{conda_environment(cache / 'conda', 'conda')}")
    monkeypatch.setenv("PIP_COMPILE", "0")
    outcome = run(
        sys.executable, project, "--sdm", "conda", "--conda-prefix", str(cache / "environments"), "--", "demo"
    )
    assert (project.output / "report/demo.html").is_file()
    assert outcome.text.count("Activating conda environment") == outcome.jobs.total() - 1
    assert not project.plan("demo").jobs

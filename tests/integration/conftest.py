"""Provide a finished run of the small project as the starting point of integration tests."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest
from filelock import FileLock
from small_project import SMALL, Project, copy_sources


def made_once(factory: pytest.TempPathFactory, name: str, make: Callable[[Path], Project]) -> Project:
    """Build a project with ``make`` once, and share it among all pytest-xdist workers."""
    base = factory.getbasetemp()
    shared = base.parent if "PYTEST_XDIST_WORKER" in os.environ else base
    with FileLock(shared / f"{name}.lock"):
        folder = shared / name / "project"
        done = shared / f"{name}.done"
        if not done.exists():
            make(folder)
            done.touch()
    return Project(folder)


def with_small_overlay(folder: Path, repository: Path) -> Project:
    project = copy_sources(repository, folder)
    (project.folder / "small.yaml").write_text(SMALL)
    spec = (
        '{"name": "synthetic", "dataset": {"format": "synthetic", "synthetic": {"family": "motions", "num_train": 17, '
        '"num_validation": 8, "num_frames": 10, "short_side": 48, "seed": 1}}}'
    )
    subprocess.run(
        [sys.executable, "-m", "pipeline_lib", "job", "generate", "--spec", spec, "--output", "data"],
        cwd=project.folder,
        check=True,
        capture_output=True,
    )
    # Leave one video out of the list, so that a test can add it later.
    train = project.folder / "data" / "train.csv"
    lines = train.read_text().splitlines(keepends=True)
    (project.folder / "data" / "left_out.csv").write_text(lines[-1])
    train.write_text("".join(lines[:-1]))
    return project


@pytest.fixture(scope="session")
def sources(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Project:
    """Return a copy of the sources with the small overlay and its videos, before any job has run."""
    return made_once(tmp_path_factory, "sources", lambda folder: with_small_overlay(folder, repository))


@pytest.fixture(scope="session")
def finished(sources: Project, tmp_path_factory: pytest.TempPathFactory) -> Project:
    """Return the project after the small demo has finished. The demo runs once per session."""

    def run_to_its_end(folder: Path) -> Project:
        project = sources.copy(folder)
        project.succeed("demo")
        return project

    return made_once(tmp_path_factory, "finished", run_to_its_end)


@pytest.fixture
def project(finished: Project, tmp_path: Path) -> Project:
    """Return a copy of the finished project that a test may modify."""
    return finished.copy(tmp_path / "project")

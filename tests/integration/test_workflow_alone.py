"""Check that the workflow runs without the application."""

import shutil
from pathlib import Path

import pytest
from small_project import Project


@pytest.mark.slow
def test_the_demo_finishes_in_a_clone_without_the_application(sources: Project, tmp_path: Path) -> None:
    project = sources.copy(tmp_path / "project")
    # The environment has the application installed, so deleting the folder would not hide it from Python.
    application = project.folder / "flowdistill"
    shutil.rmtree(application)
    application.with_suffix(".py").write_text("raise ImportError('The workflow imported the application.')")

    project.succeed("demo")

    assert (project.output / "report/demo.html").is_file()

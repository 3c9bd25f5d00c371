"""Run the README's commands with the oldest version of every dependency that pyproject.toml accepts.

The installation takes 7 GB. ``PIPELINE_TEST_CACHE`` names a folder in which it is kept between runs.
"""

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path

import pandas as pd
import pytest
from model_card import run_script
from packaging.requirements import Requirement
from small_fit import CLASSES, write_clips
from surroundings import require

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2400)]

EXTRAS = ("download", "mlflow", "wandb")
Run = Callable[..., None]


@pytest.fixture(scope="module")
def programs(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Install the package with its oldest dependencies, and yield the folder of its programs."""
    cache = os.environ.get("PIPELINE_TEST_CACHE")
    folder = Path(cache or tmp_path_factory.mktemp("installation")) / "oldest"
    # The oldest versions have no wheels for newer versions of Python.
    python = sys.executable
    if sys.version_info[:2] != (3, 11):
        require("micromamba")
        prefix = folder.with_name("oldest-python")
        subprocess.run(["micromamba", "create", "-qy", "-p", prefix, "-c", "conda-forge", "python=3.11"], check=True)
        python = prefix / "bin/python"

    # Naming the versions makes the installation fail if a bound is in conflict with another, or has no wheel.
    project = tomllib.loads((repository / "pyproject.toml").read_text("utf-8"))["project"]
    declared = [*project["dependencies"], *(text for name in EXTRAS for text in project["optional-dependencies"][name])]
    oldest = []
    for requirement in map(Requirement, declared):
        (bound,) = [bound.version for bound in requirement.specifier if bound.operator == ">="]
        oldest.append(f"{requirement.name}=={bound}")

    uv = [sys.executable, "-m", "uv", "--quiet"]
    subprocess.run([*uv, "venv", "--allow-existing", "--python", python, folder], check=True)
    options = ["--python", folder / "bin/python", "--compile-bytecode", "--reinstall-package=flowdistill"]
    options += ["--only-binary=:all:", "--no-binary=flowdistill", "--no-binary=connection-pool"]
    package = f"{repository}[{','.join(EXTRAS)}]"
    test_tools = ["pytest", "pytest-timeout", "hypothesis", "filelock"]
    subprocess.run([*uv, "pip", "install", *options, package, *oldest, *test_tools], check=True)
    yield folder / "bin"
    if not cache:
        shutil.rmtree(folder)


@pytest.fixture
def run(programs: Path, tmp_path: Path) -> Run:
    def run_program(name: str, *arguments: object, folder: Path = tmp_path) -> None:
        command = [programs / name, *map(str, arguments)]
        environment = os.environ | {"PATH": f"{programs}:{os.environ['PATH']}"}
        done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout[-5000:] + done.stderr[-5000:]

    return run_program


def test_the_demo(run: Run, tmp_path: Path) -> None:
    run("flowdistill", "run", "demo", "--cores", "all")
    assert (tmp_path / "output/report/demo.html").is_file()


@pytest.mark.media
def test_predicting_with_released_weights(run: Run, media: Path, weights: Path, tmp_path: Path) -> None:
    if not (weights / "i3d_rgb_scratch").is_dir():
        pytest.skip(f"no checkpoint in {weights}; set PIPELINE_WEIGHTS")
    run("flowdistill", "weights", "import", "deepmind/i3d_rgb_scratch", weights / "i3d_rgb_scratch")
    run("flowdistill", "predict", "deepmind/i3d_rgb_scratch", media / "clips/abseiling.mp4", "--top=1", "-o", "top.csv")
    assert list(pd.read_csv(tmp_path / "top.csv")["label"]) == ["abseiling"]


@pytest.mark.parametrize("training", [["distill", "--epochs=2"], ["fit"]], ids=lambda words: words[0])
def test_training_evaluating_and_exporting(run: Run, programs: Path, tmp_path: Path, training: list[str]) -> None:
    write_clips(tmp_path / "clips", range(10))
    write_clips(tmp_path / "new", range(10, 13))
    run("flowdistill", *training, "clips", "-o", "model")
    run("flowdistill", "evaluate", "model", "new", "-o", "scores")
    assert len(pd.read_csv(tmp_path / "scores/evaluation.csv")) == 3 * len(CLASSES)

    run("flowdistill", "export", "model")
    video = min((tmp_path / "new").rglob("*.mp4"))
    run("flowdistill", "predict", "model", video, "-o", "expected.csv")
    expected = pd.read_csv(tmp_path / "expected.csv").set_index("label")["probability"].to_dict()
    rows = run_script(tmp_path / "model/export", video, python=programs / "python")
    assert {row["label"]: float(row["probability"]) for row in rows} == pytest.approx(expected, abs=0.02)


def test_snakemake_on_kinetics_and_the_extras(run: Run, repository: Path) -> None:
    """The README's remaining commands need Kinetics, so the tests that stand in for them run in this installation."""
    tests = ["tests/integration/test_kinetics_sample.py", "tests/unit/pipeline_lib/download/test_youtube.py"]
    tests += ["tests/unit/pipeline_lib/tracking/test_trackers.py"]
    tests += ["tests/integration/test_cluster_requests.py"]
    tests += ["tests/integration/test_slurm.py::test_stages_and_two_task_training_run_through_slurm"]
    run("pytest", "-p", "no:cacheprovider", "-m", "not soak", *tests, folder=repository)

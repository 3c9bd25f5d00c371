"""Run ``flowdistill distill`` where most people would: in a notebook, and on a small GPU."""

import os
import shutil
import subprocess
from pathlib import Path

import forkserver
import nbformat
import pytest
from released_checkpoints import save_tensorflow, tensorflow_variables
from simulated_gpu import environment
from small_networks import weights_of

from flowdistill import create_model

pytestmark = pytest.mark.slow


@pytest.fixture
def folder(media: Path, tmp_path: Path) -> Path:
    """Return a folder with 20 clips in ``clips/CLASS``."""
    for label in ("one", "two"):
        (tmp_path / "clips" / label).mkdir(parents=True)
        for path in sorted((media / "grid_lips/videos" / label).iterdir())[:10]:
            shutil.copy(path, tmp_path / "clips" / label)
    return tmp_path


def test_the_notebook_installs_trains_reports_and_predicts(folder: Path, repository: Path, monkeypatch) -> None:
    import nbclient

    notebook = nbformat.read(repository / "docs/notebooks/distill.ipynb", as_version=4)
    parameters, *cells = (cell for cell in notebook.cells if cell.cell_type == "code")
    assert not any(cell.outputs for cell in cells)
    options = "--preset small --set distillations.mine.overrides.steps=10 --set datasets.mine.num_shards=1"
    parameters.source += f"\nREPOSITORY = {str(repository)!r}\nOPTIONS = {options!r}"
    shutil.copy(next(folder.glob("clips/one/*")), folder / "new.mp4")
    # A failed shell command does not fail its cell.
    for cell in cells:
        cell.source += "\nassert _exit_code == 0"
    # The kernel then sets its own backend, which the new environment does not have.
    monkeypatch.delenv("MPLBACKEND", raising=False)
    monkeypatch.delenv("PYTHONPATH", raising=False)

    nbclient.execute(notebook, cwd=str(folder))

    report, prediction = cells[-2:]
    assert "two_phase" in report.outputs[0].data["text/html"]
    assert {"one", "two"} <= set("".join(output.text for output in prediction.outputs).split())
    shutil.rmtree(folder / ".venv")


# Without values, the simulated GPU allocates real sizes in no time, but all its results are zero. The flow stage would
# rightly refuse that, so this turns off its comparison with the CPU in the server from which all jobs are forked.
WITHOUT_SELF_TEST = """
from pipeline_lib.motion.base import MotionMethod
MotionMethod.gpu_tolerance = 1000
"""


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory):
    """Yield a Python with preloaded imports and a simulated GPU without values."""
    folder = tmp_path_factory.mktemp("warm")
    (folder / "sitecustomize.py").write_text(WITHOUT_SELF_TEST)
    variables = os.environ | environment(values=False)
    variables["PYTHONPATH"] += f":{folder}"
    with forkserver.separate_python(folder, variables) as program:
        yield program


@pytest.mark.parametrize(
    ("major", "gib", "precision"),
    [
        pytest.param(7, 15, "float16", id="T4"),
        pytest.param(7, 8, "float16", id="RTX2070"),
        pytest.param(8, 12, "bfloat16", id="RTX3060"),
    ],
)
def test_the_preset_gpu_fits_on_a_small_gpu(major: int, gib: int, precision: str, folder: Path, python: Path) -> None:
    # These stand-ins have the names and shapes of DeepMind's checkpoints, and lie where they would be downloaded to.
    for name, scope, in_channels in (("rgb_imagenet", "RGB", 3), ("flow_imagenet", "Flow", 2)):
        tensors = weights_of(create_model("i3d", in_channels=in_channels))
        download = folder / "run/output/imported/downloads" / name
        save_tensorflow(download, tensorflow_variables(tensors, f"{scope}/inception_i3d/"))

    variables = os.environ | environment(values=False)
    # Leave 1 GiB for the CUDA context and the desktop.
    variables |= {"SIMULATED_GPU_MAJOR": str(major), "SIMULATED_GPU_MIB": str(1024 * (gib - 1))}

    # `trial=true` would also shrink the batches.
    settings = ["--set", "distillations.mine.overrides.steps=2", "--set", "datasets.mine.num_shards=1"]
    settings += ["--set", "distillations.mine.motion_overrides.steps=3", "--set", "recipes.motion_fisher.min_steps=0"]
    command = [python, "-m", "flowdistill", "distill", "clips", "-o", "run", *settings]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    text = done.stdout + done.stderr
    assert done.returncode == 0 and "Simulated GPU" in text and "UserWarning" not in text, text
    assert "Preset: gpu" in text and "64 frames of 224 × 224" in text and "deepmind/i3d_flow_imagenet" in text
    assert "`flowdistill fit`" in done.stdout.rpartition("Report:")[2]

    output = folder / "run/output"
    assert (output / "report/distill_mine.html").is_file()
    (log,) = (path.read_text() for path in output.glob("logs/train/distill_mine_d3d*/*/*.log"))
    assert f"training in {precision}" in log and "global batch 16 = 8 clips" in log

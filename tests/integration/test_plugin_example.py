"""Run examples/plugin through Snakemake."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from small_project import copy_sources

from pipeline_lib.artifacts.provenance import artifact_digest, read_metadata

pytestmark = pytest.mark.slow


def test_the_example_trains_predicts_and_reruns_after_an_edit(repository: Path, tmp_path: Path) -> None:
    project = copy_sources(repository, tmp_path / "project")
    example = repository / "examples" / "plugin"
    # Use a separate folder, so that jobs cannot import the plug-in from their working directory.
    (project.folder / "lab").mkdir()
    shutil.copy(example / "my_lab.py", project.folder / "lab")
    shutil.copy(example / "my_lab.yaml", project.folder / "small.yaml")
    project.edit("small.yaml", "plugins: [my_lab.py]", "plugins: [lab/my_lab.py]\ndebug_scale: 0.2")
    subprocess.run([sys.executable, example / "make_videos.py"], cwd=project.folder, check=True)

    project.succeed("tiny_attention")
    assert (project.output / "report" / "tiny_attention.html").is_file()
    run = project.output / "experiments" / "tiny_attention" / "1-0"
    # The recipe has 30 epochs of 36 videos in batches of 12, scaled to a fifth of its length.
    assert json.loads((run / "specification.json").read_text())["recipe"]["steps"] == 18
    assert '"attention"' in (run / "metrics.jsonl").read_text()

    def predict(*options: str) -> subprocess.CompletedProcess[str]:
        command = project.cli("predict", "tiny_attention", "data/left_11.mp4", "--json", *options)
        return subprocess.run(command, cwd=project.folder, capture_output=True, text=True)

    assert len(json.loads(predict("--plugin", "lab/my_lab.py").stdout)["classes"]) == 4
    refused = predict()
    assert refused.returncode == 2 and "--plugin" in refused.stderr

    project.edit("lab/my_lab.py", "Two 3D convolutions", "A pair of convolutions")
    assert not project.plan("tiny_attention").jobs

    weights = project.output / "experiments" / "tiny_teacher" / "1-0" / "weights.safetensors"
    content, digest = artifact_digest(weights), read_metadata(weights)["provenance"]["digest"]
    project.edit("lab/my_lab.py", "nn.ReLU()", "nn.GELU()")
    outcome = project.succeed(str(weights.relative_to(project.folder)))
    assert "my_lab.py" in outcome.text
    assert outcome.jobs["train_teacher"] == 1
    assert not [rule for rule in outcome.jobs if rule.startswith("extract")]
    assert artifact_digest(weights) != content and read_metadata(weights)["provenance"]["digest"] != digest

"""Test the commands ``results``, ``evaluate``, ``ensemble`` and ``report``."""

import re
from pathlib import Path

import pytest
from small_tree import make_run, make_tree, training_spec

from flowdistill.__main__ import main
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import (
    EnsembleSpec,
    EvaluationSpec,
    ReportedExperiment,
    ReportSpec,
)
from pipeline_lib.tasks.classification.metrics import ClassificationMetrics
from pipeline_lib.tasks.classification.scores import ScoreFile


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    """Evaluate two runs and their ensemble through the command line."""
    layout = make_tree(tmp_path_factory.mktemp("commands") / "output", num_videos=12)
    protocol = EvalConfig(num_clips=2)
    for name in ("baseline", "d3d"):
        training = training_spec(name)
        make_run(layout, training)
        spec = EvaluationSpec(training=training, protocol_name="p", protocol=protocol)
        text = spec.model_dump_json()
        assert main(["job", "evaluate", "--spec", text, "--root", str(layout.root), "--num-workers", "0"]) == 0
    ensemble = EnsembleSpec(
        experiment="both", split=1, seed=0, members=["d3d/1-0", "baseline/1-0"], protocol_name="p", protocol=protocol
    )
    assert main(["job", "ensemble", "--spec", ensemble.model_dump_json(), "--root", str(layout.root)]) == 0
    return layout


@pytest.mark.slow
def test_report_writes_its_file_and_prints_the_table(tree: Layout, capsys: pytest.CaptureFixture[str]) -> None:
    experiments = [
        ReportedExperiment(
            name=name,
            description=name,
            stage=stage,
            dataset="tiny",
            modality="rgb",
            splits=[1],
            seeds=[0],
            protocols=["p"],
        )
        for name, stage in (("baseline", "train_baseline"), ("d3d", "distill"), ("both", "ensemble"))
    ]
    spec = ReportSpec(name="small", title="Small", experiments=experiments)
    assert main(["job", "report", "--spec", spec.model_dump_json(), "--root", str(tree.root)]) == 0
    shown = capsys.readouterr().out
    assert str(tree.report("small")) in shown
    assert tree.report("small").is_file()
    value = 100 * ClassificationMetrics(ScoreFile(tree.scores("both", "1", "0", "p"))).summary()["video_top1"]
    # The footnote says that these untrained models are at chance.
    assert re.search(rf"both \[1\] +RGB +{value:.1f}", shown)


@pytest.mark.slow
def test_results_resolves_the_targets_of_the_project(
    tree: Layout, repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    project = ["--project", str(repository)]
    assert main(["results", "dmeo", *project]) == 2
    assert "demo" in capsys.readouterr().err
    # Nothing has been evaluated in this root, so the message names the first missing file.
    assert main(["results", "demo", *project, "--root", str(tmp_path)]) == 2
    message = capsys.readouterr().err
    assert "metrics.json" in message
    assert "Traceback" not in message


@pytest.mark.slow
def test_results_are_read_from_the_snakemake_working_directory(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    command = ["results", "demo", "--project", str(repository), "--set", "output=somewhere"]
    monkeypatch.chdir(tmp_path)
    assert main(command) == 2 and f"{repository}/somewhere/evaluations" in capsys.readouterr().err
    # `snakemake --directory` leaves the output root in the working directory.
    (tmp_path / "somewhere").mkdir()
    assert main(command) == 2 and "error: somewhere/evaluations" in capsys.readouterr().err
    # The results of a different clone are ignored.
    (tmp_path / "config.yaml").touch()
    assert main(command) == 2 and str(repository) in capsys.readouterr().err

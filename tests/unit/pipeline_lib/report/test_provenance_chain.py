"""Test the provenance chain from a metric back to the annotations, and how it reports changed inputs."""

import json
import shutil
from pathlib import Path

import h5py
import pytest
import torch
from small_tree import make_run, make_tree, training_spec

from flowdistill.__main__ import main
from flowdistill.workflow.verify import chain_of
from pipeline_lib.artifacts.checksums import file_digest, with_checksum, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.stage import sidecar_path
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EnsembleSpec, EvaluationSpec
from pipeline_lib.evaluation.ensemble import evaluate_ensemble
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.evaluation.features import retrieve
from pipeline_lib.models.io import save_weights
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list, write_shard_list

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> Layout:
    layout = make_tree(tmp_path_factory.mktemp("chain") / "output", motion=True)
    for name, modality in (("baseline", "rgb"), ("teacher", "flow")):
        training = training_spec(name, modality)
        make_run(layout, training)
        spec = EvaluationSpec(training=training, protocol_name="p", protocol=EvalConfig(num_clips=1))
        evaluate(spec, layout.root, layout.evaluation(name, "1", "0", "p"), 1)
    members = ["baseline/1-0", "teacher/1-0"]
    ensemble = EnsembleSpec(
        experiment="both", split=1, seed=0, members=members, protocol_name="p", protocol=EvalConfig(num_clips=1)
    )
    evaluate_ensemble(ensemble, layout.root, layout.evaluation("both", "1", "0", "p"))
    return layout


@pytest.fixture
def tree(whole: Layout, tmp_path: Path) -> Layout:
    """Return a copy of the output folder that a test may modify."""
    return Layout(Path(shutil.copytree(whole.root, tmp_path / "output")))


def test_a_metric_traces_back_to_the_annotations(tree: Layout) -> None:
    link = chain_of(tree.metrics("both", "1", "0", "p"))
    text = "\n".join(link.lines())
    order = [
        "evaluations/both/1-0/p/metrics.json", "evaluations/both/1-0/p/scores.h5",
        "evaluations/baseline/1-0/p/scores.h5", "experiments/baseline/1-0/weights.safetensors",
        "frames/tiny/small/*.h5 (2 files)", "manifests/tiny/shards/*.json (2 files)", "manifests/tiny/summary.json",
        "train.csv", "evaluations/teacher/1-0/p/scores.h5", "motion/tiny/small/tvl1/*.h5 (2 files)",
    ]  # fmt: skip
    positions = [text.index(part) for part in order]
    assert positions == sorted(positions)
    assert "a" * 64 in text
    assert "ffmpeg 7.0" in text and "0 rejected, 8 videos" in text
    assert "3 classes, 4 clips, 4 videos" in text
    assert link.problems() == []


def test_changed_and_missing_inputs_are_reported(tree: Layout, capsys: pytest.CaptureFixture[str]) -> None:
    path = tree.metrics("baseline", "1", "0", "p")
    assert main(["provenance", str(path)]) == 0
    # Replace the evaluated weights with those of another seed.
    make_run(tree, training_spec("baseline", seed=3))
    shutil.copy(tree.weights("baseline", "1", "3"), tree.weights("baseline", "1", "0"))
    assert main(["provenance", str(path)]) == 1
    assert "weights.safetensors   !! changed since" in capsys.readouterr().out
    # Rebuild only the manifest, so that the frames and everything downstream come from the old one.
    videos = read_shard_list(tree.shard_list("tiny", "001"))
    write_shard_list(tree.shard_list("tiny", "001"), "tiny", "001", videos[1:])
    problems = chain_of(path).problems()
    assert "manifests/tiny/shards/*.json (2 files): changed since: 001.json" in problems
    summary = json.loads(tree.summary("tiny").read_text())
    summary["provenance"]["content"] = "b" * 64
    write_checked_json(tree.summary("tiny"), summary)
    assert any(problem.startswith("manifests/tiny/summary.json: changed") for problem in chain_of(path).problems())
    tree.frames("tiny", "small", "001").unlink()
    assert any(problem.startswith("frames/tiny/small/*.h5 (1 files): changed") for problem in chain_of(path).problems())
    shutil.rmtree(tree.root / "frames")
    assert any(problem.endswith("missing") for problem in chain_of(path).problems())


def test_every_artifact_has_a_chain(tree: Layout, capsys: pytest.CaptureFixture[str]) -> None:
    training = training_spec("baseline")
    spec = EvaluationSpec(training=training, protocol_name="near", protocol=EvalConfig(num_clips=1))
    retrieve(spec, tree.root, tree.retrieval("baseline", "1", "0", "near"), 1)
    for path in (
        tree.retrieval("baseline", "1", "0", "near"),
        tree.scores("teacher", "1", "0", "p"),
        tree.evaluation("teacher", "1", "0", "p"),
        tree.weights("teacher", "1", "0"),
        tree.experiment("teacher", "1", "0") / "metrics.jsonl",
        tree.motion("tiny", "small", "tvl1", "000"),
        tree.frames("tiny", "small", "001"),
        tree.frames("tiny", "small", "001").parent,
        tree.manifest("tiny"),
        tree.manifest_folder("tiny"),
        tree.shard_list("tiny", "000"),
    ):
        assert main(["provenance", str(path), "--json"]) == 0, path
        record = json.loads(capsys.readouterr().out)
        assert record["name"].startswith(path.relative_to(tree.root).parts[0])
        assert '"name": "train.csv"' in json.dumps(record), path


def test_metrics_from_different_scores_are_reported(tree: Layout) -> None:
    path = tree.metrics("baseline", "1", "0", "p")
    content = json.loads(path.read_text())
    content["provenance"]["digest"] = "0" * 64
    write_checked_json(path, content)
    assert "scores.h5" in chain_of(path).state


def test_shards_of_mixed_versions_are_reported(tree: Layout) -> None:
    path = tree.frames("tiny", "small", "001")
    with h5py.File(path, "r+") as file:
        record = json.loads(file.attrs["provenance"])
        newer = {"versions": {"ffmpeg": "8.0"}, "version": "9.9", "code": {"version": 7, "edits": {}}}
        file.attrs["provenance"] = json.dumps(with_checksum(record | newer))
    (told,) = [fact for fact in chain_of(path.parent).facts if fact.startswith("but ")]
    assert all(part in told for part in ("1 of", "9.9", "version 7", "ffmpeg 8.0"))


def test_an_external_file_is_found_through_the_sidecar(tree: Layout, tmp_path: Path) -> None:
    listing = tmp_path / "elsewhere/train.csv"
    listing.parent.mkdir()
    listing.write_text("id,label\n")
    summary = json.loads(tree.summary("tiny").read_text())
    summary["provenance"]["inputs"] = {"train.csv": file_digest(listing)}
    write_checked_json(tree.summary("tiny"), summary)
    write_checked_json(sidecar_path(tree.summary("tiny")), {"outside": {"train.csv": str(listing)}, "seconds": 1})
    link = chain_of(tree.summary("tiny"))
    assert [(one.name, one.facts, one.state) for one in link.inputs] == [
        (str(listing), [f"sha256 {file_digest(listing)}"], "")
    ]
    listing.write_text("id,label\nmore,1\n")
    assert chain_of(tree.summary("tiny")).inputs[0].state.startswith("changed since")
    # On another machine the file is absent, which is not an error.
    listing.unlink()
    (actual,) = chain_of(tree.summary("tiny")).inputs
    assert actual.facts[-1] == "not on this machine" and actual.state == ""


def test_imported_weights_end_a_chain_with_their_source(tree: Layout) -> None:
    imported = tree.imported("i3d")
    tensors = {"weight": torch.zeros(2)}
    save_weights(imported, tensors, {"source": "a public checkpoint"})
    training = training_spec("tuned").model_copy(update={"init_from": "imported/i3d"})
    make_run(tree, training)
    link = chain_of(tree.weights("tuned", "1", "0"))
    (actual,) = [source for source in link.inputs if source.name == "imported/i3d.safetensors"]
    assert actual.facts == [f"sha256 {file_digest(imported)}", "source a public checkpoint"]
    imported.unlink()
    assert any(
        "i3d.safetensors: missing" in problem for problem in chain_of(tree.weights("tuned", "1", "0")).problems()
    )


def test_paths_that_are_not_artifacts_are_refused(tree: Layout, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="no such file"):
        chain_of(tree.root / "evaluations" / "absent")
    with pytest.raises(UserError, match="not an artifact"):
        chain_of(tmp_path)
    with pytest.raises(UserError, match="not an artifact"):
        chain_of(tree.root / "evaluations" / "both")

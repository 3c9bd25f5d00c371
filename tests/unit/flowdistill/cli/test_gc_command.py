"""Check that ``flowdistill gc`` deletes only the workflow's own bulk data, and lists the other unused results."""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from ledger_entries import decide, update
from tiny_lab import Lab

from flowdistill.__main__ import main
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.runtime.invocations import registered_command

OTHER_QUALITY = {"frame_formats": {"short64_native": {"jpeg_quality": 50}}}
OTHER_SEED = {"experiments": {"teacher_demo": {"seeds": [1]}}}
HOLD_LOCK = """
import pathlib, sys
from pipeline_lib.artifacts.locks import artifact_lock
with artifact_lock(pathlib.Path(sys.argv[1])):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture
def lab(repository: Path, tmp_path: Path) -> Lab:
    lab = Lab(repository, tmp_path)
    update(lab.plan(), *lab.plan().replicate("teacher_demo").training_shards)
    return lab


def gc(lab: Lab, *options: str, edit: dict[str, Any] | None = None) -> None:
    configfile = lab.folder / "lab.yaml"
    configfile.write_text(json.dumps(lab.changes(edit or {})))
    assert main(["gc", "--project", str(lab.repository), "--configfile", str(configfile), *options]) == 0


def files(lab: Lab, *folders: str) -> dict[Path, bytes]:
    paths = [path for folder in folders for path in (lab.folder / "output" / folder).rglob("*")]
    return {path: path.read_bytes() for path in paths if path.is_file()}


def test_models_and_predictions_are_listed_but_never_deleted(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    for plan in (lab.plan(), lab.plan({"recipes": {"mine": {"steps": 3}}})):
        update(plan, *plan.replicate("teacher_demo").metrics)
    results = files(lab, "experiments", "evaluations")
    replicate = lab.plan().replicate("teacher_demo")
    (stored,) = replicate.weights.parent.glob(".versions/*/*")

    def row_of(path: Path, edit: dict[str, Any]) -> str:
        capsys.readouterr()
        gc(lab, "--yes", "--set", "allow_data_loss=true", edit=edit)
        assert files(lab, "experiments", "evaluations") == results
        return next((line for line in capsys.readouterr().out.splitlines() if line.startswith(f"{path} ")), "")

    row = row_of(stored, {"recipes": {"mine": {"steps": 3}}})
    assert " MB " in row and " 0:00:" in row and "steps: 2 → 3" in row
    assert row_of(replicate.weights.parent, OTHER_SEED)
    assert not row_of(stored, {}), "the configuration needs this model"

    # Removing only the weights leaves nothing that could be taken for them.
    (stored / replicate.weights.name).unlink()
    assert decide(lab.plan(), replicate.weights).action == "run"


def test_removing_a_model_is_not_suggested_while_it_is_named_or_in_use(lab: Lab, capsys) -> None:
    weights = lab.plan().replicate("teacher_demo").weights
    update(lab.plan(), weights)

    def row(edit: dict[str, Any]) -> str:
        capsys.readouterr()
        gc(lab, edit=edit)
        lines = capsys.readouterr().out.splitlines()
        return next((line for line in lines if line.startswith(f"{weights.parent} ")), "")

    assert row(OTHER_SEED) and "1 file" not in row(OTHER_SEED)
    assert not row({"experiments": {"teacher_demo": {"seeds": [1], "init_from": str(weights)}}})
    with registered_command(lab.plan().layout, [], weights):
        assert not row(OTHER_SEED)
    weights.with_name("NOTES.md").touch()
    assert "1 file" in row(OTHER_SEED)


def test_files_that_the_workflow_has_not_written_are_kept_and_named(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    root = lab.folder / "output"
    update(lab.plan(OTHER_QUALITY), *lab.plan(OTHER_QUALITY).replicate("teacher_demo").training_shards)
    flow = root / "motion/mine/short64_native/mine"
    (stored,) = flow.glob(".versions/000.h5/*")
    backup = shutil.copytree(flow, flow.with_name("backup"))
    foreign = [stored / "notes.txt", flow / "002.h5", flow / "001.h5", root / "experiments/other/run/best.pth"]
    for path in foreign:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("Somebody's work")
    kept = files(lab, str(backup.relative_to(root))) | {path: path.read_bytes() for path in foreign}

    capsys.readouterr()
    gc(lab, "--yes", edit=OTHER_QUALITY)
    assert not (stored / "000.h5").exists() and (flow / "000.h5").exists()
    assert str(backup) in capsys.readouterr().out
    gc(lab, "--yes", "--intermediates", "--set", "allow_data_loss=true", edit=OTHER_QUALITY)
    remaining = files(lab, "frames", "motion", "experiments")
    assert kept.items() <= remaining.items()
    assert {path for path in remaining if path.suffix == ".h5"} <= kept.keys()
    assert not files(lab, "frames")


def test_unused_flow_is_deleted_as_long_as_its_frames_stay(lab: Lab) -> None:
    shutil.rmtree(lab.folder / "videos")
    shards = files(lab, "frames", "motion")
    gc(lab, "--yes", "--intermediates")
    assert files(lab, "frames", "motion").keys() == shards.keys()

    renamed = {"motions": {"other": {"method": "farneback"}}, "experiments": {"teacher_demo": {"motion": "other"}}}
    changes = lab.changes(renamed, {"datasets": {"mine": {"keep_manifest": True}}})
    del changes["motions"]["mine"]
    (lab.folder / "lab.yaml").write_text(json.dumps(changes))
    assert main(["gc", "--yes", "--configfile", str(lab.folder / "lab.yaml")]) == 0
    assert files(lab, "frames") and not files(lab, "motion")


def test_the_leftovers_of_killed_jobs_are_deleted_unless_they_can_be_resumed(lab: Lab) -> None:
    shard = lab.plan().layout.frames("mine", "short64_native", "000")
    origin = read_record(shard)["digest"]
    shard.unlink()
    # The second journal sets the first one aside.
    for digest in ("0" * 64, origin):
        with Journal(shard, digest) as journal:
            journal.store({"id": "train0"}, [b"frames"])
    temporary = shard.with_name(".000.h5.run.json.0123abcd.partial")
    foreign = shard.with_name(".notes.txt.0123abcd.partial")
    temporary.touch()
    foreign.touch()

    # A lock excludes only other processes.
    command = [sys.executable, "-c", HOLD_LOCK, shard]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as job:
        job.stdout.readline()
        gc(lab, "--yes")
    assert temporary.exists() and len(list(shard.parent.rglob("blob"))) == 2
    gc(lab, "--yes")
    assert not temporary.exists() and list(shard.parent.rglob("blob")) == [journal.blob]
    gc(lab, "--yes", "--intermediates")
    assert foreign.exists() and not journal.folder.exists()


def test_the_results_of_built_in_experiments_are_not_called_unused(
    repository: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A run loads only the built-in experiments that it needs, but ``gc`` has to know all of them."""
    layout = Layout(tmp_path)
    built_in, unknown = (layout.weights(name, 1, 0) for name in ("d3d_k400", "renamed"))
    for weights in (built_in, unknown):
        write_bytes(weights, b"")
        write_bytes(layout.job_status(layout.key(weights)), b"")
    (tmp_path / "my.yaml").write_text(f"output: {tmp_path}")
    assert main(["gc", "--project", str(repository), "--configfile", str(tmp_path / "my.yaml"), "--yes"]) == 0
    output = capsys.readouterr().out
    assert str(unknown.parent) in output and str(built_in.parent) not in output
    assert built_in.exists() and unknown.exists()


@pytest.mark.slow
def test_unused_proposals_are_deleted_and_not_computed_again_until_a_job_reads_them(
    repository: Path, tmp_path: Path
) -> None:
    values = {
        "output": str(tmp_path / "output"),
        "datasets": {"synthetic_boxes": {"synthetic": {"num_train": 4, "num_validation": 2}}},
    }
    configfile = tmp_path / "my.yaml"
    for shift in (0.2, 0.1):
        configfile.write_text(json.dumps(values | {"proposals": {"jittered": {"shift": shift}}}))
        plan = load_plan(repository, [configfile])
        shard = plan.layout.proposals("synthetic_boxes", "short64_native", "jittered", "000")
        update(plan, shard)
    (superseded,) = shard.parent.glob(".versions/*/*/*.parquet")

    assert main(["gc", "--project", str(repository), "--configfile", str(configfile), "--yes"]) == 0
    assert shard.exists() and not superseded.exists()
    shard.unlink()
    # The content is still known, so the evaluations that have read the shard stay finished.
    decision = decide(plan, shard)
    assert decision.action == "lazy" and decision.result is not None

"""Errors that can be known in advance stop a run before its jobs start, and their remedies work."""

import json
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import timm
import yaml
from safetensors.torch import save_file

from pipeline_lib.__main__ import main
from pipeline_lib.orchestration import preflight
from pipeline_lib.orchestration.flags import Flags, read_flags
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError

LOCAL = Flags(is_local=True)


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def check(target: str, flags: Flags = LOCAL, **changes: Any) -> None:
    """Check a target as the workflow does: at its start, and after the manifests of the listed datasets are built."""
    plan = load_plan(None, changes=changes, requested=[target])
    reruns = Reruns(plan, flags)
    reruns.request([plan.layout.report(target)])
    checks = preflight.Preflight(reruns, print)
    checks.check()
    for dataset in changes.get("datasets", ()):
        name = f"manifests/{dataset}/summary.json"
        assert main(reruns.arguments(name, "run-test", 1)) == 0
        reruns.manifest_built(name)
    checks.check()


def listed(name: str, **labels: str) -> dict[str, Any]:
    """Configure a dataset without files, which has one video for each letter of each subset's ``labels``."""
    rows = [f"{subset}_{label}.mp4,{label},{subset}" for subset in labels for label in labels[subset]]
    Path(f"{name}.csv").write_text("\n".join(["path,label,subset", *rows]))
    return {name: {"format": "table", "annotations": {"train": f"{name}.csv"}, "probe": "none"}}


@pytest.mark.parametrize("gpus", [{}, {"0": "GPU-with-an-old-driver"}])
def test_a_paper_size_target_does_not_fall_back_to_the_cpu(
    gpus: dict[str, str], repository: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preflight, "visible_gpus", lambda: gpus)
    monkeypatch.setattr(preflight, "outdated_driver", lambda: "The driver is too old")
    datasets = listed("kinetics400", train="ab", validation="ab")
    with pytest.raises(UserError, match="device: cpu"):
        check("distill_k400", read_flags(["snakemake", "--cores", "all"]), datasets=datasets)
    check("distill_k400", datasets=datasets, hardware={"device": "cpu"})
    check("distill_k400", read_flags(["snakemake", "--profile", f"{repository}/profiles/slurm"]), datasets=datasets)
    check("demo")


def test_missing_subsets_and_classes_are_found_after_the_manifest() -> None:
    experiments = {"teacher_demo": {"dataset": "whole"}, "d3d_demo": {"dataset": "part"}}
    experiments["d3d_demo"] |= {"objective": {"endpoint": "logits"}}
    whole = listed("whole", train="abc")
    check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="ac", validation="a"))
    with pytest.raises(UserError, match="validation"):
        check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="ac"))
    with pytest.raises(UserError, match=r"teacher.*\bz\b"):
        check("d3d_demo", experiments=experiments, datasets=whole | listed("part", train="az", validation="a"))


def test_seeds_that_share_a_teacher_are_reported() -> None:
    for teacher_seeds, shared in (([0], ["teacher_demo"]), ([0, 1, 2], [])):
        experiments = {"d3d_demo": {"seeds": [0, 1, 2]}, "teacher_demo": {"seeds": teacher_seeds}}
        plan = load_plan(None, changes={"experiments": experiments}, requested=[])
        assert plan.reported("d3d_demo").shared_sources == shared


@pytest.mark.slow
def test_a_hub_student_is_told_which_clips_to_sample(tmp_path: Path) -> None:
    model = timm.create_model("test_resnet")
    config = {"architecture": "test_resnet", "num_classes": 1000, "pretrained_cfg": model.pretrained_cfg}
    (tmp_path / "backbone").mkdir()
    (tmp_path / "backbone/config.json").write_text(json.dumps(config))
    save_file(model.state_dict(), tmp_path / "backbone/model.safetensors")
    student = {
        "extends": "d3d_demo",
        "model": {"name": "hub", "options": {"backbone": str(tmp_path / "backbone")}},
        "objective": {"endpoint": "logits"},
        "features": [],
    }
    with pytest.raises(UserError) as refusal:
        check("student", experiments={"student": student})
    (remedy,) = re.findall("`(overrides: .*?)`", str(refusal.value))
    check("student", experiments={"student": student | yaml.safe_load(remedy)})


@pytest.mark.slow
def test_unusable_raft_weights_are_refused_before_frames_are_extracted() -> None:
    Path("raft.pth").write_text("not a checkpoint")
    motions = {"mine": {"method": "raft", "parameters": {"model": "small", "weights": "raft.pth"}}}
    with pytest.raises(UserError, match=r"motions\.mine: raft\.pth"):
        check("teacher_demo", motions=motions, experiments={"teacher_demo": {"motion": "mine"}})


PLUGIN = """
from pathlib import Path
from flowdistill import register_objective

@register_objective("weighted")
def weighted(batch, student, layer: str, prior: int = 1):
    weight = float(Path(__file__).with_name(f"prior{prior}.txt").read_text())
    return weight * student(batch, layer)[layer].mean()
"""


@pytest.mark.slow
def test_a_plug_in_is_tried_before_any_job_runs() -> None:
    def plan(layer: str) -> subprocess.CompletedProcess[str]:
        experiment = {"extends": "baseline_demo", "objective": {"name": "weighted", "layer": layer}}
        Path("my.yaml").write_text(yaml.safe_dump({"plugins": ["lab.py"], "experiments": {"mine": experiment}}))
        command = [sys.executable, "-m", "flowdistill", "run", "mine", "--dry-run", "--configfile", "my.yaml"]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    Path("lab.py").write_text(PLUGIN)
    Path("prior1.txt").write_text("0.5")
    refused = plan("Mixed_9z")
    assert refused.returncode and "Mixed_9z" in refused.stderr
    (remedy,) = re.findall("`(DATA_FILES = .*?)`", refused.stderr)
    Path("lab.py").write_text(PLUGIN + remedy)
    assert plan("Mixed_3b").returncode == 0

"""Check the resources that Snakemake requests for each training with the shipped SLURM profile."""

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from flowdistill.__main__ import main

pytestmark = pytest.mark.slow


@pytest.fixture
def config(tmp_path: Path) -> Path:
    """Configure Kinetics and a dataset for each preset, with four listed videos each."""
    rows = [f"{subset}_{label}.mp4,{label},{subset}" for subset in ("train", "validation") for label in "ab"]
    table = tmp_path / "videos.csv"
    table.write_text("\n".join(["path,label,subset", *rows]))
    dataset = {"format": "table", "annotations": {"train": str(table)}, "probe": "none", "num_shards": 1}
    values = {
        "output": str(tmp_path / "output"),
        "init_from": "random",
        "datasets": dict.fromkeys(("kinetics400", "gpu", "small"), dataset),
        "distillations": {"gpu": {"preset": "auto", "init_from": "random"}, "small": {"preset": "small"}},
    }
    (tmp_path / "my.yaml").write_text(json.dumps(values))
    return tmp_path / "my.yaml"


def requests(repository: Path, config: Path, profile: Path) -> dict[str, str]:
    """Return the nodes, GPUs, cores and megabytes of each experiment's training in a dry run."""
    command = [sys.executable, "-m", "snakemake", "--profile", profile, "--configfile", config, "--dry-run"]
    # A dry run would otherwise limit every job to one core.
    command += ["--cores", "256"]
    command += ["--omit-from", "evaluate_run"]
    command += ["--", "distill_k400", "modist_k400", "distill_gpu", "distill_small"]
    done = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]

    jobs = {}
    for job in (done.stdout + done.stderr).split("\nrule "):
        values = {"nodes": "1"} | dict(re.findall(r"(\w+)(?:=|: (?=\d))([\w:.]+)", job))
        if values.get("launcher") == "torchrun.sh":
            jobs[values["experiment"]] = "{nodes} × {gres}, {threads} cores, {mem_mb} MB".format(**values)
    return jobs


def test_each_training_requests_what_it_uses_and_what_is_estimated(repository, config, monkeypatch, capsys):
    jobs = requests(repository, config, repository / "profiles/slurm")
    for name in ("teacher_k400", "baseline_k400", "d3d_k400", "modist_k400"):
        assert jobs[name] == "1 × gpu:8, 64 cores, 128000 MB"
    for role in ("teacher", "baseline", "d3d_distill_weight_1"):
        assert jobs[f"distill_gpu_{role}"] == "1 × gpu:2, 16 cores, 32000 MB"
        assert jobs[f"distill_small_{role}"] == "1 × gpu:1, 8 cores, 32000 MB"

    monkeypatch.chdir(repository)
    assert main(["estimate", "distill_gpu", "--configfile", str(config), "--profile", "slurm", "--json"]) == 0
    trainings = [row for row in json.loads(capsys.readouterr().out) if row["stage"] == "training"]
    assert trainings and all(f"gpu:{row['gpus_per_job']}," in jobs[row["what"]] for row in trainings)


def test_a_copy_of_the_profile_can_allow_two_nodes_and_override_a_rule(repository, config, tmp_path):
    text = (repository / "profiles/slurm/config.yaml").read_text(encoding="utf-8")
    profile = yaml.safe_load(text.replace("max_nodes: 1", "max_nodes: 2"))
    resources = profile["set-resources"]
    resources["train_baseline"] = resources["train_baseline"] | {"gres": "gpu:t4:1", "nodes": 1}
    profile["set-threads"]["train_baseline"] = 3
    (tmp_path / "config.yaml").write_text(yaml.safe_dump(profile))

    jobs = requests(repository, config, tmp_path)
    assert jobs["d3d_k400"] == jobs["modist_k400"] == "2 × gpu:8, 64 cores, 128000 MB"
    assert jobs["distill_gpu_teacher"] == "1 × gpu:2, 16 cores, 32000 MB"
    assert jobs["baseline_k400"] == "1 × gpu:t4:1, 3 cores, 32000 MB"

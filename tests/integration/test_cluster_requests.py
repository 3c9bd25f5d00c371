"""Check the resources that Snakemake requests for each job with the shipped SLURM profiles."""

import json
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
import yaml
from small_project import Outcome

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


def snakemake(repository: Path, config: Path, *words: str | Path) -> Outcome:
    """Run Snakemake in the folder of the configuration."""
    command = [sys.executable, "-m", "snakemake", "--snakefile", repository / "Snakefile", "--configfile", config]
    done = subprocess.run([*command, *words], cwd=config.parent, capture_output=True, text=True, check=False)
    return Outcome(done.returncode, done.stdout + done.stderr)


def listed_jobs(outcome: Outcome) -> list[dict[str, str]]:
    """Return the wildcards and resources of each cluster job that Snakemake lists, and compare them with our table."""
    assert outcome.status == 0, outcome.text[-6000:]
    jobs = []
    for rule, text in re.findall(r"^(?:rule|checkpoint) (\w+):\n((?:    .*\n)+)", outcome.text, re.MULTILINE):
        values = {"nodes": "1", "threads": "1"} | dict(re.findall(r"(\w+)(?:=|: (?=\d))([\w:.]+)", text))
        if "token" in values:
            jobs.append(values | {"rule": rule})

    expected: Counter[tuple[str, ...]] = Counter()
    for job in jobs:
        gpus = job.get("gpu") or job.get("gres", "0").rpartition(":")[2]
        expected[job["rule"], job["nodes"], gpus, job["threads"], job["mem_mb"], job["runtime"]] += 1
    rows = map(str.split, re.findall(r"^\w+ +\w+(?: +\d+){6}$", outcome.text, re.MULTILINE))
    assert {(rule, *request): int(num_jobs) for rule, _, num_jobs, *request in rows} == expected
    return jobs


def requests(repository: Path, config: Path, profile: Path) -> dict[str, str]:
    """Return the nodes, GPUs, cores and megabytes of each experiment's training in a dry run."""
    targets = ["distill_k400", "modist_k400", "distill_gpu", "distill_small"]
    outcome = snakemake(repository, config, "--profile", profile, "-n", "--omit-from", "evaluate_run", "--", *targets)
    trainings = [job for job in listed_jobs(outcome) if job.get("launcher") == "torchrun.sh"]
    return {job["experiment"]: "{nodes} × {gres}, {threads} cores, {mem_mb} MB".format(**job) for job in trainings}


def test_each_training_requests_what_it_uses_and_what_is_estimated(repository, config, monkeypatch, capsys):
    jobs = requests(repository, config, repository / "profiles/slurm")
    for name in ("teacher_k400", "baseline_k400", "d3d_k400"):
        assert jobs[name] == "1 × gpu:8, 96 cores, 192000 MB"
    assert jobs["modist_k400"] == "1 × gpu:8, 96 cores, 288000 MB"
    for role in ("teacher", "baseline", "d3d_distill_weight_1"):
        assert jobs[f"distill_gpu_{role}"] == "1 × gpu:2, 24 cores, 48000 MB"
        assert jobs[f"distill_small_{role}"] == "1 × gpu:1, 12 cores, 32000 MB"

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
    assert jobs["d3d_k400"] == "2 × gpu:8, 96 cores, 192000 MB"
    assert jobs["modist_k400"] == "2 × gpu:8, 96 cores, 288000 MB"
    assert jobs["distill_gpu_teacher"] == "1 × gpu:2, 24 cores, 48000 MB"
    assert jobs["baseline_k400"] == "1 × gpu:t4:1, 3 cores, 32000 MB"


@pytest.mark.parametrize(("profile", "device"), [("slurm", "cpu"), ("small", "auto")])
def test_jobs_request_gpus_unless_the_device_is_the_cpu(profile, device, repository, config):
    options = ["--profile", repository / "profiles" / profile, "--config", f"set=hardware.device={device}"]
    jobs = listed_jobs(snakemake(repository, config, *options, "-n", "--", "distill_k400", "distill_small"))
    rules = {job["rule"] for job in jobs if "gres" in job or "gpu" in job}
    on_gpu = {"extract_motion", "train_teacher", "train_baseline", "distill", "finetune"}
    on_gpu |= {"evaluate_run", "time_inference"}
    assert on_gpu <= {job["rule"] for job in jobs}
    assert rules == (set() if device == "cpu" else on_gpu)


def test_nothing_is_submitted_with_fewer_cores_than_a_job_needs(repository, config):
    options = ["--profile", repository / "profiles/slurm", "--cores", "4"]
    outcome = snakemake(repository, config, *options, "--", "distill_k400")
    assert outcome.status != 0 and re.search("^error: .*--cores.* 96", outcome.text, re.MULTILINE), outcome.text
    assert not outcome.jobs


def test_run_adds_resources_on_the_command_line_to_those_of_the_profile(repository, config, monkeypatch, capfd):
    monkeypatch.chdir(repository)
    options = ["--default-resources", "slurm_partition=long", "--set-resources", "distill:runtime=7"]
    options += ["--resources", "mem_mb=100000"]
    options += ["--set-threads", "manifest=3", "--profile", "slurm", "--configfile", str(config)]
    status = main(["run", "distill_k400", *options, "--dry-run", "-p"])
    jobs = {job["rule"]: job for job in listed_jobs(Outcome(status, "".join(capfd.readouterr())))}

    assert {job["slurm_partition"] for job in jobs.values()} == {"long"}
    assert [jobs["distill"][key] for key in ("runtime", "gres", "launcher")] == ["7", "gpu:8", "torchrun.sh"]
    assert [jobs[rule]["threads"] for rule in ("manifest", "extract_frames")] == ["3", "8"]
    assert jobs["write_report"]["runtime"] == "60"

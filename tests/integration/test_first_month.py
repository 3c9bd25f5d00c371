"""Go through a lab's first month on a real SLURM, in small. docs/cluster.md tells the same story."""

import math
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pandas as pd
import pytest
import slurm_project as slurm
from desktop import wait_until
from small_project import Project, wait_for

from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.layout import Layout

pytestmark = [
    pytest.mark.slurm,
    pytest.mark.skipif(not slurm.answers(), reason="no SLURM answers here; tests/slurm/start.sh starts one"),
]

STUDENT = "experiments/d3d_demo/1-0/weights.safetensors"
NUM_STEPS = 60
PARTITION_MINUTES = 30


class Lab(Project):
    """A clone whose results are on a scratch file system."""

    @property
    def output(self) -> Path:
        return self.folder.with_name("scratch")

    def flowdistill(self, *arguments: str | Path) -> str:
        """Run a command on the login node, and return its output."""
        command = [sys.executable, "-m", "flowdistill", *arguments, "--configfile", "small.yaml"]
        done = subprocess.run(command, cwd=self.folder, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def modification_times(self, *patterns: str) -> dict[Path, int]:
        return {path: path.stat().st_mtime_ns for pattern in patterns for path in self.output.glob(pattern)}


def convert_to_kinetics(lab: Lab) -> None:
    """Give the videos and their lists the format of Kinetics, and leave the number of shards to the workflow."""
    data = lab.folder / "data"
    for subset, split in (("train", "train"), ("validation", "val")):
        table = pd.read_csv(data / f"{subset}.csv")
        ids = [f"{split:_<8}{row:03d}" for row in table.index]
        for path, youtube_id in zip(table["path"], ids, strict=True):
            (data / path).rename(data / subset / f"{youtube_id}_000000_000001.mp4")
        table = table[["label"]].assign(youtube_id=ids, time_start=0, time_end=1, split=split)
        table.to_csv(data / f"{subset}.csv", index=False)
    lab.edit("small.yaml", "format: table", "format: kinetics")
    lab.edit("small.yaml", "num_shards: 2", "num_shards: null")


def train_on_a_sample(lab: Lab) -> None:
    """Run the whole chain on shortened lists, and then put the full lists back."""
    paths = [lab.folder / "data/train.csv", lab.folder / "data/validation.csv"]
    train, validation = map(pd.read_csv, paths)
    train[:4].to_csv(paths[0], index=False)
    validation[validation["label"].isin(train["label"][:4])][:2].to_csv(paths[1], index=False)

    outcome = slurm.finish(slurm.start(lab, "d3d_demo/student"), 2400)
    assert outcome.status == 0, outcome.text[-6000:]
    assert len(list(lab.output.glob("motion/*/*/*/*.h5"))) == 1 and (lab.output / STUDENT).is_file()
    for job in slurm.job_ids(outcome.text):
        assert "gpu" not in subprocess.check_output(["squeue", "-h", "-t", "all", "-j", job, "-o", "%b"], text=True)

    train.to_csv(paths[0], index=False)
    validation.to_csv(paths[1], index=False)


def grow_until_a_training_cannot_start(lab: Lab) -> None:
    """Extract the full dataset, learn that the teacher exceeds the partition's time limit, and stop the run."""
    fresh = slurm.succeed(lab, "d3d_demo/flow", options=("--dry-run", "--config", "output=fresh"))
    num_shards = fresh.jobs["extract_motion"]
    assert num_shards > 1

    log = lab.folder / "run.log"
    pending = r"warning: train_teacher: .*job (\d+).*PartitionTimeLimit.*`runtime`"
    with log.open("w") as output, slurm.start(lab, "d3d_demo/student", output=output) as run:
        wait_until(lambda: re.search(pending, log.read_text()) or run.poll() is not None, 2400)
        warning = re.search(pending, log.read_text())
        assert warning, log.read_text()[-6000:]
        job = warning[1]
        assert [job, "PartitionTimeLimit"] in slurm.queue("%i", "%r")

        status = lab.flowdistill("status", "d3d_demo")
        assert re.search(rf"teacher_demo\S* +queued .*job {job} .*PartitionTimeLimit", status), status
        assert re.search(r"warning: .*teacher_demo.*`runtime`", status), status
        run.send_signal(signal.SIGINT)
        run.wait(300)

    assert [job] not in slurm.queue("%i")
    assert len(list(lab.output.glob("motion/*/*/*/*.h5"))) == num_shards


def train_across_the_time_limit_and_look_at_a_checkpoint(lab: Lab) -> None:
    """Evaluate the student while it trains, and let it reach its time limit."""
    checkpoints = (lab.output / STUDENT).with_name("checkpoints")
    started = time.time()

    def new_checkpoints() -> list[Path]:
        status = read_job_status(Layout(lab.output), STUDENT)
        return sorted(checkpoints.glob("step_*.pt")) if status.started > started and status.count else []

    log = lab.folder / "run.log"
    with log.open("w") as output, slurm.start(lab, "d3d_demo/student", output=output) as run:
        wait_for(lambda: time.sleep(0.1) or new_checkpoints() or run.poll() is not None, 2400)
        assert run.poll() is None, log.read_text()[-6000:]

        # Pausing the training stands in for the hours that a real one takes.
        job = read_job_status(Layout(lab.output), STUDENT)
        os.kill(job.pid, signal.SIGSTOP)
        lab.flowdistill("evaluate", new_checkpoints()[-1])
        assert list(lab.output.glob("previews/d3d_demo/1-0/step_*/*/metrics.json"))

        # Bring the time limit within two minutes. SLURM then wakes the training with SIGCONT, and sends its warning.
        ((elapsed,),) = [row[1:] for row in slurm.queue("%i", "%M") if row[0] == job.slurm_job]
        minutes, seconds = map(int, elapsed.split(":"))
        limit = minutes + math.ceil((seconds + 90) / 60)
        subprocess.run(["scontrol", "update", f"jobid={job.slurm_job}", f"timelimit={limit}"], check=True)
        assert run.wait(1200) == 0, log.read_text()[-6000:]

    resumed_step = lab.resumed_step("d3d_demo")
    assert 0 < resumed_step < NUM_STEPS
    attempts = lab.output.glob("logs/train/d3d_demo/1-0/*.log.*")
    assert any(f"stopped after step {resumed_step};" in path.read_text() for path in attempts)
    # Without the warning, SLURM would have ended the job with SIGTERM, and its state would be TIMEOUT.
    state = subprocess.check_output(["squeue", "-h", "-t", "all", "-j", job.slurm_job, "-o", "%T"], text=True)
    assert state.strip() == "FAILED"


def train_a_second_seed_without_the_videos(lab: Lab) -> None:
    """Delete the videos, follow the advice of the error, and report on two seeds."""
    finished = lab.modification_times("frames/**/*.h5", "motion/**/*.h5", "experiments/*/1-0/weights.safetensors")
    for video in (lab.folder / "data").rglob("*.mp4"):
        video.unlink()
    lab.edit("small.yaml", "seeds: [0]", "seeds: [0, 1]")

    refused = slurm.finish(slurm.start(lab, "d3d_demo"))
    assert refused.status != 0 and "keep_manifest" in refused.text and not slurm.job_ids(refused.text), refused.text
    lab.edit("small.yaml", "    videos: [data]\n", "    videos: [data]\n    keep_manifest: true\n")

    outcome = slurm.finish(slurm.start(lab, "d3d_demo"), 2400)
    assert outcome.status == 0, outcome.text[-6000:]
    assert outcome.jobs["distill"] == 1 and outcome.jobs.keys() <= {
        "distill",
        "evaluate_run",
        "write_report",
        "d3d_demo",
    }
    assert finished == {path: path.stat().st_mtime_ns for path in finished}
    assert len(list(lab.output.glob("evaluations/d3d_demo/1-[01]/*/metrics.json"))) == 2
    assert (lab.output / "report/d3d_demo.html").is_file()


@pytest.mark.timeout(7200)
def test_a_lab_goes_from_a_sample_to_a_second_seed(sources: Project, tmp_path: Path) -> None:
    lab = Lab(sources.copy(tmp_path / "clone").folder)
    lab.edit("small.yaml", "targets:", f"output: {lab.output}\ntargets:")
    convert_to_kinetics(lab)
    lab.edit("small.yaml", "seeds: [0]", f"seeds: [0], features: [], overrides: {{steps: {NUM_STEPS}}}")

    slurm.site_profile(lab, retries=0, launcher="python")
    train_on_a_sample(lab)

    with slurm.partition(PARTITION_MINUTES) as partition:
        training = {"launcher": "python", "slurm_partition": partition}
        slurm.site_profile(lab, retries=0, runtime=2 * PARTITION_MINUTES, **training)
        grow_until_a_training_cannot_start(lab)

        slurm.site_profile(lab, retries=1, runtime=PARTITION_MINUTES, **training)
        train_across_the_time_limit_and_look_at_a_checkpoint(lab)
        train_a_second_seed_without_the_videos(lab)

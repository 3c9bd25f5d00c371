"""A small copy of the project that Snakemake runs for real."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import forkserver
import psutil

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.fingerprint import LOCK, package_hashes
from pipeline_lib.utils.caches import PACKAGE_NAMES

SOURCES = (
    "Snakefile",
    "bootstrap.smk",
    "config.yaml",
    "rules",
    "workflow",
    "profiles",
    "envs",
    "flowdistill",
    "pipeline_lib",
    "constraints.txt",
)

# Here `demo` is a tiny version of `demo_d3d`, which has more kinds of jobs. It trains minimal networks for a few steps.
SMALL = """
targets:
  demo:
    distillation: null
    experiments: [teacher_demo, baseline_demo, d3d_demo, d3d_demo_transfer, rgb_flow_demo, rgb_rgb_demo]
    compare: [[d3d_demo, baseline_demo]]
datasets:
  synthetic:
    format: table
    synthetic: null
    annotations: {train: data/train.csv, validation: data/validation.csv}
    videos: [data]
    num_shards: 2
  synthetic_transfer:
    synthetic: {family: trajectories, num_train: 12, num_validation: 6, num_frames: 10, short_side: 48, seed: 2}
    num_shards: 2
frame_formats:
  short64_native: {short_side: 48, jpeg_quality: 90}
recipes:
  demo_rgb: &recipe
    schedule: {name: step, lr: 0.01, milestones: [8], gamma: 0.1}
    steps: 10
    global_batch_size: 4
    precise_bn_batches: 2
    sampling: {num_frames: 8, crop: 32, short_side: [40, 48]}
    save_every: 2
  demo_flow: *recipe
  demo_finetune: *recipe
experiments:
  teacher_demo: {model: {options: {depth_multiplier: 0.0625}}}
  baseline_demo: {model: {options: {depth_multiplier: 0.0625}}, features: []}
  d3d_demo: {model: {options: {depth_multiplier: 0.0625}}, seeds: [0]}
  d3d_demo_transfer: {model: {options: {depth_multiplier: 0.0625}}}
"""


@dataclass
class Outcome:
    """The exit status and output of a Snakemake run."""

    status: int
    text: str

    @property
    def jobs(self) -> Counter[str]:
        """Count how often each rule ran or would run, excluding the rules that only stand for a requested file."""
        rules = re.findall(r"^(?:local)?(?:rule|checkpoint) ([\w/]+):$", self.text, re.MULTILINE)
        return Counter(rule for rule in rules if not rule.endswith("file"))

    @property
    def folders(self) -> set[str]:
        """Return the folders of the artifacts that were or would be made, relative to the output root."""
        return set(re.findall(r"^    output: output/\.jobs/(.*)/[^/]+/[^/]+$", self.text, re.MULTILINE))


class Run(subprocess.Popen[str]):
    """A Snakemake process that is killed if the test fails."""

    def __exit__(self, *raised: object) -> None:
        if raised[0] is not None:
            self.kill()
        super().__exit__(*raised)  # type: ignore[arg-type]


class Project:
    """A folder with the project's sources, its data and its output."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    @property
    def output(self) -> Path:
        return self.folder / "output"

    def command(self, *arguments: str) -> list[str]:
        overlay = ["--configfile", "small.yaml"] if (self.folder / "small.yaml").exists() else []
        return [sys.executable, "-m", "snakemake", "--cores", "2", *overlay, "--", *arguments]

    def cli(self, *arguments: str) -> list[str]:
        return [forkserver.python(), "-m", "flowdistill", *arguments]

    def log(self, *parts: str) -> str:
        """Read the newest log of a job, or return an empty string if there is none yet."""
        paths = list(self.output.joinpath("logs", *parts).glob("*.log"))
        # Snakemake removes a job's log before a retry.
        with suppress(FileNotFoundError):
            return max(paths, key=lambda path: path.stat().st_mtime_ns).read_text() if paths else ""
        return ""

    def resumed_step(self, experiment: str) -> int:
        """Return the step of the checkpoint from which the last training job continued, or 0."""
        match = re.search(r"after step (\d+)$", self.log("train", experiment, "1-0"), re.MULTILINE)
        return int(match[1]) if match else 0

    def start(
        self,
        *arguments: str,
        options: tuple[str, ...] = (),
        output: IO[str] | int = subprocess.PIPE,
        cold: bool = False,
    ) -> Run:
        """Start Snakemake.

        A long run needs a file as ``output``, because an unread pipe blocks after 64 KiB. Snakemake and its jobs are
        forked from the fork server, unless ``cold`` is set, which gives the same process tree as a user's run.
        """
        command = [sys.executable if cold else forkserver.python(), *self.command(*arguments)[1:]]
        command[3:3] = options
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
        # Jobs import from a snapshot and not from the clone, so a test puts its own distributions here.
        if (self.folder / "installed").is_dir():
            environment["PYTHONPATH"] = str(self.folder / "installed")
        return Run(
            command,
            cwd=self.folder,
            stdout=output,
            stderr=subprocess.STDOUT,
            text=True,
            env=environment,
            # Restore the default SIGINT handler, because background jobs of a shell and their children ignore it.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),
        )

    def run(self, *arguments: str, options: tuple[str, ...] = (), seconds: float = 600) -> Outcome:
        """Run Snakemake until it exits."""
        with self.start(*arguments, options=options) as process:
            text, _ = process.communicate(timeout=seconds)
        return Outcome(process.returncode, text)

    def succeed(self, *arguments: str, options: tuple[str, ...] = (), seconds: float = 600) -> Outcome:
        outcome = self.run(*arguments, options=options, seconds=seconds)
        assert outcome.status == 0, outcome.text[-4000:]
        return outcome

    def plan(self, *arguments: str, options: tuple[str, ...] = ()) -> Outcome:
        """Do a dry run, and return the jobs that would run."""
        return self.succeed(*arguments, options=("--dry-run", *options))

    def copy(self, folder: Path) -> "Project":
        """Copy the whole project, including its output and Snakemake's records, and preserve modification times."""
        shutil.copytree(self.folder, folder, symlinks=True)
        return Project(folder)

    def edit(self, path: str, old: str, new: str) -> None:
        file = self.folder / path
        text = file.read_text(encoding="utf-8")
        assert old in text, f"{path} has no {old!r}"
        file.write_text(text.replace(old, new, 1), encoding="utf-8")


def program(pid: int) -> psutil.Process:
    """Return the process with this PID, or the process that the fork server runs on its behalf."""
    process = psutil.Process(pid)
    return psutil.Process(int(process.name())) if process.name().isdigit() else process


def workers(project: Project, command: str) -> list[psutil.Process]:
    """Find the running processes of one stage command in the project's folder."""
    processes = []
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            words = process.cmdline()
            if process.cwd() == str(project.folder) and "pipeline_lib" in words and command in words:
                processes.append(program(process.pid))
    return processes


def copy_sources(repository: Path, folder: Path) -> Project:
    folder.mkdir(parents=True)
    for name in SOURCES:
        source = repository / name
        if source.is_dir():
            shutil.copytree(source, folder / name, ignore=shutil.ignore_patterns("*.nbi", "*.nbc", "*.pyc.*", "*.tmp*"))
        else:
            shutil.copy2(source, folder / name)

    # The lock must be current on a contributor's branch too. An untouched copy shares the fork server's imports.
    for package in PACKAGE_NAMES:
        lock = json.loads((folder / package / LOCK).read_bytes())
        hashes = package_hashes(repository / package)
        if hashes != lock["sources"]:
            write_json(folder / package / LOCK, lock | {"sources": hashes})
    return Project(folder)


def wait_for(condition: Callable[[], object], seconds: float = 120.0) -> None:
    """Poll quickly until a condition holds."""
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"the condition did not hold within {seconds} s"
        time.sleep(0.002)

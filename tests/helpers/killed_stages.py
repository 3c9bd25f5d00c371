"""Kill each stage of a finished project at random moments, and check that it still produces the same bytes."""

import io
import json
import os
import random
import shlex
import shutil
import signal
import tarfile
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
from forkserver import Program, warm_process
from loopback_server import Resource, loopback_server
from small_project import Project

# A signal goes either to the whole process group, or to the stage alone, whose children must then exit by themselves.
WAYS = ("SIGKILL", "SIGTERM", "SIGINT", "STOP/CONT", "SIGKILL alone", "SIGTERM alone")
# These files record times, hosts, progress or the ledger, and are excluded from the comparison.
_PASSING = (
    *(".run.json", ".lock", ".partial", ".probes.jsonl", "tensorboard", "outcomes.jsonl", ".log"),
    "/.jobs/",
)


def made(place: Path) -> dict[str, bytes]:
    """Read a file or all files of a folder, and return their contents by path."""
    files = sorted(place.rglob("*")) if place.is_dir() else [place]
    return {
        str(file.relative_to(place)): file.read_bytes()
        for file in files
        if file.is_file() and not any(part in str(file.relative_to(place.parent)) for part in _PASSING)
    }


def difference(one: dict[str, bytes], other: dict[str, bytes]) -> list[str]:
    """Return the paths whose contents differ."""
    return sorted(name for name in one.keys() | other if one.get(name) != other.get(name))


@dataclass
class Tally:
    """The number of kills per stage and per kind of signal, and the failures that followed."""

    kills: Counter[str] = field(default_factory=Counter)
    ways: Counter[str] = field(default_factory=Counter)
    ends: Counter[str] = field(default_factory=Counter)
    faults: list[str] = field(default_factory=list)

    @property
    def count(self) -> int:
        return sum(self.kills.values())


@dataclass
class StageCommand:
    """One stage of a project.

    Attributes:
        name: The name of the stage.
        words: The arguments to ``python``.
        output: The file or folder that the stage produces.
        seconds: The duration of an undisturbed run.
        content: The expected bytes of each path below ``output``.
        spent: The total duration of all runs so far, in seconds.
    """

    name: str
    words: list[str]
    output: Path
    seconds: float = 0.0
    content: dict[str, bytes] = field(default_factory=dict)
    spent: float = 0.0

    def start(self, project: Project) -> Program:
        """Start the stage with preloaded imports, so that the kills hit its actual work."""
        environment = os.environ | {"PYTHONPATH": str(project.folder), "OMP_NUM_THREADS": "1"}
        with open(project.folder / "killed.log", "wb") as log:
            return Program(warm_process(), self.words, project.folder, environment, log.fileno())

    def clear(self) -> None:
        """Remove the output of the stage, including any partial results."""
        for leftover in self.output.parent.glob(f".{self.output.name}.*"):
            shutil.rmtree(leftover) if leftover.is_dir() else leftover.unlink()
        if self.output.is_dir():
            shutil.rmtree(self.output)
        else:
            self.output.unlink(missing_ok=True)

    def learn(self, project: Project) -> None:
        """Run the stage once undisturbed, and record its duration and output."""
        self.clear()
        begin = time.monotonic()
        assert self.start(project).status() == 0, (project.folder / "killed.log").read_text()[-3000:]
        self.seconds, self.content = time.monotonic() - begin, made(self.output)
        assert self.content


def stage_commands(project: Project) -> list[StageCommand]:
    """Return one command per stage of the finished demo as Snakemake runs it, and a two-process training command."""
    text = project.plan("demo", options=("--forceall", "--printshellcmds")).text
    commands: dict[str, StageCommand] = {}
    for line in text.splitlines():
        _, mark, rest = line.partition("exec python -m pipeline_lib ")
        if not mark:
            continue
        _, root, _, job, *words = shlex.split(rest.split(" &> ")[0])
        output = project.folder / words[words.index("--output") + 1]
        # Replace the token of the forced run, with which every restart would discard the previous result.
        command = ["-m", "pipeline_lib", "job", root, "run-killed", job, *words]
        commands.setdefault(words[0], StageCommand(words[0], command, output))
    training = commands["train"]
    ranks = project.output / "experiments" / "teacher_demo" / "9-0"
    # Run the stage directly, because the ledger has no job for this folder.
    words = ["-m", "pipeline_lib", "job", *training.words[training.words.index("train") :]]
    words[words.index("--output") + 1] = str(ranks)
    launcher = ["-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    commands["torchrun"] = StageCommand("torchrun", [*launcher, *words], ranks)
    return list(commands.values())


@contextmanager
def download_commands(project: Project) -> Iterator[list[StageCommand]]:
    """Yield commands that download files and archives from a real server that keeps dropping connections."""
    draw = random.Random(0)
    resources = {}
    for number in range(4):
        resources[f"/{number}.mp4"] = Resource(draw.randbytes(500_000), drop_after=150_000)
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            for member in range(10):
                info = tarfile.TarInfo(f"{number}/{member}.mp4")
                info.size = 50_000
                tar.addfile(info, io.BytesIO(draw.randbytes(info.size)))
        resources[f"/{number}.tar.gz"] = Resource(archive.getvalue(), drop_after=150_000)
    with loopback_server(resources) as server:
        commands = []
        for kind, ending in (("files", ".mp4"), ("archives", ".tar.gz")):
            urls = project.folder / f"{kind}.txt"
            urls.write_text("".join(f"{server.url}{path}\n" for path in resources if path.endswith(ending)))
            folder = project.output / "downloads" / kind
            download = {"kind": kind, "urls": str(urls), "destination": str(folder / "videos"), "backoff_seconds": 0.01}
            limits = {"megabytes_per_second": 1.0, "min_free_gigabytes": 0.0, "workers": 2}
            spec = json.dumps({"name": kind, "download": download | limits})
            words = ["job", "download", "--spec", spec, "--output", str(folder / "summary.json")]
            commands.append(StageCommand(f"download {kind}", ["-m", "flowdistill", *words], folder))
        yield commands


def _disturb(process: psutil.Process, way: str, pause: float) -> None:
    if way == "STOP/CONT":
        group = [process, *process.children(recursive=True)]
        for member in group:
            member.suspend()
        time.sleep(pause)
        for member in group:
            member.resume()
        return
    name, _, alone = way.partition(" ")
    (os.kill if alone else os.killpg)(process.pid, getattr(signal, name))


def kill_stages(project: Project, commands: list[StageCommand], num_kills: int, seed: int) -> Tally:
    """Kill each stage several times before letting it finish, and compare its output with an undisturbed run.

    Args:
        project: A finished project.
        commands: The stages to kill.
        num_kills: The minimum total number of kills.
        seed: The seed for the number and timing of the kills.
    """
    draw, tally = random.Random(seed), Tally()
    while tally.count < num_kills:
        # Every stage gets the same total time, so the fast ones are killed most often.
        command = min(commands, key=lambda command: command.spent)
        begin = time.monotonic()
        if not command.content:
            command.learn(project)
        command.clear()
        process = None
        for _ in range(draw.randint(3, 8)):
            process = process or psutil.Process(command.start(project).pid)
            try:
                process.wait(draw.uniform(0.01, command.seconds))
                process = None  # The stage has already finished.
                continue
            except psutil.TimeoutExpired:
                way = WAYS[tally.count % len(WAYS)]
            with suppress(psutil.NoSuchProcess, ProcessLookupError):
                _disturb(process, way, draw.uniform(0, 0.5))
                tally.kills[command.name] += 1
                tally.ways[way] += 1
            if way == "STOP/CONT":
                continue
            try:
                process.wait(120)
            except psutil.TimeoutExpired:
                tally.faults.append(f"{command.name}: did not end within two minutes of {way}")
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
            process = None
        if process is not None:
            process.wait()
        status = command.start(project).status()
        tally.ends[command.name] += 1
        command.spent += time.monotonic() - begin
        if status != 0:
            log = (project.folder / "killed.log").read_text(errors="replace")
            tally.faults.append(f"{command.name}: status {status}: {log[-1500:]}")
        elif different := difference(made(command.output), command.content):
            tally.faults.append(f"{command.name}: {different} differ")
        print(f"{tally.count} kills, {command.name} ended, {len(tally.faults)} faults", *tally.faults[-1:], flush=True)
    return tally

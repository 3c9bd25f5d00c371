"""Search for sequences of runs, edits, purges and cleanups that lose data or give a wrong model.

A state machine drives real Snakemake on a tiny dataset. After every move:

- no result is gone that cannot be made again,
- a finished model equals that of a fresh run with the same settings, or its record says that it was resumed, and
- a command has either worked, or named a remedy that works.

The machine knows which sources exist because it has deleted the others itself, so it never asks the code under test.
"""

import json
import math
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from small_project import Outcome, Project
from tiny_lab import ROWS, Lab

from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import artifact_digest, read_metadata, read_record
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.video.shards import Shard

RUN = "tiny/1-0"
WEIGHTS = f"experiments/{RUN}/weights.safetensors"
TARGET = "tiny/teacher"
MODEL = {"name": "slow_r50", "options": {"depth": 18, "width": 4}}
USERS = ("output", "member")
PURGES = {
    "links": ["videos/*"],
    "videos": ["scratch/*"],
    "records": ["{root}/.jobs/[a-z]*/**/*"],
    "manifests": ["{root}/manifests/**/*"],
    "sidecars": ["{root}/**/*.run.json"],
    "checkpoints": ["{root}/**/checkpoints/**/*", "copy*.pt"],
    "shards": ["{root}/frames/**/*.h5", "{root}/motion/**/*.h5"],
    "weights": ["{root}/experiments/**/*.safetensors"],
}
CHANGES = [
    {key: value}
    for key, values in {"lr": (0.02, 0.01), "jpeg_quality": (80, 90), "held_out": ("train0", "")}.items()
    for value in values
]
JOBS = ("manifests/mine/summary.json", "frames/mine/short64_native/000.h5", WEIGHTS)
CLEANUPS = (
    "gc",
    "gc --intermediates",
    "gc without the dataset",
    "--delete-temp-output",
    "--delete-all-output",
    "--delete-all-output by path",
)


@dataclass(frozen=True)
class Settings:
    """Everything that the machine changes about the training. ``held_out`` is moved to the validation subset."""

    lr: float = 0.01
    jpeg_quality: int = 90
    held_out: str = ""

    @property
    def rows(self) -> dict[str, tuple[str, str]]:
        return {id: (label, "validation" if id == self.held_out else subset) for id, (label, subset) in ROWS.items()}

    @property
    def config(self) -> dict[str, Any]:
        # The rate rises at the end, so that the best weights are early ones.
        schedule = {"lr": self.lr, "milestones": [4], "gamma": 30.0}
        recipe = {"steps": 6, "val_every": 1, "final_weights": "best", "schedule": schedule, "keep_checkpoints": 6}
        return {
            "recipes": {"mine": recipe | {"stop_on_collapse": False, "sampling": {"num_frames": 2}}},
            "frame_formats": {"short64_native": {"jpeg_quality": self.jpeg_quality}},
            "experiments": {"tiny": {"extends": "teacher_demo", "model": MODEL}},
            "datasets": {"mine": {"max_reject_fraction": 1.0, "infer_groups": False}},
            "hardware": {"device": "cpu", "num_threads": 1},
        }


class Result(NamedTuple):
    """A result on disk. ``videos`` are those that it was made from, and ``resume`` is its checkpoint's checksum."""

    kind: str
    content: str
    videos: frozenset[str]
    resume: str = ""


class Origin:
    """The pristine videos, a finished run to start from, and the weights of fresh runs."""

    def __init__(self, repository: Path, folder: Path) -> None:
        self.repository = repository
        self.options = ("--snakefile", str(repository / "Snakefile"))
        self.folder = folder
        (folder / "lab").mkdir()
        self.lab = Lab(repository, folder / "lab")
        self.weights: dict[tuple[Settings, frozenset[str]], str] = {}

    def write(self, folder: Path, chosen: Settings, values: dict[str, Any]) -> None:
        """Write the annotations, and a configuration whose paths are relative to ``folder``."""
        paths = {"output": "output", "datasets": {"mine": {"annotations": {"train": "list.csv"}, "videos": ["videos"]}}}
        (folder / "small.yaml").write_text(json.dumps(self.lab.changes(paths, chosen.config, values)))
        lines = [f"{id}.mp4,{','.join(chosen.rows[id])}\n" for id in ROWS]
        (folder / "list.csv").write_text("".join(["path,label,subset\n", *lines]))

    def fresh_weights(self, chosen: Settings, videos: frozenset[str]) -> str:
        """Return the content digest of a training in a new folder."""
        if (chosen, videos) not in self.weights:
            folder = Path(tempfile.mkdtemp(dir=self.folder))
            (folder / "videos").mkdir()
            for id in videos:
                shutil.copy(self.lab.folder / f"videos/{id}.mp4", folder / "videos")
            self.write(folder, chosen, {})
            Project(folder).succeed(TARGET, options=self.options)
            self.weights[chosen, videos] = artifact_digest(folder / "output" / WEIGHTS)
        return self.weights[chosen, videos]


class Machine:
    """A lab with two users. ``member`` names the owner's folder ``output`` as its shared store."""

    def __init__(self, origin: Origin) -> None:
        self.origin = origin
        self.folder = Path(tempfile.mkdtemp(dir=origin.folder))
        self.project = Project(self.folder)
        self.settings = Settings()
        self.keeps_manifest = dict.fromkeys(USERS, False)
        self.resume: dict[str, Any] = {}
        self.resumed_from = ""
        # The settings with which the checkpoint was made, and those with which its entry was first used.
        self.checkpoint_settings = self.settings
        self.resumed_with: tuple[Settings, frozenset[str]] | None = None
        self.settings_of_checkpoints: dict[str, Settings] = {}
        self.output = ""
        self.errors: list[str] = []
        self.dropped: set[str] = set()
        self.videos_of: dict[str, frozenset[str]] = {}

        finished = origin.folder / "finished"
        if finished.is_dir():
            shutil.copytree(finished, self.folder, symlinks=True, dirs_exist_ok=True)
        else:
            self.restore_videos()
            assert self.snakemake("output").status == 0
            origin.weights[self.settings, frozenset(ROWS)] = artifact_digest(self.folder / "output" / WEIGHTS)
            shutil.copytree(self.folder, finished, symlinks=True)
        self.videos_of[artifact_digest(self.folder / "output" / JOBS[0])] = frozenset(ROWS)

    def teardown(self) -> None:
        shutil.rmtree(self.folder)

    # What is on disk

    def intact_videos(self) -> set[str]:
        intact = set()
        for id in ROWS:
            video, original = (folder / f"videos/{id}.mp4" for folder in (self.folder, self.origin.lab.folder))
            if video.exists() and video.read_bytes() == original.read_bytes():
                intact.add(id)
        return intact

    def accepted_videos(self, user: str) -> frozenset[str]:
        rows = read_table(Layout(self.folder / user).manifest("mine"), ["id", "status"]).to_pylist()
        return frozenset(row["id"] for row in rows if row["status"] == "accepted")

    def extracted_videos(self, user: str) -> set[str]:
        shards = (self.folder / user).glob("frames/*/*/*.h5")
        return {id for path in shards if path.is_file() for id in Shard(path).index}

    def results(self) -> set[Result]:
        """List the manifests, frames, weights and checkpoints of both users, including their stored versions."""
        results = set()
        for user in USERS:
            root = self.folder / user
            for path in root.glob("frames/**/*.h5"):
                if path.is_file():
                    results.add(Result("frames", artifact_digest(path), frozenset(Shard(path).index)))
            files = ("summary.json", "manifest.parquet", "shards/000.json", "shards/001.json")
            if all((root / "manifests/mine" / file).is_file() for file in files):
                content = artifact_digest(root / "manifests/mine/summary.json")
                self.videos_of[content] = self.accepted_videos(user)
                # A manifest is worth keeping only for its frames.
                results.add(Result("manifest", content, self.videos_of[content] & self.extracted_videos(user)))

            records = [read_record(path) for path in root.glob("experiments/**/*.safetensors") if path.is_file()]
            records += [read_header(path)["provenance"] for path in root.glob("experiments/**/step_*.pt")]
            for record in filter(None, records):
                videos = self.videos_of[record["beside"]["manifests/mine/summary.json"]]
                resume = record["parameters"].get("resume", {}).get("sha256", "")
                results.add(Result("training", record["digest"], videos, resume))
        return results

    def assert_nothing_lost(self, before: set[Result]) -> None:
        after = self.results()
        intact = self.intact_videos()
        extracted = {id for result in after if result.kind == "frames" for id in result.videos}
        checkpoints = {read_header(path)["sha256"] for path in self.folder.glob("**/*.pt")}
        # A video that the user has given up is no longer in any manifest.
        sources = {"frames": intact, "manifest": intact | self.dropped, "training": intact | extracted}
        remaining = {result.content for result in after}
        for result in (result for result in before if result.content not in remaining):
            assert result.videos <= sources[result.kind], f"{result} is gone, but only {intact} are intact"
            assert not result.resume or result.resume in checkpoints, f"{result} is gone, and so is its checkpoint"

    def assert_right_model(self, user: str) -> None:
        weights = self.folder / user / WEIGHTS
        videos = self.accepted_videos(user)
        resume = read_metadata(weights)["specification"].get("resume")
        assert bool(resume) == bool(self.resume and user == "output")
        if resume:
            assert resume["step"] > 0 and resume["lr_scale"] == self.resume["lr_scale"]
            assert self.resumed_with in (None, (self.settings, videos)), "an old entry has changed a new training"
            self.resumed_with = (self.settings, videos)
            assert self.settings.held_out == self.checkpoint_settings.held_out or "attempt" in self.resume
        is_unchanged = resume and resume["lr_scale"] == 1 and self.settings == self.checkpoint_settings
        if not resume or (is_unchanged and videos == set(ROWS)):
            assert artifact_digest(weights) == self.origin.fresh_weights(self.settings, videos)

    # Commands

    def write_config(self, user: str) -> None:
        values = {"output": user, "datasets": {"mine": {"keep_manifest": self.keeps_manifest[user]}}}
        if user == "member":
            values["shared_store"] = "output"
        elif self.resume:
            values["resume"] = {RUN: self.resume}
        self.origin.write(self.folder, self.settings, values)

    def snakemake(self, user: str, *options: str, target: str = TARGET, stop: tuple[str, int] | None = None) -> Outcome:
        """Run Snakemake. ``stop`` names a job and the signal that it gets once it has started, or has a checkpoint."""
        self.write_config(user)
        before = self.results()
        checkpoints = set(self.folder.glob(f"{user}/experiments/{RUN}/checkpoints/*"))
        with tempfile.TemporaryFile("w+") as log:
            with self.project.start(target, options=self.origin.options + options, output=log) as process:
                if stop is not None:
                    self.signal_job(user, *stop, process, checkpoints)
                process.wait(timeout=600)
            log.seek(0)
            outcome = Outcome(process.returncode, log.read())

        print(f"snakemake {user} {options} {stop}: {outcome.status}")
        assert "Traceback" not in outcome.text or stop, outcome.text
        self.assert_nothing_lost(before)
        self.output = outcome.text
        for path in self.folder.glob(f"{user}/experiments/{RUN}/checkpoints/step_*.pt"):
            self.settings_of_checkpoints.setdefault(read_header(path)["sha256"], self.settings)
        return outcome

    def signal_job(self, user: str, job: str, number: int, process: Any, old_checkpoints: set[Path]) -> None:
        layout = Layout(self.folder / user)
        start = time.time()
        while process.poll() is None:
            time.sleep(0.01)
            status = read_job_status(layout, job)
            has_checkpoint = set(layout.root.glob(f"experiments/{RUN}/checkpoints/step_*[2-5].pt")) - old_checkpoints
            if status and status.started > start and not status.outcome and (has_checkpoint or job != WEIGHTS):
                with suppress(ProcessLookupError):
                    os.kill(status.pid, number)
                return

    def cli(self, *words: str) -> Outcome:
        before = self.results()
        command = self.project.cli(*words, "--project", str(self.origin.repository), "--configfile", "small.yaml")
        environment = os.environ | {"PYTHONPATH": str(self.origin.repository)}
        done = subprocess.run(
            command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        print(f"flowdistill {words}: {done.returncode}")
        assert "Traceback" not in done.stdout, done.stdout
        self.assert_nothing_lost(before)
        self.output = done.stdout
        return Outcome(done.returncode, done.stdout)

    def follow_remedy(self, user: str, text: str, is_bold: bool) -> None:
        """Do what an error says. ``is_bold`` chooses between the two ways out, if it offers two."""
        error = text[text.rfind("error: ") :]
        attempt = re.search(r"attempt to (\d+)", error)
        override = re.search(r"run (\S+summary\.json) .*--set (allow_data_loss=true)", error)
        survivors = {self.settings.rows[id] for id in self.intact_videos()}
        if attempt and is_bold:
            self.resume["attempt"] = int(attempt[1])
            self.resumed_with = None
        elif attempt or "remove this key" in error:
            self.resume = {}
        elif override and is_bold and len(survivors) == 4:
            self.dropped |= set(ROWS) - self.intact_videos()
            outcome = self.snakemake(user, "--config", override[2], target=shlex.split(override[1])[0])
            assert outcome.status == 0, outcome.text
        elif "keep_manifest to true" in error:
            self.keeps_manifest[user] = True
        elif "keep_manifest to false" in error:
            self.restore_videos()
            self.keeps_manifest[user] = False
        elif "restore only their videos" in error or "Add such videos" in error or "videos are unusable" in error:
            self.restore_videos()
        else:
            pytest.fail(f"This error names no remedy:\n{text}")

    # Moves

    def run(self, user: str = "output", is_bold: bool = False) -> None:
        """Run until the training has finished, and remember the errors on the way."""
        self.errors = []
        extracted = self.extracted_videos(user)
        while self.snakemake(user).status != 0:
            self.errors.append(self.output)
            assert len(self.errors) <= 6, "The remedies lead in a circle:\n" + "\n".join(self.errors)
            self.follow_remedy(user, self.output, is_bold)
        assert extracted - self.accepted_videos(user) <= self.dropped, "videos were dropped without asking"
        self.assert_right_model(user)

    def interrupt(self, job: str = WEIGHTS, number: int = signal.SIGKILL) -> None:
        forced = () if self.resume else ("--forcerun", "train_teacher")
        self.snakemake("output", *forced, stop=(job, number))

    def change_setting(self, change: dict[str, Any]) -> None:
        self.settings = replace(self.settings, **change)

    def keep_manifest(self, user: str, value: bool) -> None:
        self.keeps_manifest[user] = value

    def checkpoints(self) -> list[Path]:
        return sorted(self.folder.glob(f"output/experiments/{RUN}/checkpoints/step_*.pt"))

    def add_resume_entry(self, is_copied: bool, lr_scale: float) -> None:
        if not self.checkpoints():
            return
        path = self.checkpoints()[-1]
        header = read_header(path)
        self.checkpoint_settings = self.settings_of_checkpoints[header["sha256"]]
        videos = self.videos_of[header["provenance"]["beside"][JOBS[0]]]
        if "resume" in header["provenance"]["parameters"] or videos != set(ROWS):
            # No fresh run has the history of this checkpoint.
            self.checkpoint_settings = replace(self.checkpoint_settings, lr=math.nan)
        if is_copied:
            path = shutil.copy(path, self.folder / f"copy{header['sha256'][:8]}.pt")
        self.resumed_from = header["sha256"]
        self.resume = {"path": str(path.relative_to(self.folder)), "lr_scale": lr_scale}
        self.resumed_with = None

    def purge(self, kinds: Collection[str], user: str = "output", fraction: float = 1.0, draw: int = 0) -> None:
        patterns = [pattern.format(root=user) for kind in kinds for pattern in PURGES[kind]]
        generator = random.Random(draw)
        for path in sorted({path for pattern in patterns for path in self.folder.glob(pattern)}):
            if not path.is_dir() and generator.random() < fraction:
                path.unlink()
        # Once all of its results are gone, nothing can tell that an entry has been used.
        if all(result.resume != self.resumed_from for result in self.results()):
            self.resumed_with = None

    def truncate(self, id: str, size: int) -> None:
        with suppress(FileNotFoundError):
            os.truncate(self.folder / f"scratch/{id}.mp4", size)

    def restore_videos(self) -> None:
        for folder in ("scratch", "videos"):
            (self.folder / folder).mkdir(exist_ok=True)
        for id in set(ROWS) - self.intact_videos():
            shutil.copy(self.origin.lab.folder / f"videos/{id}.mp4", self.folder / "scratch")
            (self.folder / f"videos/{id}.mp4").unlink(missing_ok=True)
            (self.folder / f"videos/{id}.mp4").symlink_to(f"../scratch/{id}.mp4")

    def clean_up(self, command: str, user: str = "output") -> None:
        if command.startswith("gc"):
            self.write_config(user)
            if "without" in command:
                (self.folder / "small.yaml").write_text(f"output: {user}")
            outcome = self.cli("gc", "--yes", *re.findall("--.*", command))
            assert outcome.status == 0 or not (self.folder / user / ".jobs").is_dir(), outcome.text
        else:
            target = f"{user}/{JOBS[1]}" if "path" in command else TARGET
            outcome = self.snakemake(user, command.split()[0], target=target)
            assert outcome.status == 0 or re.search("keep_manifest to|allow_data_loss", outcome.text), outcome.text

    def status(self) -> None:
        self.write_config("output")
        outcome = self.cli("status", TARGET)
        assert outcome.status == 0 or self.keeps_manifest["output"], outcome.text


@pytest.fixture(scope="module")
def origin(repository: Path, tmp_path_factory: pytest.TempPathFactory) -> Origin:
    return Origin(repository, tmp_path_factory.mktemp("cleanup"))


@pytest.fixture
def lab(origin: Origin) -> Iterator[Machine]:
    machine = Machine(origin)
    yield machine
    machine.teardown()


def test_a_purged_lab_loses_nothing_and_can_go_on(lab: Machine) -> None:
    lab.purge({"videos", "records", "sidecars"})
    for command in ("gc --intermediates", "gc without the dataset", "--delete-temp-output"):
        lab.clean_up(command)
        assert "allow_data_loss" in lab.output

    lab.run("member")
    (error,) = lab.errors
    assert "shared_store" in error and lab.keeps_manifest["member"] and not lab.intact_videos()
    lab.keep_manifest("output", True)
    lab.run()
    assert not lab.errors


def test_an_entry_in_resume_belongs_to_one_training(lab: Machine) -> None:
    # A signal might come too late. This folder makes the job fail after its last step, which leaves its checkpoints.
    lab.purge({"weights"})
    obstacle = lab.folder / f"output/experiments/{RUN}/specification.json"
    obstacle.unlink()
    obstacle.mkdir()
    lab.snakemake("output")
    obstacle.rmdir()
    lab.checkpoints()[-1].unlink()

    lab.add_resume_entry(is_copied=True, lr_scale=1.0)
    lab.run()
    assert not lab.errors

    lab.purge({"checkpoints", "records"})
    lab.status()
    lab.change_setting({"lr": 0.02})
    outcome = lab.snakemake("output", "--dry-run")
    assert outcome.status != 0 and "attempt to 2" in outcome.text


def search(origin: Origin, seed: int, num_rounds: int) -> None:
    """Make random moves in a new lab.

    A command takes seconds, so there are too few moves for Hypothesis, which spends its first examples on repeating the
    simplest ones. Each round changes or damages the lab, may clean it up, and then usually runs the workflow.
    """
    generator = random.Random(seed)
    choose = generator.choice
    lab = Machine(origin)

    def move(probability: float, method: Callable[..., None], *arguments: Any) -> None:
        if generator.random() < probability:
            print(f"seed {seed}: {method.__name__}{arguments}")
            method(*arguments)

    for _ in range(num_rounds):
        user = choose(["output", "output", "member"])
        move(0.3, lab.interrupt, choose([*JOBS, *[WEIGHTS] * 5]), choose([signal.SIGTERM, signal.SIGKILL]))
        move(0.7, lab.add_resume_entry, choose([False, True]), choose([1.0, 0.5]))
        move(0.4, lab.change_setting, choose(CHANGES))
        move(0.2, lab.keep_manifest, user, choose([False, True]))
        move(0.2, lab.truncate, choose(list(ROWS)), choose([0, 20]))
        kinds = generator.sample(list(PURGES), choose([1, 1, 2, 3]))
        move(0.7, lab.purge, kinds, choose(["output", user]), choose([0.2, 0.5, 1.0]), generator.randrange(1000))

        for command in generator.sample(CLEANUPS, 2):
            move(0.5, lab.clean_up, command, choose(["output", user]))
        move(0.15, lab.status)
        move(0.8, lab.run, user, choose([False, True]))
        move(0.15, lab.restore_videos)
    lab.teardown()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_moves_lose_nothing(origin: Origin, seed: int) -> None:
    search(origin, seed, num_rounds=8)


@pytest.mark.soak
def test_random_moves_lose_nothing_for_half_an_hour(origin: Origin) -> None:
    deadline = time.monotonic() + 30 * 60
    while time.monotonic() < deadline:
        search(origin, random.randrange(10**6), num_rounds=8)

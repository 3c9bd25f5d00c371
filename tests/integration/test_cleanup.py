"""Search for sequences of runs, edits, purges and cleanups that lose data or give a wrong model.

A state machine drives real Snakemake on a tiny dataset. After every move:

- no run and no ``gc`` has removed the weights of a finished training, or the last checkpoint of an unfinished one,
- no frames are gone that cannot be made again, and neither is a file that the workflow has not written,
- every video that a manifest has dropped was reported, and only a few were dropped without a confirmation,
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
import torch
from safetensors.torch import load_file
from small_project import Outcome, Project
from tiny_lab import ROWS, Lab

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.artifacts.job_status import read_job_status
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import artifact_digest, read_metadata, read_record
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.models.io import save_weights
from pipeline_lib.video.shards import Shard

RUN = "tiny/1-0"
WEIGHTS = f"experiments/{RUN}/weights.safetensors"
TARGET = "tiny/teacher"
AUTHORS = "authors.safetensors"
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
FOREIGN_FILES = ("NOTES.md", "best.pth", "mouse1.h5", "007.h5", "table.parquet", "curves.html", "run1/last.ckpt")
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
            "experiments": {"tiny": {"extends": "teacher_demo", "model": MODEL, "released": {"weights": AUTHORS}}},
            "datasets": {"mine": {"max_reject_fraction": 1.0, "infer_groups": False}},
            "hardware": {"device": "cpu", "num_threads": 1},
        }


class Result(NamedTuple):
    """A result on disk. ``videos`` are those that it was made from, and ``resume`` is its checkpoint's checksum."""

    kind: str
    content: str
    videos: frozenset[str]
    resume: str = ""


class Models(NamedTuple):
    """The checksums of all weights files, and the last step on disk of each training, by its provenance digest."""

    weights: set[str]
    steps: dict[str, float]


class Snapshot(NamedTuple):
    """What is on disk before a command."""

    results: set[Result]
    models: Models
    foreign_files: set[Path]


class Origin:
    """The pristine videos, a finished run to start from, and the weights of fresh runs."""

    def __init__(self, repository: Path, folder: Path) -> None:
        self.repository = repository
        self.options = ("--snakefile", str(repository / "Snakefile"))
        self.folder = folder
        (folder / "lab").mkdir()
        self.lab = Lab(repository, folder / "lab")
        self.weights: dict[tuple[Settings, frozenset[str]], str] = {}

    def write(self, folder: Path, chosen: Settings, values: dict[str, Any], removed: Collection[str] = ()) -> None:
        """Write the annotations without the ``removed`` videos, and a configuration with relative paths."""
        paths = {"output": "output", "datasets": {"mine": {"annotations": {"train": "list.csv"}, "videos": ["videos"]}}}
        (folder / "small.yaml").write_text(json.dumps(self.lab.changes(paths, chosen.config, values)))
        lines = [f"{id}.mp4,{','.join(chosen.rows[id])}\n" for id in ROWS if id not in removed]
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
        self.use_released: bool | list[str] = False
        self.foreign_files: dict[Path, bytes] = {}
        # The videos that were deleted along with their rows, and those that runs have dropped without asking.
        self.removed: set[str] = set()
        self.unconfirmed: dict[str, set[str]] = {user: set() for user in USERS}

        finished = origin.folder / "finished"
        if finished.is_dir():
            shutil.copytree(finished, self.folder, symlinks=True, dirs_exist_ok=True)
        else:
            self.restore_videos()
            assert self.snakemake("output").status == 0
            origin.weights[self.settings, frozenset(ROWS)] = artifact_digest(self.folder / "output" / WEIGHTS)
            # Any other weights for the same network can stand in for the authors' checkpoint.
            tensors = {name: tensor * 2 for name, tensor in load_file(self.folder / "output" / WEIGHTS).items()}
            metadata = read_metadata(self.folder / "output" / WEIGHTS)
            save_weights(self.folder / AUTHORS, tensors, {key: metadata[key] for key in ("config", "specification")})
            shutil.copytree(self.folder, finished, symlinks=True)
        self.videos_of[artifact_digest(self.folder / "output" / JOBS[0])] = frozenset(ROWS)

    def teardown(self) -> None:
        shutil.rmtree(self.folder)

    # What is on disk

    def own_files(self, pattern: str) -> list[Path]:
        return [path for path in self.folder.glob(pattern) if path.is_file() and not self.is_foreign(path)]

    def is_foreign(self, path: Path) -> bool:
        # A folder of checkpoints is moved with all that it holds.
        return path in self.foreign_files or path.name in {Path(name).name for name in FOREIGN_FILES}

    def intact_videos(self) -> set[str]:
        """Return the videos that have their original frames, whether or not they have been downloaded again."""
        intact = set()
        for id in ROWS:
            video, original = (folder / f"videos/{id}.mp4" for folder in (self.folder, self.origin.lab.folder))
            if video.exists() and video.read_bytes().partition(b"\n")[2] == original.read_bytes().partition(b"\n")[2]:
                intact.add(id)
        return intact

    def accepted_videos(self, user: str) -> frozenset[str]:
        rows = read_table(Layout(self.folder / user).manifest("mine"), ["id", "status"]).to_pylist()
        return frozenset(row["id"] for row in rows if row["status"] == "accepted")

    def extracted_videos(self, user: str) -> set[str]:
        return {id for path in self.own_files(f"{user}/frames/*/*/*.h5") for id in Shard(path).index}

    def has_manifest(self, user: str) -> bool:
        files = ("summary.json", "manifest.parquet", "shards/000.json", "shards/001.json")
        return all((self.folder / user / "manifests/mine" / file).is_file() for file in files)

    def results(self) -> set[Result]:
        """List the manifests, frames, weights and checkpoints of both users, including their stored versions."""
        results = set()
        for user in USERS:
            root = self.folder / user
            for path in self.own_files(f"{user}/frames/**/*.h5"):
                results.add(Result("frames", artifact_digest(path), frozenset(Shard(path).index)))
            if self.has_manifest(user):
                content = artifact_digest(root / "manifests/mine/summary.json")
                self.videos_of[content] = self.accepted_videos(user)
                # A manifest is worth keeping only for its frames.
                results.add(Result("manifest", content, self.videos_of[content] & self.extracted_videos(user)))

            records = [read_record(path) for path in self.own_files(f"{user}/experiments/**/*.safetensors")]
            records += [read_header(path)["provenance"] for path in self.own_files(f"{user}/experiments/**/step_*.pt")]
            for record in filter(None, records):
                videos = self.videos_of[record["beside"]["manifests/mine/summary.json"]]
                resume = record["parameters"].get("resume", {}).get("sha256", "")
                results.add(Result("training", record["digest"], videos, resume))
        return results

    def models(self) -> Models:
        models = Models(set(), {})
        for user in USERS:
            for path in self.own_files(f"{user}/experiments/**/step_*.pt"):
                header = read_header(path)
                key = f"{user} {header['digest']}"
                models.steps[key] = max(header["step"], models.steps.get(key, 0))
            for path in self.own_files(f"{user}/experiments/**/*.safetensors"):
                models.weights.add(f"{user} {file_digest(path)}")
                models.steps[f"{user} {read_record(path)['digest']}"] = math.inf
        return models

    def snapshot(self) -> Snapshot:
        foreign_files = self.foreign_files.items()
        unchanged = {path for path, content in foreign_files if path.is_file() and path.read_bytes() == content}
        return Snapshot(self.results(), self.models(), unchanged)

    def assert_nothing_lost(self, before: Snapshot, command: str) -> None:
        after = self.snapshot()
        if command != "--delete-all-output":
            assert before.models.weights <= after.models.weights, "the weights of a finished training are gone"
            for training, step in before.models.steps.items():
                assert after.models.steps.get(training, 0) >= step, f"step {step} of {training} is gone"

        for path in before.foreign_files - after.foreign_files:
            # A job moves and removes its working folders as a whole.
            is_moved = re.search(r"/(checkpoints|tensorboard|\.[^/]*\.part)/", str(path.relative_to(self.folder)))
            assert is_moved and command != "gc", f"{path} is gone"

        intact = self.intact_videos()
        # A video that the user has given up is no longer in any manifest.
        sources = {"frames": intact, "manifest": intact | self.dropped}
        remaining = {result.content for result in after.results}
        for result in before.results:
            if result.kind in sources and result.content not in remaining:
                assert result.videos <= sources[result.kind], f"{result} is gone, but only {intact} are intact"

    def assert_losses_reported(self, user: str, before: frozenset[str], text: str, is_confirmed: bool) -> None:
        """Check the videos that a run has dropped from the user's manifest, which had the videos ``before``."""
        lost = before - self.accepted_videos(user) if self.has_manifest(user) else frozenset()
        if lost:
            report = re.search(r"Videos of mine have .*", text)
            assert report and all(re.search(rf" {ROWS[id][0]} \(\d", report[0]) for id in lost), text

        unconfirmed = set() if is_confirmed else (self.unconfirmed[user] | lost) - self.intact_videos()
        classes = [ROWS[id][0] for id in unconfirmed]
        # In so small a dataset, a second video is a large part of its class.
        assert unconfirmed <= self.removed and len(set(classes)) == len(classes), f"{unconfirmed} are dropped unasked"
        self.unconfirmed[user] = unconfirmed
        self.dropped |= unconfirmed

    def assert_right_model(self, user: str) -> None:
        weights = self.folder / user / WEIGHTS
        if self.use_released:
            torch.testing.assert_close(load_file(weights), load_file(self.folder / AUTHORS), rtol=0, atol=0)
            return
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
        values["use_released"] = self.use_released
        if user == "member":
            values["shared_store"] = "output"
        elif self.resume:
            values["resume"] = {RUN: self.resume}
        self.origin.write(self.folder, self.settings, values, self.removed)

    @property
    def target(self) -> str:
        return "tiny/weights" if self.use_released else TARGET

    def snakemake(self, user: str, *options: str, target: str = "", stop: tuple[str, int] | None = None) -> Outcome:
        """Run Snakemake. ``stop`` names a job and the signal that it gets once it has started, or has a checkpoint."""
        self.write_config(user)
        before = self.snapshot()
        videos = self.accepted_videos(user) if self.has_manifest(user) else frozenset()
        checkpoints = set(self.folder.glob(f"{user}/experiments/{RUN}/checkpoints/*"))
        with tempfile.TemporaryFile("w+") as log:
            with self.project.start(
                target or self.target, options=self.origin.options + options, output=log
            ) as process:
                if stop is not None:
                    self.signal_job(user, *stop, process, checkpoints)
                process.wait(timeout=600)
            log.seek(0)
            outcome = Outcome(process.returncode, log.read())

        print(f"snakemake {user} {options} {stop}: {outcome.status}")
        assert "Traceback" not in outcome.text or stop, outcome.text
        self.assert_losses_reported(user, videos, outcome.text, is_confirmed="allow_data_loss=true" in options)
        self.assert_nothing_lost(before, options[0] if options else "run")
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
        before = self.snapshot()
        command = self.project.cli(*words, "--project", str(self.origin.repository), "--configfile", "small.yaml")
        environment = os.environ | {"PYTHONPATH": str(self.origin.repository)}
        done = subprocess.run(
            command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
        )
        print(f"flowdistill {words}: {done.returncode}")
        assert "Traceback" not in done.stdout, done.stdout
        self.assert_nothing_lost(before, words[0])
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
        elif "new copies of the same videos" in error:
            outcome = self.snakemake(user, "--config", "allow_data_loss=true")
            # A changed file may turn out to be damaged, which only the job notices.
            if outcome.status != 0:
                self.follow_remedy(user, outcome.text, is_bold)
        elif "keep_manifest to true" in error:
            self.keeps_manifest[user] = True
        elif "keep_manifest to false" in error:
            self.restore_videos()
            self.keeps_manifest[user] = False
        elif re.search("restore only their|restore them|a complete copy|Add such videos|videos are unusable", error):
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
        forced = () if self.resume or self.use_released else ("--forcerun", "train_teacher")
        self.snakemake("output", *forced, stop=(job, number))

    def change_setting(self, change: dict[str, Any]) -> None:
        self.settings = replace(self.settings, **change)

    def keep_manifest(self, user: str, value: bool) -> None:
        self.keeps_manifest[user] = value

    def toggle_use_released(self, value: bool | list[str]) -> None:
        self.use_released = False if self.use_released else value

    def add_foreign_files(self, user: str, draw: int) -> None:
        """Put the files of other tools into random folders of the output, and make a backup of one folder."""
        generator = random.Random(draw)
        root = self.folder / user
        folders = sorted(path for path in (root, *root.glob("[!.]*/**")) if path.is_dir())
        for folder in generator.sample(folders, len(folders) // 2):
            path = folder / generator.choice(FOREIGN_FILES)
            self.foreign_files[path] = f"Somebody's work in {folder}".encode()
            write_bytes(path, self.foreign_files[path])

        original = root / generator.choice(["experiments/tiny", "frames/mine", "motion/mine/short64_native/mine"])
        if original.is_dir():
            backup = original.with_name(f"backup{draw}")
            shutil.copytree(original, backup, ignore_dangling_symlinks=True, dirs_exist_ok=True)
            self.foreign_files |= {path: path.read_bytes() for path in backup.rglob("*") if path.is_file()}

    def remove_video(self, id: str) -> None:
        """Delete a video along with its row, unless it is the last of its class in its subset."""
        others = self.intact_videos() - {id, "train0"}
        if any(ROWS[other] == ROWS[id] for other in others):
            (self.folder / f"videos/{id}.mp4").unlink(missing_ok=True)
            self.removed.add(id)

    def download_again(self, ids: Collection[str], copy: int) -> None:
        """Replace videos, or bring them back, with the same frames but other bytes."""
        for id in set(ids) - self.removed:
            original = (self.origin.lab.folder / f"videos/{id}.mp4").read_bytes()
            self.put_video(id, original.replace(b"\n", f" XCOPY={copy}\n".encode(), 1))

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
        if "records" in kinds:
            self.unconfirmed[user].clear()
        self.forget_deleted_results()

    def forget_deleted_results(self) -> None:
        # Once all of its results are gone, nothing can tell that an entry has been used.
        if all(result.resume != self.resumed_from for result in self.results()):
            self.resumed_with = None

    def truncate(self, id: str, size: int) -> None:
        with suppress(FileNotFoundError):
            os.truncate(self.folder / f"scratch/{id}.mp4", size)

    def put_video(self, id: str, content: bytes) -> None:
        write_bytes(self.folder / f"scratch/{id}.mp4", content)
        (self.folder / "videos").mkdir(exist_ok=True)
        (self.folder / f"videos/{id}.mp4").unlink(missing_ok=True)
        (self.folder / f"videos/{id}.mp4").symlink_to(f"../scratch/{id}.mp4")

    def restore_videos(self) -> None:
        for id in set(ROWS) - self.intact_videos():
            self.put_video(id, (self.origin.lab.folder / f"videos/{id}.mp4").read_bytes())
        self.removed.clear()
        for videos in self.unconfirmed.values():
            videos.clear()

    def clean_up(self, command: str, user: str = "output") -> None:
        if command.startswith("gc"):
            self.write_config(user)
            if "without" in command:
                (self.folder / "small.yaml").write_text(f"output: {user}")
            outcome = self.cli("gc", "--yes", *re.findall("--.*", command))
            assert outcome.status == 0 or not (self.folder / user / ".jobs").is_dir(), outcome.text
        else:
            target = f"{user}/{JOBS[1]}" if "path" in command else self.target
            outcome = self.snakemake(user, command.split()[0], target=target)
            assert outcome.status == 0 or re.search("keep_manifest to|allow_data_loss", outcome.text), outcome.text
            self.forget_deleted_results()

    def status(self) -> None:
        self.write_config("output")
        outcome = self.cli("status", self.target)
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
        assert len(lab.extracted_videos("output")) == len(ROWS)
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


@pytest.mark.slow
def test_a_lab_gets_its_own_model_back_after_using_the_released_one(lab: Machine) -> None:
    own = (lab.folder / "output" / WEIGHTS).read_bytes()
    lab.add_foreign_files("output", draw=0)
    lab.toggle_use_released(True)
    lab.run()
    assert "`use_released` replaces tiny" in lab.output
    for command in ("gc", "gc without the dataset", "gc --intermediates"):
        lab.clean_up(command)

    lab.toggle_use_released(True)
    assert lab.snakemake("output").jobs["train_teacher"] == 0
    assert (lab.folder / "output" / WEIGHTS).read_bytes() == own


@pytest.mark.slow
def test_small_purges_add_up_and_new_copies_have_a_way_on(lab: Machine) -> None:
    lab.remove_video("validation0")
    lab.run()
    assert not lab.errors
    lab.remove_video("train0")
    lab.run(is_bold=True)
    assert len(lab.errors) == 1

    lab.keep_manifest("output", True)
    lab.purge({"videos", "shards"})
    lab.download_again(ROWS, copy=2)
    lab.change_setting({"lr": 0.02})
    lab.run()
    (error,) = lab.errors
    assert "have changed" in error


@pytest.mark.slow
def test_a_truncated_video_is_not_accepted_as_a_new_copy(lab: Machine) -> None:
    lab.keep_manifest("output", True)
    lab.run()
    lab.purge({"shards"})
    lab.truncate("train1", 0)
    lab.change_setting({"lr": 0.02})
    lab.run()
    assert len(lab.errors) == 1 and lab.intact_videos() == set(ROWS)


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
        move(0.3, lab.toggle_use_released, choose([True, ["tiny"]]))
        move(0.3, lab.add_foreign_files, user, generator.randrange(1000))
        move(0.4, lab.remove_video, choose(list(ROWS)))
        kinds = generator.sample(list(PURGES), choose([1, 1, 2, 3]))
        move(0.7, lab.purge, kinds, choose(["output", user]), choose([0.2, 0.5, 1.0]), generator.randrange(1000))
        move(0.3, lab.download_again, generator.sample(list(ROWS), choose([1, 8])), generator.randrange(1000))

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

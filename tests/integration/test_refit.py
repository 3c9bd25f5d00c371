"""Check that a refit always gives the same model as a fresh run, and decodes only the videos that have changed.

A Hypothesis state machine changes a project on disk, and keeps its own description of what the project should contain.
Fresh runs are built from that description, so they share neither a cache nor stored options with the run under test.
The videos are tiny and a color encoder replaces the expensive built-in ones. The plots of the report are skipped.
"""

import json
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
from flowdistill.api import fit as api
from flowdistill.study.extension import StudyExtension
from flowdistill.study.review.session import Session
from flowdistill.temporal.regions import parse_regions
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from plugin_state import forget_plugins
from safetensors.numpy import load_file
from small_fit import write_video

from flowdistill import FitResult, RunFeatures, UserError, fit, load_model
from flowdistill.__main__ import main
from flowdistill.encoders import rows
from flowdistill.fitting import arguments, history, train
from flowdistill.fitting.arguments import PendingSources
from flowdistill.fitting.features import embed
from flowdistill.fitting.recordings import timelines
from flowdistill.runs.spec import encoder_names
from pipeline_lib.artifacts import atomic, fingerprint
from pipeline_lib.artifacts.provenance import read_metadata

pytestmark = pytest.mark.filterwarnings("ignore::flowdistill.DataWarning")

# The name of the weights is computed, so that only `identity` can reveal a change. Every edit keeps the file's size.
PLUGIN = """
import json
from pathlib import Path
import torch
from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder

FILE = Path(__file__).with_suffix(".json")
GAINS = torch.tensor(json.loads(FILE.read_text()))

@register_encoder("tint")
class Tint(FrozenEncoder):
    views = [View("frames", num_frames=2, side=16)]
    outputs = {{"mean": HeadOptions()}}

    @classmethod
    def identity(cls, options):
        return {{"gains": tuple(json.loads(FILE.read_text()))}}

    def forward(self, view):
        return {{"mean": (view.float().mean(dim=(0, 1, 2)) * GAINS).roll({shift})}}
"""
LEFT = "cage=0,0,32,32"
RIGHT = "cage=32,0,32,32"
INDICES = st.integers(0, 11)
SOURCE_HASHES = cache(fingerprint.source_hashes)
STEPS: Counter[str] = Counter()


@dataclass(frozen=True)
class Video:
    """A video with its labels. ``file`` is its path relative to the video folder."""

    file: str
    seed: int
    label: str
    group: str
    num_remuxes: int = 0


def event_start(seed: int) -> float:
    return 1.0 + seed % 3


@cache
def video_bytes(kind: str, seed: int) -> bytes:
    """Render noise whose left half is red: in every other clip, or for 2 s of a recording of 6 s."""
    frames = np.random.default_rng(seed).integers(20, 120, (3 if kind == "clips" else 90, 32, 64, 3), np.uint8)
    first = round(15 * event_start(seed))
    red = slice(0, 3 * (seed % 2)) if kind == "clips" else slice(first, first + 30)
    frames[red, :, :32, 0] += 100
    with tempfile.TemporaryDirectory() as folder:
        return write_video(Path(folder, "video.mp4"), frames).read_bytes()


@pytest.fixture(autouse=True)
def cheap_fit(monkeypatch: pytest.MonkeyPatch) -> None:
    expensive = {"motion", "activity", "silhouettes"}
    monkeypatch.setattr(train, "encoder_names", lambda *arguments: sorted(set(encoder_names(*arguments)) - expensive))
    monkeypatch.setattr(timelines, "timelines_report", lambda *_, **__: "")
    # Even these short recordings then have several blocks from which to resume.
    monkeypatch.setattr(rows, "BLOCK_ROWS", 8)
    # Each of these would take a tenth of the time of such a small fit.
    monkeypatch.setattr(atomic, "fsync_path", lambda _: None)
    monkeypatch.setattr(fingerprint, "source_hashes", lambda modules: dict(SOURCE_HASHES(tuple(modules))))
    monkeypatch.setattr(sys, "dont_write_bytecode", False)


class Project(RuleBasedStateMachine):
    """A folder with videos, labels, a plug-in and a run."""

    def __init__(self) -> None:
        super().__init__()
        self.root = Path(tempfile.mkdtemp())
        self.num_names = 0
        self.folder = self.new_folder()
        self.run = self.folder / "run"
        self.video_folder = self.folder / "videos"

        self.videos: dict[str, Video] = {}
        self.shift = 0
        self.gain = 1
        self.trial_start = 0.0
        self.has_two_trials = False
        self.joins_files = False
        self.has_two_tables = False
        self.event_seconds = 2.0
        self.options: dict[str, Any] = {"backbone": "none"}
        self.unsaved_options: dict[str, Any] = {"backbone": "none", "plugins": self.folder / "tint.py"}

        self.stored: set[tuple[object, ...]] = set()
        self.models: dict[int, bytes] = {}
        self.num_unchecked = 0

    def teardown(self) -> None:
        forget_plugins(self.root)
        shutil.rmtree(self.root)

    def new_number(self) -> int:
        self.num_names += 1
        return self.num_names

    def new_folder(self) -> Path:
        return self.root / f"folder {self.new_number()}"

    def pick(self, index: int) -> str:
        return sorted(self.videos)[index % len(self.videos)]

    def write_video(self, path: Path, seed: int, num_remuxes: int = 0) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        # Players skip an empty box of the type `free`.
        path.write_bytes(video_bytes(self.kind, seed) + num_remuxes * b"\0\0\0\x08free")

    def table(self, paths: list[Any]) -> pd.DataFrame:
        table = pd.DataFrame(self.videos.values()).assign(path=paths)
        if self.kind == "recordings":
            table["start"] = table["seed"].map(event_start)
            table["end"] = table["start"] + self.event_seconds
        if self.joins_files:
            table.loc[1, "group"] = table.loc[0, "group"]
        return table.drop(columns=["file", "seed", "num_remuxes"])

    def trials(self) -> list[tuple[list[str], float, float | None]]:
        """List the files, start and end of each trial. Only the first recording is ever joined or divided."""
        names = list(self.videos)
        count = 2 if self.joins_files else 1
        spans = [(self.trial_start, 3.0), (3.0, None)] if self.has_two_trials else [(self.trial_start, None)]
        return [(names[:count], *span) for span in spans] + [([name], self.trial_start, None) for name in names[count:]]

    def write_sources(self, folder: Path, plugin: str = "tint") -> None:
        paths = [f"videos/{name}" for name in self.videos]
        table = self.table(paths)
        # A fresh run always reads a single table. The first two videos stay together, since they may be joined.
        if self.has_two_tables and folder == self.folder:
            rest = table[2:] if len(table) > 2 else table
            rest.to_csv(folder / "more.csv", index=False)
            table = table[:2]
        table.to_csv(folder / "labels.csv", index=False)
        if self.has_sheet:
            trials = pd.DataFrame(self.trials(), columns=["file", "start", "end"])
            trials["file"] = ["|".join(f"videos/{name}" for name in names) for names in trials["file"]]
            trials.to_csv(folder / "sheet.csv", index=False)
        (folder / f"{plugin}.py").write_text(PLUGIN.format(shift=self.shift))
        (folder / f"{plugin}.json").write_text(json.dumps([self.gain, 1, 1]))
        self.restart_python()

    def restart_python(self) -> None:
        """Do what a user does after editing, moving or replacing the plug-in."""
        forget_plugins(self.root)

    @property
    def has_sheet(self) -> bool:
        return self.kind == "recordings" and not self.uses_dataframe

    def fit(self, **options: Any) -> FitResult:
        """Call `fit` as a user would, who passes only the options that have changed."""
        self.write_sources(self.folder)
        options = self.unsaved_options | options
        options["reset"] = [name for name, value in options.items() if value is None]
        try:
            return self.call_fit(options)
        except UserError as error:
            if "flowdistill resolve" not in str(error):
                raise
        STEPS["conflicts"] += 1
        if options.get("dry_run"):
            return self.result
        assert main(["resolve", str(self.run), "--page" if self.num_names % 2 else "--file", "all"]) == 0
        return self.call_fit(options)

    def call_fit(self, options: dict[str, Any]) -> FitResult:
        if self.uses_dataframe:
            paths = [self.video_folder / video.file for video in self.videos.values()]
            return fit(self.table(paths), self.run, cores=1, **options)
        if self.has_two_tables:
            return fit([self.run, self.folder / "more.csv"], cores=1, **options)
        if self.run.exists():
            return fit(self.run, cores=1, **options)
        return fit(self.folder / "labels.csv", self.run, cores=1, **options)

    def fresh_fit(self) -> FitResult:
        folder = self.new_folder()
        for name, video in self.videos.items():
            self.write_video(folder / "videos" / name, video.seed, video.num_remuxes)
        plugin = f"tint_{self.num_names}"
        self.write_sources(folder, plugin)
        (folder / "run").mkdir()
        with suppress(FileNotFoundError):
            shutil.copytree(self.run / "codings", folder / "run/codings")
        files = {"plugins": folder / f"{plugin}.py", "sheet": folder / "sheet.csv" if self.has_sheet else None}
        return fit(folder / "labels.csv", folder / "run", cores=1, **files, **self.options)

    def needed_features(self) -> set[tuple[object, ...]]:
        window = self.options.get("window") or (2 if self.event_seconds == 2 else 1)
        settings = (self.options.get("regions"), window, self.shift, self.gain)
        contents = {name: (video.seed, video.num_remuxes) for name, video in self.videos.items()}
        return {(*map(contents.get, names), *span, *settings) for names, *span in self.trials()}

    def predict(self, model: Any, video: Path) -> np.ndarray:
        return (model.predict(video) if self.kind == "clips" else model.timeline(video)).probabilities

    def refit(self) -> FitResult:
        """Refit, and check that every video is used and that no unchanged video is decoded."""
        decoder = "extract_video" if self.kind == "clips" else "read_windows"
        with patch.object(embed, decoder, wraps=getattr(embed, decoder)) as decode:
            result = self.result = self.fit()
        assert decode.call_count <= len(self.needed_features() - self.stored)
        assert not result.rejected

        self.stored |= self.needed_features()
        self.in_use = set()
        # A new DataFrame with too few labels is not stored, and neither are the options that came with it.
        if not result.needs or not self.uses_dataframe:
            self.unsaved_options.clear()
            self.in_use = self.needed_features()
        return result

    def check(self) -> None:
        """Refit, and compare the features, the model and the predictions with those of a fresh run."""
        self.num_unchecked = 0
        result = self.refit()
        fresh = self.fresh_fit()
        assert bool(result.needs) == bool(fresh.needs)
        STEPS["too few labels" if result.needs else f"comparisons of {self.kind}"] += 1
        if result.needs:
            self.restart_python()
            return

        features, fresh_features = RunFeatures(self.run), RunFeatures(fresh.run)
        for name in fresh_features.names:
            np.testing.assert_array_equal(features[name], fresh_features[name])
        current = self.run / "model.safetensors"
        np.testing.assert_equal(load_file(current), load_file(fresh.weights))
        assert read_metadata(current)["config"] == read_metadata(fresh.weights)["config"]
        np.testing.assert_equal(result.metrics, fresh.metrics)
        assert self.models.setdefault(int(result.weights.parent.name), current.read_bytes()) == current.read_bytes()

        # The fresh model decodes the video, whereas the run looks up its stored features.
        video = self.video_folder / self.videos[self.pick(0)].file
        expected = self.predict(fresh.model, video)
        self.restart_python()
        np.testing.assert_allclose(self.predict(load_model(self.run), video), expected, atol=1e-3)
        shutil.rmtree(fresh.run.parent)

    @initialize(kind=st.sampled_from(["clips", "recordings"]), uses_dataframe=st.booleans(), interval=st.integers(3, 9))
    def start(self, kind: str, uses_dataframe: bool = False, interval: int = 1) -> None:
        self.kind = kind
        self.uses_dataframe = uses_dataframe
        self.interval = interval
        if self.has_sheet:
            self.unsaved_options["sheet"] = self.folder / "sheet.csv"
        for _ in range(6 if kind == "clips" else 3):
            self.add_video("day1")
        self.result = self.fit()
        self.models[1] = self.result.weights.read_bytes()
        self.unsaved_options.clear()
        self.in_use = self.needed_features()
        self.stored |= self.in_use

    @invariant()
    def check_regularly(self) -> None:
        STEPS["steps"] += 1
        self.num_unchecked += 1
        if self.num_unchecked >= self.interval:
            self.check()

    @rule(folder=st.sampled_from(["day0", "day1"]))
    def add_video(self, folder: str) -> None:
        seed = self.new_number()
        name = f"{folder}/{seed:03d}x.mp4"
        label = "red" if seed % 2 or self.kind == "recordings" else "gray"
        self.videos[name] = Video(name, seed, label, f"mouse {seed}")
        self.write_video(self.video_folder / name, seed)

    @precondition(lambda self: len(self.videos) > (4 if self.kind == "clips" else 2))
    @rule(index=INDICES)
    def remove_video(self, index: int) -> None:
        self.refit()
        if not self.unsaved_options:
            (self.video_folder / self.videos.pop(self.pick(index)).file).unlink()
            self.decide(archive=["all"])

    def decide(self, accept: Sequence[str] = (), archive: Sequence[str] = ()) -> None:
        with PendingSources(self.run, self.run, {}, (), False, StudyExtension()) as sources:
            sources.decide(accept, archive, 1)

    @rule(index=INDICES, is_same_footage=st.booleans())
    def replace_video(self, index: int, is_same_footage: bool) -> None:
        self.refit()
        if self.unsaved_options:
            return
        video = self.videos[self.pick(index)]
        seed = video.seed if is_same_footage else self.new_number()
        self.videos[self.pick(index)] = replace(video, seed=seed, num_remuxes=video.num_remuxes + 1)
        self.write_video(self.video_folder / video.file, seed, video.num_remuxes + 1)
        if not is_same_footage:
            # The rows of the label file describe the new footage too, which the second call confirms.
            self.decide(archive=["all"])
        self.decide(accept=["all"])
        self.in_use = set()

    @rule(index=INDICES, label=st.sampled_from(["red", "gray", "other"]))
    def change_label(self, index: int, label: str) -> None:
        self.videos[self.pick(index)] = replace(self.videos[self.pick(index)], label=label)

    @rule(index=INDICES, group=st.sampled_from(["a", "z"]))
    def change_group(self, index: int, group: str) -> None:
        self.videos[self.pick(index)] = replace(self.videos[self.pick(index)], group=group)

    @precondition(lambda self: not self.uses_dataframe and not self.has_two_tables)
    @rule()
    def divide_table(self) -> None:
        self.has_two_tables = True

    @rule(folds=st.sampled_from([2, 3, None]))
    def change_folds(self, folds: int | None) -> None:
        self.options["folds"] = self.unsaved_options["folds"] = folds

    @precondition(lambda self: self.kind == "recordings")
    @rule(window=st.sampled_from([1, 2, None]), event_seconds=st.sampled_from([1.0, 2.0]))
    def change_window(self, window: float | None, event_seconds: float) -> None:
        self.options["window"] = self.unsaved_options["window"] = window
        self.event_seconds = event_seconds

    @precondition(lambda self: self.kind == "recordings")
    @rule(region=st.sampled_from([LEFT, RIGHT, None]))
    def change_region(self, region: str | None) -> None:
        self.options["regions"] = self.unsaved_options["regions"] = region

    @precondition(lambda self: self.has_sheet)
    @rule()
    def change_trial(self) -> None:
        self.trial_start = 0.6 - self.trial_start

    @precondition(lambda self: self.has_sheet)
    @rule(joins_files=st.booleans(), has_two_trials=st.booleans())
    def change_observations(self, joins_files: bool, has_two_trials: bool) -> None:
        self.joins_files = joins_files
        self.has_two_trials = has_two_trials

    @rule()
    def edit_plugin(self) -> None:
        self.shift = (self.shift + 1) % 3

    @rule()
    def change_weights(self) -> None:
        self.gain = 3 - self.gain

    @rule(copy=st.booleans())
    def move_project(self, copy: bool) -> None:
        target = self.new_folder()
        (shutil.copytree if copy else shutil.move)(self.folder, target)
        self.run = target / self.run.relative_to(self.folder)
        if self.video_folder.is_relative_to(self.folder):
            self.video_folder = target / self.video_folder.relative_to(self.folder)
        self.folder = target
        self.restart_python()

    @rule()
    def move_run(self) -> None:
        self.refit()
        if not self.unsaved_options:
            self.run = self.run.rename(self.folder / f"run {self.new_number()}")

    @rule(rename=st.booleans())
    def move_videos(self, rename: bool) -> None:
        if rename:
            # The user corrects the paths in the labels too.
            for video in self.videos.values():
                (self.video_folder / video.file).rename(self.video_folder / video.file.replace("x", "xy"))
            videos = [replace(video, file=video.file.replace("x", "xy")) for video in self.videos.values()]
            self.videos = {video.file: video for video in videos}
        self.video_folder = self.video_folder.rename(self.new_folder())
        self.unsaved_options["videos"] = self.video_folder

    @precondition(lambda self: self.kind == "recordings")
    @rule(index=INDICES, coder=st.sampled_from(["Ann", "Bo"]), trains=st.booleans())
    def code(self, index: int, coder: str, trains: bool) -> None:
        self.refit()
        if self.result.needs:
            return
        session = Session(self.run, coder)
        video = list(session.labels.videos.values())[index % len(session.labels.videos)]
        start = session.recordings.edited(video).start
        session.save([{"video": video.handle, "action": "add", "label": "red", "start": start + 1, "end": start + 2}])
        if trains:
            session.train_on(coder)

    @rule(index=INDICES, label=st.sampled_from(["red", "gray"]), draw_region=st.booleans())
    def review(self, index: int, label: str, draw_region: bool = False) -> None:
        self.refit()
        if self.result.needs:
            return
        session = Session(self.run)
        assert not session.state()["is_stale"]
        video = list(session.labels.videos.values())[index % len(session.labels.videos)]
        digest = session.store.digest
        is_repeated = False
        if draw_region and self.kind == "recordings":
            self.options["regions"] = RIGHT if self.options.get("regions") == LEFT else LEFT
            session.set_regions(video, {"cage": parse_regions([self.options["regions"]])[""][0].box}, for_all=True)
        else:
            edit: dict[str, object] = {"action": "label"}
            if self.kind == "recordings":
                end = session.recordings.edited(video).seconds
                edit = {"action": "add", "start": end - 0.8, "end": end - 0.1}
            session.save([{"video": video.handle, "label": label, **edit}])
            is_repeated = session.store.digest == digest
        assert session.state()["is_stale"] or is_repeated

    @rule(
        step=st.sampled_from(["features", "training", "saving", "publishing"]), count=st.sampled_from([0, 1, 4, 26, 30])
    )
    def interrupt(self, step: str, count: int = 0) -> None:
        owner, name = {
            "features": (rows.RowWriter, "append"),
            "training": (api, "train"),
            "saving": (arguments, "write_options"),
            "publishing": (history, "publish"),
        }[step]
        original = getattr(owner, name)

        def stop(*arguments: Any, **options: Any) -> Any:
            if step != "features" or patched.call_count > count:
                raise KeyboardInterrupt
            return original(*arguments, **options)

        before = (self.run / "model.safetensors").read_bytes()
        self.in_use = set()
        with patch.object(owner, name, autospec=True, side_effect=stop) as patched:
            try:
                self.fit()
            except KeyboardInterrupt:
                assert (self.run / "model.safetensors").read_bytes() == before
        if step != "features":
            self.stored |= self.needed_features()

    @rule(dry_run=st.booleans())
    def try_other_options(self, dry_run: bool) -> None:
        options = {"folds": 4} | ({"regions": "other=8,8,16,16"} if self.kind == "recordings" else {})
        if dry_run:
            self.fit(dry_run=True, **options)
        else:
            self.refit()
            with pytest.raises(UserError, match="unknown"):
                self.fit(encoders="unknown", **options)

    @rule(index=INDICES, delete_others=st.booleans())
    def restore(self, index: int, delete_others: bool = False) -> None:
        saved = history.saved_models(self.run)
        number = list(saved)[index % len(saved)]
        history.restore_model(self.run, number)
        assert (self.run / "model.safetensors").read_bytes() == self.models.get(number, saved[number].read_bytes())
        for other in saved.keys() - {number} if delete_others else ():
            shutil.rmtree(saved[other].parent)

    @rule()
    def collect_garbage(self) -> None:
        if main(["gc", str(self.run), "--yes"]) == 0:
            self.stored &= self.in_use

    @rule(everything=st.booleans())
    def lose_cache(self, everything: bool) -> None:
        if everything:
            shutil.rmtree(self.run / "cache", ignore_errors=True)
        for path in sorted(self.run.glob("cache/features/*/*.npz"))[::2]:
            path.unlink()
        self.stored.clear()

    @rule()
    def export(self) -> None:
        self.refit()
        if not self.result.needs:
            load_model(self.run).export(self.folder / "export", onnx=False)
            np.testing.assert_equal(load_file(self.folder / "export/model.safetensors"), load_file(self.result.weights))
            assert not history.stale_export_warning(self.run)


@pytest.mark.parametrize(
    ("num_examples", "num_steps"),
    [(2, 4), pytest.param(8, 20, marks=pytest.mark.slow), pytest.param(90, 25, marks=pytest.mark.soak)],
    ids=["short", "medium", "long"],
)
def test_a_refit_equals_a_fresh_fit(num_examples: int, num_steps: int) -> None:
    # Shrinking would repeat hundreds of fits.
    options = {"phases": [Phase.generate], "suppress_health_check": list(HealthCheck), "report_multiple_bugs": False}
    try:
        limits = settings(
            derandomize=num_examples < 10, max_examples=num_examples, stateful_step_count=num_steps, **options
        )
        run_state_machine_as_test(Project, settings=limits)
    finally:
        print(dict(STEPS))


@pytest.fixture
def project() -> Iterator[Project]:
    project = Project()
    yield project
    project.teardown()


@pytest.mark.slow
def test_each_region_and_each_box_has_its_own_features(project: Project) -> None:
    def red_range(features: np.ndarray) -> float:
        return float(np.ptp(features[:, 0] - features[:, 1]))

    project.start("recordings")
    project.change_region(RIGHT)
    project.interrupt("features", 30)
    project.check()
    assert red_range(RunFeatures(project.run)["tint.mean"]) < 20

    project.move_project(copy=False)
    project.change_region(LEFT)
    events = project.fit().predictions
    starts = [event_start(video.seed) for video in project.videos.values()]
    assert list(events["start"]) == pytest.approx(starts, abs=0.6)

    regions = ["left=0,0,32,32", "right=32,0,32,32"]
    run = fit(project.video_folder, project.new_folder(), regions=regions, plugins=project.folder / "tint.py").run
    features = RunFeatures(run)
    is_left = features.samples["id"].str.endswith("left")
    assert red_range(features["tint.mean"][is_left]) > 80 > 20 > red_range(features["tint.mean"][~is_left])


@pytest.mark.slow
def test_an_edited_plugin_is_used_after_a_restart_and_leaves_loaded_models_alone(project: Project) -> None:
    project.start("clips", uses_dataframe=True)
    first = load_model(project.run)
    project.add_video("day0")
    for change in (project.edit_plugin, project.change_weights):
        change()
        project.write_sources(project.folder)
        with pytest.raises(UserError, match="tint"):
            load_model(project.run)
        project.check()

    assert len(project.result.predictions) == 7
    for model in (first, project.result.model):
        assert [model.predict(video_bytes("clips", seed)).topk(1)[0][0] for seed in (100, 101)] == ["gray", "red"]


@pytest.mark.slow
def test_the_features_command_gives_the_windows_that_the_model_was_trained_on(project: Project) -> None:
    project.start("recordings")
    stored = RunFeatures(project.run)
    video = Path(stored.samples["video"][0])
    with patch("flowdistill.inference.features.BLOCK_SECONDS", 2):
        assert main(["features", str(project.run), str(video), "--stride", "5", "-o", str(project.root / "out")]) == 0

    written = np.load(project.root / f"out/{video.stem}.npy")
    # Rows last 1/3 s and steps 1/2 s, so the first and the last row of each second lie within its two steps.
    expected = np.hstack([stored[feature.name] for feature in project.result.model.config.features])
    np.testing.assert_array_equal(np.delete(written, np.s_[1::3], axis=0), expected[:12])


@pytest.mark.slow
def test_an_encoder_error_is_not_blamed_on_the_video(project: Project) -> None:
    project.start("recordings")
    project.gain = 10**6
    with pytest.raises(UserError, match=r"^The features tint\.mean"):
        project.fit()


@pytest.mark.slow
def test_joined_files_trials_and_coders_survive_a_move(project: Project) -> None:
    project.start("recordings")
    project.add_video("day0")
    project.code(1, "Ann", trains=True)
    project.change_observations(joins_files=True, has_two_trials=True)
    project.review(0, "gray")
    project.move_project(copy=True)
    project.move_videos(rename=True)
    project.check()
    assert not project.result.needs


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["clips", "recordings"])
def test_two_tables_give_the_same_model_as_one(project: Project, kind: str) -> None:
    project.start(kind)
    project.divide_table()
    project.refit()
    project.move_project(copy=True)
    project.move_videos(rename=False)
    project.check()
    assert not project.result.needs


@pytest.mark.slow
def test_predict_reads_the_sheet_and_the_regions_as_fit_does(project: Project, monkeypatch: pytest.MonkeyPatch) -> None:
    def predict(*arguments: str) -> pd.DataFrame:
        assert main(["predict", "run", *arguments, "--timeline", "-o", "out.csv"]) == 0
        return pd.read_csv("out.csv").drop(columns=["path", "observation"])

    project.start("recordings")
    project.joins_files = True
    project.write_sources(project.folder)
    monkeypatch.chdir(project.folder)
    Path("sheet.csv").write_text("file,start,dose\n00[23]x.mp4,0.6,5\n")
    boxes = "".join(f"{name},cage,0,0,32,32\n" for name in project.videos)
    Path("boxes.csv").write_text(f"path,region,left,top,width,height\n{boxes}")
    result = fit("run", regions="boxes.csv", cores=1)

    held_out = pd.read_csv("run/held_out.csv").query("dose == 5")
    assert list(held_out["path"]) == ["../videos/day1/002x.mp4", "../videos/day1/003x.mp4"]
    assert list(held_out["start"]) == pytest.approx([3, 1], abs=0.6)
    assert all(Path(path).is_file() for path in result.predictions["path"])

    # The second file stands for its whole recording.
    events = predict("videos/day1/003x.mp4")
    assert list(events["region"]) == ["cage", "cage"]
    assert list(events["onset"]) == pytest.approx([2.4, 6.4], abs=0.6)
    for source in ("sheet.csv", "boxes.csv"):
        assert main(["predict", "run", "videos", "--timeline", "-o", source]) == 2

    for path in list(Path("videos").rename("disk").rglob("*.mp4")):
        path.rename(path.with_stem(f"{path.stem}y"))
    fit("run", videos="disk", cores=1)
    pd.testing.assert_frame_equal(predict("disk/day1/003xy.mp4"), events)
    pd.testing.assert_frame_equal(predict("--sheet", "sheet.csv"), events)


@pytest.mark.slow
def test_an_export_is_loaded_by_its_folder(project: Project) -> None:
    project.start("clips")
    with pytest.raises(UserError, match="does not exist"):
        load_model(project.folder / "export")
    with pytest.raises(UserError, match="holds no model"):
        load_model(project.folder)

    project.export()
    exported = load_model(project.folder / "export", plugins=[project.folder / "tint.py"])
    assert exported.digest == project.result.model.digest


@pytest.mark.slow
def test_review_gives_a_restored_model_the_features_of_its_own_encoders(project: Project) -> None:
    project.start("clips")
    new = pd.DataFrame({"path": ["videos/100.mp4", "videos/101.mp4"], "subset": "unlabeled"})
    for path in map(project.folder.joinpath, new["path"]):
        project.write_video(path, int(path.stem))
    labels = pd.concat([pd.read_csv(project.folder / "labels.csv").assign(subset="train"), new])
    labels.to_csv(project.folder / "labels.csv", index=False)
    first = fit(project.run, cores=1).weights

    # The new features have the same name and size, but red is in a different column.
    (project.folder / "tint.py").write_text(PLUGIN.format(shift=1))
    project.restart_python()
    assert fit(project.run, cores=1).weights != first
    history.restore_model(project.run, int(first.parent.name))
    project.collect_garbage()

    predicted = Session(project.run).results().query("source == 'predicted'")
    assert list(predicted["label"]) == ["gray", "red"]

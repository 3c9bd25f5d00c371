"""Check that a refit always gives the same model as a fresh run, and decodes only the videos that have changed.

A Hypothesis state machine changes a project on disk, and keeps its own description of what the project should contain.
Fresh runs are built from that description, so they share neither a cache nor stored options with the run under test.
The videos are tiny and a color encoder replaces the expensive built-in ones. The plots of the report are skipped.
"""

import json
import pkgutil
import shutil
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
import pytest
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
from flowdistill.fitting import fit as fit_module
from flowdistill.fitting import run_folder
from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.artifacts import atomic, fingerprint
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.utils.errors import TooFewLabels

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
INDICES = st.integers(0, 11)
SOURCE_HASHES = cache(fingerprint.source_hashes)
KINDS = ["clips", "recordings"] if find_spec("flowdistill.events") else ["clips"]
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
    expensive = {"motion", "activity"}
    names = EncoderOptions.encoder_names
    monkeypatch.setattr(EncoderOptions, "encoder_names", lambda *arguments: sorted(set(names(*arguments)) - expensive))
    if "recordings" in KINDS:
        monkeypatch.setattr("flowdistill.events.train.render_timelines", lambda *_, **__: "")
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
        self.annotated_seconds: float | None = None
        self.event_seconds = 2.0
        self.options: dict[str, Any] = {"backbone": "none"}
        self.unsaved_options: dict[str, Any] = {"backbone": "none", "plugins": self.folder / "tint.py"}
        self.plugin_changes: set[str] = set()
        self.was_run_renamed = False
        self.has_lost_videos = False

        self.stored: set[tuple[object, ...]] = set()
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
        if self.annotated_seconds:
            table = pd.concat([table, table[:1].assign(label="annotated", start=0, end=self.annotated_seconds)])
        return table.drop(columns=["file", "seed", "num_remuxes"])

    def write_sources(self, folder: Path, plugin: str = "tint") -> None:
        self.table([f"videos/{name}" for name in self.videos]).to_csv(folder / "labels.csv", index=False)
        (folder / f"{plugin}.py").write_text(PLUGIN.format(shift=self.shift))
        (folder / f"{plugin}.json").write_text(json.dumps([self.gain, 1, 1]))
        self.restart_python()

    def restart_python(self) -> None:
        """Do what a user does after editing, moving or replacing the plug-in."""
        forget_plugins(self.root)

    def record_plugin_change(self, change: str) -> None:
        """Name the plug-in again once it has been both edited and moved, since it could then be anybody's."""
        self.plugin_changes.add(change)
        if self.plugin_changes == {"edit", "move"}:
            self.unsaved_options["plugins"] = self.folder / "tint.py"

    def fit(self, **options: Any) -> FitResult:
        """Call `fit` as a user would, who passes only the options that have changed."""
        self.write_sources(self.folder)
        options = self.unsaved_options | options
        options["reset"] = [name for name, value in options.items() if value is None]
        if self.uses_dataframe:
            paths = [self.video_folder / video.file for video in self.videos.values()]
            arguments = (self.table(paths), self.run)
        else:
            arguments = (self.run,) if self.run.exists() else (self.folder / "labels.csv", self.run)
        try:
            return fit(*arguments, cores=1, **options)
        except UserError as error:
            if not self.has_lost_videos or "without them" not in str(error):
                raise
        return fit(*arguments, cores=1, overwrite=True, **options)

    def saved_files(self) -> dict[str, bytes]:
        """Read everything in the run that is not a cache."""
        return {
            path.name: path.read_bytes() for path in self.run.iterdir() if path.is_file() and path.suffix != ".lock"
        }

    def fresh_fit(self) -> FitResult:
        folder = self.new_folder()
        for name, video in self.videos.items():
            self.write_video(folder / "videos" / name, video.seed, video.num_remuxes)
        plugin = f"tint_{self.num_names}"
        self.write_sources(folder, plugin)
        return fit(folder / "labels.csv", folder / "run", cores=1, plugins=folder / f"{plugin}.py", **self.options)

    def needed_features(self) -> set[tuple[object, ...]]:
        window = self.options.get("window") or (2 if self.event_seconds == 2 else 1)
        return {(video.seed, video.num_remuxes, window, self.shift, self.gain) for video in self.videos.values()}

    def predict(self, model: Any, video: Path) -> np.ndarray:
        return (model.predict(video) if self.kind == "clips" else model.timeline(video)).probabilities

    def refit(self) -> FitResult | None:
        """Refit, and check that no unchanged video is decoded. Return None if there are too few labels."""
        decoder = "fitting.features.embed.extract_video" if self.kind == "clips" else "events.embed.read_windows"
        decoder = f"flowdistill.{decoder}"
        before = self.saved_files()
        try:
            with patch(decoder, wraps=pkgutil.resolve_name(decoder)) as decode:
                result = self.result = self.fit()
        except TooFewLabels:
            assert self.saved_files() == before
            return None
        assert decode.call_count <= len(self.needed_features() - self.stored)
        assert not result.rejected

        self.was_run_renamed = False
        self.unsaved_options.clear()
        self.in_use = self.needed_features()
        self.stored |= self.in_use
        return result

    def check(self) -> None:
        """Refit, and compare the features, the model and the predictions with those of a fresh run."""
        self.num_unchecked = 0
        result = self.refit()
        STEPS[f"comparisons of {self.kind}" if result else "too few labels"] += 1
        if result is None:
            with pytest.raises(TooFewLabels):
                self.fresh_fit()
            self.restart_python()
            return

        fresh = self.fresh_fit()
        features, fresh_features = RunFeatures(self.run), RunFeatures(fresh.run)
        for name in fresh_features.names:
            np.testing.assert_array_equal(features[name], fresh_features[name])
        current = self.run / "model.safetensors"
        np.testing.assert_equal(load_file(current), load_file(fresh.weights))
        assert read_metadata(current)["config"] == read_metadata(fresh.weights)["config"]
        np.testing.assert_equal(result.metrics, fresh.metrics)
        assert all(Path(file).is_relative_to(self.video_folder) for file in features.samples["video"])

        # The fresh model decodes the video, whereas the run looks up its stored features.
        video = self.video_folder / self.videos[self.pick(0)].file
        expected = self.predict(fresh.model, video)
        self.restart_python()
        np.testing.assert_allclose(self.predict(load_model(self.run), video), expected, atol=1e-3)
        shutil.rmtree(fresh.run.parent)

    @initialize(kind=st.sampled_from(KINDS), uses_dataframe=st.booleans(), interval=st.integers(3, 9))
    def start(self, kind: str, uses_dataframe: bool = False, interval: int = 1) -> None:
        self.kind = kind
        self.uses_dataframe = uses_dataframe
        self.interval = interval
        for _ in range(6 if kind == "clips" else 3):
            self.add_video("day1")
        self.result = self.fit()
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
        (self.video_folder / self.videos.pop(self.pick(index)).file).unlink()
        self.has_lost_videos = True

    @rule(index=INDICES, is_same_footage=st.booleans())
    def replace_video(self, index: int, is_same_footage: bool) -> None:
        video = self.videos[self.pick(index)]
        seed = video.seed if is_same_footage else self.new_number()
        self.videos[self.pick(index)] = replace(video, seed=seed, num_remuxes=video.num_remuxes + 1)
        self.write_video(self.video_folder / video.file, seed, video.num_remuxes + 1)

    @rule(index=INDICES)
    def rename_video(self, index: int) -> None:
        """Rename a video. The fit fails and names it, until the user has corrected the labels too."""
        video = self.videos[self.pick(index)]
        name = video.file.replace("x", "xz")
        (self.video_folder / video.file).rename(self.video_folder / name)
        before = self.saved_files()
        with pytest.raises(UserError, match=Path(video.file).name):
            self.fit()
        assert self.saved_files() == before

        del self.videos[video.file]
        self.videos[name] = replace(video, file=name)

    @precondition(lambda self: self.kind == "recordings")
    @rule(seconds=st.sampled_from([5.0, 5.5, None]))
    def change_annotated_time(self, seconds: float | None) -> None:
        self.annotated_seconds = seconds

    @rule(index=INDICES, label=st.sampled_from(["red", "gray", "other"]))
    def change_label(self, index: int, label: str) -> None:
        self.videos[self.pick(index)] = replace(self.videos[self.pick(index)], label=label)

    @rule(index=INDICES, group=st.sampled_from(["a", "z"]))
    def change_group(self, index: int, group: str) -> None:
        self.videos[self.pick(index)] = replace(self.videos[self.pick(index)], group=group)

    @rule(folds=st.sampled_from([2, 3, None]))
    def change_folds(self, folds: int | None) -> None:
        self.options["folds"] = self.unsaved_options["folds"] = folds

    @precondition(lambda self: self.kind == "recordings")
    @rule(window=st.sampled_from([1, 2, None]), event_seconds=st.sampled_from([1.0, 2.0]))
    def change_window(self, window: float | None, event_seconds: float) -> None:
        self.options["window"] = self.unsaved_options["window"] = window
        self.event_seconds = event_seconds

    @rule()
    def edit_plugin(self) -> None:
        self.shift = (self.shift + 1) % 3
        self.record_plugin_change("edit")

    @rule()
    def change_weights(self) -> None:
        self.gain = 3 - self.gain

    @rule(copy=st.booleans())
    def move_project(self, copy: bool) -> None:
        target = self.new_folder()
        # A copy of a run that has just been renamed could mean the labels of either project, so `fit` would refuse it.
        (shutil.copytree if copy and not self.was_run_renamed else shutil.move)(self.folder, target)
        self.run = target / self.run.relative_to(self.folder)
        if self.video_folder.is_relative_to(self.folder):
            self.video_folder = target / self.video_folder.relative_to(self.folder)
        self.folder = target
        self.record_plugin_change("move")
        self.restart_python()

    @rule()
    def move_run(self) -> None:
        if self.refit():
            self.run = self.run.rename(self.folder / f"run {self.new_number()}")
            self.was_run_renamed = True

    @rule()
    def move_videos(self) -> None:
        parent = self.new_folder()
        parent.mkdir()
        self.video_folder = self.video_folder.rename(parent / "videos")
        if not self.uses_dataframe:
            self.unsaved_options["videos"] = parent

    @rule(
        step=st.sampled_from(["features", "training", "saving", "publishing"]), count=st.sampled_from([0, 1, 4, 26, 30])
    )
    def interrupt(self, step: str, count: int = 0) -> None:
        owner, name = {
            "features": (rows.RowWriter, "append"),
            "training": (fit_module, "train"),
            "saving": (run_folder, "_write_weights"),
            "publishing": (run_folder, "write_options"),
        }[step]
        original = getattr(owner, name)

        def stop(*arguments: Any, **options: Any) -> Any:
            if step != "features" or patched.call_count > count:
                raise KeyboardInterrupt
            return original(*arguments, **options)

        before = self.saved_files()
        self.in_use = set()
        with patch.object(owner, name, autospec=True, side_effect=stop) as patched:
            try:
                self.fit()
            except TooFewLabels:
                return
            except KeyboardInterrupt:
                assert self.saved_files() == before
        if step != "features":
            self.stored |= self.needed_features()

    @rule(dry_run=st.booleans())
    def try_other_options(self, dry_run: bool) -> None:
        before = self.saved_files()
        with suppress(TooFewLabels):
            if dry_run:
                self.fit(dry_run=True, folds=4)
            else:
                with pytest.raises(UserError, match=r"unknown|one class"):
                    self.fit(encoders="unknown", folds=4)
        assert self.saved_files() == before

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
        if self.refit():
            load_model(self.run).export(self.folder / "export", onnx=False)
            np.testing.assert_equal(load_file(self.folder / "export/model.safetensors"), load_file(self.result.weights))
            assert not run_folder.stale_export_warning(self.run)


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


@pytest.mark.parametrize("kind", ["clips", pytest.param("recordings", marks=[pytest.mark.slow, pytest.mark.events])])
def test_a_project_survives_moves_a_renamed_video_and_interruptions(project: Project, kind: str) -> None:
    project.start(kind)
    project.move_project(copy=True)
    project.rename_video(0)
    project.add_video("day0")
    project.interrupt("features", 10 if kind == "recordings" else 0)
    project.move_videos()
    project.interrupt("saving")
    project.check()
    assert not project.unsaved_options


def test_videos_that_disappear_are_reported_and_add_up(project: Project, caplog: pytest.LogCaptureFixture) -> None:
    clips, run = project.folder / "clips", project.run
    project.kind = "clips"
    for seed in range(20):
        label = "rare" if seed < 2 else ["gray", "red"][seed % 2]
        project.write_video(clips / label / f"{seed:02d}x.mp4", seed)
    project.add_video("unused")
    project.write_sources(project.folder)
    fit(clips, run, backbone="none", plugins=project.folder / "tint.py", cores=1)

    def losses(**options: Any) -> list[str]:
        return [warning for warning in fit(run, cores=1, **options).warnings if "disappeared" in warning]

    # Neither a video in another class nor a deleted cache changes what counts as lost.
    (clips / "gray/02x.mp4").rename(clips / "red/renamed.mp4")
    (clips / "gray/04x.mp4").unlink()
    (clips / "red/03x.mp4").unlink()
    shutil.rmtree(run / "cache")
    (warning,) = losses()
    assert "2 of 20" in warning and "gray (1 of 9)" in warning and "red (1 of 9)" in warning

    (clips / "red/05x.mp4").unlink()
    before = project.saved_files()
    with pytest.raises(UserError, match=r"3 of 20.*--overwrite"):
        losses()
    assert losses(dry_run=True) and project.saved_files() == before
    assert losses(overwrite=True) and not losses(dry_run=True)

    shutil.rmtree(clips / "rare")
    with pytest.raises(UserError, match=r"rare \(2 of 2"):
        losses()
    shutil.rmtree(clips / "gray")
    with pytest.raises(TooFewLabels):
        losses()
    assert "gray (7 of 7" in caplog.text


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
@pytest.mark.events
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
@pytest.mark.events
def test_an_encoder_error_is_not_blamed_on_the_video(project: Project) -> None:
    project.start("recordings")
    project.gain = 10**6
    with pytest.raises(UserError, match=r"^The features tint\.mean"):
        project.fit()


@pytest.mark.slow
def test_an_export_is_loaded_by_its_folder(project: Project) -> None:
    project.start("clips")
    with pytest.raises(UserError, match=r"export is missing\.$"):
        load_model(project.folder / "export")
    with pytest.raises(UserError, match="holds no model"):
        load_model(project.folder)

    project.export()
    exported = load_model(project.folder / "export", plugins=[project.folder / "tint.py"])
    assert exported.digest == project.result.model.digest

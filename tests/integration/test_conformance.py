"""Run the same checks on every kind of clip classifier and on its export, as scikit-learn does with its estimators.

The models are trained by the real commands, on segments of recordings. To cover a new kind, add it to ``MODELS``. What
only models from ``fit`` can do is listed in docs/using.md. The checks of the routes and of the exported script's
environment also cover event models.
"""

import multiprocessing
import re
import shlex
import shutil
import subprocess
import tracemalloc
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import cv2
import numpy as np
import pandas as pd
import pytest
from ffmpeg_command import ffmpeg
from known_models import color_meter
from model_card import run_script
from routes import assert_clip_routes_agree, assert_damage_is_reported, assert_event_routes_agree
from scipy.special import expit, softmax
from small_fit import CLASSES, flowdistill, square_frames, write_video
from surroundings import require

from flowdistill import Predictor, UserError, load_model
from flowdistill.__main__ import main
from flowdistill.runs.distill_folder import DistillFolder
from pipeline_lib.tasks.classification.scores import ScoreFile

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

MODELS = {"fit": "run", "student": "d3d", "s3dg": "d3d/baseline"}
SECONDS = 0.8
FRAMES = 12
# With this preset, the student's members differ in their frame formats and in how they sample frames.
DISTILLATION = {
    "preset": "gpu",
    "model": {"name": "s3dg_slim", "options": {"depth_multiplier": 0.0625, "min_depth": 4}},
    "init_from": "random",
    "overrides": {
        "steps": 4,
        "global_batch_size": 2,
        "micro_batch_size": 2,
        "precise_bn_batches": 8,
        "sampling": {"crop": 112, "short_side": [128, 160]},
        "schedule": {"warmup_steps": 1, "lr": 0.02},
    },
    "motion_overrides": {"steps": 20},
}
UNSUITABLE = {
    "too long": "tpad=start_mode=clone:stop_mode=clone:start_duration=1:stop_duration=1",
    "too short": "trim=end_frame=3",
    "low frame rate": "fps=5",
    "too wide": "scale=288:72,setsar=1",
    "too narrow": "scale=48:96,setsar=1",
}
SUITABLE = {"same": "null", "larger": "scale=192:144", "faster camera": "fps=30"}


@dataclass
class Model:
    """A trained model in the project ``folder``. ``path`` is what the user passes to a command."""

    kind: str
    folder: Path
    path: Path
    export: Path
    predictor: Predictor

    def run(self, *arguments: object, status: int = 0) -> None:
        assert main(["predict", str(self.path), *map(str, arguments), "--cores", "1"]) == status

    def table(self, *arguments: object, status: int = 0) -> pd.DataFrame:
        self.run(*arguments, "-o", "out.csv", status=status)
        return pd.read_csv("out.csv", dtype=str, keep_default_na=False)


def recording(seed: int) -> np.ndarray:
    """Render four actions in a row: falling and rising in white, and then in red."""
    colors = (230, 230, 230), (250, 30, 30)
    return np.concatenate([square_frames(label, seed, color) for color in colors for label in CLASSES])


def retimed(frames: np.ndarray, fps: float) -> np.ndarray:
    """Interpolate frames at 15 fps to another rate, so that no two frames are the same."""
    before, fractions = np.divmod(np.arange(round(len(frames) * fps / 15)) * 15 / fps, 1)
    pairs = [(frames[index], frames[min(index + 1, len(frames) - 1)]) for index in before.astype(int)]
    return np.stack([cv2.addWeighted(a, 1 - t, b, t, 0) for (a, b), t in zip(pairs, fractions, strict=True)])


def train(folder: Path, multi_label: bool, fps: int) -> None:
    rows = []
    for take in range(7):
        write_video(folder / f"videos/{take}.mp4", retimed(recording(take), fps), fps)
        for number, label in enumerate(CLASSES * 2):
            labels = f"{label}|red" if multi_label and number > 1 else label
            times = round(number * SECONDS, 1), round((number + 1) * SECONDS, 1)
            rows.append((f"videos/{take}.mp4", labels, *times, "train" if take else "test"))
    table = pd.DataFrame(rows, columns=["path", "label", "start", "end", "subset"])
    table.to_csv(folder / "labels.csv", index=False)
    table.replace("test", "validation").to_csv(folder / "distill.csv", index=False)

    flowdistill(folder, "fit", "labels.csv", "-o", "run", "--kind=clips", "--backbone=none", "--cores=1")
    settings = DISTILLATION | {"objective": {"multi_label": multi_label}}
    options = [f"--set=distillations.mine.{key}={value}" for key, value in settings.items()]
    options += ["--set=recipes.motion_fisher.min_steps=8", "--set=recipes.motion_fisher.epochs=1"]
    (folder / "screen.txt").write_text(
        flowdistill(folder, "distill", "distill.csv", "-o", "d3d", *options, "--cores=1")
    )
    for kind, name in MODELS.items():
        load_model(folder / name).export(folder / "exports" / kind, pytorch=False)


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Callable[..., Path]:
    @cache
    def project(labels: str, fps: int = 15) -> Path:
        folder = tmp_path_factory.mktemp(labels)
        train(folder, labels == "multi_label", fps)
        return folder

    return project


@pytest.fixture(params=["single_label", "multi_label"])
def project(request: pytest.FixtureRequest, trained, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return trained(request.param)


@pytest.fixture(params=[*MODELS, *(f"{kind}_export" for kind in MODELS)])
def model(request: pytest.FixtureRequest, project: Path) -> Model:
    kind = request.param.removesuffix("_export")
    export = project / "exports" / kind
    path = project / MODELS[kind] if kind == request.param else export
    return Model(kind, project, path, export, load_once(path))


load_once = cache(load_model)
once_per_kind = pytest.mark.parametrize("model", MODELS, indirect=True)


@pytest.fixture(scope="module")
def footage(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("footage")
    clip = write_video(tmp_path_factory.mktemp("source") / "clip.mp4", square_frames("rise", 50))
    for name, filters in (SUITABLE | UNSUITABLE).items():
        ffmpeg("-i", clip, "-vf", filters, "-qp", 0, folder / f"{name}.mp4")
    (folder / "broken.mp4").write_bytes(clip.read_bytes()[:500])
    ffmpeg("-i", clip, "-c", "copy", "-movflags", "faststart", folder / "cut.mp4")
    (folder / "cut.mp4").write_bytes((folder / "cut.mp4").read_bytes()[:-200])
    return folder


def evaluated(model: Model) -> np.ndarray:
    """Return the evaluation's probabilities for the four actions of the held-out recording."""
    if model.kind == "fit":
        return pd.read_csv(model.folder / "run/held_out.csv").sort_values("start").filter(like="probability_").values
    (path,) = model.folder.glob(f"d3d/output/evaluations/*_{model.kind.replace('s3dg', 'baseline')}/1-0/*/scores.h5")
    scores = ScoreFile(path)
    logits = np.stack([clips.logits for clips in scores.clips(sorted(scores.ids))])
    return (expit(logits) if "red" in scores.classes else softmax(logits, axis=-1)).mean(axis=1)


def test_the_held_out_table_gets_the_probabilities_of_the_evaluation(model: Model) -> None:
    table = model.table(model.folder / MODELS[model.kind].partition("/")[0] / "held_out.csv", "--top=3")
    predicted = table.pivot(index="start", columns="label", values="probability").astype(float)
    expected = evaluated(model)
    assert np.ptp(expected, axis=0).max() > 0.002
    np.testing.assert_allclose(predicted, expected, atol=2e-4)
    assert not any(table["warning"])


def test_unsuitable_and_unreadable_videos_are_flagged(model: Model, footage: Path, capsys) -> None:
    copies = [shutil.copy(footage / "too long.mp4", f"copy{number}.mp4") for number in range(2)]
    table = model.table(footage, *copies, "--top=1", status=1)
    table.index = [Path(video).stem for video in table["video"]]
    messages = capsys.readouterr().err

    assert table.loc["broken", "problem"] and not table.loc["broken", "label"]
    assert not any(table.loc[list(SUITABLE), "warning"])
    for reason in UNSUITABLE:
        warning = table.loc[reason, "warning"]
        assert warning.startswith(reason) and messages.count(warning) == 1
    assert table.loc["copy1", "warning"] and table.loc["cut", "warning"]
    assert bool(table.loc["same", "unfamiliar"]) == (model.kind == "fit")


def test_frames_in_memory_and_streams_are_flagged_too(model: Model, footage: Path, caplog) -> None:
    frames = recording(50)
    assert not model.predictor.predict(frames[:FRAMES], fps=15).warning
    for prediction in (
        model.predictor.predict(frames, fps=15),
        next(model.predictor.stream(iter(frames[::3]), fps=5)),
        next(model.predictor.stream(iter(frames), fps=15, window=3)),
    ):
        assert prediction.warning and prediction.warning in caplog.text
    assert all(model.table(footage / "low frame rate.mp4", "--timeline")["warning"])


@once_per_kind
def test_the_exported_script_prints_the_table_of_predict(model: Model, footage: Path) -> None:
    assert (model.export / "predict.py").read_bytes() == (model.folder / "exports/fit/predict.py").read_bytes()
    tables = model.table(footage, status=1), pd.DataFrame(run_script(model.export, footage, status=1))
    for table in tables:
        table["problem"] = table["problem"] != ""
        table["probability"] = pd.to_numeric(table["probability"])
    pd.testing.assert_frame_equal(*tables, atol=5e-3 if model.kind == "fit" else 2e-4)


@once_per_kind
def test_the_model_card_states_the_ranges_and_the_runtime(model: Model) -> None:
    card = (model.export / "README.md").read_text("utf-8")
    assert all(text in card for text in ("0.8 to 0.8", "15 to 15", "| 1.3", "ONNX Runtime 1."))


def test_a_timeline_and_a_stream_classify_each_action_of_a_recording(model: Model) -> None:
    video = model.folder / "videos/0.mp4"
    windows = list(model.predictor.stream(video, every=SECONDS))
    assert [window.second for window in windows] == pytest.approx(SECONDS * np.arange(1, 5))
    streamed = np.array([window.probabilities for window in windows])
    np.testing.assert_allclose(streamed, evaluated(model), atol=1e-3)

    outputs = [f"--output=out{suffix}" for suffix in (".vtt", ".html")]
    events = model.table(video, "--timeline", "--every", SECONDS, *outputs, "--probabilities=p.csv")
    assert all(Path(option.partition("=")[2]).stat().st_size for option in outputs)
    assert "warning" not in events and all(events["unfamiliar"]) == (model.kind == "fit")
    frames = pd.read_csv("p.csv")
    for column, name in enumerate(model.predictor.classes):
        expected = np.interp(np.arange(4 * FRAMES) + 0.5, (np.arange(4) + 0.5) * FRAMES, streamed[:, column])
        np.testing.assert_allclose(frames[name], expected, atol=2e-4)
    for number, window in enumerate(windows):
        second = (number + 0.5) * SECONDS
        is_active = (pd.to_numeric(events["start"]) < second) & (pd.to_numeric(events["end"]) > second)
        assert set(events["label"][is_active]) - {"background"} == {label for label, _ in window.labels}


def scrolling(fps: float, seconds: int) -> tuple[np.ndarray, list[tuple[int, int]]]:
    """Render a noisy strip that moves down, but up for 3 of every 7 seconds. Return its frames and those events."""
    random = np.random.default_rng(seconds)
    texture = cv2.resize(np.random.default_rng(0).integers(10, 245, (12, 16, 3), np.uint8), (96, 72))
    times = np.arange(round(fps * seconds)) / fps
    frames = np.stack([texture] * len(times))
    for frame, shift in zip(frames, np.where(times % 7 >= 4, -30, 30).cumsum() / fps, strict=True):
        frame[:, 36:60] = np.roll(texture[:, 36:60], round(shift), axis=0)
    events = [(start, start + 3) for start in range(4, seconds - 2, 7)]
    return frames + random.integers(0, 8, (*frames.shape[:3], 1), np.uint8), events


@pytest.fixture(scope="module")
def any_model(trained, tmp_path_factory: pytest.TempPathFactory) -> Callable[[str, int], Path]:
    """Return a function from a kind of model and the frame rate of its training videos to the model's folder."""

    @cache
    def model(kind: str, fps: int) -> Path:
        if kind != "events":
            return (trained("single_label") if fps == 15 else trained("single_label", fps)) / MODELS[kind]
        folder = tmp_path_factory.mktemp("events")
        frames, events = scrolling(fps, 43)
        write_video(folder / "a.mp4", frames, fps)
        pd.DataFrame(events, columns=["start", "end"]).assign(path="a.mp4", label="up").to_csv(
            folder / "a.csv", index=False
        )
        flowdistill(folder, "fit", "a.csv", "-o", "run", "--folds=2", "--cores=1")
        return folder / "run"

    return model


every_kind = pytest.mark.parametrize("kind", [*MODELS, pytest.param("events", marks=pytest.mark.events)])


@every_kind
@pytest.mark.parametrize("training_fps", [15, 50])
@pytest.mark.parametrize("fps", [8, 15, 24, 50])
def test_the_same_frames_give_the_same_answer_by_every_route(any_model, kind, training_fps, fps, tmp_path) -> None:
    model = load_once(any_model(kind, training_fps))
    if kind == "events":
        assert_event_routes_agree(model, scrolling(fps, 12)[0], fps, tmp_path, fps == training_fps)
    else:
        assert_clip_routes_agree(model, retimed(recording(50)[3:23], fps), fps, tmp_path, fps == training_fps)


def timeline_of(model: Predictor, video: Path) -> np.ndarray:
    return model.timeline(video).probabilities


@every_kind
def test_a_predictor_that_has_been_used_can_be_sent_to_a_worker(any_model, kind: str, tmp_path) -> None:
    model = load_once(any_model(kind, 15))
    videos = [write_video(tmp_path / f"{name}.mp4", scrolling(15, 6)[0]) for name in ("here", "there")]
    expected = timeline_of(model, videos[0])
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        np.testing.assert_allclose(pool.submit(timeline_of, model, videos[1]).result(), expected, atol=1e-5)


@every_kind
@pytest.mark.parametrize(
    ("suffix", "codec"), [(".avi", "mjpeg"), (".ts", "libx264"), (".mkv", "libx264"), (".mp4", "libx264")]
)
def test_every_route_reports_a_truncated_recording(any_model, kind: str, suffix: str, codec: str, tmp_path) -> None:
    path = tmp_path / f"cut{suffix}"
    ffmpeg(
        "-i",
        write_video(tmp_path / "a.mp4", scrolling(15, 3)[0]),
        "-c:v",
        codec,
        "-g",
        1,
        "-movflags",
        "faststart",
        path,
    )
    path.write_bytes(path.read_bytes()[: path.stat().st_size * 6 // 10 | 1])
    assert assert_damage_is_reported(load_once(any_model(kind, 15)), path, judge=color_meter())


@pytest.fixture(scope="module", params=["newest", "oldest"])
def edge_python(request: pytest.FixtureRequest, trained, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Install the Python and the packages that a model card asks for, and nothing else."""
    require("micromamba")
    card = (trained("single_label") / "exports/fit/README.md").read_text("utf-8")
    (version,) = re.findall(r"Python (3\.\d+) or newer", card)
    packages = shlex.split(re.findall(r"pip install (.*)", card)[0])
    if request.param == "oldest":
        packages = [package.replace(">=", "~=") + ".0" for package in packages]

    prefix = tmp_path_factory.mktemp("edge") / "environment"
    subprocess.run(
        ["micromamba", "create", "-qy", "--no-pyc", "-p", prefix, "-c", "conda-forge", f"python={version}", "pip"],
        check=True,
    )
    subprocess.run([prefix / "bin/python", "-m", "pip", "install", "-q", "--no-compile", *packages], check=True)
    return prefix / "bin/python"


@every_kind
def test_the_export_runs_with_the_python_and_the_packages_of_its_card(any_model, kind, edge_python, tmp_path) -> None:
    model = load_once(any_model(kind, 15))
    if kind != "events":
        video = write_video(tmp_path / "video.mp4", square_frames("rise", 50))
        rows = run_script(any_model("fit", 15).parent / "exports" / kind, video, python=edge_python)
        printed = {row["label"]: float(row["probability"]) for row in rows}
        assert printed == pytest.approx(dict(model.predict(video).topk()), abs=5e-3)
        return

    model.export(tmp_path)
    timeline = model.timeline(write_video(tmp_path / "video.mp4", scrolling(15, 12)[0]))
    script = re.findall(r"```python\n(.*?)```", (tmp_path / "README.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("print(timeline(", 'numpy.savez("out.npz", *timeline(')
    subprocess.run([edge_python, "-E", "-c", script], cwd=tmp_path, check=True)
    probabilities, _ = np.load(tmp_path / "out.npz").values()
    np.testing.assert_allclose(probabilities, timeline.resample(16 / timeline.window, 12).probabilities, atol=0.05)


@once_per_kind
@pytest.mark.parametrize("project", ["single_label"], indirect=True)
def test_sound_that_outlasts_the_frames_is_not_taken_for_damage(model: Model) -> None:
    silent = write_video(Path("silent.mp4"), np.tile(recording(0), (2, 1, 1, 1)))
    sound = f"sine=duration={model.predictor.timeline(silent, every=SECONDS).seconds + 5}"
    for path in (Path("sound.mp4"), Path("sound.mkv"), Path("sound.flv")):
        codecs = ["-c:v", "libx264", "-qp", 0, "-g", 1, "-c:a", "aac", "-b:a", "8k"]
        ffmpeg("-i", silent, "-f", "lavfi", "-i", sound, *codecs, "-movflags", "faststart", path)
        assert not model.predictor.timeline(path, every=SECONDS).warning

        path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
        assert model.predictor.timeline(path, every=SECONDS).warning


def test_missing_time_is_not_scored(model: Model) -> None:
    write_video(Path("all.mp4"), recording(0))
    ffmpeg("-i", "all.mp4", "-vf", "select='not(between(n,24,35))'", "-fps_mode", "passthrough", "-qp", 0, "gap.mp4")
    timeline = model.predictor.timeline("gap.mp4", every=SECONDS)

    np.testing.assert_allclose(timeline.probabilities[0], evaluated(model)[0], atol=1e-3)
    assert timeline.missing == ((1.6, 2.4),) and not timeline.active[24:36].any() and not timeline.warning


@once_per_kind
@pytest.mark.parametrize("project", ["single_label"], indirect=True)
def test_a_timeline_does_not_keep_the_frames(model: Model) -> None:
    peaks = []
    for repeats in (3, 3, 30):
        video = write_video(Path(f"{repeats}.mp4"), np.tile(recording(0), (repeats, 1, 1, 1)))
        tracemalloc.start()
        model.predictor.timeline(video, every=8)
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    # Even as a JPEG, a frame takes more than 1,500 bytes.
    assert (peaks[2] - peaks[1]) / (27 * 4 * FRAMES) < 500


@once_per_kind
def test_an_interrupted_command_repeats_only_unfinished_and_changed_videos(model: Model, monkeypatch) -> None:
    for name in "abc":
        write_video(Path(f"{name}.mp4"), recording(ord(name)))
    Path("clips.csv").write_text("path,start,end\na.mp4,0,0.8\nb.mp4,0,0.8\nc.mp4,0,0.8\na.mp4,0.8,1.6\n")
    predict = Predictor.predict
    calls = []

    def interrupt_once(self: Predictor, video: str, **options: object) -> object:
        calls.append(video[0])
        if len(calls) == 3:
            raise KeyboardInterrupt
        return predict(self, video, **options)

    monkeypatch.setattr(Predictor, "predict", interrupt_once)
    with pytest.raises(KeyboardInterrupt):
        model.table("clips.csv", "--top=1")
    write_video(Path("b.mp4"), recording(0))
    table = model.table("clips.csv", "--top=1")
    assert calls[3:] == list("bca") and list(table["start"]) == ["0.0", "0.0", "0.0", "0.8"]
    assert float(table["probability"][1]) == pytest.approx(evaluated(model)[0].max(), abs=2e-4)


@once_per_kind
def test_no_output_replaces_the_labels_or_another_file_of_the_user(model: Model, footage: Path) -> None:
    labels = model.folder / ("labels.csv" if model.kind == "fit" else "distill.csv")
    Path("clips.csv").write_text(f"path\n{footage}/same.mp4\n")
    for output in (labels, "clips.csv"):
        model.run("clips.csv", "-o", output, status=2)

    Path("README.md").write_text("mine")
    with pytest.raises(UserError, match="README"):
        model.predictor.export(".")


@once_per_kind
def test_a_copy_of_the_weights_keeps_its_limits_and_is_refused_if_damaged(model: Model, footage: Path) -> None:
    copy = Path(shutil.copy(model.predictor.members[-1].path, "copy.safetensors"))
    assert load_model(copy).predict(footage / "too long.mp4").warning

    content = bytearray(copy.read_bytes())
    content[-5] ^= 1
    copy.write_bytes(content)
    with pytest.raises(UserError, match="copy"):
        load_model(copy)


def test_distill_notices_an_export_of_earlier_weights(project: Path) -> None:
    folder = DistillFolder(Path(shutil.copytree(project / "d3d", "d3d")))
    shutil.copytree(project / "exports/student", "d3d/export")
    assert not folder.stale_exports()
    shutil.copy(*(folder.layout.weights(f"distill_mine_{name}", 1, 0) for name in ("teacher", "baseline")))
    assert folder.stale_exports() == [Path("d3d/export")]


def test_distill_suggests_a_timeline_for_segments(project: Path) -> None:
    screen = (project / "screen.txt").read_text().replace("\\\n", "")
    (command,) = re.findall(r"flowdistill (predict .*--timeline)", screen)
    assert "0.mp4," in flowdistill(project, *shlex.split(command))

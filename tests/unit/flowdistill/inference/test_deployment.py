"""Check that a deployed model or ensemble reproduces its evaluation with default options."""

import json
import os
import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

import numpy as np
import pytest
import torch
from ffmpeg_command import ffmpeg
from hypothesis import given, settings
from hypothesis import strategies as st
from known_models import color_meter, record
from model_card import run_script
from scipy.special import expit, softmax
from small_tree import CLASSES, NUM_SHARDS, frames_of, make_tree, training_spec, with_tiny_model, write_video

from flowdistill import ClipDataset, UserError, load_model
from flowdistill.__main__ import main
from flowdistill.inference import standalone
from flowdistill.inference.load import average_models
from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.evaluations import remember_protocols
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import EnsembleSpec, EvaluationSpec, FramesSpec, TrainingSpec
from pipeline_lib.config.objectives import Classification
from pipeline_lib.evaluation.ensemble import evaluate_ensemble
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.loading.sampling import video_requests
from pipeline_lib.loading.training_clips import summarize_clips
from pipeline_lib.models.build import build_network
from pipeline_lib.models.io import save_weights
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.video import file_frames
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.extract_frames import extract_frames

FORMATS = {"native": FrameFormat(short_side=40), "slow": FrameFormat(short_side=48, fps=10, normalize_contrast=True)}
PROTOCOLS = {
    "six": EvalConfig(num_clips=2, num_crops=3),
    "whole": EvalConfig(num_clips="all_frames", min_frames=12, pad_mode="pad", crop=36, reverse=True),
}
# The frames, height, width and frame rate of each video. The last two are evaluated.
VIDEOS = [(9, 40, 40, 25), (9, 40, 40, 25), (31, 54, 96, 25), (10, 80, 44, 8)]


@dataclass
class Lab:
    """An output root with frames from video files, in which networks with random weights are evaluated."""

    layout: Layout
    videos: list[Path]
    task: str = "classification"

    def train(self, name: str, frame_format: str = "native", seed: int = 0) -> TrainingSpec:
        spec = with_tiny_model(training_spec(name, objective=Classification(multi_label=self.task == "multi_label")))
        spec = spec.model_copy(update={"frame_format": frame_format, "protocol": PROTOCOLS["six"]})
        torch.manual_seed(sum(name.encode()) + seed)
        network = build_network(spec.model, len(CLASSES), "rgb")
        # Make the probabilities differ clearly between views.
        *_, classifier, _ = network.parameters()
        torch.nn.init.normal_(classifier)
        with torch.no_grad():
            classifier /= network.eval()(torch.rand(2, 3, 8, 32, 32) * 2 - 1).std()

        config = InferenceConfig.from_training(spec, CLASSES, FORMATS[frame_format].model_dump())
        metadata = {"config": config.model_dump(mode="json"), "specification": spec.model_dump(mode="json")}
        save_weights(self.layout.weights(name, 1, 0), network.state_dict(), metadata | {"provenance": {}})
        self.evaluate(spec, "six")
        return spec

    def evaluate(self, training: TrainingSpec, protocol: str) -> None:
        spec = EvaluationSpec(task=self.task, training=training, protocol_name=protocol, protocol=PROTOCOLS[protocol])
        evaluate(spec, self.layout.root, self.layout.evaluation(*spec.path_parts), num_workers=0)

    def train_ensemble(self, second_format: str = "native", average: str = "scores") -> dict:
        self.train("a")
        self.train("b", second_format)
        return self.combine(average)

    def combine(self, average: str = "scores") -> dict:
        names = {"experiment": "both", "split": 1, "seed": 0, "members": ["a/1-0", "b/1-0"], "protocol_name": "six"}
        spec = EnsembleSpec(**names, task=self.task, average=average, protocol=PROTOCOLS["six"])
        return evaluate_ensemble(spec, self.layout.root, self.layout.evaluation("both", 1, 0, "six"))

    def evaluated(self, name: str, protocol: str = "six") -> np.ndarray:
        scores = ScoreFile(self.layout.scores(name, 1, 0, protocol))
        logits = np.stack([clips.logits for clips in scores.clips(scores.ids)])
        return (expit(logits) if self.task == "multi_label" else softmax(logits, axis=-1)).mean(axis=1)

    def predicted(self, name: str | Path) -> np.ndarray:
        model = load_model(name, self.layout.root)
        return np.stack([model.predict(video).probabilities for video in self.videos])


@pytest.fixture(scope="module")
def extracted(tmp_path_factory: pytest.TempPathFactory) -> Lab:
    folder = tmp_path_factory.mktemp("deployment")
    layout = make_tree(folder / "output", len(VIDEOS))
    entries = []
    for number, (*shape, fps) in enumerate(VIDEOS):
        path = folder / f"v{number:02d}.mkv"
        write_video(frames_of(number, *shape), fps, path)
        entries.append({"id": path.stem, "path": str(path), "fps": fps, "num_frames": shape[0]})

    for number, shard in enumerate(shard_names(NUM_SHARDS)):
        write_shard_list(layout.shard_list("tiny", shard), "tiny", shard, entries[number::NUM_SHARDS])
        for name, frames in FORMATS.items():
            spec = FramesSpec(dataset="tiny", frame_format=name, frames=frames, on_decode_error="reject")
            extract_frames(spec, layout.shard_list("tiny", shard), layout.frames("tiny", name, shard), 1)
    return Lab(layout, sorted(folder.glob("*.mkv"))[2:])


@pytest.fixture
def lab(extracted: Lab, tmp_path: Path) -> Lab:
    return Lab(Layout(shutil.copytree(extracted.layout.root, tmp_path / "output")), extracted.videos)


def assert_close(actual: object, expected: object, atol: float = 1e-5) -> None:
    np.testing.assert_allclose(actual, expected, atol=atol, rtol=0)


def test_a_model_follows_its_main_protocol_wherever_it_is_taken(lab: Lab, tmp_path: Path) -> None:
    lab.evaluate(lab.train("a"), "whole")
    assert np.abs(lab.evaluated("a") - lab.evaluated("a", "whole")).max() > 0.01
    assert_close(lab.predicted(shutil.copy(lab.layout.weights("a", 1, 0), tmp_path)), lab.evaluated("a"))

    digests = set()
    for protocol in ("whole", "six"):
        remember_protocols(lab.layout, {"a": protocol})
        lab.layout = Layout(lab.layout.root.rename(tmp_path / protocol))
        model = load_model("a", lab.layout.root)
        model.export(tmp_path / "export", onnx=False, pytorch=False)
        digests.add(model.digest)

        for name in ("a", tmp_path / "export"):
            assert_close(lab.predicted(name), lab.evaluated("a", protocol))
        logits = model.model(model.preprocess(lab.videos[0]))
        assert_close(logits.softmax(dim=1).mean(dim=0), lab.evaluated("a", protocol)[0])
        assert_close(model.features(lab.videos[0], layer="logits"), logits)
        assert_close(model.model(ClipDataset.from_model(model, "validation")[0]["views"]), logits)
        assert next(model.stream(lab.videos[0])).num_clips == len(logits)
        assert model.predict(lab.videos[0], num_clips=3).num_clips == 3 * PROTOCOLS[protocol].num_crops
    # An interrupted `predict` must not resume with the results of the other protocol.
    assert len(digests) == 2


@pytest.mark.parametrize(
    ("task", "second_format", "average"),
    [("classification", "native", "logits"), ("classification", "slow", "logits"), ("multi_label", "slow", "scores")],
)
def test_an_ensemble_reproduces_its_evaluation(lab: Lab, task: str, second_format: str, average: str, capsys) -> None:
    lab.task = task
    lab.train_ensemble(second_format, average)
    with patch.object(file_frames, "decode_safely", wraps=file_frames.decode_safely) as decode:
        assert_close(lab.predicted("both"), lab.evaluated("both"))
    assert decode.call_count == len(lab.videos)

    assert main(["predict", "both", str(lab.videos[0]), "--root", str(lab.layout.root), "--json"]) == 0
    printed = {entry["label"] for entry in json.loads(capsys.readouterr().out)["classes"]}
    threshold = 0.5 if task == "multi_label" else 0
    assert printed == set(np.array(CLASSES)[lab.evaluated("both")[0] >= threshold])


def test_a_member_keeps_the_views_of_its_own_evaluation(lab: Lab) -> None:
    lab.train("a")
    spec = EvaluationSpec(task=lab.task, training=lab.train("b"), protocol_name="six", protocol=PROTOCOLS["whole"])
    evaluate(spec, lab.layout.root, lab.layout.evaluation(*spec.path_parts), num_workers=0)
    lab.combine()
    assert_close(lab.predicted("both"), (lab.evaluated("a") + lab.evaluated("b")) / 2)


def test_an_ensemble_weights_its_members_and_notices_when_one_changes(lab: Lab, caplog) -> None:
    metrics = lab.train_ensemble()
    for weight in (0.25, 0):
        write_checked_json(lab.layout.metrics("both", 1, 0, "six"), metrics | {"weights": [weight, 1 - weight]})
        assert_close(lab.predicted("both"), weight * lab.evaluated("a") + (1 - weight) * lab.evaluated("b"))
    assert "b/1-0" not in caplog.text

    lab.train("b", seed=1)
    assert [member.name for member in load_model("both", lab.layout.root).members] == ["b"]
    assert "b/1-0" in caplog.text


def test_an_ensemble_streams_and_embeds_with_the_frame_format_of_each_member() -> None:
    members = [color_meter(frame_format=frame_format) for frame_format in FORMATS.values()]
    ensemble = average_models(members)
    frames = frames_of(0, 75, 48, 64) // 2

    first, second, both = (
        list(model.stream(iter(frames), window=1, every=1, fps=25)) for model in (*members, ensemble)
    )
    assert [prediction.second for prediction in both] == [1, 2, 3]
    for a, b, mean in zip(first, second, both, strict=True):
        assert_close(mean.probabilities, (a.probabilities + b.probabilities) / 2)

    assert_close(ensemble.features(frames, fps=25), torch.cat([member.features(frames, fps=25) for member in members]))
    for needs_one_network in (lambda: ensemble.model, lambda: ensemble.gradcam(frames)):
        with pytest.raises(UserError, match="meter, meter"):
            needs_one_network()
    with pytest.raises(UserError, match="classes"):
        average_models([members[0], color_meter(classes=("green", "red", "blue"))])


def test_an_ensemble_has_a_timeline_and_the_strictest_limits_of_its_members(tmp_path: Path) -> None:
    members = [color_meter({"spacing": "segments"}), color_meter(frame_format=FORMATS["slow"])]
    members[0].adapter.training_clips = summarize_clips([1.0] * 50 + [60.0], [10], [1.5])
    ensemble = average_models(members)
    frames = np.repeat(200 * np.eye(3, dtype=np.uint8), 10, axis=0)[:, None, None].repeat(32, 1).repeat(48, 2)
    video = record(tmp_path / "colors.mkv", frames)

    events = ensemble.timeline(video).events
    assert [event.label for event in events] == ["red", "green", "blue"]
    assert_close([event.end for event in events], [1, 2, 3], atol=0.11)
    assert ensemble.predict(video).warning and not members[1].predict(video).warning
    assert ensemble.predict(frames[:4], fps=4).warning and not members[0].predict(frames[:4], fps=4).warning

    middle = ensemble.predict(video, segment=(1, 2))
    assert middle.labels[0][0] == "green" and not middle.warning

    assert "past the end" in ensemble.predict(video, segment=(1, 50)).warning
    assert not np.allclose(ensemble.features(video, segment=(1, 2)), ensemble.features(video))


def test_a_dataset_refuses_shards_with_other_settings_than_the_model(lab: Lab) -> None:
    lab.train("a")
    frames = lab.layout.root / "frames/tiny"
    shutil.copytree(frames / "slow", frames / "native", dirs_exist_ok=True)
    with pytest.raises(UserError, match="other settings"):
        ClipDataset.from_model(load_model("a", lab.layout.root))


@pytest.mark.parametrize("task", ["classification", pytest.param("multi_label", marks=pytest.mark.slow)])
def test_an_exported_ensemble_reproduces_its_evaluation(lab: Lab, task: str, tmp_path: Path) -> None:
    lab.task = task
    write_checked_json(lab.layout.metrics("both", 1, 0, "six"), lab.train_ensemble("slow") | {"weights": [0.2, 0.8]})
    expected = 0.2 * lab.evaluated("a") + 0.8 * lab.evaluated("b")
    folder = tmp_path / "export"
    assert main(["export", "both", "--root", str(lab.layout.root), "-o", str(folder), "--no-pytorch"]) == 0
    shutil.rmtree(lab.layout.root)
    assert_close(lab.predicted(folder), expected)

    failed, *rows = run_script(folder, folder / "README.md", *lab.videos, status=1)
    assert failed["problem"] and not failed["label"]
    threshold = 0.5 if task == "multi_label" else 0
    for video, probabilities in zip(lab.videos, expected, strict=True):
        labels = {name: value for name, value in zip(CLASSES, probabilities, strict=True) if value >= threshold}
        printed = {
            row["label"]: float(row["probability"]) for row in rows if row["video"] == str(video) and row["rank"]
        }
        assert printed == pytest.approx(labels, abs=1e-3)

    # These are the encodings of redirected output on Windows.
    video = shutil.copy(lab.videos[0], tmp_path / "跳.mkv")
    (tmp_path / "list.txt").write_text(f"{video}\r\n", encoding="utf-16")
    command = [sys.executable, folder / "predict.py", tmp_path / "list.txt"]
    assert str(video).encode() in subprocess.check_output(command, env=os.environ | {"PYTHONIOENCODING": "cp1252"})

    color_meter().export(folder, onnx=False, pytorch=False)
    assert {path.name for path in folder.iterdir()} == {"README.md", "model.safetensors"}


def test_an_old_package_gets_one_message_before_anything_else_is_imported(tmp_path: Path) -> None:
    color_meter().export(tmp_path, pytorch=False)
    # The script's folder comes first on the path. Any use of this module would end in a traceback.
    (tmp_path / "av.py").write_text('__version__ = "16.1.0"')
    done = subprocess.run([sys.executable, tmp_path / "predict.py", "a.mp4"], capture_output=True, text=True)
    (message,) = done.stderr.splitlines()
    assert done.returncode == 1 and "av 16.1.0" in message
    assert message.partition("Run: ")[2] in (tmp_path / "README.md").read_text("utf-8")


def test_a_new_export_keeps_a_script_that_the_user_has_added(tmp_path: Path) -> None:
    color_meter().export(tmp_path, onnx=False, pytorch=False)
    (tmp_path / "predict.py").write_text("mine")
    color_meter().export(tmp_path, onnx=False, pytorch=False)
    with pytest.raises(UserError, match=r"predict\.py"):
        color_meter().export(tmp_path, pytorch=False)
    assert (tmp_path / "predict.py").read_text() == "mine"


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(
    shape=st.tuples(st.integers(2, 60), st.integers(17, 90), st.integers(17, 90)),
    fps=st.sampled_from([5, 12.5, 15, 23.976, 25, 29.97, 30, 50, 59.94]),
    kept_frames=st.sampled_from(["1", "not(between(n,9,19))", "lt(n,12)+not(mod(n,2))", "mod(n+1,7)"]),
    suffix=st.sampled_from([".mp4", ".mkv"]),
    rate=st.sampled_from([{}, {"fps": 25}, {"fps": 15, "decimate": True}, {"fps": 30, "decimate": True}]),
    normalize_contrast=st.booleans(),
    views=st.sampled_from([({"spacing": "segments", "frame_offset": 2}, "six"), ({}, "six"), ({"stride": 2}, "whole")]),
)
def test_the_script_gives_a_network_the_clips_of_its_evaluation(
    tmp_path_factory, shape, fps, kept_frames, suffix, rate, normalize_contrast, views
) -> None:
    source = tmp_path_factory.mktemp("generated") / "source.mkv"
    path = source.with_name(f"video{suffix}")
    write_video(frames_of(0, *shape), fps, source)
    ffmpeg(
        "-i", source, "-vf", f"select='{kept_frames}',scale=2*iw:2*ih", "-fps_mode", "vfr", "-pix_fmt", "yuv420p", path
    )

    sampling, protocol = views
    frame_format = FrameFormat(short_side=64, normalize_contrast=normalize_contrast, **rate)
    sampling = sampling | {"interpolate": frame_format.decimate}
    model = color_meter(sampling, frame_format=frame_format, protocol=PROTOCOLS[protocol])
    (video,), _ = standalone.read_video(path, [frame_format])
    requests = video_requests(model.config.protocol, model.config.sampling, video.info)
    assert_close(np.concatenate([video.clip(request) for request in requests]), model.preprocess(path))


def test_a_long_video_is_announced_before_it_is_decoded_and_shows_progress(tmp_path: Path, monkeypatch, caplog) -> None:
    caplog.set_level("INFO")
    video = record(tmp_path / "long.mkv", np.zeros((700, 32, 32, 3), np.uint8))
    model = color_meter(protocol=EvalConfig(num_clips="all_frames", max_clip_frames=100))
    model.predict(video, warn=False)
    assert "7/7 clips" in caplog.text

    caplog.clear()
    monkeypatch.setattr("flowdistill.inference.predictor.read_file", None)
    with pytest.raises(TypeError):
        model.predict(video, warn=False)
    assert "--timeline" in caplog.text

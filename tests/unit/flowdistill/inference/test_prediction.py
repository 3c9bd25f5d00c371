"""Check that predicting a new file gives the same result as evaluating that file as part of a dataset."""

import csv
import io
import json
import os
import shutil
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import cv2
import numpy as np
import pytest
import simplejpeg
import torch
from known_models import color_meter
from scipy.special import softmax
from small_tree import (
    CLASSES,
    HEIGHT,
    WIDTH,
    frames_of,
    make_run,
    training_spec,
    with_tiny_model,
    write_video,
)

from flowdistill import Predictor
from flowdistill.__main__ import main
from flowdistill.inference.adapters import ClipAdapter
from flowdistill.inference.averaging import average_members
from flowdistill.inference.load import average_models
from flowdistill.inference.prediction import Prediction
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.data import FrameFormat, Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import FramesSpec, MotionSpec
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.evaluation.evaluate import load_trained
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import StoredVideo, crop_positions
from pipeline_lib.models.io import save_weights
from pipeline_lib.motion.extract import extract_motion
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.extract_frames import extract_frames
from pipeline_lib.video.probe import probe_file
from pipeline_lib.video.shards import Shard

FORMAT = FrameFormat(short_side=48, jpeg_quality=90)
FLOW = Motion(method="farneback", bound=8.0)


def predict(video: Path, weights: list[Path], protocol: EvalConfig, formats: list[FrameFormat]) -> Prediction:
    networks = []
    for path, frame_format in zip(weights, formats, strict=True):
        trained = load_trained(path)
        networks.append(
            Predictor(
                ClipAdapter(replace(trained, config=trained.config.model_copy(update={"frame_format": frame_format})))
            )
        )
    return average_models(networks).predict(video, num_clips=protocol.num_clips)


def flow_training(name: str = "teacher"):
    return training_spec(name, "flow").model_copy(update={"motion": "farneback", "motion_kind": FLOW})


@pytest.fixture
def clip(media: Path) -> Path:
    return next(path for path in sorted((media / "kinetics_sample").rglob("*.mp4")) if path.stat().st_size > 50_000)


def test_predictions_are_averaged_like_an_ensemble() -> None:
    sure, unsure = np.array([0.6, 0.399, 0.001]), np.array([0.2, 0.3, 0.5])
    average = partial(average_members, [sure[None], unsure[None]], (0.75, 0.25), per_view=False, multi_label=False)
    np.testing.assert_allclose(average("scores"), 0.75 * sure + 0.25 * unsure)
    product = sure**0.75 * unsure**0.25
    np.testing.assert_allclose(average("logits"), product / product.sum())


def test_averaging_logits_keeps_the_classes_of_multi_label_models_independent() -> None:
    members = [np.array([[0.9, 0.8, 0]]), np.array([[0.5, 0.8, 1]])]
    average = partial(average_members, members, (0.5, 0.5), per_view=False, multi_label=True)
    np.testing.assert_allclose(average("logits"), [0.75, 0.8, 0.5])
    np.testing.assert_allclose(average("scores"), [0.7, 0.8, 0.5])


@pytest.mark.media
def test_rgb_prediction_matches_an_independent_implementation(clip: Path, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    network = make_run(layout, training_spec("baseline"))
    actual = predict(clip, [layout.weights("baseline", "1", "0")], EvalConfig(num_clips=2), [FORMAT])
    # Call the same stages directly, and cut the clips by hand.
    write_shard_list(tmp_path / "list.json", "d", "000", [{"id": "x", "path": str(clip)}])
    frames = FramesSpec(dataset="d", frame_format="f", frames=FORMAT, on_decode_error="reject")
    extract_frames(frames, tmp_path / "list.json", tmp_path / "f.h5", 1)
    shard = Shard(tmp_path / "f.h5")
    total, height, width = (getattr(shard.videos[0], name) for name in ("num_frames", "height", "width"))
    expected = []
    for start in (0, total - 8):
        images = np.stack([simplejpeg.decode_jpeg(bytes(jpeg)) for jpeg in shard.read(0, start, start + 8)])
        expected.append((images, start))
    assert actual.num_frames == total
    assert actual.num_clips == 2
    assert actual.probabilities.sum() == pytest.approx(1)
    scores = []
    for images, _ in expected:
        # Resize the short side from 48 to the recipe's 40, then take a center crop of 32.
        scale = 40 / min(height, width)
        size = (max(40, round(width * scale)), max(40, round(height * scale)))
        resized = np.stack([cv2.resize(image, size, interpolation=cv2.INTER_AREA) for image in images])
        top, left = round((size[1] - 32) / 2), round((size[0] - 32) / 2)
        cut = resized[:, top : top + 32, left : left + 32].astype(np.float32) / 127.5 - 1
        with torch.no_grad():
            scores.append(network(torch.from_numpy(cut).permute(3, 0, 1, 2)[None])[0].numpy())
    np.testing.assert_allclose(
        actual.probabilities, softmax(np.stack(scores).astype(np.float64), axis=-1).mean(axis=0), atol=1e-4
    )


@pytest.mark.slow
@pytest.mark.media
def test_flow_prediction_uses_the_same_flow_as_training(clip: Path, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    network = make_run(layout, flow_training())
    weights = layout.weights("teacher", "1", "0")
    small = FrameFormat(short_side=40, jpeg_quality=90)
    actual = predict(clip, [weights], EvalConfig(num_clips=1), [small])
    again = predict(clip, [weights], EvalConfig(num_clips=1), [small])
    np.testing.assert_array_equal(actual.probabilities, again.probabilities)
    # Run the same network on the output of the motion stage.
    write_shard_list(tmp_path / "list.json", "d", "000", [{"id": "x", "path": str(clip)}])
    frames = FramesSpec(dataset="d", frame_format="f", frames=small, on_decode_error="reject")
    extract_frames(frames, tmp_path / "list.json", tmp_path / "f.h5", 1)
    motion = MotionSpec(dataset="d", frame_format="f", motion="farneback", motion_kind=FLOW, device="cpu")
    extract_motion(motion, tmp_path / "f.h5", tmp_path / "m.h5", 1)
    shard = Shard(tmp_path / "m.h5")
    video = shard.videos[0]
    assert actual.num_frames == video.num_frames
    # Flow is stored at the recipe's short side, so the clip is a plain crop. Each image stacks u above v, both padded
    # to whole JPEG blocks.
    half, start = -(-video.height // 8) * 8, (video.num_frames - 8) // 2
    top, left = round((video.height - 32) / 2), round((video.width - 32) / 2)
    flow = np.empty((2, 8, 32, 32), dtype=np.float32)
    for position, jpeg in enumerate(shard.read(0, start, start + 8)):
        image = simplejpeg.decode_jpeg(bytes(jpeg), colorspace="GRAY")[..., 0].astype(np.float32)
        for channel in range(2):
            rows = slice(channel * half + top, channel * half + top + 32)
            flow[channel, position] = (image[rows, left : left + 32] - 128) / 127
    assert np.abs(flow).max() > 0.05
    with torch.no_grad():
        expected = softmax(network(torch.from_numpy(flow)[None]).numpy().astype(np.float64), axis=-1)[0]
    np.testing.assert_allclose(actual.probabilities, expected, atol=1e-4)


@pytest.mark.slow
@pytest.mark.media
def test_the_command_prints_a_table_or_json(clip: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    make_run(layout, flow_training())
    arguments = [
        "predict",
        "baseline",
        str(clip),
        "--average-with",
        "teacher",
        "--root",
        str(layout.root),
    ]
    arguments += ["--clips", "2", "--cores", "1", "--device", "cpu"]
    assert main([*arguments, "--json"]) == 0
    record = json.loads(capsys.readouterr().out)
    assert [entry["label"] for entry in record["classes"]] != []
    assert {entry["label"] for entry in record["classes"]} <= set(CLASSES)
    assert sum(entry["probability"] for entry in record["classes"]) == pytest.approx(1, abs=1e-5)
    probabilities = [entry["probability"] for entry in record["classes"]]
    assert probabilities == sorted(probabilities, reverse=True)
    assert main(arguments) == 0
    shown = capsys.readouterr().out
    assert record["classes"][0]["label"] in shown.splitlines()[3]


@pytest.mark.slow
@pytest.mark.media
def test_unusable_files_are_refused_with_the_reason(media: Path, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    weights = [layout.weights("baseline", "1", "0")]
    page = tmp_path / "page.mp4"
    page.write_text("<html>not found</html>")
    sample = media / "kinetics_sample/videos/train"
    refused = {
        page: "not a video: ",
        sample / "ZeRoBytes05_000000_000010.mp4": "empty: ",
        sample / "aUdIoOnLy08_000000_000010.mp4": "no video stream: ",
    }
    for path in refused:
        shutil.copyfile(path, tmp_path / "copy.mp4")
        # The manifest stage reports the same problem for this file.
        assert probe_file(tmp_path / "copy.mp4", decode=True).problem.startswith(refused[path])
        with pytest.raises(UserError, match=rf"copy\.mp4: {refused[path]}."):
            predict(tmp_path / "copy.mp4", weights, EvalConfig(num_clips=1), [FORMAT])
    os.mkfifo(tmp_path / "pipe.mp4")
    with pytest.raises(UserError, match=r"pipe\.mp4: .*pipe"):
        predict(tmp_path / "pipe.mp4", weights, EvalConfig(num_clips=1), [FORMAT])
    with pytest.raises(UserError):
        predict(media / "absent.mp4", weights, EvalConfig(num_clips=1), [FORMAT])


@pytest.mark.slow
@pytest.mark.media
def test_a_damaged_file_is_predicted_from_its_decodable_frames_with_a_warning(
    media: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    damaged = media / "kinetics_sample/videos/train/CoRrUpTeD04_000003_000013.mp4"
    actual = predict(damaged, [layout.weights("baseline", "1", "0")], EvalConfig(num_clips=1), [FORMAT])
    assert actual.num_frames == 49
    assert f"{damaged.name}: {probe_file(damaged, decode=True).problem}" in caplog.text


def test_an_unknown_experiment_and_bad_clips_are_refused(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, with_tiny_model(training_spec("baseline")))
    video = tmp_path / "x.mp4"
    video.write_bytes(b"")
    common = [str(video), "--root", str(layout.root)]
    assert main(["predict", "absent", *common]) == 2
    assert "baseline/1-0" in capsys.readouterr().err
    assert main(["predict", "baseline", *common, "--clips", "many"]) == 2
    assert "--clips many" in capsys.readouterr().err


@pytest.fixture
def videos(tmp_path: Path) -> Path:
    """Create a folder with two videos (one in a subfolder), a text file and an invalid video."""
    folder = tmp_path / "videos"
    (folder / "more").mkdir(parents=True)
    for number, path in enumerate((folder / "a.mkv", folder / "more" / "b.mkv")):
        write_video(frames_of(number, 12, HEIGHT, WIDTH), 25.0, path)
    (folder / "bad.mp4").write_text("<html>not found</html>")
    (folder / "notes.txt").write_text("no video")
    (folder / ".trash").mkdir()
    shutil.copy(folder / "a.mkv", folder / ".trash")
    return folder


def common(root: Path) -> list[str]:
    return ["--root", str(root), "--device", "cpu"]


@pytest.mark.slow
def test_a_non_utf8_file_name_does_not_affect_other_videos(videos: Path, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    shutil.copy(videos / "a.mkv", os.fsencode(videos) + b"/caf\xe9.mkv")
    main(["predict", "baseline", str(videos), *common(layout.root), "--output", str(tmp_path / "out.csv")])
    written = (tmp_path / "out.csv").read_text()
    assert "caf\\" in written and "b.mkv" in written


@pytest.mark.slow
def test_one_bad_file_does_not_stop_the_rest_of_a_folder(
    videos: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    out = tmp_path / "predictions.csv"
    assert main(["predict", "baseline", str(videos), *common(layout.root), "--output", str(out), "--top", "2"]) == 1
    printed = capsys.readouterr()
    assert "2 done, 1 failed" in printed.out and "bad.mp4: not a video" in printed.err
    lines = list(csv.DictReader(io.StringIO(out.read_text())))
    names = [str(videos / name) for name in ("a.mkv", "bad.mp4", "more/b.mkv")]
    assert [line["video"] for line in lines] == [names[0], names[0], names[1], names[2], names[2]]
    assert [line["rank"] for line in lines] == ["1", "2", "", "1", "2"]
    assert list(lines[0]) == ["video", "rank", "label", "probability", "unfamiliar", "problem", "warning"]
    assert not lines[2]["label"] and lines[2]["problem"].startswith("not a video")
    alone = Predictor(ClipAdapter(load_trained(layout.weights("baseline", "1", "0"))))
    name, probability = alone.predict(names[0]).topk(1)[0]
    assert (lines[0]["label"], float(lines[0]["probability"])) == (name, pytest.approx(probability, abs=1e-6))
    # A file that matches two arguments is evaluated once.
    arguments = [f"{videos}/*.mkv", str(videos / "more"), f"{videos}/*.avi", names[0]]
    assert main(["predict", "baseline", *arguments, *common(layout.root), "--json"]) == 1
    actual = [json.loads(line) for line in capsys.readouterr().out.splitlines()]
    assert [entry["video"] for entry in actual] == [names[0], names[2], arguments[2]]
    assert actual[0]["classes"][0] == {"label": name, "probability": pytest.approx(probability, abs=1e-6)}
    assert "pattern" in actual[2]["problem"]


@pytest.mark.slow
def test_piped_video_is_evaluated_window_by_window(videos: Path, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "output")
    make_run(layout, training_spec("baseline"))
    write_video(frames_of(5, 20, HEIGHT, WIDTH), 25.0, tmp_path / "x.mkv")
    command = [
        sys.executable,
        "-m",
        "flowdistill",
        "predict",
        "baseline",
        "-",
        *common(layout.root),
        "--every",
        "0.24",
        "--json",
    ]
    with subprocess.Popen(["cat", str(tmp_path / "x.mkv")], stdout=subprocess.PIPE) as camera:
        done = subprocess.run(command, stdin=camera.stdout, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    actual = [json.loads(line) for line in done.stdout.splitlines()]
    # Clips have 8 frames and a stride of 6 frames, at 25 fps.
    assert [entry["second"] for entry in actual] == [8 / 25, 14 / 25, 20 / 25]
    # The first window gives the same prediction as a file that contains only its frames.
    write_video(frames_of(5, 20, HEIGHT, WIDTH)[:8], 25.0, tmp_path / "first.mkv")
    alone = Predictor(ClipAdapter(load_trained(layout.weights("baseline", "1", "0"))))
    expected = alone.predict(tmp_path / "first.mkv", num_clips=1).topk(3)
    assert [(one["label"], one["probability"]) for one in actual[0]["classes"]] == [
        (name, pytest.approx(probability, abs=1e-6)) for name, probability in expected
    ]
    refused = subprocess.run(command, input=b"no video", capture_output=True, check=False)
    assert refused.returncode == 2 and b"error: the stream: not a video" in refused.stderr


def test_invalid_arguments_are_refused(videos: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    weights = tmp_path / "a.safetensors"
    save_weights(weights, {"weight": torch.zeros(1)}, {})
    for arguments, message in (
        (["video.mp4"], "model first"),
        (["a", "--output", "x.txt"], ".parquet"),
        (["a", "--every", "0"], "--every 0"),
        (["a", "--every", "2", "--top", "1"], "--top does not apply"),
        (["a", "--window", "8", "--json"], "--json does not apply"),
        (["a", "--boxes", "persons", "--crops", "3"], "--crops does not apply"),
        (["a", "--average", "logits"], "--average does not apply"),
        ([str(weights), "--backbone", "folder"], "`fit`"),
        (["a", "--json", "--output", "x.csv"], "--json"),
        (["torchvision/s3d", "--seed", "1"], "split and seed"),
        ([str(tmp_path / "absent.safetensors")], "absent.safetensors is missing"),
        (["imported/mine", "--root", str(tmp_path)], "weights import SOURCE FILE"),
        (["torchvision/r2plus1d", "--root", str(tmp_path)], "torchvision/r2plus1d"),
    ):
        assert main(["predict", *arguments, str(videos)]) == 2, arguments
        assert message in capsys.readouterr().err
    assert main(["predict", "a", "-", str(videos)]) == 2
    assert "other videos" in capsys.readouterr().err


@pytest.mark.slow
def test_crop_positions_and_batch_boundaries() -> None:
    assert crop_positions(1, 10, 20) == [(0.5, 0.5)]
    assert crop_positions(3, 10, 20) == [(0.5, 0.0), (0.5, 0.5), (0.5, 1.0)]
    assert crop_positions(3, 20, 10) == [(0.0, 0.5), (0.5, 0.5), (1.0, 0.5)]
    lengths = [*[64] * 9, 250, 250, 300]
    index = cast(ClipIndex, SimpleNamespace(in_memory=None, video=lambda row: StoredVideo(row, lengths[row], 256, 340)))
    sampling = SamplingConfig(num_frames=64, crop=224)
    clips = ProtocolClips(index, EvalConfig(num_clips="all_frames"), sampling, ["rgb"], range(12))
    assert [[row for row, _ in batch] for batch in clips.reads()] == [list(range(8)), [8], [9, 10], [11]]
    assert [batch[0][0] for batch in clips.reads(lambda row: row < 9 or row == 11)] == [9]
    # A batch with one unfinished video is repeated whole, so it is the same as in an uninterrupted run.
    assert [[row for row, _ in batch] for batch in clips.reads(lambda row: row != 4)] == [list(range(8))]


@pytest.mark.slow
@pytest.mark.parametrize("num_crops", [1, 3])
def test_an_evaluation_decodes_each_frame_of_a_video_once(num_crops: int) -> None:
    """Each forward pass has at most eight clips of 64 × 224², and the passes have nearly equal sizes."""
    index = cast(ClipIndex, SimpleNamespace(in_memory=None, video=lambda row: StoredVideo(row, 250, 256, 340)))
    protocol = EvalConfig(num_clips=10, num_crops=num_crops)
    clips = ProtocolClips(index, protocol, SamplingConfig(num_frames=64, crop=224), ["rgb"], range(3))
    reads = list(clips.reads())
    assert reads == [[(row, clip) for clip in range(10 * num_crops)] for row in range(3)]
    read = {"rgb": torch.arange(10 * num_crops), "flow_stored": torch.tensor([0, 255])}
    passes = list(clips.passes(reads[1], read))
    assert [len(indices) for indices, _ in passes] == ([5, 5] if num_crops == 1 else [7, 8, 7, 8])
    assert [place for indices, _ in passes for place in indices] == reads[1]
    assert torch.cat([batch["rgb"] for _, batch in passes]).tolist() == list(range(10 * num_crops))
    assert all(batch["flow_stored"].tolist() == [0, 255] for _, batch in passes)


def test_the_labels_are_the_top_class_or_all_classes_that_reach_their_threshold() -> None:
    prediction = Prediction(tuple("abcdef"), np.array([0.2, 0.7, 0.4, 0.1, 0.4, 0.3]), 1, 8)
    assert [name for name, _ in prediction.topk()] == list("bcefa")
    assert prediction.labels == [("b", 0.7)]
    assert replace(prediction, thresholds=(0.2, 0.8, 0.3, 0.5, 0.5, 0.5)).labels == [("c", 0.4), ("a", 0.2)]
    with pytest.raises(UserError):
        prediction.topk(0)

    blank = Prediction.blank(prediction.classes, "left")
    assert (blank.labels, blank.num_clips, blank.num_frames) == ([], 0, 0)


@pytest.mark.parametrize(
    ("flags", "expected"), [([None] * 3, None), ([False, None, None], False), ([None, True, False], True)]
)
def test_a_video_is_unfamiliar_to_an_ensemble_if_it_is_to_any_member(flags: list, expected: bool | None) -> None:
    members = [Prediction(("a",), np.ones(1), 1, length, unfamiliar=flag) for length, flag in enumerate(flags, 8)]
    average = average_models([color_meter()] * 3)._combine(members)
    assert (average.unfamiliar, average.num_frames) == (expected, 8)

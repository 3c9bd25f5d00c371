"""Use a model from `flowdistill fit` with both branches: `predict`, streams, features, the export and a server."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from pathlib import Path

import numpy as np
import onnx
import pandas as pd
import pytest
from documents import REPOSITORY, blocks
from model_card import script_probabilities
from safetensors.torch import load_file, save_file
from small_fit import flowdistill, square_frames, write_video
from small_project import wait_for
from tiny_backbones import tiny_backbone

from flowdistill import Predictor, UserError, load_model
from flowdistill.__main__ import main
from pipeline_lib.video.ffmpeg import ffmpeg_executable

pytestmark = pytest.mark.slow

LABELS = ["fall_gray", "fall_red", "rise_gray", "rise_red"]


def frames_of(label: str, seed: int) -> np.ndarray:
    """Render a clip whose direction requires motion features, and whose color requires appearance features."""
    direction, color = label.split("_")
    frames = square_frames(direction, seed)
    if color == "red":
        frames[..., 1:] //= 3
    return frames


def ffmpeg(*arguments: object) -> None:
    subprocess.run([ffmpeg_executable(), "-nostdin", "-v", "error", *map(str, arguments)], check=True)


@pytest.fixture(scope="module")
def fitted(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("fitted")
    for seed in range(36):
        label = LABELS[seed % 4]
        write_video(
            folder / "clips" / ("train" if seed < 28 else "test") / label / f"{seed}x.mp4", frames_of(label, seed)
        )
    flowdistill(folder, "fit", "clips", "-o", "run", "--backbone", tiny_backbone("vit", folder / "vit"))
    return folder


@pytest.fixture(autouse=True)
def in_folder(fitted: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(fitted)


@pytest.fixture(scope="module")
def predictor(fitted: Path) -> Predictor:
    predictor = load_model(fitted / "run")
    assert {view.removesuffix("_zoom") for view in predictor.config.views} == {"appearance", "motion"}
    return predictor


def test_predict_gives_the_probabilities_of_the_evaluation(predictor: Predictor) -> None:
    held_out = pd.read_csv("run/held_out.csv")
    assert len(held_out) == 8
    expected = held_out[[f"probability_{name}" for name in LABELS]].to_numpy()
    actual = [predictor.predict(Path("run", video)).probabilities for video in held_out["video"]]
    np.testing.assert_allclose(actual, expected, atol=2e-3)


def test_the_model_card_script_reproduces_the_labels_of_predict(
    predictor: Predictor, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    predictor.export(tmp_path / "export")
    graph = onnx.load(tmp_path / "export/model.onnx").graph
    assert any(tensor.data_type == onnx.TensorProto.INT8 for tensor in graph.initializer)
    assert graph.SerializeToString().count(b"site-packages") == 0, "the export reveals local paths"
    videos = sorted(Path("clips/test").rglob("*.mp4"))
    changes = {
        "large": "-vf scale=640:480",
        "fast": "-vf fps=60",
        "variable": r"-vf select=lt(n\,4)+mod(n\,2) -fps_mode passthrough",
        "flat": "-vf lutyuv=y=val/16+120",
        "wide_pixels": "-vf scale=48:72,setsar=2",
    }
    for number, (name, options) in enumerate(changes.items()):
        ffmpeg("-i", videos[number], *options.split(), "-qp", 0, tmp_path / f"{name}.mp4")
        videos.append(tmp_path / f"{name}.mp4")
    ffmpeg("-display_rotation", 180, "-i", videos[0], "-c", "copy", tmp_path / "rotated.mp4")
    videos.append(tmp_path / "rotated.mp4")
    exported = script_probabilities(tmp_path / "export", videos, predictor.classes)
    for video, probabilities in zip(videos, exported, strict=True):
        prediction = predictor.predict(video)
        assert probabilities.argmax() == prediction.probabilities.argmax(), video
        np.testing.assert_allclose(probabilities, prediction.probabilities, atol=0.1, err_msg=str(video))
    assert "normalize_contrast" not in caplog.text
    copy = load_model(tmp_path / "export/model.safetensors")
    np.testing.assert_array_equal(copy.predict(video).probabilities, prediction.probabilities)


def test_unrelated_videos_are_marked_unfamiliar(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    ffmpeg("-f", "lavfi", "-i", "color=blue:size=96x72:rate=15:duration=1", tmp_path / "blue.mp4")
    ffmpeg("-f", "lavfi", "-i", "testsrc2=size=96x72:rate=15:duration=1", tmp_path / "pattern.mp4")
    frames = frames_of(LABELS[0], 0)
    write_video(tmp_path / "still.mp4", np.repeat(frames[:1], len(frames), axis=0))
    output = tmp_path / "out.csv"
    assert main(["predict", "run", str(tmp_path), "clips/train", "--top", "1", "-o", str(output)]) == 0
    assert list(pd.read_csv(output)["unfamiliar"]) == [True] * 3 + [False] * 28
    assert re.search(r"blue\.mp4: unfamiliar.* 2 more", capsys.readouterr().err)


def test_a_moved_backbone_can_be_named_and_a_changed_one_is_refused(
    predictor: Predictor, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    video = str(next(Path("clips/test").rglob("*.mp4")))
    moved = tmp_path / "moved"
    shutil.move("vit", moved)
    try:
        assert main(["predict", "run", video]) == 2
        assert "--backbone" in capsys.readouterr().err
        assert main(["predict", "run", video, "--backbone", str(moved), "--json"]) == 0
    finally:
        shutil.copytree(moved, "vit")
    best = json.loads(capsys.readouterr().out)["classes"][0]
    assert best["probability"] == pytest.approx(predictor.predict(video).probabilities.max(), abs=1e-5)
    tensors = load_file(moved / "model.safetensors")
    save_file({name: 2 * tensor for name, tensor in tensors.items()}, moved / "model.safetensors", {"format": "pt"})
    with pytest.raises(UserError, match="not the backbone"):
        load_model("run", backbone=moved)


def test_a_stream_follows_a_change_of_action(predictor: Predictor, tmp_path: Path) -> None:
    frames = np.concatenate([frames_of(label, 40) for label in LABELS])
    for source in (iter(frames), write_video(tmp_path / "long.mp4", frames)):
        predictions = list(predictor.stream(source, every=0.8))
        assert [prediction.second for prediction in predictions] == pytest.approx([0.8, 1.6, 2.4, 3.2])
        assert [prediction.labels[0][0] for prediction in predictions] == LABELS


def test_features_over_time_match_the_features_of_each_window(predictor: Predictor, tmp_path: Path) -> None:
    clips = [frames_of(label, 40) for label in LABELS]
    video = write_video(tmp_path / "long.mp4", np.concatenate(clips))
    assert main(["features", "run", str(video), "-o", str(tmp_path), "--stride", "12"]) == 0
    expected = predictor.features(write_video(tmp_path / "third.mp4", clips[2]))
    np.testing.assert_allclose(np.load(tmp_path / "long.npy")[2], expected, atol=1e-3)


@pytest.mark.parametrize(("num_frames", "fps", "warns"), [(12, 15, False), (2, 15, True), (12, 3, True)])
def test_too_few_frames_or_a_low_frame_rate_get_a_warning(
    predictor: Predictor, num_frames: int, fps: int, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    warning = predictor.predict(frames_of(LABELS[0], 0)[:num_frames], fps=fps).warning
    assert bool(warning) == warns and all(part in caplog.text for part in warning.split("; "))


def test_no_option_is_ignored_and_no_user_file_is_overwritten(tmp_path: Path) -> None:
    assert main(["predict", "run", "clips", "--clips", "3"]) == 2
    for name in ("earlier.csv", "README.md", "model.onnx"):
        (tmp_path / name).write_text("mine")
    assert main(["predict", "run", "typo.mp4", "-o", str(tmp_path / "earlier.csv")]) == 1
    assert main(["export", "run", "-o", str(tmp_path)]) == 2
    assert [path.read_text() for path in tmp_path.iterdir()] == ["mine"] * 3


@pytest.fixture
def phone_video(fitted: Path) -> Path:
    """Store a falling square upside down as ``new.mp4``, with a rotation that makes every player show it upright."""
    stored = write_video(fitted / "stored.mp4", frames_of("fall_red", 41)[:, ::-1, ::-1].copy())
    ffmpeg("-y", "-display_rotation", 180, "-i", stored, "-c", "copy", fitted / "new.mp4")
    return fitted / "new.mp4"


@pytest.mark.usefixtures("phone_video")
def test_the_commands_of_the_serving_tutorial_keep_a_phone_video_upright() -> None:
    def shell(command: str) -> str:
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        command = command.replace("ffmpeg ", f"{shlex.quote(ffmpeg_executable())} ")
        return subprocess.check_output(["bash", "-eo", "pipefail", "-c", command], env=environment, text=True)

    texts = [block.text for block in blocks(REPOSITORY / "docs/serving.md")]
    (export,) = [text for text in texts if "flowdistill export" in text]
    assert "new.mp4,1,fall_red" in shell(export)

    (pipe,) = [text for text in texts if "ffmpeg" in text]
    # Every fourth window is one repetition of the clip.
    lines = shell(pipe).splitlines()[::4]
    assert len(lines) == 10 and all("fall_red" in line for line in lines)


def test_the_tutorial_server_responds(predictor: Predictor, phone_video: Path, tmp_path: Path) -> None:
    (script,) = [block.text for block in blocks(REPOSITORY / "docs/serving.md") if "HTTPServer" in block.text]
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        port = unused.getsockname()[1]

    def listens() -> bool:
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", port)) == 0

    post = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    long_video = write_video(tmp_path / "long.mp4", np.tile(frames_of(LABELS[0], 0), (4, 1, 1, 1)))
    with subprocess.Popen([sys.executable, "-c", script.replace("8000", str(port))]) as server:
        try:
            wait_for(listens)
            with pytest.raises(urllib.error.HTTPError, match="400"):
                post(f"http://127.0.0.1:{port}", b"no video")
            answer = json.load(post(f"http://127.0.0.1:{port}", phone_video.read_bytes()))
            warning = json.load(post(f"http://127.0.0.1:{port}", long_video.read_bytes()))["warning"]
        finally:
            server.kill()
    assert answer["labels"] == pytest.approx(dict(predictor.predict(phone_video).labels), abs=1e-4)
    assert list(answer["labels"]) == ["fall_red"] and not answer["warning"] and warning.startswith("too long")

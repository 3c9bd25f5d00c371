"""Test DeepMind's released I3D checkpoint ``rgb_scratch``. These tests are skipped where it is absent."""

import shutil
from pathlib import Path

import numpy as np
import pytest
import torch
import yaml
from model_card import script_probabilities
from PIL import Image, ImageSequence
from released_checkpoints import save_tensorflow, tensorflow_variables
from scipy.special import softmax
from small_networks import weights_of
from small_project import Project, copy_sources

from flowdistill import Predictor, UserError, compute_flow, create_model, load_model
from flowdistill.__main__ import main
from pipeline_lib.models.io import load_weights
from pipeline_lib.models.pretrained.importer import import_checkpoint
from pipeline_lib.tasks.classification.scores import ScoreFile

pytestmark = [pytest.mark.slow, pytest.mark.media]

NAME = "deepmind/i3d_rgb_scratch"
DATA_FILE = "model.ckpt.data-00000-of-00001"
CLIPS = {"abseiling.mp4": "abseiling", "airdrum.mp4": "air drumming", "flipping_a_pancake.mkv": "flipping pancake"}


@pytest.fixture(scope="module")
def release(weights: Path) -> Path:
    folder = weights / "i3d_rgb_scratch"
    if not folder.is_dir():
        pytest.skip(f"no checkpoint at {folder}; set PIPELINE_WEIGHTS")
    return folder


@pytest.fixture(scope="module")
def i3d(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Predictor:
    root = tmp_path_factory.mktemp("output")
    assert main(["weights", "import", NAME, str(release), "--root", str(root)]) == 0
    return load_model(NAME, root, device="cpu")


@pytest.fixture(scope="module")
def predicted(i3d: Predictor, media: Path) -> np.ndarray:
    """Return the probabilities (3, 400) that ``predict`` gives the real clips."""
    predictions = [i3d.predict(media / "clips" / name) for name in CLIPS]
    assert [prediction.num_clips for prediction in predictions] == [1, 1, 1]
    return np.stack([prediction.probabilities for prediction in predictions])


def read_gif(path: Path) -> np.ndarray:
    """Return the frames of a GIF as uint8 (T, H, W, 3)."""
    with Image.open(path) as image:
        return np.stack([np.asarray(frame.convert("RGB")) for frame in ImageSequence.Iterator(image)])


def project_with(config: dict, repository: Path, folder: Path) -> Project:
    project = copy_sources(repository, folder)
    (project.folder / "small.yaml").write_text(yaml.safe_dump(config | {"hardware": {"device": "cpu"}}))
    return project


def test_the_classes_are_those_of_the_release(i3d, release):
    assert list(i3d.classes) == (release / "label_map.txt").read_text().splitlines()


def test_a_checkpoint_with_zeroed_bytes_is_refused(release, tmp_path):
    shutil.copyfile(release / "model.ckpt.index", tmp_path / "model.ckpt.index")
    content = bytearray((release / DATA_FILE).read_bytes())
    content[20_000_000:22_000_000] = bytes(2_000_000)
    (tmp_path / DATA_FILE).write_bytes(content)

    with pytest.raises(UserError, match=DATA_FILE):
        import_checkpoint(NAME, tmp_path, tmp_path / "weights.safetensors")


@pytest.mark.parametrize("num_frames", [16, 64, 79])
def test_the_logits_equal_those_of_an_independent_port(i3d, release, num_frames):
    frames = torch.from_numpy(read_gif(release / "cricket_rgb.gif")[:num_frames])
    logits = i3d.model(frames.permute(3, 0, 1, 2)[None] / 127.5 - 1)
    expected = np.load(release / "cricket_logits.npz")[str(num_frames)]
    np.testing.assert_allclose(logits.numpy().ravel(), expected.ravel(), atol=2e-4)


def test_predict_classifies_the_real_clips(i3d, predicted):
    assert [i3d.classes[label] for label in predicted.argmax(axis=1)] == list(CLIPS.values())


def test_a_long_video_takes_several_passes_of_limited_length(i3d):
    lengths = []

    def shorten(module, inputs):
        lengths.extend([clip.shape[1] for clip in inputs[0]])
        return inputs[0][:, :, :2]

    with i3d.model.register_forward_pre_hook(shorten):
        i3d.predict(np.zeros((1000, 32, 32, 3), np.uint8), fps=25, warn=False)
    assert lengths == [250] * 4


def test_the_exported_script_agrees_with_predict(i3d, predicted, media, tmp_path):
    i3d.export(tmp_path, pytorch=False)
    exported = script_probabilities(tmp_path, [media / "clips" / name for name in CLIPS], i3d.classes)
    np.testing.assert_allclose(exported, predicted, atol=1e-3)


def test_the_workflow_evaluates_the_checkpoints_folder_as_predict_does(release, predicted, media, repository, tmp_path):
    rows = [f"{name},{label}" for name, label in CLIPS.items()]
    (tmp_path / "clips.csv").write_text("\n".join(["path,label", *rows]))
    dataset = {"format": "table", "annotations": {"validation": str(tmp_path / "clips.csv")}, "num_shards": 1}
    experiment = {"dataset": "clips", "released": {"weights": str(release)}, "protocols": ["whole_video"]}
    config = {
        "datasets": {"clips": dataset | {"videos": [str(media / "clips")]}},
        "frame_formats": {"short256_25fps": {"jpeg_quality": 95}},
        "experiments": {"i3d": {"extends": "i3d_scratch_k400"} | experiment},
        "use_released": True,
    }
    project = project_with(config, repository, tmp_path / "project")
    evaluation = "output/evaluations/i3d/1-0/whole_video"
    project.succeed(f"{evaluation}/metrics.json", seconds=1800)

    scores = ScoreFile(project.folder / evaluation / "scores.h5")
    assert [video.labels for video in scores.videos] == [(label,) for label in CLIPS.values()]
    logits = np.concatenate([clips.logits for clips in scores.clips(scores.ids)])
    np.testing.assert_allclose(softmax(logits, axis=1), predicted, atol=1e-3)


def test_our_flow_matches_the_authors_sample(release):
    """Both GIFs have only 256 colors, so the comparison is limited to motion of more than a pixel."""
    frames = read_gif(release / "cricket_rgb.gif")
    # The release stores the network's input, which is the flow in units of 20 pixels, plus 0.5.
    theirs = (read_gif(release / "cricket_flow.gif")[..., :2] / 255 - 0.5) * 20
    starts = list(range(0, 78, 6))
    pairs = np.stack([frames[start : start + 2] for start in starts])
    ours = compute_flow(pairs, "tvl1", layout="BTHWC", device="cpu")[:, 0].permute(0, 2, 3, 1).numpy()

    is_moving = np.linalg.norm(theirs[starts], axis=-1) > 1
    for expected, actual in zip(theirs[starts][is_moving].T, ours[is_moving].T, strict=True):
        assert np.corrcoef(expected, actual)[0, 1] > 0.85
        assert 0.8 < actual.std() / expected.std() < 1.2


def test_a_teacher_is_fine_tuned_from_the_publishers_flow_checkpoint(media, repository, tmp_path):
    """We have no flow weights, so this checkpoint has the released names and shapes, and random values."""
    sample = media / "kinetics_sample"
    dataset = {
        "format": "kinetics",
        "annotations": {"train": str(sample / "train.csv"), "validation": str(sample / "val.csv")},
        "videos": [str(sample / "videos")],
        "num_shards": 1,
    }
    overrides = {"steps": 1, "global_batch_size": 2, "sampling": {"num_frames": 8, "crop": 42}}
    overrides |= {"schedule": {"lr": 1e-9, "warmup_steps": 0}, "precision": "float32"}
    settings = {"preset": "gpu", "init_from": NAME, "frame_format": "short48_8fps", "overrides": overrides}
    config = {"datasets": {"mine": dataset}, "distillations": {"mine": settings}}
    project = project_with(config, repository, tmp_path / "project")

    expected = weights_of(create_model("i3d", in_channels=2))
    variables = tensorflow_variables(expected, "Flow/inception_i3d/")
    save_tensorflow(project.output / "imported/downloads/flow_scratch", variables)
    teacher = "output/experiments/distill_mine_teacher/1-0/weights.safetensors"
    project.succeed(teacher, seconds=1800)

    trained, metadata = load_weights(project.folder / teacher)
    assert metadata["config"]["motion"]["compress"] is None
    for name, tensor in expected.items():
        if name.startswith("stages.") and name.endswith("conv.weight"):
            torch.testing.assert_close(trained[name], tensor, rtol=0, atol=1e-6)

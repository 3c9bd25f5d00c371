"""Test the evaluation stage against clips that are cropped and normalized independently."""

import shutil
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np
import pytest
import simplejpeg
import torch
from scipy.special import softmax
from score_arrays import whole
from small_tree import CLASSES, CROP, HEIGHT, NUM_SHARDS, make_run, make_tree, training_spec
from torchvision.transforms.v2 import functional as reference

from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EnsembleSpec, EvaluationSpec
from pipeline_lib.evaluation import evaluate as runner
from pipeline_lib.evaluation.ensemble import evaluate_ensemble
from pipeline_lib.loading import eval_clips as protocol_clips
from pipeline_lib.stages.evaluate import describe
from pipeline_lib.tasks import base
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard

VALIDATION = ["v04", "v05", "v06", "v07"]


@pytest.fixture
def tree(tmp_path: Path) -> Layout:
    return make_tree(tmp_path / "output")


def run_protocol(layout: Layout, modality: str = "rgb", name: str = "baseline", **options: object) -> SimpleNamespace:
    spec = EvaluationSpec(
        training=training_spec(name, modality), protocol_name="p", protocol=EvalConfig.model_validate(options)
    )
    output = layout.evaluation(name, "1", "0", "p")
    runner.evaluate(spec, layout.root, output, 1)
    return whole(ScoreFile(output / "scores.h5"))


def stored_frames(layout: Layout, id: str) -> torch.Tensor:
    """Return the stored frames as uint8 (T, 3, H, W)."""
    for name in shard_names(NUM_SHARDS):
        shard = Shard(layout.frames("tiny", "small", name))
        if id in shard.index:
            row = shard.index[id]
            jpegs = shard.read(row, 0, shard.videos[row].num_frames)
            images = [simplejpeg.decode_jpeg(bytes(jpeg)) for jpeg in jpegs]
            return torch.from_numpy(np.stack(images)).permute(0, 3, 1, 2)
    raise KeyError(id)


def network_logits(network: torch.nn.Module, frames: torch.Tensor) -> np.ndarray:
    clip = (frames.float() / 127.5 - 1).permute(1, 0, 2, 3)[None]
    with torch.no_grad():
        return network(clip)[0].numpy()


def of_video(scores: SimpleNamespace, id: str) -> np.ndarray:
    return np.flatnonzero(scores.video == scores.ids.index(id))


@pytest.mark.slow
def test_rgb_clips_are_uniform_center_crops_and_no_flow_is_read(tree: Layout) -> None:
    network = make_run(tree, training_spec("baseline"))
    assert not (tree.root / "motion").exists()
    scores = run_protocol(tree, num_clips=3)
    assert scores.ids == VALIDATION
    for id in VALIDATION:
        frames = reference.center_crop(stored_frames(tree, id), [CROP, CROP])
        rows = of_video(scores, id)
        last = len(frames) - 8
        assert scores.starts[rows].tolist() == [0, round(last / 2), last]
        for row, start in zip(rows, scores.starts[rows], strict=True):
            expected = network_logits(network, frames[start : start + 8])
            np.testing.assert_allclose(scores.logits[row], expected, atol=1e-3)
    # The logits must differ between clips, or the comparison above would be vacuous.
    assert scores.logits.std(axis=0).min() > 1e-2


@pytest.mark.slow
def test_three_crops_cover_the_longer_side(tree: Layout) -> None:
    network = make_run(tree, training_spec("baseline"))
    scores = run_protocol(tree, num_clips=1, num_crops=3)
    for id, portrait in (("v04", False), ("v07", True)):
        frames = stored_frames(tree, id)
        rows = of_video(scores, id)
        assert scores.crops[rows].tolist() == [0, 1, 2]
        height, width = frames.shape[2:]
        assert (height > width) == portrait
        start = (len(frames) - 8) // 2
        for row in rows:
            offset = [0, (max(height, width) - CROP) // 2, max(height, width) - CROP][scores.crops[row]]
            across = (min(height, width) - CROP) // 2
            top, left = (offset, across) if portrait else (across, offset)
            clip = frames[start : start + 8, :, top : top + CROP, left : left + CROP]
            np.testing.assert_allclose(scores.logits[row], network_logits(network, clip), atol=1e-3)


@pytest.mark.slow
def test_all_frames_is_one_clip_and_reverse_plays_backwards(tree: Layout) -> None:
    network = make_run(tree, training_spec("baseline"))
    forwards = run_protocol(tree, num_clips="all_frames")
    backwards = run_protocol(tree, num_clips="all_frames", reverse=True)
    for row, id in enumerate(VALIDATION):
        frames = reference.center_crop(stored_frames(tree, id), [CROP, CROP])
        np.testing.assert_allclose(forwards.logits[row], network_logits(network, frames), atol=1e-3)
        np.testing.assert_allclose(backwards.logits[row], network_logits(network, frames.flip(0)), atol=1e-3)
    assert np.abs(forwards.logits - backwards.logits).max() > 1e-2


@pytest.mark.slow
def test_protocol_overrides_the_recipe(tree: Layout) -> None:
    network = make_run(tree, training_spec("baseline"))
    scores = run_protocol(tree, num_clips=1, num_frames=5, crop=HEIGHT, subset="train")
    assert scores.ids == ["v00", "v01", "v02", "v03"]
    frames = stored_frames(tree, "v00")
    start = (len(frames) - 5) // 2
    clip = reference.center_crop(frames[start : start + 5], [HEIGHT, HEIGHT])
    np.testing.assert_allclose(scores.logits[0], network_logits(network, clip), atol=1e-3)


@pytest.mark.slow
def test_a_flow_network_receives_flow(tmp_path: Path) -> None:
    layout = make_tree(tmp_path / "output", motion=True)
    network = make_run(layout, training_spec("teacher", "flow"))
    shutil.rmtree(layout.root / "frames" / "tiny" / "small" / "ignored", ignore_errors=True)
    scores = run_protocol(layout, "flow", "teacher", num_clips=1)
    for row, id in enumerate(VALIDATION):
        value = 10 + int(id[1:])
        clip = torch.empty(1, 2, 8, CROP, CROP)
        clip[:, 0], clip[:, 1] = value / 127, -20 / 127
        with torch.no_grad():
            np.testing.assert_allclose(scores.logits[row], network(clip)[0].numpy(), atol=1e-3)


@pytest.mark.slow
def test_metrics_count_the_videos_that_were_not_evaluated(tree: Layout, capsys: pytest.CaptureFixture[str]) -> None:
    make_run(tree, training_spec("baseline"))
    spec = EvaluationSpec(training=training_spec("baseline"), protocol_name="p", protocol=EvalConfig(num_clips=1))
    record = runner.evaluate(spec, tree.root, tree.evaluation("baseline", "1", "0", "p"), 1)
    assert record["counts"] == {
        "listed": 6, "accepted": 4, "rejected": 1, "missing": 1, "evaluated": 4, "rejected_later": 0,
    }  # fmt: skip
    assert len(record["manifest"]) == 64
    assert record["provenance"]["inputs"]["experiments/baseline/1-0/weights.safetensors"]
    assert "manifest" in describe(record)


@pytest.mark.slow
def test_a_killed_evaluation_resumes_to_the_same_bytes(tree: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    make_run(tree, training_spec("baseline"))
    monkeypatch.setattr(protocol_clips, "PIXELS_PER_PASS", 3 * 8 * CROP * CROP)
    run_protocol(tree, num_clips=2)
    path = tree.evaluation("baseline", "1", "0", "p") / "scores.h5"
    whole = path.read_bytes()
    path.unlink()
    original = base.to_model_input
    calls = {"limit": 2, "made": 0}

    def killed_after_limit(*arguments: object) -> object:
        if calls["made"] == calls["limit"]:
            raise KeyboardInterrupt
        calls["made"] += 1
        return original(*arguments)

    monkeypatch.setattr(base, "to_model_input", killed_after_limit)
    with pytest.raises(KeyboardInterrupt):
        run_protocol(tree, num_clips=2)
    assert not path.exists()
    calls.update(limit=99, made=0)
    run_protocol(tree, num_clips=2)
    # Only two of the four videos are left to evaluate after the kill.
    assert calls["made"] == 2
    assert path.read_bytes() == whole


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"num_clips": 10, "num_frames": 30}, {"num_clips": 7, "num_crops": 3, "crop": 40}])
def test_duplicate_clips_are_computed_once_and_stored_for_each_position(
    tree: Layout, monkeypatch: pytest.MonkeyPatch, options: dict[str, int]
) -> None:
    make_run(tree, training_spec("baseline"))
    original, batch_sizes = base.to_model_input, []

    def counted(batch: dict[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
        batch_sizes.append(len(batch["rgb"]))
        return original(batch, device)

    monkeypatch.setattr(base, "to_model_input", counted)
    # Use one clip per batch, because rounding can depend on the batch size.
    monkeypatch.setattr(protocol_clips, "PIXELS_PER_PASS", 1)
    scores = run_protocol(tree, **options)
    clips = options["num_clips"] * options.get("num_crops", 1)
    assert len(scores.starts) == clips * len(VALIDATION)
    if "num_frames" in options:
        # The videos have 16 to 19 frames, so all ten clips of 30 frames are identical.
        assert sum(batch_sizes) == len(VALIDATION)
        assert all(len(set(map(bytes, scores.logits[of_video(scores, id)]))) == 1 for id in VALIDATION)
    else:
        # Each video has 8 to 11 possible starts, so all seven clips differ. The crop spans the frame's height only.
        assert sum(batch_sizes) == clips * len(VALIDATION)
    path = tree.evaluation("baseline", "1", "0", "p") / "scores.h5"
    once = path.read_bytes()
    path.unlink()
    batch_sizes.clear()
    # The result must equal that of computing every clip separately.
    monkeypatch.setattr(protocol_clips, "first_duplicates", lambda requests, height, width: list(range(len(requests))))
    run_protocol(tree, **options)
    assert sum(batch_sizes) == clips * len(VALIDATION)
    assert path.read_bytes() == once


@pytest.mark.slow
def test_the_recipes_resize_frame_rate_and_padding_reach_the_network(tree: Layout) -> None:
    spec = training_spec("baseline")
    sampling = spec.recipe.sampling.model_copy(
        update={"short_side": None, "resize": (36, 44), "stride": 2, "fps": 20.0, "pad_mode": "clamp"}
    )
    recipe = spec.recipe.model_copy(update={"sampling": sampling})
    spec = spec.model_copy(update={"recipe": recipe})
    network = make_run(tree, spec)
    output = tree.evaluation("baseline", "1", "0", "p")
    evaluated = EvaluationSpec(training=spec, protocol_name="p", protocol=EvalConfig(num_clips=1))
    runner.evaluate(evaluated, tree.root, output, 1)
    scores = whole(ScoreFile(output / "scores.h5"))
    for row, id in enumerate(VALIDATION):
        frames = stored_frames(tree, id)
        # At 25 fps, a stride of 2/20 s is 2.5 frames. Halves are rounded up, and the last frame is repeated.
        chosen = [0, 3, 5, 8, 10, 13, 15, 18]
        start = max(0, len(frames) - 19) // 2
        chosen = [min(start + frame, len(frames) - 1) for frame in chosen]
        # No side shrinks by more than half, so the resize is purely bilinear.
        small = [cv2.resize(frames[frame].permute(1, 2, 0).numpy(), (44, 36)) for frame in chosen]
        clip = torch.from_numpy(np.stack(small)).permute(0, 3, 1, 2)
        expected = network_logits(network, clip[:, :, 2 : 2 + CROP, 6 : 6 + CROP])
        np.testing.assert_allclose(scores.logits[row], expected, atol=1e-3)


@pytest.mark.slow
def test_different_weights_restart_the_evaluation(tree: Layout, monkeypatch: pytest.MonkeyPatch) -> None:
    make_run(tree, training_spec("baseline"))
    run_protocol(tree, num_clips=1)
    spec = training_spec("baseline", seed=5)
    folder = tree.experiment("baseline", "1", "0")
    make_run(tree, spec)
    shutil.copy(tree.weights("baseline", "1", "5"), folder / "weights.safetensors")
    with pytest.raises(UserError, match="baseline 1-5"):
        run_protocol(tree, num_clips=1)


def test_missing_inputs_are_reported(tree: Layout) -> None:
    with pytest.raises(UserError, match=r"weights\.safetensors"):
        run_protocol(tree, num_clips=1)
    make_run(tree, training_spec("baseline"), classes=("a", "b", "c"))
    with pytest.raises(UserError, match="abseiling"):
        run_protocol(tree, num_clips=1)


@pytest.mark.slow
def test_an_ensemble_reads_score_files_only(tmp_path: Path) -> None:
    layout = make_tree(tmp_path / "output", motion=True)
    for name, modality in (("baseline", "rgb"), ("teacher", "flow")):
        make_run(layout, training_spec(name, modality))
        run_protocol(layout, modality, name, num_clips=2)
    for folder in ("frames", "motion", "experiments", "manifests"):
        shutil.rmtree(layout.root / folder)
    spec = EnsembleSpec(
        experiment="rgb_flow",
        split=1,
        seed=0,
        members=["baseline/1-0", "teacher/1-0"],
        protocol_name="p",
        protocol=EvalConfig(num_clips=2),
    )
    output = layout.evaluation("rgb_flow", "1", "0", "p")
    record = evaluate_ensemble(spec, layout.root, output)
    members = [ScoreFile(layout.scores(name, "1", "0", "p")) for name in ("baseline", "teacher")]
    combined = ScoreFile(output / "scores.h5")
    expected = sum(softmax(whole(member).logits.astype(np.float64), axis=-1) for member in members) / 2
    np.testing.assert_allclose(softmax(whole(combined).logits.astype(np.float64), axis=-1), expected, atol=1e-6)
    assert record["members"] == ["baseline/1-0", "teacher/1-0"]
    assert record["manifest"] == manifest_hash(members[0].record)
    assert combined.classes == CLASSES
    first = (output / "scores.h5").read_bytes()
    evaluate_ensemble(spec, layout.root, output)
    assert (output / "scores.h5").read_bytes() == first

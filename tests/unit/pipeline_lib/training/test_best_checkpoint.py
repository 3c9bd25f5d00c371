"""Test that the best checkpoint is kept, and provides the final weights if the recipe asks for it."""

import hashlib
import json
import math
import multiprocessing
import signal
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest
import torch
import torch.nn.functional as F
from hypothesis import given, settings
from hypothesis import strategies as st
from packed_set import CLASSES, PackedSet, make_packed_set, tiny_training

from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.training import Recipe
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import build_index
from pipeline_lib.loading.sampling import video_requests
from pipeline_lib.models.build import load_network
from pipeline_lib.models.io import load_weights
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.training import validation
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED, CheckpointPolicy, Checkpoints
from pipeline_lib.training.inputs import open_val_index
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.training.validation import Score

# After step 8 the learning rate is 40 times too high, so the last weights are bad.
SPOILT = {"lr": 0.05, "milestones": [8], "gamma": 40.0}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("best"))


def lines(folder: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def state(value: float) -> dict[str, object]:
    return {"module": {"w": torch.full((3,), value)}}


def test_a_finished_training_deletes_only_its_own_checkpoints(packed, tmp_path):
    kept = [tmp_path / "run/checkpoints" / name for name in ("NOTES.md", "step_000000001_for_the_paper.pt")]
    kept[0].parent.mkdir(parents=True)
    for path in kept:
        path.write_text("mine")
    train(tiny_training(packed, recipe={"steps": 4, "save_every": 1}), packed.root, tmp_path / "run", 0)
    assert sorted(kept[0].parent.iterdir()) == kept


def test_a_nan_loss_is_replaced_as_best_by_any_finite_loss(tmp_path):
    recipe = load_plan(Path()).configuration.recipes["demo_rgb"].model_copy(update={"val_every": 1})
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=1)
    saving = CheckpointPolicy(recipe, checkpoints, writes=True)
    best = []
    for step, loss in enumerate([math.nan, 0.5, math.nan, 0.7, 0.4], start=1):
        saving.save(step, [torch.zeros(1)], lambda: state(1.0), Score(loss, step))
        best.append(checkpoints.read(checkpoints.best_path)[0])
    assert best == [1, 2, 2, 2, 5]


def test_the_best_checkpoint_is_not_rotated_out(tmp_path):
    checkpoints = Checkpoints(tmp_path / "c", "origin", keep=1)
    assert checkpoints.read(checkpoints.best_path) is None
    for step in (5, 10, 15):
        checkpoints.save(step, state(step), best=step == 5)
    assert [path.name for path in checkpoints.paths()] == ["step_000000015.pt"]
    step, loaded = checkpoints.read(checkpoints.best_path)
    assert (step, loaded["module"]["w"].tolist()) == (5, [5.0] * 3)
    assert checkpoints.latest()[0] == 15
    checkpoints.save(20, state(20), best=True)
    assert checkpoints.read(checkpoints.best_path)[0] == 20
    assert sorted(path.name for path in checkpoints.folder.iterdir()) == ["best.pt", "step_000000020.pt"]
    checkpoints.best_path.write_bytes(checkpoints.best_path.read_bytes()[:-1])
    assert checkpoints.read(checkpoints.best_path) is None


def tensors_of(packed: PackedSet, output: Path, steps: int) -> dict[str, torch.Tensor]:
    """Return the tensors of the same run after the given number of steps."""
    spec = tiny_training(packed, recipe={"schedule": SPOILT, "steps": steps})
    train(spec, packed.root, output, 0)
    return load_weights(output / "weights.safetensors")[0]


def equal(one: dict[str, torch.Tensor], other: dict[str, torch.Tensor]) -> bool:
    return set(one) == set(other) and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.slow
def test_the_lowest_training_loss_selects_the_best_checkpoint_across_interruptions(packed, tmp_path, monkeypatch):
    recipe = {"schedule": SPOILT, "steps": 12, "save_every": 2, "keep_checkpoints": 1, "final_weights": "best"}
    spec = tiny_training(packed, recipe=recipe)
    train(spec, packed.root, tmp_path / "whole", 0)
    totals = [line["total"] for line in lines(tmp_path / "whole")]
    means = {step: sum(totals[step - 2 : step]) / 2 for step in range(2, 13, 2)}
    best = min(means, key=lambda step: means[step])
    assert best < 12, "the schedule should have degraded the last weights"
    weights = load_weights(tmp_path / "whole" / "weights.safetensors")[0]
    assert equal(weights, tensors_of(packed, tmp_path / "short", best))

    original = Trainer._forward

    def stop_in_step_ten(self, *arguments):
        if self.step == 10:
            self.runtime.signals.append(signal.SIGTERM)
        return original(self, *arguments)

    monkeypatch.setattr(Trainer, "_forward", stop_in_step_ten)
    assert train(spec, packed.root, tmp_path / "stopped", 0) == EXIT_INTERRUPTED
    monkeypatch.undo()
    left = sorted(path.name for path in (tmp_path / "stopped" / "checkpoints").glob("*.pt"))
    assert left == ["best.pt", "step_000000011.pt"]
    assert train(spec, packed.root, tmp_path / "stopped", 0) == 0
    for name in ("weights.safetensors", "metrics.jsonl"):
        assert (tmp_path / "stopped" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


@pytest.mark.slow
def test_validation_selects_the_best_checkpoint_without_affecting_training(packed, tmp_path):
    recipe = {"schedule": SPOILT, "steps": 12}
    train(tiny_training(packed, recipe=recipe), packed.root, tmp_path / "plain", 0)
    watched = {**recipe, "val_every": 3, "final_weights": "best"}
    train(tiny_training(packed, recipe=watched), packed.root, tmp_path / "watched", 0)
    log = lines(tmp_path / "watched")
    assert [line for line in log if "total" in line] == lines(tmp_path / "plain")
    losses = {line["step"]: line["validation_loss"] for line in log if "validation_loss" in line}
    assert list(losses) == [3, 6, 9, 12]
    best = min(losses, key=lambda step: losses[step])
    weights = load_weights(tmp_path / "watched" / "weights.safetensors")[0]
    assert equal(weights, tensors_of(packed, tmp_path / "short", int(best)))

    # Recompute the metrics on the evaluation stage's clips.
    network, _ = load_network(tmp_path / "watched" / "weights.safetensors")
    index = build_index(packed.layout, packed.name, "short36", None, packed.num_shards, 1, "validation")
    sampling = tiny_training(packed).recipe.sampling
    requests = [video_requests(EvalConfig(num_clips=1), sampling, index.video(row))[0] for row in range(len(index))]
    labels = torch.tensor([index.labels[row][0] for row in range(len(index))])
    clips = to_model_input(ClipReader(index, ["rgb"]).read(requests), torch.device("cpu"))
    with torch.no_grad():
        logits = network(clips["rgb"])
    at_best = next(line for line in log if line["step"] == best and "validation_loss" in line)
    assert at_best["validation_loss"] == pytest.approx(F.cross_entropy(logits, labels).item(), rel=1e-4)
    assert at_best["validation_top1"] == pytest.approx((logits.argmax(1) == labels).float().mean().item())


@pytest.mark.slow
def test_validation_keeps_its_workers_and_gives_the_same_results_without_them(packed, tmp_path, monkeypatch):
    spec = tiny_training(packed, recipe={"steps": 6, "val_every": 2, "precise_bn_batches": 0})
    train(spec, packed.root, tmp_path / "alone", 0)

    workers = []
    original = Trainer._validate

    def record_workers(self):
        is_validated = original(self)
        workers.append({child.pid for child in multiprocessing.active_children()})
        return is_validated

    monkeypatch.setattr(Trainer, "_validate", record_workers)
    train(spec, packed.root, tmp_path / "workers", 1)
    assert lines(tmp_path / "workers") == lines(tmp_path / "alone")
    # One worker starts with the validation after step 2, and ends with the last one.
    (worker,) = workers[1] - workers[0]
    assert [worker in running for running in workers] == [False, True, True, True, True, False]


@pytest.mark.slow
def test_default_validation_uses_a_fixed_subset_and_does_not_affect_training(packed, tmp_path, monkeypatch):
    monkeypatch.setattr(validation, "MIN_CURVE_TRAINING_CLIPS", 1)
    monkeypatch.setattr(validation, "MAX_CURVE_VIDEOS", 3)
    recipe = {"schedule": {"lr": 0.01}, "steps": 20, "save_every": 8, "precise_bn_batches": 0}
    drawn, plain = (tiny_training(packed, recipe={**recipe, **overrides}) for overrides in ({}, {"val_every": 0}))
    assert drawn.recipe.val_every is None
    original = Trainer._forward

    def stop_in_step_eleven(self, *arguments):
        if self.step == 11 and not self.runtime.signals:
            self.runtime.signals.append(signal.SIGTERM)
        return original(self, *arguments)

    train(plain, packed.root, tmp_path / "plain", 0)
    train(drawn, packed.root, tmp_path / "drawn", 0)
    monkeypatch.setattr(Trainer, "_forward", stop_in_step_eleven)
    assert train(drawn, packed.root, tmp_path / "stopped", 0) == EXIT_INTERRUPTED
    monkeypatch.setattr(Trainer, "_forward", original)
    assert train(drawn, packed.root, tmp_path / "stopped", 0) == 0
    log = lines(tmp_path / "drawn")
    assert [line for line in log if "total" in line] == lines(tmp_path / "plain")
    assert [line["step"] for line in log if "validation_top1" in line] == [7, 14, 20]
    assert log[-1]["validation_videos"] == 3
    weights = [load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("plain", "drawn", "stopped")]
    assert equal(weights[0], weights[1]) and equal(weights[0], weights[2])
    assert lines(tmp_path / "stopped") == log
    # A different validation list does not change the trained weights.
    record = read_record(tmp_path / "drawn" / "weights.safetensors")
    assert record is not None and "validation" not in record["parameters"]

    network, _ = load_network(tmp_path / "drawn" / "weights.safetensors")
    index = build_index(packed.layout, packed.name, "short36", None, packed.num_shards, 1, "validation")
    rows = sorted(range(len(index)), key=lambda row: hashlib.sha256(index.ids[row].encode()).hexdigest())[:3]
    requests = [video_requests(EvalConfig(num_clips=1), drawn.recipe.sampling, index.video(row))[0] for row in rows]
    clips = to_model_input(ClipReader(index, ["rgb"]).read(requests), torch.device("cpu"))
    with torch.no_grad():
        logits = network(clips["rgb"])
    labels = torch.tensor([index.labels[row][0] for row in rows])
    assert log[-1]["validation_loss"] == pytest.approx(F.cross_entropy(logits, labels).item(), rel=1e-4)


@pytest.mark.parametrize("multi_label", [False, True])
def test_both_kinds_of_classifier_get_a_validation_curve(packed, multi_label):
    objective = {"name": "classification", "multi_label": multi_label}
    spec = tiny_training(packed, objective=objective, recipe={"steps": 400})
    assert open_val_index(spec, packed.layout) is not None


def recipe_of(steps: int, **options) -> Recipe:
    values = {"source": "", "optimizer": {}, "schedule": {"lr": 0.1}, "sampling": {"crop": 224}, "global_batch_size": 8}
    return Recipe.model_validate(values | {"steps": steps} | options)


@given(st.integers(63, 10**6), st.integers(1, 1200))
@settings(max_examples=30, deadline=None)
def test_a_short_training_validates_less_often_but_on_the_same_videos(steps, num_videos):
    recipe = recipe_of(steps)
    ids = [f"video{number}" for number in range(num_videos)]
    rows = validation.validation_rows(ids, recipe)
    assert len(rows) == min(num_videos, 1000)
    assert rows == validation.validation_rows(ids, recipe_of(10**7, val_every=5, validation_videos=1000))

    due = validation.validation_steps(recipe, len(rows))
    assert validation.validates(recipe) and max(due) == steps and 3 <= len(due) <= 10
    assert len(due) == 3 or len(due) * len(rows) <= 0.05 * 8 * steps


def test_val_every_decides_when_to_validate_and_smoke_tests_skip_it():
    assert validation.validation_steps(recipe_of(7, val_every=3), 64) == {3, 6, 7}
    assert len(validation.validation_rows(list(map(str, range(1100))), recipe_of(7, val_every=3))) == 1100
    assert not validation.validates(recipe_of(62))
    assert not validation.validates(recipe_of(1000, val_every=0))
    assert recipe_of(200).downscaled(0.5).val_every is None


@pytest.mark.slow
def test_validation_counts_every_label_of_a_video(tmp_path):
    packed = make_packed_set(tmp_path / "several")
    manifest = pd.read_parquet(packed.layout.manifest(packed.name))
    rows = manifest.index[manifest["subset_1"] == "validation"]
    for row in rows:
        # Give each video three of the four labels, so that a prediction often matches one but rarely the first.
        first = CLASSES.index(manifest.at[row, "labels"][0])
        manifest.at[row, "labels"] = [CLASSES[(first + other) % 4] for other in range(3)]
    write_table(packed.layout.manifest(packed.name), pa.Table.from_pandas(manifest))
    spec = tiny_training(packed, recipe={"steps": 2, "val_every": 2, "schedule": {"lr": 0.01}})
    train(spec, packed.root, tmp_path / "run", 0)
    network, _ = load_network(tmp_path / "run" / "weights.safetensors")
    index = build_index(packed.layout, packed.name, "short36", None, packed.num_shards, 1, "validation")
    assert all(len(labels) == 3 for labels in index.labels)
    sampling = spec.recipe.sampling
    requests = [video_requests(EvalConfig(num_clips=1), sampling, index.video(row))[0] for row in range(len(index))]
    clips = to_model_input(ClipReader(index, ["rgb"]).read(requests), torch.device("cpu"))
    with torch.no_grad():
        logits = network(clips["rgb"])
    losses = -F.log_softmax(logits, 1)
    actual = next(line for line in lines(tmp_path / "run") if "validation_loss" in line)
    best = torch.stack([losses[row, list(labels)].min() for row, labels in enumerate(index.labels)])
    correct = [int(logits[row].argmax()) in labels for row, labels in enumerate(index.labels)]
    first = [int(logits[row].argmax()) == labels[0] for row, labels in enumerate(index.labels)]
    assert actual["validation_loss"] == pytest.approx(best.mean().item(), rel=1e-4)
    assert actual["validation_top1"] == pytest.approx(sum(correct) / len(correct))
    assert sum(correct) > sum(first)

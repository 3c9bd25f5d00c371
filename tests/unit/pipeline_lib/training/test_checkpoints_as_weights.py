"""Test that a checkpoint works wherever weights do, and that a run can continue from one with other settings."""

import json
import re
import shlex
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from ledger_entries import update
from packed_set import PackedSet, make_packed_set, tiny_modist, tiny_training
from tiny_lab import ROWS, SETTINGS, Lab

from flowdistill import load_model
from flowdistill.__main__ import main
from pipeline_lib.artifacts.checkpoint_files import read_header
from pipeline_lib.artifacts.provenance import artifact_digest
from pipeline_lib.config.job_specs import ResumeSpec, TrainingSpec
from pipeline_lib.models.io import as_weights_file, load_weights
from pipeline_lib.models.pretrained.importer import convert_file
from pipeline_lib.orchestration.checks.preflight import Preflight
from pipeline_lib.orchestration.load_config import of_snakemake, parse_setting
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.training import train as training
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.errors import UserError

SLOW = {"name": "slow_r50", "options": {"depth": 18, "width": 4}}
SHORT = {"steps": 2, "sampling": {"num_frames": 2}, "precise_bn_batches": 0}
MOTION = {"motion": "exact", "motion_kind": {"method": "dis"}}
FLOW_LOSS = {"name": "flow_regression", "endpoint": "res3", "decoder": "simple"}
CASES: dict[str, dict[str, Any]] = {
    "ema": {"recipe": SHORT | {"ema_decay": 0.5}},
    "linear probe": {"objective": {"name": "classification", "freeze_backbone": True, "normalize_features": True}},
    "discarded decoder": {"objective": FLOW_LOSS, **MOTION},
    "kept decoder": {"objective": FLOW_LOSS | {"ce_weight": 0.0}, **MOTION},
}


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("packed"), num_train=4, num_validation=1)


def train_and_keep_checkpoints(spec: TrainingSpec, packed: PackedSet, folder: Path, **options: Any) -> Path:
    """Train a model, and return a copy of its folder of checkpoints from just before it wrote its weights."""
    final_network = Trainer.final_network

    def copy_first(trainer: Trainer) -> torch.nn.Module:
        shutil.copytree(folder / "checkpoints", folder / "copies")
        return final_network(trainer)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Trainer, "final_network", copy_first)
        assert training.train(spec, packed.root, folder, 0, **options) == 0
    return folder / "copies"


def assert_same_weights(first: Path, second: Path) -> None:
    torch.testing.assert_close(load_weights(first)[0], load_weights(second)[0], rtol=0, atol=0)


@pytest.mark.parametrize("case", [*CASES, "modist"])
def test_the_last_checkpoint_holds_the_final_weights(packed: PackedSet, tmp_path: Path, case: str) -> None:
    if case == "modist":
        spec = tiny_modist(packed, recipe={"steps": 2, "precise_bn_batches": 0}, objective={"threshold": 0.0})
    else:
        spec = tiny_training(packed, **{"model": SLOW, "recipe": SHORT} | CASES[case])
    checkpoint = train_and_keep_checkpoints(spec, packed, tmp_path) / "step_000000002.pt"

    with as_weights_file(checkpoint) as weights:
        assert_same_weights(weights, tmp_path / "weights.safetensors")
    assert convert_file(checkpoint, spec.model)[1] == convert_file(tmp_path / "weights.safetensors", spec.model)[1]


def test_a_truncated_checkpoint_is_refused(packed: PackedSet, tmp_path: Path) -> None:
    spec = tiny_training(packed, model=SLOW, recipe=SHORT)
    checkpoint = train_and_keep_checkpoints(spec, packed, tmp_path) / "step_000000002.pt"
    checkpoint.write_bytes(checkpoint.read_bytes()[:-1])
    with pytest.raises(UserError, match="truncated"):
        convert_file(checkpoint, spec.model)


def test_weights_that_are_about_to_diverge_give_no_prediction(packed: PackedSet, tmp_path: Path) -> None:
    spec = tiny_training(packed, model=SLOW, recipe=SHORT)
    predictor = load_model(train_and_keep_checkpoints(spec, packed, tmp_path) / "step_000000002.pt", device="cpu")
    frames = np.random.default_rng(0).integers(0, 256, (8, 32, 32, 3), np.uint8)
    assert np.isfinite(predictor.predict(frames).probabilities).all()

    # These weights are finite, so a training would save them, but their activations are not.
    for parameter in predictor.model.parameters():
        parameter.detach().mul_(1e20)
    with pytest.raises(UserError, match="not finite"):
        predictor.predict(frames)


def test_resuming_with_other_settings_equals_a_training_that_had_them_from_that_step_on(
    packed: PackedSet, tmp_path: Path
) -> None:
    def spec(**schedule: Any) -> TrainingSpec:
        recipe = SHORT | {"steps": 4, "save_every": 2, "schedule": {"milestones": [], "gamma": 0.5} | schedule}
        return tiny_training(packed, model=SLOW, recipe=recipe)

    checkpoint = train_and_keep_checkpoints(spec(lr=0.04), packed, tmp_path / "first") / "step_000000002.pt"
    resume = ResumeSpec(sha256=read_header(checkpoint)["sha256"], step=2, videos={}, lr_scale=0.5)
    resumed = spec(lr=0.02).model_copy(update={"resume": resume})
    training.train(resumed, packed.root, tmp_path / "resumed", 0, checkpoint=checkpoint)
    training.train(spec(lr=0.04, milestones=[2]), packed.root, tmp_path / "expected", 0)
    assert_same_weights(tmp_path / "resumed/weights.safetensors", tmp_path / "expected/weights.safetensors")

    probe = resumed.model_copy(update={"objective": resumed.objective.model_copy(update={"freeze_backbone": True})})
    with pytest.raises(UserError, match="other parameters"):
        training.train(probe, packed.root, tmp_path / "probe", 0, checkpoint=checkpoint)


@pytest.mark.slow
@pytest.mark.parametrize("validation_videos", [None, 1])
def test_the_best_weights_from_before_a_checkpoint_compete_if_their_score_is_comparable(
    packed: PackedSet, tmp_path: Path, validation_videos: int | None
) -> None:
    schedule = {"lr": 0.01, "milestones": [1], "gamma": 300.0}
    recipe = SHORT | {"steps": 4, "val_every": 1, "final_weights": "best", "schedule": schedule, "keep_checkpoints": 4}
    spec = tiny_training(packed, model=SLOW, recipe=recipe)
    copies = train_and_keep_checkpoints(spec, packed, tmp_path / "first")
    assert read_header(copies / "best.pt")["step"] < 3
    checkpoint = shutil.copy(copies / "step_000000003.pt", tmp_path / "alone.pt")
    shutil.rmtree(copies)

    resume = ResumeSpec(sha256=read_header(checkpoint)["sha256"], step=3, videos={}, lr_scale=1.0)
    spec = tiny_training(packed, model=SLOW, recipe=recipe | {"validation_videos": validation_videos})
    resumed = spec.model_copy(update={"resume": resume})
    training.train(resumed, packed.root, tmp_path / "second", 0, checkpoint=checkpoint)
    first, second = (artifact_digest(tmp_path / name / "weights.safetensors") for name in ("first", "second"))
    assert (first == second) == (validation_videos is None)


# In the workflow

TEACHER = {"seeds": [0, 1], "overrides": {"steps": 4}}


def teacher(**changes: Any) -> dict[str, Any]:
    return {"experiments": {"teacher_demo": TEACHER | changes}}


def diverge(plan: Plan, step: int, capsys: pytest.CaptureFixture[str]) -> dict[str, Any]:
    """Let the loss of the teacher's second seed become NaN, and return the setting that the error suggests."""
    forward = Trainer._forward

    def poisoned(trainer: Trainer, batch: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        losses = forward(trainer, batch)
        return losses | {"total": losses["total"] * torch.nan} if trainer.step == step else losses

    with pytest.MonkeyPatch.context() as patch, pytest.raises(AssertionError):
        patch.setattr(Trainer, "_forward", poisoned)
        update(plan, plan.replicate("teacher_demo", seed=1).weights)
    command = re.findall(r"flowdistill run teacher_demo .*", capsys.readouterr().err)[-1]
    # Snakemake gets all settings as one value.
    _, settings = of_snakemake({"set": f"tracker=null {shlex.split(command)[-1]}"})
    return parse_setting(settings[1], plan.sources.values)


def started(lab: Lab, *changes: dict[str, Any]) -> Plan:
    """Load a plan as the workflow does when it starts."""
    plan = lab.plan(*changes)
    plan.keep_checkpoints()
    return plan


@pytest.fixture
def lab(repository: Path, tmp_path: Path) -> Lab:
    return Lab(repository, tmp_path)


@pytest.mark.slow
def test_the_advice_after_each_divergence_continues_that_run_alone(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    first = diverge(lab.plan(teacher()), 2, capsys)
    # The checkpoint after two steps holds the weights that gave the NaN.
    assert first["resume"]["teacher_demo/1-1"]["path"].endswith("step_000000001.pt")
    second = diverge(started(lab, teacher(), first), 3, capsys)
    plan = started(lab, teacher(), second)
    replicate = plan.replicate("teacher_demo", seed=1)
    update(plan, replicate.weights)

    assert "resuming after step 2" in capsys.readouterr().err
    assert replicate.recipe.schedule.lr == pytest.approx(SETTINGS["recipes"]["mine"]["schedule"]["lr"] / 100)
    assert plan.replicate("teacher_demo").training == lab.plan(teacher()).replicate("teacher_demo").training
    # The finished training has deleted the checkpoint that the setting names.
    assert not update(started(lab, teacher(), second), replicate.weights)

    with pytest.raises(UserError, match="belongs to teacher_demo/1-1"):
        check(lab.plan(teacher(), {"resume": {"teacher_demo/1-0": second["resume"]["teacher_demo/1-1"]}}), seed=0)
    with pytest.raises(UserError, match="sgd → adamw"):
        check(lab.plan(teacher(), second, {"recipes": {"mine": {"optimizer": {"name": "adamw"}}}}))


def check(plan: Plan, seed: int = 1) -> None:
    """Check the teacher's training as the workflow does, once it has its manifest."""
    update(plan, plan.layout.summary("mine"))
    reruns = Reruns(plan)
    reruns.request([plan.replicate("teacher_demo", seed=seed).weights])
    Preflight(reruns, print).check()


@pytest.mark.slow
def test_other_training_videos_or_frames_need_a_new_attempt(lab: Lab, capsys: pytest.CaptureFixture[str]) -> None:
    entry = diverge(lab.plan(teacher()), 2, capsys)
    lab.write_list(ROWS | {"train0": ("a", "validation")})
    with pytest.raises(UserError, match="attempt to 2"):
        check(started(lab, teacher(), entry))

    entry["resume"]["teacher_demo/1-1"]["attempt"] = 2
    plan = started(lab, teacher(), entry)
    check(plan)
    update(plan, plan.layout.report("teacher_demo"))
    assert re.search("1-1 was resumed from step 1 .* held out", plan.layout.report("teacher_demo").read_text())

    # The attempt that an edited entry inherits does not accept the other videos for it.
    edited = {"resume": {"teacher_demo/1-1": {"lr_scale": 0.03}}}
    with pytest.raises(UserError, match=r"held out.*attempt to 3"):
        check(lab.plan(teacher(), entry, edited))

    other = {"datasets": {"other": lab.changes()["datasets"]["mine"]}}
    with pytest.raises(UserError, match="attempt to 3"):
        check(lab.plan(teacher(dataset="other"), other, entry))

    plan = lab.plan(teacher(), entry, {"frame_formats": {"short64_native": {"jpeg_quality": 50}}})
    with pytest.raises(UserError, match="attempt to 3"):
        check(plan)
    # The job refuses too, because the plan does not always know its inputs.
    with pytest.raises(AssertionError, match="experiments"):
        update(plan, plan.replicate("teacher_demo", seed=1).weights)


@pytest.mark.slow
def test_a_finished_training_does_not_need_the_file_that_it_started_from(lab: Lab) -> None:
    update(lab.plan(), lab.plan().replicate("teacher_demo").weights)
    file = shutil.copy(lab.plan().replicate("teacher_demo").weights, lab.folder / "start.safetensors")
    plan = lab.plan(teacher(init_from=str(file)))
    name = plan.replicate("teacher_demo", seed=1).first_weights
    assert main(Reruns(plan).import_arguments(name.removeprefix("imported/"), plan.layout.start(name), "")) == 0
    update(plan, plan.replicate("teacher_demo", seed=1).weights)

    file.unlink()
    plan = lab.plan(teacher(init_from=str(file)))
    check(plan)
    assert not update(plan, plan.replicate("teacher_demo", seed=1).weights)
    with pytest.raises(UserError, match=r"start\.safetensors"):
        check(plan, seed=0)


@pytest.mark.slow
def test_a_checkpoint_is_evaluated_predicts_and_teaches_even_after_it_is_pruned(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    # The option stands for the one that ImageNet weights turn on, which the experiment below does not set.
    scaled = teacher(model={"options": {"depth_multiplier": 0.0625, "norm_scale": True}})
    checkpoint = Path(diverge(lab.plan(scaled), 3, capsys)["resume"]["teacher_demo/1-1"]["path"])
    assert len(load_model(checkpoint, device="cpu").predict(lab.folder / "videos/new.mp4").topk(2)) == 2

    configfile = lab.folder / "lab.yaml"
    configfile.write_text(json.dumps(lab.changes(scaled)))
    assert main(["evaluate", str(checkpoint), "--configfile", str(configfile)]) == 0
    (preview,) = lab.folder.glob("output/previews/teacher_demo/1-1/step_000000002/*/metrics.json")
    assert not (lab.folder / "output/evaluations").exists()

    early = {"extends": "teacher_demo", "init_from": str(checkpoint), "overrides": {"steps": 0}}
    student = {"extends": "teacher_demo", "stage": "distill", "modality": "rgb", "teacher": "early"}
    experiments = {"experiments": {"early": early, "student": student | {"objective": {"name": "distillation"}}}}
    started(lab, experiments)
    shutil.rmtree(checkpoint.parent)
    plan = started(lab, experiments)
    name = plan.replicate("early").first_weights
    assert main(Reruns(plan).import_arguments(name.removeprefix("imported/"), plan.layout.start(name), "")) == 0
    update(plan, plan.replicate("student").weights, *plan.results("early"))

    scores = (ScoreFile(path.with_name("scores.h5")) for path in (preview, plan.results("early")[0]))
    np.testing.assert_array_equal(*(next(file.blocks()).logits for file in scores))
    with pytest.raises(UserError, match="has finished"):
        load_model(checkpoint)

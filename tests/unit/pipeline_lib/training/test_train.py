import errno
import json
import os
import re
import shutil
import signal
import time
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from statistics import median
from types import SimpleNamespace

import pytest
import real_processes
import torch
from packed_set import FRAME_FORMAT, PackedSet, make_packed_set, tiny_teacher, tiny_training
from torch.optim.optimizer import register_optimizer_step_post_hook

from flowdistill.__main__ import main
from pipeline_lib.artifacts.checksums import CHECKSUM, read_checked_json, write_checked_json
from pipeline_lib.artifacts.provenance import read_metadata
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.loading import jpeg
from pipeline_lib.models.build import autocast, load_network
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.errors import UserError

ARTIFACTS = ("weights.safetensors", "metrics.jsonl", "specification.json")


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("set"))


@pytest.fixture(scope="module")
def teacher(packed: PackedSet) -> TrainingSpec:
    schedule = {"lr": 0.05, "milestones": [24]}
    recipe = {"steps": 40, "global_batch_size": 8, "dropout": 0.0, "schedule": schedule, "precise_bn_batches": 10}
    model = {"name": "s3dg_slim", "options": {"depth_multiplier": 0.0625, "min_depth": 8}}
    spec = tiny_teacher(packed, model=model, recipe={**recipe, "save_every": 20})
    assert train(spec, packed.root, packed.layout.experiment("flow_tiny", "1", "0"), 0) == 0
    return spec


def contents(folder: Path) -> dict[str, bytes]:
    return {name: (folder / name).read_bytes() for name in ARTIFACTS}


def lines(folder: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def student(packed: PackedSet, teacher: TrainingSpec, **changes: object) -> TrainingSpec:
    defaults = {"experiment": "d3d_tiny", "stage": "distill", "teacher": teacher, "motion": "exact"}
    return tiny_training(packed, **{**defaults, "objective": {"name": "distillation"}, **changes})


def test_a_network_learns_and_its_weights_file_is_self_describing(packed, teacher):
    folder = packed.layout.experiment("flow_tiny", "1", "0")
    log = lines(folder)
    assert [line["step"] for line in log] == list(range(1, 41))
    # Chance is ln 4 = 1.39.
    assert sum(line["total"] for line in log[-10:]) / 10 < 1.2
    network, config = load_network(folder / "weights.safetensors")
    _, metadata = load_weights(folder / "weights.safetensors")
    assert config.classes == ("down", "left", "right", "up")
    assert config.motion == teacher.motion_kind
    assert config.frame_format.model_dump(include=set(FRAME_FORMAT)) == FRAME_FORMAT
    assert TrainingSpec.model_validate(metadata["specification"]) == teacher
    assert json.loads((folder / "specification.json").read_text()) == metadata["specification"]
    inputs = sorted(key for key in metadata["provenance"]["beside"] if not key.startswith("manifests/"))
    assert [key.partition("/")[0] for key in inputs] == ["frames", "motion"]
    assert all(key.endswith("/*.h5") for key in inputs)
    assert not network.training
    assert network(torch.zeros(1, 2, 8, 32, 32)).shape == (1, 4)
    assert list((folder / "tensorboard").iterdir())
    assert not (folder / "checkpoints").exists()


@pytest.mark.slow
def test_runs_are_bitwise_identical_with_any_number_of_workers(packed, tmp_path):
    spec = tiny_training(packed, horizontal_flip="allowed")
    for name, workers in (("a", 0), ("b", 2)):
        assert train(spec, packed.root, tmp_path / name, workers) == 0
    assert contents(tmp_path / "a") == contents(tmp_path / "b")
    other = tiny_training(packed, horizontal_flip="allowed", seed=1)
    train(other, packed.root, tmp_path / "c", 0)
    assert lines(tmp_path / "a")[0] != lines(tmp_path / "c")[0]


@pytest.mark.slow
def test_automatic_flips_follow_the_data_check(tmp_path):
    packed = make_packed_set(tmp_path / "set")
    path = packed.layout.summary(packed.name)
    summary = {key: value for key, value in read_checked_json(path).items() if key != CHECKSUM}
    for is_safe, mode in ((True, "allowed"), (False, "forbidden")):
        write_checked_json(path, summary | {"is_flip_safe": is_safe})
        # Use the same folder both times, because a different check result must trigger retraining.
        for name in ("auto", mode):
            train(tiny_training(packed, horizontal_flip=name, recipe={"steps": 2}), packed.root, tmp_path / name, 0)
        assert lines(tmp_path / "auto") == lines(tmp_path / mode)
    assert lines(tmp_path / "allowed") != lines(tmp_path / "forbidden")


def test_a_finished_run_is_not_repeated(packed, tmp_path, capsys):
    spec = tiny_training(packed, recipe={"steps": 2})
    train(spec, packed.root, tmp_path / "run", 0)
    before = (tmp_path / "run" / "weights.safetensors").stat().st_mtime_ns
    capsys.readouterr()
    assert train(spec, packed.root, tmp_path / "run", 0) == 0
    assert "is up to date" in capsys.readouterr().err
    assert (tmp_path / "run" / "weights.safetensors").stat().st_mtime_ns == before
    train(tiny_training(packed, recipe={"steps": 3}), packed.root, tmp_path / "run", 0)
    assert len(lines(tmp_path / "run")) == 3


def start(spec: TrainingSpec, packed: PackedSet, output: Path) -> ForkServerProcess:
    words = ["job", "train", "--spec", spec.model_dump_json(), "--root", str(packed.root)]
    words += ["--output", str(output), "--num-workers", "1"]
    return real_processes.start(real_processes.run_command, words, output.with_suffix(".log"))


def end_of(process: ForkServerProcess, output: Path) -> str:
    """Wait for a training process to exit, and return its output."""
    process.join(120)
    return output.with_suffix(".log").read_text()


def last_step(output: Path) -> int:
    return max((int(path.stem.removeprefix("step_")) for path in output.glob("checkpoints/step_*.pt")), default=0)


def wait_for_checkpoint(output: Path, process: ForkServerProcess, after: int = 0) -> None:
    deadline = time.monotonic() + 120
    while last_step(output) <= after:
        assert process.is_alive(), end_of(process, output)
        assert time.monotonic() < deadline
        time.sleep(0.01)


STEPS = 28


@pytest.fixture(scope="module")
def undisturbed(packed, teacher, tmp_path_factory):
    """Return a training spec and the folder of its uninterrupted run."""
    recipe = {"save_every": 3, "log_every": 4, "ema_decay": 0.9, "precise_bn_batches": 3, "steps": STEPS}
    spec, folder = student(packed, teacher, recipe=recipe), tmp_path_factory.mktemp("undisturbed")
    assert train(spec, packed.root, folder, 0) == 0
    return spec, folder


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, *(pytest.param(n, marks=pytest.mark.soak) for n in range(1, 11))])
def test_a_killed_run_resumes_to_identical_bytes(packed, undisturbed, tmp_path, number):
    spec, whole = undisturbed
    killed = tmp_path / "killed"
    process = start(spec, packed, killed)
    wait_for_checkpoint(killed, process)
    time.sleep(0.05 * number)
    process.kill()
    error = end_of(process, killed)
    assert process.exitcode == -signal.SIGKILL, error
    assert not (killed / "weights.safetensors").exists()
    again = start(spec, packed, killed)
    error = end_of(again, killed)
    assert again.exitcode == 0, error
    step = int(error.split("resuming after step ")[1].split()[0])
    assert 0 < step < STEPS
    assert contents(killed) == contents(whole)


@pytest.mark.slow
def test_a_stopped_run_saves_a_checkpoint_and_resumes_to_identical_bytes(packed, undisturbed, tmp_path):
    spec, whole = undisturbed
    stopped, step = tmp_path / "stopped", 0
    for asked in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):
        process = start(spec, packed, stopped)
        wait_for_checkpoint(stopped, process, step)
        # Signal the whole process group, including the loader's worker, as Ctrl-C and cluster schedulers do.
        os.killpg(process.pid, asked)
        error = end_of(process, stopped)
        assert process.exitcode == EXIT_INTERRUPTED, error
        assert "Traceback" not in error
        assert (f"resuming after step {step}\n" in error) == (step > 0)
        earlier, step = step, int(error.split("stopped after step ")[1].split(";")[0])
        # The checkpoint is from the last completed step.
        assert earlier < step == last_step(stopped) < STEPS
        assert not (stopped / "weights.safetensors").exists()
    process = start(spec, packed, stopped)
    error = end_of(process, stopped)
    assert process.exitcode == 0, error
    assert f"resuming after step {step}\n" in error
    assert contents(stopped) == contents(whole)


def test_an_interrupted_run_repeats_no_step_and_resumes_to_identical_bytes(packed, tmp_path):
    model = {"name": "r2plus1d_18", "options": {"width": 8}}
    spec = tiny_training(packed, model=model, recipe={"steps": 5, "ema_decay": 0.9})
    assert train(spec, packed.root, tmp_path / "whole", 0) == 0
    num_updates = 0

    def interrupt_the_second_update(*_):
        nonlocal num_updates
        num_updates += 1
        if num_updates == 2:
            signal.raise_signal(signal.SIGUSR1)

    with register_optimizer_step_post_hook(interrupt_the_second_update):
        assert train(spec, packed.root, tmp_path / "resumed", 0) == EXIT_INTERRUPTED
        assert train(spec, packed.root, tmp_path / "resumed", 0) == 0
    assert num_updates == 5
    assert contents(tmp_path / "resumed") == contents(tmp_path / "whole")


@pytest.mark.slow
def test_a_changed_loss_weight_does_not_resume_old_checkpoints(packed, teacher, tmp_path, monkeypatch):
    recipe = {"steps": 6, "save_every": 2}
    stopped = tmp_path / "run"

    def stop_after_four(self, *arguments):
        losses = original(self, *arguments)
        if self.step == 3:
            self.runtime.signals.append(signal.SIGUSR1)
        return losses

    original = Trainer._forward
    monkeypatch.setattr(Trainer, "_forward", stop_after_four)
    assert train(student(packed, teacher, recipe=recipe), packed.root, stopped, 0) == EXIT_INTERRUPTED
    monkeypatch.undo()
    assert list((stopped / "checkpoints").glob("step_000000004.pt"))
    changed = student(packed, teacher, recipe=recipe, objective={"name": "distillation", "distill_weight": 5.0})
    assert train(changed, packed.root, stopped, 0) == 0
    assert list(stopped.glob(".versions/checkpoints/*/step_000000004.pt"))
    train(changed, packed.root, tmp_path / "fresh", 0)
    assert contents(stopped) == contents(tmp_path / "fresh")


@pytest.mark.slow
def test_old_weights_are_never_left_next_to_the_log_of_a_new_run(packed, tmp_path, monkeypatch):
    first, second = (tiny_training(packed, recipe={"steps": steps}) for steps in (2, 3))
    assert train(first, packed.root, tmp_path, 0) == 0
    before = contents(tmp_path)

    def full(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patched, pytest.raises(OSError, match="No space"):
        patched.setattr("pipeline_lib.training.train.save_weights", full)
        train(second, packed.root, tmp_path, 0)
    assert train(first, packed.root, tmp_path, 0) == 0
    assert contents(tmp_path) == before


@pytest.fixture(scope="module")
def competent_teacher(packed: PackedSet) -> TrainingSpec:
    """Train a teacher that agrees with the labels, so that the two terms of D3D's loss do not compete."""
    schedule = {"lr": 0.02, "milestones": [60]}
    recipe = {"steps": 80, "global_batch_size": 16, "dropout": 0.0, "schedule": schedule, "precise_bn_batches": 10}
    spec = tiny_teacher(packed, experiment="flow_competent", model={"name": "motion_net_small"}, recipe=recipe)
    assert train(spec, packed.root, packed.layout.experiment("flow_competent", "1", "0"), 0) == 0
    return spec


@pytest.mark.slow
@pytest.mark.parametrize(
    ("endpoint", "weight", "seed"), [("logits", 1.0, 0), ("logits", 1.0, 1), ("logits", 1.0, 2), ("block2", 100.0, 0)]
)
def test_distillation_approaches_the_teacher_and_leaves_it_unchanged(
    packed, competent_teacher, tmp_path, monkeypatch, endpoint, weight, seed
):
    teachers: list[torch.nn.Module] = []
    original = Trainer.run

    def run(self):
        teacher = self.losses.keywords["teacher"]
        before = {name: tensor.clone() for name, tensor in teacher.state_dict().items()}
        assert original(self)
        teachers.append(teacher)
        assert not teacher.training
        for name, tensor in teacher.state_dict().items():
            assert torch.equal(tensor, before[name]), name
        assert all(parameter.grad is None for parameter in teacher.parameters())
        return True

    monkeypatch.setattr(Trainer, "run", run)
    recipe = {"steps": 60, "global_batch_size": 8, "dropout": 0.0, "schedule": {"lr": 0.01, "milestones": [40]}}
    # The student also takes flow as input, so that a few steps suffice.
    changes = {
        "modality": "flow",
        "model": competent_teacher.model.model_dump(),
        "objective": {"name": "distillation", "endpoint": endpoint, "distill_weight": weight},
    }
    spec = student(packed, competent_teacher, seed=seed, recipe=recipe, **changes)
    train(spec, packed.root, tmp_path / "d3d", 0)
    assert teachers
    log = lines(tmp_path / "d3d")
    assert sum(line["teacher_top1"] for line in log) / len(log) > 0.9
    total = log[0]["action"] + weight * log[0]["distillation"]
    assert log[0]["total"] == pytest.approx(total, rel=1e-5)
    # Such a small teacher gives outliers on single videos, which would dominate a mean.
    early, late = (median(line["distillation"] for line in part) for part in (log[:15], log[-15:]))
    assert late < 0.9 * early
    provenance = read_metadata(tmp_path / "d3d" / "weights.safetensors")["provenance"]
    folders = [key.partition("/")[0] for key in sorted(provenance["inputs"] | provenance["beside"])]
    assert folders == ["experiments", "frames", "manifests", "motion"]


def test_fine_tuning_starts_from_the_sources_weights(packed, teacher, tmp_path):
    source = packed.layout.experiment("flow_tiny", "1", "0")
    changes: dict[str, object] = {"init_from": "flow_tiny/1-0", "experiment": "tuned", "stage": "finetune"}
    changes["model"] = teacher.model.model_dump()
    spec = tiny_teacher(packed, **changes, recipe={"steps": 1, "schedule": {"lr": 1e-12}})
    train(spec, packed.root, tmp_path / "tuned", 0)
    tuned, first = (
        load_weights(tmp_path / "tuned" / "weights.safetensors")[0],
        load_weights(source / "weights.safetensors")[0],
    )
    for name, tensor in first.items():
        if "running" not in name and "num_batches" not in name:
            assert torch.allclose(tuned[name], tensor, atol=1e-7), name
    with pytest.raises(UserError, match=r"weights\.safetensors"):
        train(tiny_training(packed, init_from="flow_tiny/1-0"), packed.root, tmp_path / "wrong", 0)
    with pytest.raises(UserError, match=r"nothing/1-0/weights\.safetensors"):
        train(tiny_training(packed, init_from="nothing/1-0"), packed.root, tmp_path / "none", 0)


def test_a_teacher_with_different_classes_is_refused(packed, teacher, tmp_path):
    source = packed.layout.experiment("flow_tiny", "1", "0") / "weights.safetensors"
    tensors, metadata = load_weights(source)
    other = teacher.model_copy(update={"experiment": "flow_other"})
    path = packed.layout.experiment("flow_other", "1", "0") / "weights.safetensors"
    path.parent.mkdir(parents=True)
    # Keep the number of classes, so that a shape check would not catch the mismatch.
    save_weights(path, tensors, metadata | {"config": metadata["config"] | {"classes": ["jump", "run", "sit", "walk"]}})
    with pytest.raises(UserError, match=r"flow_other.*classes"):
        train(student(packed, other), packed.root, tmp_path / "wrong", 0)


def test_accumulated_micro_batches_give_the_full_batch_gradient(packed, tmp_path):
    whole = tiny_training(packed, recipe={"steps": 1, "dropout": 0.0, "global_batch_size": 8})
    parts = tiny_training(packed, recipe={"steps": 1, "dropout": 0.0, "global_batch_size": 8, "micro_batch_size": 2})
    for name, spec in (("whole", whole), ("parts", parts)):
        train(spec, packed.root, tmp_path / name, 0)
    # BatchNorm sees 8 clips in one run and 2 in the other, so the results are close but not equal.
    left, right = lines(tmp_path / "whole")[0], lines(tmp_path / "parts")[0]
    assert left["total"] == pytest.approx(right["total"], rel=0.2)
    assert left != right


@pytest.mark.slow
def test_the_learning_rate_is_scaled_to_the_batch_size_and_logged(packed, tmp_path, capsys):
    recipe = {"steps": 2, "global_batch_size": 8, "schedule": {"lr": 0.01, "base_batch_size": 2}}
    train(tiny_training(packed, recipe=recipe), packed.root, tmp_path / "scaled", 0)
    assert re.search(r"0\.01\b.*\b0\.04\b", capsys.readouterr().err)
    plain = {**recipe, "schedule": {"lr": 0.04}}
    train(tiny_training(packed, recipe=plain), packed.root, tmp_path / "plain", 0)
    assert lines(tmp_path / "scaled") == lines(tmp_path / "plain")
    assert lines(tmp_path / "plain")[0]["lr"] == 0.04


def test_a_non_finite_loss_names_the_videos(packed, tmp_path):
    wild = tiny_training(packed, recipe={"schedule": {"lr": 1e30, "milestones": []}})
    with pytest.raises(UserError, match=r"loss.*finite.*v0\d\d.*checkpoint"):
        train(wild, packed.root, tmp_path / "wild", 0)


def test_non_finite_weights_are_never_saved(packed, tmp_path):
    # The loss of the only step is finite, but the learning rate makes the weights overflow.
    spec = tiny_training(packed, recipe={"steps": 1, "schedule": {"lr": 1e39}})
    with pytest.raises(UserError, match=r"weights.*finite.*step 1\b"):
        train(spec, packed.root, tmp_path / "run", 0)
    assert not list((tmp_path / "run").rglob("*.pt"))
    assert not (tmp_path / "run" / "weights.safetensors").exists()


@pytest.mark.slow
def test_a_compiled_student_and_teacher_train_identically(packed, tmp_path, monkeypatch):
    compiled: list[object] = []
    original = torch.compile

    def traced(module, **settings):
        compiled.append(module)
        # Trace the full graph but run it eagerly, because real compilation takes minutes.
        return original(module, backend="eager", fullgraph=True, **settings)

    teacher = tiny_teacher(packed, experiment="compiled_teacher", recipe={"steps": 1})
    train(teacher, packed.root, packed.layout.experiment("compiled_teacher", "1", "0"), 0)
    distillation = {"objective": {"name": "distillation"}, "teacher": teacher, "motion": "exact"}
    plain = tiny_training(packed, recipe={"steps": 3}, **distillation)
    train(plain, packed.root, tmp_path / "plain", 0)
    monkeypatch.setattr(torch, "compile", traced)
    fast = plain.model_copy(update={"hardware": plain.hardware.model_copy(update={"compile": True})})
    train(fast, packed.root, tmp_path / "compiled", 0)
    assert len(compiled) == 2
    one, other = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("plain", "compiled"))
    assert one.keys() == other.keys()
    assert all(torch.allclose(one[name], other[name], rtol=1e-4, atol=1e-5) for name in one)


def test_skipped_steps_leave_no_trace(packed, tmp_path, monkeypatch):
    spec = tiny_training(packed, recipe={"max_skipped_steps": 1, "steps": 4})
    original = Trainer._forward

    def poisoned(self, batch):
        if self.step == 2:
            batch = {**batch, "rgb": batch["rgb"] * float("nan")}
        return original(self, batch)

    monkeypatch.setattr(Trainer, "_forward", poisoned)
    train(spec, packed.root, tmp_path / "run", 0)
    assert ["total" in line for line in lines(tmp_path / "run")] == [True, True, False, True]
    tensors, _ = load_weights(tmp_path / "run" / "weights.safetensors")
    assert all(torch.isfinite(tensor).all() for tensor in tensors.values())


def test_a_nan_gradient_under_a_finite_loss_is_skipped_too(packed, tmp_path, monkeypatch):
    original = Trainer._forward

    def poisoned(self, batch):
        losses = original(self, batch)
        if self.step == 1:
            # The value is 0, and the gradient is 0 × ∞.
            losses["total"] = losses["total"] + (0 * losses["total"]).sqrt()
        return losses

    monkeypatch.setattr(Trainer, "_forward", poisoned)
    recipe = {"steps": 3, "optimizer": {"max_grad_norm": 1.0}}
    with pytest.raises(UserError, match=r"gradient.*step 1") as error:
        train(tiny_training(packed, recipe=recipe), packed.root, tmp_path / "run", 0)
    assert "max_grad_norm" not in str(error.value)
    train(tiny_training(packed, recipe=recipe | {"max_skipped_steps": 1}), packed.root, tmp_path / "run", 0)
    assert ["total" in line for line in lines(tmp_path / "run")] == [True, False, True]
    tensors, _ = load_weights(tmp_path / "run" / "weights.safetensors")
    assert all(torch.isfinite(tensor).all() for tensor in tensors.values())


@pytest.mark.slow
def test_a_stopped_run_resumes_when_more_skipped_steps_are_allowed(packed, tmp_path, monkeypatch):
    original, steps = Trainer._forward, []

    def poisoned(self, batch):
        steps.append(self.step)
        if self.step == 2:
            batch = {**batch, "rgb": batch["rgb"] * float("nan")}
        return original(self, batch)

    monkeypatch.setattr(Trainer, "_forward", poisoned)
    with pytest.raises(UserError, match=r"step 2.*recipe\.max_skipped_steps: 0"):
        train(tiny_training(packed, recipe={"steps": 4, "save_every": 1}), packed.root, tmp_path / "run", 0)
    steps.clear()
    more = {"steps": 4, "save_every": 1, "max_skipped_steps": 1, "keep_checkpoints": 1}
    train(tiny_training(packed, recipe=more), packed.root, tmp_path / "run", 0)
    assert set(steps) == {2, 3}


@pytest.mark.slow
def test_training_on_a_few_videos_reads_no_others(packed, tmp_path, monkeypatch):
    video_ids: set[int] = set()
    original = Trainer._forward

    def watched(self, batch):
        video_ids.update(batch["videos"].tolist())
        return original(self, batch)

    monkeypatch.setattr(Trainer, "_forward", watched)
    spec = tiny_training(packed, recipe={"steps": 5, "global_batch_size": 4})
    assert train(spec, packed.root, tmp_path / "run", 0, overfit=3) == 0
    assert video_ids == {0, 1, 2}
    # A different number of videos is a new run, not a finished one.
    assert train(spec, packed.root, tmp_path / "run", 0, overfit=5) == 0
    assert video_ids == {0, 1, 2, 3, 4}


@pytest.mark.slow
@pytest.mark.parametrize("normalize_features", [False, True])
def test_validation_does_not_affect_a_classifier_on_a_frozen_backbone(packed, tmp_path, normalize_features):
    changes = {
        "objective": {"name": "classification", "freeze_backbone": True, "normalize_features": normalize_features}
    }
    changes["model"] = {"name": "f_r2d_18", "options": {"width": 8}}
    for name, steps in (("plain", 0), ("watched", 1)):
        recipe = {"steps": 4, "dropout": 0.5, "val_every": steps, "precise_bn_batches": 0}
        train(tiny_training(packed, recipe=recipe, **changes), packed.root, tmp_path / name, 0)
    assert [line for line in lines(tmp_path / "watched") if "total" in line] == lines(tmp_path / "plain")
    one, other = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("plain", "watched"))
    assert all(torch.equal(one[name], other[name]) for name in one)


def test_no_flow_is_read_where_none_is_needed(packed, tmp_path, monkeypatch):
    def refuse(*_arguments, **_options):
        raise AssertionError("motion was read")

    monkeypatch.setattr(jpeg, "decode_motion", refuse)
    monkeypatch.setattr("pipeline_lib.loading.dataset.decode_motion", refuse)
    root = tmp_path / "rgb_only"
    shutil.copytree(packed.root / "frames", root / "frames")
    shutil.copytree(packed.root / "manifests", root / "manifests")
    assert train(tiny_training(packed, recipe={"steps": 1}), root, tmp_path / "run", 0) == 0


@pytest.mark.slow
def test_the_command_reports_a_user_error_without_a_traceback(packed, tmp_path):
    spec = tiny_training(packed, dataset="absent")
    process = start(spec, packed, tmp_path / "run")
    error = end_of(process, tmp_path / "run")
    assert process.exitcode == 2
    assert error.startswith("error: ")
    assert "Traceback" not in error
    assert [path.name for path in (tmp_path / "run").iterdir()] == [".weights.safetensors.lock"]


@pytest.mark.slow
def test_deterministic_mode_also_covers_cublas(packed, tmp_path, monkeypatch):
    # Set the variable first, so that monkeypatch restores it.
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")
    monkeypatch.delenv("CUBLAS_WORKSPACE_CONFIG")
    command = ["job", "train", "--root", str(packed.root), "--num-workers", "0"]
    for deterministic in (False, True):
        hardware = {"device": "cpu", "num_threads": 1, "deterministic": deterministic}
        written = tiny_training(packed, recipe={"steps": 1}, hardware=hardware).model_dump_json()
        assert main([*command, "--spec", written, "--output", str(tmp_path / str(deterministic))]) == 0
        assert os.environ.get("CUBLAS_WORKSPACE_CONFIG") == (":4096:8" if deterministic else None)


@pytest.mark.parametrize("capability", [(7, 5), (8, 0)])
def test_a_gpu_without_bfloat16_trains_in_float16(monkeypatch, capability):
    """Turing GPUs (T4, RTX 20) report that they support bfloat16, but emulate it, so convolutions are very slow."""
    properties = SimpleNamespace(major=capability[0], minor=capability[1])
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: properties)
    monkeypatch.setattr("torch.cuda._check_bf16_tensor_supported", lambda _: True)
    for device, precision in (("cuda", "bfloat16"), ("cuda", "float32"), ("cpu", "bfloat16")):
        with autocast(torch.device(device), precision):
            is_mixed = torch.is_autocast_enabled(device)
            dtype = torch.get_autocast_dtype(device)
        assert is_mixed == ((device, precision) == ("cuda", "bfloat16"))
        assert not is_mixed or dtype == (torch.bfloat16 if capability >= (8, 0) else torch.float16)

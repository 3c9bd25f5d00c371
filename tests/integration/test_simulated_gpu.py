"""Compare the CUDA code paths on a simulated GPU with the CPU. ``on_gpus`` runs a function in each rank."""

import json
import os
import shutil
import signal
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest.mock import patch

import forkserver
import numpy as np
import pandas as pd
import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import PackedSet, make_packed_set, measure_strengths, tiny_modist, tiny_teacher, tiny_training
from simulated_gpu import HERE, counters, environment, on_gpus, server
from small_fit import write_video
from small_networks import built
from tiny_backbones import FAMILIES, tiny_backbone, tiny_timm_backbone
from torch.utils._python_dispatch import _disable_current_modes

from flowdistill import compute_flow, load_model
from flowdistill.__main__ import main
from flowdistill.fitting.run_folder import open_run
from flowdistill.inference.export import export_model
from pipeline_lib.config.data import Motion
from pipeline_lib.config.job_specs import EvaluationSpec, MotionSpec, TrainingSpec
from pipeline_lib.config.objectives import BUILTIN_OBJECTIVES
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.loading.dataset import ClipLoader
from pipeline_lib.loading.transport import empty_clips
from pipeline_lib.models.build import autocast, to_device
from pipeline_lib.models.io import load_weights
from pipeline_lib.motion.extract import decode_frame, extract_motion
from pipeline_lib.motion.self_test import moving_texture
from pipeline_lib.objectives import classification
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.training import teacher as teacher_loading
from pipeline_lib.training.inputs import plan_batches
from pipeline_lib.training.memory import apply_activation_checkpointing
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard

MODEL = {"name": "slow_r50", "options": {"depth": 18, "width": 4}}
SAMPLING = {"num_frames": 2, "crop": 32, "short_side": [36, 36]}
RECIPE = {"steps": 2, "sampling": SAMPLING, "dropout": 0.0, "schedule": {"lr": 0.01}, "precision": "bfloat16"}
FLOW = {"motion": "exact", "motion_kind": {"method": "tvl1", "bound": 4.0}}
JOINT = {"name": "joint_detection", "image_init": "random", "image_depth": 18, "image_width": 8, "anchor_sizes": [16]}


@pytest.fixture(scope="module")
def packed(tmp_path_factory) -> PackedSet:
    packed = make_packed_set(tmp_path_factory.mktemp("squares"), num_train=8, num_validation=2)
    measure_strengths(packed)
    return packed


@pytest.fixture(scope="module")
def boxes(tmp_path_factory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("boxes"), num_train=4, num_validation=1, num_frames=6)


def specified(packed: PackedSet, objective: str = "classification", **recipe) -> TrainingSpec:
    recipe = RECIPE | recipe
    if objective == "modist":
        return tiny_modist(packed, recipe=recipe | {"sampling": {"num_frames": 2, "short_side": [36, 40]}})
    if objective.endswith("detection"):
        return tiny_detector(packed, objective=JOINT if objective == "joint_detection" else {}, recipe=recipe)
    changes = {"objective": {"name": objective}}
    if objective == "flow_histograms":
        changes["objective"] |= {"codebook_clips": 4}
        recipe["sampling"] = SAMPLING | {"spacing": "segments", "frame_offset": 1}
        return tiny_training(packed, model={"name": "motion_encoder", "options": {}}, recipe=recipe, **FLOW, **changes)
    if objective == "flow_regression":
        changes["objective"] |= {"endpoint": "res3", "decoder": "simple"}
    if objective == "stem_distillation":
        changes["objective"] |= {"endpoints": ["res2", "res3"], "unlabeled": False}
    if objective.endswith("distillation"):
        teacher = changes["teacher"] = tiny_teacher(packed, model=MODEL, recipe=RECIPE)
        train(teacher, packed.root, packed.layout.experiment("flow_tiny", "1", "0"), 0)
    return tiny_training(packed, model=MODEL, recipe=recipe, **FLOW, **changes)


def on_cuda(spec: TrainingSpec, **hardware) -> TrainingSpec:
    hardware = {"device": "cuda"} | hardware
    return spec.model_copy(update={"hardware": spec.hardware.model_copy(update=hardware)})


def losses(folder: Path) -> list[float]:
    lines = map(json.loads, (folder / "metrics.jsonl").read_text().splitlines())
    return [line["total"] for line in lines if "total" in line]


def assert_same_training(actual: Path, expected: Path, tolerance: float) -> None:
    assert losses(actual) == pytest.approx(losses(expected), rel=tolerance)
    weights = [load_weights(folder / "weights.safetensors")[0] for folder in (actual, expected)]
    torch.testing.assert_close(*weights, rtol=tolerance, atol=tolerance)


def training(spec: TrainingSpec, root: Path, output: Path, plant=None) -> dict:
    """Train in a rank, and return the driver's counters and the output dtypes of the convolutions."""
    dtypes = set()
    torch.nn.modules.module.register_module_forward_hook(
        lambda module, _, output: (
            dtypes.add(output.dtype) if isinstance(module, torch.nn.Conv2d | torch.nn.Conv3d) else None
        )
    )
    if plant is not None:
        plant()
    train(spec, root, output, 0)
    return counters() | {"dtypes": dtypes}


def skip_teacher_check() -> None:
    """Leave out the only pass that is meant to run in float32."""
    teacher_loading.check_teacher = lambda *_: None


def test_distillation_runs_on_two_gpus(packed, tmp_path):
    spec = on_cuda(specified(packed, "distillation", steps=1, micro_batch_size=2))
    results = on_gpus(training, spec, packed.root, tmp_path, skip_teacher_check, world_size=2)
    for rank, result in enumerate(results):
        assert result["devices_used"] == 1 << rank and result["dtypes"] == {torch.bfloat16}


@pytest.mark.slow
@pytest.mark.parametrize("world_size", [1, 2, 8])
@pytest.mark.parametrize("objective", BUILTIN_OBJECTIVES)
def test_an_objective_trains_in_bfloat16_as_on_the_cpu(objective, world_size, packed, boxes, tmp_path):
    data = boxes if objective.endswith("detection") else packed
    # MoDist's BatchNorm is synchronized, so every rank needs a clip. Elsewhere, ranks 2 to 7 are idle.
    spec = specified(
        data, objective, **({"global_batch_size": 8} if objective == "modist" else {"micro_batch_size": 2})
    )
    train(spec, data.root, tmp_path / "cpu", 0)
    ranks = on_gpus(training, on_cuda(spec), data.root, tmp_path / "gpu", world_size=world_size)
    assert losses(tmp_path / "gpu") == pytest.approx(losses(tmp_path / "cpu"), rel=0.05)
    for rank, result in enumerate(ranks):
        assert result["devices_used"] == 1 << rank and torch.bfloat16 in result["dtypes"]


# Accumulation and resuming

UNEVEN = {"steps": 5, "global_batch_size": 5, "micro_batch_size": 2, "dropout": 0.5, "precision": "float32"}
UNEVEN |= {"val_every": 2, "ema_decay": 0.5, "sampling": SAMPLING | {"num_frames": 4}}


@pytest.fixture(scope="module")
def uninterrupted(packed, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("uninterrupted")
    on_gpus(training, on_cuda(specified(packed, **UNEVEN)), packed.root, folder)
    return folder


def stop_after_two_steps() -> None:
    train_step = Trainer._train_step

    def step(self, *arguments):
        # The other ranks have to learn of the signal from rank 0.
        self.runtime.signals[:] = [signal.SIGUSR1] if self.step == 1 and self.runtime.ranks.is_main else []
        return train_step(self, *arguments)

    Trainer._train_step = step


@pytest.mark.slow
def test_training_with_accumulation_and_dropout_resumes_on_more_gpus(packed, uninterrupted, tmp_path):
    spec = on_cuda(specified(packed, **UNEVEN))
    on_gpus(training, spec, packed.root, tmp_path / "resumed", stop_after_two_steps)
    assert not (tmp_path / "resumed" / "weights.safetensors").exists()
    on_gpus(training, spec, packed.root, tmp_path / "resumed", world_size=2)
    assert losses(tmp_path / "resumed") == pytest.approx(losses(uninterrupted), rel=1e-4)


@pytest.mark.slow
def test_activation_checkpointing_gives_the_same_weights(packed, uninterrupted, tmp_path):
    spec = on_cuda(specified(packed, **UNEVEN), activation_checkpointing="always")
    on_gpus(training, spec, packed.root, tmp_path)
    assert_same_training(tmp_path, uninterrupted, 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("objective", "world_size"), [("modist", 2), ("modist", 3), ("classification", 2)])
def test_synchronized_batch_norm_on_uneven_gpus_equals_one_cpu(objective, world_size, packed, tmp_path):
    recipe = RECIPE | {"global_batch_size": 7, "precision": "float32", "sync_bn": True}
    if objective == "modist":
        spec = tiny_modist(packed, recipe=recipe, objective={"projection_norm": True, "losses": ["visual"]})
    else:
        # The BatchNorm layers of this S3D-G have a bias but no trainable scale.
        recipe |= {"steps": 1, "precise_bn_batches": 1, "sampling": SAMPLING | {"num_frames": 8}}
        spec = tiny_training(packed, recipe=recipe)
    train(spec, packed.root, tmp_path / "cpu", 0)
    on_gpus(training, on_cuda(spec), packed.root, tmp_path / "gpu", world_size=world_size)
    assert_same_training(tmp_path / "gpu", tmp_path / "cpu", 1e-3)


# float16

TURING = {"SIMULATED_GPU_MAJOR": "7"}


def start_with_scale(scale: float) -> None:
    torch.amp.GradScaler = partial(torch.amp.GradScaler, init_scale=scale)


@pytest.mark.slow
@pytest.mark.parametrize("objective", BUILTIN_OBJECTIVES)
def test_an_objective_trains_in_float16_as_on_the_cpu(objective, packed, boxes, tmp_path):
    data = boxes if objective.endswith("detection") else packed
    spec = specified(data, objective)
    train(spec, data.root, tmp_path / "cpu", 0)
    (result,) = on_gpus(training, on_cuda(spec), data.root, tmp_path / "gpu", partial(start_with_scale, 64), **TURING)
    assert torch.float16 in result["dtypes"]
    assert losses(tmp_path / "gpu") == pytest.approx(losses(tmp_path / "cpu"), rel=0.05)
    actual, expected = (pd.read_json(tmp_path / name / "metrics.jsonl", lines=True) for name in ("gpu", "cpu"))
    assert actual["grad_norm"][0] == pytest.approx(expected["grad_norm"][0], rel=0.2)


def training_on_mixed_gpus(majors: str, *arguments) -> dict:
    os.environ["SIMULATED_GPU_MAJOR"] = majors[int(os.environ["RANK"])]
    return training(*arguments)


@pytest.mark.slow
def test_all_ranks_train_in_float16_if_one_gpu_lacks_bfloat16(packed, tmp_path):
    spec = on_cuda(specified(packed, micro_batch_size=2, val_every=2, precise_bn_batches=1))
    for majors in ("77", "87", "78"):
        arguments = (spec, packed.root, tmp_path / majors, partial(start_with_scale, 64))
        ranks = on_gpus(training_on_mixed_gpus, majors, *arguments, world_size=2)
        assert [result["dtypes"] for result in ranks] == [{torch.float16}] * 2
        assert_same_training(tmp_path / majors, tmp_path / "77", 1e-6)


LARGE_SCALE = 2.0**18


def attempted_scales(initial_scale: float, *arguments) -> list[float]:
    """Train in a rank, and return the loss scale of every attempt at a step."""
    scales = []
    compute_gradients = Trainer._compute_gradients

    def recorded(self, batches):
        scales.append(self.scaler.get_scale())
        return compute_gradients(self, batches)

    Trainer._compute_gradients = recorded
    start_with_scale(initial_scale)
    training(*arguments)
    return scales


@pytest.mark.slow
@pytest.mark.parametrize("objective", ["classification", "modist"])
def test_a_step_that_overflows_is_repeated_and_leaves_no_trace(objective, packed, tmp_path):
    spec = on_cuda(specified(packed, objective))
    (scales,) = on_gpus(attempted_scales, LARGE_SCALE, spec, packed.root, tmp_path / "repeated", **TURING)
    (direct,) = on_gpus(attempted_scales, scales[-1], spec, packed.root, tmp_path / "direct", **TURING)
    assert len(scales) > len(direct) == len(losses(tmp_path / "repeated")) == 2
    assert_same_training(tmp_path / "repeated", tmp_path / "direct", 1e-3)


@pytest.mark.slow
def test_the_loss_scale_survives_resuming(packed, tmp_path):
    spec = on_cuda(specified(packed, steps=3, micro_batch_size=2))
    run = partial(on_gpus, attempted_scales, LARGE_SCALE, spec, packed.root, world_size=2, **TURING)
    whole, other_rank = run(tmp_path / "whole")
    before, _ = run(tmp_path / "resumed", stop_after_two_steps)
    after, _ = run(tmp_path / "resumed")
    assert before[-1] < LARGE_SCALE and after
    assert before + after == whole == other_rank
    assert_same_training(tmp_path / "resumed", tmp_path / "whole", 1e-6)


def poison_gradients() -> None:
    start_with_scale(2)
    cross_entropy = classification.cross_entropy
    classification.cross_entropy = lambda *arguments: (0 * cross_entropy(*arguments)).sqrt()


def test_a_gradient_that_no_loss_scale_makes_finite_stops_the_training(packed, tmp_path):
    with pytest.raises(UserError, match=r"gradient.*step 0.*float32"):
        on_gpus(training, on_cuda(specified(packed)), packed.root, tmp_path, poison_gradients, **TURING)


@pytest.mark.slow
def test_a_training_that_skips_every_step_fails_also_when_it_is_resumed(packed, tmp_path):
    spec = on_cuda(specified(packed, max_skipped_steps=2))
    for _ in range(2):
        with pytest.raises(UserError, match="never updated"):
            on_gpus(training, spec, packed.root, tmp_path, poison_gradients, **TURING)
    assert not (tmp_path / "weights.safetensors").exists()


# Memory


def peak_bytes(name: str, options: dict, num_clips: int) -> list[int]:
    """Return the peak memory of a pass without and with activation checkpointing."""
    gpu = torch.device("cuda")
    network = to_device(built(name, **options), gpu).train()
    side = network.input.side or 224
    clips = torch.empty(num_clips, 3, network.input.num_frames or 16, side, side, device=gpu)
    peaks = []
    for prepare in (torch.nn.Identity(), apply_activation_checkpointing):
        prepare(network)
        network.zero_grad()
        torch.cuda.reset_peak_memory_stats()
        with autocast(gpu, "bfloat16"):
            loss = network(clips).sum()
        loss.backward()
        peaks.append(torch.cuda.max_memory_allocated() - clips.nbytes)
    return peaks


LARGE_MODELS = ["s3dg_slim", "r2plus1d_18", "slow_r50", "torchvision/mvit_v2_s", "torchvision/swin3d_t"]


@pytest.mark.slow
@pytest.mark.parametrize("name", [*LARGE_MODELS, *FAMILIES, "resnet50", "vit_tiny_patch16_224"])
def test_activation_checkpointing_lowers_the_peak_memory(name, tmp_path):
    server().submit(exec, "import pipeline_lib.models.backbone, transformers.modeling_utils").result()
    if name in LARGE_MODELS:
        arguments = (name, {}, 8)
    elif name in FAMILIES:
        arguments = ("hub", {"backbone": tiny_backbone(name, tmp_path, depth=32)}, 4096)
    else:
        arguments = ("hub", {"backbone": tiny_timm_backbone(name, tmp_path)}, 8)
    # A newer GPU would use cuDNN's attention, which is not simulated.
    ((plain, checkpointed),) = on_gpus(peak_bytes, *arguments, values=False, SIMULATED_GPU_MAJOR="8")
    assert checkpointed < 0.75 * plain


NO_ENGINE = "FIND was unable to find an engine to execute this computation"


def find_no_engine(is_out_of_memory: bool) -> None:
    """Fail as cuDNN does, either until activation checkpointing is enabled, or always."""

    def fail(module, _):
        if hasattr(module, "network") and not (is_out_of_memory and "forward" in vars(module.network.blocks()[0])):
            raise RuntimeError(NO_ENGINE)

    torch.nn.modules.module.register_module_forward_pre_hook(fail)


@pytest.mark.slow
def test_checkpointing_is_tried_if_cudnn_finds_no_engine(packed, tmp_path):
    run = partial(on_gpus, training, on_cuda(specified(packed)), packed.root, tmp_path, values=False)
    with pytest.raises(UserError, match=NO_ENGINE):
        run(partial(find_no_engine, is_out_of_memory=False))
    run(partial(find_no_engine, is_out_of_memory=True))
    assert (tmp_path / "weights.safetensors").is_file()


# The cost of a step


def profile_last_step(spec: TrainingSpec, root: Path, output: Path) -> dict[str, float]:
    """Train in a rank, and return the driver calls of the last step and the peak memory."""
    calls = {}
    train_step = Trainer._train_step

    def counted(self, *arguments):
        before = counters()
        stop = train_step(self, *arguments)
        calls.update({name: count - before[name] for name, count in counters().items()})
        return stop

    Trainer._train_step = counted
    train(spec, root, output, 0)
    return calls | {"gib": torch.cuda.max_memory_reserved() / 2**30}


def on_packed_set(spec: TrainingSpec, packed: PackedSet) -> TrainingSpec:
    """Keep an experiment's model, clips and micro-batch, but train on ``packed`` for two steps of two passes."""
    # With SyncBatchNorm, take the share of one GPU out of 32.
    size = plan_batches(spec.recipe, 32, spec.recipe.sync_bn).micro_batch
    recipe = {"steps": 2, "epochs": None, "micro_batch_size": size, "global_batch_size": 2 * size, "val_every": 0}
    changes = {"dataset": packed.name, "frame_format": "short36", "num_shards": packed.num_shards}
    changes |= {"motion": "exact", "motion_kind": Motion(method="tvl1"), "init_from": "random"}
    return on_cuda(spec.model_copy(update=changes | {"recipe": spec.recipe.model_copy(update=recipe)}))


@pytest.mark.slow
@pytest.mark.parametrize(("experiment", "gib"), [("d3d_k400", 8), ("r2plus1d_34_rgb_k400", 27), ("modist_k400", 11)])
def test_a_step_at_paper_scale_synchronizes_once(experiment, gib, repository, packed, tmp_path):
    spec = load_plan(repository).replicate(experiment).training
    if spec.teacher is not None:
        folder = packed.layout.experiment(spec.teacher.experiment, "1", "0")
        on_gpus(train, on_packed_set(spec.teacher, packed), packed.root, folder, 0, values=False)
    (step,) = on_gpus(profile_last_step, on_packed_set(spec, packed), packed.root, tmp_path, values=False)
    assert step["syncs"] == 1 and 0.8 * gib < step["gib"] <= gib


@pytest.mark.slow
def test_accumulation_adds_no_communication(packed, tmp_path):
    counts = set()
    for size in (4, 12):
        spec = on_cuda(specified(packed, global_batch_size=size, micro_batch_size=2))
        steps = on_gpus(profile_last_step, spec, packed.root, tmp_path / str(size), world_size=2)
        counts |= {(step["collectives"], step["syncs"]) for step in steps}
    assert len(counts) == 1


# Injected faults


def edit_loss(edit) -> None:
    cross_entropy = classification.cross_entropy
    classification.cross_entropy = lambda logits, batch, *rest: cross_entropy(logits, edit(batch), *rest)


def leave_labels_on_the_cpu() -> None:
    edit_loss(lambda batch: {"labels": batch["labels"].cpu()})


def use_the_first_gpu() -> None:
    edit_loss(lambda batch: {"labels": torch.zeros_like(batch["labels"], device="cuda:0")})


def skip_a_collective() -> None:
    if torch.distributed.get_node_local_rank() == 1:
        Trainer._gradient_sync = lambda self, _: self._model.no_sync()


@pytest.mark.parametrize(
    ("plant", "world_size", "message"),
    [
        (leave_labels_on_the_cpu, 1, "same device"),
        pytest.param(use_the_first_gpu, 2, "same device", marks=pytest.mark.slow),
        pytest.param(skip_a_collective, 2, "NCCL", marks=pytest.mark.slow),
    ],
)
def test_an_injected_fault_is_detected(plant, world_size, message, packed, tmp_path):
    with pytest.raises(RuntimeError, match=message):
        on_gpus(training, on_cuda(specified(packed)), packed.root, tmp_path, plant, world_size=world_size)


# Evaluation and inference


def numbers(metrics) -> list[float]:
    if isinstance(metrics, dict | list):
        return [x for value in (metrics.values() if isinstance(metrics, dict) else metrics) for x in numbers(value)]
    return [metrics] if isinstance(metrics, float) else []


@pytest.mark.slow
@pytest.mark.parametrize("objective", ["classification", "flow_regression", "detection", "joint_detection"])
def test_evaluation_matches_the_cpu(objective, packed, boxes, tmp_path):
    data = boxes if objective.endswith("detection") else packed
    spec = specified(data, objective).model_copy(update={"experiment": objective})
    if objective == "flow_regression":
        spec = spec.model_copy(update={"objective": spec.objective.model_copy(update={"ce_weight": 0.0})})
    train(spec, data.root, data.layout.experiment(objective, "1", "0"), 0)
    task = {"task": spec.objective.task, "protocol_name": "one", "protocol": {"num_clips": 1}}
    expected = evaluate(EvaluationSpec(training=spec, **task), data.root, tmp_path / "cpu", 0)
    (actual,) = on_gpus(evaluate, EvaluationSpec(training=on_cuda(spec), **task), data.root, tmp_path / "gpu", 1)
    assert numbers(actual) == pytest.approx(numbers(expected), rel=0.05, abs=0.02) and len(numbers(actual)) > 5


def evaluated_with_little_memory(*arguments) -> dict:
    """Evaluate with convolutions whose workspace lets only one clip fit on the GPU."""

    def allocate_workspace(module, inputs):
        if isinstance(module, torch.nn.Conv3d) and module.in_channels == 3 and inputs[0].is_cuda:
            torch.empty((len(inputs[0]), 50 << 30), dtype=torch.uint8, device="cuda")

    torch.nn.modules.module.register_module_forward_pre_hook(allocate_workspace)
    return evaluate(*arguments)


@pytest.mark.parametrize("objective", ["classification", pytest.param("detection", marks=pytest.mark.slow)])
def test_evaluation_splits_a_pass_that_does_not_fit_in_memory(objective, packed, boxes, tmp_path):
    data = boxes if objective == "detection" else packed
    spec = specified(data, objective, precision="float32").model_copy(update={"experiment": "split"})
    train(spec, data.root, data.layout.experiment("split", "1", "0"), 0)
    task = {"task": spec.objective.task, "protocol_name": "three", "protocol": {"num_clips": 3}}
    expected = evaluate(EvaluationSpec(training=spec, **task), data.root, tmp_path / "cpu", 0)
    on_gpu = EvaluationSpec(training=on_cuda(spec), **task)
    (actual,) = on_gpus(evaluated_with_little_memory, on_gpu, data.root, tmp_path / "gpu", 0)
    assert numbers(actual) == pytest.approx(numbers(expected), abs=1e-3)


def predicted(weights: Path, device: str) -> np.ndarray:
    frames = np.random.default_rng(0).integers(0, 256, (6, 36, 48, 3), np.uint8)
    return np.asarray(load_model(weights, device=device).predict(frames, num_clips=2, num_crops=3).probabilities)


@pytest.mark.slow
def test_predict_matches_the_cpu(packed, tmp_path):
    train(specified(packed), packed.root, tmp_path, 0)
    (actual,) = on_gpus(predicted, tmp_path / "weights.safetensors", "cuda")
    np.testing.assert_allclose(actual, predicted(tmp_path / "weights.safetensors", "cpu"), atol=0.01)


def export_from_the_gpu(name: Path, folder: Path) -> None:
    predictor = load_model(name, device="cuda")
    frames = np.random.default_rng(0).integers(0, 256, (12, 36, 48, 3), np.uint8)
    before = predictor.predict(frames).probabilities

    # TorchScript's tracer fails under the simulator's dispatch mode, which a model on the CPU does not need.
    def export_without_simulator(*arguments):
        with _disable_current_modes():
            return export_model(*arguments)

    with patch("flowdistill.inference.predictor.export_model", export_without_simulator):
        predictor.export(folder)
    assert predictor.device.type == "cuda"
    np.testing.assert_array_equal(predictor.predict(frames).probabilities, before)


@pytest.mark.slow
def test_a_model_on_a_gpu_is_exported_as_from_the_cpu(packed, tmp_path):
    train(specified(packed), packed.root, tmp_path, 0)
    names = load_model(tmp_path / "weights.safetensors", device="cpu").export(tmp_path / "cpu")
    on_gpus(export_from_the_gpu, tmp_path / "weights.safetensors", tmp_path / "cuda")
    assert sorted(path.name for path in (tmp_path / "cuda").iterdir()) == sorted(names)
    assert (tmp_path / "cuda/model.onnx").read_bytes() == (tmp_path / "cpu/model.onnx").read_bytes()


# Hub backbones and other families


@pytest.mark.slow
@pytest.mark.parametrize(("family", "world_size"), [*((name, 1) for name in FAMILIES), ("xclip", 2), ("vit", 8)])
def test_a_hub_backbone_trains_as_on_the_cpu(family, world_size, packed, tmp_path):
    server().submit(exec, "import pipeline_lib.models.backbone, transformers.modeling_utils").result()
    model = {"name": "hub", "options": {"backbone": tiny_backbone(family, tmp_path / "backbone")}}
    recipe = RECIPE | {"micro_batch_size": 2, "sampling": SAMPLING | {"num_frames": 4}}
    spec = tiny_training(packed, model=model, recipe=recipe)
    train(spec, packed.root, tmp_path / "cpu", 0)
    on_gpus(training, on_cuda(spec), packed.root, tmp_path / "gpu", world_size=world_size)
    assert losses(tmp_path / "gpu") == pytest.approx(losses(tmp_path / "cpu"), rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["torchvision/mvit_v2_s", "torchvision/swin3d_t", "r2plus1d_18", "motion_net_small"])
def test_a_model_family_trains_at_full_size(name, packed, tmp_path):
    sampling = {"num_frames": 16, "crop": 224, "short_side": [224, 224]}
    spec = tiny_teacher(packed, model={"name": name}, recipe=RECIPE | {"sampling": sampling, "steps": 1})
    (result,) = on_gpus(training, on_cuda(spec), packed.root, tmp_path, values=False)
    assert torch.bfloat16 in result["dtypes"] and (tmp_path / "weights.safetensors").is_file()


# The flow stage


def extracted(motion: Motion, frames: Path, output: Path, device: str) -> tuple[np.ndarray, int]:
    """Run the stage, and return the stored images and the number of graph replays."""
    if device == "cuda" and motion.method == "tvl1":
        from pipeline_lib.motion.tvl1 import gpu

        # Triton's interpreter is slow per tile, and would need minutes to autotune the tile size.
        gpu.fastest_tile, gpu.BLOCK = lambda _: gpu.Tile(64, 64, 4, 4), 2048
    spec = MotionSpec(dataset="squares", frame_format="short36", motion="m", motion_kind=motion, device=device)
    extract_motion(spec, frames, output, 1, 0.0)
    shard = Shard(output)
    jpegs = [jpeg for row, video in enumerate(shard.videos) for jpeg in shard.read(row, 0, video.num_frames)]
    return np.stack([decode_frame(jpeg, False) for jpeg in jpegs]), counters()["replays"] if device == "cuda" else 0


@pytest.mark.slow
@pytest.mark.parametrize("method", ["tvl1", pytest.param("raft", marks=pytest.mark.media)])
def test_the_flow_stage_matches_the_cpu(method, weights, tmp_path):
    frames = make_packed_set(tmp_path, "squares", 6, 0, 1, lengths=(2,)).layout.frames("squares", "short36", "000")
    parameters = {
        "tvl1": {"num_scales": 2, "num_warps": 1, "iterations": 4},
        "raft": {"model": "small", "weights": str(weights / "raft-small.pth"), "iterations": 2},
    }
    motion = Motion(method=method, bound=4.0, parameters=parameters[method])
    expected, _ = extracted(motion, frames, tmp_path / "cpu.h5", "cpu")
    ((actual, replays),) = on_gpus(extracted, motion, frames, tmp_path / "gpu.h5", "cuda")
    assert expected.std() > 2 and np.abs(actual - expected.astype(float)).mean() < 0.5
    assert bool(replays) == (method == "tvl1")


def extracted_with_stale_graph(*arguments):
    from pipeline_lib.motion.tvl1.gpu import BatchedTVL1

    call = BatchedTVL1.__call__
    BatchedTVL1.__call__ = lambda self, frames: call(self, frames) if self._graph is None else self._flow
    return extracted(*arguments)


@pytest.mark.slow
def test_the_flow_stage_writes_nothing_if_a_replay_ignores_its_input(tmp_path):
    frames = make_packed_set(tmp_path, "squares", 1, 0, 1, lengths=(2,)).layout.frames("squares", "short36", "000")
    motion = Motion(method="tvl1", parameters={"num_scales": 1, "num_warps": 1, "iterations": 4})
    with pytest.raises(UserError, match="from the CPU's"):
        on_gpus(extracted_with_stale_graph, motion, frames, tmp_path / "gpu.h5", "cuda")
    assert not (tmp_path / "gpu.h5").exists()


def extracted_with_failing_capture(failure: str, *arguments):
    from pipeline_lib.motion.tvl1.gpu import BatchedTVL1

    def solve(self, solve=BatchedTVL1._solve):
        flow = solve(self)
        if torch.cuda.is_current_stream_capturing():
            if failure == "memory":
                torch.empty(100 << 30, dtype=torch.uint8, device="cuda")
            torch.cuda.current_stream().synchronize()
        return flow

    BatchedTVL1._solve = solve
    images, replays = extracted(*arguments)
    # The stage does this whenever it runs out of memory.
    torch.cuda.empty_cache()
    assert torch.cuda.current_stream() == torch.cuda.default_stream()
    return images, replays, counters()["captures"]


@pytest.mark.slow
@pytest.mark.parametrize("failure", ["synchronization", "memory"])
def test_tvl1_runs_eagerly_if_its_graph_cannot_be_captured(failure, tmp_path):
    frames = make_packed_set(tmp_path, "squares", 6, 0, 1, lengths=(2,)).layout.frames("squares", "short36", "000")
    motion = Motion(method="tvl1", bound=4.0, parameters={"num_scales": 1, "num_warps": 1, "iterations": 4})
    expected, _ = extracted(motion, frames, tmp_path / "cpu.h5", "cpu")
    ((actual, replays, captures),) = on_gpus(
        extracted_with_failing_capture, failure, motion, frames, tmp_path / "gpu.h5", "cuda"
    )
    assert expected.std() > 1 and np.abs(actual - expected.astype(float)).mean() < 0.5
    # Only out-of-memory failures depend on the shape, and the self-test and the videos have different shapes.
    assert replays == 0 and captures == (2 if failure == "memory" else 1)


class NumberedClips(torch.utils.data.Dataset):
    def __getitems__(self, indices):
        return {"rgb": empty_clips((len(indices), 100_000)).fill_(indices[0])}


def pinned_batches():
    batches = list(ClipLoader(NumberedClips(), [[number] for number in range(12)], 1, pin_memory=True))
    return [(batch["rgb"].is_pinned(), batch["rgb"].numpy().min(), batch["rgb"].numpy().max()) for batch in batches]


@pytest.mark.slow
def test_pinned_batches_outlive_the_workers_buffers():
    assert on_gpus(pinned_batches, values=False) == [[(True, number, number) for number in range(12)]]


# Commands

# Triton's kernels are compiled and launched here, but compute nothing. So the check has to fail, unless it is lenient.
DOCTOR = """
import os
from flowdistill.__main__ import main
from pipeline_lib.motion.raft import MotionMethod, RAFTMethod
from flowdistill.workflow import doctor

def flow(self, check=doctor.Doctor.flow):
    try:
        check(self)
    except doctor.UserError as error:
        print("refused:", error)
    MotionMethod.gpu_tolerance = RAFTMethod.gpu_tolerance = 10
    return check(self)

doctor.Doctor.flow = flow
# Compiling S3D-G would take many minutes.
doctor.TrainModule.compile = lambda self: print("compiling")
# The ranks of the NCCL check exchange real values. The other checks are too large for that.
doctor.python_environment = lambda: os.environ | {variables}
raise SystemExit(main(["doctor", "--seconds", "0", "--set", "output={output}", "--set", "hardware.compile=true"]))
"""


@pytest.mark.slow
def test_doctor_checks_two_gpus_and_writes_their_rates(repository, tmp_path):
    command = [sys.executable, "-c", DOCTOR.format(output=tmp_path, variables=environment(2))]
    variables = os.environ | environment(2, False)
    done = subprocess.run(command, cwd=repository, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "refused: tvl1" in done.stdout and "× 2 rank(s) (cuda)" in done.stdout
    assert done.stdout.count("compiling") == 2
    rates = json.loads((tmp_path / "speeds.json").read_text())["rates"]
    assert set(rates) == {"gpu_pairs", "gpu_teraflops", "core_frames"} and all(rates.values())


# This runs in every process of the command. Triton's interpreter would need minutes for tuning and the self-test.
SMALL_TILES = """
import os, sys
exec(open({sitecustomize!r}).read())
if "--multiprocessing-fork" in sys.orig_argv:
    from flowdistill.flow import estimators
    from pipeline_lib.motion.tvl1 import gpu, method

    def fastest_tile(_):
        open(os.environ["CUDA_VISIBLE_DEVICES"], "a").write("shape\\n")
        return gpu.Tile(64, 64, 4, 4)

    gpu.fastest_tile, gpu.BLOCK, estimators._TEST_SIZE = fastest_tile, 2048, (32, 32)
    method.TVL1OnGPU.pairs_per_call = lambda *_: 2
"""


@pytest.mark.slow
def test_flow_spreads_one_video_over_the_gpus_that_are_not_full(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_video(tmp_path / "a.mp4", moving_texture(17, 32, 40))
    words = ["flow", "a.mp4", "--format", "npy", "--parameters", '{"num_scales": 1, "num_warps": 1, "iterations": 4}']
    assert main([*words, "-o", "cpu", "--device", "cpu"]) == 0

    program = tmp_path / "nvidia-smi"
    rows = {"index,uuid": "0, GPU-0\n1, GPU-1\n2, GPU-2", "used": "GPU-1, 80000 MiB", "total": "GPU-1, 81920 MiB"}
    program.write_text("#!/bin/sh\n" + "".join(f'case "$1" in *{key}) echo "{rows[key]}";; esac\n' for key in rows))
    program.chmod(0o755)
    customize = SMALL_TILES.format(sitecustomize=str(HERE / "sitecustomize.py"))
    (tmp_path / "sitecustomize.py").write_text(customize)
    variables = os.environ | environment(3)
    variables |= {name: f"{tmp_path}:{variables[name]}" for name in ("PATH", "PYTHONPATH")}
    subprocess.run([sys.executable, "-m", "flowdistill", *words, "-o", "gpu"], env=variables, check=True)

    expected = np.load("cpu/a/flow.npy")
    assert expected.std() > 0.05
    np.testing.assert_allclose(np.load("gpu/a/flow.npy"), expected, atol=0.01)
    # Each GPU has made one solver for the self-test, and one for the video.
    assert {path.name: path.read_text().count("shape") for path in tmp_path.glob("GPU-*")} == {"GPU-0": 2, "GPU-2": 2}


@pytest.fixture
def flowdistill(tmp_path, tmp_path_factory):
    """Return a function that runs a command on two simulated GPUs, in a process with preloaded imports."""
    variables = os.environ | environment(2)

    def run(*words: str) -> str:
        command = [python, "-m", "flowdistill", *words]
        done = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
        return done.stdout

    with forkserver.separate_python(tmp_path_factory.mktemp("warm"), variables) as python:
        yield run


@pytest.mark.slow
@pytest.mark.media
def test_fit_and_predict_run_on_two_gpus(flowdistill, media, tmp_path):
    table = pd.read_csv(media / "rodents" / "rodents.csv")
    for label in ("grooming", "head_raising"):
        (tmp_path / "videos" / label).mkdir(parents=True)
        for path in table[table["label"] == label]["path"][::5][:6]:
            shutil.copy(media / "rodents" / path, tmp_path / "videos" / label)
    tiny_backbone("xclip", tmp_path / "xclip")
    fit = ("fit", "videos", "-o", "run", "--backbone", "xclip", "--folds", "2")
    flowdistill(*fit)
    assert open_run(tmp_path / "run").encoders["appearance"].identity["int8"] is False
    tables = []
    for device in ("cuda", "cpu"):
        flowdistill("predict", "run", "videos/grooming", "--device", device, "-o", f"{device}.csv")
        tables.append(pd.read_csv(tmp_path / f"{device}.csv").sort_values(["video", "label"]))
    np.testing.assert_allclose(tables[0]["probability"], tables[1]["probability"], atol=0.01)

    on_gpus(export_from_the_gpu, tmp_path / "run", tmp_path / "export")
    assert (tmp_path / "export/model.onnx").is_file()


def flow_of_frames_on_the_gpu() -> tuple[str, bool]:
    frames = torch.rand(2, 24, 32)
    flow = compute_flow(frames.cuda(), "dis")
    return flow.device.type, torch.equal(flow.cpu(), compute_flow(frames, "dis"))


@pytest.mark.slow
def test_compute_flow_returns_its_result_on_the_device_of_the_frames():
    assert on_gpus(flow_of_frames_on_the_gpu) == [("cuda", True)]

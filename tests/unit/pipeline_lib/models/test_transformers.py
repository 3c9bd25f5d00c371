"""Test torchvision's video transformers: parity of logits, distillation from a flow teacher, and export."""

import json
import re
from pathlib import Path
from typing import Any

import numpy as np
import onnxruntime
import pytest
import torch
import torchvision
import yaml
from packed_set import PackedSet, make_packed_set, tiny_teacher, tiny_training
from score_arrays import whole
from torch import Tensor, nn
from torchvision.models.video.mvit import MViT
from torchvision.models.video.swin_transformer import SwinTransformer3d

from flowdistill.__main__ import main
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec, TrainingSpec
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.evaluation import evaluate as runner
from pipeline_lib.models import mvit
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_model, build_network, load_network
from pipeline_lib.models.initialize import initialize
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.models.pretrained.importer import convert
from pipeline_lib.models.pretrained.sources import IMAGENET, PYSLOWFAST, SOURCES
from pipeline_lib.objectives.base import TrainModule
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.train import build_objective, train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.errors import UserError

MVIT, SWIN = "torchvision/mvit_v2_s", "torchvision/swin3d_t"
SMALL: dict[str, dict[str, Any]] = {
    MVIT: {"depths": [1, 1], "width": 8, "num_frames": 8, "side": 32},
    SWIN: {"depths": [1, 1], "width": 8, "num_heads": [1, 2], "window": [2, 4, 4]},
}


def built(name: str, num_classes: int = 5, in_channels: int = 3, **options: Any) -> VideoNetwork:
    return build_model(ModelConfig(name=name, options=options), num_classes, in_channels)


def theirs(name: str, num_classes: int = 5) -> nn.Module:
    """Build torchvision's model at the reduced size given by ``SMALL``."""
    torch.manual_seed(0)
    if name == MVIT:
        settings = mvit.block_settings([1, 1], 8, 1)
        size: dict[str, Any] = {"spatial_size": (32, 32), "temporal_size": 8, "block_setting": settings}
        options = {"residual_pool": True, "residual_with_cls_embed": False, "rel_pos_embed": True}
        return MViT(**size, **options, proj_after_attn=True, num_classes=num_classes)
    return SwinTransformer3d([2, 4, 4], 8, [1, 1], [1, 2], [2, 4, 4], num_classes=num_classes)


# torchvision's own weights


@pytest.mark.parametrize(("name", "size"), [(MVIT, (8, 32, 32)), (SWIN, (8, 32, 32)), (SWIN, (5, 36, 44))])
def test_equal_weights_give_torchvisions_logits(name: str, size: tuple[int, int, int]) -> None:
    source, reference = SOURCES[name], theirs(name).eval()
    state, config = convert(source, reference.state_dict(), options=SMALL[name])
    assert config.model == ModelConfig(name=name, options=SMALL[name])
    assert (config.two_dimensional, config.num_classes, config.modality, config.motion) == (False, 5, "rgb", None)
    network = built(name, **SMALL[name]).eval()
    network.load_state_dict(state)
    clip = torch.rand(2, 3, *size)
    mean, std = (torch.tensor(values).view(3, 1, 1, 1) for values in source.normalization)
    with torch.no_grad():
        # Our network takes inputs in [-1, 1] and normalizes them to the mean and standard deviation of the pretrained
        # weights.
        assert torch.allclose(network(clip * 2 - 1), reference((clip - mean) / std), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "normalization"), [(MVIT, PYSLOWFAST), (SWIN, IMAGENET)])
def test_the_named_networks_accept_the_public_weights(name: str, normalization: Any) -> None:
    """Check names, shapes and normalization, since the weights themselves cannot be downloaded in a test."""
    short = name.removeprefix("torchvision/")
    public = torchvision.models.get_model_weights(short)["KINETICS400_V1"]
    preset = public.transforms()
    assert (tuple(preset.mean), tuple(preset.std)) == normalization == SOURCES[name].normalization
    with torch.device("meta"):
        reference = torchvision.models.get_model(short, weights=None)
        state, config = convert(SOURCES[name], reference.state_dict())
        network = built(name, 400)
    assert config.num_classes == 400
    assert sum(parameter.numel() for parameter in network.parameters()) == public.meta["num_params"]
    assert {key: tensor.shape for key, tensor in network.state_dict().items()} == {
        key: tensor.shape for key, tensor in state.items()
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", [MVIT, SWIN])
def test_public_weights_initialize_networks_for_other_classes_and_for_flow(name: str, tmp_path: Path) -> None:
    reference = theirs(name, 400)
    rgb, _ = convert(SOURCES[name], reference.state_dict(), options=SMALL[name])
    save_weights(tmp_path / "start.safetensors", rgb, {})
    network = built(name, 7, 2, **SMALL[name])
    assert initialize(network, tmp_path / "start.safetensors") == ["head.fc.bias", "head.fc.weight"]
    stem = {MVIT: "conv_proj", SWIN: "patch_embed.proj"}[name]
    colors = reference.get_submodule(stem).weight  # type: ignore[union-attr]
    stem_weight: Tensor = network.body.get_submodule(stem).weight  # type: ignore[union-attr, assignment, operator]
    assert torch.allclose(stem_weight, colors.mean(1, keepdim=True).expand_as(stem_weight))  # type: ignore[operator, union-attr]


# As students


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("set"), num_train=8, num_validation=4)


@pytest.fixture(scope="module")
def teacher(packed: PackedSet) -> TrainingSpec:
    spec = tiny_teacher(packed, recipe={"steps": 2, "save_every": 100})
    assert train(spec, packed.root, packed.layout.experiment("flow_tiny", "1", "0"), 0) == 0
    return spec


def student(packed: PackedSet, teacher: TrainingSpec, model: dict[str, Any], **changes: Any) -> TrainingSpec:
    recipe = {
        "steps": 6,
        "save_every": 2,
        "optimizer": {"name": "adamw", "weight_decay": 0.05, "weight_decay_norm": 0.0},
        "schedule": {"lr": 0.002, "milestones": [5]},
        "batch_norm_momentum": None,
        "ema_decay": 0.9,
    }
    objective = {"name": "distillation", **changes}
    defaults = {"experiment": "student", "stage": "distill", "motion": "exact", "model": model}
    return tiny_training(packed, **defaults, teacher=teacher, objective=objective, recipe=recipe)


def log(folder: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


PLACES = [
    pytest.param(MVIT, {}, id="mvit at the logits"),
    pytest.param(SWIN, {"endpoint": "features.2", "teacher_endpoint": "Mixed_4f"}, id="swin at features"),
    pytest.param(MVIT, {"endpoint": "blocks.1", "teacher_endpoint": "Mixed_3c"}, id="mvit at features"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("name", "changes"), PLACES)
def test_a_transformer_learns_from_a_flow_teacher_and_resumes_exactly(
    name: str,
    changes: dict[str, Any],
    packed: PackedSet,
    teacher: TrainingSpec,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spec = student(packed, teacher, {"name": name, "options": SMALL[name]}, **changes)
    whole, stopped = tmp_path / "whole", tmp_path / "stopped"
    assert train(spec, packed.root, whole, 0) == 0
    losses = [line["distillation"] for line in log(whole)]
    assert len(losses) == 6
    assert all(np.isfinite(losses))

    step = Trainer._train_step

    def stops_after_three(self: Trainer, *arguments: Any) -> bool:
        if self.step == 3:
            self.runtime.signals.append(15)
        return step(self, *arguments)

    with monkeypatch.context() as patched:
        patched.setattr(Trainer, "_train_step", stops_after_three)
        assert train(spec, packed.root, stopped, 0) == EXIT_INTERRUPTED
    assert train(spec, packed.root, stopped, 0) == 0
    for artifact in ("weights.safetensors", "metrics.jsonl"):
        assert (stopped / artifact).read_bytes() == (whole / artifact).read_bytes()
    # The adapter is discarded, so only the network's own tensors are saved.
    tensors, _ = load_weights(whole / "weights.safetensors")
    assert set(tensors) == set(build_network(spec.model, 4, "rgb").state_dict())


@pytest.mark.slow
@pytest.mark.parametrize("name", [MVIT, SWIN])
def test_a_transformer_is_evaluated_and_exported(
    name: str, packed: PackedSet, teacher: TrainingSpec, capsys: pytest.CaptureFixture[str]
) -> None:
    spec = student(packed, teacher, {"name": name, "options": SMALL[name]})
    spec = spec.model_copy(update={"experiment": name.rpartition("/")[2]})
    layout = packed.layout
    folder = layout.experiment(spec.experiment, "1", "0")
    assert train(spec, packed.root, folder, 0) == 0
    protocol = EvalConfig(num_clips=2)
    output = layout.evaluation(spec.experiment, "1", "0", "p")
    runner.evaluate(EvaluationSpec(training=spec, protocol_name="p", protocol=protocol), packed.root, output, 0)
    scores = whole(ScoreFile(output / "scores.h5"))
    assert scores.logits.shape == (8, 4)
    network, _ = load_network(folder / "weights.safetensors")

    assert main(["export", spec.experiment, "--root", str(packed.root)]) == 0
    assert "model.onnx" in capsys.readouterr().out
    exported = packed.root / "exports" / spec.experiment / "1-0" / "model.onnx"
    session = onnxruntime.InferenceSession(str(exported), providers=["CPUExecutionProvider"])
    clip = torch.rand(3, 3, 8, 32, 32) * 2 - 1
    with torch.no_grad():
        expected = network(clip).numpy()
    np.testing.assert_allclose(
        session.run(["logits"], {"clip": clip.numpy()})[0], expected, atol=1e-3 * np.abs(expected).max()
    )


# Adapters


@pytest.mark.slow
def test_the_documented_overlay_for_a_custom_folder_is_valid(repository: Path, planned: Any) -> None:
    (example,) = [
        yaml.safe_load(text)
        for text in re.findall(r"```yaml\n(.*?)```", (repository / "docs" / "models.md").read_text(), re.DOTALL)
        if text.startswith("experiments:") and "d3d_mvit_mine" in text
    ]
    plan = planned(example | {"datasets": {"mine": {"videos": ["/data/mine"], "format": "folder"}}})
    (replicate,) = plan.replicates("d3d_mvit_mine")
    spec = replicate.training
    assert spec.init_from == "imported/torchvision/mvit_v2_s"
    objective = build_objective(spec)
    with torch.device("meta"):
        attached = objective.attach(build_network(spec.model, 4, "rgb"))
    adapter = attached.adapter
    assert (adapter.convolution.in_channels, adapter.convolution.out_channels) == (384, 832)
    # The student's features are 8 × 14 × 14. The teacher's are 32 / 4 × 112 / 16 × 112 / 16.
    assert (adapter.t, adapter.h.shape, adapter.w.shape) == (None, (7, 14), (7, 14))


def wider(**options: Any) -> dict[str, Any]:
    return {"name": "s3dg_slim", "options": {"depth_multiplier": 0.125, "min_depth": 8, **options}}


@pytest.mark.slow
def test_students_of_a_different_width_also_train_through_an_adapter(
    packed: PackedSet, teacher: TrainingSpec, tmp_path: Path
) -> None:
    settings = {"endpoint": "Mixed_4f", "distill_weight": 100.0}
    spec = student(packed, teacher, wider(), **settings)
    assert train(spec, packed.root, tmp_path / "auto", 0) == 0
    assert [line["step"] for line in log(tmp_path / "auto")] == list(range(1, 7))
    refused = student(packed, teacher, wider(), **settings, adapter="none")
    with pytest.raises(UserError, match=r"Mixed_4f.*\(104, 2, 2, 2\).*\(52, 2, 2, 2\)"):
        train(refused, packed.root, tmp_path / "none", 0)
    assert not (tmp_path / "none" / "weights.safetensors").exists()


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["auto", "none"])
def test_equal_shapes_have_no_adapter(adapter: str, packed: PackedSet, teacher: TrainingSpec, tmp_path: Path) -> None:
    spec = student(packed, teacher, teacher.model.model_dump(), endpoint="Mixed_4f", adapter=adapter)
    attached = build_objective(spec).attach(build_network(spec.model, 4, "rgb"))
    assert type(attached) is TrainModule


@pytest.mark.slow
def test_an_endpoint_that_the_teacher_lacks_is_refused_before_training(
    packed: PackedSet, teacher: TrainingSpec, tmp_path: Path
) -> None:
    spec = student(packed, teacher, {"name": MVIT, "options": SMALL[MVIT]}, endpoint="blocks.1")
    with pytest.raises(UserError, match=r"blocks\.1.*Conv2d_1a_7x7"):
        train(spec, packed.root, tmp_path / "run", 0)

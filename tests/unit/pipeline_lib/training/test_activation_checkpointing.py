"""Test that activation checkpointing saves memory without changing gradients, statistics or weights."""

import copy
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch
from packed_set import PackedSet, make_packed_set, tiny_training
from small_networks import SMALL, built, noise, small
from tiny_backbones import FAMILIES as HUB_FAMILIES
from tiny_backbones import tiny_backbone, tiny_timm_backbone
from torch import nn

from flowdistill.__main__ import main
from pipeline_lib.config.model_registry import NETWORKS
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.batch_norm import batch_norms
from pipeline_lib.models.io import load_weights
from pipeline_lib.training.memory import apply_activation_checkpointing, fits
from pipeline_lib.training.train import train
from pipeline_lib.training.trainer import Trainer
from pipeline_lib.utils.distributed import DistContext
from pipeline_lib.utils.errors import UserError

FAMILIES = [
    "s3dg_slim",
    "s3dg_predicted_flow",
    "r2plus1d_18",
    "slow_r50",
    "torchvision/mvit_v2_s",
    "torchvision/swin3d_t",
]
SMALL_FAMILIES = ["motion_net_small", "motion_encoder", "motion_fisher"]
TIMM_FAMILIES = ["test_resnet", "test_efficientnet", "test_vit"]


@contextmanager
def fake_gpu(room: float = math.inf) -> Iterator[Callable[[], int]]:
    """Limit the bytes saved for the backward pass as a GPU's memory would, and count them."""
    kept: dict[int, int] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        kept[storage.data_ptr()] = storage.nbytes()
        if sum(kept.values()) > room:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2 GiB")
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        yield lambda: sum(kept.values())


def kept_bytes(network: nn.Module, clip: torch.Tensor) -> tuple[int, dict[str, torch.Tensor]]:
    """Run a step, and return the bytes saved for backward along with the resulting gradients and statistics."""
    torch.manual_seed(3)
    with fake_gpu() as kept:
        # Distillation also reads intermediate layers.
        outputs = network.compute(clip, (network.endpoints[0], "logits"))
        loss = outputs["logits"].square().sum() + outputs[network.endpoints[0]].mean()
        at_most = kept()
    loss.backward()
    grads = {name: parameter.grad for name, parameter in network.named_parameters() if parameter.grad is not None}
    return at_most, grads | dict(network.named_buffers())


@pytest.mark.slow
@pytest.mark.parametrize("name", [*FAMILIES, *SMALL_FAMILIES, *HUB_FAMILIES, *TIMM_FAMILIES])
def test_checkpointing_saves_memory_with_the_same_gradients_and_statistics(name: str, tmp_path: Path) -> None:
    if name in FAMILIES:
        plain = small(name, dropout=0.5)
    elif name in SMALL_FAMILIES:
        plain = built(name, dropout=0.5)
    else:
        save_backbone = tiny_backbone if name in HUB_FAMILIES else tiny_timm_backbone
        plain = built("hub", backbone=save_backbone(name, tmp_path), dropout=0.5)
    plain.train()
    checkpointed = copy.deepcopy(plain)
    apply_activation_checkpointing(checkpointed)
    # The EMA model is also a copy.
    copied = copy.deepcopy(checkpointed)
    clip = noise(plain, batch=4)
    kept, expected = kept_bytes(plain, clip)
    for network in (checkpointed, copied):
        less, actual = kept_bytes(network, clip)
        # The other models have too few layers to save much. Their large versions are measured on a simulated GPU.
        assert less < 0.6 * kept or name not in FAMILIES
        assert actual.keys() == expected.keys()
        assert all(torch.equal(actual[key], tensor) for key, tensor in expected.items())


def registered_networks() -> Iterator[tuple[str, int]]:
    """Yield each built-in model with each number of input channels that it takes. ``hub`` is tested above."""
    for name in NETWORKS.keys() - {"hub"}:
        yield name, 3
        if ModelConfig(name=name).parsed_options.takes_flow:
            yield name, 2


@pytest.mark.slow
@pytest.mark.parametrize(("name", "in_channels"), sorted(registered_networks()))
def test_every_registered_model_has_the_same_gradients_with_checkpointing(name: str, in_channels: int) -> None:
    plain = (small if NETWORKS[name].module in SMALL else built)(name, in_channels=in_channels).train()
    checkpointed = copy.deepcopy(plain)
    apply_activation_checkpointing(checkpointed)
    clip = noise(plain)

    results = []
    for network in (plain, checkpointed):
        torch.manual_seed(3)
        # The hooks of `fake_gpu` would turn off autograd's check for tensors that were modified in place.
        network(clip).square().sum().backward()
        gradients = {key: parameter.grad for key, parameter in network.named_parameters()}
        results.append(gradients | dict(network.named_buffers()))
    torch.testing.assert_close(*results, rtol=0, atol=0)


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_set(tmp_path_factory.mktemp("packed"))


@pytest.mark.slow
def test_training_ends_with_the_same_weights(packed: PackedSet, tmp_path: Path) -> None:
    recipe = {"steps": 3, "dropout": 0.5, "ema_decay": 0.9, "precise_bn_batches": 1}
    plain = tiny_training(packed, recipe=recipe)
    hardware = plain.hardware.model_copy(update={"activation_checkpointing": "always"})
    train(plain, packed.root, tmp_path / "plain", 0)
    train(plain.model_copy(update={"hardware": hardware}), packed.root, tmp_path / "less", 0)
    expected, actual = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("plain", "less"))
    assert actual.keys() == expected.keys()
    assert all(torch.equal(actual[name], tensor) for name, tensor in expected.items())


@pytest.mark.slow
def test_checkpointing_is_a_command_line_option_and_not_part_of_the_spec(
    packed: PackedSet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plain = tiny_training(packed, recipe={"steps": 1})
    hardware = plain.hardware.model_copy(update={"activation_checkpointing": "always"})
    written = plain.model_copy(update={"hardware": hardware}).model_dump_json()
    # A finished teacher is therefore not retrained when the key is set for its student.
    assert written == plain.model_dump_json()
    used = []
    monkeypatch.setattr("pipeline_lib.training.train.apply_activation_checkpointing", used.append)
    command = ["job", "train", "--spec", written, "--root", str(packed.root), "--num-workers", "0"]
    for value, times in (("never", 0), ("auto", 0), ("always", 1)):
        words = ["--output", str(tmp_path / value), "--activation-checkpointing", value]
        assert main([*command, *words]) == 0 and len(used) == times


@pytest.mark.slow
@pytest.mark.parametrize(("room", "computed_again"), [(math.inf, False), (1e5, True)])
def test_a_small_gpu_enables_checkpointing_and_gives_the_same_weights(
    packed: PackedSet,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    room: float,
    computed_again: bool,
) -> None:
    spec = tiny_training(packed, recipe={"steps": 2, "dropout": 0.5})
    train(spec, packed.root, tmp_path / "large", 0)
    capsys.readouterr()

    def tried(module: nn.Module, total_loss: Callable[[], torch.Tensor], device: torch.device) -> bool:
        with fake_gpu(room):
            fits_in_memory = fits(module, total_loss, 0, device)
        # Another rank may test a single clip, for which BatchNorm has no variance.
        assert not any(norm.training for norm in batch_norms(module))
        return fits_in_memory

    monkeypatch.setattr("pipeline_lib.training.memory.fits_in_memory", tried)
    train(spec, packed.root, tmp_path / "small", 0)
    assert ("activations" in capsys.readouterr().err) == computed_again
    expected, actual = (load_weights(tmp_path / name / "weights.safetensors")[0] for name in ("large", "small"))
    assert all(torch.equal(actual[name], tensor) for name, tensor in expected.items())


@pytest.mark.slow
def test_all_ranks_enable_checkpointing_if_one_runs_out_of_memory(
    packed: PackedSet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # This rank has enough memory, but another one does not.
    monkeypatch.setattr(DistContext, "any", lambda *_: True)
    used: list[nn.Module] = []

    def noted(module: nn.Module) -> None:
        used.append(module)
        # Stop once the decision is made.
        raise KeyboardInterrupt

    monkeypatch.setattr("pipeline_lib.training.train.apply_activation_checkpointing", noted)
    with pytest.raises(KeyboardInterrupt):
        train(tiny_training(packed, recipe={"steps": 1}), packed.root, tmp_path / "run", 0)
    assert len(used) == 1


def test_other_errors_in_the_memory_check_are_not_treated_as_out_of_memory() -> None:
    network = small("s3dg_slim")

    def broken() -> torch.Tensor:
        raise RuntimeError("mat1 and mat2 shapes cannot be multiplied")

    with pytest.raises(RuntimeError, match="shapes"):
        fits(network, broken, 0, torch.device("cpu"))


@pytest.mark.parametrize("sync_bn", [False, True])
def test_gpu_out_of_memory_gives_one_error_with_remedies(
    packed: PackedSet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sync_bn: bool
) -> None:
    def full(*_: object) -> None:
        raise torch.OutOfMemoryError("CUDA out of memory")

    monkeypatch.setattr(Trainer, "_forward", full)
    with pytest.raises(UserError, match=r"hardware\.activation_checkpointing: auto") as refused:
        plain = tiny_training(packed, recipe={"sync_bn": sync_bn})
        hardware = plain.hardware.model_copy(update={"activation_checkpointing": "never"})
        train(plain.model_copy(update={"hardware": hardware}), packed.root, tmp_path / "run", 0)
    # Only a synchronized micro-batch shrinks with more GPUs.
    assert ("use more GPUs" in str(refused.value)) == sync_bn

import math
from pathlib import Path

import pytest
import torch
from bare_objectives import objective_of
from packed_set import PackedSet, tiny_training

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.config.root import Config
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.build import build_network
from pipeline_lib.objectives.flow_regression import build, flow_loss
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.tasks.flow_probe.head import FlowDecoder
from pipeline_lib.training.optimizers import build_optimizer, learning_rate, scaled
from pipeline_lib.utils.errors import UserError

NETWORK = ModelConfig(name="s3dg_slim", options={"depth_multiplier": 0.0625, "min_depth": 4})


def test_the_loss_matches_a_manual_calculation():
    flow = torch.zeros(1, 2, 1, 1, 2)
    flow[0, :, 0, 0, 0] = torch.tensor([0.3, 0.4])
    # The first pixel has magnitude 0.5, sin 0.8 and cos 0.6. The second has no motion.
    predicted = torch.zeros(1, 3, 1, 1, 2)
    predicted[0, :, 0, 0, 0] = torch.tensor([0.7, 1.0, 0.0])
    predicted[0, :, 0, 0, 1] = torch.tensor([0.1, 5.0, 5.0])
    loss, error = flow_loss(predicted, flow)
    assert loss.item() == pytest.approx((0.2**2 + 0.5 * (0.2**2 + 0.6**2) + 0.1**2) / 6)
    assert error.item() == pytest.approx((math.dist((0.0, 0.7), (0.3, 0.4)) + 0.1) / 2)


def test_a_perfect_prediction_on_a_coarser_grid_has_zero_loss():
    flow = torch.full((2, 2, 8, 32, 32), 0.25)
    root = math.sqrt(0.5)
    polar = torch.tensor([0.25 * math.sqrt(2), root, root]).view(1, 3, 1, 1, 1).expand(2, 3, 4, 8, 8)
    loss, error = flow_loss(polar, flow)
    assert loss.item() == pytest.approx(0.0, abs=1e-10)
    assert error.item() == pytest.approx(0.0, abs=1e-6)


@pytest.mark.parametrize(("decoder", "endpoint"), [("simple", "MaxPool_3a_3x3"), ("none", "predicted_flow")])
def test_the_pixel_unit_computes_the_loss_on_flow_in_pixels(decoder, endpoint):
    torch.manual_seed(0)
    clip, flow = torch.rand(2, 3, 8, 32, 32), torch.rand(2, 2, 8, 32, 32) - 0.5
    batch = {"rgb": clip, "flow": flow, "labels": torch.tensor([0, 1])}
    predicted = torch.rand(2, 3, 4, 8, 8)

    def student(_clip, names):
        return {"logits": torch.zeros(2, 4), "predicted_flow": predicted}

    def losses(**changes):
        settings = FlowRegression(decoder=decoder, endpoint=endpoint, ce_weight=0.0)
        return objective_of(settings, **changes).losses(student, batch)

    actual = losses(bound=20.0)
    # A decoder outputs pixels. A network's own predicted flow is in units of the bound, as its temporal stream expects.
    factor = torch.tensor([1.0 if decoder == "simple" else 20.0, 1.0, 1.0]).view(1, 3, 1, 1, 1)
    loss, error = flow_loss(predicted * factor, flow * 20.0)
    assert actual["flow"].item() == pytest.approx(loss.item(), rel=1e-6)
    assert actual["endpoint_error"].item() == pytest.approx(error.item(), rel=1e-6)
    plain = losses(bound=1.0)
    assert plain["flow"].item() == pytest.approx(flow_loss(predicted, flow)[0].item(), rel=1e-6)
    if decoder == "none":
        assert actual["endpoint_error"].item() == pytest.approx(20.0 * plain["endpoint_error"].item(), rel=1e-4)


@pytest.fixture(scope="module")
def configuration(repository: Path) -> Config:
    return load_plan(repository).configuration


@pytest.mark.parametrize("name", ["baseline_flow_probe_pwc_k400", "s3dg_flow_loss_k400", "flow_predictor_k400"])
def test_the_papers_flow_losses_stay_finite_at_their_learning_rates(configuration, name):
    training = Replicate(name, 1, 0, configuration).training
    objective = objective_of(training.objective, "rgb", 20.0)
    torch.manual_seed(0)
    decoder = FlowDecoder("pwc", 192)
    # The features have the scale of those at 3A after BatchNorm, ReLU and pooling. The flow is 1.5 pixels.
    features = 0.75 * torch.randn(4, 192, 1, 4, 4).abs()
    flow = (1.2 / 20.0 * torch.randn(4, 2, 1, 1, 1)).expand(-1, -1, -1, 4, 4)
    batch = {"rgb": features, "flow": flow, "labels": torch.zeros(4, dtype=torch.int64)}

    def student(clip, _names):
        return {"logits": torch.zeros(4, 400), "predicted_flow": decoder(clip)}

    rate = learning_rate(scaled(training.recipe.schedule, training.recipe.global_batch_size), 0, training.recipe.steps)
    optimizer = build_optimizer(decoder, training.recipe.optimizer, rate)
    losses = []
    for _ in range(12):
        optimizer.zero_grad()
        actual = objective.losses(student, batch)
        actual["total"].backward()
        optimizer.step()
        losses.append(actual["flow"].item())
    assert max(losses) < 4 * losses[0], losses


def test_pixels_are_the_default_unit_and_require_the_motion_bound(tmp_path):
    packed = PackedSet(tmp_path, "squares", 1)
    kind = {"method": "tvl1", "frame_offset": 1, "bound": 4.0}

    def built(motion_kind, **objective):
        objective = {"name": "flow_regression", **objective}
        return build(tiny_training(packed, objective=objective, motion="exact", motion_kind=motion_kind))

    assert (built(kind).bound, built(kind).pixels) == (4.0, 1.0)
    # In units of the bound, the loss is computed directly on the stored flow.
    assert built(kind, unit="bound").pixels == 4.0
    assert built(None, unit="bound").pixels == 1.0
    with pytest.raises(UserError, match=r"objective\.unit"):
        built(None)
    with pytest.raises(UserError, match=r"objective\.unit"):
        built(None, unit="bound", ce_weight=0.0)


@pytest.mark.slow
@pytest.mark.parametrize("decoder", ["simple", "spatial", "pwc"])
@pytest.mark.parametrize("freeze", [False, True])
def test_the_decoder_always_trains_and_the_backbone_only_if_not_frozen(decoder, freeze):
    torch.manual_seed(0)
    network = build_network(NETWORK, 4, "rgb")
    objective = objective_of(FlowRegression(decoder=decoder, freeze_backbone=freeze, ce_weight=0.0))
    module = objective.attach(network).train()
    before = {name: tensor.clone() for name, tensor in network.state_dict().items()}
    batch = {
        "rgb": torch.rand(2, 3, 8, 32, 32),
        "flow": torch.rand(2, 2, 8, 32, 32),
        "labels": torch.tensor([0, 1]),
    }
    losses = objective.losses(module, batch)
    losses["total"].backward()
    assert losses["total"].item() == pytest.approx(losses["flow"].item())
    assert all(parameter.grad is not None for parameter in module.readout.parameters())
    stem = next(network.parameters())
    assert (stem.grad is None) == freeze
    moved = any(not torch.equal(tensor, before[name]) for name, tensor in network.state_dict().items())
    assert moved != freeze


def test_a_flow_network_can_decode_its_own_input():
    torch.manual_seed(0)
    objective = objective_of(FlowRegression(endpoint="stem", decoder="simple", ce_weight=0.0), "flow")
    assert objective.modalities == ("flow",)
    network = StagedNetwork({"stem": torch.nn.Conv3d(2, 3, 2, stride=2)}, PooledHead(3, 4, 0.0), ClipInput(2), 4)
    module = objective.attach(network).train()
    batch = {"flow": torch.rand(2, 2, 8, 32, 32), "labels": torch.tensor([0, 1])}
    losses = objective.losses(module, batch)
    assert losses["total"].item() == pytest.approx(losses["flow"].item())


def test_logits_have_no_grid():
    with pytest.raises(ValueError, match="endpoint: "):
        FlowRegression(endpoint="logits")


def test_the_total_is_the_weighted_sum_of_the_action_and_flow_losses():
    settings = FlowRegression(decoder="none", endpoint="predicted_flow", ce_weight=3.0, flow_weight=0.5)
    outputs = {"logits": torch.zeros(1, 4), "predicted_flow": torch.ones(1, 3, 1, 2, 2)}
    batch = {"rgb": None, "flow": torch.zeros(1, 2, 1, 2, 2), "labels": torch.tensor([1])}

    losses = objective_of(settings, bound=2.5).losses(lambda *_: outputs, batch)
    # Without motion, only the magnitude counts: one of three channels.
    assert losses["total"].item() == pytest.approx(3 * math.log(4) + 0.5 * 2.5**2 / 3)


@pytest.mark.parametrize(("unit", "expected"), [("pixels", 0.75), ("bound", 0.3)])
def test_the_endpoint_error_is_in_the_requested_unit(unit, expected):
    settings = FlowRegression(decoder="none", endpoint="predicted_flow", ce_weight=0.0, unit=unit)
    outputs = {"predicted_flow": torch.tensor([0.8, 0, 1]).view(1, 3, 1, 1, 1)}
    batch = {"rgb": None, "flow": torch.tensor([0.5, 0]).view(1, 2, 1, 1, 1)}

    losses = objective_of(settings, bound=2.5).losses(lambda *_: outputs, batch)
    assert losses["endpoint_error"].item() == pytest.approx(expected)

"""Test flow decoders: output shapes, independence between frames, learnability and the polar representation."""

import pytest
import torch
from bare_objectives import objective_of
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.models.build import build_model
from pipeline_lib.objectives.flow_regression import PREDICTION, FlowModule
from pipeline_lib.tasks.flow_probe.head import FlowDecoder, flow_to_polar, polar_to_flow
from pipeline_lib.utils.errors import UserError


def network(name: str = "s3dg_slim") -> VideoNetwork:
    small = {
        "s3dg_slim": {"depth_multiplier": 0.0625, "min_depth": 4},
        "r3d_18": {"width": 8},
        "torchvision/swin3d_t": {"depths": [1, 1], "width": 8, "num_heads": [1, 2]},
    }
    return build_model(ModelConfig(name=name, options=small[name]), 3, 3)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["simple", "spatial", "pwc"])
@pytest.mark.parametrize(
    ("name", "endpoint"),
    [
        ("s3dg_slim", "MaxPool_3a_3x3"),
        ("s3dg_slim", "Mixed_5c"),
        ("r3d_18", "conv3_x"),
        ("torchvision/swin3d_t", "features.1"),
    ],
)
def test_decoders_attach_to_any_endpoint(kind: str, name: str, endpoint: str) -> None:
    predictor = FlowModule(network(name), FlowRegression(endpoint=endpoint, decoder=kind), 1.0)  # type: ignore[arg-type]
    outputs = predictor(torch.randn(2, 3, 8, 32, 32), ())
    assert outputs[PREDICTION].shape == (2, 3, *outputs[endpoint].shape[2:])


def test_decoder_channels_match_the_paper() -> None:
    pwc = FlowDecoder("pwc", 192)
    assert [layer.out_channels for layer in (*pwc.hidden, pwc.output)] == [128, 128, 96, 64, 32, 3]
    assert [layer.in_channels for layer in (*pwc.hidden, pwc.output)] == [192, 320, 448, 544, 608, 640]
    spatial = FlowDecoder("spatial", 192)
    assert [layer.out_channels for layer in (*spatial.hidden, spatial.output)] == [192, 192, 3]
    assert spatial.output.kernel_size == (1, 1, 1)
    assert not FlowDecoder("simple", 192).hidden


@pytest.mark.parametrize("kind", ["simple", "spatial", "pwc"])
def test_decoders_do_not_mix_frames(kind: str) -> None:
    decoder = FlowDecoder(kind, 6)  # type: ignore[arg-type]
    features = torch.randn(1, 6, 5, 8, 8)
    other = features.clone()
    other[:, :, 2] += 1
    changed = (decoder(features) - decoder(other)).abs().amax((0, 1, 3, 4)) > 0
    assert changed.tolist() == [False, False, True, False, False]


@pytest.mark.slow
def test_a_decoder_learns_flow_that_is_encoded_in_its_features() -> None:
    torch.manual_seed(0)
    flow = torch.randn(4, 2, 2, 6, 6)
    target = flow_to_polar(flow)
    decoder = FlowDecoder("pwc", 2)
    optimizer = torch.optim.Adam(decoder.parameters(), 3e-3)
    losses = []
    for _ in range(60):
        loss = (decoder(flow) - target).square().mean()
        optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < 0.3 * losses[0]


@given(u=st.floats(-20, 20), v=st.floats(-20, 20))
@settings(max_examples=50, deadline=None)
def test_polar_flow_is_invertible(u: float, v: float) -> None:
    flow = torch.tensor([u, v], dtype=torch.float64).view(1, 2, 1, 1, 1)
    polar = flow_to_polar(flow)
    assert polar[0, 0].item() == pytest.approx((u * u + v * v) ** 0.5)
    assert torch.allclose(polar_to_flow(polar), flow, atol=1e-9)


def test_polar_channels_are_sine_and_cosine() -> None:
    polar = flow_to_polar(torch.tensor([0.0, 2.0]).view(1, 2, 1, 1, 1)).flatten()
    assert polar.tolist() == [2.0, 1.0, 0.0]
    assert flow_to_polar(torch.zeros(1, 2, 1, 1, 1)).flatten().tolist() == [0.0, 0.0, 0.0]


def test_endpoints_without_a_grid_are_refused() -> None:
    with pytest.raises(ValueError):
        FlowRegression(endpoint="logits")
    with pytest.raises(UserError, match="Mixed_3b"):
        objective_of(FlowRegression(endpoint="Mixed_9z")).attach(network())

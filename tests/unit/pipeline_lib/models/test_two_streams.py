"""Test two-stream networks that are fused at the feature level."""

import torch
from small_networks import small

from pipeline_lib.models.base import LOGITS, TwoStreams


def test_an_endpoint_is_the_mean_of_both_networks_and_reads_both_clips() -> None:
    rgb, flow = small("slow_r50", depth=18).eval(), small("slow_r50", in_channels=2, depth=18).eval()
    network = TwoStreams(rgb, flow).eval()
    clip = torch.randn(2, 5, 4, 48, 64)
    actual = network.forward_features(clip, ["res3", LOGITS])
    for name in ("res3", LOGITS):
        there, beside = (
            one.forward_features(part, [name])[name] for one, part in ((rgb, clip[:, :3]), (flow, clip[:, 3:]))
        )
        assert torch.equal(actual[name], (there + beside) / 2)
    assert network.endpoints == rgb.endpoints and network.endpoint_shapes(["res4"]) == rgb.endpoint_shapes(["res4"])
    before = network.parameters_before("res3")
    assert {name.split(".")[1] for name in before} == {"rgb", "flow"} and not any("res4" in name for name in before)
    assert len(network.blocks()) == 2 * len(rgb.blocks())


def test_without_classifiers_the_output_is_the_mean_of_both_features() -> None:
    network = TwoStreams(small("slow_r50", depth=18), small("slow_r50", in_channels=2, depth=18)).eval()
    network.remove_classifier()
    clip = torch.randn(1, 5, 4, 48, 48)
    last = network.forward_features(clip, ["res5"])["res5"]
    assert torch.allclose(network(clip), last.mean(dim=(2, 3, 4)), atol=1e-6)
    assert not any("head." in name for name in network.state_dict())

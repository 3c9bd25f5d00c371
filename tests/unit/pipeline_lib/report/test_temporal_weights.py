"""Test the plot of weights by temporal offset, on untrained networks and known quantiles."""

from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save
from small_networks import small
from small_tree import make_run, make_tree, training_spec

from flowdistill.__main__ import main
from pipeline_lib.models.inflate import inflate
from pipeline_lib.report.plots.representations import temporal_weights
from pipeline_lib.utils.errors import UserError


def arrays(tensors: Mapping[str, torch.Tensor]) -> dict[str, np.ndarray]:
    return {name: tensor.numpy() for name, tensor in tensors.items()}


def test_an_untrained_separable_layer_is_the_identity_at_offset_0() -> None:
    actual = {entry.layer: entry for entry in temporal_weights(arrays(small("s3d_paper").state_dict()))}
    temporal = [entry for name, entry in actual.items() if name.endswith("temporal") and "Mixed" in name]
    assert len(temporal) == 4 * 9
    tensors = small("s3d_paper").state_dict()
    for entry in temporal:
        width = len(tensors[f"stages.{entry.layer}.conv.weight"])
        assert entry.offsets == (-1, 0, 1)
        # One weight in each row is 1, and all others are 0.
        np.testing.assert_allclose(entry.spread, [0, width**-0.5, 0])


@pytest.mark.slow
def test_an_inflated_network_has_equal_weights_at_all_offsets() -> None:
    network = small("i3d")
    image = {name: t.mean(2, keepdim=True) if t.dim() == 5 else t for name, t in network.state_dict().items()}
    for entry in temporal_weights(arrays(inflate(image, network))):
        np.testing.assert_allclose(entry.quantiles, np.broadcast_to(entry.quantiles[0], entry.quantiles.shape))
        assert entry.spread.min() > 0


def test_quantiles_match_the_raw_weights() -> None:
    kernel = np.zeros((1, 1001, 3, 1, 1))
    kernel[0, :, 0, 0, 0] = np.linspace(-1, 1, 1001)
    kernel[0, :, 2, 0, 0] = 0.5
    (entry,) = temporal_weights({"res2.conv.weight": kernel, "flat.weight": np.ones((2, 2, 1, 3, 3))})
    assert entry.layer == "res2"
    np.testing.assert_allclose(entry.quantiles[0], [-0.95, -0.5, 0, 0.5, 0.95], atol=1e-6)
    np.testing.assert_allclose(entry.quantiles[1:], [[0] * 5, [0.5] * 5])
    with pytest.raises(UserError, match="convolution"):
        temporal_weights({"flat.weight": np.ones((2, 2, 1, 3, 3))})


def test_layers_are_ordered_from_input_to_output() -> None:
    names = ("body.blocks.10.pool", "body.blocks.2.pool", "body.conv_proj")
    actual = temporal_weights({f"{name}.weight": np.ones((1, 1, 3, 1, 1)) for name in names})
    assert [entry.layer for entry in actual] == ["body.conv_proj", "body.blocks.2.pool", "body.blocks.10.pool"]


@pytest.mark.slow
def test_the_command_plots_the_layers_of_a_run_or_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    layout = make_tree(tmp_path / "output")
    make_run(layout, training_spec("student"))
    command = ["visualize", "weights", "student", "--root", str(layout.root)]
    assert main([*command, "--output", str(tmp_path / "x.svg")]) == 0
    table = capsys.readouterr().out
    text = (tmp_path / "x.svg").read_text(encoding="utf-8")
    assert "offset in time, frames" in text and "student" in text and text.count("Branch_") == 3
    weights = str(layout.weights("student", "1", "0"))
    layer = next(line.split()[0] for line in table.splitlines() if line.startswith("Mixed_4c"))
    for name in ("a.png", "b.png"):
        out = ["--layer", layer, "--output", str(tmp_path / name)]
        assert main(["visualize", "weights", weights, *out]) == 0
    assert (tmp_path / "a.png").read_bytes() == (tmp_path / "b.png").read_bytes()
    assert main([*command, "--layer", "Mixed_9z", "--output", str(tmp_path / "c.png")]) == 2
    assert "Mixed_9z" in capsys.readouterr().err
    # An external file has no checksum that would reveal the damage.
    cut = tmp_path / "cut.safetensors"
    cut.write_bytes(save({"conv.weight": torch.ones(2, 2, 3, 1, 1)})[:-8])
    assert main(["visualize", "weights", str(cut), "--output", str(tmp_path / "d.png")]) == 2
    assert "cut.safetensors" in capsys.readouterr().err

"""Test parameter and MAC counts against the papers and torchvision."""

import json
from pathlib import Path

import pytest

from flowdistill.__main__ import main
from pipeline_lib.config.model_options import MViTOptions
from pipeline_lib.config.model_registry import MVIT, NETWORKS, ModelEntry
from pipeline_lib.models.inception3d import MIXED
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.report.paper_tables.complexity import count, describe


@pytest.mark.slow
def test_the_paper_counted_i3d_without_its_second_branch() -> None:
    actual = count("i3d", 64, 224, counting="weights", options={"branch_2_kernel": 1})
    assert actual.parameters / 1e6 == pytest.approx(12.06, abs=0.005)
    assert actual.gmacs == pytest.approx(107.89, abs=0.01)


@pytest.mark.slow
def test_counts_match_torchvision() -> None:
    for name, frames, side, parameters, gmacs in (
        ("torchvision/s3d", 16, 224, 8_320_048, 17.979),
        ("torchvision/r3d_18", 16, 112, 33_371_472, 40.697),
        ("torchvision/mc3_18", 16, 112, 11_695_440, 43.343),
        ("torchvision/r2plus1d_18", 16, 112, 31_505_325, 40.519),
    ):
        actual = count(name, frames, side)
        assert actual.parameters == parameters
        assert actual.gmacs == pytest.approx(gmacs, abs=0.0006)


@pytest.mark.slow
def test_counts_match_table_2_of_r2plus1d(repository: Path) -> None:
    rows = load_plan(repository).configuration.tables["r2plus1d_table2"].rows
    assert len(rows) == 12
    for row in rows:
        name = row.experiment.removesuffix("_8f_k400")
        actual = count(name, 8, 112, counting="weights").parameters / 1e6
        if name == "mc5_18":
            assert actual == pytest.approx(row.reported["parameters"], abs=0.06)
        else:
            assert round(actual, 1) == row.reported["parameters"], name


@pytest.mark.slow
@pytest.mark.parametrize("name", ["r2plus1d_18", "r2plus1d_34"])
def test_factorized_pairs_have_about_as_many_weights_as_3d(name: str) -> None:
    full = count(name.replace("2plus1d", "3d"), 8, 32, counting="weights").parameters
    assert count(name, 8, 32, counting="weights").parameters == pytest.approx(full, rel=1e-3)


@pytest.mark.parametrize("depth", [18, 34])
def test_each_pair_of_r2plus1d_has_its_own_width(depth: int) -> None:
    """Reimplement VMZ's add_conv, which computes M for each convolution from that convolution's channels."""

    def pair(inside: int, out: int) -> int:
        middle = 27 * inside * out // (9 * inside + 3 * out)
        return 9 * inside * middle + 3 * middle * out

    expected, channels = 3 * 45 * 49 + 45 * 64 * 3 + 512 * 400, 64
    for width, blocks in zip((64, 128, 256, 512), {18: (2, 2, 2, 2), 34: (3, 4, 6, 3)}[depth], strict=True):
        expected += pair(channels, width) + (2 * blocks - 1) * pair(width, width)
        # This is the projection shortcut.
        expected += channels * width if channels != width else 0
        channels = width
    assert count(f"r2plus1d_{depth}", 8, 112, counting="weights").parameters == expected
    assert f"{expected / 1e6:.1f}" == {18: "33.3", 34: "63.6"}[depth]


@pytest.mark.slow
def test_gating_never_makes_a_network_cheaper() -> None:
    """In Table 2, S3D-G has more parameters and MACs than S3D."""
    plain, gated = count("s3d_paper", 64, 224), count("s3dg_paper", 64, 224)
    assert gated.parameters > plain.parameters and gated.gmacs > plain.gmacs
    # A gate over C channels has C² + C parameters.
    widths = [64, 192]
    for name in MIXED.values():
        widths += [name[0], name[2], name[4], name[5]]
    assert gated.parameters - plain.parameters == sum(c * c + c for c in widths)


@pytest.mark.slow
def test_gating_adds_negligible_cost() -> None:
    assert count("s3dg_slim", 64, 224).gmacs - count("s3d_slim", 64, 224).gmacs < 0.01
    assert count("s3dg_slim", 64, 224).parameters - count("s3d_slim", 64, 224).parameters == pytest.approx(
        1.22e6, rel=0.01
    )


@pytest.mark.slow
def test_the_table_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "models", "--json", "torchvision/r3d_18", "hub"]) == 0
    (entry,) = json.loads(capsys.readouterr().out)
    assert (entry["name"], entry["parameters"]) == ("torchvision/r3d_18", 33_371_472)
    assert entry["gmacs"] == pytest.approx(40.697, abs=0.001)
    assert main(["list", "models", "torchvision/r3d_18"]) == 0
    assert "33,371,472" in capsys.readouterr().out
    assert main(["list", "models", "nonsense"]) == 2


def test_a_new_network_is_counted_at_its_required_clip_size(monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"depths": [1, 1], "width": 8, "num_frames": 4, "side": 32}
    monkeypatch.setitem(NETWORKS, "new", ModelEntry(MVIT, MViTOptions, options))
    assert describe("new")["input"] == "3×4×32×32"

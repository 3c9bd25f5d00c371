"""Test the error metrics of predicted flow, their files and their plot."""

from dataclasses import replace
from pathlib import Path

import h5py
import numpy as np
import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from matplotlib.axes import Axes

from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.report.collect import Report
from pipeline_lib.report.plots.flow_probe import draw_errors
from pipeline_lib.report.results import EvaluatedReplicate, Result, SplitReplicates
from pipeline_lib.report.tasks.flow import PRESENTATION
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.tasks.flow_probe.head import flow_to_polar
from pipeline_lib.tasks.flow_probe.metrics import compute_metrics
from pipeline_lib.tasks.flow_probe.scores import FlowSample, FlowScores, Sums, check, finish_errors
from pipeline_lib.tasks.flow_probe.task import error_sums
from pipeline_lib.utils.errors import UserError


def test_error_sums_for_two_positions_by_hand() -> None:
    """One position moves by (3, 4) and one is static. Neither predicted (sine, cosine) has unit length."""
    reference = torch.zeros(1, 2, 1, 1, 2)
    reference[0, :, 0, 0, 0] = torch.tensor([3.0, 4.0])
    polar = torch.tensor([[5.0, 0.4, 0.3], [2.0, 0.0, 0.5]]).T.reshape(1, 3, 1, 1, 2)
    actual = Sums(*error_sums(polar, reference, torch.ones(1, 2))[0].tolist())
    assert (actual.positions, actual.moving) == (2, 1)
    # Raw: 5 · (0.3, 0.4) = (1.5, 2) and 2 · (0.5, 0) = (1, 0). With normalized directions: (3, 4) and (2, 0).
    assert actual.raw == pytest.approx(2.5 + 1.0)
    assert actual.unit == pytest.approx(0.0 + 2.0)
    assert (actual.zeros, actual.moving_zeros, actual.moving_raw) == pytest.approx((5.0, 5.0, 2.5))
    # The clip's mean flow is (1.5, 2), halfway between the two vectors.
    assert actual.mean == pytest.approx(2.5 + 2.5)
    # The two terms are (5 − 5)² + 5 · (0.8 − 0.4)² + 5 · (0.6 − 0.3)² and 2², each divided by 3.
    assert actual.loss == pytest.approx((5 * 0.16 + 5 * 0.09 + 4.0) / 3)


@settings(max_examples=25, deadline=None)
@given(st.floats(0.3, 3.0), st.floats(0.3, 3.0), st.integers(0, 2**31))
def test_resizing_the_input_does_not_change_errors_in_stored_pixels(x: float, y: float, seed: int) -> None:
    random = torch.Generator().manual_seed(seed)
    flow, other = torch.randn(2, 2, 2, 2, 3, 4, generator=random, dtype=torch.float64) * 2
    plain = error_sums(flow_to_polar(other), flow, torch.ones(2, 2))
    scale = torch.tensor([[x, y]] * 2, dtype=torch.float64)
    longer = scale.view(2, 2, 1, 1, 1)
    resized = error_sums(flow_to_polar(other * longer), flow * longer, scale)
    kept = [index for index, name in enumerate(Sums._fields) if name != "loss"]
    torch.testing.assert_close(plain[:, kept], resized[:, kept], rtol=1e-6, atol=1e-6)


def sums_of(positions: int, **values: float) -> np.ndarray:
    named = dict.fromkeys(Sums._fields, 0.0) | {"positions": float(positions)} | values
    return np.array([named[name] for name in Sums._fields])


def write(path: Path, errors: dict[str, float], manifest: str = "m") -> Path:
    with PartialPredictions(path, "origin") as part:
        for id, error in errors.items():
            part.add(id, sums_of(10, raw=10 * error, zeros=20.0), np.array([2]))
        finish_errors(part, errors, {"inputs": {"manifests/set/summary.json": manifest}}, {})
    return path


def test_samples_of_the_first_videos_are_kept_with_their_times(tmp_path: Path) -> None:
    random = np.random.default_rng(0)
    fields = (random.random((3, 2, 4, 5)).astype(np.float32) for _ in range(2))
    sample = FlowSample(random.integers(0, 255, (3, 8, 10, 3)).astype(np.uint8), np.array([2.0, 6.0, 10.0]), *fields)
    path = tmp_path / "scores.h5"
    with PartialPredictions(path, "origin") as part:
        part.add("b", sums_of(10, raw=1.0), np.array([1]))
        part.add("a", sums_of(10, raw=2.0), np.array([1]), *sample)
        finish_errors(part, ["a", "b"], {}, {"a": 4.0})
    (actual,) = FlowScores(path).samples().items()
    assert actual[0] == "a" and actual[1].seconds.tolist() == [0.5, 1.5, 2.5]
    assert all(np.array_equal(one, other) for one, other in zip(actual[1][2:], sample[2:], strict=True))
    with h5py.File(path, "r+") as file:
        file["samples/000/frames"][0, 0, 0, 0] ^= 1
    FlowScores(path)
    with pytest.raises(CorruptFileError, match="samples"):
        check(path)


def test_a_sample_on_a_grid_of_one_position_matches_its_digest(tmp_path: Path) -> None:
    # Transposing such a field makes it Fortran-contiguous, which HDF5 does not preserve.
    field = np.arange(6, dtype=np.float32).reshape(2, 3, 1, 1).transpose(1, 0, 2, 3)
    with PartialPredictions(tmp_path / "scores.h5", "origin") as part:
        part.add("a", sums_of(3), np.array([1]), np.zeros((3, 8, 8, 3), np.uint8), np.arange(3.0), field, field)
        finish_errors(part, ["a"], {}, {"a": 4.0})
    np.testing.assert_array_equal(FlowScores(tmp_path / "scores.h5").samples()["a"].predicted, field)


def test_a_file_resumes_after_a_kill_and_detects_corruption(tmp_path: Path) -> None:
    whole = write(tmp_path / "whole.h5", {"a": 1.0, "b": 2.0, "c": 3.0})
    killed = tmp_path / "killed.h5"
    with PartialPredictions(killed, "origin") as part:
        part.add("c", sums_of(10, raw=30.0, zeros=20.0), np.array([2]))
    with PartialPredictions(killed, "origin") as part:
        assert part.done == {"c"} and part.resumed == 1
        part.add("b", sums_of(10, raw=20.0, zeros=20.0), np.array([2]))
        part.add("a", sums_of(10, raw=10.0, zeros=20.0), np.array([2]))
        finish_errors(part, ["a", "b", "c"], {"inputs": {"manifests/set/summary.json": "m"}}, {})
    assert killed.read_bytes() == whole.read_bytes()
    check(whole)
    with h5py.File(whole, "r+") as file:
        file["videos/sums"][1, 2] += 1.0
    with pytest.raises(CorruptFileError, match="digest"):
        FlowScores(whole)


def test_metrics_and_differences_are_means_over_videos(tmp_path: Path) -> None:
    first = write(tmp_path / "first.h5", {"a": 1.0, "b": 2.0, "c": 3.0})
    second = write(tmp_path / "second.h5", {"b": 2.5, "c": 3.5, "d": 9.0})
    actual = compute_metrics(first)
    assert (actual["num_videos"], actual["num_clips"], actual["manifest"]) == (3, 6, "m")
    assert actual["metrics"]["end_point_error"] == pytest.approx(2.0)
    assert actual["metrics"]["end_point_error_zeros"] == pytest.approx(2.0)
    # Student's interval is 2 ± 4.303 / √3, and an error cannot be negative.
    assert actual["metrics"]["end_point_error_interval_low"] == 0
    assert actual["metrics"]["end_point_error_interval_high"] == pytest.approx(4.484, abs=1e-3)
    assert actual["metrics"]["moving_fraction"] == 0 and "moving_end_point_error" not in actual["metrics"]
    difference = PRESENTATION.difference(SplitReplicates([first], [second]), {})
    assert (difference.mean, difference.low, difference.high) == pytest.approx((-0.5, -0.5, -0.5))
    assert difference.num_videos == 2
    assert "−0.500 px" in PRESENTATION.columns[0].format_difference(difference)
    four = write(tmp_path / "four.h5", dict.fromkeys("abcd", 1.0))
    assert PRESENTATION.difference(SplitReplicates([four], [four]), {"a": "video", "b": "video"}).num_groups == 3
    other = write(tmp_path / "other.h5", {"a": 1.0}, manifest="n")
    with pytest.raises(UserError, match="manifests"):
        PRESENTATION.difference(SplitReplicates([first], [other]), {})


def probe(folder: Path, init_from: str, endpoint: str, errors: list[dict[str, float]]) -> Result:
    """Build the results of a flow probe, with one run per seed."""
    name = f"{init_from}_{endpoint}"
    runs = []
    for seed, seed_errors in enumerate(errors):
        path = write(folder / f"{name}-{seed}.h5", seed_errors)
        runs.append(EvaluatedReplicate(1, seed, compute_metrics(path) | {"task": "flow"}, path))
    experiment = ReportedExperiment(
        name=name,
        description="",
        stage="finetune",
        dataset="set",
        modality="rgb",
        init_from=init_from,
        splits=[1],
        seeds=list(range(len(errors))),
        protocols=["p"],
        objective=FlowRegression(endpoint=endpoint, ce_weight=0.0, freeze_backbone=True),
    )
    return Result(experiment, "p", runs)


def curves(results: list[Result]) -> Axes | None:
    """Draw the error by layer, if there is a curve."""
    plots = draw_errors(Report(ReportSpec(name="x", title="x", experiments=[]), Layout(Path()), results))
    return plots[0].figure.axes[0] if plots else None


def layers(axes: Axes) -> list[str]:
    return [label.get_text() for label in axes.get_xticklabels()]


def test_the_plot_has_a_line_per_network_and_a_point_per_layer(tmp_path: Path) -> None:
    errors = {
        ("baseline", "MaxPool_3a_3x3"): [{"a": 1.5, "b": 1.7}, {"a": 1.3, "b": 1.5}, {"a": 1.4, "b": 1.6}],
        ("baseline", "Mixed_4f"): [{"a": 1.0, "b": 1.2}],
        ("student", "MaxPool_3a_3x3"): [{"a": 0.5, "b": 0.7}],
        ("student", "Mixed_4f"): [{"a": 0.4, "b": 0.6}],
        ("alone", "Mixed_4f"): [{"a": 0.4, "b": 0.6}],
    }
    results = [
        probe(tmp_path, init_from, endpoint, probe_errors) for (init_from, endpoint), probe_errors in errors.items()
    ]
    axes = curves(results)
    assert [line.get_label() for line in axes.containers] == ["baseline, frozen", "student, frozen"]
    points, _, (bars,) = axes.containers[0].lines
    mean = points.get_ydata()[0]
    low, high = bars.get_segments()[0][:, 1]
    # The t interval over three runs with a standard deviation of 0.1 is combined with that over the two videos.
    assert mean == pytest.approx(1.5) and mean - low == pytest.approx(high - mean) == pytest.approx(
        np.hypot(4.303 * 0.1 / 3**0.5, 12.706 * 0.1), rel=0.02
    )
    assert layers(axes) == ["3A", "4F"]
    assert axes.get_ylabel() == "end-point error, pixels"
    assert curves(results[:1]) is None


def test_layers_are_ordered_from_input_to_output_regardless_of_request_order(tmp_path: Path) -> None:
    names = ["Mixed_4f", "MaxPool_3a_3x3", "Conv2d_1a_7x7", "Mixed_3c"]
    results = [probe(tmp_path, "student", name, [{"a": 1.0}]) for name in names]
    assert layers(curves(results)) == ["1A", "3A", "3C", "4F"]
    results = [probe(tmp_path, "student", name, [{"a": 1.0}]) for name in ("res5", "conv1", "res2")]
    assert layers(curves(results)) == ["conv1", "res2", "res5"]


def test_probes_of_different_flow_do_not_replace_each_other(tmp_path: Path) -> None:
    tvl1, raft = (
        [probe(tmp_path, "student", name, [{"a": error}]) for name in ("Mixed_3c", "Mixed_4f")] for error in (1.0, 3.0)
    )
    for one in raft:
        one.experiment = one.experiment.model_copy(update={"motion": "raft"})
    assert len(curves([*tvl1, *raft]).containers) == 2


def test_the_error_over_several_splits_is_their_mean(tmp_path: Path) -> None:
    first = probe(tmp_path, "student", "Mixed_4f", [{"a": 1.0, "b": 1.2}, {"c": 2.0, "d": 2.2}])
    # Splits evaluate different videos.
    first.replicates = [replace(replicate, split=split) for split, replicate in enumerate(first.replicates, start=1)]
    other = probe(tmp_path, "student", "Mixed_3b", [{"a": 1.0, "b": 1.2}])
    (line,) = curves([first, other]).containers
    assert line.lines[0].get_ydata()[1] == pytest.approx(1.6)

"""Test the report's sections on motion, mistakes, costs and learning curves."""

import json
import shutil
from collections.abc import Sequence
from pathlib import Path

import h5py
import numpy as np
import pandas as pd
import pytest
from matplotlib.text import Text
from report_tree import SPECIFICATION, copy_folder, text_of

from pipeline_lib.artifacts.checksums import CorruptFileError, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import read_record
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.index import build_index
from pipeline_lib.loading.sampling import video_requests
from pipeline_lib.report.build import page, write_report
from pipeline_lib.report.collect import TrainingLog, collect, read_log
from pipeline_lib.report.galleries import galleries, mistake_galleries
from pipeline_lib.report.plots.training import errors, losses, smoothed
from pipeline_lib.report.plotting import RenderedPlot
from pipeline_lib.report.results_table import cost_cells, costs_text

pytestmark = pytest.mark.slow


def test_flow_images_show_the_stored_flow(tree: Layout) -> None:
    (gallery,) = galleries(collect(SPECIFICATION, tree.root))
    assert len(gallery.strips) == 4
    assert len({strip.labels for strip in gallery.strips}) == 3
    strip = next(strip for strip in gallery.strips if strip.id == "v08")
    # u = 18 and v = −20, where 127 steps are 20 px.
    assert strip.max_magnitude == pytest.approx(np.hypot(18, 20) * 20 / 127, rel=0.02)


def test_without_shards_the_page_is_built_without_images(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(tmp_path / "copy")
    for folder in ("manifests", "evaluations", "experiments"):
        copy_folder(tree, layout, folder)
    content = page(collect(SPECIFICATION, layout.root))
    assert 'id="motion"' not in content
    assert "d3d" in content


def wrong_videos(path: Path) -> list[tuple[float, str, str, str]]:
    """Read the negated confidence, ID, label and prediction of each mistake from a score file, using only h5py."""
    with h5py.File(path) as file:
        logits, video = file["clips/logits"][:].astype(np.float64), file["clips/video"][:]
        classes, ids = json.loads(file["classes"].asstr()[()]), file["videos/id"].asstr()[:]
        labels = file["videos/label_indices"][:]
    exponents = np.exp(logits - logits.max(axis=1, keepdims=True))
    probabilities = exponents / exponents.sum(axis=1, keepdims=True)
    mistakes = []
    for row, id in enumerate(ids):
        mean = probabilities[video == row].mean(axis=0)
        if mean.argmax() != labels[row]:
            mistakes.append((-mean.max(), id, classes[labels[row]], classes[mean.argmax()]))
    return sorted(mistakes)


def test_the_most_confident_mistakes_are_shown_with_images(tree: Layout, tmp_path: Path) -> None:
    report = collect(SPECIFICATION, tree.root)
    (gallery,) = mistake_galleries(report)
    scores = tree.scores("d3d", "1", "0", "two_clips")
    wrong = wrong_videos(scores)
    assert wrong and gallery.result.name == "d3d"
    actual = gallery.mistakes
    assert [(one.id, one.truth, one.prediction) for one in actual] == [entry[1:] for entry in wrong]
    np.testing.assert_allclose([one.confidence for one in actual], [-entry[0] for entry in wrong])

    # The clip shown is the one that the loader gives to the network.
    index = build_index(tree, "tiny", "small", None, len(list(gallery.shards[0].parent.glob("*.h5"))), 1, "validation")
    sampling = SamplingConfig(**report.trainings["d3d/1-0"]["config"]["sampling"])
    requests = video_requests(EvalConfig(num_clips=1), sampling, index.video(list(index.ids).index(actual[0].id)))
    expected = ClipReader(index, ["rgb"]).read(requests)["rgb"][0]
    assert np.array_equal(gallery.clips[actual[0].id].frames, expected)

    write_report(SPECIFICATION, tree.root, tmp_path / "demo.html")
    assert gallery.clips[actual[0].id].animation in (tmp_path / "demo.html").read_text("utf-8")
    assert f"wrong on {len(wrong)} of 8 videos" in (tmp_path / "demo.html").read_text("utf-8")
    assert set(map(tree.key, gallery.shards)) <= set(read_record(tmp_path / "demo.html")["inputs"])
    copy = Layout(tmp_path / "copy")
    for folder in ("manifests", "evaluations", "experiments"):
        copy_folder(tree, copy, folder)
    without = collect(SPECIFICATION, copy.root)
    bare = page(without, mistakes=mistake_galleries(without))
    assert "image/webp" not in bare and wrong[0][1] in text_of(bare)


def test_costs_are_stored_outside_the_page(tree: Layout, tmp_path: Path) -> None:
    layout = Layout(shutil.copytree(tree.root, tmp_path / "output"))
    output = layout.report("demo")

    def write_sidecars(seconds: float) -> None:
        for seed in (0, 1):
            stats = {"training_seconds": seconds * (1 + seed), "device": "cuda:0", "processes": 2}
            sidecar = {"gpu": "NVIDIA H100", "seconds": 1.0, "figures": stats}
            weights = layout.weights("baseline", "1", str(seed))
            write_checked_json(weights.with_name("weights.safetensors.run.json"), sidecar)
        stats = {"device": "cpu", "processes": 2, "cpu_seconds": 72.0}
        weights = layout.weights("d3d", "1", "0")
        write_checked_json(weights.with_name("weights.safetensors.run.json"), {"seconds": 90, "figures": stats})

    write_sidecars(60.0)
    write_report(SPECIFICATION, layout.root, output)
    report = collect(SPECIFICATION, layout.root)
    teacher, baseline, student, ensemble = (cost_cells(report, entry) for entry in SPECIFICATION.experiments)
    # Two replicates of 60 and 120 seconds on two GPUs take 360 GPU-seconds.
    expected = {"runs": "2", "training": "0:01:30", "on": "2 × NVIDIA H100", "cost": "0.1 GPU h"}
    assert baseline.items() >= expected.items()
    expected = {"runs": "1", "training": "0:01:30", "on": "2 CPU threads", "cost": "0.02 core h"}
    assert student.items() >= expected.items()
    assert teacher["runs"] == "0 of 1" and teacher.keys() == {"experiment", "runs"}
    assert ensemble.keys() == {"experiment"}
    first = output.read_bytes()
    assert "H100" not in first.decode()
    assert "0.1 GPU h" in costs_text(collect(SPECIFICATION, layout.root))
    write_sidecars(6000.0)
    output.unlink()
    write_report(SPECIFICATION, layout.root, output)
    assert output.read_bytes() == first
    assert "10 GPU h" in costs_text(collect(SPECIFICATION, layout.root))


def written(plots: Sequence[RenderedPlot]) -> set[str]:
    """Collect the text in the given plots."""
    return {text.get_text() for drawn in plots for text in drawn.figure.findobj(Text)}


def test_curves_include_validation_and_have_no_empty_panel(tmp_path: Path) -> None:
    def curve(*lines: dict[str, float]) -> TrainingLog:
        (tmp_path / "log.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
        return read_log(tmp_path / "log.jsonl")

    steps = [{"step": n, "lr": 0.1, "total": 1 / n, "top1": n / 9} for n in range(1, 9)]
    evaluated = [{"step": n, "validation_loss": 2 / n, "validation_top1": n / 10} for n in (2, 4, 8)]
    full, short = curve(*steps, *evaluated), curve({"step": 1, "total": 2.0, "lr": 0.1, "top1": 0.5})
    assert written(losses({"whole": [full], "one_line": [short]})) >= {"whole\nvalidation videos", "validation", "loss"}
    assert not {"one_line"} & written(losses({"whole": [full], "one_line": [short]}))
    # A loss term that equals the total loss would hide its line.
    probe = curve(*({"step": n, "total": 1 / n, "flow": 1 / n, "endpoint_error": 2 / n} for n in range(1, 9)))
    assert {"loss", "endpoint_error"} <= written(losses({"probe": [probe]}))
    assert "flow" not in written(losses({"probe": [probe]}))
    assert "validation" not in written(losses({"whole": [curve(*steps)]}))
    assert losses({"one_line": [short]}) == losses({}) == errors({"one_line": [short]}, {}) == []


def test_error_curves_are_the_complement_of_the_logged_accuracy() -> None:
    top1, validation_top1 = pd.Series({10: 0.25, 20: 0.5, 30: 1.0, 40: 1.0}), pd.Series({20: 0.5, 30: 0.75, 40: 0.75})
    log = {"top1": top1, "validation_top1": validation_top1, "validation_videos": pd.Series({40: 64})}
    sampled = log | {"validation_videos": pd.Series({40: 12})}
    logs = {"first": [log], "unvalidated": [{"top1": top1}], "second": [log], "sampled": [sampled], "other": [log]}
    (drawn,) = errors(logs, dict.fromkeys(logs, "mine") | {"other": "theirs"})
    training, validation, *others = drawn.figure.axes
    assert {axes.get_title(loc="left"): len(axes.lines) for axes in [validation, *others]} == {
        "64 validation videos of mine": 2,
        "12 validation videos of mine": 1,
        "64 validation videos of theirs": 1,
    }
    np.testing.assert_allclose(training.lines[1].get_xydata(), [[10, 75], [20, 50], [30, 0], [40, 0]])
    np.testing.assert_allclose(validation.lines[0].get_xydata(), [[20, 50], [30, 25], [40, 25]])
    assert {"first", "unvalidated"} <= written([drawn])


def test_many_runs_are_plotted_as_their_mean_and_range() -> None:
    """Only the steps that all runs have logged are used."""
    replicates = [{"top1": pd.Series({10: n / 10, 30: n / 5})} for n in (2, 3)]
    replicates.append({"top1": pd.Series({10: 0.1, 20: 0.5, 30: 0.2})})
    (drawn,) = errors({"three": replicates}, {})
    (axes,) = drawn.figure.axes
    (band,) = axes.collections
    np.testing.assert_allclose(axes.lines[0].get_xydata(), [[10, 80], [30, 60]])
    corners = band.get_paths()[0].vertices
    assert {tuple(corner) for corner in corners.round(6)} == {(10, 90), (10, 70), (30, 80), (30, 40)}
    assert "range" in drawn.caption


def test_a_training_log_becomes_a_curve(tmp_path: Path) -> None:
    path = tmp_path / "metrics.jsonl"
    path.write_text('{"step": 1, "total": 2.0}\n{"step": 2, "total": 1.0, "logits_mse": 0.5}\n')
    curves = {name: curve.to_dict() for name, curve in read_log(path).items()}
    assert curves == {"total": {1: 2.0, 2: 1.0}, "logits_mse": {2: 0.5}}
    path.write_text('{"step": NaN, "total": 2.0}\n')
    with pytest.raises(CorruptFileError, match=r"metrics\.jsonl"):
        read_log(path)


def test_smoothing_is_a_moving_average() -> None:
    values = pd.Series(np.arange(50.0) ** 2)
    np.testing.assert_allclose(smoothed(values)[:3], [1 / 2, 5 / 3, 14 / 3])
    np.testing.assert_allclose(smoothed(values[:49]), values[:49])

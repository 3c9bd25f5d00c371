"""Test how a report summarizes, plots and exports a sweep, on predictions with known accuracies."""

import io
import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from report_tree import reported
from score_arrays import score_file
from surroundings import require

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.report.build import PLOTS, _tiles
from pipeline_lib.report.collect import DatasetSummary, Report
from pipeline_lib.report.export import results_file, results_frame
from pipeline_lib.report.results import EvaluatedReplicate, Result
from pipeline_lib.report.results_table import result_tables
from pipeline_lib.tasks.classification.metrics import compute_metrics
from pipeline_lib.tasks.classification.scores import LabeledVideo
from pipeline_lib.utils.errors import UserError

NUM_VIDEOS = 40
WEIGHT = "objective.distill_weight"


def result(experiment: ReportedExperiment, *num_correct: int) -> Result:
    """Build a result with one seed per number, which classifies that many of the first videos correctly."""
    labels = np.arange(NUM_VIDEOS) % 2
    videos = [LabeledVideo(f"v{row:02}", "validation", ("ab"[label],)) for row, label in enumerate(labels)]
    replicates = []
    for seed, count in enumerate(num_correct):
        predictions = np.where(np.arange(NUM_VIDEOS) < count, labels, 1 - labels)
        record = {"parameters": {"task": "classification", "manifest": "m"}}
        path = score_file(videos, ["a", "b"], np.eye(2, dtype=np.float32)[predictions], record).path
        replicates.append(
            EvaluatedReplicate(1, seed, compute_metrics(path) | {"manifest": "m", "task": "classification"}, path)
        )
    return Result(experiment, "two_clips", replicates)


def sweep_report(values: Sequence[Any], num_correct: Sequence[int]) -> Report:
    """Build the report of a sweep, and of a baseline whose two seeds score 45% and 55%."""
    results = [result(reported("base_line", "train_baseline"), 18, 22)]
    for number, (value, count) in enumerate(zip(values, num_correct, strict=True)):
        results.append(result(reported(f"d3d_{number}", "distill", sweep="d3d", swept={WEIGHT: value}), count))
    spec = ReportSpec(name="study", title="", experiments=[entry.experiment for entry in results])
    dataset = DatasetSummary("tiny", "m", ["a", "b"], {}, [], [], split=1, groups={}, findings=[])
    return Report(spec, Layout(Path()), results, {"tiny": dataset})


@pytest.fixture(scope="module")
def report() -> Report:
    return sweep_report([10, 0.1, 1], [20, 38, 21])


def test_the_summary_covers_every_value_and_does_not_pick_the_best(report: Report) -> None:
    score, comparison = _tiles(report, {})
    assert score.answer.startswith("50.0 to 95.0%")
    assert all(text in score.detail for text in ("50.0 at distill_weight=10", "95.0 at distill_weight=0.1", "52.5 at"))
    assert "1 of 3" in comparison.answer and not comparison.tone
    assert all(difference in comparison.detail for difference in ("+0.0 (", "+45.0 (", "+2.5 ("))
    assert not any(row.best for row in result_tables(report)[0].rows)

    without_baseline = Report(report.spec, report.layout, report.results[1:], report.datasets)
    assert [headline.name for headline in without_baseline.headlines] == ["d3d_0"]


def test_the_plot_shows_the_metric_against_the_swept_value(report: Report) -> None:
    (plot,) = PLOTS["sweep"].draw(report)
    (axes,) = plot.figure.axes
    assert (axes.get_xscale(), axes.get_xlabel()) == ("log", WEIGHT)
    np.testing.assert_allclose(axes.lines[0].get_xydata(), [[0.1, 95], [1, 52.5], [10, 50]])
    assert (axes.lines[-1].get_label(), axes.lines[-1].get_ydata()[0]) == ("base_line", pytest.approx(50))


@pytest.mark.parametrize(("values", "labels"), [([100, 0, 1], ["0", "1", "100"]), (["mse", "kl"], ["mse", "kl"])])
def test_values_without_a_scale_are_evenly_spaced(values: list[Any], labels: list[str]) -> None:
    (plot,) = PLOTS["sweep"].draw(sweep_report(values, [20] * len(values)))
    (axes,) = plot.figure.axes
    assert [label.get_text() for label in axes.get_xticklabels()] == labels
    assert axes.lines[0].get_xdata().tolist() == list(range(len(values)))


def test_the_tables_hold_the_known_accuracies(report: Report) -> None:
    table = results_frame(report).set_index("experiment")
    assert table["video_top1"].tolist() == [50, 50, 95, 52.5]
    assert table[WEIGHT].dropna().tolist() == [10, 0.1, 1]
    assert table["video_top1_std"].dropna().to_dict() == {"base_line": pytest.approx(50**0.5)}
    assert table["video_top1_low"].isna().tolist() == [True, False, False, False]
    assert "chance" in table.loc["d3d_0", "notes"] and not table.loc["d3d_1", "notes"]

    runs = results_frame(report, "runs")
    assert runs.query("experiment == 'base_line'")[["seed", "video_top1"]].to_numpy().tolist() == [[0, 45], [1, 55]]
    differences = results_frame(report, "differences")
    assert differences["difference"].tolist() == [0, 45, 2.5]
    assert (differences["low"] > 0).tolist() == [False, True, False]


def test_csv_and_json_hold_the_same_table(report: Report) -> None:
    expected = results_frame(report, "runs")
    from_csv = pd.read_csv(io.StringIO(results_file(report, "runs", ".csv")))
    from_json = pd.DataFrame(json.loads(results_file(report, "runs", ".json")))
    for table in (from_csv, from_json):
        pd.testing.assert_frame_equal(table, expected, check_dtype=False)


def test_latex_is_escaped_and_has_the_numbers(report: Report) -> None:
    text = results_file(report, "experiments", ".tex")
    assert text.isascii() and r"base\_line (1) & RGB & 50.0 $\pm$ 7.1 &" in text
    assert len({line.count(" & ") for line in text.splitlines() if line.endswith(r"\\")}) == 1
    assert "+45.0" in results_file(report, "differences", ".tex")
    with pytest.raises(UserError):
        results_file(report, "runs", ".tex")


@pytest.mark.slow
def test_latex_compiles(report: Report, tmp_path: Path) -> None:
    require("pdflatex")
    tables = results_file(report, "experiments", ".tex") + results_file(report, "differences", ".tex")
    document = rf"\documentclass{{article}}\usepackage{{booktabs}}\begin{{document}}{tables}\end{{document}}"
    (tmp_path / "paper.tex").write_text(document, encoding="utf-8")
    subprocess.run(["pdflatex", "-interaction=nonstopmode", "-halt-on-error", "paper.tex"], cwd=tmp_path, check=True)

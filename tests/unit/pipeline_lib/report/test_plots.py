"""Test plots of results with known values."""

import dataclasses
from itertools import pairwise
from pathlib import Path
from typing import Any

import matplotlib as mpl
import numpy as np
import pyarrow as pa
import pytest
from matplotlib.container import ErrorbarContainer
from matplotlib.figure import Figure
from report_tree import reported

from flowdistill.__main__ import main
from flowdistill.inference.gradcam import GradCam
from flowdistill.inference.gradcam_figure import images_at, overlay
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import ReportedExperiment, ReportSpec
from pipeline_lib.metrics.intervals import Difference, difference_of_videos
from pipeline_lib.report import classes as class_report
from pipeline_lib.report.build import PLOTS
from pipeline_lib.report.collect import Comparison, DatasetSummary, Report
from pipeline_lib.report.paper_tables.complexity import count
from pipeline_lib.report.plots import representations
from pipeline_lib.report.plots.tradeoffs import by_length, by_number, draw_cost, families, num_clips
from pipeline_lib.report.plotting import STYLE, svg
from pipeline_lib.report.results import ClassDifference, EvaluatedReplicate, Result
from pipeline_lib.report.results_table import input_suffix
from pipeline_lib.report.tasks import classification as of_classes
from pipeline_lib.tasks.files import TSNE_PREFIX

PROTOCOLS = {f"clips_{n}": EvalConfig(num_clips=n) for n in (1, 5, 10)} | {"whole": EvalConfig(num_clips="all_frames")}


def result(one: ReportedExperiment, protocol: str, *scores: float) -> Result:
    """Build an experiment's result with one replicate per top-1 accuracy."""
    replicates = [
        EvaluatedReplicate(
            1, seed, {"task": "classification", "metrics": {"video_top1": score, "clip_top1": score / 2}}, Path()
        )
        for seed, score in enumerate(scores)
    ]
    return Result(one, protocol, replicates)


def report(*results: Result) -> Report:
    spec = ReportSpec(name="x", title="x", experiments=[], protocols=PROTOCOLS)
    tiny = DatasetSummary("tiny", "d", ["a", "b", "c"], {}, [], [], split=1, groups={}, findings=[])
    return Report(spec, Layout(Path()), list(results), {"tiny": tiny})


def network(name: str, length: int = 8, **options: object) -> ReportedExperiment:
    trained = {"network": {"name": name, "options": options}, "clip": [length, 32]}
    return reported(f"{name}_{length}f", "train_baseline", **trained)


def test_networks_of_a_family_form_a_line_ordered_by_cost() -> None:
    assert list(families([result(network("top_heavy_s3d_k10"), "clips_1", 0.5)])) == ["top_heavy_s3d_k*"]
    scores = {"mc5_18": (0.5, 0.7), "mc2_18": (0.4,), "r3d_18": (0.3,)}
    results = [result(network(name), "clips_1", *values) for name, values in scores.items()]
    (drawn,) = draw_cost(report(*results))
    assert [text.get_text() for text in drawn.figure.legends[0].texts] == ["mc*_18", "r3d_18"]
    cheapest, dearest = drawn.figure.axes[0].texts
    assert (cheapest.get_text(), dearest.get_text()) == ("2", "5")
    assert dearest.xy[0] == pytest.approx(count("mc5_18", 8, 32, num_classes=3, counting="weights").gmacs)
    bars = [one for one in drawn.figure.axes[0].containers if isinstance(one, ErrorbarContainer)]
    assert [len(one.lines[0].get_xydata()) for one in bars] == [2, 1]
    (_, low), (_, high) = bars[0].lines[2][0].get_segments()[-1]
    assert ((low + high) / 2, (high - low) / 2) == pytest.approx((60.0, 100 * np.std([0.5, 0.7], ddof=1)))
    # Different clip lengths, or one network under two names, give nothing to compare.
    assert draw_cost(report(results[0], result(network("r3d_18", 16), "clips_1", 0.5))) == []
    assert draw_cost(report(results[0], results[0])) == []


def test_networks_of_the_same_type_are_distinguished_by_modality() -> None:
    assert [input_suffix(modality) for modality in ("rgb", "flow", "rgb+flow")] == ["", " on flow", " on RGB + flow"]


def test_the_clip_count_plot_uses_protocols_that_differ_only_in_clip_count() -> None:
    one = network("r3d_18")
    scores = {"clips_10": 0.7, "clips_1": 0.5, "clips_5": 0.6, "whole": 0.9}
    evaluated = report(*(result(one, name, score) for name, score in scores.items()))
    lines = by_number(evaluated)
    assert list(lines["r3d_18_8f"]) == [1, 5, 10]
    (drawn,) = num_clips(evaluated)
    videos, clips = (one.lines[0].get_xydata() for one in drawn.figure.axes[0].containers)
    np.testing.assert_allclose(videos, [[1, 50], [5, 60], [10, 70]])
    np.testing.assert_allclose(clips, [[1, 25], [5, 30], [10, 35]])


def test_the_clip_length_plot_connects_runs_of_the_same_network() -> None:
    lengths = {8: 0.5, 32: 0.7, 16: 0.6}
    results = [result(network("r2d_18", n, num_frames=n), "clips_1", score) for n, score in lengths.items()]
    lines = by_length(report(*results, result(network("r3d_18", 8), "clips_1", 0.9)))
    assert {name: list(values) for name, values in lines.items()} == {"r2d_18": [8, 16, 32]}


def test_a_network_with_two_protocols_has_two_lines() -> None:
    results = [result(network("r2d_18", n), name, 0.5) for name in ("clips_1", "clips_5") for n in (8, 16, 32)]
    assert list(by_length(report(*results))) == ["r2d_18, tiny, clips_1", "r2d_18, tiny, clips_5"]


def test_a_class_must_change_by_over_a_tenth_of_a_point_to_count_as_better_or_worse(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    changes = (0.002, 0.0005, 0.0, -0.0005, -0.002, -0.5)
    rows = [ClassDifference(str(index), 9, 0.5 + change, 0.5) for index, change in enumerate(changes)]
    monkeypatch.setattr(of_classes.PRESENTATION, "class_differences", lambda *_: rows)
    both = result(network("r3d_18"), "clips_1", 0.5)
    compared = report(both)
    compared.comparisons = [Comparison(both, both, difference_of_videos(*np.zeros((2, 1, 54)), limit=1.0))]
    (drawn,) = class_report.draw_gains(compared)
    assert "1 better, 3 equal (±0.1 points), 2 worse" in drawn.caption
    np.testing.assert_allclose([bar.get_width() for bar in drawn.figure.axes[0].patches], 100 * np.array(changes))


def per_class_result(per_class: list[dict[str, Any]], task: str = "classification", name: str = "r3d_18") -> Result:
    metrics = {"task": task, "metrics": {}, "per_class": per_class}
    return Result(network(name), "clips_1", [EvaluatedReplicate(1, 0, metrics, Path())])


def test_class_differences_are_pooled_over_all_splits(monkeypatch: pytest.MonkeyPatch) -> None:
    rows = {1: ClassDifference("a", 9, 1.0, 0.5), 2: ClassDifference("a", 3, 0.0, 0.5)}
    monkeypatch.setattr(of_classes.PRESENTATION, "class_differences", lambda split: [rows[int(split.first[0].name)]])
    tables = {split: [{"class": "a", "num_videos": row.num_examples, "num_correct": 0}] for split, row in rows.items()}
    replicates = [
        EvaluatedReplicate(split, 0, {"task": "classification", "per_class": tables[split]}, Path(str(split)))
        for split in rows
    ]
    both = Result(network("r3d_18"), "clips_1", replicates)
    assert class_report.class_gains(both, both).to_dict() == {"a (12)": 25.0}
    assert of_classes.PRESENTATION.class_scores(both).loc["a"].to_dict() == {"videos": 12, "score": 0.0}


@pytest.mark.parametrize(
    ("replicates", "mean", "expected"),
    [
        ((5, 5), 0.2, "better"),
        ((5, 5), -0.2, "worse"),
        ((5, 5), 0.01, "not significant"),
        # The interval starts at 0.03 points, which is displayed as 0.0.
        ((5, 5), 0.1, "not significant"),
        ((1, 1), 0.2, "better in these runs"),
        ((5, 1), -0.2, "worse in these runs"),
    ],
)
def test_a_single_run_gives_no_significant_difference(replicates: tuple[int, int], mean: float, expected: str) -> None:
    both = result(network("r3d_18"), "clips_1", 0.5)
    first = mean + np.tile([-0.5, 0.5], (replicates[0], 50))
    actual = difference_of_videos(first, np.zeros((replicates[1], 100)), paired=False)
    assert Comparison(both, both, actual).verdict == expected


def test_one_video_per_split_gives_no_significant_difference() -> None:
    both = result(network("r3d_18"), "clips_1", 0.5)
    alone = difference_of_videos(np.ones((5, 1)), np.zeros((5, 1)))
    assert Comparison(both, both, alone).verdict == "too few videos"
    assert Comparison(both, both, Difference.of_splits([alone, alone])).verdict == "too few videos"


def test_a_result_counts_the_videos_of_all_its_splits() -> None:
    metrics = {1: {"num_videos": 59, "counts": {"listed": 60}}, 2: {"num_videos": 54, "counts": {"listed": 54}}}
    replicates = [EvaluatedReplicate(split, seed, metrics[split], Path()) for split in (1, 2) for seed in (0, 1)]
    actual = Result(network("r3d_18"), "clips_1", replicates)
    assert (actual.num_videos, actual.counts) == (113, {"listed": 114})


@pytest.mark.slow
def test_only_the_25_best_and_25_worst_classes_are_plotted() -> None:
    def classes(num_classes: int) -> Result:
        per_class = [
            {"class": f"c{index:02d}", "num_videos": 100, "num_correct": index} for index in range(num_classes)
        ]
        return per_class_result(per_class)

    def names(num_classes: int) -> list[list[str]]:
        (drawn,) = class_report.draw_scores(report(classes(num_classes)))
        return [[label.get_text().split()[0] for label in axes.get_yticklabels()] for axes in drawn.figure.axes]

    best, worst = names(60)
    assert best == [f"c{index:02d}" for index in range(59, 34, -1)]
    assert worst == [f"c{index:02d}" for index in range(24, -1, -1)]
    assert [len(panel) for panel in names(30)] == [25, 5] and [len(panel) for panel in names(4)] == [4]


@pytest.mark.slow
def test_long_class_names_leave_room_for_the_bars() -> None:
    # These are as long as Something-Something's class names.
    name = "Putting something that can't roll onto a slanted surface, so it stays where it is"
    per_class = [{"class": f"{name} {index}", "num_videos": 100, "num_correct": index} for index in range(60)]
    shown = per_class_result(per_class)
    (drawn,) = class_report.draw_scores(report(shown))
    with mpl.rc_context(STYLE):
        drawn.figure.draw_without_rendering()
    best, worst = drawn.figure.axes
    names = [label.get_window_extent() for label in worst.get_yticklabels()]
    assert min(name.x0 for name in names) > best.get_window_extent().x1
    assert all(below.y1 < above.y0 for above, below in pairwise(names))


@pytest.mark.slow
@pytest.mark.parametrize("task", ["classification", "detection"])
def test_a_long_class_table_shows_the_most_different_or_the_worst_classes(task: str) -> None:
    def shown(*results: Result) -> list[str]:
        (table,) = class_report.class_tables(report(*results))
        return list(table.scores.index)

    def evaluated(scores: list[int], name: str = "r3d_18") -> Result:
        boxes = {"num_videos": 100, "num_boxes": 100, "share": 0.1}
        per_class = [
            {"class": f"c{n:02d}", "num_correct": score, "average_precision": score / 100, **boxes}
            for n, score in enumerate(scores)
        ]
        return per_class_result(per_class, task, name)

    rising = evaluated(list(range(60)))
    assert shown(rising) == [f"c{index:02d}" for index in range(40)]
    assert shown(evaluated(list(range(60, 0, -1)))) == [f"c{index:02d}" for index in range(20, 60)]
    assert shown(rising, evaluated([0] * 60, "i3d")) == [f"c{index:02d}" for index in range(20, 60)]


@pytest.mark.slow
def test_two_networks_show_the_same_frame_of_a_looped_clip() -> None:
    """A two-frame video is looped to six frames, so each frame appears three times with different saliency maps."""
    random = np.random.default_rng(0)
    first, second = (
        GradCam(name, "Mixed_5c", "run", 0.5, random.random((1, 6, 4, 4), np.float32),
                np.full((1, 6, 4, 4, 3), 99, np.uint8), np.array([[0.0, 0.1] * 3]))
        for name in ("ours", "theirs")
    )  # fmt: skip
    heatmaps = [overlay(second.frames[0, frame], second.heatmaps[0, frame]) for frame in range(6)]
    assert all(np.array_equal(images_at([first, second], 0, frame)[2], heatmaps[frame]) for frame in range(6))
    shorter = dataclasses.replace(first, seconds=first.seconds[:, :2])
    assert np.array_equal(images_at([shorter, second], 0, 1)[2], heatmaps[1])


@pytest.mark.slow
def test_a_feature_map_with_many_classes_shows_every_video(tmp_path: Path) -> None:
    layout, count = Layout(tmp_path), 12
    one = reported("net", "train_baseline", features="two")
    table = pa.table(
        {
            "labels": [[f"class {n % count}"] for n in range(5 * count)],
            f"{TSNE_PREFIX}x": [[n, n % 7] for n in range(5 * count)],
        }
    )
    write_table(layout.features("net", "1", "0", "two"), table, {})
    asked = ReportSpec(name="x", title="x", experiments=[one], protocols=PROTOCOLS)
    (drawn,) = representations.draw_tsne(Report(asked, layout))
    lines = drawn.figure.axes[0].lines
    assert sum(len(line.get_xdata()) for line in lines) == 5 * count
    assert lines[0].get_label() == "other classes" and len(lines) == 11


@pytest.mark.slow
def test_the_command_lists_every_plot(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["list", "plots"]) == 0
    listed = {line.split()[0] for line in capsys.readouterr().out.splitlines()[2:]}
    assert listed == set(PLOTS)
    assert main(["visualize", "plot", "costs", "demo", "--output", "x.png"]) == 2
    assert "`costs`" in capsys.readouterr().err


@pytest.mark.slow
def test_dollar_signs_in_names_are_not_rendered_as_math() -> None:
    with mpl.rc_context(STYLE):
        figure = Figure()
        figure.subplots().set_title("take_$5_of_$10")
    assert "take_$5_of_$10" in svg(figure, "name", "description")

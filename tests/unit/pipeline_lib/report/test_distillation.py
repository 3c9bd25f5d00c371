"""Test the summary of a distillation, on score files whose accuracies are known."""

import shlex
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from report_tree import reported

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.metrics.classification import evaluate_predictions
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.report.collect import DatasetSummary, Report
from pipeline_lib.report.distillation import DistillationSummary
from pipeline_lib.report.results import EvaluatedReplicate, Result
from pipeline_lib.report.terminal import _wrap_command
from pipeline_lib.tasks.classification.metrics import compute_metrics
from pipeline_lib.tasks.classification.scores import ClipScores, LabeledVideo, write_scores

NUM_VIDEOS = 100
CLASSES = ("a", "b", "c", "d")
MEMBERS = {
    "student": ["baseline", "two_phase"],
    "control": ["baseline", "other"],
    "two_stream": ["baseline", "teacher"],
}
TIMINGS = {
    "device": "one CPU core",
    "decoding": {"large": 0.1, "small": 0.05, "large+small": 0.14},
    "networks": {
        "baseline": {"frame_format": "large", "seconds": 0.4},
        "teacher": {"frame_format": "large", "seconds": 2.0},
        "two_phase": {"frame_format": "small", "seconds": 0.01},
    },
}
Summarize = Callable[..., DistillationSummary]


def evaluated(layout: Layout, name: str, split: int, num_correct: int, num_videos: int) -> EvaluatedReplicate:
    """Write the scores of a model that is right on the first ``num_correct`` videos of a split."""
    videos = [LabeledVideo(f"{split}/{row:03d}", "validation", (CLASSES[row % 4],)) for row in range(num_videos)]
    logits = np.eye(4, dtype=np.float32)[[(row + (row >= num_correct)) % 4 for row in range(num_videos)]]
    clips = (ClipScores(np.array([0]), np.array([0]), row[None]) for row in logits)
    path = layout.scores(name, split, 0, "two_clips")
    write_scores(path, videos, CLASSES, np.ones(num_videos, int), clips, {"digest": name})
    return EvaluatedReplicate(split, 0, compute_metrics(path) | {"task": "classification"}, path)


@pytest.fixture
def summarize(tmp_path: Path) -> Summarize:
    def summary(num_splits: int = 1, num_videos: int = NUM_VIDEOS, **accuracies: int) -> DistillationSummary:
        layout = Layout(tmp_path)
        splits = list(range(1, num_splits + 1))
        accuracies = {"student": 90, "baseline": 60, "two_phase": 70} | accuracies
        results = []
        for name, num_correct in accuracies.items():
            modality = "flow" if name in ("teacher", "two_stream") else "rgb"
            experiment = reported(name, "distill", modality, members=MEMBERS.get(name, []), splits=splits)
            replicates = [evaluated(layout, name, split, num_correct, num_videos) for split in splits]
            results.append(Result(experiment, "two_clips", replicates))

        pairs = [(name, "baseline") for name in accuracies if name != "baseline"]
        pairs += [("student", "control"), ("student", "two_phase")]
        experiments = [result.experiment for result in results]
        models = {name: name for name in accuracies}
        spec = ReportSpec(name="mine", title="Title", experiments=experiments, compare=pairs, models=models)
        write_checked_json(layout.timings("mine"), TIMINGS)
        dataset = DatasetSummary("tiny", "", list(CLASSES), {}, [], [], 1, {}, [])
        return DistillationSummary.of(Report(spec, layout, results, {"tiny": dataset}))

    return summary


@pytest.mark.parametrize(
    ("accuracies", "is_credited"),
    [
        ({"control": 65}, True),
        ({}, False),
        ({"control": 88}, False),
        ({"control": 100}, False),
        ({"control": 40, "baseline": 88}, False),
        ({"control": 40, "baseline": 100}, False),
    ],
)
def test_distillation_is_credited_only_with_a_gain_over_the_baseline_and_the_control(
    summarize, accuracies, is_credited
):
    assert ("so distillation helped" in summarize(**accuracies).conclusion) == is_credited


@pytest.mark.parametrize(
    ("accuracies", "expected"),
    [
        ({}, "student"),
        ({"baseline": 93}, "student"),
        ({"teacher": 100}, "student"),
        ({"student": 60, "baseline": 90}, "baseline"),
        ({"student": 60, "baseline": 80, "two_phase": 95}, "two_phase"),
    ],
)
def test_another_model_is_recommended_only_if_it_is_significantly_better_and_needs_no_flow(
    summarize, accuracies, expected
):
    summary = summarize(**accuracies)
    assert summary.recommended.name == expected
    assert summary.headline.startswith("Deploy") and expected in summary.headline


def test_no_model_is_recommended_at_chance(summarize):
    assert not summarize(student=27, baseline=25, two_phase=26).headline.startswith("Deploy")
    assert not summarize(student=27, baseline=25, two_phase=26, teacher=90).headline.startswith("Deploy")


@pytest.mark.parametrize(
    ("num_videos", "student", "baseline", "is_too_small"), [(13, 13, 9, True), (400, 361, 360, False)]
)
def test_a_small_test_set_is_not_taken_for_equal_accuracy(summarize, num_videos, student, baseline, is_too_small):
    summary = summarize(num_videos=num_videos, student=student, baseline=baseline, two_phase=baseline)
    assert summary.rows["student"].gain.verdict == "not significant"
    assert ("too small" in summary.conclusion) == is_too_small
    assert ("equally accurate" in summary.conclusion) != is_too_small


def test_segments_are_not_called_videos(summarize):
    summary = summarize(num_videos=13, student=13, baseline=9, two_phase=9)
    summary.report.datasets["tiny"].has_segments = True
    assert "13 held-out segments" in summary.text() and "video" not in summary.text()


def test_the_suggested_setting_adds_the_control(summarize, tmp_path, repository):
    summary = summarize()
    config = tmp_path / "my.yaml"
    config.write_text(summary.caveats[0].text.split("`")[1].replace(summary.student.dataset, "shapes"))
    plan = load_plan(repository, [config], {"output": str(tmp_path / "output")}, requested=["demo"])
    assert "control" in plan.report("demo").models


def test_an_ensemble_pays_for_all_its_networks_and_decodes_the_video_once(summarize):
    summary = summarize(teacher=80, two_stream=85, control=60)
    expected = {"student": 550, "baseline": 500, "two_phase": 60, "teacher": 2100, "two_stream": 2500}
    assert {name: summary.rows[name].milliseconds for name in expected} == pytest.approx(expected)
    # The control has not been timed.
    assert np.isnan(summary.rows["control"].milliseconds)


@pytest.mark.parametrize("num_splits", [1, 3])
@pytest.mark.parametrize("group_size", [1, 20])
def test_the_same_predictions_get_the_same_interval_as_from_fit(summarize, num_splits, group_size):
    baseline = summarize(num_splits=num_splits).rows["baseline"].result
    ids = [f"{split}/{row:03d}" for split in baseline.splits for row in range(NUM_VIDEOS)]
    groups = np.array([ids[row - row % group_size] for row in range(len(ids))])
    result = Result(baseline.experiment, baseline.protocol, baseline.replicates, dict(zip(ids, groups, strict=True)))

    rows = np.arange(len(ids)) % NUM_VIDEOS
    expected = evaluate_predictions(np.empty(0), (rows + (rows >= 60)) % 4, rows % 4, groups).interval
    assert result.interval("video_top1") == pytest.approx([expected.low, expected.high], abs=1e-6)
    # The mistakes fill whole groups, so five groups say much less than a hundred videos.
    assert result.at_chance == [group_size == 20 and num_splits == 1]


@pytest.mark.parametrize(("num_correct", "expected"), [(30, True), (40, False)])
def test_chance_is_the_accuracy_of_the_most_frequent_class(summarize, num_correct, expected):
    result = summarize(baseline=num_correct).rows["baseline"].result
    assert result.at_chance == [expected]

    result.replicates[0].metrics["per_class"][0]["num_videos"] = 90
    assert result.at_chance == [True]


def test_caveats_appear_only_when_they_apply_and_fit_the_screen(summarize):
    assert not summarize(control=60).caveats
    summary = summarize(num_splits=2, teacher=25, two_stream=60, control=60, d3d=60)
    assert not any(caveat.needs_action for caveat in summary.caveats)
    assert len(summary.caveats) == 2 and "teacher" in summary.caveats[0].text
    lines = summary.text().splitlines()
    assert len(lines) <= 20 and max(map(len, lines)) <= 100


@pytest.mark.parametrize(
    ("weights", "expected"), [(None, "baseline"), ([0.95, 0.05], "two_phase 5%"), ([0.5, 0.5], None)]
)
def test_a_member_that_hurts_the_student_or_hardly_counts_is_reported(summarize, weights, expected):
    summary = summarize(student=60, baseline=90)
    if weights:
        summary.student.replicates[0].metrics["weights"] = weights
    assert [expected in caveat.text for caveat in summary.caveats] == ([True] if expected else [])


def test_a_wrapped_command_keeps_its_arguments():
    words = ["flowdistill", "predict", 6 * "Anna's clips/", 6 * "more  clips/", "--root", "output"]
    wrapped = _wrap_command(shlex.join(words))
    assert "\n" in wrapped and shlex.split(wrapped.replace("\\\n", "")) == words

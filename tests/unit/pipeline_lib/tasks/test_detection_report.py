"""Test metrics on handwritten detection files: tubes, the best and worst keyframes, and the AVA export."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from flowdistill.__main__ import main
from pipeline_lib.artifacts.provenance import make_record
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import ReportedExperiment
from pipeline_lib.report.classes import class_gains
from pipeline_lib.report.results import EvaluatedReplicate, Result, SplitReplicates, load_presentation
from pipeline_lib.report.tasks.detection import (
    PRESENTATION,
    DetectionPresentation,
    chosen_keyframes,
)
from pipeline_lib.tasks.detection.boxes import Boxes
from pipeline_lib.tasks.detection.metrics import DetectionMetrics, compute_metrics
from pipeline_lib.tasks.detection.predictions import combine
from pipeline_lib.tasks.detection.scores import EvalVideo, Scored, write_detections
from pipeline_lib.utils.errors import UserError

CLASSES, FRAMES = ("run", "sit"), 16
LEFT, RIGHT = (0.0, 0.1, 0.4, 0.9), (0.5, 0.1, 0.9, 0.9)


def write_videos(path: Path, scores: list[np.ndarray], num_clips: str | int = "all_frames", **rules: Any) -> Path:
    """Write detections for 16-frame videos in which one person runs on the left and another sits on the right.

    Args:
        path: The file to write.
        scores: One (2 · FRAMES, 2) array per video. Rows alternate left and right, and columns are "run" and "sit".
        num_clips: The protocol's number of clips.
        rules: The protocol's other settings.
    """
    videos, boxes = [], []
    keyframe = np.repeat(np.arange(FRAMES, dtype=np.int32), 2)
    corners = np.tile([LEFT, RIGHT], (FRAMES, 1))
    for number, score in enumerate(scores):
        label = np.tile(np.array([0, 1], np.int32), FRAMES)
        truth = Boxes(keyframe, corners, label, np.ones(2 * FRAMES))
        times = np.arange(FRAMES, dtype=np.float64)
        statuses = np.zeros(FRAMES, np.int8)
        videos.append(EvalVideo(f"video{number}", "validation", times, times.astype(int), statuses, truth, label))
        boxes.append(Scored(keyframe, corners, np.ones(2 * FRAMES), score.astype(np.float32)))
    protocol = EvalConfig(num_clips=num_clips, **rules).model_dump(mode="json")
    record = make_record("evaluate", [], {"task": "detection", "protocol": protocol}, {}, {})
    write_detections(path, videos, CLASSES, [2 * FRAMES] * len(scores), boxes, record)
    return path


@pytest.fixture
def written(tmp_path: Path) -> Path:
    """Write two videos. The detector is right about both people in the first, and swaps them in the second."""
    right = np.array([[0.9, 0.2], [0.1, 0.8]])
    return write_videos(tmp_path / "scores.h5", [np.tile(right, (FRAMES, 1)), np.tile(right[:, ::-1], (FRAMES, 1))])


def test_frame_and_video_map_are_computed_for_stationary_people(written: Path) -> None:
    actual = compute_metrics(written)
    # By rank, "run" has 16 correct, 16 wrong and 16 correct boxes. "sit" has 16 wrong, 16 correct, 16 wrong and 16
    # correct.
    assert actual["metrics"]["frame_map"] == pytest.approx((0.5 + 1 / 3 + 0.5) / 2, abs=1e-6)
    assert set(actual["video_maps"]) == {"0.2", "0.5", "0.75", "0.5:0.95"}
    assert actual["metrics"]["video_map"] == actual["video_maps"]["0.5"] > 0.3
    assert actual["metrics"]["class_fraction"] == 0.5 and actual["metrics"]["proposal_recall"] == 1.0


def test_tubes_require_whole_videos(written: Path) -> None:
    evaluation = DetectionMetrics(written)
    object.__setattr__(evaluation.file.videos[0], "frames", np.arange(0, 2 * FRAMES, 2))
    assert evaluation.tubes() == {}


def test_one_keyframe_per_video_gives_no_tubes(written: Path) -> None:
    evaluation = DetectionMetrics(written)
    for video in evaluation.file.videos:
        object.__setattr__(video, "frames", np.zeros(1, np.int64))
    assert evaluation.tubes() == {}


def test_a_person_with_an_unevaluated_action_is_not_a_false_positive(tmp_path: Path) -> None:
    path = write_videos(tmp_path / "scores.h5", [np.tile(np.eye(2), (FRAMES, 1))], eval_classes=["run"])
    actual = compute_metrics(path)
    assert actual["num_classes"] == 1 and actual["metrics"]["frame_map"] == 1.0
    # The first column is shown even with a single class.
    column = load_presentation("detection").columns[0]
    assert column.is_informative(actual)


def test_a_box_may_match_two_people_who_stand_close_together(written: Path) -> None:
    evaluation = DetectionMetrics(written)
    close = np.tile([LEFT, (0.02, 0.1, 0.42, 0.9)], (FRAMES, 1))
    evaluation.people = replace(evaluation.people, corners=np.tile(close, (2, 1)))
    # The left boxes cover both people, and the right boxes cover nobody.
    assert evaluation.recall == 1.0


def test_the_best_and_worst_keyframes_come_from_different_videos(written: Path) -> None:
    best, worst = chosen_keyframes(DetectionMetrics(written).file)
    assert [one.row for one in best] == [0, 1] and [one.row for one in worst] == [1, 0]
    assert best[0].score == pytest.approx(0.85) and worst[0].score == pytest.approx(0.15)


def test_a_single_video_has_no_interval(written: Path, tmp_path: Path) -> None:
    alone = compute_metrics(write_videos(tmp_path / "alone.h5", [np.tile([[0.9, 0.2], [0.1, 0.8]], (FRAMES, 1))]))[
        "metrics"
    ]
    assert set(compute_metrics(written)["metrics"]) - set(alone) == {
        "frame_map_interval_low",
        "frame_map_interval_high",
    }


def test_videos_are_ranked_by_their_best_and_worst_keyframes(tmp_path: Path) -> None:
    def known(*levels: float) -> np.ndarray:
        """Return scores whose true classes have the first level in the first frame, and the second level afterward."""
        return np.concatenate([np.eye(2) * levels[min(frame, 1)] for frame in range(FRAMES)])

    videos = [known(0.9, 0.1), known(0.5, 0.4), known(0.8, 0.7)]
    best, worst = chosen_keyframes(DetectionMetrics(write_videos(tmp_path / "scores.h5", videos)).file, 2)
    assert [(one.row, round(one.score, 3)) for one in best] == [(0, 0.9), (2, 0.8)]
    assert [(one.row, round(one.score, 3)) for one in worst] == [(0, 0.1), (1, 0.4)]


def test_the_ava_export_has_every_class_of_every_box_unless_limited(tmp_path: Path) -> None:
    classes = [f"c{number}" for number in range(8)]
    (tmp_path / "actions.pbtxt").write_text(
        "".join(f'item {{ name: "{one}" id: {n} }}\n' for n, one in enumerate(classes, 1))
    )
    times, corners = np.zeros(1), np.array([LEFT])
    truth = Boxes(np.zeros(1, np.int32), corners, np.zeros(1, np.int32), np.ones(1))
    video = EvalVideo("video", "validation", times, times.astype(int), np.zeros(1, np.int8), truth, np.zeros(1, int))
    actual = Scored(np.zeros(1, np.int32), corners, np.ones(1), np.linspace(0.1, 0.8, 8, dtype=np.float32)[None])
    protocol = EvalConfig(num_clips="all_frames").model_dump(mode="json")
    record = make_record("evaluate", [], {"task": "detection", "protocol": protocol}, {}, {})
    write_detections(tmp_path / "scores.h5", [video], classes, [1], [actual], record)
    command = [
        "export-predictions",
        str(tmp_path / "scores.h5"),
        "--format",
        "ava",
        "--actions",
        str(tmp_path / "actions.pbtxt"),
    ]
    for top, count in (([], 8), (["--top", "3"], 3)):
        assert main([*command, "--output", str(tmp_path / "ava.csv"), *top]) == 0
        assert len((tmp_path / "ava.csv").read_text().splitlines()) == count


def test_a_box_suppressed_by_nms_does_not_lower_a_keyframes_score(tmp_path: Path) -> None:
    """A detector with its own proposals scores 0 for a box that NMS suppressed in that class."""
    times, near = np.zeros(1), (0.0, 0.1, 0.4, 0.85)
    truth = Boxes(np.zeros(1, np.int32), np.array([LEFT]), np.zeros(1, np.int32), np.ones(1))
    video = EvalVideo("video", "validation", times, times.astype(int), np.zeros(1, np.int8), truth, np.zeros(1, int))
    scores = np.array([[0.0, 0.4], [0.9, 0.0]], np.float32)
    actual = Scored(np.zeros(2, np.int32), np.array([LEFT, near]), np.ones(2), scores)
    record = make_record(
        "evaluate", [], {"task": "detection", "protocol": EvalConfig().model_dump(mode="json")}, {}, {}
    )
    write_detections(tmp_path / "scores.h5", [video], CLASSES, [2], [actual], record)
    (best,), _ = chosen_keyframes(DetectionMetrics(tmp_path / "scores.h5").file)
    assert best.score == pytest.approx(0.9)


def test_classes_are_shown_over_all_splits(tmp_path: Path) -> None:
    right, wrong = np.tile(np.eye(2), (FRAMES, 1)), np.tile(np.eye(2)[::-1], (FRAMES, 1))

    def result(name: str, *scores: np.ndarray) -> Result:
        runs = []
        for split, split_scores in enumerate(scores, 1):
            path = write_videos(tmp_path / f"{name}-{split}.h5", [split_scores])
            runs.append(EvaluatedReplicate(split, 0, compute_metrics(path) | {"task": "detection"}, path))
        experiment = ReportedExperiment(
            name=name,
            description="",
            stage="finetune",
            dataset="scenes",
            modality="rgb",
            splits=[1, 2],
            seeds=[0],
            protocols=["p"],
        )
        return Result(experiment, "p", runs)

    first, second = result("first", right, right), result("second", right, wrong)
    gains = class_gains(first, second)
    assert list(gains.index) == [f"run ({2 * FRAMES})", f"sit ({2 * FRAMES})"] and (gains > 0).all()
    table = PRESENTATION.class_scores(first)
    assert table.to_dict("list") == {"boxes": [2 * FRAMES] * 2, "chance": [50, 50], "score": [1, 1]}


def test_detectors_are_compared_on_their_common_videos(tmp_path: Path) -> None:
    right, wrong = np.tile(np.eye(2), (FRAMES, 1)), np.tile(np.eye(2)[::-1], (FRAMES, 1))
    paths = {name: tmp_path / f"{name}.h5" for name in ("rgb", "part", "flow")}
    write_videos(paths["rgb"], [right, right, wrong])
    write_videos(paths["part"], [right, right])
    write_videos(paths["flow"], [right, wrong])
    actual, expected = (
        PRESENTATION.difference(SplitReplicates([paths[one]], [paths["flow"]]), {}) for one in ("rgb", "part")
    )
    assert (actual.mean, actual.low, actual.high) == (expected.mean, expected.low, expected.high)
    assert actual.num_videos == expected.num_videos == 2 and actual.mean > 0
    classes = PRESENTATION.class_differences(SplitReplicates([paths["rgb"]], [paths["flow"]]))
    assert classes == PRESENTATION.class_differences(SplitReplicates([paths["part"]], [paths["flow"]]))
    assert [row.num_examples for row in classes] == [2 * FRAMES] * 2


def test_the_interval_between_two_detectors_resamples_groups(tmp_path: Path) -> None:
    right, wrong = np.tile(np.eye(2), (FRAMES, 1)), np.tile(np.eye(2)[::-1], (FRAMES, 1))
    ours = write_videos(tmp_path / "ours.h5", [right] * 24)
    theirs = write_videos(tmp_path / "theirs.h5", [right] * 16 + [wrong] * 8)
    groups = {f"video{number}": f"camera{number // 8}" for number in range(24)}
    alone, grouped = (
        DetectionPresentation().difference(SplitReplicates([ours], [theirs]), one) for one in ({}, groups)
    )
    # All of the gain comes from one camera.
    assert alone.mean == grouped.mean and alone.low > 0 > grouped.low


def test_detectors_with_different_evaluation_rules_are_not_compared(written: Path, tmp_path: Path) -> None:
    other = write_videos(tmp_path / "other.h5", [np.tile(np.eye(2), (FRAMES, 1))] * 2, evaluator="pyslowfast")
    with pytest.raises(UserError, match="`pascal` and `pyslowfast`"):
        PRESENTATION.difference(SplitReplicates([written], [other]), {})


def test_nan_scores_are_refused(tmp_path: Path) -> None:
    path = write_videos(tmp_path / "scores.h5", [np.full((2 * FRAMES, 2), np.nan)])
    with pytest.raises(UserError, match=r"video0.*finite"):
        compute_metrics(path)


def test_metrics_of_unlabeled_videos_are_valid_json(tmp_path: Path) -> None:
    nobody = Boxes(*(np.zeros(shape, kind) for shape, kind in ((0, "i4"), ((0, 4), "f8"), (0, "i4"), (0, "f8"))))
    times, status = np.zeros(1), np.zeros(1, np.int8)
    video = EvalVideo("video", "validation", times, times.astype(int), status, nobody, np.zeros(0, np.int32))
    actual = Scored(np.zeros(1, np.int32), np.array([[0.1, 0.1, 0.5, 0.5]]), np.ones(1), np.array([[0.5, 0.1]], "f4"))
    record = make_record(
        "evaluate", [], {"task": "detection", "protocol": EvalConfig().model_dump(mode="json")}, {}, {}
    )
    write_detections(tmp_path / "scores.h5", [video], CLASSES, [1], [actual], record)
    json.dumps(compute_metrics(tmp_path / "scores.h5"), allow_nan=False)


def test_an_ensemble_covers_the_videos_common_to_all_members(tmp_path: Path) -> None:
    right = np.tile(np.eye(2), (FRAMES, 1))
    members = {
        name: write_videos(tmp_path / f"{name}.h5", [right] * count) for name, count in (("rgb", 3), ("flow", 2))
    }
    combine(members, tmp_path / "scores.h5", dict(DetectionMetrics(members["rgb"]).file.record))
    actual = DetectionMetrics(tmp_path / "scores.h5").file
    assert [video.id for video in actual.videos] == ["video0", "video1"] and len(actual.read(1).scores) == 2 * FRAMES


def test_the_ava_export_uses_action_ids(written: Path, tmp_path: Path) -> None:
    (tmp_path / "actions.pbtxt").write_text('item {\n  name: "sit"\n  id: 11\n}\n')
    out = ["--output", str(tmp_path / "ava.csv"), "--format", "ava", "--top", "2"]
    assert main(["export-predictions", str(written), *out, "--actions", str(tmp_path / "actions.pbtxt")]) == 0
    rows = (tmp_path / "ava.csv").read_text().splitlines()
    assert len(rows) == 4 * FRAMES
    assert rows[0] == "video0,0000,0.000000,0.100000,0.400000,0.900000,11,0.20000000"
    assert main(["export-predictions", str(written), "--output", str(tmp_path / "all.csv"), "--top", "1"]) == 0
    assert (tmp_path / "all.csv").read_text().splitlines()[1].endswith(",run,0.900000")


def test_a_detector_without_boxes_or_with_a_fixed_clip_size_is_refused_before_any_job_runs(planned: Any) -> None:
    entry = {
        "description": "No boxes",
        "stage": "finetune",
        "dataset": "ucf101",
        "frame_format": "short256_native",
        "model": {"name": "torchvision/mvit_v2_s"},
        "recipe": "jhmdb",
        "overrides": {"sampling": {"num_frames": 16}},
        "objective": {"name": "detection", "endpoint": "blocks.13"},
        "protocols": ["keyframes"],
    }
    with pytest.raises(UserError) as caught:
        planned({"experiments": {"mine": entry}})
    message = str(caught.value)
    assert "ucf101 " in message and "jhmdb, ucf101_24" in message
    assert "224×224" in message

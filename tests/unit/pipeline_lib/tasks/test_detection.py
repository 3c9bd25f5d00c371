"""Test a detector from training through metrics, ensembles and the report."""

import dataclasses
from typing import Any

import numpy as np
import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import PackedSet

from pipeline_lib.artifacts.checksums import CorruptFileError
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.job_specs import EvaluationSpec, TrainingSpec
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.objectives import detection
from pipeline_lib.report.results import SplitReplicates
from pipeline_lib.report.tasks.detection import PRESENTATION
from pipeline_lib.tasks.detection.average_precision import match_detections, mean_average_precision
from pipeline_lib.tasks.detection.boxes import Boxes
from pipeline_lib.tasks.detection.metrics import DetectionMetrics
from pipeline_lib.tasks.detection.predictions import combine
from pipeline_lib.tasks.detection.scores import DetectionFile, check, first_keyframes
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import first_network, train
from pipeline_lib.utils.errors import UserError


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("boxes"), num_train=6, num_validation=3)


@pytest.fixture(scope="module")
def spec(packed: PackedSet) -> TrainingSpec:
    schedule = {"lr": 0.1, "milestones": [30]}
    spec = tiny_detector(packed, recipe={"steps": 36, "global_batch_size": 6, "schedule": schedule})
    assert train(spec, packed.root, packed.layout.experiment("tiny", "1", "0"), 0) == 0
    return spec


def run_evaluation(packed: PackedSet, spec: TrainingSpec, **protocol: Any) -> dict[str, Any]:
    name = "_".join(protocol) or "all"
    given = {"num_clips": "all_frames", **protocol}
    values = {"task": "detection", "training": spec.model_dump(), "protocol_name": name, "protocol": given}
    wanted = EvaluationSpec.model_validate(values, strict=False)
    return evaluate(wanted, packed.root, packed.layout.evaluation("tiny", "1", "0", name), 0)


@pytest.mark.slow
def test_a_trained_detector_classifies_its_boxes(packed, spec):
    actual = run_evaluation(packed, spec)
    # Chance level is the fraction of people who perform the action.
    assert actual["metrics"]["frame_map"] > 0.9 > 2 * actual["metrics"]["class_fraction"]
    assert actual["metrics"]["proposal_recall"] == 1.0
    assert (actual["num_videos"], actual["num_clips"], actual["num_boxes"]) == (3, 12, 27)
    some = run_evaluation(packed, spec, eval_classes=["red"], num_clips=1)
    assert [row["class"] for row in some["per_class"]] == ["red"] and some["num_clips"] == 3
    with pytest.raises(UserError, match="purple"):
        run_evaluation(packed, spec, eval_classes=["purple"])


@pytest.mark.slow
def test_shuffled_labels_put_a_detector_at_chance(packed, spec):
    run_evaluation(packed, spec)
    evaluation = DetectionMetrics(packed.layout.scores("tiny", "1", "0", "all"))
    file, actual = evaluation.file, evaluation.detections
    truth = Boxes.concatenate(
        [
            dataclasses.replace(video.truth, keyframe=(video.truth.keyframe + first).astype(np.int32))
            for video, first in zip(file.videos, first_keyframes(file.videos), strict=False)
        ]
    )
    random = np.random.default_rng(0)

    def figure(labels: np.ndarray, scores: np.ndarray) -> float:
        people = dataclasses.replace(truth, label=labels).take(labels >= 0)
        result = match_detections(people, dataclasses.replace(actual, score=scores), 3, evaluation.statuses, "pascal")
        return mean_average_precision(result.average_precisions())

    assert figure(truth.label, actual.score) > 0.9
    shuffled = np.mean([figure(random.permutation(truth.label), actual.score) for _ in range(100)])
    guessed = np.mean([figure(truth.label, random.random(len(actual))) for _ in range(100)])
    assert shuffled == pytest.approx(guessed, abs=0.05) and guessed < 0.5


@pytest.mark.slow
def test_the_loss_is_the_mean_over_boxes_for_any_micro_batch_size(packed):
    class Alone:
        @staticmethod
        def log(_: str) -> None:
            pass

    spec = tiny_detector(packed, recipe={"global_batch_size": 8})
    objective = detection.build(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    module = objective.attach(first_network(spec, packed.layout, ("a", "b", "c"), Alone())).eval()

    def loss(first: int, last: int) -> float:
        batch = clips.__getitems__(range(first, last))
        batch["rgb"] = batch["rgb"].permute(0, 4, 1, 2, 3).float() / 255
        return float(objective.losses(module, batch)["total"].detach())

    parts = [(loss(first, last), last - first) for first, last in ((0, 1), (1, 3), (3, 8))]
    assert sum(value * count for value, count in parts) / 8 == pytest.approx(loss(0, 8), rel=1e-5)


@pytest.mark.slow
def test_automatic_flips_follow_the_data_check(packed, tmp_path):
    assert not read_summary(packed.layout.summary(packed.name)).is_flip_safe
    logs = {}
    for mode in ("auto", "allowed", "forbidden"):
        spec = tiny_detector(packed, recipe={"steps": 2}).model_copy(update={"horizontal_flip": mode})
        train(spec, packed.root, tmp_path / mode, 0)
        logs[mode] = (tmp_path / mode / "metrics.jsonl").read_text()
    assert logs["auto"] == logs["forbidden"] != logs["allowed"]


@pytest.mark.slow
def test_an_ensemble_averages_scores_and_corruption_is_detected(packed, spec, tmp_path):
    run_evaluation(packed, spec)
    path = packed.layout.scores("tiny", "1", "0", "all")
    file = DetectionFile(path)
    combine({"a": path, "b": path}, tmp_path / "scores.h5", dict(file.record))
    again = DetectionFile(tmp_path / "scores.h5")
    assert all(np.array_equal(again.read(row).scores, file.read(row).scores) for row in range(3))
    assert PRESENTATION.difference(SplitReplicates([path], [tmp_path / "scores.h5"]), {}).mean == 0.0
    data = bytearray((tmp_path / "scores.h5").read_bytes())
    offset = data.find(np.ascontiguousarray(file.read(1).scores).tobytes())
    data[offset] ^= 1
    (tmp_path / "scores.h5").write_bytes(bytes(data))
    with pytest.raises(CorruptFileError, match="checksum"):
        check(tmp_path / "scores.h5")


@pytest.mark.slow
def test_a_detector_has_no_clip_classifier(packed, spec):
    from pipeline_lib.models.build import load_network

    network, config = load_network(packed.layout.weights("tiny", "1", "0"))
    assert config.classes == ("blue", "green", "red")
    assert not any(name.startswith("head.") for name in network.state_dict())
    assert isinstance(network.aux_head.fc, torch.nn.Linear)


@pytest.mark.slow
def test_a_detector_refuses_to_classify_whole_videos(packed, spec):
    from flowdistill import load_model

    path = packed.layout.weights("tiny", "1", "0")
    with pytest.raises(UserError, match="not a video classifier"):
        load_model(path).predict(np.zeros((12, 36, 64, 3), np.uint8))

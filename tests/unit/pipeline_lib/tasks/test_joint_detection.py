"""Test a detector with its own region proposals, from losses to metrics."""

import math
import signal
from copy import deepcopy
from typing import Any

import numpy as np
import pytest
import torch
from packed_boxes import make_packed_boxes, tiny_detector
from packed_set import PackedSet
from torchvision.ops import box_iou

from flowdistill import load_model
from flowdistill.inference import detection
from pipeline_lib.config.job_specs import (
    EvaluationSpec,
    FeaturesSpec,
    TrainingSpec,
)
from pipeline_lib.config.training import Recipe
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.evaluation.features import store_features
from pipeline_lib.loading.batches import to_model_input
from pipeline_lib.loading.index import build_index
from pipeline_lib.models.batch_norm import freeze
from pipeline_lib.models.io import load_weights
from pipeline_lib.objectives import joint_detection
from pipeline_lib.tasks.detection.rcnn_head import detect
from pipeline_lib.tasks.detection.scores import DetectionFile
from pipeline_lib.training.checkpoints import EXIT_INTERRUPTED
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import first_network, train
from pipeline_lib.training.trainer import Trainer

OBJECTIVE = {
    "name": "joint_detection",
    "endpoint": "res3",
    "image_init": "random",
    "image_depth": 18,
    "image_width": 8,
    "anchor_sizes": [16],
    "whole_frames": True,
}
SAMPLING = {"resize": [36, 64], "short_side": None, "flip": False}


MOTION = {"motion": "exact", "motion_kind": {"method": "tvl1"}}


def shortest(spec: TrainingSpec) -> Recipe:
    return spec.recipe.model_copy(update={"steps": 1})


def evaluation(spec: TrainingSpec) -> EvaluationSpec:
    protocol = {"num_clips": "all_frames"}
    values = {"task": "detection", "training": spec.model_dump(), "protocol_name": "all", "protocol": protocol}
    return EvaluationSpec.model_validate(values, strict=False)


class Alone:
    @staticmethod
    def log(_: str) -> None:
        pass


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    return make_packed_boxes(tmp_path_factory.mktemp("boxes"), num_train=2, num_validation=1, num_frames=6)


def specified(packed: PackedSet, **recipe: Any) -> TrainingSpec:
    return tiny_detector(packed, objective=OBJECTIVE, recipe={"global_batch_size": 2, "sampling": SAMPLING, **recipe})


@pytest.mark.slow
def test_rgb_and_flow_streams_share_one_detection_head(packed: PackedSet) -> None:
    starts = {}
    for experiment, modality in (("rgb_boxes", "rgb"), ("flow_boxes", "flow")):
        objective = {"name": "detection", "endpoint": "res3"}
        source = tiny_detector(packed, experiment=experiment, modality=modality, objective=objective, **MOTION)
        folder = packed.layout.experiment(experiment, "1", "0")
        assert train(source.model_copy(update={"recipe": shortest(source)}), packed.root, folder, 0) == 0
        starts[modality] = load_weights(folder / "weights.safetensors")[0]
    names = {"init_from": "rgb_boxes/1-0", "flow_init_from": "flow_boxes/1-0"}
    wanted = specified(packed, steps=1).model_copy(update={"modality": "rgb+flow", "experiment": "both", **names})
    wanted = TrainingSpec.model_validate(wanted.model_dump() | {**MOTION}, strict=False)
    network = first_network(wanted, packed.layout, ("a", "b", "c"), Alone())
    for modality, tensors in starts.items():
        stream_state = network.streams[modality].state_dict()
        assert all(
            torch.equal(stream_state[name], one) for name, one in tensors.items() if not name.startswith("aux_head.")
        )

    folder = packed.layout.experiment("both", "1", "0")
    assert train(wanted, packed.root, folder, 0) == 0
    trained = load_weights(folder / "weights.safetensors")[0]
    before = network.state_dict()
    moved = {
        name.split(".")[1] for name, one in trained.items() if name in before and not torch.equal(one, before[name])
    }
    assert moved == {"rgb", "flow"}
    metrics = evaluate(evaluation(wanted), packed.root, packed.layout.evaluation("both", "1", "0", "all"), 0)
    assert metrics["num_clips"] == 2 and metrics["num_boxes"] > 0
    # The features also come from both streams.
    stored = FeaturesSpec(**dict(evaluation(wanted)), endpoints=["res3"])
    assert set(store_features(stored, packed.root, packed.root / "features.parquet", 0)) == {"res3"}


def prepared(packed: PackedSet, **objective_settings: Any) -> tuple[Any, Any, Any]:
    spec = specified(packed)
    settings = spec.objective.model_copy(update=objective_settings)
    spec = spec.model_copy(update={"objective": settings})
    objective = joint_detection.build(spec)
    clips = training_clips(open_train_index(spec, packed.layout, objective), objective, spec)
    return objective, clips, objective.attach(first_network(spec, packed.layout, ("a", "b", "c"), Alone()))


@pytest.mark.slow
@pytest.mark.parametrize("class_agnostic", [True, False])
def test_the_detector_overfits_two_keyframes(packed: PackedSet, class_agnostic: bool) -> None:
    objective, clips, module = prepared(packed, class_agnostic_boxes=class_agnostic)
    batch = to_model_input(clips.__getitems__([0, 1]), torch.device("cpu"))
    optimizer = torch.optim.Adam([one for one in module.parameters() if one.requires_grad], lr=0.01)
    module.train()
    for _ in range(48):
        optimizer.zero_grad()
        objective.losses(module, batch)["total"].backward()
        optimizer.step()
    with torch.no_grad():
        actual = detect(module.eval().network, batch["rgb"], batch["boxes"])
    size = torch.tensor([64.0, 36.0, 64.0, 36.0])
    recognized = []
    for (clip, *corners), target in zip(batch["boxes"].tolist(), batch["targets"], strict=True):
        if target.any():
            clip_output = actual[int(clip)]
            near = clip_output[box_iou(torch.tensor([corners]), clip_output[:, :4] * size)[0] >= 0.5, 4:]
            recognized.append(len(near) > 0 and bool(target[near.amax(dim=0).argmax()]))
    assert len(recognized) == 4 and sum(recognized) >= 3


@pytest.fixture(scope="module")
def detectors(packed: PackedSet) -> dict[str, tuple[Any, Any, Any]]:
    """Return the results of ``prepared`` by activation. Tests must copy a module before they change it."""
    return {
        "sigmoid": prepared(packed, activation="sigmoid", class_agnostic_boxes=True),
        "softmax": prepared(packed, activation="softmax", class_agnostic_boxes=False),
    }


def test_losses_do_not_depend_on_the_micro_batch_size(detectors: dict) -> None:
    objective, clips, module = detectors["sigmoid"]
    module = deepcopy(module)
    freeze(module)
    module.train()

    def losses(*samples: int) -> dict[str, torch.Tensor]:
        torch.manual_seed(len(samples))
        actual: dict[str, torch.Tensor] = objective.losses(
            module, to_model_input(clips.__getitems__(samples), torch.device("cpu"))
        )
        return {name: value.detach() for name, value in actual.items()}

    whole, first, second = losses(0, 1), losses(0), losses(1)
    assert set(whole) == {"total", "objectness", "proposals", "actions", "boxes", "top1"}
    for name, value in whole.items():
        assert float(value) == pytest.approx(float(first[name] + second[name]) / 2, rel=1e-4), name


@pytest.mark.slow
def test_a_resumed_run_gives_identical_bytes_and_predicts_its_own_boxes(
    packed: PackedSet, monkeypatch: pytest.MonkeyPatch
) -> None:
    spec = specified(packed, steps=3, save_every=100)
    folder, whole = packed.layout.experiment("tiny", "1", "0"), packed.root / "whole"
    assert train(spec, packed.root, whole, 0) == 0
    original = Trainer._forward

    def stopped_after_two(self: Trainer, *arguments: Any) -> Any:
        if self.step == 1:
            self.runtime.signals.append(signal.SIGUSR1)
        return original(self, *arguments)

    monkeypatch.setattr(Trainer, "_forward", stopped_after_two)
    assert train(spec, packed.root, folder, 0) == EXIT_INTERRUPTED
    monkeypatch.undo()
    assert train(spec, packed.root, folder, 0) == 0
    assert (folder / "weights.safetensors").read_bytes() == (whole / "weights.safetensors").read_bytes()

    metrics = evaluate(evaluation(spec), packed.root, packed.layout.evaluation("tiny", "1", "0", "all"), 0)
    detections = DetectionFile(packed.layout.scores("tiny", "1", "0", "all")).read(0)
    # One of the two keyframes is empty, and it is evaluated too.
    assert metrics["num_clips"] == 2 and set(detections.keyframe.tolist()) == {0, 1}
    assert metrics["num_boxes"] == len(detections.corners) > 2
    # Prediction on a video returns only the confident boxes.
    index = build_index(packed.layout, packed.name, spec.frame_format, None, 2, 1, "validation")
    experiment = load_model(packed.layout.weights("tiny", "1", "0"))
    monkeypatch.setattr(detection, "MIN_ACTION_SCORE", float(np.median(detections.proposal)))
    whole_frames = [detection.Detections(frame, np.array([[0.0, 0.0, 1.0, 1.0]]), np.ones(1)) for frame in (1, 3, 5)]
    shown = detection.classify_boxes(experiment.adapter.trained, index, whole_frames)
    assert [one.frame for one in shown] == [1, 3, 5]
    assert sum(len(one.boxes) for one in shown) > 0
    for _, boxes, scores, probabilities in shown:
        assert len(boxes) == len(scores) == len(probabilities)
        assert (scores >= detection.MIN_ACTION_SCORE).all() and probabilities.shape[1] == 3
    assert (
        (detections.corners >= 0).all()
        and (detections.corners <= 1).all()
        and (detections.proposal == detections.scores.max(axis=1)).all()
    )


@pytest.mark.parametrize(("activation", "expected"), [("sigmoid", 3 * math.log(2)), ("softmax", math.log(4))])
def test_the_action_loss_sums_sigmoids_over_the_classes(detectors: dict, activation: str, expected: float) -> None:
    objective, clips, module = detectors[activation]
    module = deepcopy(module)
    for parameter in module.head.fc.parameters():
        torch.nn.init.zeros_(parameter)

    losses = objective.losses(module.train(), to_model_input(clips.__getitems__([0, 1]), torch.device("cpu")))
    assert losses["actions"].item() == pytest.approx(expected, rel=1e-4)


def test_a_quarter_of_the_proposals_are_people_and_only_those_regress_a_box(
    detectors: dict, monkeypatch: pytest.MonkeyPatch
) -> None:
    objective, clips, module = detectors["sigmoid"]
    module = deepcopy(module)
    for parameter in module.head.parameters():
        torch.nn.init.zeros_(parameter)
    batch = to_model_input(clips.__getitems__([0]), torch.device("cpu"))
    batch |= {"boxes": torch.tensor([[0.0, 2, 20, 12, 30]]), "targets": torch.eye(3)[:1]}
    proposals = torch.tensor([[4.0, 20, 14, 30], [40, 0, 60, 20]]).repeat(100, 1)
    rpn_losses = {"loss_objectness": torch.tensor(0.3), "loss_rpn_box_reg": torch.tensor(0.7)}
    monkeypatch.setattr(module.head, "propose", lambda *_: ([proposals], rpn_losses))

    losses = objective.losses(module.train(), batch)
    # The box is off by a fifth of its width, which the box coder scales by 10. Smooth L1 of 2 is 1.5.
    assert losses["boxes"].item() == pytest.approx(1.5 / 4)
    assert losses["total"].item() == pytest.approx(0.3 + losses["actions"].item() + 2 * (0.7 + 1.5 / 4))


def test_a_proposal_matches_the_person_with_the_highest_iou_of_at_least_one_half() -> None:
    people = torch.tensor([[2.0, 3, 12, 23], [30, 3, 40, 23]])
    proposals = torch.tensor([[30.0, 3, 40, 13], [30, 3, 40, 12], [3, 3, 12, 23]])
    assert joint_detection.match_proposals(proposals, people).tolist() == [1, -1, 0]
    assert joint_detection.match_proposals(proposals, people[:0]).tolist() == [-1, -1, -1]
    assert joint_detection.match_proposals(proposals[:0], people).tolist() == []


@pytest.mark.parametrize("num_proposals", [1, 3])
def test_class_specific_boxes_are_regressed_only_for_the_first_action_of_a_person(
    detectors: dict, monkeypatch: pytest.MonkeyPatch, num_proposals: int
) -> None:
    objective, clips, module = detectors["softmax"]
    module = deepcopy(module).requires_grad_(False)
    for parameter in module.head.parameters():
        parameter.zero_()
    module.head.fc.bias[1] = 5
    module.head.correction.bias.view(3, 4)[:, 0] = torch.tensor([2, 3, 7])

    # The second person has no action, and the third proposal is background.
    boxes = torch.tensor([[0.0, 30, 2, 40, 14], [0, 2, 20, 12, 30], [0, 50, 20, 60, 30]])
    batch = to_model_input(clips.__getitems__([0]), torch.device("cpu"))
    batch |= {"boxes": boxes[:2], "targets": torch.tensor([[0.0, 1, 1], [0, 0, 0]])}
    rpn_losses = dict.fromkeys(["loss_objectness", "loss_rpn_box_reg"], torch.tensor(0.0))
    monkeypatch.setattr(module.head, "propose", lambda *_: ([boxes[:num_proposals, 1:]], rpn_losses))

    losses = objective.losses(module.train(), batch)
    # Smooth L1 of 3 is 2.5.
    assert losses["boxes"].item() == pytest.approx(2.5 / num_proposals)
    assert losses["top1"].item() == pytest.approx(1 / num_proposals)

"""Test class weights and class-balanced sampling, for the baseline and for the student."""

from collections import Counter
from dataclasses import replace

import pytest
import torch
import torch.nn.functional as F
from packed_set import make_packed_set, tiny_teacher, tiny_training

from pipeline_lib.loading.columns import Column
from pipeline_lib.training.inputs import open_train_index, training_clips
from pipeline_lib.training.train import build_objective
from pipeline_lib.utils.errors import UserError

LABELS = [[0]] * 9 + [[1]] * 2 + [[3]]


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    return make_packed_set(tmp_path_factory.mktemp("imbalanced"), num_train=16, num_validation=4, lengths=(8,))


def student(packed, recipe, **options):
    """Return the objective and the clips of a student on 12 labeled videos and 4 unlabeled ones."""
    settings = {"name": "distillation", "unlabeled": True, **options}
    spec = tiny_training(packed, recipe=recipe, teacher=tiny_teacher(packed), motion="exact", objective=settings)
    objective = build_objective(spec)
    index = replace(open_train_index(spec, packed.layout, objective), labels=Column([*LABELS, *[[]] * 4]))
    return objective, training_clips(index, objective, spec)


def test_a_student_weights_its_classes_as_torch_does(packed):
    objective, clips = student(packed, {}, class_weights=True, distill_weight=0.0)
    batch = clips.__getitems__(range(16))
    logits = torch.randn(16, 4)

    loss = objective.losses(lambda *_: {"logits": logits}, batch, lambda *_: {"logits": logits})["total"]
    weights = 1 / torch.tensor([9.0, 2.0, 1.0, 1.0])
    torch.testing.assert_close(loss, F.cross_entropy(logits, batch["labels"], weights, ignore_index=-1))


def test_balanced_sampling_draws_each_class_equally_often_and_keeps_the_unlabeled_share(packed):
    _, clips = student(packed, {"class_balanced": True})
    requests = [clips.request(sample) for sample in range(800)]

    counts = Counter(request.label for request in requests)
    assert counts.pop(-1) == 200
    assert counts == pytest.approx({0: 200, 1: 200, 3: 200}, abs=40)
    assert {request.video for request in requests} == set(range(16))
    assert all([request.label] == LABELS[request.video] for request in requests if request.label >= 0)
    assert clips.request(123) == requests[123]


def test_the_two_remedies_cannot_be_combined(planned):
    changes = {"objective": {"class_weights": True}, "overrides": {"class_balanced": True}}
    with pytest.raises(UserError, match=r"d3d_demo\.overrides\.class_balanced"):
        planned({"experiments": {"d3d_demo": changes}})

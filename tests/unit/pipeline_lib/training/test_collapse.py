"""Test that a training run that learns nothing is detected."""

import pytest
import torch
from packed_set import make_packed_set, tiny_modist, tiny_teacher, tiny_training

from pipeline_lib.models.base import ProjectionHead
from pipeline_lib.objectives.modist.contrastive_loss import MemoryBank
from pipeline_lib.training import collapse
from pipeline_lib.training.train import build_objective, train
from pipeline_lib.utils.errors import UserError


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    return make_packed_set(tmp_path_factory.mktemp("collapse"), num_train=8, num_validation=0)


@pytest.mark.slow
def test_a_short_run_gives_a_usable_teacher_and_a_constant_teacher_is_refused(packed, tmp_path, monkeypatch):
    monkeypatch.setattr("pipeline_lib.training.teacher._SMOKE_TEST_STEPS", 1)
    model = {"name": "s3dg_slim", "options": {"depth_multiplier": 0.5}}

    def distill(name, momentum):
        recipe = {"steps": 3, "schedule": {"lr": 1e-4}, "batch_norm_momentum": momentum}
        teacher = tiny_teacher(packed, experiment=name, model=model, recipe=recipe)
        train(teacher, packed.root, packed.layout.experiment(name, "1", "0"), 0)
        changes = {"objective": {"name": "distillation"}, "recipe": {"steps": 1}}
        return train(tiny_training(packed, teacher=teacher, motion="exact", **changes), packed.root, tmp_path / name, 0)

    assert distill("default", None) == 0
    with pytest.raises(UserError, match="teacher constant"):
        distill("constant", 0.001)


def test_a_downscaled_recipe_forgets_the_initial_statistics_as_the_full_one_does(packed):
    recipe = tiny_training(packed, recipe={"steps": 6000, "batch_norm_momentum": 0.001}).recipe.downscaled(0.01)
    assert (1 - recipe.batch_norm_momentum) ** recipe.steps == pytest.approx(0.999**6000)


@pytest.mark.slow
def test_a_collapse_stops_every_attempt_and_can_be_resumed(packed, tmp_path, monkeypatch):
    forward = ProjectionHead.forward
    monkeypatch.setattr(ProjectionHead, "forward", lambda head, features: forward(head, features) + 100)
    monkeypatch.setattr(collapse, "MIN_WINDOW_STEPS", 2)

    def run(name, **recipe):
        spec = tiny_modist(packed, objective={"losses": ["visual"]}, recipe={"steps": 5, **recipe})
        train(spec, packed.root, tmp_path / name, 0)
        return (tmp_path / name / "weights.safetensors").read_bytes()

    for _ in range(2):
        with pytest.raises(UserError, match="stop_on_collapse"):
            run("stopped")
        assert max(tmp_path.glob("stopped/checkpoints/step_*.pt")).name == "step_000000004.pt"
    assert run("stopped", stop_on_collapse=False) == run("whole", stop_on_collapse=False)


@pytest.mark.parametrize(
    ("values", "steps", "warmup", "expected"),
    [
        ({"top1": 0.01}, 8000, 0, 2000),
        ({"top1": 0.01}, 8000, 1500, 3000),
        ({"top1": 0.02}, 8000, 0, None),
        ({"top1": 0.01}, 400, 0, None),
        ({"grad_norm": 0.0}, 400, 0, 200),
        ({"grad_norm": 0.0, "total": 0.0}, 400, 0, None),
    ],
)
def test_only_a_persistent_collapse_after_warmup_stops_a_classifier(packed, values, steps, warmup, expected):
    spec = tiny_training(packed, recipe={"steps": steps, "schedule": {"warmup_steps": warmup, "milestones": []}})
    monitor = collapse.CollapseMonitor(spec.recipe, build_objective(spec), [[label] for label in range(100)])
    values = {"total": 4.6, "grad_norm": 1.0} | values

    stops = []
    for step in range(100, steps + 1, 100):
        monitor.meter.add({name: torch.tensor(value) for name, value in values.items()})
        monitor.step_done(step)
        if monitor.must_stop:
            stops.append(step)
    assert min(stops, default=None) == expected


def test_the_centroid_leaves_out_empty_bank_entries():
    bank = MemoryBank(5, 2)
    bank.enqueue(torch.eye(2), torch.arange(2), torch.arange(2))
    assert bank.centroid().tolist() == [0.5, 0.5]


@pytest.mark.parametrize(
    ("positive", "negative", "spread", "expected"),
    [(0.71, 0.01, 0.99, False), (0.2, 0.1, 0.9, False), (0.99, 0.98, 0.12, True), (0.01, 0.0, 0.99, True)],
)
def test_modist_has_collapsed_if_its_embeddings_are_all_equal_or_noise(packed, positive, negative, spread, expected):
    objective = build_objective(tiny_modist(packed))
    symptom = objective.collapse_symptom({"positive": positive, "negative": negative, "spread": spread})
    assert (symptom is not None) == expected

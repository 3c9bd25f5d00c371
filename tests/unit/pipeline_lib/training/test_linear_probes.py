"""Test that all linear probes follow one rule, and that it finds as good a classifier as scikit-learn does."""

from typing import NamedTuple

import pytest
import torch
import torch.nn.functional as F
from sklearn.linear_model import LogisticRegression
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import StandardScaler

from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.objectives import Classification
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.training.optimizers import build_optimizer, learning_rate, set_lr
from pipeline_lib.training.train import build_objective

NUM_TEST_SAMPLES = 20_000
"""Enough for a standard error of 0.2 points in the paired difference of two classifiers."""


class Samples(NamedTuple):
    features: torch.Tensor
    labels: torch.Tensor


@pytest.fixture(scope="module")
def plan(repository) -> Plan:
    return load_plan(repository)


def simulate_features(num_samples: int, width: int, num_classes: int) -> Samples:
    """Draw features that are nonnegative and strongly correlated, as pooled activations are, with a weak signal."""
    generator = torch.Generator().manual_seed(0)
    labels = torch.randint(num_classes, (num_samples,), generator=generator)
    class_means = 2.0 / width**0.5 * torch.randn(num_classes, width, generator=generator)
    latents = class_means[labels] + torch.randn(num_samples, width, generator=generator)

    # The variances of the principal components follow a power law.
    rotation, _ = torch.linalg.qr(torch.randn(width, width, generator=generator))
    scales = torch.arange(1, width + 1) ** -0.5
    return Samples(F.softplus((latents * scales) @ rotation * 5), labels)


def probe_accuracy(spec: TrainingSpec, train: Samples, test: Samples, num_classes: int) -> float:
    torch.manual_seed(0)
    recipe = spec.recipe
    width = train.features.shape[1]
    network = StagedNetwork({}, PooledHead(width, num_classes, recipe.dropout), ClipInput(width), num_classes)
    probe = build_objective(spec).attach(network).train()
    network.head.fc[0].fit(train.features[:256])
    optimizer = build_optimizer(probe, recipe.optimizer, recipe.schedule.lr)

    for step in range(recipe.steps):
        batch = torch.randint(len(train.labels), (recipe.global_batch_size,))
        optimizer.zero_grad()
        F.cross_entropy(network.head(train.features[batch]), train.labels[batch]).backward()
        set_lr(optimizer, learning_rate(recipe.schedule, step, recipe.steps))
        optimizer.step()

    predictions = probe.finished().eval().head(test.features).argmax(dim=1)
    return 100 * (predictions == test.labels).float().mean().item()


def test_all_linear_probes_follow_one_rule(plan: Plan) -> None:
    rules = {}
    for name, entry in plan.configuration.experiments.items():
        if not isinstance(entry, Experiment) or not isinstance(entry.objective, Classification):
            continue
        # The classifier on Fisher vectors belongs to the preset `small`, and was tuned together with its encoder.
        if entry.objective.freeze_backbone and entry.model.name != "motion_fisher":
            recipe = plan.replicates(name)[0].recipe
            rules[name] = (entry.objective.normalize_features, recipe.dropout, recipe.optimizer, recipe.schedule)

    reference = rules["modist_ucf101_linear"]
    assert reference[:2] == (True, 0.0)
    assert {"modist_ssv2_linear", "modist_demo_linear", "egogestar_modist_linear"} < rules.keys()
    assert [name for name, rule in rules.items() if rule != reference] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("experiment", "num_videos", "width", "num_classes"),
    [
        # The papers' datasets have 2,048 features and up to 174 classes, which would take too long here.
        ("modist_ssv2_linear", 20_000, 128, 30),
        ("modist_ucf101_linear", 9_537, 128, 30),
        ("modist_hmdb51_linear", 3_570, 128, 30),
        ("modist_demo_linear", 480, 128, 8),
        ("egogestar_modist_linear", 160, 64, 10),
    ],
)
def test_a_linear_probe_is_within_a_point_of_logistic_regression(
    plan: Plan, experiment: str, num_videos: int, width: int, num_classes: int
) -> None:
    features, labels = simulate_features(num_videos + NUM_TEST_SAMPLES, width, num_classes)
    train = Samples(features[:num_videos], labels[:num_videos])
    test = Samples(features[num_videos:], labels[num_videos:])

    regression = make_pipeline(StandardScaler(), LogisticRegression(max_iter=2000)).fit(*train)
    expected = 100 * regression.score(*test)
    accuracy = probe_accuracy(plan.replicates(experiment)[0].training, train, test, num_classes)
    print(f"{experiment}: {accuracy:.1f}%, and {expected:.1f}% for logistic regression")

    assert expected > 100 / num_classes + 5
    assert accuracy > expected - 1

"""Test multi-label metrics, ensembles and losses against scikit-learn and PyTorch, and from training to report."""

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import torch
import torch.nn.functional as F
from packed_set import CLASSES, make_packed_set, tiny_teacher, tiny_training
from scipy.special import expit
from sklearn.metrics import average_precision_score, f1_score
from torch.distributions import Bernoulli, kl_divergence

from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.job_specs import EvaluationSpec
from pipeline_lib.evaluation.evaluate import evaluate
from pipeline_lib.metrics.classification import evaluate_predictions
from pipeline_lib.objectives.distillation import DistillationObjective
from pipeline_lib.report.results import EvaluatedReplicate, Result, SplitReplicates, load_presentation
from pipeline_lib.tasks.classification.scores import ClipScores, LabeledVideo, ScoreFile, write_scores
from pipeline_lib.tasks.files import check_predictions
from pipeline_lib.tasks.multi_label.metrics import compute_metrics
from pipeline_lib.tasks.multi_label.predictions import combine
from pipeline_lib.training.train import train

NAMES = ("a", "b", "c", "d")
RECORD = {"parameters": {"task": "multi_label"}}
LABELS = np.random.default_rng(0).random((40, 4)) < [0.5, 0.3, 0.2, 0.0]


def write(path: Path, signal: float, num_clips: int = 2) -> np.ndarray:
    """Write noisy scores for ``LABELS``, and return the mean probabilities of the videos."""
    noise = np.random.default_rng(num_clips).normal(size=(40, num_clips, 4))
    logits = (noise + signal * (LABELS[:, None] - 0.5)).astype(np.float32)
    videos = [LabeledVideo(f"v{i:02d}", "validation", tuple(np.array(NAMES)[row])) for i, row in enumerate(LABELS)]
    clips = [ClipScores(np.arange(num_clips), np.zeros(num_clips, np.int8), video) for video in logits]
    write_scores(path, videos, NAMES, np.full(40, num_clips), clips, RECORD)
    return expit(logits.astype(np.float64)).mean(axis=1)


def reference_map(probabilities: np.ndarray) -> float:
    return average_precision_score(LABELS[:, :3], probabilities[:, :3])


def test_metrics_and_their_difference_match_scikit_learn(tmp_path: Path) -> None:
    good, bad = tmp_path / "good.h5", tmp_path / "bad.h5"
    probabilities, noise = write(good, 2.0), write(bad, 0.0)
    check_predictions(good)
    metrics = compute_metrics(good)["metrics"]
    assert metrics["map"] == pytest.approx(reference_map(probabilities), abs=1e-6)
    assert metrics["micro_f1"] == pytest.approx(f1_score(LABELS, probabilities > 0.5, average="micro"), abs=1e-6)

    presentation = load_presentation("multi_label")
    for path, is_at_chance in {good: False, bad: True}.items():
        replicate = EvaluatedReplicate(1, 0, compute_metrics(path) | {"task": "multi_label"}, path)
        assert Result(None, "one", [replicate]).at_chance == [is_at_chance]
    groups = np.arange(40) // 8
    expected = evaluate_predictions(noise, noise > 0.5, LABELS, groups).interval
    sources = {f"v{row:02d}": str(group) for row, group in enumerate(groups)}
    assert presentation.interval([replicate], sources) == pytest.approx(expected)

    split = SplitReplicates([good], [bad])
    difference = presentation.difference(split, {})
    assert difference.mean == pytest.approx(reference_map(probabilities) - reference_map(noise))
    assert 0 < difference.low < difference.mean < difference.high
    assert np.mean([row.difference for row in presentation.class_differences(split)]) == pytest.approx(difference.mean)


@pytest.mark.parametrize("num_clips", [2, 3])
def test_an_ensemble_averages_the_sigmoids(tmp_path: Path, num_clips: int) -> None:
    files = {name: tmp_path / f"{name}.h5" for name in ("first", "second")}
    expected = (write(files["first"], 2.0) + write(files["second"], 1.0, num_clips)) / 2
    combine(files, tmp_path / "both.h5", RECORD)
    scores = ScoreFile(tmp_path / "both.h5")
    np.testing.assert_allclose([expit(clips.logits).mean(axis=0) for clips in scores.clips(scores.ids)], expected, 1e-5)


def test_distillation_matches_sigmoids_and_skips_the_labels_of_unlabeled_clips(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path, num_train=1, num_validation=1, lengths=(2,))
    settings = {"name": "distillation", "multi_label": True, "distance": "kl", "temperature": 2.0, "unlabeled": True}
    objective = DistillationObjective(tiny_training(packed, objective=settings, teacher=tiny_training(packed)))
    objective.labeled_fraction = 0.5
    student, teacher = torch.randn(2, 2, 3, generator=torch.Generator().manual_seed(0))
    batch = {"rgb": torch.zeros(2), "labels": torch.tensor([2, -1]), "targets": torch.tensor([[1.0, 0, 1], [0, 0, 0]])}

    losses = objective.losses(lambda *_: {"logits": student}, batch, lambda *_: {"logits": teacher})
    divergence = kl_divergence(Bernoulli(logits=teacher / 2), Bernoulli(logits=student / 2))
    torch.testing.assert_close(losses["distillation"], 4 * divergence.sum(dim=1).mean())
    expected = F.binary_cross_entropy(student[0].sigmoid(), batch["targets"][0], reduction="sum")
    torch.testing.assert_close(losses["action"], expected)


@pytest.mark.slow
def test_a_multi_label_student_is_trained_validated_and_evaluated(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path)
    layout = packed.layout
    rows = read_table(layout.manifest(packed.name)).to_pylist()
    for row in rows[::3]:
        row["labels"] = sorted({*row["labels"], CLASSES[0]})
    write_table(layout.manifest(packed.name), pa.Table.from_pylist(rows))

    recipe = {"val_every": 4, "final_weights": "best"}
    teacher = tiny_teacher(packed, objective={"name": "classification", "multi_label": True}, recipe=recipe)
    settings = {"name": "distillation", "multi_label": True}
    student = tiny_training(packed, objective=settings, teacher=teacher, motion="exact", recipe=recipe)
    for spec in (teacher, student):
        assert train(spec, layout.root, layout.experiment(spec.experiment, 1, 0), 0) == 0

    spec = EvaluationSpec(task="multi_label", training=student, protocol_name="two", protocol=EvalConfig(num_clips=2))
    metrics = evaluate(spec, layout.root, layout.evaluation("tiny", 1, 0, "two"), 0)
    scores = ScoreFile(layout.scores("tiny", 1, 0, "two"))
    labels = [[name in video.labels for name in scores.classes] for video in scores.videos]
    probabilities = [expit(clips.logits.astype(np.float64)).mean(axis=0) for clips in scores.clips(scores.ids)]
    assert metrics["metrics"]["map"] == pytest.approx(average_precision_score(labels, probabilities), abs=1e-5)

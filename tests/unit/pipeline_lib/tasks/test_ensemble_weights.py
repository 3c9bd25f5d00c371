"""Test that fitted weights protect an ensemble from a weak member."""

from pathlib import Path

import numpy as np
import pytest

from pipeline_lib.tasks.classification.predictions import SOFTMAX, combine, fit_weights
from pipeline_lib.tasks.classification.scores import ClipScores, LabeledVideo, ScoreFile, write_scores
from pipeline_lib.tasks.multi_label.predictions import SIGMOID

CLASSES = ("a", "b", "c", "d")
LABELS = np.arange(80) % 4


def write_member(path: Path, signal: float, noise: float, seed: int) -> Path:
    logits = signal * (2 * np.eye(4)[LABELS] - 1) + noise * np.random.default_rng(seed).normal(size=(len(LABELS), 4))
    videos = [LabeledVideo(f"{row:03d}", "validation", (CLASSES[label],)) for row, label in enumerate(LABELS)]
    clips = (ClipScores(np.array([0]), np.array([0]), row[None].astype(np.float32)) for row in logits)
    write_scores(path, videos, CLASSES, np.ones(len(videos), int), clips, {"digest": path.name})
    return path


def read_logits(path: Path) -> np.ndarray:
    scores = ScoreFile(path)
    return np.concatenate([clips.logits for clips in scores.clips(scores.ids)])


@pytest.mark.parametrize("activation", [SOFTMAX, SIGMOID])
@pytest.mark.parametrize("seed", range(3))
def test_a_confident_guesser_does_not_ruin_an_ensemble(tmp_path: Path, activation, seed: int) -> None:
    def members(subset: str, seed: int) -> dict[str, Path]:
        weak = write_member(tmp_path / f"weak_{subset}.h5", signal=0.0, noise=10.0, seed=seed)
        return {"weak": weak, "strong": write_member(tmp_path / f"strong_{subset}.h5", 1.0, 0.3, seed + 10)}

    weights = fit_weights(members("validation", seed), activation)
    test = members("test", seed + 100)
    combine(test, tmp_path / "equal.h5", {"digest": "equal"}, activation=activation)
    combine(test, tmp_path / "fitted.h5", {"digest": "fitted"}, activation=activation, weights=weights)

    fitted = read_logits(tmp_path / "fitted.h5")
    assert np.mean(read_logits(tmp_path / "equal.h5").argmax(axis=1) == LABELS) < 0.8
    assert np.mean(fitted.argmax(axis=1) == LABELS) > 0.98
    expected = np.tensordot(weights, [activation.probabilities(read_logits(path)) for path in test.values()], 1)
    np.testing.assert_allclose(activation.probabilities(fitted), expected, atol=1e-6)


def test_equally_good_members_get_similar_weights(tmp_path: Path) -> None:
    members = {str(seed): write_member(tmp_path / f"{seed}.h5", 1.0, 2.0, seed) for seed in range(3)}
    assert fit_weights(members) == pytest.approx(3 * [1 / 3], abs=0.12)

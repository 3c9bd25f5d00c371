"""Test the metrics and the decoding of timelines."""

import itertools

import numpy as np
import pytest
from scipy.stats import nbinom

from flowdistill.events.hmm import find_unfamiliar, posterior
from flowdistill.events.metrics import edit_score, segmental_f1
from flowdistill.inference.timeline import segments


def runs(labels: np.ndarray) -> list[tuple[int, set[int]]]:
    """List the class and the frames of each segment. Class 0 is background."""
    groups = itertools.groupby(range(len(labels)), key=labels.__getitem__)
    return [(label, set(frames)) for label, frames in groups if label]


def levenshtein(first: list[int], second: list[int]) -> int:
    table = np.add.outer(np.arange(len(first) + 1), np.arange(len(second) + 1))
    for i, j in itertools.product(range(len(first)), range(len(second))):
        table[i + 1, j + 1] = min(table[i, j + 1] + 1, table[i + 1, j] + 1, table[i, j] + (first[i] != second[j]))
    return int(table[-1, -1])


def test_the_metrics_follow_the_definitions_of_ms_tcn() -> None:
    rng, recordings = np.random.default_rng(0), []
    for _ in range(6):
        truth = np.repeat(rng.integers(4, size=30), rng.integers(1, 20, size=30))
        noise = np.repeat(rng.integers(4, size=len(truth)), 4)[: len(truth)]
        recordings.append((np.where(np.repeat(rng.random(len(truth)) < 0.3, 4)[: len(truth)], noise, truth), truth))
    one_hot = [[labels[:, None] == [1, 2, 3] for labels in side] for side in zip(*recordings, strict=True)]
    pairs = [(runs(predicted), runs(truth)) for predicted, truth in recordings]
    for overlap in (0.1, 0.25, 0.5):
        hits = 0
        for predicted, truth in pairs:
            ious = np.array([[(a == b) * len(x & y) / len(x | y) for b, y in truth] for a, x in predicted])
            hits += len({row.argmax() for row in ious if row.max() >= overlap})
        precision, recall = (hits / sum(map(len, side)) for side in zip(*pairs, strict=True))
        assert segmental_f1(*one_hot, overlap) == pytest.approx(2 * precision * recall / (precision + recall))
    edits = [1 - levenshtein(*([label for label, _ in side] for side in pair)) / max(map(len, pair)) for pair in pairs]
    ours = [edit_score(segments(first)[:, 2], segments(second)[:, 2]) for first, second in zip(*one_hot, strict=True)]
    assert ours == pytest.approx(edits)


def test_the_posterior_is_the_sum_over_all_paths() -> None:
    rng = np.random.default_rng(0)
    logits = rng.normal(size=(5, 3))
    transitions = rng.dirichlet(np.ones(3), 3)
    initial = rng.dirichlet(np.ones(3))
    expected = np.zeros((5, 3))
    for path in itertools.product(range(3), repeat=5):
        prior = initial[path[0]] * transitions[path[:-1], path[1:]].prod()
        expected[range(5), path] += prior * np.exp(logits[range(5), path].sum())
    expected /= expected.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(posterior(logits[:, None], transitions[None], initial[None])[:, 0], expected)


@pytest.mark.parametrize("count", [1, 2, 3])
def test_substates_make_a_duration_negative_binomial_with_the_same_mean(count: int) -> None:
    # Without evidence, the chain enters state 1 at step 1, stays for 5 steps on average, and ends in state 2.
    transitions = np.array([[[0, 1, 0], [0, 0.8, 0.2], [0, 0, 1]]])
    states = posterior(np.zeros((20, 1, 3)), transitions, np.array([[1.0, 0, 0]]), np.array([[1, count, 1]]))
    duration = nbinom(count, count / 5, loc=count)
    np.testing.assert_allclose(states[1:, 0, 1], duration.sf(np.arange(19)), atol=1e-9)


@pytest.mark.parametrize(
    ("first", "end", "score", "is_flagged"),
    [
        pytest.param(10, 14, -0.1, False, id="brief"),
        pytest.param(10, 15, -0.1, True, id="sustained"),
        pytest.param(10, 11, -3, True, id="brief but gross"),
        pytest.param(0, 12, -0.1, True, id="at the start"),
    ],
)
def test_only_sustained_or_gross_unfamiliarity_is_flagged(first, end, score, is_flagged):
    familiarity = np.zeros(30)
    familiarity[first:end] = score
    np.testing.assert_array_equal(find_unfamiliar(familiarity), (familiarity < 0) & is_flagged)

"""Test four variants of average precision on known cases and against a naive box-by-box evaluator."""

import math
from typing import NamedTuple

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from reference_evaluator import plain_average_precisions
from scipy import special

from pipeline_lib.tasks.detection.average_precision import (
    MatchedDetections,
    match_detections,
    mean_average_precision,
)
from pipeline_lib.tasks.detection.boxes import Boxes

B, F = (0.1, 0.1, 0.5, 0.5), (0.6, 0.6, 0.9, 0.9)
Row = tuple[int, tuple[float, float, float, float], int, float]


def boxes(*rows: Row) -> Boxes:
    """Build boxes from rows of keyframe, corners, class and score."""
    return Boxes(
        np.array([row[0] for row in rows], np.int32),
        np.array([row[1] for row in rows], float).reshape(-1, 4),
        np.array([row[2] for row in rows], np.int32),
        np.array([row[3] for row in rows], float),
    )


class Case(NamedTuple):
    """A case with the mAP that the official script and PySlowFast printed for it."""

    truth: list[Row]
    detections: list[Row]
    ava: float
    pyslowfast: float
    status: tuple[str, ...] = ("labeled",)


HERE = [(0, B, 0, 1.0)]
TWO = [(0, (0.0, 0.0, 0.4, 0.4), 0, 1.0), (0, (0.0, 0.1, 0.4, 0.5), 0, 1.0)]
DECOYS = [(0, F, 0, 0.9 - 0.001 * rank) for rank in range(50)]
LABELED = "labeled"
CASES = {
    "a duplicate ranked after the correct box costs nothing": Case(
        HERE, [(0, B, 0, 0.9), (0, (0.1, 0.1, 0.5, 0.48), 0, 0.8)], 1.0, 1.0
    ),
    "the same rows, the low score first": Case(HERE, [(0, (0.1, 0.1, 0.5, 0.48), 0, 0.8), (0, B, 0, 0.9)], 1.0, 0.5),
    "no fallback if the best match is taken": Case(
        TWO, [(0, (0.0, 0.0, 0.4, 0.4), 0, 0.9), (0, (0.0, 0.04, 0.4, 0.44), 0, 0.8)], 0.5, 0.5
    ),
    "a detection on an unlisted keyframe": Case(HERE, [(0, B, 0, 0.5), (1, B, 0, 0.9)], 1.0, 0.5, (LABELED, "unnamed")),
    "an excluded keyframe": Case(HERE, [(0, B, 0, 0.5), (1, B, 0, 0.9)], 1.0, 1.0, (LABELED, "excluded")),
    "a detection on a keyframe listed as empty": Case(
        HERE, [(0, B, 0, 0.5), (1, B, 0, 0.9)], 0.5, 0.5, (LABELED, "empty")
    ),
    "a detection on a keyframe with only another class": Case(
        [*HERE, (1, B, 1, 1.0)], [(0, B, 0, 0.5), (1, B, 0, 0.9)], 0.25, 0.25, (LABELED, LABELED)
    ),
    "a class without detections counts as 0": Case([*HERE, (0, B, 1, 1.0)], [(0, B, 0, 0.5)], 0.5, 0.5),
    "a class without ground truth is ignored": Case(HERE, [(0, B, 0, 0.5), (0, B, 1, 0.5)], 1.0, 1.0),
    "ties rank the later row first: a false positive": Case(
        [*HERE, (1, B, 0, 1.0)], [(0, B, 0, 0.5), (1, F, 0, 0.5)], 0.25, 0.25, (LABELED, LABELED)
    ),
    "ties rank the later row first: a true positive": Case(
        [*HERE, (1, B, 0, 1.0)], [(0, F, 0, 0.5), (1, B, 0, 0.5)], 0.5, 0.5, (LABELED, LABELED)
    ),
    "an overlap of exactly one half is enough": Case(
        [(0, (0.0, 0.0, 1.0, 1.0), 0, 1.0)], [(0, (0.0, 0.0, 1.0, 0.5), 0, 0.5)], 1.0, 1.0
    ),
    "the right box is the fifty-first": Case(HERE, [*DECOYS, (0, B, 0, 0.1)], 0.0, 1 / 51),
    "the right box is the fiftieth": Case(HERE, [*DECOYS[:49], (0, B, 0, 0.1)], 0.02, 0.02),
    "one of three is wrong, and ranks first": Case(
        [(keyframe, B, 0, 1.0) for keyframe in range(3)],
        [(0, F, 0, 0.9), (1, B, 0, 0.8), (2, B, 0, 0.7)],
        4 / 9,
        4 / 9,
        (LABELED,) * 3,
    ),
    "a zero-width box is ignored": Case(HERE, [(0, (0.3, 0.3, 0.3, 0.5), 0, 0.9), (0, B, 0, 0.5)], 1.0, 1.0),
}


def mean(truth: Boxes, detections: Boxes, status: tuple[str, ...], variant: str) -> float:
    return mean_average_precision(
        match_detections(truth, detections, 3, np.array(status), variant).average_precisions()
    )


@pytest.mark.parametrize("name", CASES)
def test_ava_and_pyslowfast_variants_match_their_scripts(name: str) -> None:
    case = CASES[name]
    truth, detections = boxes(*case.truth), boxes(*case.detections)
    assert mean(truth, detections, case.status, "ava") == pytest.approx(case.ava)
    assert mean(truth, detections, case.status, "pyslowfast") == pytest.approx(case.pyslowfast)


def test_act_falls_back_to_the_second_best_match_and_uses_the_trapezoidal_rule() -> None:
    case = CASES["no fallback if the best match is taken"]
    assert mean(boxes(*case.truth), boxes(*case.detections), case.status, "act") == 1.0
    # Precision is 1, 0 and 1/2 at recalls of 0, 0 and 1, so the area is a triangle of height 1/2.
    assert mean(boxes(*HERE), boxes((0, F, 0, 0.9), (0, B, 0, 0.8)), (LABELED,), "act") == pytest.approx(0.25)


def random_boxes(generator: np.random.Generator, count: int, scored: bool) -> Boxes:
    """Sample boxes with distinct scores on a coarse grid, so that many have the same IoU."""
    corners = generator.integers(0, 4, (count, 4)) / 8
    corners[:, 2:] += 0.5
    scores = generator.permutation(count) / count if scored else np.ones(count)
    keyframe, label = generator.integers(0, 5, (2, count)).astype(np.int32)
    return Boxes(keyframe, corners, np.minimum(label, 2), scores)


@settings(max_examples=25, deadline=None)
@given(seed=st.integers(0, 1 << 32), variant=st.sampled_from(["ava", "pascal", "pyslowfast", "act"]))
def test_every_variant_matches_a_naive_evaluator(seed: int, variant: str) -> None:
    generator = np.random.default_rng(seed)
    truth, detections = random_boxes(generator, 30, False), random_boxes(generator, 300, True)
    status = generator.choice([LABELED, "empty", "unnamed", "excluded"], 5)
    status[truth.keyframe] = LABELED
    actual = match_detections(truth, detections, 3, status, variant).average_precisions()
    np.testing.assert_allclose(actual, plain_average_precisions(truth, detections, 3, status, variant), atol=1e-12)


def test_row_order_does_not_matter_if_scores_differ() -> None:
    generator = np.random.default_rng(3)
    truth, detections = random_boxes(generator, 30, False), random_boxes(generator, 200, True)
    shuffled = detections.take(generator.permutation(200))
    for variant in ("ava", "pascal", "act"):
        assert mean(truth, detections, (LABELED,) * 5, variant) == mean(truth, shuffled, (LABELED,) * 5, variant)


def test_keyframe_indices_above_16_bits_do_not_collide() -> None:
    truth = boxes((0, B, 0, 1.0), (65536, F, 0, 1.0), (65537, B, 0, 1.0))
    detections = boxes((65537, B, 0, 0.7), (0, B, 0, 0.9), (65536, F, 0, 0.8))
    assert mean(truth, detections, (LABELED,) * 65538, "ava") == 1.0


def test_the_interval_contains_the_mean_and_has_zero_width_for_identical_videos() -> None:
    truth = boxes(*((keyframe, B, 0, 1.0) for keyframe in range(20)))
    rows = [(keyframe, F if keyframe % 4 == 0 else B, 0, 0.5 + keyframe / 100) for keyframe in range(20)]
    matches = match_detections(truth, boxes(*rows), 1, np.full(20, LABELED))
    low, high = matches.interval(np.arange(20))
    assert 0.3 < low < mean_average_precision(matches.average_precisions()) < high < 1.0
    right = match_detections(truth, truth, 1, np.full(20, LABELED))
    assert right.interval(np.arange(20)) == (1.0, 1.0)


def test_average_precision_is_undefined_without_ground_truth() -> None:
    assert math.isnan(mean(boxes(), boxes((0, B, 0, 0.5)), ("empty",), "pascal"))


@pytest.mark.slow
def test_the_interval_covers_the_population_map() -> None:
    generator, num_classes = np.random.default_rng(0), 12

    def videos(count: int, keyframes: int) -> tuple[MatchedDetections, np.ndarray]:
        """Simulate one person per keyframe and one action per video, with a random score offset for each video."""
        label = np.repeat(generator.integers(num_classes, size=count), keyframes).astype(np.int32)
        rows, offsets = len(label), generator.normal(size=(count, num_classes))
        score = np.repeat(offsets, keyframes, axis=0) + generator.normal(0, 0.5, size=(rows, num_classes))
        score[np.arange(rows), label] += 1.0
        keyframe, corners = np.arange(rows, dtype=np.int32), np.tile([0.0, 0.0, 1.0, 1.0], (rows * num_classes, 1))
        truth = Boxes(keyframe, corners[:rows], label, np.ones(rows))
        classes = np.tile(np.arange(num_classes, dtype=np.int32), rows)
        actual = Boxes(np.repeat(keyframe, num_classes), corners, classes, special.expit(score).reshape(-1))
        status = np.full(rows, LABELED)
        return match_detections(truth, actual, num_classes, status), np.repeat(np.arange(count), keyframes)

    reached = mean_average_precision(videos(15_000, 1)[0].average_precisions())
    intervals = [matches.interval(video, draws=60) for matches, video in (videos(60, 8) for _ in range(25))]
    assert np.mean([low <= reached <= high for low, high in intervals]) >= 0.8

"""Test the rendering and ground-truth flow of synthetic scenes."""

import cv2
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from markers import slow_except
from synthetic_flow import true_flow

from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.synthetic.objects import CLASSES, PATTERNS, SHAPES, mask, outline, pattern
from pipeline_lib.synthetic.videos import render, render_frame, sample_scene


@pytest.mark.parametrize("family", slow_except(CLASSES, ["motions"]))
def test_true_flow_warps_each_frame_onto_the_previous_one(family: str) -> None:
    synthetic = SyntheticConfig(family=family)
    ratios = []
    for index in range(2 * len(CLASSES[family])):
        scene = sample_scene(synthetic, "train", index)
        frames, (flow, valid) = render(scene).astype(np.float32), true_flow(scene)
        assert flow.shape == (scene.num_frames - 1, scene.height, scene.width, 2) and flow.dtype == np.float32
        assert valid.shape == flow.shape[:3] and valid.mean() > 0.85
        y, x = np.mgrid[0 : scene.height, 0 : scene.width].astype(np.float32)
        for t in range(0, scene.num_frames - 1, 3):
            warped = cv2.remap(frames[t + 1], x + flow[t, ..., 0], y + flow[t, ..., 1], cv2.INTER_CUBIC)
            # The residual comes from two resamplings and 1% flicker. Outlines are excluded because they blend two
            # layers.
            inner = cv2.erode(valid[t].astype(np.uint8), np.ones((3, 3))).astype(bool)
            error = np.abs(warped - frames[t])[inner].mean()
            assert error < 4.0, (scene.label, t)
            ratios.append(error / np.abs(frames[t + 1] - frames[t])[inner].mean())
    assert np.mean(ratios) < 0.5  # Without warping, the frames differ more than twice as much.


def test_flow_of_the_object_has_the_direction_of_its_class() -> None:
    synthetic = SyntheticConfig()
    means = {}
    for index in range(8):
        scene = sample_scene(synthetic, "validation", index)
        flow, valid = true_flow(scene)
        moving = valid & (np.hypot(*np.moveaxis(flow - np.median(flow, axis=(1, 2), keepdims=True), -1, 0)) > 0.3)
        means[scene.label] = flow[moving].mean(axis=0)
    assert means["move_left"][0] < -0.3 and means["move_right"][0] > 0.3
    assert means["move_up"][1] < -0.3 and means["move_down"][1] > 0.3


@settings(max_examples=20, deadline=None)
@given(
    family=st.sampled_from(sorted(CLASSES)),
    subset=st.sampled_from(["train", "validation"]),
    index=st.integers(0, 10_000),
    seed=st.integers(0, 2**31),
    short_side=st.integers(32, 80),
)
def test_scenes_are_deterministic_and_encodable(
    family: str, subset: str, index: int, seed: int, short_side: int
) -> None:
    synthetic = SyntheticConfig(family=family, seed=seed, short_side=short_side, num_frames=4)
    one, two = sample_scene(synthetic, subset, index), sample_scene(synthetic, subset, index)
    assert np.array_equal(render(one), render(two))
    assert one.height % 2 == 0 and one.width % 2 == 0
    assert min(one.height, one.width) >= short_side - 1
    assert one.label == CLASSES[family][index % len(CLASSES[family])]
    other = sample_scene(synthetic.model_copy(update={"seed": seed + 1}), subset, index)
    assert other.background.shape != one.background.shape or not np.array_equal(other.background, one.background)


def test_only_training_videos_with_the_misleading_cue_have_their_class_hue() -> None:
    synthetic = SyntheticConfig(misleading_fraction=1.0)

    def mean_hue(subset: str, index: int) -> float:
        background = sample_scene(synthetic, subset, index).background
        hues = cv2.cvtColor(background, cv2.COLOR_RGB2HSV)[..., 0] / 360
        return float(np.angle(np.exp(2j * np.pi * hues).mean()) / (2 * np.pi) % 1)

    def distance(subset: str, index: int) -> float:
        gap = abs(mean_hue(subset, index) - index % 8 / 8)
        return min(gap, 1 - gap)

    assert max(distance("train", index) for index in range(40)) < 0.08
    assert np.mean([distance("validation", index) for index in range(40)]) > 0.15


def test_the_object_is_brighter_than_the_background() -> None:
    scene = sample_scene(SyntheticConfig(), "train", 0)
    frame = render_frame(scene, 0)
    assert frame.dtype == np.uint8 and frame.shape == (scene.height, scene.width, 3)
    value = frame.max(axis=2)
    assert np.percentile(value, 99) > 1.7 * np.median(value)


@pytest.mark.parametrize("kind", [kind for kinds in PATTERNS.values() for kind in kinds])
def test_patterns_have_contrast_and_stay_in_range(kind: str) -> None:
    gray = pattern(kind, 60, 70, 11.0, np.random.default_rng(1))
    assert gray.shape == (60, 70) and gray.dtype == np.float32
    assert gray.min() >= 0 and gray.max() <= 1 and gray.std() > 0.1


@pytest.mark.parametrize("kind", [kind for kinds in SHAPES.values() for kind in kinds])
def test_shapes_fill_much_of_their_bounding_disc(kind: str) -> None:
    assert np.hypot(*outline(kind).T).max() <= 1.001
    opacity = mask(kind, 20)
    assert opacity.shape == (44, 44) and opacity.min() == 0 and opacity.max() == 1
    assert 0.35 < opacity.sum() / (np.pi * 20**2) < 1.0


def test_unknown_names_are_refused() -> None:
    with pytest.raises(ValueError, match="pattern"):
        pattern("plaid", 8, 8, 4.0, np.random.default_rng(0))
    with pytest.raises(ValueError, match="shape"):
        outline("spiral")

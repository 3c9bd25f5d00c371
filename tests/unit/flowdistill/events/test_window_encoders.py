"""Test the built-in encoders of recordings."""

import math

import cv2
import numpy as np
import pytest
import torch
from known_models import color_meter
from tiny_backbones import tiny_backbone

from flowdistill import FrozenEncoder, HeadOptions, UserError
from flowdistill.encoders.base import Encoders
from flowdistill.events.config import WindowOptions
from flowdistill.events.encoders.appearance import WindowAppearanceEncoder
from flowdistill.events.encoders.scene import SceneEncoder
from pipeline_lib.config.registry import PLUGINS, Plugin
from pipeline_lib.models.base import ClipInput

CPU = torch.device("cpu")
RECORDINGS = WindowOptions(window=2.0)


def test_each_built_in_feature_has_its_documented_role():
    encoders = Encoders(RECORDINGS.encoder_names([]), RECORDINGS, CPU)
    heads = {feature.name: feature.head for features in encoders.features.values() for feature in features}
    roles = {role: {name for name in heads if getattr(heads[name], role)} for role in HeadOptions.model_fields}

    assert roles["ridge"] == {"activity.context", "motion_zoom.plain"}
    assert roles["random_features"] == roles["auxiliary"] == {"activity.context"}
    assert "motion_zoom.plain" not in roles["standardize"]
    assert not encoders.views["scene"].normalize


def test_a_plugin_cannot_take_the_name_of_a_built_in_encoder(monkeypatch):
    monkeypatch.setitem(PLUGINS, "encoder", {"scene": Plugin("mine", FrozenEncoder)})
    with pytest.raises(UserError, match="scene"):
        Encoders(["scene"], RECORDINGS, CPU)


@pytest.mark.parametrize(("fixed_length", "num_frames"), [(None, 16), (24, 24)])
def test_a_frame_network_sees_no_frame_twice_unless_its_length_is_fixed(fixed_length, num_frames, monkeypatch):
    meter = color_meter({"num_frames": 24})
    meter.model.input = ClipInput(3, fixed_length)
    monkeypatch.setattr("flowdistill.encoders.experiment.load_backbone", lambda _: (meter.model, meter.config))
    (view,) = WindowAppearanceEncoder(WindowOptions(backbone="meter.safetensors", window=2.0)).views
    assert (view.zoom, view.num_frames) == (False, num_frames)


@pytest.mark.slow
def test_a_hub_backbone_gets_one_auxiliary_view(tmp_path):
    recordings = WindowAppearanceEncoder(WindowOptions(backbone=tiny_backbone("vit", tmp_path), int8=False, window=2.0))
    assert [(view.zoom, view.num_frames) for view in recordings.views] == [(False, 2)]
    assert {name: head.auxiliary for name, head in recordings.outputs.items()} == {"global": True, "moving": True}


@pytest.mark.parametrize(("window", "num_steps"), [(2.0, 4), (0.5, 2)])
def test_the_motion_encoder_reuses_overlapping_steps_without_changing_the_features(window, num_steps):
    encoder = Encoders(["motion"], WindowOptions(window=window), CPU).modules["motion"]
    pairs = np.random.default_rng(0).integers(0, 256, (20, 2, 96, 128), np.uint8)
    cache = {}
    encoder.encode_window(pairs[:16], cache, CPU)
    features = encoder.encode_window(pairs[4:], cache, CPU)["plain"]
    assert features.shape == (6528,) and len(cache) == num_steps
    torch.testing.assert_close(features, encoder(torch.from_numpy(pairs[4:]))["plain"], atol=1e-3, rtol=0)


def describe_scene(image: np.ndarray) -> dict[str, np.ndarray]:
    view = torch.from_numpy(np.broadcast_to(image, (1, 32, 32, 3)).astype(np.uint8))
    return {name: values.numpy() for name, values in SceneEncoder(RECORDINGS)(view).items()}


@pytest.mark.parametrize(
    ("shape", "period", "detail"), [((32, 1, 1), 1, 200), ((1, 32, 1), 1, 200), ((32, 1, 1), 16, 20 / 3)]
)
def test_the_scene_encoder_measures_the_light_and_layout_of_stripes(shape, period, detail):
    signs = np.resize(np.repeat([1, -1], period), 32).reshape(shape)
    stripes = describe_scene(130 + 100 * signs)
    black = describe_scene(np.zeros(3))
    assert all(np.isfinite(values).all() for values in black.values())
    np.testing.assert_allclose(np.exp(stripes["light"]) - np.exp(black["light"]), [130, 100, detail], rtol=1e-3)
    np.testing.assert_allclose(stripes["color"], black["color"], atol=1e-3)

    # Fine stripes average out, and coarse ones give a vector of almost unit length.
    layout = np.repeat([1, -1], 32) / 8 if period == 16 else 0
    np.testing.assert_allclose(stripes["layout"], layout, atol=0.006)
    assert np.linalg.norm(stripes["layout"]) <= 1


def test_the_scene_encoder_measures_chroma_relative_to_the_brightness():
    image = np.random.default_rng(0).integers(0, (250, 120, 60), (32, 32, 3)).astype(np.float32)
    gray = cv2.cvtColor(image, cv2.COLOR_RGB2GRAY)
    scene = describe_scene(image)
    chroma = (image[..., [0, 2]] - gray[..., None]) / np.exp(scene["light"][0])
    assert np.exp(scene["color"][0]) == pytest.approx(chroma.std(axis=(0, 1)).mean(), abs=0.02)
    np.testing.assert_allclose(scene["color"][1:], 4 * chroma.mean(axis=(0, 1)), rtol=1e-3)


def test_each_scene_descriptor_flags_the_change_that_it_is_meant_for():
    image = cv2.resize(np.random.default_rng(0).integers(0, 200, (4, 4, 3), np.uint8), (32, 32))
    faded = (image + image.mean(axis=2, keepdims=True)) / 2
    heads = SceneEncoder(RECORDINGS).outputs
    for name, changed in {"layout": np.roll(image, 8, axis=1), "light": 0.6 * image, "color": faded}.items():
        original, brighter, different = (describe_scene(frame)[name] for frame in (image, 1.2 * image, changed))
        assert math.dist(original, brighter) < heads[name].tolerance < math.dist(original, different)


def test_the_scene_layout_is_sensitive_to_camera_rotation_but_not_to_exposure():
    encoder = SceneEncoder(WindowOptions(window=2))
    scene = (8 * torch.arange(32, dtype=torch.uint8)).view(1, 32, 1, 1).expand(1, 32, 32, 3)
    layout, darker, turned = (encoder(view)["layout"] for view in (scene, scene // 2, scene.transpose(1, 2)))
    assert layout.dist(darker) < encoder.outputs["layout"].tolerance < layout.dist(turned)

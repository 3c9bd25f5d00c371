"""Test the built-in encoders, the checks on plug-in encoders, and the refusal of edited plug-ins."""

import hashlib
import importlib
import math
import re
import sys

import cv2
import numpy as np
import pytest
import torch
from known_models import FORMAT
from plugin_state import forget_plugins

from flowdistill import HeadOptions, UserError, create_model
from flowdistill.encoders.base import Encoders, encoder_class, encoder_identity, encoder_record, limited_threads
from flowdistill.encoders.fitted_model import Familiarity, fourier_features
from flowdistill.encoders.store import clip_footage
from flowdistill.inference.encoder_plugins import encoder_sources, load_encoder_plugins
from flowdistill.runs.spec import EncoderOptions

CPU = torch.device("cpu")
CLIPS = EncoderOptions()
RECORDINGS = EncoderOptions(window=2.0)
VIEW = np.full((4, 2, 2, 3), 7, np.uint8)
PLUGIN = """
import torch
from flowdistill import FrozenEncoder, HeadOptions, View, register_encoder

@register_encoder("probe")
class Level(FrozenEncoder):
    views = [View("frames")]
    outputs = {"level": HeadOptions()}

    def __init__(self, options):
        super().__init__(options)
        self.layer = torch.nn.Linear(1, 4)

    @classmethod
    def identity(cls, options):
        return {"code": "v1"}

    def forward(self, view):
        return {"level": 2 * view.float().mean().view(1)}
"""


def encode_level() -> float:
    return Encoders(["probe"], CLIPS, CPU).encode_clips([{"probe": VIEW}])[0]["probe.level"].item()


def test_a_plugin_is_frozen_and_initialized_deterministically(write_plugin):
    load_encoder_plugins([write_plugin("level.py", PLUGIN)])
    options = EncoderOptions(backbone="owner/name", window=2.0)
    first = Encoders(["probe"], options, CPU).modules["probe"]
    state = torch.manual_seed(5).get_state()
    second = Encoders(["probe"], options, CPU).modules["probe"]

    assert first.layer.weight.equal(second.layer.weight) and torch.get_rng_state().equal(state)
    assert not first.training and not first.layer.weight.requires_grad
    assert first.options == RECORDINGS
    assert Encoders(["probe"], options, torch.device("meta")).modules["probe"].layer.weight.is_meta


def test_windows_that_share_a_view_are_encoded_once_and_without_autograd(write_plugin):
    load_encoder_plugins([write_plugin("level.py", PLUGIN)])
    encoders = Encoders(["probe"], RECORDINGS, CPU)
    modes = []
    encoders.modules["probe"].register_forward_hook(lambda *_: modes.append(torch.is_grad_enabled()))
    samples = [{"probe": view} for view in (VIEW, VIEW, VIEW + 1)]
    for encode, num_calls in ((encoders.encode_windows, 2), (encoders.encode_clips, 3)):
        modes.clear()
        assert [row["probe.level"].item() for row in encode(samples)] == [14, 14, 16]
        assert modes == [False] * num_calls


@pytest.mark.parametrize(
    ("correct", "mistake", "topic"),
    [
        ("Level(FrozenEncoder)", "Level", "FrozenEncoder"),
        ("views =", "view =", "views"),
        ("outputs =", "output =", "outputs"),
        ('[View("frames")]', '[View("frames"), View("pairs")]', "zoom"),
        ('"v1"', "torch.nan", "JSON"),
        ('"v1"', "object()", "JSON"),
        (".view(1)", "", "vector"),
        (".view(1)", ".view(1, 1)", "vector"),
        ('return {"level"', 'return {"other"', "level"),
        ('return {"level"', '{"level"', "dict"),
        ("2 *", "1e5 *", "float16"),
    ],
)
def test_a_mistake_in_a_plugin_is_explained(write_plugin, correct, mistake, topic):
    load_encoder_plugins([write_plugin("level.py", PLUGIN.replace(correct, mistake))])
    with pytest.raises(UserError, match=f"probe.*{topic}"):
        encoder_identity("probe", CLIPS)
        encode_level()


@pytest.mark.usefixtures("write_plugin")
def test_an_encoder_from_a_notebook_is_refused():
    exec(PLUGIN, {"__name__": "__main__"})
    assert load_encoder_plugins([]) == []
    with pytest.raises(UserError, match="notebook"):
        encoder_identity("probe", CLIPS)


WITH_FILES = """
from pathlib import Path
from level_gain import GAIN
DATA_FILES = ["offset.txt"]
OFFSET = int(Path(__file__).with_name("offset.txt").read_text())
""" + PLUGIN.replace("2 *", "OFFSET + GAIN *")


@pytest.mark.parametrize("is_imported_by_user", [False, True])
@pytest.mark.parametrize(
    ("name", "text", "level"),
    [
        ("level.py", WITH_FILES.replace("OFFSET +", "OFFSET -"), -13),
        ("level_gain.py", "GAIN = 3", 22),
        ("offset.txt", "5", 19),
    ],
    ids=["code", "import", "data"],
)
def test_editing_a_plugin_requires_a_restart(
    write_plugin, tmp_path, monkeypatch, name, text, level, is_imported_by_user
):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    write_plugin("level_gain.py", "GAIN = 2")
    write_plugin("offset.txt", "1")
    path = write_plugin("level.py", WITH_FILES)
    if is_imported_by_user:
        monkeypatch.syspath_prepend(tmp_path)
        importlib.import_module("level")
        assert load_encoder_plugins([write_plugin("no_encoders.py", "")]) == []
        assert encoder_sources(["probe"]) == ["level"]
    else:
        assert load_encoder_plugins([path]) == ["probe"]
        assert encoder_sources(["motion", "probe"]) == [str(path.resolve())]
        assert not list(tmp_path.rglob("*.pyc"))
    identity = encoder_identity("probe", CLIPS)
    write_plugin("level.py", WITH_FILES + "# A comment is not an edit.")
    assert encoder_identity("probe", CLIPS) == identity and encode_level() == 15

    write_plugin(name, text)
    with pytest.raises(UserError, match="Restart"):
        encoder_identity("probe", CLIPS)
    with pytest.raises(UserError, match="Restart"):
        load_encoder_plugins([path])

    forget_plugins(tmp_path)
    load_encoder_plugins([path])
    assert encode_level() == level and encoder_identity("probe", CLIPS) != identity


def test_editing_a_module_before_the_plugin_imports_it_requires_a_restart(write_plugin, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "dont_write_bytecode", False)
    monkeypatch.syspath_prepend(write_plugin("level_gain.py", "GAIN = 2").parent)
    importlib.import_module("level_gain")
    write_plugin("level_gain.py", "GAIN = 10")
    write_plugin("offset.txt", "1")
    path = write_plugin("level.py", WITH_FILES)
    for _ in range(2):
        with pytest.raises(UserError, match="Restart"):
            load_encoder_plugins([path])
    forget_plugins(tmp_path)
    load_encoder_plugins([path])
    assert encode_level() == 71


def test_a_changed_encoder_identity_requires_a_restart(write_plugin):
    weights = write_plugin("weights.txt", "1")
    path = write_plugin("level.py", PLUGIN.replace('"v1"', f"open({str(weights)!r}).read()"))
    load_encoder_plugins([path])
    weights.write_text("2")
    with pytest.raises(UserError, match="Restart"):
        encoder_identity("probe", CLIPS)


@pytest.mark.parametrize("name", ["moved/level.py", "renamed_level.py"])
def test_a_copy_of_a_plugin_requires_a_restart_and_keeps_its_cache_key(write_plugin, tmp_path, name):
    load_encoder_plugins([write_plugin("level.py", PLUGIN)])
    key = encoder_record("probe", CLIPS, FORMAT).key
    copy = write_plugin(name, PLUGIN)
    with pytest.raises(UserError, match="Restart"):
        load_encoder_plugins([copy])

    forget_plugins(tmp_path)
    assert load_encoder_plugins([copy]) == ["probe"]
    assert encoder_record("probe", CLIPS, FORMAT).key == key


def test_an_edited_model_requires_a_restart(write_plugin):
    code = """
from torch import nn
from flowdistill import register_model

@register_model("one_layer", layers=["0"])
def one_layer(num_classes, in_channels):
    return nn.Sequential(nn.Conv3d(in_channels, 4, 1))
"""
    load_encoder_plugins([write_plugin("one_layer.py", code)])
    assert create_model("one_layer").body[0].out_channels == 4
    write_plugin("one_layer.py", code.replace("4", "6"))
    with pytest.raises(UserError, match="Restart"):
        create_model("one_layer")


@pytest.mark.parametrize("place", ["import torch", "self.layer = torch.nn.Linear(1, 4)"])
@pytest.mark.parametrize("name", ["a/lab/w[1].txt", "a/w.txt", "w.txt"])
def test_an_encoder_must_declare_the_files_that_it_reads(write_plugin, tmp_path, name, place):
    (tmp_path / "a/lab").mkdir(parents=True)
    weights = write_plugin(name, "1")
    code = PLUGIN.replace('{"code": "v1"}', "{}").replace(place, f"{place}; open({str(weights)!r}).close()")
    path = write_plugin("a/lab/level.py", code)
    for _ in range(2):
        load_encoder_plugins([path])
        with pytest.raises(UserError, match="DATA_FILES") as refusal:
            encode_level()

    (remedy,) = re.findall("`(DATA_FILES = .*?)`", str(refusal.value))
    write_plugin("a/lab/level.py", code + remedy)
    identities = []
    for content in "12":
        weights.write_text(content)
        forget_plugins(tmp_path)
        load_encoder_plugins([path])
        assert encode_level() == 14
        identities.append(encoder_identity("probe", CLIPS))
    assert identities[0] != identities[1]


def test_thread_limits_are_temporary():
    before = torch.get_num_threads(), cv2.getNumThreads()
    with limited_threads(3):
        assert (torch.get_num_threads(), cv2.getNumThreads()) == (3, 1)
    assert (torch.get_num_threads(), cv2.getNumThreads()) == before


def test_each_built_in_feature_has_its_documented_role():
    def roles(names, options):
        encoders = Encoders(names, options, CPU)
        heads = {feature.name: feature.head for name in names for feature in encoders.features[name]}
        return {role: {name for name in heads if getattr(heads[name], role)} for role in HeadOptions.model_fields}

    clips = roles(["motion"], CLIPS)
    assert clips["familiarity"] == {"motion.mirrored", "motion_zoom.mirrored"} and not clips["standardize"]
    recordings = roles(["activity", "change", "motion", "scene"], RECORDINGS)
    assert recordings["ridge"] == {"activity.context", "motion_zoom.plain"}
    assert recordings["random_features"] == {"activity.context"}
    assert recordings["trees"] == {"activity.context"}
    assert recordings["auxiliary"] == {"activity.context"}
    assert "motion_zoom.plain" not in recordings["standardize"]
    assert not Encoders(["scene"], RECORDINGS, CPU).views["scene"].normalize
    for name in ("activity", "change"):
        with pytest.raises(UserError, match=name):
            roles([name], CLIPS)


@pytest.mark.parametrize(("window", "num_steps"), [(2.0, 4), (0.5, 2)])
def test_the_motion_encoder_reuses_overlapping_steps_without_changing_the_features(window, num_steps):
    encoder = Encoders(["motion"], EncoderOptions(window=window), CPU).modules["motion"]
    pairs = np.random.default_rng(0).integers(0, 256, (20, 2, 96, 128), np.uint8)
    cache = {}
    encoder.encode_window(pairs[:16], cache, CPU)
    features = encoder.encode_window(pairs[4:], cache, CPU)["plain"]
    assert features.shape == (6528,) and len(cache) == num_steps
    torch.testing.assert_close(features, encoder(torch.from_numpy(pairs[4:]))["plain"], atol=1e-3, rtol=0)


def describe_scene(image: np.ndarray) -> dict[str, np.ndarray]:
    view = torch.from_numpy(np.broadcast_to(image, (1, 32, 32, 3)).astype(np.uint8))
    return {name: values.numpy() for name, values in encoder_class("scene")(RECORDINGS)(view).items()}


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
    heads = encoder_class("scene")(RECORDINGS).outputs
    for name, changed in {"layout": np.roll(image, 8, axis=1), "light": 0.6 * image, "color": faded}.items():
        original, brighter, different = (describe_scene(frame)[name] for frame in (image, 1.2 * image, changed))
        assert math.dist(original, brighter) < heads[name].tolerance < math.dist(original, different)


def test_cosine_familiarity_ignores_the_length_of_the_features():
    familiarity = Familiarity(torch.eye(3)[:2], torch.tensor(0.7), HeadOptions(familiarity=True))
    np.testing.assert_allclose(familiarity(torch.tensor([[3.0, 4, 0], [6, 0, 8]])), [0.1, -0.1], atol=1e-6)


def test_fourier_features_approximate_a_gaussian_kernel():
    frequencies = torch.randn(2, 4000, generator=torch.Generator().manual_seed(0))
    first, second = fourier_features(torch.tensor([[1.0, 2.0], [1.6, 2.8]]), frequencies)
    assert first @ second / 4000 == pytest.approx(math.exp(-0.5), abs=0.03)


def test_a_clip_is_identified_by_its_whole_content_and_its_span(tmp_path):
    (tmp_path / "a.mp4").write_bytes(b"video")
    entry = {"path": str(tmp_path / "a.mp4"), "digest": "sampled-0", "fps": 12.5}
    whole = clip_footage(entry)
    assert whole.content == hashlib.sha256(b"video").hexdigest()
    assert (whole.start, whole.end, whole.probe) == (0, None, {"fps": 12.5})
    part = clip_footage(entry | {"digest": "known", "start": 1.5, "end": 4.0})
    assert (part.content, part.start, part.end) == ("known", 1.5, 4.0)

"""Test the built-in encoders, the checks on plug-in encoders, and the refusal of edited plug-ins."""

import hashlib
import importlib
import math
import re
import sys
from functools import partial

import cv2
import numpy as np
import pytest
import torch
from known_models import FORMAT
from plugin_state import forget_plugins

from flowdistill import HeadOptions, UserError, create_model
from flowdistill.encoders.base import Encoders, encoder_identity, encoder_record, limited_threads
from flowdistill.encoders.fitted_model import Familiarity, fourier_features
from flowdistill.encoders.store import clip_footage
from flowdistill.inference.encoder_plugins import encoder_sources, load_encoder_plugins
from flowdistill.runs.spec import EncoderOptions

CPU = torch.device("cpu")
CLIPS = EncoderOptions()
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


@pytest.mark.events
def test_windows_that_share_a_view_are_encoded_once_and_without_autograd(write_plugin):
    from flowdistill.events.embed import encode_windows

    load_encoder_plugins([write_plugin("level.py", PLUGIN)])
    encoders = Encoders(["probe"], EncoderOptions(window=2.0), CPU)
    modes = []
    encoders.modules["probe"].register_forward_hook(lambda *_: modes.append(torch.is_grad_enabled()))
    samples = [{"probe": view} for view in (VIEW, VIEW, VIEW + 1)]
    for encode, num_calls in ((partial(encode_windows, encoders), 2), (encoders.encode_clips, 3)):
        modes.clear()
        assert [row["probe.level"].item() for row in encode(samples)] == [14, 14, 16]
        assert modes == [False] * num_calls


def test_a_plugin_is_frozen_and_initialized_deterministically(write_plugin):
    load_encoder_plugins([write_plugin("level.py", PLUGIN)])
    options = EncoderOptions(backbone="owner/name", window=2.0)
    first = Encoders(["probe"], options, CPU).modules["probe"]
    state = torch.manual_seed(5).get_state()
    second = Encoders(["probe"], options, CPU).modules["probe"]

    assert first.layer.weight.equal(second.layer.weight) and torch.get_rng_state().equal(state)
    assert not first.training and not first.layer.weight.requires_grad
    assert first.options == EncoderOptions(window=2.0)
    assert Encoders(["probe"], options, torch.device("meta")).modules["probe"].layer.weight.is_meta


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


def test_each_motion_feature_has_its_documented_role():
    heads = {feature.name: feature.head for feature in Encoders(["motion"], CLIPS, CPU).features["motion"]}
    assert {name for name, head in heads.items() if head.familiarity} == {"motion.mirrored", "motion_zoom.mirrored"}
    assert not any(head.standardize for head in heads.values())


def test_a_view_that_only_recordings_have_is_refused_for_clips(write_plugin):
    load_encoder_plugins([write_plugin("level.py", PLUGIN.replace('View("frames")', 'View("activity")'))])
    with pytest.raises(UserError, match=r"probe.*activity"):
        encode_level()

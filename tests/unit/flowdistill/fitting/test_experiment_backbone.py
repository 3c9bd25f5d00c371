"""Test ``fit`` with a trained experiment as its backbone."""

from pathlib import Path

import numpy as np
import pytest
import torch
import torchvision
from known_models import color_meter
from model_card import script_probabilities
from small_fit import square_frames, write_video
from small_tree import make_run, training_spec
from synthetic_features import SPEC
from tiny_backbones import tiny_backbone

from flowdistill import UserError, fit, load_model
from flowdistill.encoders import base
from flowdistill.encoders.appearance import AppearanceEncoder
from flowdistill.encoders.backbones import backbone_digest, fetch_backbone, pin_backbone
from flowdistill.encoders.experiment import FrozenExperiment
from flowdistill.fitting.train import with_encoders
from flowdistill.runs.options import FitOptions
from flowdistill.runs.spec import EncoderOptions
from pipeline_lib.artifacts import fingerprint
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.models.base import ClipInput
from pipeline_lib.models.io import load_weights, save_weights
from pipeline_lib.models.pretrained.importer import import_checkpoint
from pipeline_lib.models.pretrained.sources import IMAGENET


def write_clips(folder: Path, seeds: range) -> None:
    """Write classes that also differ in brightness, so that `fit` keeps the heads of an untrained backbone."""
    for label, brightness in (("fall", 0), ("rise", 120)):
        for seed in seeds:
            write_video(folder / label / f"{label}{seed:02d}x.mp4", square_frames(label, seed) // 2 + brightness)


def save_student(root: Path, name: str = "motion_net_small", modality: str = "rgb") -> Path:
    spec = training_spec("student", modality)
    model = spec.model if name == spec.model.name else ModelConfig(name=name)
    make_run(Layout(root), spec.model_copy(update={"model": model}))
    path = Layout(root).weights("student", 1, 0)
    set_variances(path, 0.3 if name == "motion_net_small" else 0.01)
    return path


def set_variances(path: Path, value: float) -> None:
    tensors, metadata = load_weights(path)
    for key, tensor in tensors.items():
        if key.endswith("running_var"):
            tensor.fill_(value)
    save_weights(path, tensors, metadata)


def test_a_frame_pair_network_gets_interleaved_clips_and_returns_its_pre_logits(tmp_path):
    path = save_student(tmp_path)
    student = load_model(path).model
    backbone = FrozenExperiment(path)
    levels = torch.randint(0, 256, (16, 2), dtype=torch.uint8)
    features = backbone.embed(levels[None, :, :, None, None].expand(1, 16, 2, 96, 128))["global"]

    side = training_spec("student").recipe.sampling.crop
    clips = torch.stack([levels[0::2], levels[1::2]]).view(2, 1, 16, 1, 1).expand(2, 3, 16, side, side)
    expected = student(clips / 127.5 - 1).mean(dim=0)
    torch.testing.assert_close(student.head.fc(features[0]), expected, rtol=1e-3, atol=1e-3)


@pytest.mark.slow
def test_a_moved_project_still_works_and_a_refit_with_new_weights_equals_a_fresh_fit(tmp_path, monkeypatch):
    write_clips(tmp_path / "project/clips", range(6))
    save_student(tmp_path / "project/output")
    monkeypatch.chdir(tmp_path / "project")
    fit("clips", "run", backbone="student", cores=1)
    video = Path("clips/rise/rise00x.mp4").read_bytes()
    before = load_model("run").features(video)

    monkeypatch.chdir(tmp_path)
    Path("project").rename("moved")
    assert load_model("moved/run").features(video).equal(before)

    weights = Layout(Path("moved/output")).weights("student", 1, 0)
    set_variances(weights, 0.2)
    with pytest.raises(UserError, match="has changed"):
        load_model("moved/run")
    fit("moved/clips", "moved/run", cores=1)
    fit("moved/clips", "fresh", backbone=weights, cores=1)
    refit, fresh = (load_weights(Path(run, "model.safetensors"))[0] for run in ("moved/run", "fresh"))
    torch.testing.assert_close(refit, fresh, rtol=0, atol=0)
    assert not load_model("fresh").features(video).equal(before)


@pytest.mark.slow
def test_fit_takes_the_name_of_published_weights(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_clips(Path("clips"), range(6))
    name = "d3d/d3d_kinetics_400"
    with pytest.raises(UserError, match=f"weights import {name}"):
        fit("clips", "run", backbone=name, cores=1)

    # A small network stands in for the imported file, because the published one is too slow.
    weights = Layout(Path("output")).imported(name)
    weights.parent.mkdir(parents=True)
    save_student(tmp_path / "lab").rename(weights)
    fit("clips", "run", backbone=name, cores=1)

    monkeypatch.chdir("clips")
    model = load_model("../run")
    assert "appearance" in model.config.encoders and model.config.backbone == str(tmp_path / weights)


@pytest.mark.slow
def test_published_weights_without_a_classifier_give_their_publishers_features(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    theirs = torchvision.models.resnet18().eval()
    torch.save(theirs.state_dict(), "resnet.pth")
    import_checkpoint("timm/resnet18", Path("resnet.pth"), Layout(Path("output")).imported("timm/resnet18"))
    backbone = FrozenExperiment(Path(pin_backbone("timm/resnet18")))
    frames = torch.randint(0, 256, (backbone.view.num_frames, 64, 64, 3), dtype=torch.uint8)

    theirs.fc = torch.nn.Identity()
    mean, std = torch.tensor(IMAGENET)
    expected = theirs(((frames / 255 - mean) / std).permute(0, 3, 1, 2)).mean(dim=0)
    torch.testing.assert_close(backbone.embed(frames[None])["global"][0], expected, rtol=1e-3, atol=1e-3)


def test_published_flow_weights_are_refused_before_they_are_downloaded():
    with pytest.raises(UserError, match="optical flow"):
        pin_backbone("deepmind/i3d_flow_imagenet")


def test_a_flow_teacher_is_refused(tmp_path):
    write_clips(tmp_path / "clips", range(1))
    with pytest.raises(UserError, match="optical flow"):
        fit(tmp_path / "clips", tmp_path / "run", backbone=save_student(tmp_path, modality="flow"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["motion_net_small", "s3dg_slim"])
def test_the_onnx_export_includes_the_experiment(name, tmp_path):
    write_clips(tmp_path / "clips", range(6))
    model = fit(tmp_path / "clips", tmp_path / "run", backbone=save_student(tmp_path, name), cores=1).model
    assert "appearance" in model.config.encoders
    model.export(tmp_path / "export")
    video = tmp_path / "clips/rise/rise00x.mp4"
    (exported,) = script_probabilities(tmp_path / "export", [video], model.classes)
    np.testing.assert_allclose(exported, model.predict(video).probabilities, atol=0.01)


@pytest.mark.parametrize("metadata", [{}, {"config": {"modality": "rgb"}}])
def test_weights_that_do_not_come_from_an_experiment_are_refused(metadata, tmp_path):
    save_weights(tmp_path / "foreign.safetensors", {"weight": torch.zeros(1)}, metadata)
    with pytest.raises(UserError, match=r"foreign\.safetensors"):
        pin_backbone(str(tmp_path / "foreign.safetensors"))


def test_only_the_pooled_features_get_a_logistic_head_and_detect_unfamiliar_clips(tmp_path):
    heads = AppearanceEncoder(EncoderOptions(backbone=str(save_student(tmp_path)))).outputs
    assert [name for name, head in heads.items() if head.logistic] == ["global"]
    assert [name for name, head in heads.items() if head.familiarity] == ["global"]


def test_an_edit_to_the_network_of_an_experiment_changes_the_key_of_its_features(tmp_path, monkeypatch):
    options = FitOptions(labels="clips", backbone=str(save_student(tmp_path)))
    before = with_encoders(SPEC, options).encoders

    lock = fingerprint.read_lock()
    lock["sources"]["pipeline_lib.models.motion_net"] = "before the edit"
    monkeypatch.setattr(fingerprint, "read_lock", lambda: lock)
    # A new process would not have cached the digest.
    monkeypatch.setattr(base, "_code_digest", base._code_digest.__wrapped__)
    assert with_encoders(SPEC, options).encoders["appearance"].key != before["appearance"].key


def test_an_experiment_never_runs_in_int8(tmp_path):
    options = FitOptions(labels="clips", backbone=str(save_student(tmp_path)))
    spec = with_encoders(SPEC, options)
    assert (sorted(spec.encoders), spec.encoder_options.int8) == (["appearance", "motion"], False)
    with pytest.raises(UserError, match="int8"):
        with_encoders(SPEC, options.model_copy(update={"int8": True}))


def test_a_frame_network_returns_its_pooled_last_and_middle_layers(monkeypatch):
    num_frames = 24
    meter = color_meter({"num_frames": num_frames})
    meter.model.input = ClipInput(3, None)
    for stage in meter.model.stages.values():
        stage.register_forward_hook(lambda _, __, colors: colors + 1)
    monkeypatch.setattr("flowdistill.encoders.experiment.load_backbone", lambda _: (meter.model, meter.config))
    encoder = AppearanceEncoder(EncoderOptions(backbone="meter.safetensors"))
    assert [view.zoom for view in encoder.views] == [False, True]
    assert {(view.kind, view.num_frames, view.side) for view in encoder.views} == {("frames", num_frames, 32)}

    colors = torch.tensor([[255, 0, 51], [0, 204, 255], [51, 51, 0]], dtype=torch.uint8)
    views = colors.view(3, 1, 1, 1, 3).expand(3, num_frames, 32, 32, 3)
    expected = [{"global": color + 4, "middle": color + 2} for color in colors / 127.5 - 1]
    torch.testing.assert_close(encoder.encode_batch(views), expected)
    torch.testing.assert_close(encoder(views[1]), expected[1])


@pytest.mark.parametrize(("num_pairs", "num_clips", "length"), [(5, 3, 5), (16, 1, 16), (24, 1, 16)])
def test_pairs_are_distributed_round_robin_over_clips_of_equal_length(num_pairs, num_clips, length, monkeypatch):
    meter = color_meter({"num_frames": num_pairs})
    meter.model.input = ClipInput(3, takes_pairs=True)
    inputs = []
    meter.model.stages["grid8"].register_forward_pre_hook(lambda _, arguments: inputs.extend(arguments))
    monkeypatch.setattr("flowdistill.encoders.experiment.load_backbone", lambda _: (meter.model, meter.config))
    FrozenExperiment(meter.path).embed(torch.arange(32).view(1, 16, 2, 1, 1).expand(-1, -1, -1, 6, 8))

    (clips,) = inputs
    assert clips.shape == (num_clips, 3, 2 * length, 32, 32)
    frames = (127.5 * (clips[:, 0, :, 0, 0] + 1)).round().view(num_clips, length, 2)
    assert frames.transpose(0, 1).flatten().tolist() == list(range(2 * length * num_clips))


def test_a_backbone_is_found_by_name_or_folder_and_identified_by_its_content(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    weights = save_student(Path("output")).absolute()
    for name in ("student", weights, weights.parent, weights.parent.parent):
        assert pin_backbone(str(name)) == str(weights)
    for name in ("teacher", "teacher.safetensors"):
        with pytest.raises(UserError, match=name):
            pin_backbone(name)

    original = backbone_digest(str(weights))
    load_model(weights).export("export", onnx=False, pytorch=False)
    assert fetch_backbone("export", original) == Path("export/model.safetensors")
    set_variances(weights, 0.2)
    for name, expected in {"student": original, "export": backbone_digest(str(weights))}.items():
        with pytest.raises(UserError, match="changed"):
            fetch_backbone(name, expected)


def test_a_hub_model_folder_is_not_mistaken_for_an_experiment(tmp_path):
    for name in ("config.json", "preprocessor_config.json"):
        (tmp_path / name).write_text("{}")
    save_weights(tmp_path / "model.safetensors", {"weight": torch.zeros(1)}, {})
    assert (
        Path(pin_backbone(str(tmp_path))) == fetch_backbone(str(tmp_path), backbone_digest(str(tmp_path))) == tmp_path
    )


@pytest.mark.slow
def test_a_hub_backbone_gets_two_views_of_a_clip(tmp_path):
    backbone = tiny_backbone("vit", tmp_path)
    clips = AppearanceEncoder(EncoderOptions(backbone=backbone, int8=False))
    assert [view.zoom for view in clips.views] == [False, True]
    assert [name for name, head in clips.outputs.items() if head.logistic and head.familiarity] == ["global"]

"""Test pretrained backbones against the preprocessing and forward passes of transformers and timm."""

from pathlib import Path

import numpy as np
import pytest
import torch
from tiny_backbones import FAMILIES, SIDE, tiny_backbone

from flowdistill import create_model
from pipeline_lib.config.model_options import DEFAULT_BACKBONE
from pipeline_lib.loading.batches import normalize_rgb
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.utils.errors import UserError

pytestmark = pytest.mark.slow


def embed(name: str, frames: np.ndarray) -> list[torch.Tensor]:
    from pipeline_lib.models.backbone import FrozenBackbone

    with torch.no_grad():
        return list(FrozenBackbone(name, int8=False)(torch.from_numpy(frames)).values())


def noise(num_frames: int, side: int) -> np.ndarray:
    return np.random.default_rng(0).integers(0, 256, (num_frames, side, side, 3), dtype=np.uint8)


@pytest.mark.parametrize("family", FAMILIES)
def test_each_family_gets_its_own_preprocessing_and_can_be_trained(family: str, tmp_path: Path) -> None:
    import transformers

    name, frames = tiny_backbone(family, tmp_path), noise(4, SIDE)
    model = create_model("hub", num_classes=3, backbone=name)
    inputs: list[torch.Tensor] = []
    model.stages["features"][0].model.register_forward_pre_hook(
        lambda _, args, kwargs: inputs.append([*args, *kwargs.values()][0]), with_kwargs=True
    )
    logits = model(normalize_rgb(torch.from_numpy(np.stack([frames, frames[::-1]]))))
    auto = transformers.AutoVideoProcessor if family == "vjepa2" else transformers.AutoImageProcessor
    processed = auto.from_pretrained(name)(list(frames), do_resize=False, return_tensors="pt")
    expected = next(iter(processed.values())).reshape(4, 3, SIDE, SIDE)
    torch.testing.assert_close(inputs[0].reshape(2, 4, 3, SIDE, SIDE)[0], expected, atol=1e-4, rtol=0)
    logits.square().sum().backward()
    assert logits.shape == (2, 3)
    assert [name for name, weight in model.named_parameters() if weight.requires_grad and weight.grad is None] == []
    assert len(embed(name, frames)) == (3 if family in ("vit", "clip", "resnet", "xclip", "vjepa2") else 1)
    with torch.device("meta"):
        assert create_model("hub", backbone=name).endpoint_shapes()["features"][1:] == (1, 1, 1)


@pytest.mark.parametrize("family", [family for family in FAMILIES if family != "resnet"])
def test_an_intermediate_endpoint_keeps_the_time_and_position_of_each_patch(family: str, tmp_path: Path) -> None:
    model = create_model("hub", num_classes=3, backbone=tiny_backbone(family, tmp_path)).eval()
    clips = torch.zeros(2, 3, 4, SIDE, SIDE)
    clips[1, :, -1, :16, 16:] = 1
    outputs = model.forward_features(clips, ["stage1", "stage4", "logits"])
    torch.testing.assert_close(outputs["logits"], model(clips))

    assert outputs["stage4"].requires_grad and not outputs["stage4"].equal(outputs["stage1"])
    change = (outputs["stage4"][1] - outputs["stage4"][0]).norm(dim=0)
    assert change.shape in ((4, 2, 2), (2, 2, 2))
    assert change[-1, 0, 1] == change.max()


def test_the_stages_of_a_timm_resnet_are_its_four_layers() -> None:
    shapes = create_model("hub", backbone="timm/resnet18.a1_in1k").endpoint_shapes(num_frames=2)
    assert list(shapes.values())[:4] == [(64, 2, 56, 56), (128, 2, 28, 28), (256, 2, 14, 14), (512, 2, 7, 7)]


def test_timm_features_are_the_mean_over_frames() -> None:
    import timm

    model, frames = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=0).eval(), noise(2, 224)
    mean, std = (torch.tensor(model.pretrained_cfg[key]).view(3, 1, 1) for key in ("mean", "std"))
    expected = model((torch.from_numpy(frames).permute(0, 3, 1, 2) / 255 - mean) / std).mean(dim=0)
    torch.testing.assert_close(embed("timm/resnet18.a1_in1k", frames)[0], expected, atol=1e-3, rtol=1e-3)


def test_xclip_matches_the_reference_video_features() -> None:
    from transformers import AutoImageProcessor, XCLIPModel

    folder, frames = fetch(DEFAULT_BACKBONE), noise(8, 224)
    pixels = AutoImageProcessor.from_pretrained(folder)(list(frames), return_tensors="pt")["pixel_values"]
    with torch.no_grad():
        expected = XCLIPModel.from_pretrained(folder).eval().get_video_features(pixels).pooler_output[0]
    torch.testing.assert_close(embed(DEFAULT_BACKBONE, frames)[0][-len(expected) :], expected, atol=1e-2, rtol=1e-3)


def test_int8_layers_match_onnxruntime_quantization(tmp_path: Path) -> None:
    import onnxruntime
    from onnxruntime.quantization import quantize_dynamic

    from pipeline_lib.models.backbone import Int8Linear

    torch.manual_seed(0)
    linear = torch.nn.Linear(64, 32).eval()
    features = torch.randn(2, 5, 64)
    output = Int8Linear(linear)(features)
    assert 0 < (output - linear(features)).abs().max() < 0.05

    torch.onnx.export(linear, (features,), input_names=["x"], verbose=False).save(tmp_path / "float.onnx")
    quantize_dynamic(tmp_path / "float.onnx", tmp_path / "reference.onnx", per_channel=True, reduce_range=True)
    torch.onnx.export(Int8Linear(linear).eval(), (features,), input_names=["x"]).save(tmp_path / "ours.onnx")
    # The reference's quantized weights go up to 64, and ours to 63.
    for name, tolerance in (("reference", 0.03), ("ours", 1e-6)):
        (expected,) = onnxruntime.InferenceSession(tmp_path / f"{name}.onnx").run(None, {"x": features.numpy()})
        np.testing.assert_allclose(output, expected, atol=tolerance)


@pytest.mark.parametrize("family", FAMILIES)
def test_int8_features_are_close_and_do_not_depend_on_the_batch(family: str, tmp_path: Path) -> None:
    from pipeline_lib.models.backbone import FrozenBackbone

    name = tiny_backbone(family, tmp_path)
    clip = torch.from_numpy(noise(4, SIDE))
    backbone = FrozenBackbone(name, int8=True)
    features = backbone(clip)["global"]
    assert torch.cosine_similarity(features, embed(name, clip.numpy())[0], dim=0) > 0.99
    assert backbone.embed(torch.stack([clip // 4, clip]))["global"][1].equal(features)


def test_a_rotation_keeps_outlier_channels_from_ruining_int8() -> None:
    from pipeline_lib.models.backbone import Int8Linear, RotatedInt8Linear

    torch.manual_seed(0)
    linear = torch.nn.Linear(64, 32).requires_grad_(False)
    linear.weight[:, 5] /= 50
    features = torch.randn(40, 64)
    features[:, 5] *= 50
    plain, rotated = ((layer(linear)(features) - linear(features)).std() for layer in (Int8Linear, RotatedInt8Linear))
    assert rotated < plain / 5


def test_playing_a_clip_backward_negates_the_trend_of_an_image_model(tmp_path: Path) -> None:
    name = tiny_backbone("vit", tmp_path)
    frames = noise(4, SIDE)
    _, moving, trend = embed(name, frames)
    _, reversed_moving, reversed_trend = embed(name, frames[::-1].copy())
    assert trend.abs().max() > 0.01
    torch.testing.assert_close(reversed_moving, moving)
    torch.testing.assert_close(reversed_trend, -trend)


def test_dinov2_gives_the_class_token_and_the_mean_token() -> None:
    assert [len(part) for part in embed("facebook/dinov2-small", noise(1, 224))] == [2 * 384, 384, 2 * 384]


@pytest.mark.parametrize("as_tokens", [False, True])
def test_motion_pooling_weights_positions_by_their_squared_frame_differences(as_tokens: bool) -> None:
    from pipeline_lib.models.backbone import motion_pool

    maps = torch.randn(2, 3, 5, 2, 2, generator=torch.Generator().manual_seed(0))
    patches = ((maps - maps.mean(2, keepdim=True)) / maps.std(2, correction=0, keepdim=True)).mean(dim=1)
    video = torch.zeros(2, 3, 3, 8, 8)
    video[0, 1, :, :4, 4:], video[0, 1, :, 4:, :4] = 1, 2
    features = maps.flatten(0, 1)
    if as_tokens:
        features = torch.cat([torch.ones(6, 1, 5), features.flatten(2).transpose(1, 2)], dim=1)
    moving, still = motion_pool(features, video).mean(dim=1)
    torch.testing.assert_close(moving, (patches[0, :, 0, 1] + 4 * patches[0, :, 1, 0]) / 5, atol=1e-3, rtol=0)
    torch.testing.assert_close(still, patches[1].mean(dim=(1, 2)), atol=1e-3, rtol=0)


def test_pickled_or_incomplete_weights_are_refused(tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file

    name, path = tiny_backbone("vit", tmp_path), tmp_path / "model.safetensors"
    tensors = {key: tensor.clone() for key, tensor in load_file(path).items()}
    save_file({key: tensor for key, tensor in tensors.items() if "cls_token" not in key}, path)
    with pytest.raises(UserError, match="cls_token"):
        embed(name, noise(1, SIDE))
    path.unlink()
    torch.save(tensors, tmp_path / "pytorch_model.bin")
    with pytest.raises(UserError, match="safetensors"):
        embed(name, noise(1, SIDE))


def test_vjepa_is_pooled_where_each_time_step_moves(tmp_path: Path) -> None:
    from pipeline_lib.models.backbone import FrozenBackbone

    network = FrozenBackbone(tiny_backbone("vjepa2", tmp_path), int8=False)
    tokens = []
    network.backbone.model.encoder.layer[0].register_forward_hook(lambda _, __, output: tokens.append(output[0][0]))
    # The first of four patches changes in the first time step, and the last one in the second.
    frames = torch.zeros(4, SIDE, SIDE, 3, dtype=torch.uint8)
    frames[0, :16, :16] = frames[3, 16:, 16:] = 255
    features = network(frames)

    first, *_, last = torch.nn.functional.layer_norm(tokens[0], [24])
    torch.testing.assert_close(features["moving"][:24], (first + last) / 2, atol=1e-4, rtol=0)
    torch.testing.assert_close(features["trend"], (first - last) / 8**0.5, atol=1e-4, rtol=0)

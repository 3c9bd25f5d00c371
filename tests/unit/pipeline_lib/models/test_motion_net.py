"""Test two-phase distillation and its components: frame pairs, compressed flow and the motion network."""

import cv2
import numpy as np
import pytest
import torch
from bare_objectives import objective_of

from flowdistill import compute_flow, create_model
from pipeline_lib.config.data import Motion
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.objectives import StemDistillation
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.augmentations import mix_colors
from pipeline_lib.loading.sampling import StoredVideo, num_uniform, random_request, video_requests
from pipeline_lib.motion.quantize import Quantization
from pipeline_lib.objectives.base import TrainModule


def test_dis_recovers_a_shift() -> None:
    texture = cv2.GaussianBlur(np.random.default_rng(0).integers(0, 256, (80, 100, 3), dtype=np.uint8), (0, 0), 1.5)
    frames = np.stack([texture[10:70, 10:90], texture[11:71, 8:88]])
    assert compute_flow(frames, "dis")[0].flatten(1).median(dim=1).values.tolist() == pytest.approx([2, -1], abs=0.05)


def test_compressed_flow_keeps_slow_and_fast_motion_and_removes_camera_motion() -> None:
    flow = torch.zeros(1, 2, 8, 8)
    flow[0, :, 0, :3] = torch.tensor([[0.05, -1.0, 12.0], [0.0, 0.5, -5.0]])
    quantization = Quantization.of(Motion(method="dis", bound=16, subtract_median=True, compress=0.05))
    stored = quantization.quantize(flow + torch.tensor([3.0, -2.0]).view(2, 1, 1)).numpy()
    np.testing.assert_allclose(quantization.dequantize(stored), flow, rtol=0.03, atol=0.006)
    assert quantization.normalize(stored)[0, 0, 0, 2] == pytest.approx(12 / 13**0.5 / 4, abs=0.005)


@pytest.mark.parametrize("length", [3, 9, 40])
def test_rgb_pairs_are_aligned_with_the_flow(length: int) -> None:
    sampling = SamplingConfig(num_frames=4, spacing="segments", frame_offset=2, crop=16, short_side=(16, 16))
    video = StoredVideo(0, length, 16, 16)
    evaluated = video_requests(EvalConfig(num_clips=3), sampling, video)
    for request in (*evaluated, random_request(sampling, np.full(num_uniform(sampling), 0.999), video, 0, 0, False)):
        pairs = request.as_pairs(length).indices(length).reshape(4, 2)
        assert (pairs == request.indices(length)[:, None] + [0, 2]).all()
    assert len({request.frames for request in evaluated}) == (1 if length == 3 else 3)


def test_color_mixing_is_one_affine_map_per_clip() -> None:
    clip = np.random.default_rng(0).integers(100, 156, (4, 5, 6, 3), dtype=np.uint8)
    pixels, contrasts = np.column_stack([clip.reshape(-1, 3), np.ones(120)]), []
    for seed in range(20):
        mixed = mix_colors(clip, np.random.default_rng(seed)).reshape(-1, 3)
        matrix = np.linalg.lstsq(pixels, mixed)[0]
        np.testing.assert_allclose(pixels @ matrix, mixed, atol=0.7)
        contrasts.append(matrix[:3].sum(axis=0).mean())
    assert min(contrasts) < 0 < max(contrasts) and np.abs(np.log(np.abs(contrasts))).max() < 0.52


@pytest.mark.parametrize(
    ("name", "options", "endpoints", "stem"),
    [
        ("motion_net_small", {}, ["block1", "stem"], ("stages.stem.",)),
        (
            "s3dg_slim",
            {"depth_multiplier": 0.1},
            ["Conv2d_2b_1x1", "Mixed_3b"],
            ("stages.Conv2d_1a", "stages.Conv2d_2b"),
        ),
        pytest.param("r2plus1d_18", {}, ["conv1", "conv2_x"], ("stages.conv1.",), marks=pytest.mark.slow),
    ],
)
def test_phase_one_changes_only_the_stem(name: str, options: dict, endpoints: list[str], stem: tuple[str, ...]) -> None:
    torch.manual_seed(0)
    student, teacher = (create_model(name, num_classes=3, in_channels=channels, **options) for channels in (3, 2))
    objective = objective_of(StemDistillation(endpoints=endpoints))
    module, before = objective.attach(student).train(), {key: x.clone() for key, x in student.state_dict().items()}
    batch = {
        "rgb": torch.randn(2, 3, 8 if student.input.takes_pairs else 4, 32, 32),
        "flow": torch.randn(2, 2, 4, 32, 32),
    }
    objective.calibrate(TrainModule(teacher).eval(), [{"flow": clip[None]} for clip in batch["flow"]])
    losses = objective.losses(module, batch, TrainModule(teacher).eval())
    features, target = module(batch["rgb"], (endpoints[0],)), teacher.forward_features(batch["flow"], endpoints)
    variance = target[endpoints[0]].var(correction=0).clamp(1e-6)
    expected = (features[endpoints[0]] - target[endpoints[0]]).square().mean() / variance
    torch.testing.assert_close(losses[endpoints[0]], expected)
    # Other clips than those of the calibration have another variance.
    faster = batch | {"flow": 5 * batch["flow"]}
    deviations = teacher.forward_features(faster["flow"], endpoints)[endpoints[0]] - target[endpoints[0]].mean()
    trivial = objective.losses(module, faster, TrainModule(teacher).eval())[f"{endpoints[0]}_trivial"]
    torch.testing.assert_close(trivial, deviations.square().mean() / variance)

    losses["total"].backward()
    torch.optim.SGD(module.parameters(), lr=0.1).step()
    changed = {key for key, tensor in student.state_dict().items() if not torch.equal(tensor, before[key])}
    assert changed and all(key.startswith(stem) for key in changed)

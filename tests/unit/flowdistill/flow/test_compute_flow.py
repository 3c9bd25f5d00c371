"""Test that ``compute_flow`` gives the same flow for every form of the same frames."""

import cv2
import numpy as np
import pytest
import torch

from flowdistill import UserError, compute_flow

SHIFTS = (1, -2)
"""Pixels per frame by which each clip moves to the right."""


@pytest.fixture(scope="module")
def gray() -> torch.Tensor:
    """Render uint8 (B, T, H, W) clips of a moving texture."""
    texture = cv2.GaussianBlur(np.random.default_rng(0).integers(0, 256, (40, 48), np.uint8), (0, 0), 1.2)
    return torch.tensor(np.array([[np.roll(texture, shift * t, axis=1) for t in range(4)] for shift in SHIFTS]))


def test_each_clip_of_a_batch_gets_its_own_flow(gray: torch.Tensor) -> None:
    flow = compute_flow(gray, "dis", layout="BTHW")
    assert (flow.shape, flow.dtype) == ((2, 3, 2, 40, 48), torch.float32)
    expected = torch.tensor([[[shift, 0.0]] * 3 for shift in SHIFTS])
    torch.testing.assert_close(flow.flatten(3).median(dim=3).values, expected, atol=0.1, rtol=0)


@pytest.mark.parametrize("channels", [1, 3])
@pytest.mark.parametrize("dtype", [torch.uint8, torch.float16, torch.float64])
def test_the_layout_and_the_dtype_do_not_change_the_flow(gray: torch.Tensor, channels: int, dtype: torch.dtype) -> None:
    expected = compute_flow(gray, "dis", layout="BTHW")
    clips = gray[..., None].repeat(1, 1, 1, 1, channels)
    if dtype != torch.uint8:
        clips = (clips / 255).to(dtype).requires_grad_()

    for batch in (clips, clips.movedim(4, 2), clips.movedim(4, 1), clips.detach().numpy()[..., ::-1]):
        assert torch.equal(compute_flow(batch, "dis"), expected)
    for video in (clips[1], clips[1].movedim(3, 1), clips[1, ..., 0]):
        assert torch.equal(compute_flow(video, "dis"), expected[1])
    assert torch.equal(compute_flow(clips[1].movedim(3, 0), "dis", layout="CTHW"), expected[1])


@pytest.mark.parametrize(
    ("frames", "layout"),
    [
        (torch.rand(2, 3, 3, 16, 16), None),
        (torch.rand(2, 5, 16, 16), None),
        (torch.rand(16, 16, 3), None),
        (torch.rand(4, 16, 16) - 0.5, None),
        (torch.rand(4, 16, 16) * 255, None),
        (torch.full((4, 16, 16), torch.nan), None),
        (torch.zeros(4, 16, 16, dtype=torch.int64), None),
        (torch.rand(4, 16, 16), "BTHW"),
        (torch.rand(4, 2, 16, 16), "TCHW"),
        (torch.rand(0, 4, 16, 16), "BTHW"),
    ],
)
def test_ambiguous_or_invalid_frames_are_refused(frames: torch.Tensor, layout: str | None) -> None:
    with pytest.raises(UserError):
        compute_flow(frames, "dis", layout=layout)

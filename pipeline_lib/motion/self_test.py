"""Compare a GPU's optical flow with the CPU's before anything is computed with it."""

import cv2
import numpy as np
import torch

from pipeline_lib.config.data import Motion
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.utils.errors import UserError

SHIFT = 2
"""Motion of the test video, in pixels per frame to the right."""


def moving_texture(num_frames: int, height: int, width: int) -> np.ndarray:
    """Return uint8 (T, H, W, 3) frames of a smooth random texture that moves by ``SHIFT``."""
    full_width = width + SHIFT * num_frames
    noise = np.random.default_rng(0).integers(0, 256, (height // 8 + 2, full_width // 8 + 2, 3), np.uint8)
    texture = cv2.resize(noise, (full_width, height), interpolation=cv2.INTER_CUBIC)
    return np.stack([np.roll(texture, SHIFT * t, axis=1)[:, -width:] for t in range(num_frames)])


def check_flow(flow: torch.Tensor, expected: torch.Tensor, tolerance: float, name: str, reference: str) -> str:
    """Describe the mean endpoint error of a flow field in a sentence.

    Args:
        flow: (N, 2, H, W) in pixels.
        expected: The right flow, broadcastable to ``flow``.
        tolerance: The largest acceptable error, in pixels.
        name: What to call ``flow``.
        reference: What to call ``expected``.

    Raises:
        UserError: If the error is larger, or not finite.
    """
    error = float((flow - expected).norm(dim=1).mean())
    if not error <= tolerance:
        raise UserError(
            f"{name} is {error:.3f} px from {reference}, more than {tolerance} px. Do not extract flow with this "
            "installation: try another node, driver or build of torch, and check it with `flowdistill doctor`."
        )
    return f"{name} is within {error:.3f} px of {reference}"


def check_against_cpu(kind: Motion, method: MotionMethod, num_pairs: int, height: int, width: int) -> str:
    """Run one batch as a long job does, from a CUDA graph if there is one, and compare two pairs with the CPU's.

    The video is synthetic: a black one would pass any test, and across a cut rounding decides the flow.

    Args:
        kind: The motion's config.
        method: Its method on the GPU.
        num_pairs: The batch size. The first and the last pair are compared.
        height: Frame height in pixels.
        width: Frame width in pixels.

    Returns:
        The result in a sentence.

    Raises:
        UserError: If they differ by more than the method's ``gpu_tolerance``.
    """
    method = method.source
    frames = moving_texture(num_pairs + 1, height, width)
    if not method.color:
        frames = frames[..., 0].copy()

    # The graph is captured on the opposite motion, so a replay that ignores its input fails.
    for _ in range(method.warmup_calls):
        method.motion(frames[::-1].copy(), 1)
    flow = method.motion(frames, 1).cpu()[[0, -1]]

    reference = create_method(kind, torch.device("cpu"), 1).source
    # RAFT's `compile` would take minutes here.
    with torch.compiler.set_stance("force_eager"):
        expected = torch.cat([reference.motion(frames[:2], 1), reference.motion(frames[-2:], 1)])
    return check_flow(flow, expected, method.gpu_tolerance, f"{kind.method} on the GPU", "the CPU's")

"""RAFT optical flow (Teed and Deng, "RAFT: Recurrent All-Pairs Field Transforms for Optical Flow", ECCV 2020).

Uses torchvision's models with a faster forward pass that matches theirs up to rounding:

- Each frame is encoded once, although it belongs to two pairs.
- The context term of the update is computed once per pair (``raft.update``).
- Only the last iteration is upsampled.
- Feature maps are channels-last, and the lookup is JIT-compiled on the CPU (``raft.lookup``).

With autocast (the default on GPUs), the encoders and update block run in 16 bits. Coordinates and the correlation
lookup stay in float32.
"""

import copy
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
import torchvision
from torch import nn
from torchvision.models.optical_flow._utils import make_coords_grid, upsample_flow

from pipeline_lib.config.data import Motion
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.motions import RAFTParameters
from pipeline_lib.models.pretrained.raft import load_weights
from pipeline_lib.motion.base import pair_indices
from pipeline_lib.motion.quantize import Quantization
from pipeline_lib.motion.raft.lookup import CorrelationPyramid
from pipeline_lib.motion.raft.update import UpdateStep

logger = logging.getLogger(__name__)

# The encoders have stride 8 and the coarsest of the four correlation levels must be at least 2×2, so torchvision
# rejects inputs below 128 px (older versions returned NaN, pytorch/vision#7338).
STRIDE = 8
MIN_SIDE = 128


def pad_frames(frames: torch.Tensor) -> tuple[torch.Tensor, tuple[int, int]]:
    """Replicate-pad (N, 3, H, W) frames symmetrically to a multiple of 8 and at least 128 px.

    Returns:
        The padded frames and the (top, left) padding.
    """
    height, width = frames.shape[-2:]
    rows = max(MIN_SIDE, -(-height // STRIDE) * STRIDE) - height
    columns = max(MIN_SIDE, -(-width // STRIDE) * STRIDE) - width
    top, left = rows // 2, columns // 2
    if rows == 0 and columns == 0:
        return frames, (0, 0)
    return F.pad(frames, (left, columns - left, top, rows - top), mode="replicate"), (top, left)


class _FrameNorm(nn.Module):
    """InstanceNorm that runs as BatchNorm for batch size 1, which avoids a copy in channels-last format."""

    def __init__(self, eps: float) -> None:
        super().__init__()
        self.eps = eps

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        """Normalize maps (B, C, H, W) over H and W."""
        if len(maps) > 1:
            return F.instance_norm(maps, eps=self.eps)
        return F.batch_norm(maps, None, None, training=True, eps=self.eps)


def _norm_frames(module: nn.Module) -> None:
    """Replace every InstanceNorm2d with ``_FrameNorm``, in place."""
    for name, child in module.named_children():
        if isinstance(child, nn.InstanceNorm2d):
            setattr(module, name, _FrameNorm(child.eps))
        else:
            _norm_frames(child)


class RAFT:
    """RAFT inference on a video, encoding each frame once.

    Args:
        parameters: Model size, pretrained weights and number of iterations.
        device: Device to run on.
        num_threads: Number of CPU threads, each processing its own pairs.

    Raises:
        UserError: If the weights are missing or do not match the model.
    """

    def __init__(self, parameters: RAFTParameters, device: torch.device, num_threads: int = 1) -> None:
        build = getattr(torchvision.models.optical_flow, f"raft_{parameters.model}")
        model: Any = build(weights=None)
        self.digest = load_weights(model, parameters)
        self.network = model.eval().requires_grad_(False).to(device, memory_format=torch.channels_last)
        self.iterations = parameters.iterations
        self._device = device
        self._autocast = getattr(torch, parameters.autocast if device.type == "cuda" else parameters.autocast_cpu)
        cpu_bf16 = device.type == "cpu" and self._autocast == torch.bfloat16
        if cpu_bf16 and not torch.ops.mkldnn._is_mkldnn_bf16_supported():
            message = "this CPU has no native bfloat16; `autocast_cpu: float32` is about eight times as fast"
            logger.warning(f"warning: {message}")
        self._num_hidden = int(model.update_block.hidden_state_size)
        self._encode, self._context = self.network.feature_encoder, self.network.context_encoder
        if device.type == "cpu":
            _norm_frames(self._encode)
        step: Any = UpdateStep(self.network.update_block, self._context.output_dim - self._num_hidden)
        self._fixed, self._update = step.fixed, step
        # Parallelize over pairs on the CPU, since intra-op threads would synchronize after every small op. This also
        # makes results independent of the thread count. torch.compile requires a single thread.
        self._has_threads = device.type == "cpu" and not parameters.compile
        self.num_threads = num_threads if self._has_threads else 1
        if parameters.compile:
            # Use dynamic shapes, because frame sizes vary and torch stops after eight recompilations.
            self._encode, self._context, self._update = (
                torch.compile(part, dynamic=True) for part in (self._encode, self._context, self._update)
            )

    def _reduced(self) -> torch.autocast:
        return torch.autocast(self._device.type, self._autocast, enabled=self._autocast != torch.float32)

    def features(self, frames: torch.Tensor) -> torch.Tensor:
        """Encode (N, 3, H, W) frames in [−1, 1] to float32 (N, C, H/8, W/8) features."""
        with self._reduced():
            features: torch.Tensor = self._encode(frames.contiguous(memory_format=torch.channels_last))
        return features.float().contiguous()

    def from_features(self, frames: torch.Tensor, first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        """Estimate float32 (N, 2, H, W) flow from two feature maps. ``frames`` are the source frames."""
        model = self.network
        # Copy the block so the model does not keep the correlation volume alive after an OOM.
        corr_block = copy.copy(model.corr_block)
        look_up = corr_block.index_pyramid
        if self._device.type == "cpu":
            look_up = CorrelationPyramid(first, second, corr_block.num_levels, corr_block.radius).look_up
        else:
            corr_block.build_pyramid(first, second)
        with self._reduced():
            encoded = self._context(frames.contiguous(memory_format=torch.channels_last))
            hidden, context = torch.split(encoded, [self._num_hidden, encoded.shape[1] - self._num_hidden], dim=1)
            hidden, context_terms = torch.tanh(hidden), self._fixed(F.relu(context))
        height, width = first.shape[-2:]
        coords0 = make_coords_grid(len(first), height, width).to(self._device)
        coords1 = coords0
        for _ in range(self.iterations):
            correlation = look_up(coords1)
            with self._reduced():
                hidden, delta_flow = self._update(hidden, context_terms, correlation, coords1 - coords0)
            coords1 = coords1 + delta_flow.float()
        corr_block.corr_pyramid = []
        with self._reduced():
            mask = None if model.mask_predictor is None else model.mask_predictor(hidden)
        flow: torch.Tensor = upsample_flow(flow=coords1 - coords0, up_mask=None if mask is None else mask.float())
        return flow

    def pairs(self, frames: torch.Tensor, pairs: list[tuple[int, int]], batch: int) -> torch.Tensor:
        """Estimate the flow between pairs of frames.

        Args:
            frames: uint8 or float (N, 3, H, W) RGB in [0, 255], of any size.
            pairs: (source, target) frame indices.
            batch: Batch size.

        Returns:
            float32 (len(pairs), 2, H, W).
        """
        height, width = frames.shape[-2:]
        with torch.inference_mode():
            padded, (top, left) = pad_frames(frames.to(self._device).float() / 127.5 - 1)

        def encoded(start: int) -> torch.Tensor:
            return self.features(padded[start : start + batch])

        def field(start: int) -> torch.Tensor:
            first, second = (list(side) for side in zip(*pairs[start : start + batch], strict=True))
            flow = self.from_features(padded[first], features[first], features[second])
            return flow[..., top : top + height, left : left + width]

        features = torch.cat(self._map(encoded, range(0, len(padded), batch)))
        return torch.cat(self._map(field, range(0, len(pairs), batch)))

    def _map(self, function: Callable[[int], torch.Tensor], starts: range) -> list[torch.Tensor]:
        """Map ``function`` over batch offsets in inference mode, using a thread pool on the CPU."""

        def call(start: int) -> torch.Tensor:
            with torch.inference_mode():
                return function(start)

        if not self._has_threads:
            return [call(start) for start in starts]
        with ThreadPoolExecutor(self.num_threads, initializer=torch.set_num_threads, initargs=(1,)) as pool:
            return list(pool.map(call, starts))


class RAFTMethod:
    """RAFT as a ``MotionMethod`` on RGB frames."""

    color = True
    versions = ("torchvision",)

    def __init__(self, kind: Motion, device: torch.device, num_threads: int) -> None:
        params = parsed(RAFTParameters, kind.parameters, f"motion method {kind.method}: parameters")
        self._raft = RAFT(params, device, num_threads)
        self.parameters: dict[str, object] = params.model_dump() | {"weights_sha256": self._raft.digest}
        self.quantization = Quantization.of(kind)
        self._device = device

    def _batch(self, height: int, width: int) -> int:
        """Return the batch size: 32 at 340×256 on a GPU, and 1 on the CPU to stay in cache."""
        if self._device.type == "cpu":
            return 1
        # The correlation volume is quadratic in the frame area.
        area = max(height, MIN_SIDE) * max(width, MIN_SIDE) / (340 * 256)
        return max(1, min(64, round(32 / max(area, area**2))))

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return two batches on a GPU and at least 16 pairs on the CPU, to amortize re-encoding boundary frames."""
        return max(16, 4 * self._raft.num_threads) if self._device.type == "cpu" else 2 * self._batch(height, width)

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """See ``methods.MotionMethod``."""
        rgb = torch.from_numpy(frames).permute(0, 3, 1, 2)
        # The caller halves the number of pairs after an OOM, so the batch size must shrink with it.
        num_pairs = len(frames) - abs(frame_offset)
        batch = min(self._batch(*frames.shape[1:3]), num_pairs)
        return self._raft.pairs(rgb, pair_indices(len(frames), frame_offset), batch)


def create(kind: Motion, device: torch.device, num_threads: int) -> RAFTMethod:
    """Create the RAFT method."""
    return RAFTMethod(kind, device, num_threads)

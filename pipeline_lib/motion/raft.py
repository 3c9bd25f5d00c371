"""RAFT optical flow (Teed and Deng, "RAFT: Recurrent All-Pairs Field Transforms for Optical Flow", ECCV 2020).

Uses torchvision's models with a faster forward pass that matches theirs up to rounding:

- Each frame is encoded once, although it belongs to two pairs.
- The context term of the update is computed once per pair (``_ConvGRU``).
- Only the last iteration is upsampled.
- Feature maps are channels-last, and the lookup is JIT-compiled on the CPU (``CorrelationPyramid``).

With autocast (the default on GPUs), the encoders and update block run in 16 bits. Coordinates and the correlation
lookup stay in float32.

A lookup samples a pixel's correlation at (2r + 1)² points around its estimated target. All points have the same
subpixel offset, so (2r + 2)² values and four bilinear weights suffice. torchvision's ``CorrBlock.index_pyramid`` gives
the same result but interpolates each point separately.

The ConvGRU applies three convolutions to (hidden state, context, motion features). The context is constant across
iterations and convolution is linear, so its term is computed once per pair. This saves a quarter of the GRU's compute
in the small model and a third in the large one. The z and r gates are fused into one convolution.
"""

import copy
import logging
import re
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
import torchvision
from numba import njit
from torch import nn

from pipeline_lib.artifacts.checksums import file_digest
from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import RAFTParameters
from pipeline_lib.models.pretrained.torchvision_weights import fetch
from pipeline_lib.motion.base import MotionMethod, pair_indices
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.torch_files import load_torch_file

logger = logging.getLogger(__name__)

# SHA-256 of the official checkpoints (download_models.sh in princeton-vl/RAFT).
ORIGINAL_CHECKPOINTS = {
    "fcfa4125d6418f4de95d84aec20a3c5f4e205101715a79f193243c186ac9a7e1": "raft-things.pth",
    "c7d41b9cc88442bb8aa911dbb33086dac55a226394b142937ff22d5578717332": "raft-small.pth",
}

# princeton-vl key pattern (core/raft.py, core/update.py, core/extractor.py) → torchvision key, applied in order.
_RENAMES = [
    (r"^(fnet|cnet)\.(layer\d\.\d)\.conv(\d)\.", r"\1.\2.convnormrelu\3.0."),
    (r"^(fnet|cnet)\.(layer\d\.\d)\.norm(\d)\.", r"\1.\2.convnormrelu\3.1."),
    (r"^(fnet|cnet)\.conv1\.", r"\1.convnormrelu.0."),
    (r"^(fnet|cnet)\.norm1\.", r"\1.convnormrelu.1."),
    (r"^(fnet|cnet)\.conv2\.", r"\1.conv."),
    (r"^update_block\.encoder\.convc(\d)\.", r"update_block.motion_encoder.convcorr\1.0."),
    (r"^update_block\.encoder\.convf(\d)\.", r"update_block.motion_encoder.convflow\1.0."),
    (r"^update_block\.encoder\.conv\.", r"update_block.motion_encoder.conv.0."),
    (r"^update_block\.gru\.conv([zrq])(\d)\.", r"update_block.recurrent_block.convgru\2.conv\1."),
    (r"^update_block\.gru\.conv([zrq])\.", r"update_block.recurrent_block.convgru1.conv\1."),
    (r"^update_block\.mask\.0\.", r"mask_predictor.convrelu.0."),
    (r"^update_block\.mask\.2\.", r"mask_predictor.conv."),
    (r"^fnet\.", r"feature_encoder."),
    (r"^cnet\.", r"context_encoder."),
]


def from_original(state: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
    """Convert a princeton-vl state dict to torchvision's format.

    The original registers each shortcut norm twice, as ``downsample.1`` and as the block's last ``norm``.
    """
    state = {key.removeprefix("module."): value for key, value in state.items()}
    shortcuts = {key.split(".downsample.")[0] for key in state if ".downsample.1." in key}
    renamed = {}
    for key, value in state.items():
        last_norm = re.match(r"^(.*layer\d\.\d)\.norm([34])\.", key)
        if last_norm and last_norm[1] in shortcuts:
            continue
        for pattern, replacement in _RENAMES:
            key = re.sub(pattern, replacement, key)
        renamed[key] = value
    return renamed


def load_weights(network: torch.nn.Module, parameters: RAFTParameters) -> str:
    """Load pretrained weights into torchvision's ``raft_large`` or ``raft_small`` and return the file's SHA-256."""
    path = parameters.weights_file or fetch(f"raft_{parameters.model}", parameters.weights)
    if not path.is_file():
        raise UserError(f"motion method raft: parameter `weights` names {path}, which does not exist")
    digest = file_digest(path)
    if parameters.sha256 not in (None, digest):
        raise UserError(f"{path} has the SHA-256 {digest}, not {parameters.sha256}: download it again")

    try:
        state = load_torch_file(path)
    except Exception as error:
        raise UserError(f"{path} is not a PyTorch state dictionary ({type(error).__name__})") from error

    if any("fnet." in key for key in state):
        if digest not in (parameters.sha256, *ORIGINAL_CHECKPOINTS):
            raise UserError(
                f"{path} has the SHA-256 {digest}, which is none of princeton-vl's (raft-things.pth, "
                "raft-small.pth): download it again, or set the parameter `sha256` to that digest to use this file"
            )
        state = from_original(state)
    try:
        network.load_state_dict(state)
    except RuntimeError as error:
        raise UserError(
            f"the weights {parameters.weights} do not fit raft_{parameters.model}: is it the other size? ({error})"
        ) from error
    return digest


@njit(nogil=True, cache=True, fastmath=True, error_model="numpy")
def _look_up(level, points, scale, radius, out, offset):  # type: ignore[no-untyped-def]
    """Sample ``level`` (N, H, W) around ``points`` (N, 2) · scale into ``out[:, offset:]``, with zero padding.

    As in torchvision, the outer index runs along x.
    """
    num_points, height, width = level.shape
    side = 2 * radius + 1
    patch = np.empty((side + 1, side + 1), np.float32)
    one = np.float32(1)

    for n in range(num_points):
        # Clamping is safe: beyond these bounds, all samples fall in the zero padding.
        x = min(max(points[n, 0] * scale, np.float32(-radius - 2)), np.float32(width + radius + 1))
        y = min(max(points[n, 1] * scale, np.float32(-radius - 2)), np.float32(height + radius + 1))
        fx = x - np.floor(x)
        fy = y - np.floor(y)
        left = int(np.floor(x)) - radius
        top = int(np.floor(y)) - radius

        for j in range(side + 1):
            for i in range(side + 1):
                inside = 0 <= top + j < height and 0 <= left + i < width
                patch[i, j] = level[n, top + j, left + i] if inside else np.float32(0)

        top_left = (one - fx) * (one - fy)
        top_right = fx * (one - fy)
        bottom_left = (one - fx) * fy
        bottom_right = fx * fy
        for i in range(side):
            for j in range(side):
                out[n, offset + i * side + j] = (
                    top_left * patch[i, j]
                    + top_right * patch[i + 1, j]
                    + bottom_left * patch[i, j + 1]
                    + bottom_right * patch[i + 1, j + 1]
                )


class CorrelationPyramid:
    """Multi-scale all-pairs correlation volume of two contiguous float32 (B, C, H, W) feature maps.

    Each level halves the resolution of ``second``. The lookup ``radius`` is in pixels of each level.
    """

    def __init__(self, first: torch.Tensor, second: torch.Tensor, num_levels: int, radius: int) -> None:
        self._radius = radius
        # Correlation is linear, so scale and pool the features instead of the volume.
        rows = (first / first.shape[1] ** 0.5).flatten(2).transpose(1, 2)
        self._levels = []
        for i in range(num_levels):
            if i:
                second = F.avg_pool2d(second, 2, 2)
            # Matmul as a 1×1 convolution, because oneDNN is twice as fast as MKL on AMD CPUs.
            parts = [F.conv2d(second[n : n + 1], row[:, :, None, None])[0] for n, row in enumerate(rows)]
            level = parts[0] if len(parts) == 1 else torch.cat(parts)
            self._levels.append(level.contiguous().numpy())

    def look_up(self, points: torch.Tensor) -> torch.Tensor:
        """Return channels-last (B, levels · (2r + 1)², H, W) correlations around (B, 2, H, W) points."""
        batch, _, height, width = points.shape
        flat = points.permute(0, 2, 3, 1).reshape(-1, 2).contiguous().numpy()
        window_size = (2 * self._radius + 1) ** 2
        out = np.empty((len(flat), window_size * len(self._levels)), np.float32)
        for i, level in enumerate(self._levels):
            _look_up(level, flat, np.float32(0.5**i), self._radius, out, i * window_size)
        return torch.from_numpy(out).view(batch, height, width, -1).permute(0, 3, 1, 2)


class _ConvGRU:
    """torchvision's ``ConvGRU``, with the weights of the ``num_context`` context channels split off."""

    def __init__(self, gru: Any, num_context: int) -> None:
        convs = [gru.convz, gru.convr, gru.convq]
        num_hidden = gru.convz.out_channels
        self.num_gates = 2 * num_hidden
        self.padding = gru.convz.padding
        self.bias = torch.cat([conv.bias for conv in convs])
        weight = torch.cat([conv.weight for conv in convs])
        hidden, context, motion = weight.tensor_split([num_hidden, num_hidden + num_context], dim=1)
        self.context_weight = context.contiguous(memory_format=torch.channels_last)
        weight = torch.cat([hidden, motion], 1).contiguous(memory_format=torch.channels_last)
        self.gate_weight, self.candidate_weight = torch.split(weight, self.num_gates)

    def context_term(self, context: torch.Tensor) -> torch.Tensor:
        """Compute what the context and the biases add to the (z, r) gates and the candidate."""
        return F.conv2d(context, self.context_weight, self.bias, padding=self.padding)

    def __call__(self, hidden: torch.Tensor, motion: torch.Tensor, context_term: torch.Tensor) -> torch.Tensor:
        """Compute the next hidden state."""
        gate_term, candidate_term = torch.split(context_term, self.num_gates, 1)
        gates = F.conv2d(torch.cat([hidden, motion], 1), self.gate_weight, padding=self.padding) + gate_term
        z, r = torch.sigmoid(gates).chunk(2, 1)
        inputs = torch.cat([r * hidden, motion], 1)
        candidate = F.conv2d(inputs, self.candidate_weight, padding=self.padding) + candidate_term
        # 2σ(2x) − 1 = tanh(x), and PyTorch's CPU sigmoid is 10× faster than its tanh.
        return torch.lerp(hidden, 2 * torch.sigmoid(2 * candidate) - 1, z)


# The encoders have stride 8 and the coarsest of the four correlation levels must be at least 2×2, so torchvision
# rejects inputs below 128 px (older versions returned NaN, pytorch/vision#7338).
STRIDE = 8
MIN_SIDE = 128


def pad_frames(frames: torch.Tensor) -> tuple[torch.Tensor, tuple[int, int]]:
    """Replicate-pad (N, 3, H, W) frames to a multiple of 8, at least 128 px. Also return the (top, left) padding."""
    height, width = frames.shape[-2:]
    rows = max(MIN_SIDE - height, -height % STRIDE)
    columns = max(MIN_SIDE - width, -width % STRIDE)
    top = rows // 2
    left = columns // 2
    return F.pad(frames, (left, columns - left, top, rows - top), mode="replicate"), (top, left)


def upsample_flow(flow: torch.Tensor, mask: torch.Tensor | None) -> torch.Tensor:
    """Upsample flow to (N, 2, 8H, 8W), as convex combinations of 3×3 neighbors (RAFT, section 3.3).

    Args:
        flow: (N, 2, H, W), in pixels of the feature map.
        mask: Logits of the combinations, (N, 9 · 8 · 8, H, W). The small model has none, and interpolates bilinearly.
    """
    flow = STRIDE * flow
    if mask is None:
        return F.interpolate(flow, scale_factor=STRIDE, mode="bilinear", align_corners=True)

    weights = torch.unflatten(mask, 1, (1, 9, STRIDE**2)).softmax(dim=2)
    neighbors = F.unfold(flow, 3, padding=1).view(len(flow), 2, 9, 1, *flow.shape[2:])
    subpixels = (weights * neighbors).sum(dim=2)
    return F.pixel_shuffle(subpixels.flatten(1, 2), STRIDE)


class _FrameNorm(nn.Module):
    """InstanceNorm that runs as BatchNorm for batch size 1, which avoids a copy in channels-last format."""

    def forward(self, maps: torch.Tensor) -> torch.Tensor:
        """Normalize maps (B, C, H, W) over H and W."""
        if len(maps) > 1:
            return F.instance_norm(maps)
        return F.batch_norm(maps, None, None, training=True)


def _norm_frames(module: nn.Module) -> None:
    """Replace every InstanceNorm2d with ``_FrameNorm``, in place."""
    for name, child in module.named_children():
        if isinstance(child, nn.InstanceNorm2d):
            setattr(module, name, _FrameNorm())
        else:
            _norm_frames(child)


class RAFT:
    """RAFT inference on a video, encoding each frame once."""

    def __init__(self, parameters: RAFTParameters, device: torch.device, num_threads: int = 1) -> None:
        model: Any = torchvision.models.get_model(f"raft_{parameters.model}")
        self.digest = load_weights(model, parameters)
        self.network = model.eval().requires_grad_(False).to(device, memory_format=torch.channels_last)
        self.iterations = parameters.iterations

        self._device = device
        self._dtype = getattr(torch, parameters.autocast if device.type == "cuda" else parameters.autocast_cpu)
        cpu_bf16 = device.type == "cpu" and self._dtype == torch.bfloat16
        if cpu_bf16 and not torch.ops.mkldnn._is_mkldnn_bf16_supported():
            logger.warning("warning: this CPU has no native bfloat16; `autocast_cpu: float32` is eight times as fast")

        self._encode = model.feature_encoder
        self._context = model.context_encoder
        self._update = self._update_step
        if device.type == "cpu":
            _norm_frames(self._encode)
        self._num_hidden = model.update_block.hidden_state_size
        num_context = self._context.output_dim - self._num_hidden
        self._grus = [_ConvGRU(gru, num_context) for gru in model.update_block.recurrent_block.children()]

        # Parallelize over pairs on the CPU, since intra-op threads would synchronize after every small op. This also
        # makes results independent of the thread count. torch.compile requires a single thread.
        self._has_threads = device.type == "cpu" and not parameters.compile
        self.num_threads = num_threads if self._has_threads else 1
        if parameters.compile:
            # Use dynamic shapes, because frame sizes vary and torch stops after eight recompilations.
            self._encode = torch.compile(self._encode, dynamic=True)
            self._context = torch.compile(self._context, dynamic=True)
            self._update = torch.compile(self._update, dynamic=True)

    def _autocast(self) -> torch.autocast:
        return torch.autocast(self._device.type, self._dtype, enabled=self._dtype != torch.float32)

    def _update_step(
        self, hidden: torch.Tensor, context_terms: list[torch.Tensor], correlation: torch.Tensor, flow: torch.Tensor
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the next hidden state and the flow update. All tensors are (B, C, H/8, W/8)."""
        block = self.network.update_block
        motion = block.motion_encoder(flow, correlation)
        for gru, context_term in zip(self._grus, context_terms, strict=True):
            hidden = gru(hidden, motion, context_term)
        return hidden, block.flow_head(hidden)

    def features(self, frames: torch.Tensor) -> torch.Tensor:
        """Encode (N, 3, H, W) frames in [−1, 1] to float32 (N, C, H/8, W/8) features."""
        with self._autocast():
            features: torch.Tensor = self._encode(frames.contiguous(memory_format=torch.channels_last))
        return features.float().contiguous()

    def from_features(self, frames: torch.Tensor, first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
        """Estimate float32 (N, 2, H, W) flow in pixels from encoded frame pairs.

        Args:
            frames: The first frame of each pair, (N, 3, H, W) in [−1, 1], for the context encoder.
            first: Their ``features``, (N, C, H/8, W/8).
            second: The features of the second frames.
        """
        model = self.network
        # Copy the block so the model does not keep the correlation volume alive after an OOM.
        corr_block = copy.copy(model.corr_block)
        look_up = corr_block.index_pyramid
        if self._device.type == "cpu":
            look_up = CorrelationPyramid(first, second, corr_block.num_levels, corr_block.radius).look_up
        else:
            corr_block.build_pyramid(first, second)

        with self._autocast():
            encoded = self._context(frames.contiguous(memory_format=torch.channels_last))
            hidden = torch.tanh(encoded[:, : self._num_hidden])
            context = F.relu(encoded[:, self._num_hidden :])
            context_terms = [gru.context_term(context) for gru in self._grus]

        height, width = first.shape[-2:]
        grid = torch.meshgrid(torch.arange(width), torch.arange(height), indexing="xy")
        coords0 = torch.stack(grid).to(first).repeat(len(first), 1, 1, 1)
        coords1 = coords0
        for _ in range(self.iterations):
            correlation = look_up(coords1)
            with self._autocast():
                hidden, delta_flow = self._update(hidden, context_terms, correlation, coords1 - coords0)
            coords1 = coords1 + delta_flow.float()

        corr_block.corr_pyramid = []
        with self._autocast():
            mask = model.mask_predictor(hidden).float() if model.mask_predictor else None
        return upsample_flow(coords1 - coords0, mask)

    def pairs(self, frames: torch.Tensor, pairs: list[tuple[int, int]], batch: int) -> torch.Tensor:
        """Estimate float32 (len(pairs), 2, H, W) flow in pixels.

        Args:
            frames: (N, 3, H, W) RGB in [0, 255], of any size.
            pairs: (source, target) indices into ``frames``.
            batch: Number of frames or pairs per forward pass.
        """
        height, width = frames.shape[-2:]
        padded, (top, left) = pad_frames(frames.to(self._device).float() / 127.5 - 1)

        def encoded(start: int) -> torch.Tensor:
            return self.features(padded[start : start + batch])

        def field(start: int) -> torch.Tensor:
            first, second = np.transpose(pairs[start : start + batch]).tolist()
            flow = self.from_features(padded[first], features[first], features[second])
            return flow[..., top : top + height, left : left + width]

        features = torch.cat(self._map(encoded, range(0, len(padded), batch)))
        return torch.cat(self._map(field, range(0, len(pairs), batch)))

    def _map(self, function: Callable[[int], torch.Tensor], starts: range) -> list[torch.Tensor]:
        """Map ``function`` over batch offsets in inference mode, using a thread pool on the CPU."""
        call = torch.inference_mode()(function)
        if not self._has_threads:
            return [call(start) for start in starts]
        with ThreadPoolExecutor(self.num_threads, initializer=torch.set_num_threads, initargs=(1,)) as pool:
            return list(pool.map(call, starts))


class RAFTMethod(MotionMethod):
    """RAFT as a ``MotionMethod`` on RGB frames."""

    color = True
    versions = ("torchvision",)
    # The GPU computes in half precision.
    gpu_tolerance = 0.25

    def __init__(self, kind: Motion, device: torch.device, num_threads: int) -> None:
        super().__init__(kind, device, num_threads)
        self._raft = RAFT(self.settings, device, num_threads)
        self.parameters["weights_sha256"] = self._raft.digest

    def _batch(self, height: int, width: int) -> int:
        """Return the batch size: 32 at 340×256 on a GPU, and 1 on the CPU to stay in cache."""
        if self.device.type == "cpu":
            return 1
        # The correlation volume is quadratic in the frame area.
        area = max(height, MIN_SIDE) * max(width, MIN_SIDE) / (340 * 256)
        return max(1, min(64, round(32 / max(area, area**2))))

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return two batches on a GPU and at least 16 pairs on the CPU, to amortize re-encoding boundary frames."""
        return max(16, 4 * self._raft.num_threads) if self.device.type == "cpu" else 2 * self._batch(height, width)

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the flow of each pair."""
        rgb = torch.from_numpy(frames).permute(0, 3, 1, 2)
        pairs = pair_indices(len(frames), frame_offset)
        # The caller halves the number of pairs after an OOM, so the batch size must shrink with it.
        return self._raft.pairs(rgb, pairs, min(self._batch(*frames.shape[1:3]), len(pairs)))


create = RAFTMethod

"""On-device preprocessing that turns uint8 batches into model inputs."""

from collections.abc import Mapping

import cv2
import torch

from pipeline_lib.config.registry import CHANNELS, streams
from pipeline_lib.loading.augmentations import Mixture, augment_colors, erase, mix


def input_clip(batch: Mapping[str, torch.Tensor], modality: str) -> torch.Tensor:
    """Return the (B, C, T, H, W) model input for a modality. ``rgb+flow`` concatenates channels, RGB first."""
    clips = [batch[name] for name in streams(modality)]
    return clips[0] if len(clips) == 1 else torch.cat(clips, dim=1)


def normalize_rgb(clip: torch.Tensor) -> torch.Tensor:
    """Convert uint8 (B, T, H, W, 3) to channels-last float32 (B, 3, T, H, W) in [-1, 1].

    The range is that of the released D3D and I3D graphs (princeton-vl/d3dhelper).
    """
    return clip.movedim(-1, 1).float().mul_(1 / 127.5).sub_(1.0)


def normalize_flow(clip: torch.Tensor, scale: torch.Tensor, compress: torch.Tensor | None = None) -> torch.Tensor:
    """Convert stored flow to the model input that the flow of the resized video would give.

    Args:
        clip: uint8 (B, T, H, W, 2), as ``Quantization.quantize`` returns it.
        scale: float32 (B, 2) resize factors of u and v.
        compress: For compressed flow, its ε as a fraction of the bound, float32 (B, 1).

    Returns:
        Channels-last float32 (B, 2, T, H, W), clamped to [-1, 1].
    """
    if compress is not None:
        return _normalize_compressed_flow(clip, scale, compress)
    flow = clip.float().sub_(128.0).mul_(1 / 127.0)
    # Broadcasting over whole rows vectorizes, whereas the innermost dimension has only two elements.
    rows = flow.flatten(3).mul_(scale.repeat(1, clip.shape[3])[:, None, None]).clamp_(-1.0, 1.0)
    return rows.view(clip.shape).movedim(-1, 1)


def _normalize_compressed_flow(clip: torch.Tensor, scale: torch.Tensor, epsilon: torch.Tensor) -> torch.Tensor:
    """Expand c = f / (|f|² + ε²)^¼ to the flow f, scale that, and compress it again, in units of the bound."""
    epsilon_squared = epsilon.square()
    compressed_bound = (1 + epsilon_squared) ** -0.25
    u, v = (channel.float().sub_(128.0).mul_(compressed_bound / 127) for channel in clip.flatten(1, 3).unbind(-1))

    # The factor s = |f| / |c| solves s⁴ = |c|²s² + ε².
    half_squared = u.square().addcmul_(v, v).mul_(0.5)
    expansion = half_squared.square().add_(epsilon_squared).sqrt_().add_(half_squared).sqrt_()
    u.mul_(expansion).mul_(scale[:, :1])
    v.mul_(expansion).mul_(scale[:, 1:])

    divisor = u.square().addcmul_(v, v).add_(epsilon_squared).sqrt_().sqrt_().mul_(compressed_bound)
    flow = torch.stack([u.div_(divisor), v.div_(divisor)], dim=-1).clamp_(-1.0, 1.0)
    return flow.view(clip.shape).movedim(-1, 1)


def normalize_motion(clip: torch.Tensor, zero: int, scale: int) -> torch.Tensor:
    """Dequantize motion other than flow, such as flow edges.

    Args:
        clip: uint8 (B, T, H, W, C).
        zero: The stored value of no motion; 0 for unsigned motion.
        scale: Number of levels between ``zero`` and the quantization bound.

    Returns:
        float32 (B, C, T, H, W) in [-1, 1], or in [0, 1] if unsigned.
    """
    values = clip.movedim(-1, 1).float()
    return values.sub_(zero).mul_(1 / scale).clamp_(-1.0 if zero else 0.0, 1.0)


def flip_clips(clips: torch.Tensor, flip: torch.Tensor) -> torch.Tensor:
    """Horizontally flip the uint8 (B, T, H, W, C) clips for which ``flip`` (B,) is True."""
    if not clips.is_cpu:
        return torch.where(flip.view(-1, 1, 1, 1, 1), clips.flip(3), clips)
    # torch does not vectorize this for so few channels, and would spend a fifth of a small network's step on it.
    flipped = clips.clone(memory_format=torch.contiguous_format)
    for index in flip.nonzero()[:, 0].tolist():
        rows = flipped[index].flatten(0, 1).numpy()
        cv2.flip(rows, 1, rows)
    return flipped


def to_model_input(batch: dict[str, torch.Tensor], device: torch.device) -> dict[str, torch.Tensor]:
    """Move a batch from ``ClipReader.read`` to the device, then augment and normalize it.

    Clips are flipped where ``flip`` is set (``flow_flip`` for flow, if present), which also negates u. Erased regions
    and frames padded by ``pad_mode: pad`` are exactly 0 (mid-gray, no motion).

    Returns:
        A dict with ``rgb`` (B, 3, T, H, W) and ``flow`` (B, 2, T, H, W; one channel for other motion types) as
        ``channels_last_3d`` float32 in [-1, 1], and ``flow_scale`` (B, 2), the resize factors of u and v. ``labels``,
        ``videos`` and ``samples`` are passed through. MixUp and CutMix add ``other_labels`` (B,) and the scalar
        ``lam``, the weight λ of ``labels``.
    """
    on_cpu = ("erased", "flow_stored", "colors")
    inputs = {name: tensor.to(device, non_blocking=True) for name, tensor in batch.items() if name not in on_cpu}
    partners = inputs.pop("partners", None)
    flip = inputs.pop("flip")
    flow_flip = inputs.pop("flow_flip", flip)

    if "rgb" in inputs:
        clip = augment_colors(inputs["rgb"], batch["colors"]) if "colors" in batch else inputs["rgb"]
        inputs["rgb"] = normalize_rgb(flip_clips(clip, flip) if batch["flip"].any() else clip)
    if "flow" in inputs:
        # Ask the CPU's copy, which needs no synchronization.
        any_flipped = batch.get("flow_flip", batch["flip"]).any()
        clip = flip_clips(inputs["flow"], flow_flip) if any_flipped else inputs["flow"]
        if "flow_stored" in batch:
            inputs["flow"] = normalize_motion(clip, *batch["flow_stored"].tolist())
        else:
            u_scale, v_scale = inputs["flow_scale"].unbind(1)
            scale = torch.stack([torch.where(flow_flip, -u_scale, u_scale), v_scale], 1)
            inputs["flow"] = normalize_flow(clip, scale, inputs.pop("flow_compress", None))

    for name in CHANNELS.keys() & inputs.keys():
        padding = inputs.pop(f"{name}_padding", None)
        if padding is not None:
            # This must follow normalization, because zero in normalized RGB is 127.5, which uint8 cannot represent.
            inputs[name].masked_fill_(padding.view(len(padding), 1, -1, 1, 1), 0.0)
        if "erased" in batch:
            erase(inputs[name], batch["erased"].tolist())
        if partners is not None:
            lam, left, top, right, bottom = batch["mixup"].tolist()
            box = None if right < 0 else (int(left), int(top), int(right), int(bottom))
            inputs[name] = mix(inputs[name], partners, Mixture(lam, box))
    if partners is not None:
        inputs["other_labels"] = inputs["labels"][partners]
        inputs["lam"] = inputs.pop("mixup")[0].float()
        for name in ("labels", "videos", "samples"):
            inputs[name] = inputs[name][: len(partners)]
    return inputs

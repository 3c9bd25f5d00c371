"""Pretrained timm and transformers backbones from the Hugging Face Hub, as video models.

Image models embed each frame, and the embeddings are averaged. Video models (X-CLIP, VideoMAE, TimeSformer, ViViT and
V-JEPA 2) embed the clip. Image models and X-CLIP also give motion-pooled features. Only safetensors files are read, and
no code from a repository is run.
"""

import json
import math
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
import transformers
from torch import Tensor, nn
from torch.nn import functional as F

from pipeline_lib.config.errors import parsed
from pipeline_lib.models.base import ClipInput, PooledHead, StagedNetwork
from pipeline_lib.models.options import PretrainedOptions
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.utils.errors import UserError

IMAGE_MODEL_FRAMES = 8
"""Frames per video for the frozen features of an image model."""
# Families whose own pooling is used, and the parameters that the others' features do not depend on.
_POOLED = ("xclip", "timm_wrapper", "clip", "siglip")
_UNUSED = ("pooler.", "mask_token", "predictor.")


class Preprocessing(NamedTuple):
    """The input size in pixels, and the values (3,) that black and white pixels are normalized to."""

    side: int
    black: Tensor
    white: Tensor


def preprocessing(folder: Path) -> Preprocessing:
    """Read a model's input size and normalization off its own processor, since each family configures them its way."""
    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    images = np.stack([np.full((64, 64, 3), value, np.uint8) for value in (0, 255)])
    processor: Any
    try:
        if (folder / "video_preprocessor_config.json").is_file():
            processor = transformers.AutoVideoProcessor.from_pretrained(folder, trust_remote_code=False)
            pixels = processor([images], do_sample_frames=False, return_tensors="pt")["pixel_values_videos"]
        else:
            processor = transformers.AutoImageProcessor.from_pretrained(folder, trust_remote_code=False)
            pixels = processor(list(images), return_tensors="pt")["pixel_values"]
    except (OSError, ValueError, KeyError) as error:
        reason = str(error).partition("\n")[0][:200]
        raise UserError(f"{folder} has no usable image or video processor. Is it a vision model? {reason}") from error
    black, white = pixels.reshape(2, 3, -1).float().mean(dim=2)
    return Preprocessing(pixels.shape[-1], black, white)


def motion_pool(features: Tensor, video_BTCHW: Tensor) -> Tensor:
    """Average features over time, and over space with the squared frame differences as weights.

    Global pooling drowns a small subject in its background. This describes what moves, wherever it is in the frame.

    Args:
        features: Feature maps (B · T, D, h, w), or tokens (B · T, N, D) that end with a square grid of patches.
        video_BTCHW: The normalized frames that they come from.

    Returns:
        Features (B, D). Where nothing moves, all positions count equally.
    """
    if features.ndim == 3:
        side = math.isqrt(features.shape[1])
        features = features[:, -side * side :].transpose(1, 2).reshape(len(features), -1, side, side)
    patches = F.layer_norm(features.flatten(2).transpose(1, 2), features.shape[1:2])
    energy = (video_BTCHW[:, 1:] - video_BTCHW[:, :-1]).square().sum(dim=(1, 2))
    weights = F.adaptive_avg_pool2d(energy, (features.shape[2], features.shape[3])).flatten(1) + 1e-5
    weights = weights / weights.sum(dim=1, keepdim=True)
    return torch.sum(torch.unflatten(patches, 0, video_BTCHW.shape[:2]).mean(dim=1) * weights[..., None], dim=1)


def embeds_frames(folder: Path) -> bool:
    """Return whether a model embeds frames one by one, as image models and X-CLIP do, rather than in tubelets."""
    config = json.loads((folder / "config.json").read_text())
    return not {"num_frames", "frames_per_clip"} & set(config)


class Backbone(nn.Module):
    """Maps float clips (B, 3, T, H, W) in [-1, 1] to pooled features (B, D), using pretrained weights.

    Args:
        name: ``OWNER/NAME[@REVISION]`` on the Hub, or a folder with the model's files.
        motion_frames: The frames over which image models and X-CLIP append the middle layer's ``motion_pool`` to the
            global features. None leaves it out.

    Attributes:
        input: The clip length and size that the model needs. Image models take any length.

    Raises:
        UserError: If the model cannot be downloaded, or is not a supported vision model in safetensors format.

    Examples:
        >>> backbone = Backbone("timm/resnet18.a1_in1k").eval()  # doctest: +SKIP
        >>> backbone(torch.zeros(1, 3, 8, 224, 224)).shape  # doctest: +SKIP
        torch.Size([1, 640])
    """

    def __init__(self, name: str, motion_frames: slice | None = slice(None)) -> None:
        super().__init__()
        folder, device = fetch(name), torch.get_default_device()
        with torch.device("cpu"):
            side, black, white = preprocessing(folder)
        try:
            # Weights cannot be loaded on the meta device, where shapes are inferred.
            with torch.device("cpu"):
                model, loaded = transformers.AutoModel.from_pretrained(
                    folder,
                    use_safetensors=True,
                    trust_remote_code=False,
                    use_kernels=False,  # These would be code from the Hub.
                    output_loading_info=True,
                    dtype=torch.float32,
                )
        except (OSError, ValueError, KeyError, RuntimeError) as error:
            reason = str(error).partition("\n")[0][:300]
            raise UserError(f"{name} is not a timm or transformers vision model with safetensors: {reason}") from error
        # Classification checkpoints have no pooler, and it is not used here.
        if missing := sorted(key for key in loaded["missing_keys"] if not key.startswith("pooler.")):
            raise UserError(f"{name}: the checkpoint lacks {missing[0]}, which would stay random.")
        self.family = model.config.model_type
        # Of a vision-language model only the vision tower is kept.
        self.model = getattr(model, "vision_model", model)
        if self.family == "xclip":
            self.projection, self.temporal = model.visual_projection, model.mit
        config = self.model.config
        # Not every timm model exposes its intermediate layers.
        is_opaque = self.family == "timm_wrapper" and not hasattr(model.timm_model, "forward_intermediates")
        self.motion_frames = None if is_opaque else motion_frames
        self.input = ClipInput(3, getattr(config, "num_frames", getattr(config, "frames_per_clip", None)), side)
        self.scale: Tensor
        self.shift: Tensor
        self.register_buffer("scale", ((white - black) / 2).view(3, 1, 1), persistent=False)
        self.register_buffer("shift", ((white + black) / 2).view(3, 1, 1), persistent=False)
        self.to(device).train()

    @property
    def clip_shape(self) -> tuple[int, int, int, int]:
        """The (3, T, H, W) of the clips that frozen features are computed from."""
        assert self.input.side is not None
        return 3, self.input.num_frames or IMAGE_MODEL_FRAMES, self.input.side, self.input.side

    def pooled(self, clip_BCTHW: Tensor) -> list[Tensor]:
        """Return the global features (B, D) of a batch of clips, then any motion-pooled ones."""
        video = (clip_BCTHW.transpose(1, 2) * self.scale + self.shift).contiguous()
        if self.family == "vjepa2":
            return [self.model(video, skip_predictor=True).last_hidden_state.mean(dim=1)]
        if self.family != "xclip" and self.input.num_frames:
            return [self.model(pixel_values=video).last_hidden_state.mean(dim=1)]
        output = self.model(pixel_values=video.flatten(0, 1), output_hidden_states=self.motion_frames is not None)
        if self.family in _POOLED:
            features = output.pooler_output
        elif output.last_hidden_state.ndim == 4:
            features = output.last_hidden_state.mean(dim=(2, 3))
        else:
            # The class token and the mean token, as in DINOv2's linear probe (Oquab et al. 2023, appendix B.3).
            features = torch.cat([output.last_hidden_state[:, 0], output.last_hidden_state.mean(dim=1)], dim=1)
        frames = features.view(video.shape[0], video.shape[1], -1)
        features = frames.mean(dim=1)
        if self.family == "xclip":
            features = torch.cat([features, self.temporal(self.projection(frames)).pooler_output], dim=1)
        if self.motion_frames is None:
            return [features]
        # Later layers have traded local shape, such as a posture, for the categories of their pretraining.
        middle = torch.unflatten(output.hidden_states[len(output.hidden_states) // 2], 0, video.shape[:2])
        return [features, motion_pool(middle[:, self.motion_frames].flatten(0, 1), video[:, self.motion_frames])]

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Embed a batch of clips."""
        return torch.cat(self.pooled(clip_BCTHW), dim=1)


def build(num_classes: int, in_channels: int = 3, **options: Any) -> StagedNetwork:
    """Build a pretrained backbone with a random linear classifier. See ``PretrainedOptions`` for ``options``.

    Raises:
        UserError: If an option is unknown, the input is not RGB, or the backbone cannot be loaded.
    """
    config = parsed(PretrainedOptions, options, "model.options")
    if in_channels != 3:
        raise UserError(f"{config.backbone} takes RGB; choose another model for flow.")
    backbone = Backbone(config.backbone, motion_frames=None)
    with torch.no_grad():
        width = backbone.eval()(torch.zeros(1, *backbone.clip_shape)).shape[1]
    # These never get a gradient.
    for name, parameter in backbone.model.named_parameters():
        if backbone.family not in _POOLED and any(part in name for part in _UNUSED):
            parameter.requires_grad_(False)
    stages = {"features": nn.Sequential(backbone.train(), nn.Unflatten(1, (width, 1, 1, 1)))}
    return StagedNetwork(stages, PooledHead(width, num_classes, config.dropout or 0.0), backbone.input, num_classes)

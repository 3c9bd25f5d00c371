"""Pretrained timm and transformers backbones from the Hugging Face Hub, as video models.

Image models embed each frame, and the embeddings are averaged. Video models (X-CLIP, VideoMAE, TimeSformer, ViViT and
V-JEPA 2) embed the clip. Image models, X-CLIP and V-JEPA 2 also give motion-pooled features and their trend over time.
Only safetensors files are read, and no code from a repository is run.

On the CPU, the linear layers of a frozen backbone can run in int8, with the operators that its ONNX export contains.
"""

import math
from collections.abc import Callable, Collection
from contextlib import nullcontext
from copy import deepcopy
from operator import itemgetter
from pathlib import Path
from typing import Any, NamedTuple, Self, cast

import numpy as np
import onnxruntime
import scipy.linalg
import torch
import transformers
from onnx import TensorProto, helper, numpy_helper
from torch import Tensor, nn
from torch.nn import functional as F

from pipeline_lib.config.model_options import PretrainedOptions
from pipeline_lib.models.base import LOGITS, ClipInput, PooledHead, StagedNetwork, stacked_blocks
from pipeline_lib.models.batch_norm import freeze_bn_stats, has_frozen_stats
from pipeline_lib.models.pretrained.hub import fetch
from pipeline_lib.utils.errors import UserError

# With 8 bits, AVX2 would saturate its 16-bit sums, and CPUs would disagree.
_MAX_WEIGHT = 63
# Each layer has its own thread pool.
_MAX_THREADS = 4
_HADAMARD_SIZE = 32
# The view of a frozen V-JEPA 2. At its own 256 pixels, a clip would take over four times as long.
_VJEPA_FRAMES = 16
_VJEPA_SIDE = 128

VIEW_FRAMES = 4
"""Frames per view for the frozen features of an image model or X-CLIP. ``fit`` has two views of each video."""
# Families whose own pooling is used, and the parameters that the others' features do not depend on.
_POOLED = ("xclip", "timm_wrapper", "clip", "siglip")
_UNUSED = ("pooler.", "mask_token", "predictor.")
_STAGES = PretrainedOptions.endpoints[:-1]


class Int8Linear(nn.Module):
    """A linear layer with per-channel int8 weights and dynamically quantized inputs, which ONNX Runtime executes.

    This equals ``onnxruntime.quantization.quantize_dynamic`` with ``per_channel`` and ``reduce_range``, without a
    prior export of the whole network. PyTorch's own dynamic quantization is deprecated, slower and less accurate.
    """

    weight: Tensor
    scale: Tensor
    bias: Tensor

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        weight = linear.weight.detach()
        scale = weight.abs().amax(dim=1).clamp_min(1e-12) / _MAX_WEIGHT
        bias = torch.zeros_like(scale) if linear.bias is None else linear.bias.detach()
        self.register_buffer("weight", (weight.T / scale).round().to(torch.int8).contiguous())
        self.register_buffer("scale", scale)
        self.register_buffer("bias", bias)
        self._session = self._create_session()

    def _create_session(self) -> onnxruntime.InferenceSession:
        nodes = [
            helper.make_node("DynamicQuantizeLinear", ["input"], ["quantized", "input_scale", "zero_point"]),
            helper.make_node("MatMulInteger", ["quantized", "weight", "zero_point"], ["sums"]),
            helper.make_node("Cast", ["sums"], ["float_sums"], to=TensorProto.FLOAT),
            helper.make_node("Mul", ["input_scale", "scale"], ["scales"]),
            helper.make_node("Mul", ["float_sums", "scales"], ["product"]),
            helper.make_node("Add", ["product", "bias"], ["output"]),
        ]
        graph = helper.make_graph(
            nodes,
            "linear",
            inputs=[helper.make_tensor_value_info("input", TensorProto.FLOAT, [None, self.weight.shape[0]])],
            outputs=[helper.make_tensor_value_info("output", TensorProto.FLOAT, [None, self.weight.shape[1]])],
            initializer=[numpy_helper.from_array(value.numpy(), name) for name, value in self.named_buffers()],
        )
        model = helper.make_model(graph, ir_version=9, opset_imports=[helper.make_opsetid("", 18)])

        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = min(torch.get_num_threads(), _MAX_THREADS)
        options.enable_cpu_mem_arena = False
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        return onnxruntime.InferenceSession(model.SerializeToString(), options, providers=["CPUExecutionProvider"])

    def _exported(self, rows: Tensor) -> Tensor:
        quantized, input_scale, zero_point = torch.onnx.ops.symbolic_multi_out(
            "DynamicQuantizeLinear",
            [rows],
            dtypes=[torch.uint8, torch.float32, torch.uint8],
            shapes=[rows.shape, [], []],
        )
        sums = torch.onnx.ops.symbolic(
            "MatMulInteger",
            [quantized, self.weight, zero_point],
            dtype=torch.int32,
            shape=[rows.shape[0], self.weight.shape[1]],
        )
        return sums.float() * (input_scale * self.scale) + self.bias

    def forward(self, features: Tensor) -> Tensor:
        """Map float32 (…, in_features) to (…, out_features). All rows share one quantization scale."""
        rows = features.reshape(-1, features.shape[-1])
        if torch.onnx.is_in_onnx_export():
            output = self._exported(rows)
        else:
            (array,) = self._session.run(None, {"input": rows.contiguous().cpu().numpy()})
            output = torch.from_numpy(array).to(features.device)
        return output.reshape(*features.shape[:-1], -1)


class RotatedInt8Linear(nn.Module):
    """An ``Int8Linear`` for inputs with outlier channels, such as V-JEPA 2's. It needs no calibration data.

    A block-diagonal Hadamard matrix spreads the outliers over many channels (Ashkboos et al. 2024, QuaRot), and each
    token gets its own scale. The weights are rotated too, so that only the rounding changes.
    """

    hadamard: Tensor
    smoothing: Tensor
    bias: Tensor

    def __init__(self, linear: nn.Linear) -> None:
        super().__init__()
        weight = linear.weight.detach()
        size = math.gcd(linear.in_features, _HADAMARD_SIZE)
        self.register_buffer("hadamard", torch.tensor(scipy.linalg.hadamard(size) / size**0.5, dtype=torch.float32))
        self.register_buffer("smoothing", weight.norm(dim=0).clamp_min(1e-6).sqrt())
        self.register_buffer("bias", torch.zeros(len(weight)) if linear.bias is None else linear.bias.detach())

        rotated = nn.Linear(linear.in_features, linear.out_features, bias=False, device="meta")
        rotated.weight = nn.Parameter(self._rotate(weight / self.smoothing))
        self.linear = Int8Linear(rotated)

    def _rotate(self, values: Tensor) -> Tensor:
        return (values.reshape(-1, len(self.hadamard)) @ self.hadamard).reshape(values.shape)

    def forward(self, features: Tensor) -> Tensor:
        """Map float32 (…, in_features) to (…, out_features)."""
        rotated = self._rotate(features * self.smoothing)
        scales = rotated.abs().amax(dim=-1, keepdim=True).clamp_min(1e-6)
        return torch.addcmul(self.bias, self.linear(rotated / scales), scales)


def quantize_linear_layers(model: nn.Module, quantize: Callable[[nn.Linear], nn.Module]) -> None:
    """Replace each ``nn.Linear`` layer of a frozen model on the CPU with the result of ``quantize``, in place."""
    for parent in list(model.modules()):
        # These read their children's weights instead of calling them.
        if isinstance(parent, nn.MultiheadAttention) or hasattr(parent, "q_bias"):
            continue
        for name, child in parent.named_children():
            if type(child) is nn.Linear:
                setattr(parent, name, quantize(child))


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
    """Average features over space, with the squared frame differences as weights.

    Global pooling drowns a small subject in its background. This describes what moves, wherever it is in the frame.

    Args:
        features: Feature maps (B · T', D, h, w), or tokens (B · T', N, D) that end with a square grid of patches.
        video_BTCHW: The normalized frames that they come from.

    Returns:
        Features (B, T', D). Where nothing moves, all positions count equally.
    """
    if features.ndim == 3:
        side = math.isqrt(features.shape[1])
        features = features[:, -side * side :].transpose(1, 2).reshape(len(features), -1, side, side)
    patches = F.layer_norm(features.flatten(2).transpose(1, 2), features.shape[1:2])

    energy = (video_BTCHW[:, 1:] - video_BTCHW[:, :-1]).square().sum(dim=(1, 2))
    weights = F.adaptive_avg_pool2d(energy, (features.shape[2], features.shape[3])).flatten(1) + 1e-5
    weights = weights / weights.sum(dim=1, keepdim=True)
    return (weights[:, None, None] @ torch.unflatten(patches, 0, (len(weights), -1)))[:, :, 0]


def trend(features: Tensor) -> Tensor:
    """Map features (B, T, D) to their first cosine coefficient over time (B, D): roughly, the start minus the end."""
    num_steps = features.shape[1]
    times = (torch.arange(num_steps, device=features.device) + 0.5) / num_steps
    return (torch.cos(math.pi * times)[:, None] * features).mean(dim=1)


def load_pretrained(name: str) -> Any:
    """Load a Hub model or a local folder on the CPU with ``AutoModel``, and check that no weights are missing."""
    try:
        # Weights cannot be loaded on the meta device, where shapes are inferred.
        with torch.device("cpu"):
            model, loaded = transformers.AutoModel.from_pretrained(
                fetch(name),
                use_safetensors=True,
                trust_remote_code=False,
                use_kernels=False,  # These would be code from the Hub.
                output_loading_info=True,
                dtype=torch.float32,
            )
    except (OSError, ValueError, KeyError, TypeError, RuntimeError) as error:
        reason = str(error).partition("\n")[0][:300]
        raise UserError(f"{name} is not a timm or transformers vision model with safetensors: {reason}") from error
    # Classification checkpoints have no pooler, and it is not used here.
    missing = sorted(key for key in loaded["missing_keys"] if not key.startswith("pooler."))
    if missing:
        raise UserError(f"{name}: the checkpoint lacks {missing[0]}, which would stay random.")
    return model


def _override(layer: nn.Module, name: str, value: int) -> None:
    """Change a setting of a layer of transformers. If a release has renamed it, assigning it would have no effect."""
    if not hasattr(layer, name):
        raise UserError(
            f"{type(layer).__name__} has no `{name}` in the installed version of transformers. Install the version "
            "that constraints.txt pins."
        )
    setattr(layer, name, value)


class Backbone(nn.Module):
    """Maps float clips (B, 3, T, H, W) in [-1, 1] to named features, using pretrained weights.

    Args:
        name: ``OWNER/NAME[@REVISION]`` on the Hub, or a folder with the model's files.

    Attributes:
        input: The clip length and size that the model needs. Image models take any length.
        folder: The model's files, which a pickled backbone needs in order to be loaded.

    Raises:
        UserError: If the model cannot be downloaded, or is not a supported vision model in safetensors format.

    Examples:
        >>> backbone = Backbone("timm/resnet18.a1_in1k").eval()  # doctest: +SKIP
        >>> backbone(torch.zeros(1, 3, 8, 224, 224))["features"].shape  # doctest: +SKIP
        torch.Size([1, 512, 1, 1, 1])
    """

    def __init__(self, name: str) -> None:
        super().__init__()
        self.folder = fetch(name).absolute()
        device = torch.get_default_device()
        with torch.device("cpu"):
            side, black, white = preprocessing(self.folder)

        model = load_pretrained(name)
        self.family = model.config.model_type
        # Of a vision-language model only the vision tower is kept.
        self.model = getattr(model, "vision_model", model)
        if self.family == "xclip":
            self.projection = model.visual_projection
            self.temporal = model.mit
        config = self.model.config
        # Not every timm model exposes its intermediate layers.
        self.has_intermediates = self.family != "timm_wrapper" or hasattr(model.timm_model, "forward_intermediates")
        self.input = ClipInput(3, getattr(config, "num_frames", getattr(config, "frames_per_clip", None)), side)

        self.scale: Tensor
        self.shift: Tensor
        self.register_buffer("scale", ((white - black) / 2).view(3, 1, 1), persistent=False)
        self.register_buffer("shift", ((white + black) / 2).view(3, 1, 1), persistent=False)
        self.to(device).train()

    def __reduce__(self) -> tuple[Any, ...]:
        # A model of transformers returns no hidden states in a process that has not constructed it, and cannot be
        # pickled at all once it has returned them. It is therefore built again from its files.
        state = _BackboneState(
            device=self.scale.device,
            tensors=self.state_dict(),
            trainable={name: parameter.requires_grad for name, parameter in self.named_parameters()},
            training={name: module.training for name, module in self.named_modules()},
            frozen_norms=[name for name, module in self.named_modules() if has_frozen_stats(module)],
        )
        return _rebuild_backbone, (self.folder, state)

    def __deepcopy__(self, memo: dict[int, Any]) -> Self:
        # Within a process, the usual copy works and is faster.
        result = memo[id(self)] = object.__new__(type(self))
        vars(result).update(deepcopy(vars(self), memo))
        return result

    @property
    def embeds_frames(self) -> bool:
        """Whether the model takes any number of frames, as image models and X-CLIP do."""
        return self.family == "xclip" or not self.input.num_frames

    @property
    def pools_motion(self) -> bool:
        """Whether ``pooled`` also pools by motion, which needs the intermediate layers of each frame."""
        return self.embeds_frames and self.has_intermediates

    @property
    def has_pooler(self) -> bool:
        """Whether frames are embedded by the model's own pooling layer."""
        return self.family in _POOLED

    @property
    def view_shape(self) -> tuple[int, int]:
        """The number of frames and their side in pixels that frozen features are computed from."""
        assert self.input.side is not None
        num_frames = VIEW_FRAMES if self.embeds_frames else self.input.num_frames
        return cast(int, num_frames), self.input.side

    def normalize(self, clip_BCTHW: Tensor) -> Tensor:
        """Map clips in [-1, 1] to the model's input (B, T, 3, H, W)."""
        return (clip_BCTHW.transpose(1, 2) * self.scale + self.shift).contiguous()

    def pooled(self, clip_BCTHW: Tensor) -> dict[str, Tensor]:
        """Embed clips, and pool their features over space and time.

        Args:
            clip_BCTHW: float32 RGB clips in [-1, 1].

        Returns:
            Features (B, D) by name: ``global`` and, with motion pooling, ``moving`` and ``trend``.
        """
        video = self.normalize(clip_BCTHW)
        features, layers = self._embed(video, self.pools_motion)
        pooled = {"global": features}
        if self.pools_motion:
            # Later layers have traded local shape, such as a posture, for the categories of their pretraining.
            pooled["moving"] = motion_pool(layers[len(layers) // 2], video).mean(dim=1)
            late_layers = (layers[3 * len(layers) // 4], layers[-1])
            pooled["trend"] = torch.cat([trend(motion_pool(layer, video)) for layer in late_layers], dim=1)
        return pooled

    def _embed(self, video: Tensor, with_hidden_states: bool) -> tuple[Tensor, tuple[Tensor, ...]]:
        """Map normalized clips (B, T, 3, H, W) to features (B, D) and, on request, the output of every layer."""
        batch_size, num_frames = video.shape[:2]
        if not self.embeds_frames:
            options = {"skip_predictor": True} if self.family == "vjepa2" else {}
            output = self.model(video, output_hidden_states=with_hidden_states, **options)
            return output.last_hidden_state.mean(dim=1), output.hidden_states or ()

        if self.family == "xclip":
            # Its attention across frames has no position embedding, so it takes any number of them.
            for layer in self.model.encoder.layers:
                _override(layer, "num_frames", num_frames)
        output = self.model(pixel_values=video.flatten(0, 1), output_hidden_states=with_hidden_states)
        if self.has_pooler:
            features = output.pooler_output
        elif output.last_hidden_state.ndim == 4:
            features = output.last_hidden_state.mean(dim=(2, 3))
        else:
            # The class token and the mean token, as in DINOv2's linear probe (Oquab et al. 2023, appendix B.3).
            features = torch.cat([output.last_hidden_state[:, 0], output.last_hidden_state.mean(dim=1)], dim=1)

        frames = features.view(batch_size, num_frames, -1)
        features = frames.mean(dim=1)
        if self.family == "xclip":
            # Its temporal transformer has a fixed length, which repeated frames fill.
            length = cast(int, self.input.num_frames)
            tokens = self.projection(frames)[:, torch.arange(length, device=frames.device) * num_frames // length]
            features = torch.cat([features, self.temporal(tokens).pooler_output], dim=1)
        return features, output.hidden_states or ()

    def _feature_map(self, hidden: Tensor, batch_size: int) -> Tensor:
        """Arrange a layer's output as (B, C, T', H', W'), without class and register tokens."""
        if hidden.ndim == 4:
            return torch.unflatten(hidden, 0, (batch_size, -1)).transpose(1, 2)

        _, num_tokens, width = hidden.shape
        config = self.model.config
        if self.embeds_frames:
            side = math.isqrt(num_tokens)
        else:
            side = self.input.side // (config.tubelet_size[-1] if self.family == "vivit" else config.patch_size)
        patches = hidden[:, num_tokens % side**2 :]
        if self.family == "timesformer":
            # TimeSformer orders its tokens by position first, and then by time.
            return patches.reshape(batch_size, side, side, -1, width).permute(0, 4, 3, 1, 2)
        return patches.reshape(batch_size, -1, side, side, width).permute(0, 4, 1, 2, 3)

    def forward(self, clip_BCTHW: Tensor, stages: Collection[str] = ()) -> dict[str, Tensor]:
        """Return the feature maps (B, C, T', H', W') of ``stages``, and the pooled ``features`` (B, D, 1, 1, 1)."""
        features, layers = self._embed(self.normalize(clip_BCTHW), bool(stages))
        outputs = {}
        for number, name in enumerate(_STAGES, 1):
            if name in stages:
                depth = math.ceil(number * len(layers) / len(_STAGES))
                outputs[name] = self._feature_map(layers[depth - 1], features.shape[0])
        return outputs | {"features": features[:, :, None, None, None]}


class _BackboneState(NamedTuple):
    """Everything that may distinguish a ``Backbone`` from a new one, by the names of its tensors and modules."""

    device: torch.device
    tensors: dict[str, Tensor]
    trainable: dict[str, bool]
    training: dict[str, bool]
    frozen_norms: list[str]


def _rebuild_backbone(folder: Path, state: _BackboneState) -> Backbone:
    backbone = Backbone(str(folder)).to(state.device)
    backbone.load_state_dict(state.tensors, assign=True)
    for name, parameter in backbone.named_parameters():
        parameter.requires_grad_(state.trainable[name])
    for name in state.frozen_norms:
        freeze_bn_stats(backbone.get_submodule(name))
    for name, module in backbone.named_modules():
        module.training = state.training[name]
    return backbone


class HubNetwork(StagedNetwork):
    """A pretrained backbone with a classifier, and with an endpoint after each quarter of its layers."""

    def __init__(self, backbone: Backbone, head: PooledHead, num_classes: int) -> None:
        # The nesting determines the keys of the weights files.
        super().__init__({"features": nn.Sequential(backbone)}, head, backbone.input, num_classes)
        if backbone.has_intermediates:
            self.endpoints = (*_STAGES, *self.endpoints)

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        """Compute the named endpoints. The whole backbone always runs."""
        outputs = self.backbone(clip_BCTHW, tuple(name for name in _STAGES if name in names))
        if LOGITS in names:
            outputs[LOGITS] = self.head(outputs["features"])
        return {name: output for name, output in outputs.items() if name in names}

    @property
    def backbone(self) -> Backbone:
        """The pretrained part of the network."""
        return cast(Backbone, self.stages.get_submodule("features.0"))

    def blocks(self) -> list[nn.Module]:
        """Return the layers or stages of the backbone."""
        return stacked_blocks(self.backbone.model)

    def enable_library_checkpointing(self) -> nn.Module | None:
        """Use the checkpointing of timm or transformers. Some models, such as transformers' ResNet, have none."""
        model = self.backbone.model
        if not getattr(model, "supports_gradient_checkpointing", False):
            return None
        # The method was renamed within transformers 5.
        enable = getattr(model, "activation_checkpointing_enable", None) or model.gradient_checkpointing_enable
        enable({"use_reentrant": False})
        return self.backbone


class FrozenBackbone(nn.Module):
    """Computes the frozen appearance features of ``flowdistill fit``.

    Args:
        name: As for ``Backbone``.
        int8: Quantize the linear layers, which run on the CPU then. Otherwise a GPU computes in half precision.

    Attributes:
        num_frames: The length of a view.
        side: Its height and width in pixels.
        outputs: The names of the features: ``global`` and, for most models, ``moving`` and ``trend``.
    """

    def __init__(self, name: str, int8: bool) -> None:
        super().__init__()
        self.backbone = Backbone(name).eval().requires_grad_(False)
        self.num_frames, self.side = self.backbone.view_shape
        self.int8 = int8
        is_vjepa = self.backbone.family == "vjepa2"
        self.outputs = ("global", "moving", "trend") if is_vjepa or self.backbone.pools_motion else ("global",)

        if is_vjepa:
            self._shrink_vjepa()
        if int8:
            quantize_linear_layers(self.backbone.model, RotatedInt8Linear if is_vjepa else Int8Linear)

    def __reduce__(self) -> tuple[Any, ...]:
        # The files determine all weights, and the sessions of int8 layers cannot be pickled.
        return _rebuild_frozen_backbone, (self.backbone.folder, self.int8, self.backbone.scale.device)

    def _shrink_vjepa(self) -> None:
        """Give V-JEPA 2 a smaller view, and drop all that follows the layers whose tokens are pooled."""
        model = self.backbone.model
        self.num_frames = min(self.num_frames, _VJEPA_FRAMES)
        self.side = min(self.side, _VJEPA_SIDE)
        # Layers 18 and 21 of ViT-L's 24.
        self._depths = [math.ceil(fraction * len(model.encoder.layer)) for fraction in (3 / 4, 7 / 8)]

        del model.predictor
        del model.encoder.layer[max(self._depths) :]
        for layer in model.encoder.layer:
            # RoPE derives a token's time and position from this.
            _override(layer.attention, "grid_size", self.side // model.config.patch_size)

    def _pool_vjepa(self, clip_BCTHW: Tensor) -> dict[str, Tensor]:
        """Pool the tokens of two late layers of V-JEPA 2."""
        model = self.backbone.model
        video = self.backbone.normalize(clip_BCTHW)
        num_patches = (self.side // model.config.patch_size) ** 2
        # Each time step is weighted by the motion within its own frames, so that the pooling follows the subject.
        tubelets = video.reshape(-1, model.config.tubelet_size, *video.shape[2:])

        parts: dict[str, list[Tensor]] = {name: [] for name in self.outputs}
        tokens = model.encoder.embeddings(video)
        for depth, layer in enumerate(model.encoder.layer, 1):
            tokens = layer(tokens)[0]
            if depth in self._depths:
                mean = F.layer_norm(tokens, tokens.shape[-1:]).mean(dim=1)
                moving = motion_pool(tokens.reshape(-1, num_patches, tokens.shape[-1]), tubelets)
                moving = moving.reshape(len(video), -1, tokens.shape[-1])
                parts["global"].append(mean)
                parts["moving"] += [moving.mean(dim=1), moving.mean(dim=1) - mean]
                parts["trend"].append(trend(moving))
        return {name: torch.cat(values, dim=1) for name, values in parts.items()}

    def embed(self, clips: Tensor) -> dict[str, Tensor]:
        """Map uint8 clips (B, T, H, W, 3) to float32 features (B, D) for each of ``outputs``.

        A clip's features do not depend on the others in the batch.
        """
        if self.int8 and len(clips) > 1:
            # A batch would share the scales of its activations.
            rows = [self.embed(clip[None]) for clip in clips]
            return {kind: torch.cat(list(map(itemgetter(kind), rows))) for kind in rows[0]}
        normalized = clips.permute(0, 4, 1, 2, 3).float() / 127.5 - 1
        with torch.autocast("cuda", torch.float16) if clips.is_cuda and not self.int8 else nullcontext():
            if self.backbone.family == "vjepa2":
                pooled = self._pool_vjepa(normalized)
            else:
                pooled = self.backbone.pooled(normalized)
        return {kind: features.float() for kind, features in pooled.items()}

    def forward(self, clip: Tensor) -> dict[str, Tensor]:
        """Map one uint8 clip (T, H, W, 3) to float32 features (D,) by kind."""
        return {kind: features[0] for kind, features in self.embed(clip[None]).items()}


def build(config: PretrainedOptions, num_classes: int, in_channels: int) -> HubNetwork:
    """Build a pretrained backbone with a random linear classifier.

    Args:
        config: The backbone's name, and the dropout before the classifier.
        num_classes: Number of logits.
        in_channels: Must be 3.

    Raises:
        UserError: If the input is not RGB, or the backbone cannot be loaded.
    """
    if in_channels != 3:
        raise UserError(f"{config.backbone} takes RGB; choose another model for flow.")

    backbone = Backbone(config.backbone)
    num_frames, side = backbone.view_shape
    with torch.no_grad():
        width = backbone.eval()(torch.zeros(1, 3, num_frames, side, side))["features"].shape[1]

    # These never get a gradient.
    for name, parameter in backbone.model.named_parameters():
        if not backbone.has_pooler and any(part in name for part in _UNUSED):
            parameter.requires_grad_(False)
    return HubNetwork(backbone.train(), PooledHead(width, num_classes, config.dropout or 0.0), num_classes)


def _rebuild_frozen_backbone(folder: Path, int8: bool, device: torch.device) -> FrozenBackbone:
    return FrozenBackbone(str(folder), int8).eval().to(device)

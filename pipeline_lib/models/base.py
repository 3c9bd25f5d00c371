"""Base classes and heads for video models, with feature extraction at named layers (endpoints)."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from typing import Any, Self

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from pipeline_lib.config.model_options import PluginOptions
from pipeline_lib.config.models import MIN_SIDE
from pipeline_lib.config.registry import PLUGINS
from pipeline_lib.models.batch_norm import batch_norms, freeze_bn_stats
from pipeline_lib.utils.errors import UserError, nearest

LOGITS = "logits"


@dataclass(frozen=True)
class ClipInput:
    """Input requirements of a model. Clips are float tensors (B, channels, T, H, W) in [-1, 1].

    Attributes:
        channels: 3 for RGB, 2 for flow.
        num_frames: Required number of frames or pairs, or None for any.
        side: Required H and W in pixels, or None for any.
        takes_pairs: Whether the frames are pairs (``SamplingConfig.frame_offset``), which doubles T.
    """

    channels: int
    num_frames: int | None = None
    side: int | None = None
    takes_pairs: bool = False

    def check(self, shape: tuple[int, ...]) -> None:
        """Raise ``UserError`` if the model does not accept this input shape."""
        if len(shape) != 5:
            raise UserError(f"a clip has five axes (batch, channels, frames, height, width), not the shape {shape}")

        _, channels, num_frames, height, width = shape
        if channels != self.channels:
            raise UserError(
                f"the network was built for {self.channels} input channels and got a clip with {channels}: 3 is RGB, "
                "2 is flow; set the experiment's modality to match"
            )
        if self.num_frames is not None and num_frames != self.num_frames * (1 + self.takes_pairs):
            length = f"{self.num_frames} {'frame pairs' if self.takes_pairs else 'frames'}"
            raise UserError(
                f"the network takes clips of exactly {length} and got {num_frames} frames; "
                f"sample {length} (in an experiment, with overrides.sampling.num_frames)"
            )
        if self.side is not None and (height, width) != (self.side, self.side):
            raise UserError(
                f"the network takes clips of exactly {self.side}×{self.side} pixels and got {height}×{width}; "
                f"crop the clips to {self.side} pixels (in an experiment, with overrides.sampling.crop)"
            )

        if self.takes_pairs and num_frames % 2:
            raise UserError(f"the network takes pairs of frames, and got {num_frames} frames")
        if num_frames < 1 or min(height, width) < MIN_SIDE:
            size = f"{num_frames} of {height}×{width}"
            raise UserError(f"a clip needs at least one frame of {MIN_SIDE}×{MIN_SIDE} pixels; got {size}")


class VideoNetwork(nn.Module, ABC):
    """Base class for models that map clips to logits and expose intermediate features by name.

    Args:
        endpoints: Feature names in execution order. ``logits`` is appended.

    Attributes:
        head: Maps backbone features to logits. Objectives without a classifier replace it. Subclasses must assign it
            after the backbone, because random initialization follows module order.
        input_scale, input_shift: Buffers of shape (C,), applied as clip · scale + shift. They are the identity unless
            pretrained weights expect a normalization other than [-1, 1], and are saved in the state dict.
        aux_head: Optional task head attached to an endpoint (``ObjectiveSettings.aux_head``). It is dropped when
            another run is initialized from these weights.
        added_parts: Key prefixes that may be missing from the initial weights. Those tensors keep their random init.
    """

    head: nn.Module
    aux_head: nn.Module
    input_scale: Tensor
    input_shift: Tensor

    def __init__(self, endpoints: Iterable[str], input: ClipInput, num_classes: int) -> None:
        super().__init__()
        self.endpoints: tuple[str, ...] = (*endpoints, LOGITS)
        self.input = input
        self.num_classes = num_classes
        self.register_buffer("input_scale", torch.ones(input.channels))
        self.register_buffer("input_shift", torch.zeros(input.channels))
        self.added_parts: tuple[str, ...] = ()
        self._rescales = False
        self.register_load_state_dict_pre_hook(VideoNetwork._load_input_range)  # type: ignore[no-untyped-call]

    def _load_input_range(self, state_dict: dict[str, Any], prefix: str, *_: Any) -> None:
        # A state dict without these buffers expects inputs in [-1, 1].
        scale = state_dict.setdefault(prefix + "input_scale", torch.ones_like(self.input_scale))
        shift = state_dict.setdefault(prefix + "input_shift", torch.zeros_like(self.input_shift))
        self._rescales = not scale.is_meta and bool((scale != 1).any() or (shift != 0).any())

    @abstractmethod
    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        """Compute the named endpoints of a validated, normalized clip, stopping at the deepest one."""

    @abstractmethod
    def blocks(self) -> list[nn.Module]:
        """Return the backbone's sequential building blocks (e.g. residual blocks) in execution order."""

    def enable_library_checkpointing(self) -> nn.Module | None:
        """Enable the backbone's built-in activation checkpointing. Return the backbone, or None if it has none."""
        return None

    def remove_classifier(self) -> None:
        """Replace the classifier head with global average pooling."""
        self.head = FeatureHead()

    def _prepare(self, clip_BCTHW: Tensor) -> Tensor:
        # A trace would bake in the shape that is checked.
        if not torch.jit.is_tracing():  # type: ignore[attr-defined,no-untyped-call]
            self.input.check(tuple(clip_BCTHW.shape))
        if self._rescales:
            return clip_BCTHW * self.input_scale.view(-1, 1, 1, 1) + self.input_shift.view(-1, 1, 1, 1)
        return clip_BCTHW

    def forward(self, clip_BCTHW: Tensor) -> Tensor:
        """Map float clips (B, C, T, H, W) to logits (B, num_classes). Raise ``UserError`` for another input shape."""
        return self.compute(self._prepare(clip_BCTHW), (LOGITS,))[LOGITS]

    def check_names(self, names: Iterable[str]) -> list[str]:
        """Return ``names`` as a list, raising ``UserError`` if any is not an endpoint."""
        requested = list(names)
        unknown = sorted(set(requested) - set(self.endpoints))
        if unknown:
            raise UserError(f"no endpoint {', '.join(unknown)}; this network has {', '.join(self.endpoints)}")
        return requested

    def forward_features(self, clip_BCTHW: Tensor, names: Iterable[str]) -> dict[str, Tensor]:
        """Extract features at the named endpoints, skipping all layers after the deepest one.

        Args:
            clip_BCTHW: Float clips in [-1, 1].
            names: Endpoint names, which may include ``logits``.

        Returns:
            Features (B, C', T', H', W') by name, in execution order. ``logits`` has shape (B, num_classes).

        Raises:
            UserError: If an endpoint is unknown or the input shape is invalid.
        """
        requested = self.check_names(names)
        return self.compute(self._prepare(clip_BCTHW), requested)

    def endpoint_shapes(
        self, names: Iterable[str] | None = None, num_frames: int | None = None, side: int | None = None
    ) -> dict[str, tuple[int, ...]]:
        """Infer the shapes (C', T', H', W') of endpoints, and (num_classes,) of ``logits``, on the meta device.

        Args:
            names: The endpoints. Defaults to all.
            num_frames: Clip length. Defaults to what the model requires, or else 16.
            side: Clip height and width in pixels. Defaults to what the model requires, or else 32.
        """
        meta_model, clip = self._on_meta_device(num_frames, side)
        with torch.no_grad():
            features = meta_model.forward_features(clip, self.endpoints if names is None else names)
        return {name: tuple(activation.shape[1:]) for name, activation in features.items()}

    def _on_meta_device(self, num_frames: int | None = None, side: int | None = None) -> tuple[Self, Tensor]:
        num_frames = (num_frames or self.input.num_frames or 16) * (1 + self.input.takes_pairs)
        side = side or self.input.side or 32
        clip = torch.empty(1, self.input.channels, num_frames, side, side, device="meta")
        return deepcopy(self).to("meta").eval(), clip

    def parameters_before(self, endpoint: str) -> set[str]:
        """Return the names of the parameters that an endpoint depends on."""
        return _dependencies(*self._on_meta_device(), endpoint)

    def freeze_until(self, endpoint: str) -> None:
        """Freeze the parameters and the BatchNorm statistics of all layers that ``endpoint`` depends on."""
        meta_model, clip = self._on_meta_device()
        # Layers are found through their gradients, so a BatchNorm layer without parameters needs one.
        for norm in batch_norms(meta_model):
            norm.bias = nn.Parameter(clip.new_empty(norm.num_features))
        frozen = _dependencies(meta_model, clip, endpoint)

        for name, parameter in self.named_parameters():
            if name in frozen:
                parameter.requires_grad_(False)
        norms = batch_norms(self)
        for name, module in self.named_modules():
            if module in norms and f"{name}.bias" in frozen:
                freeze_bn_stats(module)

    def freeze_after(self, endpoint: str) -> None:
        """Freeze the parameters of all layers after ``endpoint``, except for the ``aux_head``."""
        earlier = self.parameters_before(endpoint)
        for name, parameter in self.named_parameters():
            if name not in earlier and not name.startswith("aux_head."):
                parameter.requires_grad_(False)


def _dependencies(network: VideoNetwork, clip_BCTHW: Tensor, endpoint: str) -> set[str]:
    """Return the names of the parameters that get a gradient from an endpoint. This unfreezes ``network``."""
    with torch.enable_grad():
        activation = network.requires_grad_(True).forward_features(clip_BCTHW, [endpoint])[endpoint]
        names, parameters = zip(*network.named_parameters(), strict=True)
        gradients = torch.autograd.grad(activation.sum(), parameters, allow_unused=True)
    return {name for name, gradient in zip(names, gradients, strict=True) if gradient is not None}


class StagedNetwork(VideoNetwork):
    """A sequence of named stages followed by a head. Every stage is an endpoint.

    The head maps the last stage's (B, C, T, H, W) output to logits. With ``folds_time``, frames are stacked along the
    channel dimension before the first stage.
    """

    def __init__(
        self,
        stages: Mapping[str, nn.Module],
        head: nn.Module,
        input: ClipInput,
        num_classes: int,
        folds_time: bool = False,
    ) -> None:
        super().__init__(stages, input, num_classes)
        self.folds_time = folds_time
        self.stages = nn.ModuleDict(stages)
        self.head = head

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        # R(2+1)D, section 3.1: stack the frames as channels, 3L × H × W.
        x = clip_BCTHW.flatten(1, 2).unsqueeze(2) if self.folds_time else clip_BCTHW
        remaining = set(names)
        features: dict[str, Tensor] = {}
        for name, stage in self.stages.items():
            if not remaining:
                return features
            x = stage(x)
            if name in remaining:
                features[name] = x
                remaining.remove(name)
        if LOGITS in remaining:
            features[LOGITS] = self.head(x)
        return features

    def blocks(self) -> list[nn.Module]:
        return [block for stage in self.stages.values() for block in _links(stage)]


def _links(module: nn.Module) -> list[nn.Module]:
    """Return the children of an ``nn.Sequential``, or the module itself."""
    return list(module) if isinstance(module, nn.Sequential) else [module]


def stacked_blocks(module: nn.Module) -> list[nn.Module]:
    """Find the blocks of an unknown architecture: the composite members of its outermost layer lists."""
    is_stack = isinstance(module, nn.Sequential | nn.ModuleList)
    blocks = []
    for child in module.children():
        if is_stack and list(child.children()) and not isinstance(child, nn.ModuleList):
            blocks.append(child)
        else:
            blocks += stacked_blocks(child)
    return blocks


class _StopForward(Exception):  # noqa: N818
    """Raised by a hook to end the forward pass once all requested features are computed."""


class HookedNetwork(VideoNetwork):
    """Wrapper that extracts features from an arbitrary backbone with forward hooks.

    Args:
        body: Backbone without a classifier. Must return pooled features (B, C).
        head: Maps (B, C) to logits.
        endpoints: Maps submodule names of ``body`` to functions that convert their output to (B, C', T', H', W'). The
            submodules must run in this order, once each.
    """

    def __init__(
        self,
        body: nn.Module,
        head: nn.Module,
        endpoints: Mapping[str, Callable[[Any], Tensor]],
        input: ClipInput,
        num_classes: int,
    ) -> None:
        super().__init__(endpoints, input, num_classes)
        self.body = body
        self.head = head
        self._as_activation = dict(endpoints)

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        hooked = [name for name in self.endpoints if name in names and name != LOGITS]
        if not hooked:
            return {LOGITS: self.head(self.body(clip_BCTHW))} if names else {}
        features: dict[str, Tensor] = {}

        def keep(name: str, _module: nn.Module, _inputs: Any, output: Any) -> None:
            features[name] = self._as_activation[name](output)
            if name == hooked[-1] and LOGITS not in names:
                raise _StopForward

        # Register hooks for this call only, so that copied, saved or exported models have none.
        handles = [self.body.get_submodule(name).register_forward_hook(partial(keep, name)) for name in hooked]
        try:
            features[LOGITS] = self.head(self.body(clip_BCTHW))
        except _StopForward:
            pass
        finally:
            for handle in handles:
                handle.remove()
        return features

    def blocks(self) -> list[nn.Module]:
        blocks = [block for name in self._as_activation for block in _links(self.body.get_submodule(name))]
        return blocks or stacked_blocks(self.body)


class PluginNetwork(HookedNetwork):
    """The plug-in module that was registered as ``name``, with its layers as endpoints."""

    def __init__(self, name: str, config: PluginOptions, num_classes: int, in_channels: int) -> None:
        arguments = {key: value for key, value in config if key != "dropout" or config.takes_dropout}
        body = PLUGINS["model"][name].function(num_classes=num_classes, in_channels=in_channels, **arguments)
        submodules = dict(body.named_modules())
        for layer in filter(None, (*config.endpoints, config.head_name)):
            if layer not in submodules:
                raise UserError(f"the model `{name}` has no submodule `{layer}`. {nearest(layer, submodules)}")
        head = nn.Identity()
        if config.head_name is not None:
            head = submodules[config.head_name]
            parent, _, attribute = config.head_name.rpartition(".")
            setattr(submodules[parent], attribute, nn.Identity())
        layers = dict.fromkeys(config.endpoints, nn.Identity())
        super().__init__(body, head, layers, ClipInput(in_channels), num_classes)

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        """Compute the named endpoints, and check that the module keeps its side of the interface."""
        features = super().compute(clip_BCTHW, names)
        for name in names:
            if getattr(features.get(name), "ndim", None) != (2 if name == LOGITS else 5):
                raise UserError(
                    f"`{name}` of {type(self.body).__name__} has the shape {getattr(features.get(name), 'shape', None)}"
                    ". Registered layers must run in order and output (B, C, T, H, W), and logits must be (B, classes)."
                )
        return features


def pooled(x: Tensor) -> Tensor:
    """Average (B, C, T, H, W) over time and space to (B, C). Pass 2D inputs through."""
    return x if x.dim() == 2 else F.adaptive_avg_pool3d(x, 1).flatten(1)


def half_size(images: Tensor) -> Tensor:
    """Average 2 × 2 pixels of (…, H, W). For few channels this is several times faster than ``avg_pool2d``."""
    rows = images[..., :-1:2, :] + images[..., 1::2, :]
    return (rows[..., :-1:2] + rows[..., 1::2]) / 4


class FeatureHead(nn.Module):
    """Head without a classifier: global average pooling only."""

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        return pooled(x_BCTHW)


class ProjectionHead(nn.Module):
    """MLP that projects pooled features to an embedding (128-d in MoDist, section 4.1).

    It has ``num_hidden`` hidden layers of ``hidden_width``, which defaults to ``in_features``. ``normalized`` adds
    BatchNorm after every layer, the last one non-affine, as in SimCLR (Chen et al. 2020). This centers the embeddings,
    so the two pathways do not stay in separate cones.
    """

    def __init__(
        self,
        in_features: int,
        num_outputs: int,
        num_hidden: int,
        hidden_width: int | None = None,
        normalized: bool = False,
    ) -> None:
        super().__init__()
        widths = [in_features, *[hidden_width or in_features] * num_hidden, num_outputs]
        self.layers = nn.ModuleList(nn.Linear(c_in, c_out) for c_in, c_out in pairwise(widths))
        # Use BatchNorm3d on 1×1×1 maps because only that class is converted to SyncBatchNorm.
        norms = [nn.BatchNorm3d(c, affine=i < num_hidden) for i, c in enumerate(widths[1:])] if normalized else []
        self.norms = nn.ModuleList(norms)

    def forward(self, features_BC: Tensor) -> Tensor:
        """Map features (B, C) to embeddings (B, num_outputs), without L2 normalization."""
        x = features_BC
        for i, layer in enumerate(self.layers):
            x = layer(F.relu(x) if i else x)
            if self.norms:
                x = self.norms[i](x[..., None, None, None]).flatten(1)
        return x


class PooledHead(nn.Module):
    """Global average pooling, dropout and a linear layer or MLP.

    With ``num_hidden=0`` this is the classifier of R(2+1)D (Table 1) and SlowFast. Hidden layers are ``in_features``
    wide. Weights are initialized from N(0, ``std``²).
    """

    def __init__(
        self, in_features: int, num_outputs: int, dropout: float, num_hidden: int = 0, *, std: float = 0.01
    ) -> None:
        super().__init__()
        self.dropout = nn.Dropout(dropout)
        self.hidden = nn.ModuleList(nn.Linear(in_features, in_features) for _ in range(num_hidden))
        self.fc = nn.Linear(in_features, num_outputs)
        for layer in (*self.hidden, self.fc):
            nn.init.normal_(layer.weight, std=std)
            nn.init.zeros_(layer.bias)

    def forward(self, x_BCTHW: Tensor) -> Tensor:
        """Map features (B, C, T, H, W), or pooled features (B, C), to logits (B, num_outputs)."""
        x = self.dropout(pooled(x_BCTHW))
        for layer in self.hidden:
            x = F.relu(layer(x))
        logits: Tensor = self.fc(x)
        return logits


class TwoStreams(VideoNetwork):
    """Two-stream model that averages the features and logits of an RGB and a flow model.

    S3D-G's detectors use RGB and flow (section 5.3, Table 6), but the paper does not say where they are fused. A
    detector with an RPN must fuse before its head, or the two streams would score different boxes.

    Args:
        rgb: Model applied to the leading input channels.
        flow: Model applied to the remaining channels. Same architecture as ``rgb`` except for its input channels.
    """

    def __init__(self, rgb: VideoNetwork, flow: VideoNetwork) -> None:
        channels = rgb.input.channels + flow.input.channels
        super().__init__(rgb.endpoints[:-1], replace(rgb.input, channels=channels), rgb.num_classes)
        self.streams = nn.ModuleDict({"rgb": rgb, "flow": flow})

    def _networks(self) -> list[VideoNetwork]:
        return list(self.streams.values())  # type: ignore[arg-type]

    def compute(self, clip_BCTHW: Tensor, names: Collection[str]) -> dict[str, Tensor]:
        networks = self._networks()
        clips = torch.split(clip_BCTHW, [stream.input.channels for stream in networks], dim=1)
        rgb, flow = (stream.forward_features(clip, names) for stream, clip in zip(networks, clips, strict=True))
        return {name: (activation + flow[name]) / 2 for name, activation in rgb.items()}

    def blocks(self) -> list[nn.Module]:
        return [block for stream in self._networks() for block in stream.blocks()]

    def remove_classifier(self) -> None:
        for stream in self._networks():
            stream.remove_classifier()

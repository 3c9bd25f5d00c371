"""Typed options for each model family. Does not import torch.

Job specs store every option's value, so changing a default retrains all models that use it.
"""

from abc import abstractmethod
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, Self

from pydantic import AfterValidator, Field, NonNegativeInt, PositiveFloat, PositiveInt, model_validator

from pipeline_lib.config.base import PositiveFraction, ProperFraction, Section

DEFAULT_BACKBONE = "microsoft/xclip-base-patch32@a2e27a78a2b5d802e894b8a1ef14f3a8ce490963"
"""X-CLIP B/32, trained on Kinetics-400. Its frozen features give about 80% top-1 on JHMDB, and ResNet-18's 48%."""

LAST_LAYER = 10
"""Index of the last Inception layer that can be 3D (S3D-G, Figure 2)."""

INCEPTION_ENDPOINTS = (
    "Conv2d_1a_7x7",
    "MaxPool_2a_3x3",
    "Conv2d_2b_1x1",
    "Conv2d_2c_3x3",
    "MaxPool_3a_3x3",
    "Mixed_3b",
    "Mixed_3c",
    "MaxPool_4a_3x3",
    "Mixed_4b",
    "Mixed_4c",
    "Mixed_4d",
    "Mixed_4e",
    "Mixed_4f",
    "MaxPool_5a_2x2",
    "Mixed_5b",
    "Mixed_5c",
)


def _odd(kernel: int) -> int:
    if kernel < 1 or kernel % 2 == 0:
        raise ValueError("kernel sizes must be odd and positive")
    return kernel


Kind = Literal["2d", "3d", "2plus1d"]
Padding = Literal["same", "symmetric"]
WidthRule = Literal["torchvision", "per_convolution"]
Gates = Literal["none", "temporal_convolutions", "branches", "blocks"]
TemporalInit = Literal["identity", "random"]
StemInit = Literal["random", "differences"]
GatePooling = Literal["space_time", "space", "time"]
Odd = Annotated[int, AfterValidator(_odd)]


class ImageNet(NamedTuple):
    """The name of ImageNet weights that can initialize a video model, and the options required to load them."""

    source: str
    options: dict[str, Any] = {}


class NetworkOptions(Section):
    """Base class for the options of a model family."""

    dropout: ProperFraction | None = None
    """Dropout probability before the classifier. If null, the recipe's value is used."""

    takes_pairs: ClassVar[bool] = False
    """Whether RGB clips consist of frame pairs (``SamplingConfig.frame_offset``)."""
    takes_flow: ClassVar[bool] = True
    """Whether the family can be built for optical flow, as well as for RGB."""
    loads_own_weights: ClassVar[bool] = False
    """Whether building the model may load pretrained weights, so that it is not random without ``init_from``."""
    shape_options: ClassVar[tuple[str, ...]] = ()
    """The options in ``shapes``, for a family in which none depends on another."""
    image_family: ClassVar[str | None] = None
    """The family of 2D models that can be inflated to this one."""
    image_options: ClassVar[tuple[str, ...]] = ()
    """The keys of ``shapes`` in which such a 2D model has to match."""

    @property
    def clip_frames(self) -> int | None:
        """The required clip length, or None if any length is accepted."""
        return None

    @property
    def clip_side(self) -> int | None:
        """The required height and width in pixels, or None if any size is accepted."""
        return None

    @property
    def has_linear_head(self) -> bool:
        """Whether the classifier is a single linear layer on pooled features, as ``normalize_features`` requires."""
        return True

    @property
    @abstractmethod
    def endpoints(self) -> tuple[str, ...]:
        """Names of the layers whose activations can be extracted, in order, excluding the logits."""

    @property
    def imagenet(self) -> "ImageNet | None":
        """ImageNet weights of the 2D counterpart, or None if there are none."""
        return None

    @property
    def shapes(self) -> dict[str, Any]:
        """The options that determine state dict keys and shapes, except for the classifier and input channels.

        An option is None if other options disable it.
        """
        return {name: getattr(self, name) for name in self.shape_options}

    @property
    def inner_backbone(self) -> "tuple[NetworkOptions, str] | None":
        """Options and modality of an inner backbone that can be initialized from another model, or None."""
        return None


class PluginOptions(NetworkOptions):
    """Base class of the options that ``register_model`` generates from a signature."""

    endpoints: ClassVar[tuple[str, ...]] = ()
    has_linear_head: ClassVar[bool] = False
    loads_own_weights: ClassVar[bool] = True
    head_name: ClassVar[str | None]
    takes_dropout: ClassVar[bool]


class InceptionOptions(NetworkOptions):
    """Options for I3D, I2D, S3D, S3D-G and their hybrids (pipeline_lib/models/inception3d.py)."""

    has_linear_head: ClassVar[bool] = False
    image_family: ClassVar[str] = "Inception v1"
    image_options: ClassVar[tuple[str, ...]] = ("norm_scale", "depth_multiplier")

    convolution: Literal["full", "separable"] = "separable"
    """``full`` is I3D's k×k×k convolution. ``separable`` is S3D's 1×k×k followed by k×1×1."""
    first_temporal_layer: int = Field(default=0, ge=0, le=LAST_LAYER + 1)
    """Index K of the first 3D layer (S3D-G, Figure 2). 11 gives I2D."""
    last_temporal_layer: int = Field(default=LAST_LAYER, ge=-1, le=LAST_LAYER)
    """Index of the last 3D layer, inclusive."""
    stem_kernel: Odd = 3
    """Temporal kernel size of the stem: 7 in I3D and the paper's S3D (Figure 2), 3 in the released S3D-G."""
    separable_stem: bool = False
    """Factorize the stem too.

    S3D-G (section 4.4) replaces "each 3D convolution", but the released TF-slim code keeps a k×7×7 stem.
    """
    temporal_branches: Literal[2, 4] = 2
    """Number of branches with a temporal convolution in each separable block (S3D-G, footnote 5)."""
    branch_2_kernel: Literal[1, 3] = 3
    """Spatial kernel size of the second convolution in branch 2. 1 reproduces the paper's 12.06 M I3D parameters."""
    gates: Gates = "none"
    """Placement of the feature gates (S3D-G, section 4.6).

    ``temporal_convolutions``: after every k×1×1 convolution, including a separable stem's (best in the paper).
    ``branches``: after ``Conv2d_2c_3x3`` and at the end of all four branches (the released code). ``blocks``: after
    ``Conv2d_2c_3x3`` and each Mixed block.
    """
    gate_pooling: GatePooling = "space_time"
    """Dimensions that a gate averages over.

    ``space_time`` gives one weight per channel. ``space`` (per channel and frame) and ``time`` (per channel and
    position) performed worse in section 4.6.
    """
    gate_bias: bool = False
    """Add a bias to the gates, as in the paper's equation. The released code has none."""
    non_local: bool = False
    """Insert non-local blocks before ``Mixed_5b`` and ``Mixed_5c`` (D3D supplement, section 4)."""
    variant: Literal["slim", "torchvision"] = "slim"
    """``torchvision`` adds BatchNorm after temporal convolutions, learns BatchNorm scales and pads symmetrically."""
    padding: Padding | None = None
    """Override the variant's padding. The released TF-slim weights need TensorFlow's ``same``."""
    norm_scale: bool | None = None
    """Override whether BatchNorm learns a scale. torchvision's 2D Inception v1 weights need one."""
    temporal_stride: bool = True
    """False removes temporal strides and pooling, which makes I2D invariant to frame order."""
    temporal_init: TemporalInit = "identity"
    """Initialization of the k×1×1 convolutions in separable layers.

    With ``identity`` (the released code), an inflated image model initially processes each frame independently.
    ``random`` (He et al. 2015) mixes frames from the first step and learns motion sooner when training from scratch.
    """
    stem_init: StemInit = "random"
    """Initialization of the stem. Ignored when weights are loaded from ``init_from``.

    ``random`` follows the released code. ``differences`` initializes each filter as a difference of adjacent frames, so
    an RGB model trained from scratch learns motion classes in far fewer steps.
    """
    depth_multiplier: PositiveFloat = 1.0
    """Width multiplier for all layers."""
    min_depth: PositiveInt = 16
    """Minimum number of channels per layer (TF-slim's ``min_depth``)."""
    batch_norm_momentum: PositiveFraction = 0.001
    """BatchNorm momentum (PyTorch convention). Increase it for short runs."""
    batch_norm_eps: PositiveFloat = 1e-3
    """BatchNorm epsilon."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.convolution == "full" and self.separable_stem:
            raise ValueError("`separable_stem: true` requires `convolution: separable`")
        if self.convolution == "full" and self.gates == "temporal_convolutions":
            raise ValueError(
                "`gates: temporal_convolutions` requires `convolution: separable`. Use `gates: branches` or "
                "`gates: blocks` instead."
            )
        spans_frames = self.stem_kernel > 1 and self.first_temporal_layer == 0 <= self.last_temporal_layer
        if self.stem_init == "differences" and (self.separable_stem or not spans_frames):
            raise ValueError(
                "`stem_init: differences` requires a stem that is one convolution over several frames. Set "
                "`separable_stem: false`, a `stem_kernel` of at least 3, and `first_temporal_layer: 0`."
            )
        return self

    @property
    def padding_mode(self) -> Padding:
        return self.padding or ("symmetric" if self.variant == "torchvision" else "same")

    @property
    def learns_scale(self) -> bool:
        return self.variant == "torchvision" if self.norm_scale is None else self.norm_scale

    def scaled(self, channels: int) -> int:
        return max(int(channels * self.depth_multiplier), self.min_depth)

    @property
    def endpoints(self) -> tuple[str, ...]:
        if not self.non_local:
            return INCEPTION_ENDPOINTS
        *lower, mixed_5b, mixed_5c = INCEPTION_ENDPOINTS
        return (*lower, "NonLocal_5b", mixed_5b, "NonLocal_5c", mixed_5c)

    @property
    def imagenet(self) -> ImageNet | None:
        """Inception v1 weights. Unlike TF-slim's, torchvision's BatchNorm layers have a scale."""
        return ImageNet("torchvision/googlenet", {"norm_scale": True})

    @property
    def shapes(self) -> dict[str, Any]:
        layers = range(self.first_temporal_layer, self.last_temporal_layer + 1)
        separable = self.convolution == "separable"
        # All widths in the papers are multiples of 8.
        widths = [self.scaled(width) for width in range(16, 385, 8)]
        return {
            "convolution": self.convolution,
            "first_temporal_layer": layers.start if layers else None,
            "last_temporal_layer": layers[-1] if layers else None,
            "stem_kernel": self.stem_kernel if 0 in layers else None,
            "separable_stem": self.separable_stem if 0 in layers else None,
            "temporal_branches": self.temporal_branches if separable else None,
            "branch_2_kernel": self.branch_2_kernel,
            "gates": self.gates,
            "gate_bias": None if self.gates == "none" else self.gate_bias,
            "non_local": self.non_local,
            "variant": self.variant,
            "norm_scale": self.learns_scale,
            "depth_multiplier": widths,
        }


class PredictedFlowOptions(NetworkOptions):
    """Options for an S3D-G temporal stream on flow predicted from RGB (pipeline_lib/tasks/flow_probe/model.py)."""

    has_linear_head: ClassVar[bool] = False
    endpoints: ClassVar[tuple[str, ...]] = ("predicted_flow", "resampled_flow", *INCEPTION_ENDPOINTS)
    endpoint: str = "MaxPool_3a_3x3"
    """Last backbone layer of the flow predictor ("3A" in D3D)."""
    decoder: Literal["simple", "spatial", "pwc"] = "pwc"
    """Flow decoder. D3D uses Simple in section 4.1 and PWC in section 5.6."""
    stem_kernel: Odd = 3
    """Temporal kernel size of both stems."""
    depth_multiplier: PositiveFloat = 1.0
    """Width multiplier for the predictor and the temporal stream."""
    min_depth: PositiveInt = 16
    """Minimum number of channels per layer."""
    norm_scale: bool = False
    """Learn BatchNorm scales. Needed if the temporal stream was inflated from torchvision's Inception v1."""
    temporal_init: TemporalInit = "identity"
    """Initialization of the k×1×1 convolutions. See ``InceptionOptions``."""
    batch_norm_momentum: PositiveFraction = 0.001
    """BatchNorm momentum (PyTorch convention)."""

    @property
    def stream(self) -> InceptionOptions:
        """Options shared by the two S3D-G models."""
        return InceptionOptions(gates="branches", **self.model_dump(exclude={"endpoint", "decoder"}))

    @property
    def shapes(self) -> dict[str, Any]:
        return {**self.stream.shapes, "endpoint": self.endpoint, "decoder": self.decoder}

    @property
    def inner_backbone(self) -> tuple[NetworkOptions, str]:
        """Options and modality of the temporal stream."""
        return self.stream, "flow"


class _ResNetBaseOptions(NetworkOptions):
    """Base options for models that can be initialized from a 2D ResNet."""

    image_family: ClassVar[str] = "ResNet"
    image_options: ClassVar[tuple[str, ...]] = ("depth", "width")

    depth: Literal[18, 34, 50]
    width: PositiveInt = 64

    @property
    def imagenet(self) -> ImageNet | None:
        """Weights of the 2D ResNet with the same depth."""
        return ImageNet(f"torchvision/resnet{self.depth}")


class ResNetOptions(_ResNetBaseOptions):
    """Options for R2D, f-R2D, MCx, rMCx, R3D and R(2+1)D (pipeline_lib/models/resnet3d.py)."""

    endpoints: ClassVar[tuple[str, ...]] = ("conv1", "conv2_x", "conv3_x", "conv4_x", "conv5_x")
    kinds: tuple[Kind, ...] = Field(default=("3d",) * 5, min_length=5, max_length=5)
    """Convolution type of conv1 and conv2_x … conv5_x."""
    depth: Literal[18, 34] = 18
    """Number of layers."""
    fold_time: bool = False
    """Stack the frames as input channels, removing the time dimension (R2D; R(2+1)D, section 3.1)."""
    num_frames: PositiveInt = 8
    """Clip length. Only used by R2D, whose number of input channels depends on it."""
    width_rule: WidthRule = "per_convolution"
    """How to compute the midplanes M of (2+1)D convolutions.

    ``per_convolution`` follows R(2+1)D, section 3.5 (``add_conv`` in VMZ's c2/lib/models/builder/video_model.py).
    ``torchvision`` uses the first convolution's M for both convolutions of a block.
    """
    width: PositiveInt = 64
    """Width of the stem and conv2_x, doubled in each later stage. Values below 64 are for demos."""
    batch_norm_momentum: PositiveFraction = 0.1
    """BatchNorm momentum (PyTorch convention)."""
    batch_norm_eps: PositiveFloat = 1e-3
    """BatchNorm epsilon: 1e-3 in VMZ (c2/lib/models/builder/video_model.py), 1e-5 in torchvision."""

    @property
    def clip_frames(self) -> int | None:
        return self.num_frames if self.fold_time else None

    @property
    def shapes(self) -> dict[str, Any]:
        return {
            "kinds": self.kinds,
            "depth": self.depth,
            "num_frames": self.clip_frames,
            "width_rule": self.width_rule if "2plus1d" in self.kinds else None,
            "width": self.width,
        }


class SlowOptions(_ResNetBaseOptions):
    """Options for SlowFast's Slow-only models and MoDist's pathways (pipeline_lib/models/slow_resnet.py)."""

    endpoints: ClassVar[tuple[str, ...]] = ("conv1", "pool1", "res2", "res3", "res4", "res5")
    depth: Literal[18, 34, 50] = 50
    """Depths 18 and 34 use basic blocks, 50 uses bottleneck blocks."""
    stem_kernel: Odd = 1
    """Temporal kernel size of conv1: 5 in MoDist (section 3.3), 1 in PySlowFast."""
    stem_temporal_stride: PositiveInt = 1
    """Temporal stride of conv1: 2 in both MoDist pathways (Table 1), 1 in PySlowFast."""
    stem_init: StemInit = "random"
    """Initialization of conv1. Ignored when weights are loaded from ``init_from``.

    ``differences`` initializes each filter as a difference of adjacent frames, so an RGB model trained from scratch
    initially responds only to motion.
    """
    temporal_kernels: tuple[Odd, Odd, Odd, Odd] = (1, 1, 3, 3)
    """Temporal kernel sizes of res2 … res5. MoDist and PySlowFast both use 3 in res4 and res5."""
    width: PositiveInt = 64
    """Width of conv1 and inner width of res2: 64, or 8 for the motion pathway (MoDist, section 3.3)."""
    frames: Literal["clip", "stacked"] = "clip"
    """How frames are processed.

    ``clip`` convolves over time. ``stacked`` stacks frames as channels ("stacking 16 motion frames" in MoDist's text).
    """
    num_frames: PositiveInt = 16
    """Clip length. Only used with ``stacked``."""
    num_hidden: NonNegativeInt = 0
    """Number of hidden layers in the head. 0 gives a linear classifier."""
    zero_init_final_norm: bool = True
    """Zero-initialize the scale of each residual block's last BatchNorm. Ignored when loading from ``init_from``.

    Matches ``ZERO_INIT_FINAL_BN: True`` in MoDist's release (amazon-science/self-supervised-maclr, configs/UCF101) and
    PySlowFast's configs/Kinetics/SLOW_8x8_R50.yaml.
    """
    dilated_res5: bool = False
    """Replace the stride of res5 with dilation 2, for an output stride of 16 instead of 32. Used for detection.

    Weights are compatible with the undilated model. See SPATIAL_STRIDES and SPATIAL_DILATIONS in PySlowFast's
    configs/AVA/SLOW_8x8_R50_SHORT.yaml.
    """
    batch_norm_momentum: PositiveFraction = 0.1
    """BatchNorm momentum (PyTorch convention)."""
    batch_norm_eps: PositiveFloat = 1e-5
    """BatchNorm epsilon."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if self.frames == "stacked" and {*self.temporal_kernels, self.stem_kernel} != {1}:
            raise ValueError("frames: stacked is a 2D network; its temporal kernels must be 1")
        if self.frames == "stacked" and self.stem_temporal_stride != 1:
            raise ValueError("`frames: stacked` has no time dimension, so `stem_temporal_stride` must be 1")
        if self.stem_init == "differences" and self.stem_kernel == 1:
            raise ValueError("`stem_init: differences` requires a `stem_kernel` of at least 3")
        return self

    @property
    def has_linear_head(self) -> bool:
        return self.num_hidden == 0

    @property
    def clip_frames(self) -> int | None:
        return self.num_frames if self.frames == "stacked" else None

    @property
    def shapes(self) -> dict[str, Any]:
        return {
            "depth": self.depth,
            "stem_kernel": self.stem_kernel,
            "temporal_kernels": self.temporal_kernels,
            "width": self.width,
            "num_frames": self.clip_frames,
        }


class MViTOptions(NetworkOptions):
    """Options for MViTv2 (pipeline_lib/models/mvit.py)."""

    shape_options: ClassVar[tuple[str, ...]] = ("depths", "width", "num_heads", "num_frames", "side")

    depths: tuple[PositiveInt, ...] = Field(default=(1, 2, 11, 2), min_length=1)
    """Number of blocks per stage, at least two in total."""
    width: PositiveInt = 96
    """Embedding dimension of the first stage, doubled in each later stage. Must be divisible by ``num_heads``."""
    num_heads: PositiveInt = 1
    """Number of attention heads in the first stage, doubled in each later stage."""
    num_frames: int = Field(default=16, ge=2, multiple_of=2)
    """Clip length. Fixed, because it sets the size of the relative position embeddings."""
    side: PositiveInt = 224
    """Input height and width in pixels. Must be a multiple of 4 · 2^(stages − 1)."""
    stochastic_depth: ProperFraction = 0.2
    """Stochastic depth rate of the last block. It increases linearly from 0 at the first block."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if sum(self.depths) < 2:
            raise ValueError(f"depths: {list(self.depths)} has fewer than two blocks")
        if self.width % self.num_heads:
            raise ValueError(f"width: {self.width} is not a multiple of num_heads, {self.num_heads}")
        # Patches are 4×4 pixels and each later stage halves the resolution.
        output_stride = 4 * 2 ** (len(self.depths) - 1)
        if self.side % output_stride:
            raise ValueError(f"side: {self.side} is not a multiple of {output_stride}")
        return self

    @property
    def endpoints(self) -> tuple[str, ...]:
        return ("conv_proj", *(f"blocks.{i}" for i in range(sum(self.depths))))

    @property
    def clip_frames(self) -> int | None:
        return self.num_frames

    @property
    def clip_side(self) -> int | None:
        return self.side


class SwinOptions(NetworkOptions):
    """Options for Video Swin Transformer with 2×4×4 patches (pipeline_lib/models/swin3d.py)."""

    shape_options: ClassVar[tuple[str, ...]] = ("depths", "width", "num_heads", "window")

    depths: tuple[PositiveInt, ...] = Field(default=(2, 2, 6, 2), min_length=1)
    """Number of blocks per stage, at least two in total."""
    width: PositiveInt = 96
    """Embedding dimension of the first stage, doubled in each later stage."""
    num_heads: tuple[PositiveInt, ...] = (3, 6, 12, 24)
    """Number of attention heads per stage. Must divide the stage's embedding dimension."""
    window: tuple[PositiveInt, PositiveInt, PositiveInt] = (8, 7, 7)
    """Attention window size (T, H, W) in patches."""
    stochastic_depth: ProperFraction = 0.1
    """Stochastic depth rate of the last block. It increases linearly from 0 at the first block."""

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if sum(self.depths) < 2:
            raise ValueError(f"depths: {list(self.depths)} has fewer than two blocks")
        channels = [self.width * 2**stage for stage in range(len(self.depths))]
        if len(self.num_heads) != len(channels) or any(c % h for c, h in zip(channels, self.num_heads, strict=True)):
            raise ValueError(f"num_heads: {list(self.num_heads)} does not divide the stages' channels, {channels}")
        return self

    @property
    def endpoints(self) -> tuple[str, ...]:
        return ("patch_embed", *(f"features.{i}" for i in range(2 * len(self.depths) - 1)))


class MotionNetOptions(NetworkOptions):
    """Options for the motion network (pipeline_lib/models/motion_net.py)."""

    endpoints: ClassVar[tuple[str, ...]] = ("stem", "block1", "block2", "block3", "block4")
    takes_pairs: ClassVar[bool] = True
    shape_options: ClassVar[tuple[str, ...]] = ("width",)

    width: PositiveInt = 8
    """Base width. The stem has 3 times, and the last block 16 times as many channels."""


class MotionEncoderOptions(NetworkOptions):
    """Options for the motion encoder (pipeline_lib/models/motion_encoder.py)."""

    endpoints: ClassVar[tuple[str, ...]] = ("cells",)
    takes_pairs: ClassVar[bool] = True
    takes_flow: ClassVar[bool] = False


class MotionFisherOptions(NetworkOptions):
    """Options for the classifier on the frozen motion encoder (pipeline_lib/models/motion_fisher.py)."""

    endpoints: ClassVar[tuple[str, ...]] = ("features",)
    takes_pairs: ClassVar[bool] = True
    takes_flow: ClassVar[bool] = False
    loads_own_weights: ClassVar[bool] = True

    pretrained: bool = True
    """Use the encoder that was distilled from optical flow. If false, use one with random weights, as a control."""
    num_frames: int = Field(default=16, ge=8, multiple_of=2)
    """Number of frame pairs per clip."""
    side: int = Field(default=96, ge=32, multiple_of=8)
    """Height and width of a clip in pixels."""

    @property
    def clip_frames(self) -> int:
        return self.num_frames

    @property
    def clip_side(self) -> int:
        return self.side


class PretrainedOptions(NetworkOptions):
    """Options for a pretrained backbone with a new linear classifier (pipeline_lib/models/backbone.py)."""

    takes_flow: ClassVar[bool] = False
    loads_own_weights: ClassVar[bool] = True

    endpoints: ClassVar[tuple[str, ...]] = ("stage1", "stage2", "stage3", "stage4", "features")
    """The outputs after each quarter of the backbone's layers, and the pooled features."""
    shape_options: ClassVar[tuple[str, ...]] = ("backbone",)

    backbone: str = DEFAULT_BACKBONE
    """A timm or transformers model on the Hugging Face Hub as ``OWNER/NAME[@REVISION]``, or a folder with its files."""

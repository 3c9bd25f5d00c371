"""Model registry: maps each model name to its builder module and options. Does not import the models."""

import re
from typing import Any, NamedTuple

from pipeline_lib.config.model_options import (
    InceptionOptions,
    MotionEncoderOptions,
    MotionFisherOptions,
    MotionNetOptions,
    MViTOptions,
    NetworkOptions,
    PredictedFlowOptions,
    PretrainedOptions,
    ResNetOptions,
    SlowOptions,
    SwinOptions,
)
from pipeline_lib.utils.errors import UserError

# A model's options are copied into the specs of its jobs, so an edit here changes the keys of that model alone.
EXCLUDE_FROM_FINGERPRINT = True

INCEPTION = "pipeline_lib.models.inception3d"
RESNET = "pipeline_lib.models.resnet3d"
SLOW = "pipeline_lib.models.slow_resnet"
PREDICTED_FLOW = "pipeline_lib.tasks.flow_probe.model"
MVIT = "pipeline_lib.models.mvit"
SWIN = "pipeline_lib.models.swin3d"
MOTION_NET = "pipeline_lib.models.motion_net"
MOTION_ENCODER = "pipeline_lib.models.motion_encoder"
MOTION_FISHER = "pipeline_lib.models.motion_fisher"
BACKBONE = "pipeline_lib.models.backbone"

# The two families of S3D-G, Figure 4. The stem spans seven frames (Figure 2). The separable family factorizes "each 3D
# convolution" (section 4.4), including the stem, and has temporal convolutions in all four branches (footnote 5).
_I3D: dict[str, Any] = {"convolution": "full", "stem_kernel": 7}
_S3D: dict[str, Any] = {"convolution": "separable", "stem_kernel": 7, "separable_stem": True, "temporal_branches": 4}
_I2D: dict[str, Any] = {"first_temporal_layer": 11, "last_temporal_layer": -1}
# Section 4.6: a gate with a bias "directly after each of the [k, 1, 1] temporal convolutions", including the stem's.
_S3DG: dict[str, Any] = _S3D | {"gates": "temporal_convolutions", "gate_bias": True}
# TF-slim's s3dg.py, which D3D used: a single 3×7×7 stem convolution, temporal convolutions in two branches, and
# bias-free gates at the end of all four.
_SLIM: dict[str, Any] = {"convolution": "separable", "stem_kernel": 3, "temporal_branches": 2}
_SLIM_G: dict[str, Any] = _SLIM | {"gates": "branches"}

_INCEPTIONS: dict[str, dict[str, Any]] = {
    "i3d": _I3D,
    "i2d": _I3D | _I2D,
    "s3d_paper": _S3D,
    # The top-heavy S3D with two 3D layers (section 4.4).
    "fast_s3d": _S3D | {"first_temporal_layer": 9},
    "s3dg_paper": _S3DG,
    "s3d_slim": _SLIM,
    "s3dg_slim": _SLIM_G,
    "nl_s3dg": _SLIM_G | {"non_local": True},
    # The architecture of torchvision's pretrained weights.
    "torchvision/s3d": {"convolution": "separable", "stem_kernel": 7, "separable_stem": True, "variant": "torchvision"},
}
for _k in range(11):
    # K counts layers from 0 (stem) to 10 (Mixed_5c), as in Figure 2. Layer K itself is 3D in both families.
    for _family, _options in (("i3d", _I3D), ("s3d", _S3D)):
        _INCEPTIONS[f"top_heavy_{_family}_k{_k}"] = _options | {"first_temporal_layer": _k}
        _INCEPTIONS[f"bottom_heavy_{_family}_k{_k}"] = _options | {"last_temporal_layer": _k}

# Convolution types of conv1 … conv5 (R(2+1)D, Figure 1, section 3.4). MCx is 2D from group x on, rMCx is 2D before
# group x. MC1 would equal f-R2D.
_KINDS: dict[str, list[str]] = {"r2d": ["2d"] * 5, "f_r2d": ["2d"] * 5}
for _x in range(2, 6):
    _KINDS[f"mc{_x}"] = ["3d"] * (_x - 1) + ["2d"] * (6 - _x)
for _x in range(2, 6):
    _KINDS[f"rmc{_x}"] = ["2d"] * (_x - 1) + ["3d"] * (6 - _x)
_KINDS |= {"r3d": ["3d"] * 5, "r2plus1d": ["2plus1d"] * 5}

_RESNETS: dict[str, dict[str, Any]] = {
    f"{_name}_{_depth}": {"kinds": _kinds, "depth": _depth, "fold_time": _name == "r2d"}
    for _depth in (18, 34)
    for _name, _kinds in _KINDS.items()
}
# torchvision's variants (torchvision/models/video/resnet.py) use a different BatchNorm eps and one M per block.
_VISION: dict[str, Any] = {"batch_norm_eps": 1e-5, "width_rule": "torchvision"}
_RESNETS |= {f"torchvision/{_name}_18": _RESNETS[f"{_name}_18"] | _VISION for _name in ("r3d", "mc3", "r2plus1d")}

# MoDist, Table 1, except for the motion stem. The table's 1×7² kernel would skip every other frame at its temporal
# stride of 2. The release builds both stems with the visual pathway's 5×7² (DualNet in video_model_builder.py of
# amazon-science/self-supervised-maclr).
_MODIST: dict[str, Any] = {"stem_kernel": 5, "stem_temporal_stride": 2, "temporal_kernels": [1, 1, 3, 3]}
_MOTION: dict[str, Any] = {"depth": 50, "temporal_kernels": [1, 1, 1, 1], "width": 8, "dropout": 0.0}
_SLOWS: dict[str, dict[str, Any]] = {
    "modist_r50": _MODIST | {"depth": 50},
    "modist_r18": _MODIST | {"depth": 18},
    "slow_r50": {"depth": 50, "temporal_kernels": [1, 1, 3, 3]},
    "modist_motion_r50": _MODIST | _MOTION,
    "modist_motion_r50_stacked": _MOTION | {"frames": "stacked", "num_frames": 16},
}
# 2D ResNets applied per frame. Imported image checkpoints are stored in this layout.
_SLOWS |= {f"resnet_{_depth}": {"depth": _depth, "temporal_kernels": [1, 1, 1, 1]} for _depth in (18, 34, 50)}


class ModelEntry(NamedTuple):
    """Registry entry of a model: its builder module, its options class and its preset options."""

    module: str
    options_model: type[NetworkOptions]
    options: dict[str, Any]


NETWORKS: dict[str, ModelEntry] = {
    name: ModelEntry(module, model, options)
    for module, model, family in (
        (INCEPTION, InceptionOptions, _INCEPTIONS),
        (RESNET, ResNetOptions, _RESNETS),
        (SLOW, SlowOptions, _SLOWS),
        (PREDICTED_FLOW, PredictedFlowOptions, {"s3dg_predicted_flow": {}}),
        # The default options match torchvision's models of the same name.
        (MVIT, MViTOptions, {"torchvision/mvit_v2_s": {}}),
        (SWIN, SwinOptions, {"torchvision/swin3d_t": {}}),
        (MOTION_NET, MotionNetOptions, {"motion_net_small": {}, "motion_net_large": {"width": 32}}),
        (MOTION_ENCODER, MotionEncoderOptions, {"motion_encoder": {}}),
        (MOTION_FISHER, MotionFisherOptions, {"motion_fisher": {}}),
        (BACKBONE, PretrainedOptions, {"hub": {}}),
    )
    for name, options in family.items()
}


def resolve(name: str) -> tuple[str, dict[str, Any]]:
    """Look up a model by name.

    Returns:
        The module that defines ``build(config, num_classes, in_channels)``, and the options with their defaults.
    """
    if name not in NETWORKS:
        words = set(re.split(r"[_/\d]+", name.lower())) - {""}
        similar = [candidate for candidate in NETWORKS if words & set(re.split(r"[_/\d]+", candidate))]
        hint = f"did you mean one of {', '.join((similar or [*NETWORKS])[:12])}? `flowdistill list models` lists all"
        raise UserError(f"model.name: no network is called {name!r}; {hint}")
    module, options_model, options = NETWORKS[name]
    return module, options_model.model_validate(options).model_dump(mode="json")

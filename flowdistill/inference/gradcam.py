"""Grad-CAM for video classifiers.

Selvaraju et al., "Grad-CAM: Visual Explanations from Deep Networks via Gradient-based Localization" (ICCV 2017),
equations 1 and 2: the map is the ReLU of the sum of a layer's channels, each weighted by the mean gradient of the class
logit. By default gradients are averaged over space only, giving each time step its own weights, as in MoDist (section
4.6, Figure 3) and PySlowFast's ``slowfast/visualization/gradcam_utils.py``. ``over="space_time"`` also averages over
time, as Captum and pytorch-grad-cam do. The two are equal if the layer is followed only by global average pooling and a
linear classifier.
"""

from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, Literal, TypeAlias

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from flowdistill.inference.averaging import to_probabilities
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.loading.dataset import ClipReader
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import DEFAULT_FPS, PADDING
from pipeline_lib.models.base import LOGITS, HookedNetwork, StagedNetwork, TwoStreams, VideoNetwork
from pipeline_lib.tasks.base import video_outputs
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.utils.errors import UserError, nearest

MIN_MAP_SIZE = 4
"""Minimum feature map height and width of the default layer, if any layer is that large."""

Over: TypeAlias = Literal["space", "space_time"]
"""Dimensions over which gradients are averaged. ``space`` gives each time step its own channel weights."""


@dataclass(frozen=True)
class GradCam:
    """Grad-CAM maps for the clips of one video, with the corresponding frames.

    Attributes:
        experiment: Name of the experiment.
        endpoint: Target layer.
        class_name: Explained class.
        probability: Probability of the class, averaged over clips.
        maps: Non-negative float32 (clips, T, H, W) at frame resolution, in logit units divided by the number of
            positions in the layer. Only relative values within one model are meaningful.
        frames: uint8 (clips, T, H, W, 3) RGB input crops. For a flow model, the frames that correspond to the flow.
        seconds: float64 (clips, T) frame timestamps, NaN for padding.
    """

    experiment: str
    endpoint: str
    class_name: str
    probability: float
    maps: np.ndarray
    frames: np.ndarray
    seconds: np.ndarray

    @cached_property
    def heatmaps(self) -> np.ndarray:
        """The maps normalized to [0, 1] by their maximum, as float32. All-zero maps stay zero."""
        largest = float(self.maps.max())
        return self.maps / largest if largest > 0 else self.maps


def class_activation(network: VideoNetwork, clip_BCTHW: Tensor, endpoint: str, label: int, over: Over) -> Tensor | None:
    """Compute the Grad-CAM map of class ``label`` at a layer. Backpropagation stops there, and weights may be frozen.

    Args:
        network: A classifier in eval mode.
        clip_BCTHW: float32 clips in [-1, 1].
        endpoint: The layer.
        label: The index of the class.
        over: Average the gradients over ``space`` or over ``space_time`` to get the channel weights.

    Returns:
        Non-negative float32 maps of shape (B, T', H', W'), or None if the logit does not depend on the layer.
    """
    leaves: list[Tensor] = []

    def start_here(_module: nn.Module, _inputs: Any, output: Any) -> Any:
        # MViT blocks return (tokens, grid shape).
        value, *extras = output if isinstance(output, tuple) else (output,)
        leaves.append(value.detach().requires_grad_())
        # Pass on a clone, because a later layer may modify its input in place.
        copied = leaves[-1].clone()
        return (copied, *extras) if isinstance(output, tuple) else copied

    handle = _module_of(network, endpoint).register_forward_hook(start_here)
    try:
        with torch.enable_grad():
            features = network.forward_features(clip_BCTHW, [endpoint, LOGITS])
            (leaf,) = leaves
            activation = features[endpoint]
            # Clips in a batch are independent, so the gradient of the sum gives the per-clip gradients.
            (gradient,) = torch.autograd.grad(
                features[LOGITS][:, label].sum(), leaf, retain_graph=True, allow_unused=True
            )
            if gradient is None:
                return None

            # An endpoint may rearrange its module's output (tokens to a grid) and drop the class token. Apply the same
            # linear map to the gradient, as a Jacobian-vector product computed by double backward.
            direction = torch.zeros_like(activation, requires_grad=True)
            (transposed,) = torch.autograd.grad(activation, leaf, direction, create_graph=True)
            (gradient,) = torch.autograd.grad(transposed, direction, gradient)
    finally:
        handle.remove()

    if not gradient.any():
        return None
    weights = gradient.float().mean((3, 4) if over == "space" else (2, 3, 4), keepdim=True)
    return F.relu((weights * activation.detach().float()).sum(1))


def _module_of(network: VideoNetwork, endpoint: str) -> nn.Module:
    """Return the module that produces ``endpoint``."""
    if isinstance(network, StagedNetwork):
        return network.stages[endpoint]
    assert isinstance(network, HookedNetwork)
    return network.body.get_submodule(endpoint)


def spatial_layers(network: VideoNetwork, num_frames: int, side: int) -> dict[str, tuple[int, int]]:
    """Return the (height, width) of each layer whose feature map exceeds 1×1 for this clip size, shallowest first.

    Args:
        network: The model.
        num_frames: Frames per clip.
        side: The height and width of a frame, in pixels.
    """
    shapes = network.endpoint_shapes(None, num_frames, side)
    return {name: shape[2:] for name, shape in shapes.items() if len(shape) == 4 and max(shape[2:]) > 1}  # type: ignore[misc]


def _candidates(network: VideoNetwork, layer: str | None, num_frames: int, side: int) -> list[str]:
    """Return the layers to try in order: ``layer`` if given and valid, otherwise the deepest first."""
    spatial = spatial_layers(network, num_frames, side)
    if not spatial:
        raise UserError("every endpoint of this model pools the whole frame, so Grad-CAM cannot localize anything.")
    if layer is None:
        deepest_first = list(spatial)[::-1]
        return [name for name in deepest_first if min(spatial[name]) >= MIN_MAP_SIZE] or deepest_first
    network.check_names([layer])
    if layer not in spatial:
        reason = "is one number per class" if layer == LOGITS else "has one position"
        raise UserError(
            f"endpoint {layer} {reason} for clips of {side}×{side} pixels, so Grad-CAM cannot localize anything; use "
            f"one of {', '.join(spatial)}."
        )
    return [layer]


def grad_cam(
    trained: TrainedNetwork,
    index: ClipIndex,
    protocol: EvalConfig,
    class_name: str | None,
    layer: str | None,
    over: Over,
) -> GradCam:
    """Compute Grad-CAM heatmaps (Selvaraju et al. 2017) of a video, in float32.

    Args:
        trained: A single-stream classifier.
        index: An index that contains only the video.
        protocol: The clips to take from it.
        class_name: The class to explain, or None for the predicted one.
        layer: The endpoint, or None for the deepest one with at least 4 × 4 positions.
        over: Average the gradients over ``space`` or over ``space_time``.

    Raises:
        UserError: If the model, class or layer is unsuitable.
    """
    if trained.config.task != TASK.name:
        raise UserError(
            f"{trained.name} has no trained classifier, which Grad-CAM needs. Use an experiment that fine-tunes it or "
            "trains a linear probe on it."
        )
    network = trained.network
    if isinstance(network, TwoStreams):
        raise UserError(
            f"{trained.name} is a two-stream model. Run Grad-CAM on the experiments that initialize its streams."
        )
    if class_name is not None and class_name not in trained.classes:
        raise UserError(f"{trained.name} has no class `{class_name}`. {nearest(class_name, trained.classes)}")

    modality = trained.config.modality
    # One clip per pass: activations saved for backward need much more memory than plain evaluation.
    clips = ProtocolClips(index, protocol, trained.sampling, [modality], [0], clips_per_pass=1)
    requests = clips.of(0)
    candidates = _candidates(network, layer, requests[0].num_frames, requests[0].crop)
    (video,) = video_outputs(clips, trained.computed(TASK.forward(network, modality)), trained.device)
    probabilities = to_probabilities(torch.stack(video.outputs).numpy(), trained.config.multi_label).mean(axis=0)
    label = int(np.argmax(probabilities)) if class_name is None else trained.classes.index(class_name)

    def upsampled_maps(name: str, batch: dict[str, Tensor]) -> list[Tensor | None]:
        clip_BCTHW = batch[modality]
        cam = class_activation(network, clip_BCTHW, name, label, over)
        # Trilinear, as in PySlowFast.
        return [None if cam is None else F.interpolate(cam[None], clip_BCTHW.shape[2:], mode="trilinear")[0, 0].cpu()]

    for name in candidates:
        (video,) = video_outputs(clips, partial(upsampled_maps, name), trained.device)
        maps = video.outputs
        if any(cam is not None for cam in maps):
            break
    else:
        raise UserError(
            f"the logit of `{trained.classes[label]}` does not depend on {', '.join(candidates)} of "
            f"{trained.name}. A transformer that classifies by its class token does not read the other "
            "tokens of its last block, so choose an earlier endpoint."
        )

    frames = ClipReader(index, ["rgb"]).read(requests)["rgb"].numpy()
    stored = index.video(0)
    frame_indices = np.stack([request.indices(stored.num_frames) for request in requests])
    return GradCam(
        experiment=trained.name,
        endpoint=name,
        class_name=trained.classes[label],
        probability=float(probabilities[label]),
        maps=np.stack([np.zeros(frames.shape[1:4], np.float32) if cam is None else cam.numpy() for cam in maps]),
        frames=frames,
        seconds=np.where(frame_indices == PADDING, np.nan, frame_indices / (stored.fps or DEFAULT_FPS)),
    )

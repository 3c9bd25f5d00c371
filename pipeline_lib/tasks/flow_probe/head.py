"""Auxiliary head that predicts optical flow from an intermediate layer."""

import torch
from torch import Tensor, nn

from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.flow_probe.decoders import FlowDecoder
from pipeline_lib.utils.errors import UserError


class FlowHead(nn.Module):
    """Head that predicts (magnitude, sin θ, cos θ) from the features at one endpoint.

    Attributes:
        endpoint: Name of the input layer.
        decoder: Flow decoder, or None if the endpoint already outputs flow.
        bound: Flow clipping bound in pixels, i.e. the displacement that a value of 1 represents in a flow clip.
        pixels: Displacement in pixels that a predicted magnitude of 1 represents.

    Raises:
        UserError: If there is no decoder and the endpoint does not output flow.
    """

    def __init__(self, network: VideoNetwork, settings: FlowRegression, bound: float) -> None:
        super().__init__()
        self.endpoint = settings.endpoint
        channels = network.endpoint_shapes([self.endpoint])[self.endpoint][0]
        self.decoder: FlowDecoder | None = None
        if settings.decoder != "none":
            self.decoder = FlowDecoder(settings.decoder, channels, width=settings.decoder_width)
        elif channels != 3:
            raise UserError(
                f"objective.decoder: none needs an endpoint that is flow itself, as predicted_flow of "
                f"s3dg_predicted_flow; {self.endpoint} is not"
            )
        self.bound = bound
        # A decoder learns the unit of its target. Flow predicted inside the model feeds a temporal stream, so it is
        # normalized by the bound like a flow clip.
        self.pixels = 1.0 if settings.unit == "pixels" and self.decoder is not None else bound

    def forward(self, features_BCTHW: Tensor) -> Tensor:
        """Return (magnitude, sin θ, cos θ), shape (B, 3, T, H, W), with the magnitude in units of ``pixels``."""
        prediction: Tensor = features_BCTHW if self.decoder is None else self.decoder(features_BCTHW)
        return prediction


def longer(polar: Tensor, factor: float) -> Tensor:
    """Scale the magnitude channel of polar flow (B, 3, T, H, W) by ``factor``."""
    return polar if factor == 1.0 else torch.cat([polar[:, :1] * factor, polar[:, 1:]], dim=1)


def predicted_flow(network: VideoNetwork, clip_BCTHW: Tensor) -> Tensor:
    """Predict optical flow for a batch of clips.

    Args:
        network: Model whose ``aux_head`` is a ``FlowHead``.
        clip_BCTHW: Float clips in [-1, 1].

    Returns:
        (magnitude, sin θ, cos θ) as float32 (B, 3, T', H', W') at the endpoint's resolution. The magnitude is in input
            pixels.
    """
    readout = network.aux_head
    assert isinstance(readout, FlowHead)
    features = network.forward_features(clip_BCTHW, [readout.endpoint])[readout.endpoint]
    return longer(readout(features).float(), readout.pixels)


def complete(network: VideoNetwork, config: InferenceConfig) -> None:
    """Attach the flow decoder that ``config`` describes."""
    settings = config.head_settings
    assert isinstance(settings, FlowRegression) and config.motion is not None
    network.aux_head = FlowHead(network, settings, config.motion.bound)

"""What reads the flow of a clip from one endpoint of a network: a decoder, and the unit in which it speaks."""

import torch
from torch import Tensor, nn

from pipeline_lib.configuration.inference import InferenceConfig
from pipeline_lib.configuration.objectives import FlowRegression
from pipeline_lib.errors import UserError
from pipeline_lib.models.decoders import FlowDecoder
from pipeline_lib.models.network import VideoNetwork


class FlowReadout(nn.Module):
    """Reads (magnitude, sin θ, cos θ) from the features at an endpoint.

    Args:
        network: whose features it reads.
        settings: endpoint, decoder and unit.
        bound: of the motion kind, pixels.

    Attributes:
        endpoint: name of the activation that it reads.
        decoder: None where the endpoint is flow itself.
        bound: pixels of the clip that the unit of flow clips is.
        pixels: the same of the magnitudes that it predicts.

    Raises:
        UserError: there is no decoder and the endpoint is not flow.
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
        # A decoder learns the unit of its target. Flow that a network predicts for itself has the unit of flow clips,
        # because a temporal stream reads it.
        self.pixels = 1.0 if settings.unit == "pixels" and self.decoder is not None else bound

    def forward(self, features_BCTHW: Tensor) -> Tensor:
        """(B, 3, T, H, W): magnitude in units of ``pixels``, sin θ, cos θ."""
        prediction: Tensor = features_BCTHW if self.decoder is None else self.decoder(features_BCTHW)
        return prediction


def longer(polar: Tensor, factor: float) -> Tensor:
    """(magnitude, sin θ, cos θ) (B, 3, T, H, W) with the magnitude multiplied by a factor."""
    return polar if factor == 1.0 else torch.cat([polar[:, :1] * factor, polar[:, 1:]], dim=1)


def predicted_flow(network: VideoNetwork, clip_BCTHW: Tensor) -> Tensor:
    """The flow that a network with a readout predicts of clips.

    Args:
        network: its ``ending`` is a ``FlowReadout``.
        clip_BCTHW: what it sees, float in [-1, 1].

    Returns:
        float32 (B, 3, T', H', W') on the endpoint's grid: magnitude in pixels of the clip, sin θ, cos θ.
    """
    readout = network.ending
    assert isinstance(readout, FlowReadout)
    features = network.forward_features(clip_BCTHW, [readout.endpoint])[readout.endpoint]
    return longer(readout(features).float(), readout.pixels)


def complete(network: VideoNetwork, config: InferenceConfig) -> None:
    """Attach the flow decoder that ``config`` describes."""
    settings = config.head_settings
    assert isinstance(settings, FlowRegression) and config.motion is not None
    network.ending = FlowReadout(network, settings, config.motion.bound)

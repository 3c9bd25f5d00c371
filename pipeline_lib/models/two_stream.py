"""Two-stream model that fuses RGB and flow features."""

from collections.abc import Collection
from dataclasses import replace

import torch
from torch import Tensor, nn

from pipeline_lib.models.base import VideoNetwork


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
        """See ``VideoNetwork.compute``."""
        networks = self._networks()
        clips = torch.split(clip_BCTHW, [stream.input.channels for stream in networks], dim=1)
        rgb, flow = (stream.forward_features(clip, names) for stream, clip in zip(networks, clips, strict=True))
        return {name: (activation + flow[name]) / 2 for name, activation in rgb.items()}

    def blocks(self) -> list[nn.Module]:
        """See ``VideoNetwork.blocks``."""
        return [block for stream in self._networks() for block in stream.blocks()]

    def remove_classifier(self) -> None:
        """See ``VideoNetwork.remove_classifier``."""
        for stream in self._networks():
            stream.remove_classifier()

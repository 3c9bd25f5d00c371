"""Motion as 8-bit JPEGs, u stacked over v in one gray image with exact zero motion, and back to physical units.

The Kinetics convention clips flow to ± 20 px and stores 8 bits (released preprocessing of the I3D authors,
deepmind/kinetics-i3d; S3D-G paper, section 5.1). Tools differ in the byte of zero (rounding gives 128, truncation 127).
Here q = round(127 · clip(value / bound, −1, 1)) + 128. So zero is exactly 128, negating a value is q → 256 − q, and a
still frame is a constant JPEG, which decodes to the same values.

torch, which takes seconds to import, is imported only where flow is computed: reports read it alone.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import simplejpeg

from pipeline_lib.media.motion_frames import padded, unstack_channels

if TYPE_CHECKING:
    import torch


@dataclass(frozen=True)
class Quantization:
    """How values become bytes, as every motion shard records it (``provenance["parameters"]["quantization"]``).

    Attributes:
        channels: what is stacked, from the top: ``("u", "v")`` or one name.
        bound: largest magnitude that is kept, in ``unit``.
        zero: the byte of the value 0.
        scale: the byte of ``bound`` minus ``zero``.
        unit: ``px`` for displacements, ``px/px`` for flow edges, ``gray`` levels for frame differences.
    """

    channels: tuple[str, ...]
    bound: float
    zero: int = 128
    scale: int = 127
    unit: str = "px"

    def attributes(self) -> dict[str, Any]:
        """Plain data for a shard's attributes."""
        return {
            "channels": list(self.channels),
            "bound": self.bound,
            "zero": self.zero,
            "scale": self.scale,
            "unit": self.unit,
            "rule": "byte = round(scale * clip(value / bound)) + zero; channels stacked, each padded to 8 rows",
        }

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Self:
        """The quantization of a finished motion shard (``Shard.record``)."""
        stored = record["parameters"]["quantization"]
        return cls(tuple(stored["channels"]), stored["bound"], stored["zero"], stored["scale"], stored["unit"])

    def quantize(self, values: "torch.Tensor") -> "torch.Tensor":
        """Values to bytes, on the device where they lie.

        Args:
            values: float (…, C, H, W), in ``unit``.

        Returns:
            uint8 of the same shape; 1 … 255 for signed values, so that q → 256 − q negates.

        Raises:
            ValueError: a value is NaN or infinite.
        """
        import torch

        if not bool(torch.isfinite(values).all()):
            raise ValueError("the motion holds values that are not finite")
        lowest = -1.0 if self.zero else 0.0
        scaled = (values.float() / self.bound).clamp_(lowest, 1.0).mul_(self.scale).round_().add_(self.zero)
        return scaled.to(torch.uint8)

    def dequantize(self, quantized: np.ndarray) -> np.ndarray:
        """Bytes to values in ``unit``, float32, within ± bound. JPEG may have moved a byte beyond the range."""
        return self.normalize(quantized) * np.float32(self.bound)

    def normalize(self, quantized: np.ndarray) -> np.ndarray:
        """Bytes to value / bound, float32 in [−1, 1] ([0, 1] where nothing is negative): what networks see."""
        values = (quantized.astype(np.float32) - np.float32(self.zero)) / np.float32(self.scale)
        clipped: np.ndarray = np.clip(values, -1.0 if self.zero else 0.0, 1.0)
        return clipped


def stack_channels(quantized: "torch.Tensor") -> "torch.Tensor":
    """(N, C, H, W) uint8 to images (N, C · padded(H), W): channels stacked, the last row repeated into the padding.

    Another padding would disturb the rows beside it, because a JPEG block has to show the edge.
    """
    import torch

    height, width = quantized.shape[-2:]
    extra = padded(height) - height
    if extra:
        last = quantized[..., -1:, :].expand(*quantized.shape[:-2], extra, width)
        quantized = torch.cat([quantized, last], dim=-2)
    return quantized.reshape(quantized.shape[0], -1, width)


def encode_image(image: np.ndarray, quality: int) -> bytes:
    """One gray image (rows, W) uint8 as a JPEG."""
    jpeg: bytes = simplejpeg.encode_jpeg(
        np.ascontiguousarray(image)[..., None],
        quality=quality,
        colorspace="GRAY",
        colorsubsampling="Gray",
        fastdct=False,
    )
    return jpeg


def decode_image(jpeg: bytes | memoryview, height: int) -> np.ndarray:
    """One motion frame's JPEG to bytes (C, H, W) uint8."""
    image = simplejpeg.decode_jpeg(jpeg, colorspace="GRAY", fastdct=False)[..., 0]
    return unstack_channels(image, height)

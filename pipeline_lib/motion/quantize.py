"""Quantize motion to 8 bits and store it as grayscale JPEGs, with u stacked above v.

The Kinetics convention clips flow to ±20 px and stores 8 bits (I3D preprocessing in deepmind/kinetics-i3d; S3D-G paper,
section 5.1). Tools disagree on the zero point: rounding gives 128 and truncation 127. We use q = round(127 · clip(value
/ bound, −1, 1)) + 128, so zero is exactly 128, negation is q → 256 − q, and a static frame is a constant image that
survives JPEG compression exactly.

torch is imported lazily because it takes seconds to import and reports only read stored flow.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any, Self

import numpy as np
import simplejpeg

from pipeline_lib.config.data import Motion
from pipeline_lib.video.shards import padded, unstack_channels

if TYPE_CHECKING:
    import torch

_RULE = "byte = round(scale * clip(value / bound)) + zero; channels stacked, each padded to 8 rows"


@dataclass(frozen=True)
class Quantization:
    """Quantization parameters, stored in each motion shard under ``provenance["parameters"]["quantization"]``.

    Attributes:
        channels: Channel names from top to bottom: ``("u", "v")`` or a single name.
        bound: Clipping magnitude, in ``unit``.
        zero: Zero point.
        scale: Number of levels between the zero point and ``bound``.
        unit: ``px`` for displacements, ``px/px`` for flow edges, ``gray`` for frame differences.
        subtract_median, compress: See ``Motion``.
    """

    channels: tuple[str, ...]
    bound: float
    zero: int = 128
    scale: int = 127
    unit: str = "px"
    subtract_median: bool = False
    compress: float | None = None

    @classmethod
    def of(cls, motion: Motion) -> Self:
        """Return the quantization of optical flow."""
        return cls(motion.channels, motion.bound, subtract_median=motion.subtract_median, compress=motion.compress)

    def attributes(self) -> dict[str, Any]:
        """Return the parameters as a JSON-serializable dict."""
        attributes = asdict(self) | {"channels": list(self.channels), "rule": _RULE}
        # Options that are off are left out, because the attributes are part of the digests of existing shards.
        for option in ("subtract_median", "compress"):
            if not attributes[option]:
                del attributes[option]
        return attributes

    @classmethod
    def from_record(cls, record: Mapping[str, Any]) -> Self:
        """Load the parameters from a motion shard's provenance (``Shard.record``)."""
        stored = {name: value for name, value in record["parameters"]["quantization"].items() if name != "rule"}
        return cls(**stored | {"channels": tuple(stored["channels"])})

    @property
    def _limit(self) -> float:
        """The bound after compression."""
        return self.bound if self.compress is None else self.bound / (self.bound**2 + self.compress**2) ** 0.25

    def quantize(self, values: "torch.Tensor") -> "torch.Tensor":
        """Quantize float (…, C, H, W) values in ``unit`` to uint8 on the same device.

        Signed values map to [1, 255], so that q → 256 − q negates them.
        """
        if not values.isfinite().all():
            raise ValueError("the motion holds values that are not finite")
        lowest = -1.0 if self.zero else 0.0
        values = values.float()
        if self.subtract_median:
            values = values - values.flatten(-2).median(dim=-1).values[..., None, None]
        if self.compress is not None:
            values = values * (values.square().sum(dim=-3, keepdim=True) + self.compress**2).sqrt().rsqrt()
        return (values / self._limit).clamp_(lowest, 1.0).mul_(self.scale).round_().add_(self.zero).byte()

    def dequantize(self, quantized: np.ndarray) -> np.ndarray:
        """Convert uint8 (…, C, H, W) to float32 in ``unit``, clipping JPEG artifacts that exceed the range."""
        values = self.normalize(quantized) * self._limit
        if self.compress is not None:
            # With c = |values|, the factor s = (|f|² + ε²)^¼ solves s⁴ = c²s² + ε².
            squared = np.square(values).sum(axis=-3, keepdims=True)
            values *= np.sqrt((squared + np.sqrt(squared**2 + 4 * self.compress**2)) / 2)
        return values

    def normalize(self, quantized: np.ndarray) -> np.ndarray:
        """Convert uint8 to the model input value / bound, as float32 in [−1, 1] ([0, 1] for unsigned motion)."""
        values = (quantized.astype(np.float32) - self.zero) / self.scale
        return values.clip(-1.0 if self.zero else 0.0, 1.0)


def stack_channels(quantized: "torch.Tensor") -> "torch.Tensor":
    """Stack the channels of uint8 (N, C, H, W) vertically into (N, C · padded(H), W) images.

    Padding repeats the last row, since a sharp edge inside a JPEG block would cause ringing.
    """
    import torch

    height = quantized.shape[2]
    rows = torch.arange(padded(height), device=quantized.device).clamp(max=height - 1)
    return quantized.index_select(2, rows).flatten(1, 2)


def encode_image(image: np.ndarray, quality: int) -> bytes:
    """Encode a uint8 (rows, W) grayscale image as JPEG."""
    gray = np.ascontiguousarray(image)[..., None]
    jpeg: bytes = simplejpeg.encode_jpeg(gray, quality, colorspace="GRAY", colorsubsampling="Gray", fastdct=False)
    return jpeg


def decode_image(jpeg: bytes | memoryview, height: int) -> np.ndarray:
    """Decode a motion JPEG to uint8 (C, H, W)."""
    return unstack_channels(simplejpeg.decode_jpeg(jpeg, "GRAY")[..., 0], height)

"""Hold the JPEG frames of one video in memory, in place of a shard. An export ships this file."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import simplejpeg

if TYPE_CHECKING:
    from pipeline_lib.video.probe import Probe


@dataclass(eq=False)
class JpegVideo(Sequence[np.ndarray]):
    """JPEG frames, which ``ClipReader`` reads like a shard. It is also a sequence of uint8 (H, W, 3) RGB frames.

    Attributes:
        jpeg: Maps a frame index to its JPEG.
        num_frames: Number of frames.
        height: Height of the frames in pixels.
        width: Width of the frames in pixels.
        fps: Their rate.
        format_fps: The rate of their frame format, if it has one.
        source: Describes the file that they are from.
    """

    jpeg: Callable[[int], bytes]
    num_frames: int
    fps: float
    format_fps: float | None = None
    source: "Probe | None" = None

    def __post_init__(self) -> None:
        self.height, self.width, _, _ = simplejpeg.decode_jpeg_header(self.jpeg(0))

    @classmethod
    def from_jpegs(
        cls, jpegs: Sequence[bytes], fps: float, format_fps: float | None = None, source: "Probe | None" = None
    ) -> "JpegVideo":
        """Wrap frames that are already encoded.

        Args:
            jpegs: At least one JPEG, all of one size.
            fps: Their frame rate.
            format_fps: The rate of their frame format, if it has one.
            source: The probe of the file that they are from.
        """
        return cls(jpegs.__getitem__, len(jpegs), fps, format_fps, source)

    def __len__(self) -> int:
        return self.num_frames

    def __getitem__(self, position: int) -> np.ndarray:  # type: ignore[override]
        jpeg = self.jpeg(range(self.num_frames)[position])
        rgb: np.ndarray = simplejpeg.decode_jpeg(jpeg)
        return rgb

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the JPEGs at the given frame indices."""
        return [memoryview(self.jpeg(position)) for position in positions]

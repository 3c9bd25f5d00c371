"""Deinterlace, rotate and scale PyAV's frames, with the filters that the frames stage runs in ffmpeg.

This file needs only PyAV, NumPy and OpenCV, because an export ships it.
"""

import itertools
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from typing import TypeAlias, TypeVar

import av
import av.filter
import cv2
import numpy as np

T = TypeVar("T")
Planes: TypeAlias = tuple[np.ndarray, np.ndarray, np.ndarray]
"""Full-range uint8 Y (H, W), U and V (⌈H/2⌉, ⌈W/2⌉), as in JPEG."""
Converter: TypeAlias = Callable[[av.VideoFrame], av.VideoFrame]
_Filter: TypeAlias = tuple[str, str | None]

# The transfer functions PQ and HLG (ITU-T H.273), and FFmpeg's AVCOL_RANGE_JPEG.
_PQ = 16
_HLG = 18
_FULL_RANGE = 2
# HDR reference white (ITU-R BT.2408) and a typical peak in cd/m², and the fraction of white where highlights begin.
_WHITE_NITS = 203
_PEAK_NITS = 1000
_KNEE = 0.8
# Conversions of linear RGB to BT.709, by the H.273 code of the source's primaries: BT.709, BT.2020 and Display P3.
_BT2020 = 9
_TO_BT709 = {
    1: np.eye(3),
    _BT2020: np.array([[1.6605, -0.5876, -0.0728], [-0.1246, 1.1329, -0.0083], [-0.0182, -0.1006, 1.1187]]),
    12: np.array([[1.2249, -0.2249, 0], [-0.0421, 1.0421, 0], [-0.0196, -0.0786, 1.0983]]),
}
_BT709_LUMINANCE = np.array([[0.2126, 0.7152, 0.0722]])


class _Graph:
    """A chain of FFmpeg filters, which is rebuilt when the size or format of the frames changes."""

    def __init__(self, filters: Sequence[_Filter]) -> None:
        self._filters = filters
        self._source = ""

    def __call__(self, frame: av.VideoFrame) -> av.VideoFrame:
        source = (
            f"video_size={frame.width}x{frame.height}:pix_fmt={frame.format.name}:time_base=1/1000000"
            f":colorspace={int(frame.colorspace)}:range={int(frame.color_range)}"
        )
        if source != self._source:
            self._source = source
            self._graph = av.filter.Graph()
            self._graph.threads = 1
            nodes = itertools.starmap(self._graph.add, [("buffer", source), *self._filters, ("buffersink", None)])
            self._graph.link_nodes(*nodes).configure()
        self._graph.vpush(frame)
        return self._graph.vpull()

    def flush(self) -> av.VideoFrame:
        """Return the frame that a filter has held back."""
        self._graph.vpush(None)
        return self._graph.vpull()


def deinterlaced(frames: Iterable[tuple[T, av.VideoFrame]]) -> Iterator[tuple[T, av.VideoFrame]]:
    """Deinterlace frames, each of which keeps the time that it comes with."""
    graph = _Graph([("yadif", "deint=interlaced")])
    # The filter returns each frame once it has seen the next.
    times = deque[T](maxlen=2)
    for time, frame in frames:
        times.append(time)
        with suppress(BlockingIOError):
            yield times[0], graph(frame)
    yield times[-1], graph.flush()


def _upright_filters(frame: av.VideoFrame) -> list[_Filter]:
    """Return the filters that apply the display matrix of a frame (ISO/IEC 14496-12, section 6.2.2)."""
    matrix = frame.side_data.get("DISPLAYMATRIX")
    if matrix is None:
        return []
    a, b, _, c, d = np.frombuffer(bytes(matrix), np.int32)[:5].tolist()  # type: ignore[call-overload]
    filters: list[_Filter] = []
    if abs(b) > abs(a):
        filters.append(("transpose", None))
        a, d = c, b
    if a < 0:
        filters.append(("hflip", None))
    if d < 0:
        filters.append(("vflip", None))
    return filters


@cache
def _linear_light(transfer: int) -> np.ndarray:
    """Tabulate the PQ EOTF in cd/m², or the inverse HLG OETF in [0, 1], for 16-bit signals (ITU-R BT.2100)."""
    signal = np.linspace(0, 1, 2**16)
    if transfer == _PQ:
        power = signal ** (1 / 78.84375)
        ratio = np.maximum(power - 0.8359375, 0) / (18.8515625 - 18.6875 * power)
        return np.asarray(10_000 * ratio ** (1 / 0.1593017578125), np.float32)

    highlights = (np.exp((signal - 0.55991073) / 0.17883277) + 0.28466892) / 12
    return np.where(signal <= 0.5, signal**2 / 3, highlights).astype(np.float32)


def is_hdr(frame: av.VideoFrame) -> bool:
    """Return whether a frame has to be tone-mapped."""
    return frame.color_trc in (_PQ, _HLG)


def _tone_map(frame: av.VideoFrame) -> av.VideoFrame:
    """Convert a 16-bit RGB frame from HDR to SDR with a Möbius curve.

    The frames stage does the same with FFmpeg's ``zscale`` and ``tonemap`` filters, but PyAV lacks ``zscale``.
    """
    linear = _linear_light(frame.color_trc).take(np.asarray(frame.to_ndarray(), np.uint16))
    matrix = _TO_BT709.get(frame.color_primaries, _TO_BT709[_BT2020])
    light = np.asarray(cv2.transform(linear, matrix), np.float32)
    if frame.color_trc == _HLG:
        luminance = np.maximum(cv2.transform(light, _BT709_LUMINANCE), 0)
        light *= _PEAK_NITS * luminance[..., None] ** 0.2
    light /= _WHITE_NITS

    # The curve is the identity up to the knee, and maps the peak to 1. Scaling all channels alike preserves the hue.
    excess = np.maximum(np.maximum.reduce(cv2.split(light)) - _KNEE, 0)
    curvature = 1 / (1 - _KNEE) - 1 / (_PEAK_NITS / _WHITE_NITS - _KNEE)
    compressed = _KNEE + excess / (1 + curvature * excess)
    light *= (compressed / (_KNEE + excess))[..., None]

    signal = cv2.pow(np.clip(light, 0, 1), 1 / 2.4)
    return av.VideoFrame.from_ndarray((65535 * signal).astype(np.uint16), format="rgb48le")


def to_planes(frame: av.VideoFrame) -> Planes:
    """Copy the planes of a YUV 4:2:0 frame, and expand limited range (ITU-R BT.601) faster than FFmpeg would."""
    # They share a buffer because libjpeg-turbo reads past a luma plane of odd size.
    height = frame.height
    width = frame.width
    data = np.empty(height * width + 2 * ((height + 1) // 2) * ((width + 1) // 2), np.uint8)
    buffers = [data[: height * width], *data[height * width :].reshape(2, -1)]
    # The last term breaks a tie that CPUs round differently.
    chroma = (255 / 224, 128 - 128 * 255 / 224 - 1 / 512)
    levels = [(1.0, 0.0)] * 3 if frame.color_range == _FULL_RANGE else [(255 / 219, -16 * 255 / 219), chroma, chroma]

    planes = []
    for plane, buffer, (gain, shift) in zip(frame.planes, buffers, levels, strict=True):
        padded = np.frombuffer(plane, np.uint8).reshape(plane.height, -1)  # type: ignore[call-overload]
        image = padded[:: 1 if plane.line_size > 0 else -1, : plane.width]
        planes.append(cv2.addWeighted(image, gain, image, 0, shift, buffer.reshape(image.shape)))
    return planes[0], planes[1], planes[2]


def _scaling_options(short_side: int) -> str:
    # The fast path of swscale darkens frames that it shrinks a lot.
    flags = "bicubic" if short_side >= 64 else "bicubic+accurate_rnd+full_chroma_int"
    # FFmpeg 9.1 follows a video's own chroma location, whereas the ffmpeg of the frames stage assumes the center.
    return f"flags={flags}:in_chroma_loc=center:out_chroma_loc=center"


class Display:
    """How a player shows the frames of a video.

    Args:
        frame: The first frame.
        pixel_aspect: The width of a pixel divided by its height.
        unused_bits: The high bits of 16-bit samples that are always zero, e.g. 4 for a 12-bit camera.

    Attributes:
        size: The displayed width and height.
    """

    def __init__(self, frame: av.VideoFrame, pixel_aspect: float, unused_bits: int) -> None:
        self._unused_bits = unused_bits
        self._is_hdr = is_hdr(frame)
        is_yuv = len(frame.format.components) >= 3 and not frame.format.is_rgb
        self._is_full_range = is_yuv and frame.color_range == _FULL_RANGE and not self._is_hdr
        self._upright = _upright_filters(frame)
        aspect = 1.0 if abs(pixel_aspect - 1) < 0.01 else pixel_aspect
        size = round(frame.width * max(aspect, 1)), round(frame.height / min(aspect, 1))
        self.size = size[::-1] if ("transpose", None) in self._upright else size

    def converter(self, short_side: int, square: bool, normalize_contrast: bool) -> Converter:
        """Build a function that converts consecutive frames as the frames stage does, and returns YUV 4:2:0."""
        scale = self.scaler(short_side, square, normalize_contrast)
        if not normalize_contrast:
            return scale
        normalize = self.normalizer(short_side)
        return lambda frame: normalize(scale(frame))

    def normalizer(self, short_side: int) -> Converter:
        """Build a function that stretches the levels of consecutive frames of a ``scaler``, and returns YUV 4:2:0.

        The levels are smoothed over the previous frames, so each video or clip needs a new function.
        """
        to_yuv = f"{_scaling_options(short_side)}:out_color_matrix=bt601"
        if self._is_full_range:
            # The frames stage has a single filter graph, in which FFmpeg keeps the range of the source.
            to_yuv += ":out_range=pc"
        return _Graph([("normalize", "independence=0:smoothing=50"), ("scale", to_yuv), ("format", "yuv420p")])

    def scaler(self, short_side: int, square: bool, keep_bits: bool) -> Converter:
        """Build a function that rotates and scales frames, in any order, as the frames stage does.

        Args:
            short_side: Larger frames are downscaled to this short side, in pixels.
            square: Whether to resize to exactly ``short_side`` × ``short_side`` instead.
            keep_bits: Whether to return 16-bit RGB for a ``normalizer``, instead of YUV 4:2:0.
        """
        filters = list(self._upright)
        if self._unused_bits:
            filters.append(("lut", ":".join(f"c{plane}=val*{2**self._unused_bits}" for plane in range(3))))

        divisor = max(min(self.size), short_side)
        width, height = (short_side if square else int(side * short_side / divisor + 0.5) for side in self.size)
        scale = f"w={width}:h={height}:{_scaling_options(short_side)}"
        to_yuv: list[_Filter] = [("scale", f"{scale}:out_color_matrix=bt601"), ("format", "yuv420p")]
        if not self._is_hdr and not keep_bits:
            return _Graph(filters + to_yuv)

        # Shrink first, because tone mapping and normalization are slow, but keep all bits for them.
        shrink = _Graph([*filters, ("scale", scale), ("format", "gbrp16le")])
        if not self._is_hdr:
            return shrink
        finish = _Graph([] if keep_bits else to_yuv)
        return lambda frame: finish(_tone_map(shrink(frame)))

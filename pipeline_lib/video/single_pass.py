"""Decode a video file once, check it for damage, and convert it to several frame formats as the frames stage does.

The frames stage knows a video's frame rate from the manifest, which has decoded it before. Here the rate is predicted
from the timestamps of the packets. The rare file whose frames contradict that prediction is decoded a second time.

This file needs neither ffmpeg nor the configuration, because an export ships it.
"""

import itertools
import math
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import av
import simplejpeg

from pipeline_lib.video.frame_filters import Display, deinterlaced, is_hdr, to_planes
from pipeline_lib.video.scan import StreamScan, has_16_bits, open_container
from pipeline_lib.video.timing import NEAREST, VideoError, count_unused_bits, stored_fps

# Nine hours at 30 fps, as in the frames stage.
_MAX_FRAMES = 1_000_000
# FFmpeg assumes this rate if a file states none.
_DEFAULT_FPS = 25.0


class _Source(NamedTuple):
    """What has to be known about a whole video to convert its first frame. The attributes are those of ``Probe``."""

    fps: float
    min_fps: float | None
    unused_bits: int


class Track:
    """Collects the frames of a video in one frame format.

    Attributes:
        jpegs: The frames so far.
        fps: Their rate.
    """

    def __init__(self, frame_format: Any, source: _Source, display: Display) -> None:
        self.jpegs: list[bytes] = []
        self.fps = source.fps
        if frame_format.fps:
            self.fps = stored_fps(source.min_fps or source.fps, frame_format.fps, frame_format.decimate)
        self._format = frame_format
        self._source = source
        self._convert = display.converter(frame_format.short_side, frame_format.square, frame_format.normalize_contrast)

    def add(self, frame: av.VideoFrame, position: int, end: float) -> None:
        """Drop, keep or repeat the source's frame at ``position``, which is shown until ``end`` seconds."""
        if self._format.fps and self._source.min_fps:
            total = math.ceil((end - NEAREST / self._source.fps) * self.fps)
        else:
            total = math.ceil((position + 1 - NEAREST) * (self.fps / self._source.fps))
        if total > _MAX_FRAMES:
            raise VideoError(f"too long: more than {_MAX_FRAMES} frames")

        # Repeats are converted again, because the contrast is smoothed over the output frames.
        while len(self.jpegs) < total:
            planes = to_planes(self._convert(frame))
            self.jpegs.append(simplejpeg.encode_jpeg_yuv_planes(*planes, self._format.jpeg_quality))


class DecodedFile(NamedTuple):
    """The frames of a file in each format, its displayed width and height, and the finished scan."""

    tracks: list[Track]
    size: tuple[int, int]
    scan: StreamScan


def _convert(frames: Iterable[av.VideoFrame], scan: StreamScan, source: _Source, formats: Sequence[Any]) -> DecodedFile:
    """Convert the first frame of a scan and its remaining ``frames``."""
    first = scan.first_frame
    display = Display(first, float(scan.stream.sample_aspect_ratio or 1), source.unused_bits)
    tracks = [Track(frame_format, source, display) for frame_format in formats]

    timed = scan.with_end_times(itertools.chain([first], frames), source.fps)
    for position, (end, frame) in enumerate(deinterlaced(timed) if first.interlaced_frame else timed):
        for track in tracks:
            track.add(frame, position, end)
    if not all(track.jpegs for track in tracks):
        raise VideoError("undecodable: no frame has a duration")
    return DecodedFile(tracks, display.size, scan)


@contextmanager
def decode_once(
    path: Path, formats: Sequence[Any], options: dict[str, str], convert_hdr: bool = True
) -> Iterator[DecodedFile]:
    """Decode a file in this process, and yield the result while the file is open. Damaged frames are kept.

    Args:
        path: The video file.
        formats: Objects with the attributes of ``FrameFormat``.
        options: The options of libavformat, which should restrict the protocols.
        convert_hdr: If False, an HDR video is only scanned, and gets no tracks.

    Raises:
        VideoError: If no frame decodes, or the timestamps have a gap that is too long to fill.
        av.FFmpegError: If the file cannot be opened, or its frames cannot be converted.
    """
    open_file = partial(open_container, f"file:{path}", options)
    with open_file() as container:
        scan = StreamScan(container, path)
        frames = scan.frames()
        next(frames, None)
        with open_file() as packets:
            rate = scan.expected_rate(packets)
        if rate.problem:
            raise VideoError(rate.problem)

        if is_hdr(scan.first_frame) and not convert_hdr:
            formats = []
        unused_bits = count_unused_bits(scan.first_frame) if has_16_bits(scan.first_frame) else 0
        expected = _Source(rate.fps or _DEFAULT_FPS, rate.min_fps, unused_bits)
        decoded = _convert(frames, scan, expected, formats)

        result = scan.result()
        actual = _Source(result.fps or _DEFAULT_FPS, result.min_fps, result.unused_bits)
        if actual == expected or not formats:
            yield decoded
            return

    with open_file() as container:
        scan = StreamScan(container, path)
        frames = scan.frames()
        next(frames, None)
        yield _convert(frames, scan, actual, formats)

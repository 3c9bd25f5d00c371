"""Read an untrusted video file for inference, and get exactly the frames that the frames stage would store."""

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import av

from pipeline_lib.video.content import not_regular
from pipeline_lib.video.ffmpeg import FORMATS, PROTOCOLS
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.probe import Probe, probe_file, probe_of_scan
from pipeline_lib.video.probe_pool import decode_safely
from pipeline_lib.video.single_pass import decode_once
from pipeline_lib.video.timing import VideoError

if TYPE_CHECKING:
    from pipeline_lib.config.data import FrameFormat

_OPTIONS = {"protocol_whitelist": PROTOCOLS, "format_whitelist": FORMATS}


class _Decoded(NamedTuple):
    """A file's probe, and the JPEGs and their rate in each frame format."""

    probe: Probe
    tracks: list[tuple[list[bytes], float]]


def _decode(formats: Sequence[SimpleNamespace], path: Path, decode: bool) -> _Decoded | Probe:
    """Decode a file in a worker. Return only its probe if it is unusable, or if ffmpeg has to convert its frames."""
    if not_regular(path):
        return probe_file(path, decode)
    try:
        with decode_once(path, formats, _OPTIONS, convert_hdr=False) as (tracks, _, scan):
            probe = probe_of_scan(scan, path)
    except (av.FFmpegError, VideoError):
        # The probe names the reason as a manifest does.
        return probe_file(path, decode, describe_content=False)

    # PyAV lacks ffmpeg's tone mapping, its second scaler after a change of size, and its rotation by any angle.
    if not tracks or len(scan.sizes) > 1 or scan.first_frame.rotation % 90:
        return probe
    return _Decoded(probe, [(track.jpegs, track.fps) for track in tracks])


def check_usable(probe: Probe) -> None:
    """Raise ``VideoError`` unless inference can use the frames of a file, which may be damaged."""
    if not probe.usable or probe.problem.startswith("clock gap"):
        raise VideoError(probe.problem)


def read_with_ffmpeg(
    path: Path, probe: Probe, frame_format: "FrameFormat", num_threads: int, part: Mapping[str, Any] | None = None
) -> JpegVideo:
    """Run the frames stage on a local file that has been probed.

    Args:
        path: The file.
        probe: Its probe.
        frame_format: The size, rate and JPEG quality of the result.
        num_threads: Threads of the decoder.
        part: ``start`` and ``end`` in seconds, or ``max_frames``.

    Raises:
        DecodingError: If no frame decodes.
    """
    # The frames stage is slow to import, and neither the workers nor most files need it.
    from pipeline_lib.config.job_specs import FramesSpec
    from pipeline_lib.video.extract_frames import extract_video

    spec = FramesSpec(dataset="", frame_format="", frames=frame_format, on_decode_error="keep")
    entry = {**probe.to_json(), "path": str(path), "sampled_digest": "", **(part or {})}
    video = extract_video(entry, spec, num_threads)
    return JpegVideo.from_jpegs(video.frames, video.fps, frame_format.fps, probe)


def read_formats(path: Path, formats: Sequence["FrameFormat"], num_threads: int = 1) -> list[JpegVideo]:
    """Decode a local file once, in a worker process, and convert it to each frame format.

    Args:
        path: The file.
        formats: The frame formats.
        num_threads: The threads of ffmpeg, which decodes a file again if PyAV cannot convert it exactly, as with HDR.

    Returns:
        One video per format. Its ``source.problem`` describes any damage.

    Raises:
        VideoError: If the file is unusable, or the decoder crashes or hangs.
        DecodingError: If ffmpeg fails.
    """
    plain_formats = [SimpleNamespace(**dict(frame_format)) for frame_format in formats]
    result = decode_safely(path, partial(_decode, plain_formats))
    if isinstance(result, Probe):
        check_usable(result)
        return [read_with_ffmpeg(path, result, frame_format, num_threads) for frame_format in formats]

    check_usable(result.probe)
    videos = []
    for frame_format, (jpegs, fps) in zip(formats, result.tracks, strict=True):
        videos.append(JpegVideo.from_jpegs(jpegs, fps, frame_format.fps, result.probe))
    return videos

"""Decode a video file as the frames stage does."""

from pathlib import Path

from flowdistill.frames.in_memory import probe_video
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.video.file_frames import read_with_ffmpeg
from pipeline_lib.video.in_memory import JpegVideo


def decode_file(path: Path, frame_format: FrameFormat) -> JpegVideo:
    """Probe a file and decode it with ffmpeg, even if ``read_file`` would read it in a single pass."""
    return read_with_ffmpeg(path.resolve(), probe_video(path), frame_format, 1)

"""Open the kinds of videos that a predictor takes: paths, bytes, file objects and arrays."""

import io
import math
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, BinaryIO, TypeAlias

from pipeline_lib.data.video.in_memory import Frames
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path

VideoFile: TypeAlias = str | os.PathLike[str] | bytes | BinaryIO
Video: TypeAlias = "VideoFile | Frames"


def is_file(video: object) -> bool:
    """Return whether a video is encoded: a path, the bytes of a file, or a file object."""
    return isinstance(video, str | os.PathLike | bytes | bytearray | memoryview) or hasattr(video, "read")


def is_camera(video: object) -> bool:
    """Return whether a video is ``camera:N``, or the URL of a network stream."""
    return isinstance(video, str) and re.match(r"camera:\d+$|(rtsps?|rtmps?|https?|srt|udp|tcp)://", video) is not None


def without_secrets(address: str) -> str:
    """Remove the user, the password and the query from the address of a camera, for messages and outputs."""
    return re.sub(r"://.*@", "://", address).partition("?")[0]


def video_name(video: object) -> str:
    """Name a video at the start of a message."""
    return str(video) if isinstance(video, str | os.PathLike) else "The video"


def check_fps(fps: float | None, has_own_rate: bool) -> None:
    """Raise ``UserError`` unless ``fps`` is None, or is a valid frame rate of frames that have none."""
    if fps is not None and has_own_rate:
        raise UserError("fps applies only to arrays and tensors; a file or a camera has its own frame rate.")
    if fps is not None and not 0 < fps < math.inf:
        raise UserError(f"fps must be positive, got {fps}.")


@contextmanager
def as_file(video: Any) -> Iterator[Path]:
    """Yield the path of a ``VideoFile``. Bytes and file objects go to a temporary file, because decoders seek."""
    if is_camera(video):
        raise UserError(f"{without_secrets(video)} is a stream: use `stream`, or download it first.")
    if isinstance(video, str | os.PathLike):
        yield as_path(video)
        return
    if isinstance(video, io.TextIOBase):
        raise UserError("the video is open in text mode; open it with 'rb'.")
    source = video if hasattr(video, "read") else io.BytesIO(video)
    with tempfile.NamedTemporaryFile(prefix="video-") as copy:
        shutil.copyfileobj(source, copy)
        copy.flush()
        try:
            yield Path(copy.name)
        except UserError as error:
            raise UserError(str(error).replace(copy.name, "the video")) from None

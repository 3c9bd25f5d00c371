"""Check whether the videos in a shard list are still the files that the manifest has found."""

import os
from collections.abc import Mapping
from enum import StrEnum
from typing import Any

from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import digest_as
from pipeline_lib.video.flow_folders import flow_digest


class VideoState(StrEnum):
    """How a video compares with its entry in a shard list. Each value completes the phrase "the video …"."""

    INTACT = "is intact"
    MISSING = "is missing or unreadable"
    CHANGED = "has changed"
    UNKNOWN = "has no recorded size or digest"


def readable_status(path: str) -> os.stat_result | None:
    """Return the status of a video, or None if it is missing or may not be read."""
    try:
        if is_remote(path):
            return as_path(path).stat()
        return os.stat(path) if os.access(path, os.R_OK) else None  # noqa: PTH116 (faster)
    except OSError:
        return None


def video_state(video: Mapping[str, Any], listed_at: float = 0.0) -> VideoState:
    """Compare a video with its entry in a shard list.

    Args:
        video: The entry.
        listed_at: The modification time of the list. An older file of the recorded size is not read.
    """
    status = readable_status(video["path"])
    if status is None:
        return VideoState.MISSING
    if video.get("size", status.st_size) != status.st_size:
        return VideoState.CHANGED

    recorded = video.get("sampled_digest") or video.get("digest", "")
    if "size" in video and (status.st_mtime <= listed_at or not recorded):
        return VideoState.INTACT
    if not recorded:
        return VideoState.UNKNOWN

    path = as_path(video["path"])
    has_same_flow = "flow_digest" not in video or flow_digest(path) == video["flow_digest"]
    return VideoState.INTACT if has_same_flow and digest_as(recorded, path) == recorded else VideoState.CHANGED

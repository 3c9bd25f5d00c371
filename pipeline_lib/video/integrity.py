"""Check whether the videos in a shard list are still the files that the manifest has found."""

import os
from collections.abc import Mapping
from enum import StrEnum
from pathlib import Path
from typing import Any

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import digest_as, read_shard_list
from pipeline_lib.video.ffmpeg import SOURCE_KEYS
from pipeline_lib.video.flow_folders import flow_digest

# Like the manifest, this module only describes files. An edit to the probes must not extract all frames again.
EXCLUDE_FROM_FINGERPRINT = True

# Encoders differ by a few frames in where they cut a clip.
_DURATION_TOLERANCE_SECONDS = 0.5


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


def changed_videos(shard_list: Path) -> list[dict[str, Any]]:
    """Return the entries of a shard list whose files exist, but have changed."""
    return [video for video in read_shard_list(shard_list) if video_state(video) == VideoState.CHANGED]


def probe_new_copies(shard_list: Path, num_workers: int) -> list[dict[str, Any]]:
    """Return new entries for the changed videos of a shard list, whose frame rate and encoding may differ now.

    Raises:
        UserError: If a file cannot be opened, or has a different duration than the manifest has recorded.
    """
    # This imports the video decoders, which planning does not need.
    from pipeline_lib.video.probe_pool import probe_each

    videos = changed_videos(shard_list)
    decode = any(video["num_frames"] is not None for video in videos)
    probes = dict(probe_each({video["path"] for video in videos}, num_workers, decode))

    entries = []
    for video in videos:
        probe = probes[video["path"]]
        remedy = "Replace it with a complete copy of the original video, and run the same command again."
        if not probe.usable:
            raise UserError(f"{video['path']} cannot be used ({probe.problem}). {remedy}")
        fps = probe.fps or video["fps"]
        if video["num_frames"] and probe.num_frames and video["fps"]:
            expected = video["num_frames"] / video["fps"]
            seconds = probe.num_frames / fps
            if abs(seconds - expected) > _DURATION_TOLERANCE_SECONDS:
                raise UserError(f"{video['path']} lasts {seconds:.1f} s instead of {expected:.1f} s. {remedy}")

        fields = probe.to_json()
        entry = {key: value for key, value in video.items() if key not in (*SOURCE_KEYS, "sampled_digest")}
        entry |= {key: fields[key] for key in SOURCE_KEYS if fields[key]}
        entries.append(entry | {"digest": probe.content_digest, "num_frames": probe.num_frames, "fps": fps})
    return entries

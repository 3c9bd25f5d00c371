"""Identify videos by their content, list folders of frames, and read and write shard lists.

This module imports no decoder, because it is part of the frames stage's fingerprint.

Layouts of a folder of frames: ``img_00001.jpg`` with ``flow_x_00001.jpg`` and ``flow_y_00001.jpg`` (denseflow,
MMAction2 rawframes); ``x_00001.jpg`` and ``y_00001.jpg``, or subdirectories ``u`` and ``v`` (older TSN layouts); and
``00001.jpg`` (Something-Something). denseflow names the flow to frame t + 2 ``flow_x_p2_00001.jpg``, and the flow to
frame t − 2 ``flow_x_m2_00003.jpg``.
"""

import hashlib
import json
import re
import stat
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CHECKSUM, digest, file_digest, read_checked_json
from pipeline_lib.artifacts.layout import MANIFEST, SHARD_LISTS, SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.utils.platforms import change_time_ns
from pipeline_lib.video.ffmpeg import SOURCE_KEYS


def videos_digest(videos: Sequence[Mapping[str, Any]]) -> str:
    """Digest everything in a shard list that determines its frames.

    Videos are identified by content, so moving files does not recompute their frames. Without probing there are no
    content digests, and paths are used instead.
    """
    optional_keys = ("fps", "images_per_second", *SOURCE_KEYS)
    rows = []
    for video in videos:
        row = [video["id"], video.get("digest") or video["path"], video.get("start"), video.get("end")]
        row += [{name: video[name]} for name in optional_keys if name in video]
        rows.append(row)
    return digest(rows)


def eval_only(videos: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the sorted ids of a shard's videos that are in no training subset."""
    return sorted(video["id"] for video in videos if video.get("eval_only"))


def manifest_digests(folder: Path) -> dict[str, str]:
    """Digest the parts of a manifest that jobs depend on: the videos of each shard, and those of each subset."""
    summary = read_summary(folder / SUMMARY)
    digests = {}
    for path in (folder / SHARD_LISTS).glob("*.json"):
        videos = read_shard_list(path)
        digests[f"videos of {path.stem}"] = videos_digest(videos)
        digests[f"training videos of {path.stem}"] = digest([videos_digest(videos), eval_only(videos)])
    for column, subsets in summary.subsets.items():
        table = read_table(folder / MANIFEST, ["id", "labels", "status", column]).to_pydict()
        rows = list(zip(*table.values(), strict=True))
        for subset in subsets:
            # Boxes and events are stored in separate tables, which only the digest of the whole manifest covers.
            content = summary.digest if summary.keyframes else [r for r in rows if r[-1] == subset]
            digests[f"{subset} videos of split {column.removeprefix('subset_')}"] = digest(
                [summary.classes, content, summary.is_flip_safe]
            )
    return digests


def write_shard_list(path: Path, dataset: str, shard: str, videos: Sequence[Mapping[str, Any]]) -> None:
    """Write a shard list. It is not indented, which would be several times slower.

    Args:
        path: The JSON file to write.
        dataset: The dataset's name.
        shard: The shard's name.
        videos: One entry per video, as ``extract_video`` takes it.
    """
    content = {"dataset": dataset, "shard": shard, "content": videos_digest(videos), "videos": videos}
    # All keys are strings, so the round trip through JSON in `with_checksum` would only cost time.
    content[CHECKSUM] = digest(content)
    write_bytes(path, json.dumps(content, sort_keys=True).encode())


def read_shard_list(path: Path) -> list[dict[str, Any]]:
    """Read the videos in ``shards/{shard}.json`` and verify the checksum."""
    videos: list[dict[str, Any]] = read_checked_json(path, "`job manifest` makes it")["videos"]
    return videos


HEAD_BYTES = 1 << 16
JPEG_START = b"\xff\xd8"
_SAMPLED = "sampled-"
_KINDS = {stat.S_IFIFO: "a pipe", stat.S_IFSOCK: "a socket", stat.S_IFCHR: "a device", stat.S_IFBLK: "a device"}


def file_identity(path: Path) -> tuple[int, int]:
    """Return the size in bytes and the ctime in ns, which, unlike the mtime, no tool can set back.

    For a folder of images, return the total size and the latest ctime: overwriting an image does not change the folder
    itself.
    """
    status = path.stat()
    if not stat.S_ISDIR(status.st_mode):
        return status.st_size, change_time_ns(path, status)
    images = {image: image.stat() for image in image_files(path)}
    change_times = [change_time_ns(image, image_status) for image, image_status in images.items()]
    num_bytes = sum(image_status.st_size for image_status in images.values())
    return num_bytes, max([change_time_ns(path, status), *change_times])


def not_regular(path: Path) -> str:
    """Return a rejection reason for a pipe, socket or device, which could block forever; else ""."""
    kind = _KINDS.get(stat.S_IFMT(path.stat().st_mode))
    return f"not a video: it is {kind}, not a file" if kind else ""


def printable(text: str) -> str:
    r"""Make a name valid UTF-8 by escaping invalid bytes, as in ``\xe9``."""
    if text.isascii():
        return text
    # Python reads such a byte as the character U+DC00 + byte (PEP 383).
    bytes_shown = re.sub("[\udc80-\udcff]", lambda match: f"\\x{ord(match[0]) - 0xDC00:02x}", text)
    return bytes_shown.encode("utf-8", "backslashreplace").decode()


def image_files(folder: Path) -> list[Path]:
    """List a frame folder's images sorted by name, followed by those in its ``u`` and ``v`` subfolders."""
    images = []
    for directory in (folder, folder / "u", folder / "v"):
        if directory == folder or directory.is_dir():
            images += sorted(file for file in directory.iterdir() if file.suffix.lower() in (".jpg", ".jpeg", ".png"))
    return images


def read_through(path: Path) -> None:
    """Read a file or a folder's images to the end, which waits out a stalled file server."""
    for file in image_files(path) if path.is_dir() else [path]:
        with open(file, "rb") as opened:
            while opened.read(1 << 20):
                pass


def frames_digest(folder: Path) -> str:
    """Return the SHA-256 of the names and sizes of a folder's images."""
    sizes = [(image.relative_to(folder).as_posix(), image.stat().st_size) for image in image_files(folder)]
    return hashlib.sha256(repr(sizes).encode()).hexdigest()


def hash_file(path: Path, whole: bool) -> str:
    """Return the SHA-256 of the whole file, or of its size and first and last 64 KiB (prefix ``sampled-``)."""
    if whole:
        return file_digest(path)
    size = path.stat().st_size
    with path.open("rb") as file:
        head = file.read(HEAD_BYTES)
        file.seek(max(size - HEAD_BYTES, 0))
        return _SAMPLED + hashlib.sha256(str(size).encode() + head + file.read(HEAD_BYTES)).hexdigest()


def digest_as(recorded: str, path: Path) -> str:
    """Compute the current digest of a file or frame folder by the same method as ``recorded``."""
    if path.is_dir():
        return frames_digest(path)
    return hash_file(path, whole=not recorded.startswith(_SAMPLED))


_NAME = re.compile(
    r"(?:(?P<prefix>img|image|frame|flow_x|flow_y|x|y)_?)?(?:(?<=[xy]_)(?P<step>[pm]\d+)_)?(?P<number>\d+)",
    re.IGNORECASE,
)


class FrameFolder(NamedTuple):
    """The image paths of one video, in frame order.

    ``flow_x`` and ``flow_y`` have equal length and are empty if there is no flow. If the directory is unusable,
    ``problem`` is ``reason: detail`` and the paths must be ignored. ``frame_offset`` is None unless the names state it.
    """

    frames: Sequence[Path] = ()
    flow_x: Sequence[Path] = ()
    flow_y: Sequence[Path] = ()
    problem: str = ""
    frame_offset: int | None = None


def read_frame_folder(folder: Path) -> FrameFolder:
    """List the frames and flow images in a video's directory. Errors are reported in ``problem``."""
    frames: dict[int, Path] = {}
    flow_x: dict[int, Path] = {}
    flow_y: dict[int, Path] = {}
    by_prefix = {"flow_x": flow_x, "x": flow_x, "u": flow_x, "flow_y": flow_y, "y": flow_y, "v": flow_y}
    frame_offset = None
    for image in image_files(folder):
        match = _NAME.fullmatch(image.stem)
        if match is None:
            return FrameFolder(problem=f"unnumbered images: {image.name} is named as no frame of a video")
        prefix = (match["prefix"] or "").lower() if image.parent == folder else image.parent.name
        if match["step"]:
            frame_offset = int(match["step"].lower().replace("p", "+").replace("m", "-"))
        duplicate = by_prefix.get(prefix, frames).setdefault(int(match["number"]), image)
        if duplicate != image:
            return FrameFolder(problem=f"unnumbered images: {duplicate.name} and {image.name} have the same number")

    if not frames:
        return FrameFolder(problem="empty: the folder holds no images" + (" but flow" if flow_x or flow_y else ""))
    for axis, (present, other) in {"y": (flow_x, flow_y), "x": (flow_y, flow_x)}.items():
        unpaired = sorted(present.keys() - other.keys())
        if unpaired:
            return FrameFolder(problem=f"missing flow: {present[unpaired[0]].name} has no flow along {axis}")

    for images, description in ((frames, "frames"), (flow_x, "flow")):
        for number, successor in pairwise(sorted(images)):
            if successor != number + 1:
                return FrameFolder(problem=f"missing {description}: there is no number {number + 1}")
    if flow_x and min(flow_x) != min(frames) - min(frame_offset or 0, 0):
        first = frames[min(frames)].name
        first_flow = flow_x[min(flow_x)].name
        return FrameFolder(problem=f"unmatched flow: it begins with {first_flow}, the frames with {first}")
    return FrameFolder(_in_order(frames), _in_order(flow_x), _in_order(flow_y), frame_offset=frame_offset)


def _in_order(images: Mapping[int, Path]) -> list[Path]:
    return [images[number] for number in sorted(images)]

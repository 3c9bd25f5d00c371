"""Identify videos by their content, list folders of frames, and read and write shard lists.

This module imports no decoder, because it is part of the frames stage's fingerprint.

The frames of a video share any prefix, which is followed by their number: ``img_00001.jpg`` (MMAction2),
``VIDEO_000001.jpg`` (PySlowFast), ``VIDEO-000001.jpg`` (Charades) or ``00001.png`` (JHMDB). Motion files beside them
are no part of the video, so they affect neither its digest nor its validity. ``flow_folders`` reads those.
"""

import hashlib
import json
import os
import re
import stat
from collections.abc import Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import CHECKSUM, digest, file_digest, read_checked_json
from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES, MANIFEST, SHARD_LISTS, SUMMARY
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


def flow_images_digest(videos: Sequence[Mapping[str, Any]]) -> str:
    """Digest the flow images beside the frames of a shard's videos."""
    return digest({video["id"]: video["flow_digest"] for video in videos if "flow_digest" in video})


def _list_digests(videos: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Digest each aspect of a list of videos that a shard can depend on."""
    content = videos_digest(videos)
    return {
        "videos": content,
        "training videos": digest([content, eval_only(videos)]),
        "flow images": flow_images_digest(videos),
    }


def manifest_digests(folder: Path) -> dict[str, str]:
    """Digest the parts of a manifest that jobs depend on: the videos of each shard, and those of each subset."""
    summary = read_summary(folder / SUMMARY)
    ids = {}
    contents: dict[str, list[Any]] = {}
    tables = (KEYFRAMES, BOXES) if summary.keyframes else ()
    annotations = [row for table in tables for row in read_table(folder / table).to_pylist()]
    for column, subsets in summary.subsets.items():
        columns = read_table(folder / MANIFEST, ["id", "labels", "status", column]).to_pydict()
        rows = list(zip(*columns.values(), strict=True))
        for subset in subsets:
            name = f"{subset} videos of split {column.removeprefix('subset_')}"
            labels = {id: names for id, names, status, part in rows if (status, part) == ("accepted", subset)}
            ids[name] = set(labels)
            boxes = [row for row in annotations if row["id"] in labels]
            contents[name] = [digest([summary.classes, summary.is_flip_safe, labels, boxes])]

    digests: dict[str, str] = {}
    flow_digests: dict[str, str] = {}
    for path in sorted((folder / SHARD_LISTS).glob("*.json")):
        videos = read_shard_list(path)
        digests |= {f"{part} of {path.stem}": value for part, value in _list_digests(videos).items()}
        # Flow images are a separate part of a subset, because most trainings do not read them.
        flow_digests |= {video["id"]: video.pop("flow_digest", "") for video in videos}
        # A training does not depend on the content of its shards, so a subset covers all that its videos put into them.
        for name, content in contents.items():
            content.append(_list_digests([video for video in videos if video["id"] in ids[name]]))

    for name, content in contents.items():
        digests[name] = digest(content)
        digests[f"flow images of {name}"] = digest({id: flow_digests.get(id) for id in ids[name]})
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

    For a folder, return the total size and the latest ctime of its frames.
    """
    status = path.stat()
    if not stat.S_ISDIR(status.st_mode):
        return status.st_size, change_time_ns(path, status)
    images = {image: image.stat() for image in frame_files(path)}
    change_times = [change_time_ns(image, image_status) for image, image_status in images.items()]
    num_bytes = sum(image_status.st_size for image_status in images.values())
    return num_bytes, max(change_times, default=change_time_ns(path, status))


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


NUMBERED_IMAGE = re.compile(r"(?P<prefix>.*?)(?P<number>[0-9]+)\.(?:jpe?g|png)", re.IGNORECASE)
MOTION_IMAGE = re.compile(
    r"(?P<channel>flow_[xy]|[xy]|flow|edges|difference)(?P<step>_[pm][0-9]+(?=_))?_?[0-9]+\.(?:jpe?g|png)",
    re.IGNORECASE,
)
"""The names that denseflow, TSN and ``flowdistill flow`` give to images of motion."""


def is_image(name: str) -> bool:
    """Return whether a file name is that of an image. macOS leaves hidden files with the same suffix beside them."""
    return name.lower().endswith((".jpg", ".jpeg", ".png")) and not name.startswith(".")


def frame_files(folder: Path) -> list[Path]:
    """List the images in a folder that do not hold motion, sorted by name."""
    names = sorted(filter(is_image, os.listdir(folder)))  # noqa: PTH208 (faster)
    return [folder / name for name in names if not MOTION_IMAGE.fullmatch(name)]


def read_through(path: Path) -> None:
    """Read a file or a folder's images to the end, which waits out a stalled file server."""
    for file in frame_files(path) if path.is_dir() else [path]:
        with open(file, "rb") as opened:
            while opened.read(1 << 20):
                pass


def frames_digest(folder: Path) -> str:
    """Return the SHA-256 of the names and sizes of a folder's frames."""
    sizes = [(image.relative_to(folder).as_posix(), image.stat().st_size) for image in frame_files(folder)]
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


class FrameFolder(NamedTuple):
    """The frames of one video in order, and the number of the first.

    If the folder is unusable, ``problem`` is ``reason: detail`` and there are no frames.
    """

    frames: Sequence[Path] = ()
    first_number: int = 0
    problem: str = ""


def read_frame_folder(folder: Path) -> FrameFolder:
    """List the frames in a video's folder. Errors are reported in ``problem``."""
    frames: dict[int, Path] = {}
    prefixes: dict[str, Path] = {}
    for image in frame_files(folder):
        match = NUMBERED_IMAGE.fullmatch(image.name)
        if match is None:
            return FrameFolder(problem=f"unnumbered images: the name {printable(image.name)} does not end in a number")
        prefixes.setdefault(match["prefix"], image)
        duplicate = frames.setdefault(int(match["number"]), image)
        if duplicate != image:
            names = printable(f"{duplicate.name} and {image.name}")
            return FrameFolder(problem=f"unnumbered images: {names} have the same number")

    if not frames:
        return FrameFolder(problem="empty: the folder holds no frames")
    if len(prefixes) > 1:
        first, second, *_ = (printable(image.name) for image in prefixes.values())
        return FrameFolder(problem=f"unequal names: {first} and {second} are not frames of one video")
    for number, successor in pairwise(sorted(frames)):
        if successor != number + 1:
            return FrameFolder(problem=f"missing frames: there is no number {number + 1}")
    return FrameFolder([frames[number] for number in sorted(frames)], min(frames))

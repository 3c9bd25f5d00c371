"""Content digests of videos, which the manifest records and the frames stage verifies.

This module imports no decoder, because it is part of the frames stage's fingerprint.
"""

import hashlib
import re
import stat
from pathlib import Path

HEAD_BYTES = 1 << 16
JPEG_START = b"\xff\xd8"
_SAMPLED = "sampled-"
_KINDS = {
    stat.S_IFIFO: "a pipe",
    stat.S_IFSOCK: "a socket",
    stat.S_IFCHR: "a device",
    stat.S_IFBLK: "a device",
}


def file_identity(path: Path) -> tuple[int, int]:
    """Return the size in bytes and the ctime in ns, which, unlike the mtime, no tool can set back.

    For a folder of images, return the total size and the latest ctime: overwriting an image does not change the folder
    itself.
    """
    status = path.stat()
    if not stat.S_ISDIR(status.st_mode):
        return status.st_size, status.st_ctime_ns
    images = [image.stat() for image in image_files(path)]
    last = max([status.st_ctime_ns, *(image.st_ctime_ns for image in images)])
    return sum(image.st_size for image in images), last


def not_regular(path: Path) -> str:
    """Return a rejection reason for a pipe, socket or device, which could block forever; else ""."""
    kind = _KINDS.get(stat.S_IFMT(path.stat().st_mode))
    return f"not a video: it is {kind}, not a file" if kind else ""


def is_utf8(text: str) -> bool:
    """Return whether a name can be encoded as UTF-8. Latin-1 file names and corrupt annotations cannot."""
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def printable(text: str) -> str:
    r"""Make a name valid UTF-8 by escaping invalid bytes, as in ``\xe9``."""
    if is_utf8(text):
        return text
    # Python reads such a byte as the character U+DC00 + byte (PEP 383).
    bytes_shown = re.sub("[\udc80-\udcff]", lambda found: f"\\x{ord(found[0]) - 0xDC00:02x}", text)
    return bytes_shown.encode("utf-8", "backslashreplace").decode()


def image_files(folder: Path) -> list[Path]:
    """List a frame folder's images sorted by name, followed by those in its ``u`` and ``v`` subfolders."""
    return [
        image
        for place in (folder, folder / "u", folder / "v")
        if place == folder or place.is_dir()
        for image in sorted(file for file in place.iterdir() if file.suffix.lower() in (".jpg", ".jpeg", ".png"))
    ]


def read_through(path: Path) -> None:
    """Read a file or a folder's images to the end, which waits out a stalled file server."""
    for file in image_files(path) if path.is_dir() else [path]:
        with open(file, "rb") as opened:
            while opened.read(1 << 20):
                pass


def frames_digest(folder: Path) -> str:
    """Return the SHA-256 of the names and sizes of a folder's images."""
    listed = [(str(image.relative_to(folder)), image.stat().st_size) for image in image_files(folder)]
    return hashlib.sha256(repr(listed).encode()).hexdigest()


def content_digest(path: Path, size: int, whole: bool) -> str:
    """Return the SHA-256 of the whole file, or of its size and first and last 64 KiB (prefix ``sampled-``)."""
    with open(path, "rb") as file:
        if whole:
            return hashlib.file_digest(file, "sha256").hexdigest()
        head = file.read(HEAD_BYTES)
        file.seek(max(size - HEAD_BYTES, 0))
        return _SAMPLED + hashlib.sha256(str(size).encode() + head + file.read(HEAD_BYTES)).hexdigest()


def digest_as(recorded: str, path: Path) -> str:
    """Compute the current digest of a file or frame folder by the same method as ``recorded``."""
    if path.is_dir():
        return frames_digest(path)
    return content_digest(path, path.stat().st_size, whole=not recorded.startswith(_SAMPLED))

"""Resumable, verified and atomic HTTP(S) downloads using urllib3 and range requests.

No existing library covers this. pooch and parfive cannot resume. pypdl can, but it may splice two versions of a file,
retries without backoff and does not report why a download failed.
"""

import bz2
import gzip
import hashlib
import lzma
import os
import shutil
import tarfile
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import IO, Any, Self

import urllib3
from urllib3 import exceptions

from pipeline_lib.artifacts.atomic import publish, write_bytes
from pipeline_lib.data.download.session import (
    FailedError,
    Item,
    OutcomeError,
    RefusedError,
    Session,
    UnreachableError,
    relative_path,
)

COMPRESSIONS: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
# Extended header types (GNU long names, PAX), which tarfile reads fully into memory.
DESCRIPTIONS = b"LKxgX"
MAX_HEADER_BYTES, MAX_FILE_BYTES = 1 << 20, 1 << 40


class _Member(tarfile.TarInfo):
    @classmethod
    def frombuf(cls, buf: bytes | bytearray, encoding: str, errors: str) -> Self:
        member = super().frombuf(buf, encoding, errors)
        max_size = MAX_HEADER_BYTES if member.type in DESCRIPTIONS else MAX_FILE_BYTES
        if not 0 <= member.size <= max_size:
            raise tarfile.ReadError(f"the header of {member.name!r} claims {member.size} bytes")
        return member


def _read_to_end(
    tar: tarfile.TarFile, stream: IO[bytes], session: Session
) -> list[tuple[PurePosixPath, tarfile.TarInfo]]:
    """Validate and list an archive's files, reading to the end so that the gzip, bzip2 or xz checksum is verified."""
    files = []
    for member in tar:
        session.wait()
        if not (member.isreg() or member.isdir()) or member.issparse():
            kind = "a link" if member.issym() or member.islnk() else "a device, a pipe or sparse"
            raise FailedError(f"refused: the archive's member {member.name!r} is {kind}; only plain files are taken")
        if member.isreg():
            files.append((relative_path(member.name), member))
    # tarfile treats a corrupt header as the end of the archive. The real end marker is two zero blocks.
    stream.seek(tar.offset)
    if stream.read(2 * tarfile.BLOCKSIZE) != bytes(2 * tarfile.BLOCKSIZE) or not files:
        raise tarfile.ReadError("a header or the end is missing, cut or damaged")
    while block := stream.read(1 << 20):
        session.wait()
        if block.strip(b"\0"):
            raise tarfile.ReadError("something follows its end")
    return files


def extract(archive: Path, session: Session) -> list[str]:
    """Extract a plain, gzip, bzip2 or xz tar archive and return the file paths relative to the destination.

    A first pass validates the archive before anything is written. Files are written atomically, without their ownership
    and permissions.

    Raises:
        FailedError: If the file is not a valid tar archive, or contains a link, a device or a path outside the
            destination. Nothing is extracted.
        DeferredError: If there is not enough disk space.
        StoppedError: If the download is interrupted. Completed files are kept.
        OSError: If a file cannot be written.
    """
    tmp_path = archive.with_name(f".{archive.name}.member")
    with open(archive, "rb") as file:
        header = file.read(6)
    opener = next((opener for magic, opener in COMPRESSIONS.items() if header.startswith(magic)), open)
    with opener(archive, "rb") as stream:
        try:
            tar = tarfile.open(fileobj=stream, mode="r:", tarinfo=_Member)
            files = _read_to_end(tar, stream, session)
        except OutcomeError:
            raise
        except Exception as error:  # malformed input can raise anything in the parsers
            raise FailedError(f"no sound tar archive: {error}") from error
        session.require_space(sum(member.size for _, member in files))
        try:
            for target, member in [(session.place(path), member) for path, member in files]:
                session.wait()
                content = tar.extractfile(member)
                assert content is not None
                with open(tmp_path, "wb") as output:
                    shutil.copyfileobj(content, output)
                publish(tmp_path, target)
        finally:
            tmp_path.unlink(missing_ok=True)
    return [str(path) for path, _ in files]


CHUNK_BYTES = 1 << 16
SYNC_BYTES = 1 << 26
MAX_BACKOFF_SECONDS = 120.0
# Retryable status codes (RFC 9110, RFC 6585).
TRANSIENT_STATUSES = frozenset({408, 425, 429, 500, 502, 503, 504})
# `fetch` handles all other retries, since it tracks the partial file.
REDIRECTS_ONLY = urllib3.Retry(total=None, connect=0, read=0, status=0, other=0, redirect=5)


def _boot() -> str:
    """Return the kernel's boot ID, or an empty string if unavailable."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    return ""


class _TransientError(Exception):
    """A retryable error. ``seconds`` is the server's Retry-After, and ``unanswered`` means no connection was made."""

    def __init__(self, reason: str, seconds: float | None = None, unanswered: bool = False) -> None:
        super().__init__(reason)
        self.seconds, self.unanswered = seconds, unanswered


class _Part:
    """A partial download, stored as ``.{name}.part`` next to the target.

    The sidecar ``.{name}.part.note`` has four lines: the URL, the validator (strong ETag or Last-Modified; RFC 9110,
    13.1.5), the boot ID and the number of fsynced bytes. Resuming requires a validator. After a reboot it starts from
    the fsynced offset, because a power loss can leave zeros beyond it.
    """

    def __init__(self, target: Path) -> None:
        self.path, self.note = (target.with_name(f".{target.name}.{end}") for end in ("part", "part.note"))

    def size(self) -> int:
        return self.path.stat().st_size if self.path.exists() else 0

    def resumable(self, url: str) -> tuple[int, str]:
        """Truncate the file to its trusted length and return (resume offset, validator)."""
        lines = self.note.read_text(errors="replace").split("\n") if self.note.exists() else []
        offset, version = 0, ""
        if len(lines) == 4 and lines[0] == url and lines[1] and lines[3].isdecimal():
            version = lines[1]
            offset = self.size() if lines[2] and lines[2] == _boot() else min(self.size(), int(lines[3]))
        if self.path.exists():
            os.truncate(self.path, offset)
        return offset, version

    def describe(self, url: str, version: str, synced: int) -> None:
        """Write the sidecar."""
        write_bytes(self.note, "\n".join((url, version, _boot(), str(synced))).encode())

    def discard(self) -> None:
        self.path.unlink(missing_ok=True)
        self.note.unlink(missing_ok=True)


def fetch(item: Item, target: Path, session: Session) -> int:
    """Download a file to ``target`` with retries and return its size in bytes.

    Raises:
        FailedError: If the server does not deliver the file, or its size or checksum is wrong.
        UnreachableError: If the server cannot be reached.
        RefusedError: If the server keeps responding with HTTP 429.
        DeferredError: If there is not enough disk space.
        StoppedError: If the download is interrupted. The partial file is kept.
        OSError: If the file cannot be written.
    """
    part, settings, attempts = _Part(target), session.settings, 0
    max_size = part.size()
    while True:
        try:
            _attempt(item, part, session)
            _check(item, part)
            size = part.size()
            publish(part.path, target)
            part.discard()
            return size
        except _TransientError as error:
            # Large downloads may drop many times, so progress resets the retry count.
            attempts = 1 if part.size() > max_size else attempts + 1
            max_size = max(max_size, part.size())
            if attempts > settings.retries:
                error_type: type[OutcomeError] = RefusedError if "HTTP 429" in str(error) else FailedError
                if error.unanswered:
                    error_type = UnreachableError
                raise error_type(f"{error}, after {attempts} attempts without progress") from error
            seconds = settings.backoff_seconds * 2.0 ** (attempts - 1) if error.seconds is None else error.seconds
            session.wait(min(seconds, MAX_BACKOFF_SECONDS))


def _attempt(item: Item, part: _Part, session: Session) -> None:
    offset, version = part.resumable(item.url)
    headers = {"Range": f"bytes={offset}-", "If-Range": version} if offset else {}
    headers["Accept-Encoding"] = "identity"
    options: dict[str, Any] = {"retries": REDIRECTS_ONLY, "timeout": session.settings.timeout_seconds}
    session.spend("requests")
    try:
        with session.pool(item.url).request(
            "GET", item.url, headers=headers, preload_content=False, **options
        ) as response:
            _receive(response, item, part, offset, session)
    except exceptions.LocationValueError as error:
        raise FailedError(f"no usable URL: {error}") from error
    except exceptions.HTTPError as error:
        cause = getattr(error, "reason", None) or error
        dropped = isinstance(cause, exceptions.ProtocolError)
        no_connection = (exceptions.NewConnectionError, exceptions.ConnectTimeoutError, exceptions.ProxyError)
        unanswered = isinstance(cause, no_connection)
        reason = "the connection dropped" if dropped else str(cause).rpartition(": ")[2]
        raise _TransientError(reason, unanswered=unanswered) from error


def _receive(response: urllib3.BaseHTTPResponse, item: Item, part: _Part, have: int, session: Session) -> None:
    status, headers = response.status, response.headers
    if status in TRANSIENT_STATUSES:
        with suppress(exceptions.InvalidHeader):
            raise _TransientError(f"HTTP {status}", REDIRECTS_ONLY.get_retry_after(response))
        raise _TransientError(f"HTTP {status}")
    content_range = headers.get("Content-Range", "")
    if have and content_range == f"bytes */{have}":
        return  # already complete, but killed before the rename
    if (have and status == 416) or (status == 206 and not content_range.startswith(f"bytes {have}-")):
        part.discard()
        raise _TransientError("the server does not support resuming the download")
    if status not in (200, 206):
        raise FailedError(f"HTTP {status}")
    if headers.get("Content-Type", "").startswith("text/html") and not item.path.name.endswith("html"):
        raise FailedError("the server answered with a web page instead of the file")
    have = have if status == 206 else 0
    remaining: int | None = getattr(response, "length_remaining", None)
    total, expected = have + (remaining or 0), item.expected.get("size")
    if remaining is not None and expected is not None and total != int(expected):
        raise FailedError(f"the server has {total} bytes, the list says {expected}")
    session.require_space(total - have)
    etag = headers.get("ETag", "W/")  # a weak ETag does not guarantee identical bytes
    version = headers.get("Last-Modified", "") if etag.startswith("W/") else etag
    with open(part.path, "r+b" if have else "wb") as file:
        # Truncate before writing the sidecar, so it never describes bytes from an older version.
        part.describe(item.url, version, have)
        file.seek(have)
        synced = have
        # Unlike read, read1 does not lose buffered data when the connection is reset.
        while chunk := response.read1(CHUNK_BYTES, decode_content=False):
            file.write(chunk)
            session.spend("bytes", len(chunk))
            if file.tell() - synced >= SYNC_BYTES:
                file.flush()
                os.fsync(file.fileno())
                synced = file.tell()
                part.describe(item.url, version, synced)
    if part.size() < total:
        raise _TransientError(f"the connection dropped after {part.size()} of {total} bytes")


def _check(item: Item, part: _Part) -> None:
    for name, expected in item.expected.items():
        with open(part.path, "rb") as file:
            actual = str(part.size()) if name == "size" else hashlib.file_digest(file, name).hexdigest()
        if actual != expected:
            part.discard()
            raise _TransientError(f"damaged: {name} is {actual}, the list says {expected}")

"""Resumable, verified and atomic downloads: files and tar archives with urllib3, and video clips with yt-dlp.

No existing library covers this. pooch and parfive cannot resume. pypdl can, but it may splice two versions of a file,
retries without backoff and does not report why a download failed.
"""

import bz2
import gzip
import hashlib
import lzma
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO

import urllib3
from urllib3 import exceptions

from pipeline_lib.artifacts.atomic import publish, write_bytes
from pipeline_lib.download.session import (
    DownloadSession,
    FailedError,
    Item,
    OutcomeError,
    RefusedError,
    StoppedError,
    UnreachableError,
    relative_path,
)
from pipeline_lib.utils.errors import NO_ROOM, UserError, is_full
from pipeline_lib.utils.network import proxy_of
from pipeline_lib.video.ffmpeg import FORMATS, PROTOCOLS, ffmpeg_executable

MAX_HEADER_BYTES = 1 << 20
MAX_FILE_BYTES = 1 << 40
# The function that opens a compressed archive, by the first bytes of the file.
DECOMPRESSORS: dict[bytes, Callable[[Path], Any]] = {
    b"\x1f\x8b\x08": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}


def _open_decompressed(archive: Path) -> BinaryIO:
    """Open a plain, gzip, bzip2 or xz tar archive as a stream of its tar blocks."""
    with open(archive, "rb") as file:
        first_block = file.read(tarfile.BLOCKSIZE)
    # A plain archive starts with the name of its first member, which may look like a signature.
    is_plain = first_block[257:262] == b"ustar"
    for signature, open_compressed in DECOMPRESSORS.items():
        if first_block.startswith(signature) and not is_plain:
            stream: BinaryIO = open_compressed(archive)
            return stream
    return open(archive, "rb")


class _HeaderReader:
    """A stream that limits how much ``tarfile`` reads for the headers of one member.

    ``tarfile`` keeps long names and PAX records in memory, and a small compressed archive can hold gigabytes of them.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self.seek = stream.seek
        self.tell = stream.tell
        self.remaining = MAX_HEADER_BYTES

    def read(self, size: int) -> bytes:
        if not 0 <= size <= self.remaining:
            raise tarfile.ReadError(f"the header of a member is larger than {MAX_HEADER_BYTES} bytes")
        self.remaining -= size
        return self._stream.read(size)


def _read_to_end(stream: BinaryIO, session: DownloadSession) -> list[tuple[PurePosixPath, tarfile.TarInfo]]:
    """Validate and list an archive's files, reading to the end so that the gzip, bzip2 or xz checksum is verified."""
    files = []
    headers: Any = _HeaderReader(stream)
    tar = tarfile.TarFile(fileobj=headers)
    for member in tar:
        session.wait()
        headers.remaining = MAX_HEADER_BYTES
        if not 0 <= member.size <= MAX_FILE_BYTES:
            raise tarfile.ReadError(f"the header of {member.name!r} claims {member.size} bytes")
        if not (member.isreg() or member.isdir()) or member.issparse():
            raise FailedError(f"refused: the archive's member {member.name!r} is a link or another special file")
        if member.isreg():
            files.append((relative_path(member.name), member))

    # tarfile treats a corrupt header as the end of the archive. The real end marker is two zero blocks.
    stream.seek(tar.offset)
    if stream.read(2 * tarfile.BLOCKSIZE) != bytes(2 * tarfile.BLOCKSIZE) or not files:
        raise tarfile.ReadError("a header or the end is missing, cut or damaged")
    for block in iter(partial(stream.read, 1 << 20), b""):
        session.wait()
        if block.strip(b"\0"):
            raise tarfile.ReadError("something follows its end")
    return files


def extract(archive: Path, session: DownloadSession) -> list[str]:
    """Extract a plain, gzip, bzip2 or xz tar archive and return the file paths relative to the destination.

    A first pass validates the archive before anything is written. Files are written atomically, without their ownership
    and permissions. An archive with a link, a device or a path outside the destination fails as a whole.
    """
    with ExitStack() as stack:
        try:
            stream = stack.enter_context(_open_decompressed(archive))
            files = _read_to_end(stream, session)
        except OutcomeError:
            raise
        except Exception as error:  # malformed input can raise anything in the parsers
            raise FailedError(f"no sound tar archive: {error}") from error

        session.require_space(sum(member.size for _, member in files))
        stream.seek(0)
        tar = tarfile.TarFile(fileobj=stream)
        tmp_path = archive.with_name(f".{archive.name}.member")
        stack.callback(tmp_path.unlink, missing_ok=True)
        for target, member in [(session.target_path(path), member) for path, member in files]:
            session.wait()
            content: Any = tar.extractfile(member)
            with open(tmp_path, "wb") as output:
                shutil.copyfileobj(content, output)
            publish(tmp_path, target)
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
    """A retryable error. ``seconds`` is the server's Retry-After, and ``final`` is raised if it persists."""

    def __init__(self, reason: str, final: type[OutcomeError] = FailedError) -> None:
        super().__init__(reason)
        self.final = final
        self.seconds: float | None = None


class _Part:
    """A partial download, stored as ``.{name}.part`` next to the target.

    The sidecar ``.{name}.part.note`` has four lines: the URL, the validator (strong ETag or Last-Modified; RFC 9110,
    13.1.5), the boot ID and the number of fsynced bytes. Resuming requires a validator. After a reboot it starts from
    the fsynced offset, because a power loss can leave zeros beyond it.
    """

    def __init__(self, target: Path) -> None:
        self.path = target.with_name(f".{target.name}.part")
        self.note = target.with_name(f".{target.name}.part.note")

    def size(self) -> int:
        return self.path.stat().st_size if self.path.exists() else 0

    def resumable(self, url: str) -> tuple[int, str]:
        """Truncate the file to its trusted length and return (resume offset, validator)."""
        lines = self.note.read_text(errors="replace").split("\n") if self.note.exists() else []
        offset = 0
        version = ""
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


def fetch(item: Item, target: Path, session: DownloadSession) -> None:
    """Download a file over HTTP, retrying with exponential backoff. An interrupted download resumes.

    Args:
        item: The URL, with the expected size or checksum if known.
        target: The final path, which exists only once the file is complete.
        session: The retry settings, rate limits and stop signal.
    """
    part = _Part(target)
    settings = session.settings
    attempts = 0
    max_size = part.size()
    while True:
        try:
            _attempt(item, part, session)
            _check(item, part)
            publish(part.path, target)
            part.discard()
            return
        except _TransientError as error:
            # Large downloads may drop many times, so progress resets the retry count.
            attempts = 1 if part.size() > max_size else attempts + 1
            max_size = max(max_size, part.size())
            if attempts > settings.retries:
                raise error.final(f"{error}, after {attempts} attempts without progress") from error
            seconds = settings.backoff_seconds * 2.0 ** (attempts - 1) if error.seconds is None else error.seconds
            session.wait(min(seconds, MAX_BACKOFF_SECONDS))


def _attempt(item: Item, part: _Part, session: DownloadSession) -> None:
    offset, version = part.resumable(item.url)
    headers = {"Range": f"bytes={offset}-", "If-Range": version} if offset else {}
    headers["Accept-Encoding"] = "identity"
    timeout = session.settings.timeout_seconds
    session.spend("requests")
    try:
        with session.pool(proxy_of(item.url)).request(
            "GET", item.url, headers=headers, preload_content=False, retries=REDIRECTS_ONLY, timeout=timeout
        ) as response:
            _receive(response, item, part, offset, session)
    except exceptions.LocationValueError as error:
        raise FailedError(f"no usable URL: {error}") from error
    except exceptions.HTTPError as error:
        cause = getattr(error, "reason", None) or error
        dropped = isinstance(cause, exceptions.ProtocolError)
        no_connection = (exceptions.NewConnectionError, exceptions.ConnectTimeoutError, exceptions.ProxyError)
        reason = "the connection dropped" if dropped else str(cause).rpartition(": ")[2]
        raise _TransientError(reason, UnreachableError if isinstance(cause, no_connection) else FailedError) from error


def _receive(
    response: urllib3.BaseHTTPResponse, item: Item, part: _Part, offset: int, session: DownloadSession
) -> None:
    """Check an HTTP response, and write its body to the partial file, from byte ``offset`` if the server resumes."""
    status = response.status
    headers = response.headers
    if status in TRANSIENT_STATUSES:
        error = _TransientError(f"HTTP {status}", RefusedError if status == 429 else FailedError)
        with suppress(exceptions.InvalidHeader):
            error.seconds = REDIRECTS_ONLY.get_retry_after(response)
        raise error

    content_range = headers.get("Content-Range", "")
    if offset and content_range == f"bytes */{offset}":
        return  # already complete, but killed before the rename
    if (offset and status == 416) or (status == 206 and not content_range.startswith(f"bytes {offset}-")):
        part.discard()
        raise _TransientError("the server does not support resuming the download")
    if status not in (200, 206):
        raise FailedError(f"HTTP {status}")
    if headers.get("Content-Type", "").startswith("text/html") and not item.path.name.endswith("html"):
        raise FailedError("the server answered with a web page instead of the file")

    offset = offset if status == 206 else 0
    remaining = response.length_remaining
    total = offset + (remaining or 0)
    expected = item.expected.get("size")
    if remaining is not None and expected is not None and total != int(expected):
        raise FailedError(f"the server has {total} bytes, the list says {expected}")
    session.require_space(total - offset)

    etag = headers.get("ETag", "W/")  # a weak ETag does not guarantee identical bytes
    version = headers.get("Last-Modified", "") if etag.startswith("W/") else etag
    with open(part.path, "r+b" if offset else "wb") as file:
        # Truncate before writing the sidecar, so it never describes bytes from an older version.
        part.describe(item.url, version, offset)
        file.seek(offset)
        synced = offset
        # Unlike read, read1 does not lose buffered data when the connection is reset.
        for chunk in iter(partial(response.read1, CHUNK_BYTES, decode_content=False), b""):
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


# yt-dlp messages that indicate rate limiting or a bot check.
REFUSALS = re.compile(r"HTTP Error 429|not a bot|rate-limited|unusual traffic", re.IGNORECASE)
# yt-dlp messages that indicate a connection failure.
UNANSWERED = re.compile(
    r"Failed to (resolve|establish)|name resolution|Name or service not known|Network is unreachable|"
    r"Connection refused|Connection to \S+ timed out|: timed out",
    re.IGNORECASE,
)
# Video-specific parts of a message (site and ID prefix, object address suffix), stripped to group failures by cause.
VIDEO_DETAILS = re.compile(r"^\[[^]]+\] ([^ ]+: )?| \(caused by .*")


def trim(source: Path, target: Path, start: float, end: float) -> None:
    """Cut a segment out of a video.

    The video is re-encoded, as in ActivityNet's Kinetics crawler (Crawler/Kinetics/download.py), because a stream copy
    can only cut at keyframes, which may be seconds away from the annotated times.

    Args:
        source: The whole video.
        target: The H.264 MP4 to write.
        start: Start of the segment, in seconds.
        end: Its exclusive end, in seconds.

    Raises:
        FailedError: If the segment has no frames, or ffmpeg fails.
        StoppedError: If the disk is full.
    """
    if end <= start:
        raise FailedError(f"the interval {start}-{end} s is empty")

    command = [ffmpeg_executable(), "-nostdin", "-y", "-loglevel", "error", "-progress", "-"]
    command += ["-protocol_whitelist", PROTOCOLS, "-format_whitelist", FORMATS]
    command += ["-ss", str(start), "-i", f"file:{source}", "-t", str(end - start)]
    command += ["-c:v", "libx264", "-crf", "18", "-preset", "fast", "-pix_fmt", "yuv420p", "-c:a", "aac"]
    command += ["-threads", "1", "-f", "mp4", f"file:{target}"]

    result = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if result.returncode != 0:
        if any(os.strerror(code) in result.stderr for code in NO_ROOM):
            raise StoppedError(f"no space left on the disk for {target}. Free some space")
        message = (result.stderr.strip() or "no message").splitlines()[-1]
        raise FailedError(f"ffmpeg cannot cut {start}-{end} s: {message}")
    # When seeking past the end, ffmpeg writes a file with no frames and still exits with 0.
    if not re.search(r"^frame=0*[1-9]", result.stdout, re.MULTILINE):
        raise FailedError(f"the video ends before {start} s")


def arguments(folder: Path, session: DownloadSession) -> list[str]:
    """Build the yt-dlp arguments, dividing the rate limits evenly among the workers.

    `--download-archive` is not used because it tracks source videos, and several items may come from one source.
    """
    settings = session.settings
    rates = session.rates
    workers = settings.workers
    height = f"[height<={settings.max_height}]"
    backoff = f"exp={settings.backoff_seconds}:{MAX_BACKOFF_SECONDS}"

    options = [
        *("--ignore-config", "--abort-on-error", "--no-playlist", "--no-cache-dir"),
        *("--quiet", "--no-warnings", "--no-progress", "--ffmpeg-location", ffmpeg_executable()),
        # Include the format ID, so a partial download is only resumed in the same format.
        *("--paths", str(folder), "--output", "video.%(format_id)s.%(ext)s"),
        *("--format", f"bestvideo{height}+bestaudio/best{height}/best"),
        *("--retries", str(settings.retries), "--extractor-retries", str(settings.retries)),
        *("--retry-sleep", backoff, "--retry-sleep", f"extractor:{backoff}"),
        *("--socket-timeout", str(settings.timeout_seconds)),
    ]

    if rates["bytes"]:
        options += ["--limit-rate", str(rates["bytes"] / workers)]
    if rates["requests"]:
        options += ["--sleep-requests", str(workers / rates["requests"])]
    return options


def fetch_clip(item: Item, target: Path, session: DownloadSession) -> None:
    """Download a video with yt-dlp, and trim it to the annotated segment.

    Args:
        item: The URL and the segment. An item without times is kept whole.
        target: The final path. An interrupted download is kept beside it, in ``.{name}.partial``.
        session: The retry settings, rate limits and stop signal.
    """
    try:
        import yt_dlp
    except ImportError as error:
        raise UserError("Kind `youtube` needs yt-dlp: pip install -c constraints.txt -e '.[download]'") from error

    session.require_space()
    session.spend("requests")
    folder = target.with_name(f".{target.name}.partial")
    folder.mkdir(exist_ok=True)
    try:
        options = yt_dlp.parse_options(arguments(folder, session)).ydl_opts
        with yt_dlp.YoutubeDL(options | {"progress_hooks": [lambda _: session.wait()]}) as client:
            downloads = (client.extract_info(item.url) or {}).get("requested_downloads") or []
        if len(downloads) != 1:
            raise FailedError("yt-dlp gave no video")

        clip = Path(downloads[0]["filepath"])
        if len(item.times) == 2:
            trim(clip, folder / "clip.mp4", **item.times)
            clip = folder / "clip.mp4"
        publish(clip, target)
    except yt_dlp.utils.YoutubeDLError as error:
        message = re.sub(r"\x1b\[[0-9;]*m", "", str(error)).removeprefix("ERROR: ").split("\n")[0]
        session.require_space()  # do not blame the video for a full disk
        if is_full(error):
            # An exceeded quota does not show up in the free space.
            raise StoppedError(f"{message}. Free some space") from error
        error_type: type[OutcomeError] = FailedError
        if UNANSWERED.search(message):
            error_type = UnreachableError
        elif REFUSALS.search(message):
            error_type = RefusedError
        raise error_type(VIDEO_DETAILS.sub("", message)) from error
    finally:
        if not session.stop.is_set():
            shutil.rmtree(folder, ignore_errors=True)

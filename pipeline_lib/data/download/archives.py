"""Safe extraction of untrusted tar archives, with integrity and path traversal checks."""

import bz2
import gzip
import lzma
import shutil
import tarfile
from pathlib import Path, PurePosixPath
from typing import IO, Any, Self

from pipeline_lib.artifacts.atomic import publish
from pipeline_lib.data.download.session import FailedError, OutcomeError, Session, relative_path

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

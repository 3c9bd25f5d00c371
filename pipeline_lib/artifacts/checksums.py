"""Compute digests for provenance and cache keys, and checksums that detect corrupt or truncated files.

Every reader verifies the checksum of what it reads. A ``CorruptFileError`` names the file and the fix, and is never
counted as a bad video.
"""

import hashlib
import json
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import named_faults, unshare, write_bytes, write_json
from pipeline_lib.utils.caches import private_folder
from pipeline_lib.utils.errors import UserError, error_number, machine_fault
from pipeline_lib.utils.platforms import change_time_ns

EXCLUDE_FROM_FINGERPRINT = True


def canonical_json(value: Any) -> str:
    """Serialize to JSON with sorted keys and no spaces, so that equal values give equal text."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False)


def digest(value: Any) -> str:
    """Return the hex SHA-256 of a JSON-serializable value."""
    return hashlib.sha256(canonical_json(value).encode()).hexdigest()


def file_digest(path: Path) -> str:
    """Return the hex SHA-256 of a file."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def cached_file_digest(path: Path) -> str:
    """Return the hex SHA-256 of a file. A large file is read once per machine, and again after it is modified."""
    cache = private_folder()
    if cache is None or path.stat().st_size < 2**20:
        return file_digest(path)
    # Unlike the modification time, the change time cannot be set back.
    status = path.stat()
    entry = (
        cache / "digests" / digest([str(path.resolve()), status.st_ino, status.st_size, change_time_ns(path, status)])
    )
    with suppress(OSError):
        return entry.read_text()
    checksum = file_digest(path)
    with suppress(OSError):
        write_bytes(entry, checksum.encode())
    return checksum


CHECKSUM = "checksum"
_NOT_MADE = "the target that makes it has not run"


class CorruptFileError(UserError):
    """An artifact is corrupt or truncated. ``what`` describes the problem."""

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(path, what)
        self.path = Path(path)
        self.what = what

    def __str__(self) -> str:
        return f"{self.path} is corrupt: {self.what}. Delete it and run the same command again."


def unreadable(path: Path, error: Exception, hint: str = _NOT_MADE) -> UserError:
    """Convert a library's read error to one that says whether the file is inaccessible, missing or corrupt.

    Args:
        path: The file that was read.
        error: What the library raised.
        hint: How to create the file, shown if it is missing.
    """
    number = error_number(error)
    # Libraries often omit the file name from their errors.
    fault = None if number is None else machine_fault(OSError(number, os.strerror(number), str(path)))
    if fault is not None:
        return UserError(fault)
    if not path.exists():
        return UserError(f"{path} is missing: {hint}.")
    text = " ".join(str(error).split()) or type(error).__name__
    return CorruptFileError(path, f"it cannot be read ({text[:200]})")


@contextmanager
def corruption_named(path: Path, hint: str = _NOT_MADE) -> Iterator[None]:
    """Convert any error from reading a file to a ``UserError``."""
    try:
        yield
    except UserError:
        raise
    except MemoryError as error:
        raise CorruptFileError(path, "it declares a size that exceeds this machine's memory") from error
    except Exception as error:
        raise unreadable(path, error, hint) from error


def _entries(value: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value[key] for key in value if key != CHECKSUM}


def with_checksum(value: Mapping[str, Any]) -> dict[str, Any]:
    """Return a JSON-serializable mapping with the digest of its entries added under ``checksum``."""
    # Hash the value as it will be read back, with lists in place of tuples and strings as keys.
    entries: dict[str, Any] = json.loads(json.dumps(_entries(value)))
    return entries | {CHECKSUM: digest(entries)}


def has_valid_checksum(value: Any) -> bool:
    """Return whether a value has a valid checksum."""
    try:
        return isinstance(value, dict) and digest(_entries(value)) == value.get(CHECKSUM)
    except (UnicodeEncodeError, RecursionError):
        # We never write lone surrogates or very deep nesting, so these indicate corruption.
        return False


def without_checksum(value: Any, path: Path, what: str = "its content") -> dict[str, Any]:
    """Verify a JSON object's checksum, and return the object without it.

    Args:
        value: The parsed output of ``with_checksum``.
        path: The file that it was read from, for the error message.
        what: Which part of that file it is.

    Raises:
        CorruptFileError: If the checksum is wrong or missing.
    """
    if not has_valid_checksum(value):
        raise CorruptFileError(path, f"{what} does not match its checksum, or has no checksum")
    return _entries(value)


def write_checked_json(path: Path, value: Mapping[str, Any]) -> None:
    """Write a mapping atomically as JSON with a checksum. Equal values give equal bytes."""
    write_json(path, with_checksum(value))


def read_checked_json(path: Path, hint: str = _NOT_MADE) -> dict[str, Any]:
    """Read and verify a file from ``write_checked_json``. ``hint`` says how to create it if it is missing."""
    with corruption_named(path, hint):
        value = json.loads(path.read_text(encoding="utf-8"))
    return without_checksum(value, path)


def append_checked_line(path: Path, value: Mapping[str, Any]) -> None:
    """Append a mapping with a checksum to a JSON Lines log. It survives a killed process once this returns."""
    unshare(path)
    with named_faults(path), open(path, "a", encoding="utf-8") as file:
        # The previous line may be truncated.
        file.write(f"\n{json.dumps(with_checksum(value))}\n")


def read_checked_lines(path: Path, start: int = 0) -> Iterator[dict[str, Any]]:
    """Yield the entries of a log from byte ``start`` on, if it exists. Truncated and corrupt lines are skipped."""
    if not path.is_file():
        return
    with open(path, "rb") as file:
        file.seek(start)
        for line in file:
            try:
                value = json.loads(line)
            except (ValueError, RecursionError):
                continue
            if has_valid_checksum(value):
                yield value


def checksum(pieces: Iterable[bytes | memoryview]) -> int:
    """Return the CRC-32 (as in gzip) of the concatenated pieces, for data that is read in small parts."""
    value = 0
    for piece in pieces:
        value = zlib.crc32(piece, value)
    return value

"""Seals: checksums inside the small artifacts, so that one that has changed since it was written is never believed.

A disk may change bits without a word, a copy may be cut, a power cut may leave zeros. Each reader of an artifact checks
the seal of what it reads; ``CorruptFileError`` names the file and the remedy. It says nothing about a
video, so nobody counts it as a video that cannot be used.
"""

import json
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.digest import digest
from pipeline_lib.utils.errors import UserError, error_number, machine_fault

SHAPES_NO_ARTIFACT = True

CHECKSUM = "checksum"
"""The key of a seal."""


class CorruptFileError(UserError):
    """An artifact is not as it was written: bytes have changed or are missing.

    Args:
        path: of the artifact.
        what: is wrong with it.
    """

    def __init__(self, path: Path, what: str) -> None:
        super().__init__(path, what)
        self.path, self.what = Path(path), what

    def __str__(self) -> str:
        return f"{self.path} is damaged: {self.what}. Delete it and run the same command again."


def unreadable(path: Path, error: Exception, maker: str) -> UserError:
    """The error for a file that a library could not read: it is missing, the machine does not give it, or is damaged.

    Args:
        path: of the file.
        error: the library's.
        maker: what makes the file, for one that is missing.
    """
    number = error_number(error)
    # Libraries leave out the file.
    fault = None if number is None else machine_fault(OSError(number, os.strerror(number), str(path)))
    if fault is not None:
        return UserError(fault)
    if not path.exists():
        return UserError(f"{path} is missing: {maker}.")
    text = " ".join(str(error).split()) or type(error).__name__
    return CorruptFileError(path, f"it cannot be read ({text[:200]})")


@contextmanager
def corruption_named(path: Path, maker: str) -> Iterator[None]:
    """Turn whatever a library raises about a file's bytes into one message.

    Raises:
        UserError: the block raised anything but a ``UserError`` or a lack of memory.
    """
    try:
        yield
    except (UserError, IndexError) as error:
        if isinstance(error, UserError):
            raise
        raise unreadable(path, error, maker) from error
    except MemoryError as error:
        raise CorruptFileError(path, "it claims more bytes than this machine has memory for") from error
    except Exception as error:
        raise unreadable(path, error, maker) from error


def sealed(value: Mapping[str, Any]) -> dict[str, Any]:
    """A value that JSON can express, with the digest of all its other entries under ``checksum``."""
    # As a reader will see it: tuples become lists, keys become text.
    plain: dict[str, Any] = json.loads(json.dumps({key: value[key] for key in value if key != CHECKSUM}))
    return plain | {CHECKSUM: digest(plain)}


def is_sealed(value: Any) -> bool:
    """Whether a value is as ``sealed`` gave it."""
    if not isinstance(value, dict) or CHECKSUM not in value:
        return False
    try:
        found = digest({key: value[key] for key in value if key != CHECKSUM})
    except (UnicodeEncodeError, RecursionError):
        # Halves of characters and endless nesting: nothing that was ever written.
        return False
    return bool(found == value[CHECKSUM])


def unsealed(value: Any, path: Path, what: str = "its content") -> dict[str, Any]:
    """A sealed value without its seal.

    Raises:
        CorruptFileError: it is not as it was written.
    """
    if not is_sealed(value):
        older = isinstance(value, dict) and CHECKSUM not in value
        raise CorruptFileError(path, f"{what} " + ("has no checksum" if older else "does not agree with its checksum"))
    return {key: value[key] for key in value if key != CHECKSUM}


def write_sealed_json(path: Path, value: Mapping[str, Any]) -> None:
    """Write a mapping as JSON with its seal, atomically; equal values give equal bytes."""
    write_json(path, sealed(value))


def read_sealed_json(path: Path, maker: str = "the command that makes it has not run") -> dict[str, Any]:
    """Read what ``write_sealed_json`` wrote, without the seal.

    Args:
        path: of the file.
        maker: what makes it, for the message if it is missing.

    Raises:
        UserError: the file is missing.
        CorruptFileError: it is not as it was written.
    """
    with corruption_named(path, maker):
        value = json.loads(path.read_text(encoding="utf-8"))
    return unsealed(value, path)


def checksum(pieces: Iterable[bytes | memoryview]) -> int:
    """CRC-32 (ISO-HDLC, that of gzip) over some pieces as one, for data of which readers read small parts."""
    value = 0
    for piece in pieces:
        value = zlib.crc32(piece, value)
    return value

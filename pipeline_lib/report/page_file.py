"""The report's HTML file, which embeds its own SHA-256, computed with the digest field zeroed."""

import hashlib
from pathlib import Path

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.records import Record
from pipeline_lib.artifacts.sealing import CorruptFileError, corruption_named

_KEY = "page"
_EMPTY = "0" * 64


def with_placeholder(record: Record) -> Record:
    """Add a placeholder for the page digest to the provenance."""
    return record | {_KEY: _EMPTY}


def _place(content: bytes) -> int:
    """Return the byte offset of the digest."""
    marker = f'"{_KEY}": "'.encode()
    return content.rindex(marker) + len(marker)


def _digest(content: bytes, place: int) -> bytes:
    return hashlib.sha256(content[:place] + _EMPTY.encode() + content[place + len(_EMPTY) :]).hexdigest().encode()


def write_page(path: Path, page: str) -> None:
    """Fill in the digest placeholder and write the page atomically."""
    content = page.encode()
    offset = _place(content)
    write_bytes(path, content[:offset] + _digest(content, offset) + content[offset + len(_EMPTY) :])


def check_page(path: Path) -> None:
    """Verify a page's digest. Raise ``UserError`` if it is missing, ``CorruptFileError`` if it is corrupt."""
    with corruption_named(path, "the target that shows it has not run"):
        content = path.read_bytes()
        offset = _place(content)
    if content[offset : offset + len(_EMPTY)] != _digest(content, offset):
        raise CorruptFileError(path, "the page does not match its digest")

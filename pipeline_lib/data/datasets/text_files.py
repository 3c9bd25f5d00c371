"""Text file reading that tolerates byte order marks, UTF-16/32, any line ending and any Unicode normal form."""

import codecs
import unicodedata
from collections.abc import Iterator
from pathlib import Path

# Order matters: the UTF-32 LE mark starts with the UTF-16 LE mark.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def _encoding(path: Path) -> str:
    with open(path, "rb") as file:
        start = file.read(4)
    return next((name for mark, name in _MARKS.items() if start.startswith(mark)), "utf-8-sig")


def composed(text: str) -> str:
    """Normalize text to Unicode NFC. macOS stores file names decomposed."""
    return text if text.isascii() else unicodedata.normalize("NFC", text)


def read_text(path: Path) -> str:
    r"""Read a text file as NFC with ``\n`` line endings. It must be UTF-8, or UTF-16/32 with a byte order mark."""
    return composed(path.read_text(encoding=_encoding(path)))


def csv_lines(path: Path) -> Iterator[str]:
    """Yield the lines of a text file as NFC, with the line endings untranslated as :mod:`csv` requires."""
    with open(path, encoding=_encoding(path), newline="") as file:
        yield from map(composed, file)


def read_lines(path: Path) -> list[str]:
    """Return the stripped, non-empty lines of a text file as NFC."""
    return [line.strip() for line in read_text(path).splitlines() if line.strip()]

"""Parse the code blocks of the documentation, the commands in them, and their "not run" markers."""

import re
import shlex
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

REPOSITORY = Path(__file__).resolve().parents[2]
DOCUMENTS = [*sorted((REPOSITORY / "docs").glob("*.md")), REPOSITORY / "README.md"]
RUN = ("sh", "python", "yaml")
MARK = re.compile(r"^\s*<!-- not run: (\S.*) -->$")
# Shell blocks may call these programs in addition to the project's own. They are cheap and have only local effects.
PROGRAMS = ("grep", "ls", "cat", "cp", "mkdir", "echo", "head", "ffmpeg", "cd")


@dataclass(frozen=True)
class Block:
    """One fenced code block.

    Attributes:
        path: The document.
        line: The line on which the block begins, counted from 1.
        language: The language tag after the fence, which may be empty.
        text: The content of the block.
        reason: Why the tests do not run the block, or None if they do.
    """

    path: Path
    line: int
    language: str
    text: str
    reason: str | None

    def __str__(self) -> str:
        return f"{self.path.relative_to(REPOSITORY)}:{self.line}"


def blocks(path: Path) -> list[Block]:
    """Return the fenced code blocks of a document, in order."""
    lines = path.read_text(encoding="utf-8").splitlines()
    fenced = []
    begin: int | None = None
    for number, line in enumerate(lines):
        if not line.lstrip().startswith("```"):
            continue
        if begin is None:
            begin = number
            continue
        mark = MARK.match(lines[begin - 1]) if begin else None
        text = "".join(f"{inside}\n" for inside in lines[begin + 1 : number])
        fenced.append(Block(path, begin + 1, lines[begin].strip(" `"), text, mark.group(1) if mark else None))
        begin = None
    assert begin is None, f"{path}: the block that begins in line {begin and begin + 1} has no end"
    return fenced


def commands(text: str) -> Iterator[list[str]]:
    """Split a shell block into the words of each simple command, with redirections but without comments.

    Raises:
        ValueError: If a quote is not closed.
    """
    pending = ""
    for line in text.replace("\\\n", " ").splitlines():
        pending += line + "\n"
        lexer = shlex.shlex(pending, posix=True, punctuation_chars="|;&()")
        lexer.whitespace_split = True
        try:
            words = list(lexer)
        except ValueError:
            continue
        pending = ""
        command: list[str] = []
        for word in [*words, ";"]:
            if not set(word) <= set("|;&()"):
                command.append(word)
            elif command:
                yield command
                command = []
    if pending:
        raise ValueError(f"a quotation has no end: {pending}")


def settings(path: Path) -> dict[str, Any]:
    """Merge the YAML blocks of a document, as a reader who copies them all into ``my.yaml`` would.

    The blocks of docs/configuration.md come first, because other documents assume its datasets. Its output root applies
    only to that document.
    """
    merged: dict[str, Any] = {}
    for document in dict.fromkeys((REPOSITORY / "docs" / "configuration.md", path)):
        for block in blocks(document):
            if block.language == "yaml" and block.reason is None:
                overlay = yaml.safe_load(block.text)
                if document != path:
                    overlay.pop("output", None)
                merge(merged, overlay)
    return merged


def merge(into: dict[str, Any], overlay: dict[str, Any]) -> None:
    """Merge ``overlay`` into a configuration recursively, as Snakemake does."""
    for key, value in overlay.items():
        if isinstance(value, dict) and isinstance(into.get(key), dict):
            merge(into[key], value)
        else:
            into[key] = value

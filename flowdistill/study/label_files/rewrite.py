"""Replace the paths of videos in a label file, a sheet or a regions file, and keep everything else in it."""

import csv
import gzip
import io
import json
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote
from xml.sax.saxutils import escape, unescape

from flowdistill.labels.boris import FILE_COLUMNS
from flowdistill.study.sheet import column_role
from pipeline_lib.datasets.annotation_files import csv_lines, is_numbered_list, read_text
from pipeline_lib.datasets.matching import VIDEO_SUFFIXES, split_suffix
from pipeline_lib.utils.safe_load import parse_json

NewPath = Callable[[str], str]
"""Returns the replacement for a path, which is the path itself if it stays."""

_ELAN_LINK = re.compile(r'\b(RELATIVE_)?MEDIA_URL="([^"]*)"')


def _is_video(text: str) -> bool:
    return split_suffix(text)[1] in VIDEO_SUFFIXES


def _in_playlist(cell: str, new_path: NewPath) -> str:
    """Replace the paths in a cell such as ``a.mp4|b.mp4``, or ``player #1:a.mp4;b.mp4`` in an export of BORIS."""
    parts = re.split(r"(\s*(?:[|;]|player #\d+:)\s*)", cell)
    return "".join(new_path(part) if part and index % 2 == 0 else part for index, part in enumerate(parts))


def _rewrite_table(path: Path, new_path: NewPath, columns: Mapping[str, str]) -> bytes:
    lines = list(csv_lines(path))
    delimiter = max(",;\t", key="".join(lines[:1]).count)
    rows = list(csv.reader(lines, delimiter=delimiter))
    names = {*FILE_COLUMNS, columns.get("path", "path").lower()}
    header = [cell.strip().lower() for cell in rows[0]] if rows else []
    path_columns = {index for index, name in enumerate(header) if name in names or column_role(name) == "file"}

    for row in rows[1:]:
        for index, cell in enumerate(row):
            # Older exports of BORIS name their videos above the header.
            if index in path_columns or (not path_columns and _is_video(cell.strip())):
                row[index] = _in_playlist(cell.strip(), new_path)

    buffer = io.StringIO()
    ending = "\r\n" if lines and lines[0].endswith("\r\n") else "\n"
    csv.writer(buffer, delimiter=delimiter, lineterminator=ending).writerows(rows)
    # Excel recognizes UTF-8 only by its byte order mark.
    text = buffer.getvalue()
    return text.encode("utf-8" if text.isascii() else "utf-8-sig")


def _rewrite_json(value: Any, new_path: NewPath) -> Any:
    """Replace the paths in a BORIS project, where they are also keys, or in an export of Label Studio."""
    if isinstance(value, dict):
        # The name of an observation may look like a path, but must stay.
        renames_keys = not any(isinstance(entry, dict) and "events" in entry for entry in value.values())
        keys = [_rewrite_json(key, new_path) if renames_keys else key for key in value]
        return {key: _rewrite_json(entry, new_path) for key, entry in zip(keys, value.values(), strict=True)}
    if isinstance(value, list):
        return [_rewrite_json(entry, new_path) for entry in value]
    return new_path(value) if isinstance(value, str) and _is_video(value) else value


def _rewrite_elan(path: Path, new_path: NewPath) -> bytes:
    def replace(match: re.Match[str]) -> str:
        old = unquote(unescape(match[2])).removeprefix("file:")
        new = new_path(old) if _is_video(old) else old
        if new == old:
            return match[0]
        url = quote(new) if match[1] else (path.parent / new).resolve().as_uri()
        return f'{match[1] or ""}MEDIA_URL="{escape(url)}"'

    return _ELAN_LINK.sub(replace, path.read_bytes().decode()).encode()


def rewrite_paths(path: Path, new_path: NewPath, columns: Mapping[str, str]) -> bytes:
    """Return the content of a file in any format of docs/labels.md, with different paths of videos.

    Args:
        path: The file, which is not changed.
        new_path: Gives the replacement for each path.
        columns: The user's column for each role.
    """
    name = path.name.lower()
    if name.endswith((".boris", ".boris.gz", ".json")):
        is_compressed = name.endswith(".gz")
        document = parse_json(gzip.decompress(path.read_bytes()) if is_compressed else read_text(path))
        content = json.dumps(_rewrite_json(document, new_path)).encode()
        return gzip.compress(content) if is_compressed else content
    if name.endswith(".eaf"):
        return _rewrite_elan(path, new_path)
    if is_numbered_list(path):
        return re.sub(r"(?m)^\S+", lambda match: new_path(match[0]), read_text(path)).encode()
    return _rewrite_table(path, new_path, columns)


def stated_paths(path: Path, columns: Mapping[str, str]) -> list[str]:
    """List the distinct paths of videos that ``rewrite_paths`` would replace in a file."""
    paths: dict[str, str] = {}
    rewrite_paths(path, lambda written: paths.setdefault(written, written), columns)
    return list(paths)

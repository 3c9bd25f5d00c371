"""When the folders of videos last changed, so that videos that were missing are looked for again once they have."""

import json
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.layout import MANIFEST, SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.manifests.content import read_through
from pipeline_lib.plain_data import parse_json

SHAPES_NO_ARTIFACT = True

SEARCHED = ".searched.json"
"""Beside a manifest: folder → its modification time, nanoseconds."""
LOOKED_FOR_AGAIN = frozenset({"missing", "unreadable", "probing timed out"})


def folder_times(folders: Sequence[str]) -> dict[str, int]:
    """Modification times of folders of videos and of the folders in them: a new file changes that of its own."""
    found = {}
    for folder in folders:
        for place in (folder, *(entry.path for entry in os.scandir(folder))):
            # A link to itself and a file of somebody else say nothing.
            with suppress(OSError):
                if Path(place).is_dir():
                    found[place] = Path(place).stat().st_mtime_ns
    return found


def write_searched(manifest: Path, times: dict[str, int]) -> None:
    """Keep the times that the folders had before they were searched for a manifest."""
    # Names need not be UTF-8; JSON's own escapes hold them.
    write_bytes(manifest / SEARCHED, json.dumps(times, sort_keys=True).encode())


def _can_be_read(path: str) -> bool:
    try:
        read_through(Path(path))
    except OSError:
        return False
    return True


def may_be_found(manifest: Path, folders: Sequence[str]) -> str | None:
    """Why videos that were missing may be there now, or None.

    A folder has changed since they were looked for, or the disk gives one now that it did not give then.
    """
    summary = read_summary(manifest / SUMMARY)
    if "unreadable" in summary.reasons and (manifest / MANIFEST).is_file():
        rows = read_table(manifest / MANIFEST, ["path", "reason"]).to_pylist()
        refused = [row["path"] for row in rows if row["reason"].startswith("unreadable")]
        if any(map(_can_be_read, refused)):
            return f"{len(refused)} of its videos could not be read, and can be now"
    lacking = sum(count for reason, count in summary.reasons.items() if reason in LOOKED_FOR_AGAIN)
    if not lacking:
        return None
    try:
        before = parse_json((manifest / SEARCHED).read_text(encoding="utf-8"))
        changed = next((folder for folder, time in folder_times(folders).items() if before.get(folder) != time), None)
    except (OSError, ValueError, AttributeError):
        return None
    return None if changed is None else f"{lacking} of its videos were not found, and {changed} has changed since"

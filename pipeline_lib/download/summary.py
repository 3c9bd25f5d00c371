"""Report the items that a finished download has failed to fetch."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any


def describe_failures(name: str, summary: Mapping[str, Any], path: Path) -> str:
    """Say how many items of a download failed and how to retry them, given its ``summary`` and that file's path."""
    cause = max(summary["causes"], key=summary["causes"].__getitem__)
    count = f"{summary['failed']} of" if summary["done"] else "all"
    return (
        f"{count} {summary['items']} items of the download `{name}` failed, so their videos are missing. Most common "
        f"cause: {cause}. {path} lists them. To retry them, run `flowdistill data download {name} --retry-failed` with "
        "the same --configfile."
    )

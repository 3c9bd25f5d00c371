"""Report what a download has left to do, without importing the downloader."""

from pathlib import Path

from pipeline_lib.artifacts.checksums import read_checked_json
from pipeline_lib.config.download import Download
from pipeline_lib.utils.suggestions import suggest


def outcomes_file(name: str, download: Download) -> Path:
    """Return the file in a download's destination that records the outcome of each item."""
    return Path(download.destination, f".{name}.outcomes.jsonl")


def describe_failures(name: str, summary_file: Path) -> str:
    """Say how many items of a download have failed and how to retry them. Return "" if none has."""
    if not summary_file.is_file():
        return ""
    summary = read_checked_json(summary_file)
    if not summary["failed"]:
        return ""
    cause = max(summary["causes"], key=summary["causes"].__getitem__)
    count = f"{summary['failed']} of" if summary["done"] else "All"
    retry = suggest("data", "download", name, "--retry-failed")
    return (
        f"{count} {summary['items']} items of the download `{name}` failed, so their videos are missing. Most common "
        f"cause: {cause}. {summary_file} lists them. To retry them, run `{retry}`."
    )


def describe_changes(name: str, download: Download, summary_file: Path) -> str:
    """Say why the summary of a finished download may be out of date. Return "" if nothing suggests that it is."""
    if not outcomes_file(name, download).is_file():
        return f"it was not downloaded to {download.destination}"
    for path in map(Path, filter(None, [*download.annotations, download.urls])):
        if path.is_file() and path.stat().st_mtime > summary_file.stat().st_mtime:
            return f"{path} changed"
    return ""

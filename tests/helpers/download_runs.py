"""Run the download stage against a local HTTP server."""

import random
from pathlib import Path

from loopback_server import Server

from pipeline_lib.config.download import Download
from pipeline_lib.download.stage import run_download

CONTENT = random.Random(1).randbytes(400_000)


def settings(tmp_path: Path, **values: object) -> Download:
    common = {
        "kind": "files",
        "destination": str(tmp_path / "videos"),
        "backoff_seconds": 0.01,
        "timeout_seconds": 1.0,
        "min_free_gigabytes": 0.0,
        "retries": 3,
        "workers": 2,
    }
    return Download.model_validate(common | values)


def url_list(tmp_path: Path, server: Server, *paths: str) -> str:
    path = tmp_path / "urls.txt"
    path.write_text("# a comment\n\n" + "".join(f"{server.url}{name}\n" for name in paths))
    return str(path)


def fetch(tmp_path: Path, download: Download, **options: object) -> dict:
    return run_download("test", download, tmp_path / "out" / "summary.json", **options)


def causes(summary: dict) -> dict[str, str]:
    return {failure["path"]: failure["cause"] for failure in summary["failures"]}


def parts_left(folder: Path) -> list[str]:
    return sorted(path.name for path in folder.rglob(".*") if path.suffix not in (".lock", ".jsonl"))

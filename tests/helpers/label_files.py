"""Write tables and folders of labels, and read them as `fit` does."""

import re
from pathlib import Path

import pandas as pd

from flowdistill.fitting.fit import _choose_kind
from flowdistill.fitting.labels.manifest import build_manifest
from flowdistill.fitting.labels.reading import Labels
from flowdistill.fitting.labels.summary import describe_labels
from flowdistill.runs.options import FitOptions


def write(path: Path, *lines: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join(lines) + "\n")
    return path


def read(path: Path, kind: str | None = None, **options: object) -> Labels:
    """Read labels as `fit` does."""
    parsed = FitOptions(labels=str(path), kind=kind, **options)
    return _choose_kind(parsed).read_labels(parsed)


def manifest_of(labels: Labels, folder: Path) -> pd.DataFrame:
    build_manifest(labels, 2, folder, folder / "probes.jsonl", num_workers=1)
    return pd.read_parquet(folder / "manifest.parquet")


def tree(folder: Path, *names: str) -> Path:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("no video")
    folder.mkdir(exist_ok=True)
    return folder


def clips_csv(folder: Path, header: str, *rows: str) -> Path:
    """Write a table of clips, and an empty file for each path in its first column."""
    tree(folder, *(row.partition(",")[0] for row in rows))
    return write(folder / "a.csv", header, *rows)


def events_csv(folder: Path, *rows: str) -> Path:
    return write(folder / "events.csv", "path,label,start,end", *rows)


def summary(path: Path, **columns: str) -> dict[str, str]:
    """Return the text that `fit` prints, by the title of each line."""
    lines: dict[str, str] = {}
    for entry in re.split(r"\n(?! )", describe_labels(read(path, columns=columns))):
        title, _, text = entry.partition(":")
        lines[title] = " ".join([lines.get(title, ""), *text.split()]).strip()
    return lines

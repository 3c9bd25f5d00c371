"""Importers for Kinetics and Sports-1M, whose videos are named by their YouTube ids.

Kinetics' CSV columns are label, youtube_id, time_start, time_end, split and, in some releases, is_cc (ActivityNet's
Crawler/Kinetics). The JSON maps each YouTube ID to ``annotations`` (label, segment) and ``subset``. Each segment of a
YouTube video is a separate video.
"""

import re
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    DOCUMENT,
    SUBSET_NAMES,
    WHOLE_NUMBER,
    all_sources,
    annotation,
    annotation_paths,
    class_list,
    finite,
    number,
    read_text,
    sniff_rows,
)
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

_LINE = re.compile(rf"^\S*[?&/](?:v=|v/)?([\w-]{{11}})\S*\s+({WHOLE_NUMBER}(?:\s*,\s*{WHOLE_NUMBER})*)$")


def read_sports1m(dataset: DatasetConfig) -> Listing:
    """Read ``train_partition.txt`` and ``test_partition.txt``, whose lines are a URL and comma-separated labels.

    ``annotations.labels`` may point to ``labels.txt``, which names the 0-based label indices; otherwise the indices are
    the class names. Video files are named by YouTube ID.

    Raises:
        UserError: If a line is malformed or a label is out of range.
    """
    classes = class_list(dataset)
    videos = []
    for key in ("train", "validation"):
        path = annotation(dataset, key)
        for line, text in enumerate(read_text(path).splitlines(), 1):
            if not text.strip():
                continue
            match = _LINE.match(text.strip())
            if match is None:
                raise UserError(f"{path}:{line}: {text!r:.200} is not a YouTube URL and label numbers; see {DOCUMENT}.")
            numbers = [int(word) for word in match[2].split(",")]
            if classes is not None and max(numbers) >= len(classes):
                raise UserError(f"{path}:{line}: label {max(numbers)}, but {len(classes)} classes are listed.")
            labels = tuple(str(number) if classes is None else classes[number] for number in numbers)
            videos.append(ListedVideo(match[1], labels, (key,), (match[1],)))
    return Listing(videos, all_sources(dataset), classes)


def video_id(youtube_id: str, start: float, end: float) -> str:
    """Return ``{youtube_id}_{start:06d}_{end:06d}``, the file name used by most copies of Kinetics."""
    return f"{youtube_id}_{int(start):06d}_{int(end):06d}"


def _subset(key: str, named: str) -> str:
    """Return the subset given by the configuration key, falling back to the file's own column."""
    return SUBSET_NAMES.get(key, SUBSET_NAMES.get(named, ""))


def _read_csv(path: Path, key: str) -> list[ListedVideo]:
    videos = []
    # Intern the tuples: half a million videos have only a few hundred distinct labels.
    interned: dict[tuple[str, ...], tuple[str, ...]] = {}
    for line, row in sniff_rows(path, ("label", "youtube_id", "time_start", "time_end")):
        youtube_id = row["youtube_id"]
        if not youtube_id:
            raise UserError(f"{path}:{line}: youtube_id is empty.")
        start = number(row["time_start"], path, line, "time_start")
        end = number(row["time_end"], path, line, "time_end")
        name = video_id(youtube_id, start, end)
        labels: tuple[str, ...] = (row["label"],) if row["label"] else ()
        subsets: tuple[str, ...] = (_subset(key, row.get("split", "")),)
        labels, subsets = interned.setdefault(labels, labels), interned.setdefault(subsets, subsets)
        videos.append(ListedVideo(name, labels, subsets, (name, youtube_id), start, end))
    return videos


def _read_json(path: Path, key: str) -> list[ListedVideo]:
    try:
        content = parse_json(read_text(path))
        videos = []
        for youtube_id, entry in content.items():
            annotations = entry["annotations"]
            start, end = (finite(value) for value in annotations["segment"])
            name = video_id(youtube_id, start, end)
            label = (annotations.get("label") or "").strip()
            subset = _subset(key, entry.get("subset", ""))
            videos.append(ListedVideo(name, (label,) if label else (), (subset,), (name, youtube_id), start, end))
        return videos
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{path} is not a Kinetics JSON ({type(error).__name__}: {error}): it must map each YouTube id to "
            "annotations (label, segment) and subset."
        ) from error


def read_kinetics(dataset: DatasetConfig) -> Listing:
    """Read the Kinetics annotation files.

    ``annotations`` must have ``train`` and ``validation`` (CSV or JSON) and may have more files. ``annotations.labels``
    may point to a class list.

    Raises:
        UserError: If a file is malformed.
    """
    videos: list[ListedVideo] = []
    for key, path in annotation_paths(dataset).items():
        videos += _read_json(path, key) if path.suffix == ".json" else _read_csv(path, key)
    return Listing(videos, all_sources(dataset), class_list(dataset))

"""Read the file that names a dataset's classes, and replace the class numbers of video lists with those names."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TypeAlias

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import (
    CLASS_LIST,
    SUBSET_ALIASES,
    WHOLE_NUMBER,
    annotation,
    composed,
    read_lines,
)
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.safe_load import parse_json

_Entries: TypeAlias = list[tuple[str, str]]
"""The ID and the name of each class. An ID is a number without leading zeros, or a code such as Charades' ``c092``."""

_SEPARATOR = r"(?P<separator>\s*[,;:=\t]\s*|\s+)"
# UCF101 has `1 Archery`, MMAction2 has `1: dance`, Charades has `c092 Closing a window`, and Moments in Time `jump,7`.
_NUMBERED_LINES = (
    re.compile(rf"(?P<id>{WHOLE_NUMBER}|c\d{{3}})(?:[.)](?=\s))?{_SEPARATOR}(?P<name>\S.*)"),
    re.compile(rf"(?P<name>\S.*?){_SEPARATOR}(?P<id>{WHOLE_NUMBER})"),
)
_COLUMN = r"(?:(?:class|label|action|category)[ _]?)?(?:id|index|idx|number|names?)|class(?:es)?|labels?"
_HEADER = re.compile(rf"(?:{_COLUMN})?{_SEPARATOR}?(?:{_COLUMN})", re.IGNORECASE)
_PROTOBUF_ITEM = re.compile(r"\b(?:item|label)\s*\{([^{}]*)\}")
_PROTOBUF_NAME = re.compile(r'\bname:\s*"([^"]*)"')
_PROTOBUF_ID = re.compile(rf"\b(?:label_)?id:\s*({WHOLE_NUMBER})")


def read_label_map(path: Path) -> dict[str, str]:
    """Read the name of each class by its ID, which is its number as text, in the order of the IDs.

    The file lists one name per line, starting with class 0, or gives each name its number: in lines such as
    ``1 Archery``, ``1: dance`` or ``jump,7``, in JSON, or as AVA's ``.pbtxt``.

    Raises:
        UserError: If the file has another format, or uses a number twice.
    """
    lines = read_lines(path)
    text = "\n".join(lines)
    try:
        if text.startswith("{") or (text.startswith("[") and text.endswith("]")):
            entries = _json_entries(text)
        elif _PROTOBUF_ITEM.search(text):
            entries = _protobuf_entries(text)
        else:
            entries = _line_entries(lines)
        if not entries:
            raise ValueError("it lists no class")
    except ValueError as error:
        raise UserError(
            f"{path} cannot be read as a list of classes: {error}. Write one name per line, starting with class 0, or "
            'lines such as `0: walk`, or JSON such as {"walk": 0, "run": 1}.'
        ) from None

    ids = [str(int(id)) if id.isdecimal() else id for id, _ in entries]
    repeated = [id for id, count in Counter(ids).items() if count > 1]
    if repeated:
        raise UserError(f"{path} gives several classes the same number: {first_few(repeated)}.")
    names = {id: composed(name) for id, (_, name) in zip(ids, entries, strict=True)}
    return {id: names[id] for id in sorted(ids, key=lambda text: (len(text), text))}


def _json_entries(text: str) -> _Entries:
    value = parse_json(text)
    items = list(value.items() if isinstance(value, dict) else enumerate(value))
    if not all(type(item) in (str, int) for _, item in items):
        raise ValueError("its JSON holds other values than names and numbers")

    pairs = [(str(key), str(item)) for key, item in items]
    has_integers = isinstance(value, dict) and all(isinstance(item, int) for _, item in items)
    if has_integers or not all(re.fullmatch(WHOLE_NUMBER, key) for key, _ in pairs):
        pairs = [(number, name) for name, number in pairs]
    if not all(re.fullmatch(WHOLE_NUMBER, number) for number, _ in pairs):
        raise ValueError("its JSON does not give each name a number")
    # PySlowFast puts a second pair of quotes around names that contain spaces.
    return [(number, name.strip('"')) for number, name in pairs]


def _protobuf_entries(text: str) -> _Entries:
    """Parse AVA's label maps, whose entries are ``item {name id}`` in v2.1 and ``label {name label_id}`` in v2.2."""
    entries = []
    for item in _PROTOBUF_ITEM.findall(text):
        name = _PROTOBUF_NAME.search(item)
        id = _PROTOBUF_ID.search(item)
        if not name or not id:
            raise ValueError("one of its items lacks a name or an id")
        entries.append((id[1], name[1]))
    return entries


def _line_entries(lines: Sequence[str]) -> _Entries:
    header = _HEADER.fullmatch(lines[0]) if lines else None
    rows = lines[1:] if header and header["separator"] else lines

    for pattern in _NUMBERED_LINES:
        matches = list(filter(None, map(pattern.fullmatch, rows)))
        # The numbers in `level 1` and `level 2` are part of the names.
        is_series = len(matches) > 1 and len({(match["name"], match["separator"]) for match in matches}) == 1
        if 2 * len(matches) <= len(rows) or is_series:
            continue
        if len(matches) < len(rows):
            odd_line = next(row for row in rows if not pattern.fullmatch(row))
            raise ValueError(f"most of its lines have a class number, but {odd_line!r:.80} does not")
        _check_single_column([match["name"] for match in matches])
        return [(match["id"], re.sub(r"""^(["'])(.*)\1$""", r"\2", match["name"])) for match in matches]

    if header:
        raise ValueError(f"its first line, {lines[0]!r}, looks like a header")
    if lines and all(line.startswith("- ") for line in lines[1:] or lines):
        raise ValueError("it looks like YAML")
    _check_single_column(lines)
    return [(str(number), name) for number, name in enumerate(lines)]


def _check_single_column(names: Sequence[str]) -> None:
    """Raise ``ValueError`` if names are really several cells of a table. Some real names do contain commas."""
    unquoted = [re.sub(r'"[^"]*"', "", name) for name in names]
    for delimiter in ",;\t":
        counts = {name.count(delimiter) for name in unquoted}
        if any(counts) and (len(counts) == 1 or delimiter == "\t"):
            raise ValueError("it has more columns than a name and a number")


def _read_class_names(path: Path) -> dict[str, str]:
    """Read a label map, and raise ``UserError`` if several of its classes have the same name."""
    names = read_label_map(path)
    repeated = [name for name, count in Counter(names.values()).items() if count > 1]
    if repeated:
        raise UserError(f"{path} lists some classes more than once: {first_few(repeated)}. Give each its own name.")
    return names


def class_list(dataset: DatasetConfig) -> list[str] | None:
    """Return the class names in ``annotations.labels`` in the order of their numbers, or None if it is not set."""
    if not dataset.annotations.get(CLASS_LIST):
        return None
    return list(_read_class_names(annotation(dataset, CLASS_LIST)).values())


def name_classes(
    videos: Sequence[ListedVideo], dataset: DatasetConfig, are_numbers: bool
) -> tuple[list[ListedVideo], list[str] | None]:
    """Replace class numbers with the names in ``annotations.labels``.

    Args:
        videos: The videos, with their labels as they were listed.
        dataset: The dataset.
        are_numbers: Whether the format has class numbers. Otherwise a label that is a class's name stays as it is.

    Returns:
        The videos and the class list, which is None without ``annotations.labels``. A video with an unknown number
        gets a rejection reason.

    Raises:
        UserError: If the lists and the label map appear to count differently, which would shift every name.
    """
    if not dataset.annotations.get(CLASS_LIST):
        return list(videos), None
    path = annotation(dataset, CLASS_LIST)
    labels = {label for video in videos for label in video.labels}
    names = _read_class_names(path)
    classes = list(names.values())
    if not are_numbers and not labels.isdisjoint(classes):
        return list(videos), classes

    for subsets in {video.subsets for video in videos}:
        _check_numbering({label for video in videos if video.subsets == subsets for label in video.labels}, names, path)
    # One list may give names, while another gives numbers.
    names |= {name: name for name in classes if not name.isdecimal() and name not in names}
    return [_with_names(video, names) for video in videos], classes


def _with_names(video: ListedVideo, names: Mapping[str, str]) -> ListedVideo:
    """Look up the labels of a video in ``names``, and reject the video if one of them is not there."""
    unknown = [label for label in video.labels if label not in names]
    reason = f"unknown label: {', '.join(unknown)}" if unknown else ""
    labels = tuple(names.get(label, label) for label in video.labels)
    return video._replace(labels=labels, reason=video.reason or reason)


def _check_numbering(numbers: set[str], names: Mapping[str, str], path: Path) -> None:
    """Raise ``UserError`` if one list counts from 1 and the label map from 0, or the other way around."""
    if "0" in numbers and "0" not in names and "1" in names:
        raise UserError(
            f"A list uses the class number 0, but {path} numbers the classes from 1. Use the label map that belongs "
            "to the list, or remove the numbers from the map, so that its first line is class 0."
        )
    if "0" in names and "0" not in numbers and str(len(names)) in numbers - names.keys():
        raise UserError(
            f"A list uses the class number {len(names)} but not 0, although {path} names the classes 0 to "
            f"{len(names) - 1}. It appears to count from 1: subtract 1 from each number."
        )


def name_by_folders(videos: Sequence[ListedVideo]) -> list[ListedVideo]:
    """Replace class numbers with the names of the videos' folders, if each class has a folder name of its own."""
    pairs = {(label, Path(video.names[0]).parent.name) for video in videos for label in video.labels}
    folders = {folder for _, folder in pairs} - SUBSET_ALIASES.keys()
    names = dict(pairs)
    if not len(pairs) == len(names) == len(folders) > 1:
        return list(videos)
    return [video._replace(labels=tuple(names[label] for label in video.labels)) for video in videos]

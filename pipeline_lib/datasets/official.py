"""Importers for the official annotations of Kinetics, Sports-1M, Something-Something, UCF101 and HMDB51.

Kinetics' CSV columns are label, youtube_id, time_start, time_end, split and, in some releases, is_cc (ActivityNet's
Crawler/Kinetics). The JSON maps each YouTube ID to ``annotations`` (label, segment) and ``subset``. Each segment of a
YouTube video is a separate video.
"""

import re
from collections import Counter
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.annotation_files import (
    DOCUMENT,
    SUBSET_ALIASES,
    SUBSET_NAMES,
    WHOLE_NUMBER,
    CsvRow,
    all_sources,
    annotation,
    annotation_paths,
    finite,
    is_numbered_list,
    match_lines,
    named_sources,
    parse_rows,
    read_lines,
    read_text,
)
from pipeline_lib.datasets.label_maps import class_list, name_by_folders, name_classes
from pipeline_lib.datasets.label_tables import KINETICS_NAME, kinetics_name
from pipeline_lib.datasets.matching import YOUTUBE_ID_LENGTH, video_stem
from pipeline_lib.datasets.schema import UNLABELED, LabelNotes, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

_LISTS = ("train", "validation")
_LINE = re.compile(rf"^\S*[?&/](?:v=|v/)?([\w-]{{11}})\S*\s+({WHOLE_NUMBER}(?:\s*,\s*{WHOLE_NUMBER})*)$")


def _named_by_id(id: str, subset: str, *labels: str) -> ListedVideo:
    """List a video whose file or folder is named by its id."""
    return ListedVideo(id, labels, (subset,), (id,))


def read_sports1m(dataset: DatasetConfig) -> Listing:
    """Read ``train_partition.txt`` and ``test_partition.txt``, whose lines are a URL and comma-separated labels.

    ``annotations.labels`` may point to ``labels.txt``, which names the 0-based label indices; otherwise the indices are
    the class names. Video files are named by YouTube ID.
    """
    videos = []
    for key in _LISTS:
        for _, match in match_lines(annotation(dataset, key), _LINE, "a YouTube URL and label numbers"):
            videos.append(_named_by_id(match[1], key, *(str(int(word)) for word in match[2].split(","))))
    videos, classes = name_classes(videos, dataset, are_numbers=True)
    return Listing(videos, all_sources(dataset), classes, knows_sources=True)


def _segment(key: str, youtube_id: str, start: float, end: float, label: str, split: str) -> ListedVideo:
    """List a Kinetics segment under the name that most copies use. The key in ``annotations`` overrides ``split``."""
    name = kinetics_name(youtube_id, start, end)
    subset = SUBSET_NAMES.get(key, SUBSET_NAMES.get(split, ""))
    return ListedVideo(name, _single(label) if label else (), _single(subset), (name, youtube_id), start, end)


@cache
def _single(name: str) -> tuple[str]:
    """Return a cached one-element tuple. This saves memory, since 500,000 videos share a few hundred labels."""
    return (name,)


def _check_split(key: str, split: str, notes: LabelNotes) -> None:
    """Warn if a file that is given as the training list says that it is not, or the other way around."""
    subset = SUBSET_ALIASES.get(split)
    if subset and key in SUBSET_NAMES and (subset == "train") != (SUBSET_NAMES[key] == "train"):
        message = "Some rows name a different split than the key of their file, which takes precedence: {}."
        notes.warn(f"{message} Check that the files are not swapped.", f"`{split}` in annotations.{key}")


def _csv_segment(key: str, notes: LabelNotes, row: CsvRow) -> ListedVideo:
    if not row["youtube_id"]:
        raise row.error("youtube_id is empty.")
    start = row.number("time_start")
    end = row.number("time_end")
    _check_split(key, row.get("split", ""), notes)
    return _segment(key, row["youtube_id"], start, end, row["label"], row.get("split", ""))


def _numbered_segment(key: str, row: CsvRow) -> ListedVideo:
    """Parse a row of a PySlowFast or MMAction2 list, whose file is usually named ``ID_START_END`` or ``ID``."""
    stem = video_stem(row["path"].rpartition("/")[2])
    segment = KINETICS_NAME.fullmatch(stem)
    if segment:
        video = _segment(key, segment[1], float(segment[2]), float(segment[3]), row["label"], "")
        return video._replace(names=(row["path"], *video.names))
    # Any other name may be repeated in several class folders.
    id = stem if len(stem) == YOUTUBE_ID_LENGTH else video_stem(row["path"])
    labels = _single(row["label"]) if row["label"] else ()
    return ListedVideo(id, labels, _single(SUBSET_NAMES.get(key, "")), (row["path"], id))


def _read_json(path: Path, key: str, notes: LabelNotes) -> list[ListedVideo]:
    try:
        videos = []
        for youtube_id, entry in _json(path).items():
            annotations = entry["annotations"]
            start, end = map(finite, annotations["segment"])
            label = (annotations.get("label") or "").strip()
            _check_split(key, entry.get("subset", ""), notes)
            videos.append(_segment(key, youtube_id, start, end, label, entry.get("subset", "")))
        return videos
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise UserError(
            f"{path} is not a Kinetics JSON ({type(error).__name__}: {error}): it must map each YouTube id to "
            "annotations (label, segment) and subset."
        ) from error


def read_kinetics(dataset: DatasetConfig) -> Listing:
    """Read the Kinetics annotation files.

    ``annotations`` must have ``validation``, and ``train`` if anything is trained. Each is an official CSV or JSON
    file, or a PySlowFast or MMAction2 list. ``annotations.labels`` may point to a class list.
    """
    videos: list[ListedVideo] = []
    notes = LabelNotes()
    for key, path in annotation_paths(dataset).items():
        if path.suffix == ".json":
            videos += _read_json(path, key, notes)
        elif is_numbered_list(path):
            videos += parse_rows(path, (), partial(_numbered_segment, key))
        else:
            columns = ("label", "youtube_id", "time_start", "time_end")
            videos += parse_rows(path, columns, partial(_csv_segment, key, notes))

    are_numbers = any(map(is_numbered_list, annotation_paths(dataset).values()))
    videos, classes = name_classes(videos, dataset, are_numbers)
    if are_numbers and classes is None:
        videos = name_by_folders(videos)
    return Listing(_group_by_youtube_id(videos), all_sources(dataset), classes, notes=notes, knows_sources=True)


def _group_by_youtube_id(videos: list[ListedVideo]) -> list[ListedVideo]:
    """Group the segments of each YouTube video by its ID. A video with a single segment needs no explicit group."""
    youtube_ids = {video.id: video.names[-1] for video in videos}
    num_segments = Counter(youtube_ids.values())
    grouped = []
    for video in videos:
        youtube_id = youtube_ids[video.id]
        grouped.append(video._replace(group=youtube_id) if num_segments[youtube_id] > 1 else video)
    return grouped


def read_something_v1(dataset: DatasetConfig) -> Listing:
    """Read ``something-something-v1-{train,validation}.csv``, whose lines are ``id;label``.

    Optionally, ``annotations.labels`` is ``something-something-v1-labels.csv`` (one class per line) and
    ``annotations.unlabeled`` is ``something-something-v1-test.csv`` (one ID per line). Each video is an image directory
    named by its ID.
    """
    videos = []
    for key in _LISTS:
        for _, match in match_lines(annotation(dataset, key), r'([^;]+?)\s*;\s*"?([^;]*?)"?', "'id;label'"):
            videos.append(_named_by_id(match[1], key, match[2]))
    if dataset.annotations.get(UNLABELED):
        videos += [_named_by_id(id, UNLABELED) for id in read_lines(annotation(dataset, UNLABELED))]
    return Listing(videos, all_sources(dataset), class_list(dataset))


def _json(path: Path) -> Any:
    try:
        return parse_json(read_text(path))
    except ValueError as error:
        raise UserError(f"{path} is not JSON ({error}). {DOCUMENT} shows the format.") from error


def read_something_v2(dataset: DatasetConfig) -> Listing:
    """Read ``something-something-v2-{train,validation}.json``, whose entries have id, label, template and placeholders.

    The class is the template without brackets, as in ``something-something-v2-labels.json`` (the optional
    ``annotations.labels``). The label field is not used because it names the specific objects.
    ``annotations.unlabeled`` may be ``something-something-v2-test.json``, whose entries have only an ID.
    """
    videos = []
    subsets = (*_LISTS, UNLABELED) if dataset.annotations.get(UNLABELED) else _LISTS
    for key in subsets:
        path = annotation(dataset, key)
        try:
            for entry in _json(path):
                labels = [] if key == UNLABELED else [entry["template"].replace("[", "").replace("]", "").strip()]
                videos.append(_named_by_id(str(entry["id"]), key, *labels))
        except (KeyError, TypeError, AttributeError) as error:
            raise UserError(
                f"{path} must list entries with an id and a template ({type(error).__name__}: {error}); see {DOCUMENT}."
            ) from error
    return Listing(videos, all_sources(dataset), class_list(dataset))


_UCF101_GROUP = re.compile(r"_g(\d+)_c\d+$")
# From the readme of HMDB51's splits: 1 is train, 2 is test, 0 is unused in that split.
_HMDB51_FLAGS = {"0": "", "1": "train", "2": "validation"}


def official_group(label: str, name: str) -> str:
    """Return the source group of a UCF101 or HMDB51 clip (also UCF101-24 and JHMDB), or "" if it has none.

    Clips of one class from the same video are correlated, and the official splits keep them together. ``name`` is
    the file's stem, e.g. ``v_Class_g01_c01`` or ``TITLE_class_u_cm_np1_fr_med_0``.
    """
    match = _UCF101_GROUP.search(name)
    if match:
        return f"{label}_g{match[1]}"
    title = name.rpartition(f"_{label}_")[0]
    return f"{label}/{title}" if title else ""


class Lists(NamedTuple):
    """UCF101's split files, and each video's subset in each split, keyed by ``Class/file.avi``."""

    paths: list[Path]
    subsets: dict[str, list[str]]


def read_ucf101_lists(folder: Path, num_splits: int) -> Lists:
    """Read ``trainlist0{s}.txt`` and ``testlist0{s}.txt``. The test sets become ``validation``."""
    paths = []
    subsets: dict[str, list[str]] = {}
    for split in range(1, num_splits + 1):
        for file, subset in ((f"trainlist{split:02d}.txt", "train"), (f"testlist{split:02d}.txt", "validation")):
            path = folder / file
            paths.append(path)
            for line, match in match_lines(path, r"(\S*/\S*).*", "'Class/video.avi'"):
                row = subsets.setdefault(match[1], [""] * num_splits)
                if row[split - 1] not in ("", subset):
                    raise UserError(f"{path}:{line}: {match[1]} is in the training and the test list of split {split}.")
                row[split - 1] = subset
    return Lists(paths, subsets)


def read_ucf101(dataset: DatasetConfig) -> Listing:
    """Read ``classInd.txt`` and the splits of UCF101's action recognition task.

    Videos may be in class directories or in a flat directory, with any video suffix.
    """
    folder = annotation(dataset, "splits")
    class_file = folder / "classInd.txt"
    numbers = {match[2]: match[1] for _, match in match_lines(class_file, r"(\S+)\s+(\S+)", "'number ClassName'")}
    paths, subsets = read_ucf101_lists(folder, dataset.num_splits)
    notes = LabelNotes()
    for path in paths:
        for name, *number in map(str.split, read_lines(path)):
            if number and numbers.get(name.partition("/")[0]) != number[0]:
                notes.warn("Some class numbers contradict classInd.txt, so the folder decides: {}.", name)

    videos = []
    for name, membership in sorted(subsets.items()):
        label, _, file = name.partition("/")
        stem = file.rsplit(".", 1)[0]
        videos.append(ListedVideo(stem, (label,), tuple(membership), (name, stem), group=official_group(label, stem)))
    return Listing(videos, named_sources([class_file, *paths]), list(numbers), notes=notes)


def read_hmdb51(dataset: DatasetConfig) -> Listing:
    """Read ``{class}_test_split{s}.txt``, whose lines are a file name and 0 (unused), 1 (train) or 2 (test).

    Video IDs include the class because some releases reuse file names across classes.
    """
    folder = annotation(dataset, "splits")
    paths = []
    lists = [path for path in folder.iterdir() if path.match("*_test_split*.txt")] if folder.is_dir() else []
    classes = sorted({path.name.rsplit("_test_split", 1)[0] for path in lists})
    if not classes:
        raise UserError(f"{folder} has no {{class}}_test_split1.txt. See {DOCUMENT} for where to get it.")

    subsets: dict[tuple[str, str], list[str]] = {}
    for label in classes:
        for split in range(1, dataset.num_splits + 1):
            path = folder / f"{label}_test_split{split}.txt"
            paths.append(path)
            flags: dict[str, str] = {}
            for line, match in match_lines(path, r"(.*\S)\s+([012])", "'video.avi' and a flag 0, 1 or 2"):
                if flags.setdefault(match[1], match[2]) != match[2]:
                    raise UserError(f"{path}:{line}: {match[1]} is listed twice with different flags. Remove one line.")
                subsets.setdefault((label, match[1]), [""] * dataset.num_splits)[split - 1] = _HMDB51_FLAGS[match[2]]

    videos = []
    for (label, file), membership in sorted(subsets.items()):
        stem = file.rsplit(".", 1)[0]
        names = (f"{label}/{file}", file)
        videos.append(
            ListedVideo(f"{label}/{stem}", (label,), tuple(membership), names, group=official_group(label, stem))
        )
    return Listing(videos, named_sources(paths), classes)

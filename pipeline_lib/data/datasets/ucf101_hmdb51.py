"""Importers for the three official splits of UCF101 and HMDB51."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import DOCUMENT, annotation, named_sources, read_text
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.utils.errors import UserError

_UCF101_GROUP = re.compile(r"_g(\d+)_c\d+$")
# From the readme of HMDB51's splits: 1 is train, 2 is test, 0 is unused in that split.
_HMDB51_FLAGS = {"0": "", "1": "train", "2": "validation"}


def official_group(label: str, name: str) -> str:
    """Return the source group of a UCF101 or HMDB51 clip (also UCF101-24 and JHMDB), or "" if it has none.

    Clips of one class from the same video are correlated, and the official splits keep them together.

    Args:
        label: Class of the clip.
        name: File stem, e.g. ``v_Class_g01_c01`` or ``TITLE_class_u_cm_np1_fr_med_0``.
    """
    if match := _UCF101_GROUP.search(name):
        return f"{label}_g{match[1]}"
    title = name.rpartition(f"_{label}_")[0]
    return f"{label}/{title}" if title else ""


def _read_lines(path: Path) -> Iterator[tuple[int, str]]:
    try:
        text = read_text(path)
    except (OSError, UnicodeDecodeError) as error:
        raise UserError(f"{path} cannot be read ({error}); {DOCUMENT} lists the files of the format.") from error
    for number, line in enumerate(text.splitlines(), 1):
        if line.strip():
            yield number, line.strip()


class Lists(NamedTuple):
    """UCF101's split files, and each video's subset in each split, keyed by ``Class/file.avi``."""

    paths: list[Path]
    subsets: dict[str, list[str]]


def read_ucf101_lists(folder: Path, num_splits: int) -> Lists:
    """Read ``trainlist0{s}.txt`` and ``testlist0{s}.txt``. The test sets become ``validation``.

    Raises:
        UserError: If a file is missing or a line is not ``Class/v_Class_g01_c01.avi [number]``.
    """
    paths = []
    subsets: dict[str, list[str]] = {}
    for split in range(1, num_splits + 1):
        for file, subset in ((f"trainlist{split:02d}.txt", "train"), (f"testlist{split:02d}.txt", "validation")):
            path = folder / file
            paths.append(path)
            for number, line in _read_lines(path):
                name = line.split()[0]
                if "/" not in name:
                    raise UserError(f"{path}:{number}: {line!r:.200} is not 'Class/video.avi'.")
                row = subsets.setdefault(name, [""] * num_splits)
                if row[split - 1] not in ("", subset):
                    raise UserError(f"{path}:{number}: {name} is in the training and the test list of split {split}.")
                row[split - 1] = subset
    return Lists(paths, subsets)


def read_ucf101(dataset: DatasetConfig) -> Listing:
    """Read ``classInd.txt`` and the splits of UCF101's action recognition task.

    Videos may be in class directories or in a flat directory, with any video suffix.

    Raises:
        UserError: If a file is missing or malformed.
    """
    folder = annotation(dataset, "splits")
    classes = []
    for number, line in _read_lines(folder / "classInd.txt"):
        parts = line.split()
        if len(parts) != 2:
            raise UserError(f"{folder / 'classInd.txt'}:{number}: {line!r:.200} is not 'number ClassName'.")
        classes.append(parts[1])
    paths, subsets = read_ucf101_lists(folder, dataset.num_splits)
    paths = [folder / "classInd.txt", *paths]
    videos = []
    for name, membership in sorted(subsets.items()):
        label, _, file = name.partition("/")
        stem = file.rsplit(".", 1)[0]
        videos.append(ListedVideo(stem, (label,), tuple(membership), (name, stem), group=official_group(label, stem)))
    return Listing(videos, named_sources(paths), classes)


def read_hmdb51(dataset: DatasetConfig) -> Listing:
    """Read ``{class}_test_split{s}.txt``, whose lines are a file name and 0 (unused), 1 (train) or 2 (test).

    Video IDs include the class because some releases reuse file names across classes.

    Raises:
        UserError: If a split file is missing or malformed.
    """
    folder = annotation(dataset, "splits")
    paths = []
    classes = sorted({path.name.rsplit("_test_split", 1)[0] for path in folder.glob("*_test_split*.txt")})
    if not classes:
        raise UserError(f"{folder} holds no file {{class}}_test_split1.txt; {DOCUMENT} names the archive.")
    subsets: dict[tuple[str, str], list[str]] = {}
    for label in classes:
        for split in range(1, dataset.num_splits + 1):
            path = folder / f"{label}_test_split{split}.txt"
            paths.append(path)
            for number, line in _read_lines(path):
                parts = line.rsplit(maxsplit=1)
                if len(parts) != 2 or parts[1] not in _HMDB51_FLAGS:
                    raise UserError(f"{path}:{number}: {line!r:.200} is not 'video.avi' and a flag 0, 1 or 2.")
                subsets.setdefault((label, parts[0]), [""] * dataset.num_splits)[split - 1] = _HMDB51_FLAGS[parts[1]]
    videos = []
    for (label, file), membership in sorted(subsets.items()):
        stem, names = file.rsplit(".", 1)[0], (f"{label}/{file}", file)
        videos.append(
            ListedVideo(f"{label}/{stem}", (label,), tuple(membership), names, group=official_group(label, stem))
        )
    return Listing(videos, named_sources(paths), classes)

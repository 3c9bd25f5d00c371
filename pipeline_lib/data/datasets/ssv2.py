"""Importers for Something-Something v1 (frame directories, CSV) and v2 (WebM, JSON)."""

import csv
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    CLASS_LIST,
    DOCUMENT,
    all_sources,
    annotation,
    class_list,
    csv_lines,
    read_lines,
    read_text,
)
from pipeline_lib.data.manifest.schema import UNLABELED, ListedVideo, Listing
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.safe_load import parse_json

_LISTS = ("train", "validation")


def _unlabeled(ids: Iterable[str]) -> list[ListedVideo]:
    return [ListedVideo(id, (), (UNLABELED,), (id,)) for id in ids]


def read_v1(dataset: DatasetConfig) -> Listing:
    """Read ``something-something-v1-{train,validation}.csv``, whose lines are ``id;label``.

    Optionally, ``annotations.labels`` is ``something-something-v1-labels.csv`` (one class per line) and
    ``annotations.unlabeled`` is ``something-something-v1-test.csv`` (one ID per line). Each video is an image directory
    named by its ID.

    Raises:
        UserError: If a line is malformed.
    """
    videos = []
    for key in _LISTS:
        path = annotation(dataset, key)
        for line, row in enumerate(csv.reader(csv_lines(path), delimiter=";"), 1):
            if not any(map(str.strip, row)):
                continue
            if len(row) != 2 or not row[0].strip():
                raise UserError(
                    f"{path}:{line}: {';'.join(row)!r:.200} is not 'id;label'. {DOCUMENT} shows the format."
                )
            videos.append(ListedVideo(row[0].strip(), (row[1].strip(),), (key,), (row[0].strip(),)))
    if dataset.annotations.get(UNLABELED):
        videos += _unlabeled(filter(None, map(str.strip, read_lines(annotation(dataset, UNLABELED)))))
    return Listing(videos, all_sources(dataset), class_list(dataset))


def _json(path: Path) -> Any:
    try:
        return parse_json(read_text(path))
    except ValueError as error:
        raise UserError(f"{path} is not JSON ({error}). {DOCUMENT} shows the format.") from error


def read_v2(dataset: DatasetConfig) -> Listing:
    """Read ``something-something-v2-{train,validation}.json``, whose entries have id, label, template and placeholders.

    The class is the template without brackets, as in ``something-something-v2-labels.json`` (the optional
    ``annotations.labels``). The label field is not used because it names the specific objects.
    ``annotations.unlabeled`` may be ``something-something-v2-test.json``, whose entries have only an ID.

    Raises:
        UserError: If the JSON is malformed.
    """
    videos = []
    subsets = [*_LISTS, *([UNLABELED] if dataset.annotations.get(UNLABELED) else [])]
    for key in subsets:
        path = annotation(dataset, key)
        try:
            if key == UNLABELED:
                videos += _unlabeled(str(entry["id"]) for entry in _json(path))
                continue
            for entry in _json(path):
                label = entry["template"].replace("[", "").replace("]", "").strip()
                videos.append(ListedVideo(str(entry["id"]), (label,), (key,), (str(entry["id"]),)))
        except (KeyError, TypeError, AttributeError) as error:
            raise UserError(
                f"{path} is not a list of id and template ({type(error).__name__}: {error}); see {DOCUMENT}."
            ) from error
    classes = list(_json(annotation(dataset, CLASS_LIST))) if dataset.annotations.get(CLASS_LIST) else None
    return Listing(videos, all_sources(dataset), classes)

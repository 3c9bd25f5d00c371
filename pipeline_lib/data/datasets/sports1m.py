"""Importer for Sports-1M, whose annotations are URLs with one or more labels."""

import re

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import DOCUMENT, WHOLE_NUMBER, all_sources, annotation, class_list
from pipeline_lib.data.datasets.text_files import read_text
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.utils.errors import UserError

_LINE = re.compile(rf"^\S*[?&/](?:v=|v/)?([\w-]{{11}})\S*\s+({WHOLE_NUMBER}(?:\s*,\s*{WHOLE_NUMBER})*)$")


def read(dataset: DatasetConfig) -> Listing:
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

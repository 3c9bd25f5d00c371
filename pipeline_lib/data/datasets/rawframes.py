"""Importer for MMAction2-style raw frames: one image directory per video, optionally with flow."""

import re
from pathlib import Path

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.datasets.annotation_files import (
    DOCUMENT,
    WHOLE_NUMBER,
    all_sources,
    annotation_paths,
    class_list,
)
from pipeline_lib.data.datasets.custom import class_folders, subset_for_key
from pipeline_lib.data.datasets.text_files import read_lines
from pipeline_lib.data.manifest.schema import ListedVideo, Listing
from pipeline_lib.data.manifest.split import divide
from pipeline_lib.utils.errors import UserError

# Directory (may contain spaces), frame count and labels.
_LINE = re.compile(rf"(?P<folder>\S.*?)\s+(?P<total>{WHOLE_NUMBER})(?P<labels>(?:\s+{WHOLE_NUMBER})+)\s*")


def read(dataset: DatasetConfig) -> Listing:
    """Read MMAction2 annotation files or, if there are none, scan for ``class/video`` directories.

    Each line is ``folder total_frames label``, with one or more 0-based labels. ``annotations.labels`` may point to a
    class list in index order; otherwise the indices are the class names. The keys ``train``, ``validation`` (or
    ``val``, ``test``) and ``unlabeled`` give the subset, and a lone ``train`` file is split automatically. Class
    directories may be nested in ``train`` and ``validation``.

    Raises:
        UserError: If a line is malformed or no video is found.
    """
    paths = annotation_paths(dataset)
    classes = class_list(dataset)
    if not paths and classes is not None:
        raise UserError(
            "annotations.labels applies only to annotation files; class folders have their own names. Remove it."
        )
    if not paths:
        return Listing(_class_folders(dataset), {})
    videos: list[ListedVideo] = []
    unassigned: list[ListedVideo] = []
    for key, path in paths.items():
        subset = subset_for_key(key, paths)
        for line, text in enumerate(read_lines(path), 1):
            match = _LINE.fullmatch(text)
            if match is None:
                raise UserError(
                    f"{path}: entry {line}, {text!r:.200}, is not 'folder total_frames label'. {DOCUMENT} shows the "
                    "format."
                )
            video = _listed(match, classes, (subset,) * dataset.num_splits)
            (videos if subset else unassigned).append(video)
    videos += divide(unassigned, dataset.validation_fraction)
    return Listing(videos, all_sources(dataset), classes)


def _listed(match: re.Match[str], classes: list[str] | None, subsets: tuple[str, ...]) -> ListedVideo:
    folder = match["folder"].rstrip("/").removeprefix("./")
    numbers = [int(number) for number in match["labels"].split()]
    if classes is None:
        labels, reason = tuple(map(str, numbers)), ""
    else:
        labels = tuple(classes[number] for number in numbers if number < len(classes))
        out_of_range = [number for number in numbers if number >= len(classes)]
        reason = f"unknown label: {out_of_range[0]}, the list of classes has {len(classes)}" if out_of_range else ""
    return ListedVideo(folder, labels, subsets, (folder,), reason=reason, num_frames=int(match["total"]))


def _class_folders(dataset: DatasetConfig) -> list[ListedVideo]:
    """List the ``class/video`` directories under each video root."""
    videos: list[ListedVideo] = []
    unassigned: list[ListedVideo] = []
    for root in map(Path, dataset.videos):
        for folder, subset in class_folders(root):
            for video_dir in sorted(
                child for child in folder.iterdir() if child.is_dir() and not child.name.startswith(".")
            ):
                name = str(video_dir.relative_to(root))
                video = ListedVideo(name, (folder.name,), (subset,) * dataset.num_splits, (name,))
                (videos if subset else unassigned).append(video)
    if not videos and not unassigned:
        raise UserError(
            f"no class folder with frame folders was found in {', '.join(dataset.videos)}; looked for "
            f"class/video/img_00001.jpg. {DOCUMENT} shows the layout."
        )
    return videos + divide(unassigned, dataset.validation_fraction)

"""Recognize the videos of a run by their content after they have been moved or renamed (``fit --videos``)."""

import logging
from collections import defaultdict
from pathlib import Path

from flowdistill.encoders.store import content_digest
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, path_resolver
from flowdistill.runs.spec import FitSpec
from pipeline_lib.datasets.matching import FileIndex
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.storage import as_path

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def known_videos(spec: FitSpec) -> dict[str, KnownVideo]:
    """Describe the video files of a fit, under the names by which its labels refer to them."""
    index = FileIndex(spec.dataset.videos)
    former_names = {name: former for former, name in (spec.dataset.renamed or {}).items()}
    videos = {}
    for footage in spec.footage.values():
        for file, content in zip(footage.files, footage.contents, strict=True):
            name = index.relative(file)
            videos[former_names.get(name, name)] = KnownVideo(size=index.file(file).stat().st_size, digest=content)
    return videos


def _find_labels(run: Path, options: FitOptions, folder: Path) -> str:
    """Locate the labels, which may have been moved along with the videos or may be the video folder itself."""
    labels = as_path(options.labels)
    if labels.is_file():
        return options.labels
    if (folder / labels.name).is_file():
        return (folder / labels.name).as_posix()

    last = LastFit.read(run)
    label_files = [as_path(file) for file in map(path_resolver(run), last.label_files)]
    if labels in label_files or not last.folder:
        return options.labels
    if not label_files or not all(file.is_file() for file in label_files):
        return folder.as_posix()
    if labels.is_dir():
        return options.labels
    # The label files were next to the folder of videos, and have stayed there.
    return (label_files[0] if len(label_files) == 1 else label_files[0].parent).as_posix()


def relink(run: Path, options: FitOptions) -> FitOptions:
    """Search ``options.videos`` for the videos of the last fit, and record the new path of each renamed one.

    Raises:
        UserError: If the folder does not exist.
    """
    folder = as_path(options.videos or "")
    if not folder.is_dir():
        raise UserError(f"--videos {folder}: there is no such folder.")
    index = FileIndex([str(folder)], renamed={})
    known = LastFit.read(run).videos

    # Comparing sizes first avoids reading unrelated videos.
    sizes = {video.size for video in known.values()}
    by_content = defaultdict(list)
    for file in index.files():
        if index.file(file).stat().st_size in sizes:
            by_content[content_digest(file)].append(file)

    by_name = {name: index.find(name) for name in known}
    missing = [name for name, video in known.items() if not by_content[video.digest]]
    taken = {by_name[name] for name, video in known.items() if by_name[name] in by_content[video.digest]}
    renamed = {}
    for name, video in known.items():
        copies = by_content[video.digest]
        if copies and by_name[name] not in copies:
            file = next((copy for copy in copies if copy not in taken), copies[0])
            taken.add(file)
            renamed[name] = index.relative(file)

    if missing:
        logger.warning(
            f"No file in {folder} matches the content of {counted(len(missing), 'video')} from earlier fits: "
            f"{first_few(missing, 3)}. A file with the same name is used instead, if there is one."
        )
    return options.model_copy(update={"labels": _find_labels(run, options, folder), "renamed": renamed})

"""Remember the videos of the last fit, in order to notice when one has changed. They never affect the model."""

import logging
from collections.abc import Mapping
from pathlib import Path

from flowdistill.labels.listing import listed_recordings
from flowdistill.labels.paths import shared_tail
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, path_resolver, stored_path
from flowdistill.runs.spec import FitSpec
from flowdistill.study.codings.base import REPLACED_ERROR
from flowdistill.study.codings.file_format import LENGTH_TOLERANCE_SECONDS
from flowdistill.study.codings.store import CodingStore
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import read_shard_list

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def known_videos(spec: FitSpec) -> dict[str, KnownVideo]:
    """Describe the files of a fit by their stored paths. The files of one recording are listed in playing order."""
    videos = {}
    if not spec.window:
        for entry in read_shard_list(spec.video_list):
            file = entry["coded_video"]
            videos[stored_path(entry["path"], spec.run)] = KnownVideo(content=file["content"], seconds=file["seconds"])
        return videos

    rows = read_table(spec.manifest / MANIFEST, ["id", "width", "height"]).to_pylist()
    sizes = {row["id"]: (row["width"], row["height"]) for row in rows}
    recordings = listed_recordings(spec.manifest)
    coded_files = {file for one in recordings.values() if one.annotated for file in one.observation.files}
    for id, recording in recordings.items():
        for path, file in zip(recording.observation.files, recording.videos, strict=True):
            video = KnownVideo(content=file.content, seconds=file.seconds, size=sizes[id], is_coded=path in coded_files)
            videos[stored_path(path, spec.run)] = video
    return videos


def has_same_length(first: float | None, second: float | None, fps: float | None = None) -> bool:
    """Return whether two durations differ no more than re-encoding explains. An unknown one matches any other."""
    tolerance = max(LENGTH_TOLERANCE_SECONDS, 1.5 / fps if fps else 0.0)
    return first is None or second is None or abs(first - second) <= tolerance


def check_changes(run: Path, videos: Mapping[str, KnownVideo]) -> None:
    """Compare the videos of a fit with those of the last fit.

    Raises:
        UserError: If a video that was coded in ``review`` has been replaced, or if the labels of a recording now lead
            to a video of a different length.
    """
    before = LastFit.read(run).files
    contents = {video.content for video in videos.values()}
    former_paths = {video.content: path for path, video in before.items()}
    vanished = [path for path, video in before.items() if video.content not in contents and video.is_coded]
    records = CodingStore(RunLayout(run).codings()).video_records
    stranded = {record.video.content for record in records if record.has_labels} - contents

    swapped = []
    replaced = []
    changed = []
    for path, video in videos.items():
        if video.content in former_paths:
            is_reused = path in before and before[path].content.partition("#")[0] != video.content.partition("#")[0]
            swapped += [f"{path} was {former_paths[video.content]}"] if is_reused else []
            continue
        # The whole folder may have been moved as well.
        moved = [old for old in vanished if old not in videos and shared_tail(old, path)]
        old = before.get(path) or (before[moved[0]] if len(moved) == 1 else None)
        if old is None:
            continue
        name = Path(path).name
        is_same_length = has_same_length(old.seconds, video.seconds)
        description = name if is_same_length else f"{name} lasted {old.seconds:.2f} s, and now {video.seconds:.2f} s"
        # A coding remembers the name that its video had at the last edit, which may be older than the last fit.
        if old.content in stranded:
            replaced.append(description)
        elif old.is_coded and video.is_coded and not is_same_length:
            changed.append(description)

    if swapped:
        logger.warning(f"Videos have changed names since the last fit: {first_few(swapped)}. Check your label file.")
    if replaced:
        raise UserError(REPLACED_ERROR.format(first_few(replaced)))
    if changed:
        command = shell_command(["flowdistill", "relink", str(run), "--accept-length", "NAME"])
        raise UserError(
            f"The length of some videos has changed since they were labeled: {first_few(changed)}. Restore the "
            f"original videos. If the times in your labels are right for the new ones, confirm that with `{command}`."
        )


def find_labels(run: Path, options: FitOptions) -> str:
    """Locate the labels, which may have been moved to ``options.videos`` as well, or may be that folder itself.

    Raises:
        UserError: If that folder does not exist.
    """
    folder = as_path(options.videos or "")
    if not folder.is_dir():
        raise UserError(f"There is no folder of videos at {folder}.")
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

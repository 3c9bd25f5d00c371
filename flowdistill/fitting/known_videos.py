"""Remember the videos of the last fit, in order to notice when one has changed. They never affect the model."""

from collections.abc import Collection
from pathlib import Path

from flowdistill.labels.listing import listed_recordings
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, path_resolver, stored_path
from flowdistill.runs.spec import FitSpec
from flowdistill.temporal.events import Recording
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import read_shard_list

EXCLUDE_FROM_FINGERPRINT = True


def known_videos(spec: FitSpec) -> dict[str, KnownVideo]:
    """Describe the files of a fit by their stored paths. The files of one recording are listed in playing order."""
    videos = {}
    if not spec.window:
        for entry in read_shard_list(spec.video_list):
            file = entry["coded_video"]
            videos[stored_path(entry["path"], spec.run)] = KnownVideo(content=file["content"], seconds=file["seconds"])
        return videos

    return recorded_files(spec.run, listed_recordings(spec.manifest).values())


def recorded_files(run: Path, recordings: Collection[Recording]) -> dict[str, KnownVideo]:
    """Describe the files of recordings by their stored paths."""
    coded_files = {file for one in recordings if one.annotated for file in one.observation.files}
    videos = {}
    for recording in recordings:
        for path, file in zip(recording.observation.files, recording.videos, strict=True):
            video = KnownVideo(content=file.content, seconds=file.seconds, size=file.size, is_coded=path in coded_files)
            videos[stored_path(path, run)] = video
    return videos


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

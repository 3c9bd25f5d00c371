"""Notice when a labeled video has been replaced since the last fit."""

import logging
from collections.abc import Mapping
from pathlib import Path

from flowdistill.runs.layout import RunLayout
from flowdistill.runs.options import KnownVideo, LastFit, absolute_path
from flowdistill.study.codings.base import REPLACED_ERROR
from flowdistill.study.codings.file_format import LENGTH_TOLERANCE_SECONDS
from flowdistill.study.codings.store import CodingStore
from flowdistill.study.thumbnails import ThumbnailStore, compare_video
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import shell_command
from pipeline_lib.video.probe import Probe

logger = logging.getLogger(__name__)

EXCLUDE_FROM_FINGERPRINT = True


def has_same_length(first: float | None, second: float | None, fps: float | None = None) -> bool:
    """Return whether two durations differ no more than re-encoding explains. An unknown one matches any other."""
    tolerance = max(LENGTH_TOLERANCE_SECONDS, 1.5 / fps if fps else 0.0)
    return first is None or second is None or abs(first - second) <= tolerance


def describe_file(content: str, probe: Probe) -> KnownVideo:
    """Describe a file as the record of a fit would."""
    seconds = round(probe.start_offset + probe.seconds, 6) if probe.seconds else None
    size = (probe.width, probe.height) if probe.width and probe.height else None
    return KnownVideo(content=content, seconds=seconds, size=size)


def check_changes(run: Path, videos: Mapping[str, KnownVideo]) -> None:
    """Compare the current videos of a run with those of the last fit.

    Raises:
        UserError: If a video that was coded in ``review`` has been replaced, or if the labels of a recording now lead
            to a video of a different length.
    """
    before = LastFit.read(run).files
    contents = {video.content for video in videos.values()}
    former_paths = {video.content: path for path, video in before.items()}
    records = CodingStore(RunLayout(run).codings()).video_records
    stranded = {record.video.content for record in records if record.has_labels} - contents
    thumbnails = ThumbnailStore(RunLayout(run).codings())

    swapped = []
    replaced = []
    changed = []
    different = []
    for path, video in videos.items():
        if video.content in former_paths:
            is_reused = path in before and before[path].content != video.content
            swapped += [f"{path} was {former_paths[video.content]}"] if is_reused else []
            continue
        old = before.get(path)
        if old is None:
            continue
        name = Path(path).name
        is_same_length = has_same_length(old.seconds, video.seconds)
        description = name if is_same_length else f"{name} lasted {old.seconds:.2f} s, and now {video.seconds:.2f} s"
        # A coding remembers the name that its video had at the last edit, which may be older than the last fit.
        if old.content in stranded:
            replaced.append(description)
        elif old.is_coded and video.is_coded:
            if not is_same_length:
                changed.append(description)
            elif compare_video(thumbnails.get(old.content), absolute_path(path, run)) == "different":
                different.append(name)

    if swapped:
        logger.warning(f"Videos have changed names since the last fit: {first_few(swapped)}. Check your label file.")
    if different:
        logger.warning(f"Videos show other images than at the last fit: {first_few(different)}. Check their labels.")
    if replaced:
        raise UserError(REPLACED_ERROR.format(first_few(replaced)))
    if changed:
        command = shell_command(["flowdistill", "relink", str(run), "--accept-length", "NAME"])
        raise UserError(
            f"The length of some videos has changed since they were labeled: {first_few(changed)}. Restore the "
            f"original videos. If the times in your labels are right for the new ones, confirm that with `{command}`."
        )

"""Remember the videos of the last fit, in order to notice when one has changed. They never affect the model."""

from pathlib import Path

from flowdistill.labels.listing import listed_recordings
from flowdistill.runs.options import FitOptions, KnownVideo, LastFit, path_resolver
from flowdistill.runs.spec import FitSpec
from pipeline_lib.artifacts.layout import MANIFEST
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.datasets.schema import UNLABELED
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.paths import absolute_path
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import read_shard_list

EXCLUDE_FROM_FINGERPRINT = True


def known_videos(spec: FitSpec) -> dict[str, KnownVideo]:
    """Describe the files of a fit by their absolute paths."""
    videos: dict[str, KnownVideo] = {}
    if not spec.window:
        # Putting a clip into a class folder labels it anew, whereas a row of a table may still mean the earlier file.
        rows = read_table(spec.manifest / MANIFEST, ["id", "subset_1"]).to_pylist() if spec.dataset.label_files else []
        labeled_ids = {row["id"] for row in rows if row["subset_1"] != UNLABELED}
        entries = read_shard_list(spec.video_list)
        labeled_paths = {entry["path"] for entry in entries if entry["id"] in labeled_ids}
        for entry in entries:
            clip = entry["coded_video"]
            size = (entry["width"], entry["height"])
            is_coded = entry["path"] in labeled_paths
            videos[absolute_path(entry["path"])] = KnownVideo(
                content=clip["content"], seconds=clip["seconds"], size=size, fps=entry["fps"], is_coded=is_coded
            )
        return videos

    for recording in listed_recordings(spec.manifest).values():
        for path, file in zip(map(absolute_path, recording.observation.files), recording.videos, strict=True):
            video = videos.get(path) or KnownVideo(
                content=file.content, seconds=file.seconds, size=file.size, fps=file.fps
            )
            regions = tuple(dict.fromkeys(filter(None, [*video.regions, recording.region])))
            is_coded = video.is_coded or bool(recording.annotated)
            videos[path] = video.model_copy(update={"regions": regions, "is_coded": is_coded})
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

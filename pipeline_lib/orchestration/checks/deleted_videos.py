"""Stop before deleted source videos cost finished work.

Labs delete videos to save space, and scratch file systems purge them. A new manifest would then leave them out, and
their shards and every training would be computed again without them.
"""

from collections.abc import Iterator, Sequence
from pathlib import Path

from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig, MissingDataError, missing_data
from pipeline_lib.config.motions import METHODS
from pipeline_lib.datasets.annotation_files import annotation_paths, read_listing
from pipeline_lib.datasets.matching import video_sizes
from pipeline_lib.datasets.schema import ACCEPTED
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.storage import as_path
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.video.content import read_shard_list

# Without annotations, deleting a file is the way to remove a video, so a few deletions are taken as intended.
_INTENDED_DELETIONS = 2
_INTENDED_FRACTION = 0.05


def deleted_video_problems(reruns: Reruns, pending: Sequence[str]) -> Iterator[str]:
    """Yield a message for each dataset whose pending jobs would drop deleted videos, or would have to read them."""
    for name in pending:
        if reruns.job(name).stage == "manifest":
            yield from _dropped_videos(reruns, name)
    yield from _unreadable_shards(reruns, pending)


def may_lack_videos(reruns: Reruns, name: str) -> bool:
    """Return whether a dataset's shards may be irreplaceable, because its videos or its annotations cannot be found."""
    datasets = reruns.plan.configuration.datasets
    if name not in datasets:
        return True
    parent = datasets[name].subset_of or name
    if datasets[parent].keep_manifest or missing_data(parent, datasets[parent]):
        return True

    # A purge deletes the files and leaves their folders.
    try:
        return any(_dropped_videos(reruns, reruns.jobs.name(reruns.layout.summary(parent))))
    except MissingDataError:
        # `missing_data` skips synthetic datasets, so it is their manifest's job that finds the videos missing.
        return True


def _dropped_videos(reruns: Reruns, manifest: str) -> Iterator[str]:
    """Yield a message if rebuilding a manifest would drop videos whose frames have been extracted."""
    name = Path(manifest).parent.name
    recorded = reruns.decide(manifest).state.description
    has_same_videos = recorded.get("parameters", {}).get("videos") == reruns.job(manifest).parameters.get("videos")
    if not recorded or has_same_videos or reruns.is_forced(manifest) or not _has_had_frames(reruns, name):
        return
    summary = reruns.layout.summary(name)
    table = reruns.layout.manifest(name)
    if not (summary.is_file() and table.is_file()):
        return

    dataset = reruns.plan.dataset(name)
    if annotation_paths(dataset):
        num_deleted = _num_listed_without_file(name, dataset, table)
    else:
        num_deleted = _num_removed_from_folders(dataset, read_summary(summary).num_listed)
    if num_deleted:
        yield (
            f"The folders of {name} no longer hold {counted(num_deleted, 'video')} of its manifest, so their shards "
            "and the trainings would be computed again without them. If their disk is not mounted, mount it. "
            f"To keep using the extracted frames and flow, set datasets.{name}.keep_manifest to true. "
            f"To go on without these videos, first run `{suggest('run', summary, '--forcerun', 'manifest')}`."
        )


def _has_had_frames(reruns: Reruns, name: str) -> bool:
    """Return whether frames have ever been extracted for a dataset or for one of its subsets."""
    datasets = reruns.plan.configuration.datasets
    owners = [name, *(other for other in datasets if datasets[other].subset_of == name)]
    return any(reruns.layout.token("frames", owner).is_dir() for owner in owners)


def _num_listed_without_file(name: str, dataset: DatasetConfig, table: Path) -> int:
    """Count the accepted videos of a manifest that the annotations still list, and that the folders no longer hold."""
    # These import the video decoders, which most plans do not need.
    from pipeline_lib.datasets.table_paths import file_index
    from pipeline_lib.manifest.build import list_videos
    from pipeline_lib.manifest.steps import match_files

    rows = read_table(table, ["id", "status"]).to_pylist()
    accepted = {row["id"] for row in rows if row["status"] == ACCEPTED}
    _, listed = list_videos(name, dataset)
    videos = match_files([video for video in listed if video.id in accepted], file_index(dataset), dataset)
    return sum(not video.path for video in videos)


def _num_removed_from_folders(dataset: DatasetConfig, num_recorded: int) -> int:
    """Count by how many videos a dataset without annotations has shrunk. Return 0 if they are only a few."""
    try:
        num_removed = num_recorded - len(read_listing(dataset).videos)
    except UserError:
        # The reader refuses folders without videos. The manifest's job reports any other fault.
        is_empty = next(video_sizes(dataset.videos), None) is None
        return num_recorded if is_empty else 0
    return num_removed if num_removed > max(_INTENDED_DELETIONS, _INTENDED_FRACTION * num_recorded) else 0


def _unreadable_shards(reruns: Reruns, pending: Sequence[str]) -> Iterator[str]:
    """Yield a message if a dataset with a kept manifest needs shards that cannot be computed without its videos."""
    config = reruns.plan.configuration
    missing_videos: dict[str, str] = {}
    for name in sorted(pending):
        match Path(name).parts:
            case ["frames", dataset, _, _]:
                pass
            case ["motion", dataset, _, motion, file] if file.endswith(".h5"):
                if not METHODS[config.motions[motion].method].reads_files:
                    continue
            case _:
                continue
        # The manifest of a subset may have yet to be built. This check is repeated afterwards.
        manifest = reruns.jobs.name(reruns.layout.summary(dataset))
        if not config.datasets[dataset].keep_manifest or reruns.decide(manifest).action == "run":
            continue

        videos = read_shard_list(reruns.layout.shard_list(dataset, Path(name).stem))
        missing = next((video["path"] for video in videos if not as_path(video["path"]).exists()), None)
        if missing is not None:
            missing_videos[name] = missing

    if missing_videos:
        shard, video = next(iter(missing_videos.items()))
        reason = reruns.decide(shard).reason or "it is not in the output folder"
        shard_list = reruns.layout.shard_list(Path(shard).parts[1], Path(shard).stem)
        yield (
            f"{counted(len(missing_videos), 'shard')} would have to be computed from videos that are gone, such as "
            f"{video}: {first_few(missing_videos, 3)}. The reason for the first is: {reason}. Undo that change, "
            "restore the shards from a backup, or restore only their videos to the paths in their lists, such as "
            f"{shard_list}."
        )

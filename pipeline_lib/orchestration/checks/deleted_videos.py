"""Stop before deleted source videos cost finished work.

Labs delete videos to save space, and scratch file systems purge them. A new manifest would then leave them out, and
their shards and every training would be computed again without them.
"""

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import recover_state
from pipeline_lib.artifacts.manifest_summary import find_manifest
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.motions import METHODS
from pipeline_lib.datasets.matching import video_sizes
from pipeline_lib.orchestration.guard import videos_by_id
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.integrity import VideoState, readable_status, video_state

# Deleting a file along with its row, or from a class folder, is the way to remove a video. A few are taken as intended.
_INTENDED_DELETIONS = 2
_INTENDED_FRACTION = 0.05
# Decoding more changed videos than this would hold up the plan.
_MAX_PROBES = 50


def dropped_videos(reruns: Reruns, manifest: str) -> str:
    """Return a message if building a manifest would drop videos whose frames have been extracted, or else ""."""
    name = Path(manifest).parent.name
    dataset = reruns.plan.dataset(name)
    recorded = reruns.decide(manifest).state.description.get("parameters", {})
    fingerprint = reruns.job(manifest).parameters.get("videos")
    has_same_videos = dataset.keep_manifest or fingerprint in (None, recorded.get("videos"))
    if has_same_videos or reruns.plan.configuration.allow_data_loss:
        return ""

    datasets = reruns.plan.configuration.datasets
    owners = [name, *(other for other in datasets if datasets[other].subset_of == name)]
    remedy = f"If their disk is not mounted, mount it. To use the extracted frames, set datasets.{name}.keep_manifest"
    videos = _extracted_videos(reruns.layout, owners)
    lost = _lost_ids(name, dataset, videos, reruns.layout.summary(name)) if videos else []
    if lost:
        return (
            f"{counted(len(lost), 'video')} of {name} may be gone or damaged ({first_few(lost, 3)}), so their shards "
            f"and the trainings would be computed again without them. {remedy} to true. To go on without these videos, "
            f"first run `{suggest('run', reruns.layout.summary(name))} --set allow_data_loss=true`."
        )

    store = reruns.shared_store
    videos = _extracted_videos(store, owners) if store and not recorded else {}
    if store and videos:
        lost = _lost_ids(name, dataset, videos, store.summary(name), only_listed=True)
        if len(lost) == len(videos) or len(lost) > dataset.max_reject_fraction * len(videos):
            return f"{name} lacks {counted(len(lost), 'video')} that `shared_store` has frames of. {remedy} to true."
    return ""


def _extracted_videos(layout: Layout, owners: Sequence[str]) -> dict[str, dict[str, Any]]:
    """Return what is still known about the videos of a dataset by ID, if it or a subset has ever had frames.

    Args:
        layout: The output root.
        owners: The dataset, followed by its subsets.
    """
    shards = [path for owner in owners for path in layout.root.glob(f"frames/{owner}/*/*.h5")]
    if not shards and not any(layout.token("frames", owner).is_dir() for owner in owners):
        return {}
    from pipeline_lib.video.shards import Shard

    videos: dict[str, dict[str, Any]] = {}
    lists = layout.shard_list(owners[0], "*")
    for path in lists.parent.glob(lists.name):
        with suppress(UserError):
            videos |= videos_by_id(path)
    if find_manifest(owners[0], layout) is None:
        # The shards themselves still name their videos.
        for path in shards:
            with suppress(UserError):
                videos = {id: {"path": ""} for id in Shard(path).index} | videos
    return videos


def _lost_ids(
    name: str, dataset: DatasetConfig, recorded: dict[str, dict[str, Any]], summary: Path, only_listed: bool = False
) -> list[str]:
    """Return the IDs of the recorded videos that the dataset's folders no longer hold in a readable form."""
    # These import the video decoders, which most plans do not need.
    from pipeline_lib.datasets.table_paths import file_index
    from pipeline_lib.manifest.build import list_videos
    from pipeline_lib.manifest.steps import match_files, probe_all, rejection_reasons

    index = file_index(dataset)
    try:
        listed = [video for video in list_videos(name, dataset)[1] if video.id in recorded]
        listed = match_files(listed, index, dataset)
    except UserError:
        # The readers refuse folders without videos. The manifest's job reports any other fault.
        return [] if any(video_sizes(dataset.videos)) else list(recorded)

    lost = []
    resized = []
    touched = []
    listed_at = summary.stat().st_mtime if summary.is_file() else 0.0
    for video in listed:
        status = readable_status(video.path)
        if status is None or (status.st_size == 0 and not index.folders):
            lost.append(video.id)
        elif recorded[video.id].get("size", status.st_size) != status.st_size:
            resized.append(video)
        elif status.st_mtime > listed_at:
            touched.append(video)

    # A changed file may be a deliberate replacement, and only decoding it tells.
    max_probes = 0 if dataset.probe == "none" else _MAX_PROBES
    changed = [video for video in resized + touched if not video.reason][:max_probes]
    probes, _ = probe_all(changed, index, dataset, None, 1)
    lost += rejection_reasons(changed, probes, dataset)
    lost += [video.id for video in resized[max_probes:]]

    # A video may have been moved, but not to the file of another video, such as its namesake in another class folder.
    spare_names = {Path(path).stem for path in set(index.files()) - {video.path for video in listed}}
    unlisted = sorted(recorded.keys() - {video.id for video in listed})
    removed = [id for id in unlisted if Path(recorded[id]["path"] or id).stem not in spare_names]
    removed = [id for id in removed if readable_status(recorded[id]["path"]) is None]
    is_intended = only_listed or len(removed) <= max(_INTENDED_DELETIONS, _INTENDED_FRACTION * len(recorded))
    return lost if is_intended else lost + removed


def unreadable_shards(reruns: Reruns, pending: Sequence[str]) -> str:
    """Return a message if a dataset with a kept manifest needs shards whose videos are gone, or else ""."""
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
        # If the manifest has yet to be built or recorded, this check is repeated afterwards.
        description = reruns.decide(name).description
        if not config.datasets[dataset].keep_manifest or description is None:
            continue
        # A job may have been killed after it had written its shard.
        if digest(description) in recover_state(reruns.layout.root / name).results and not reruns.is_forced(name):
            continue
        shard_list = reruns.layout.shard_list(dataset, Path(name).stem)
        listed_at = shard_list.stat().st_mtime
        for video in read_shard_list(shard_list):
            if video_state(video, listed_at) != VideoState.INTACT:
                missing_videos[name] = video["path"]
                break

    if not missing_videos:
        return ""
    shard, path = next(iter(missing_videos.items()))
    reason = reruns.decide(shard).reason or "it is not in the output folder"
    shard_list = reruns.layout.shard_list(Path(shard).parts[1], Path(shard).stem)
    return (
        f"{counted(len(missing_videos), 'shard')} would have to be computed from videos that are gone, such as "
        f"{path}: {first_few(missing_videos, 3)}. The reason for the first is: {reason}. Undo that change, "
        f"restore the shards from a backup, or restore only their videos to the paths in their lists, such as "
        f"{shard_list}."
    )

"""Report the source videos that have disappeared or changed, and stop before that costs finished work.

Labs delete videos to save space, and scratch file systems purge them. A new manifest would then leave them out, and
their shards and every training would be computed again without them.
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.checksums import digest, read_checked_json, write_checked_json
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.ledger import recover_state
from pipeline_lib.artifacts.manifest_summary import find_manifest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.motions import METHODS
from pipeline_lib.datasets.matching import video_sizes
from pipeline_lib.manifest.losses import Losses
from pipeline_lib.orchestration.guard import videos_by_id
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.stages.extract_frames import accepts_new_copies
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.video.content import read_shard_list
from pipeline_lib.video.integrity import VideoState, readable_status, video_state

# Decoding more changed videos than this would hold up the plan.
_MAX_PROBES = 50

_Videos = dict[str, dict[str, Any]]
"""What is known about each video, by ID: its ``path`` and ``labels``, and the rest of its entry in a shard list."""


@dataclass(frozen=True)
class DroppedVideos:
    """The videos that a new manifest would no longer have.

    Attributes:
        message: What to tell the user, or "" if nothing has been lost.
        needs_confirmation: Whether the run has to stop.
        unconfirmed: The videos to count again next time, or None if the videos have not been checked.
    """

    message: str = ""
    needs_confirmation: bool = False
    unconfirmed: _Videos | None = None

    def record(self, layout: Layout, manifest: str) -> None:
        """Remember the lost videos, which the manifest itself forgets as soon as it is built again."""
        if self.unconfirmed:
            write_checked_json(_losses_file(layout, manifest), {"videos": self.unconfirmed})
        elif self.unconfirmed is not None:
            _losses_file(layout, manifest).unlink(missing_ok=True)


class _Comparison(NamedTuple):
    """The IDs of the recorded videos that are no longer usable.

    Attributes:
        missing: Those that the dataset still lists, but that have no file.
        removed: Those that are gone both from the list and from the disk.
        changed: Those whose file has changed, and is not known to be usable.
    """

    missing: list[str]
    removed: list[str]
    changed: list[str]


def _losses_file(layout: Layout, manifest: str) -> Path:
    return layout.token(manifest, "lost_videos.json")


def dropped_videos(reruns: Reruns, manifest: str) -> DroppedVideos:
    """Find the videos that a dataset has lost since the user last confirmed a loss with ``allow_data_loss``."""
    layout = reruns.layout
    name = Path(manifest).parent.name
    dataset = reruns.plan.dataset(name)
    parameters = reruns.decide(manifest).state.description.get("parameters", {})
    if dataset.keep_manifest or reruns.job(manifest).parameters.get("videos") in (None, parameters.get("videos")):
        return DroppedVideos()

    datasets = reruns.plan.configuration.datasets
    owners = [name, *(other for other in datasets if datasets[other].subset_of == name)]
    losses_file = _losses_file(layout, manifest)
    earlier = read_checked_json(losses_file)["videos"] if losses_file.is_file() else {}
    videos = earlier | _recorded_videos(layout, owners)
    if not videos:
        return DroppedVideos() if parameters else _lacking_shared_videos(reruns, owners)
    comparison = _compare(name, dataset, videos, layout.summary(name))
    if comparison is None:
        return DroppedVideos()

    labels = {id: video["labels"] for id, video in videos.items()}
    losses = Losses(labels, comparison.missing + comparison.removed, comparison.changed)
    if not losses.ids or reruns.plan.configuration.allow_data_loss:
        return DroppedVideos(losses.describe(name), unconfirmed={})

    sentences = [losses.describe(name)]
    num_earlier = len(earlier.keys() & losses.ids)
    if num_earlier:
        sentences.append(f"This includes {counted(num_earlier, 'video')} that earlier runs have reported.")

    # Without the manifest, the classes of the videos are unknown.
    is_intended = losses.ids == comparison.removed and find_manifest(name, layout) is not None
    if is_intended and not losses.needs_confirmation:
        sentences.append("The run goes on without them, but will stop if the losses add up.")
        return DroppedVideos(" ".join(sentences), unconfirmed={id: videos[id] for id in losses.ids})

    sentences.append("If their disk is not mounted, mount it, and if you have a backup, restore them.")
    if _has_had_frames(layout, owners):
        sentences.append(f"To use the extracted frames instead, set datasets.{name}.keep_manifest to true.")
    sentences.append(
        "To go on with the videos that you have now, and repeat the trainings that this affects, first run "
        f"`{suggest('run', layout.summary(name))} --set allow_data_loss=true`."
    )
    return DroppedVideos(" ".join(sentences), needs_confirmation=True)


def _lacking_shared_videos(reruns: Reruns, owners: Sequence[str]) -> DroppedVideos:
    """Stop a labmate's first run if they lack many of the videos whose frames are in the shared store."""
    name = owners[0]
    store = reruns.shared_store
    if store is None or reruns.plan.configuration.allow_data_loss or not _has_had_frames(store, owners):
        return DroppedVideos()
    dataset = reruns.plan.dataset(name)
    videos = _recorded_videos(store, owners)
    comparison = _compare(name, dataset, videos, store.summary(name)) if videos else None
    if comparison is None:
        return DroppedVideos()

    num_lacking = len(comparison.missing) + len(comparison.changed)
    if num_lacking < len(videos) and num_lacking <= dataset.max_reject_fraction * len(videos):
        return DroppedVideos()
    message = (
        f"{name} lacks {counted(num_lacking, 'video')} that `shared_store` has frames of. If their disk is not "
        f"mounted, mount it. To use the extracted frames, set datasets.{name}.keep_manifest to true."
    )
    return DroppedVideos(message, needs_confirmation=True)


def _frame_shards(layout: Layout, owners: Sequence[str]) -> list[Path]:
    return [path for owner in owners for path in layout.root.glob(f"frames/{owner}/*/*.h5")]


def _has_had_frames(layout: Layout, owners: Sequence[str]) -> bool:
    return bool(_frame_shards(layout, owners)) or any(layout.token("frames", owner).is_dir() for owner in owners)


def _recorded_videos(layout: Layout, owners: Sequence[str]) -> _Videos:
    """Return what is still known about the usable videos of a dataset's latest manifest.

    Args:
        layout: The output root.
        owners: The dataset, followed by its subsets.
    """
    videos: _Videos = {}
    lists = layout.shard_list(owners[0], "*")
    for path in lists.parent.glob(lists.name):
        with suppress(UserError):
            videos |= videos_by_id(path)
    if find_manifest(owners[0], layout) is None:
        from pipeline_lib.video.shards import Shard

        # The shards themselves still name their videos.
        for path in _frame_shards(layout, owners):
            with suppress(UserError):
                videos = {id: {"path": ""} for id in Shard(path).index} | videos

    labels = {}
    with suppress(UserError):
        rows = read_table(layout.manifest(owners[0]), ["id", "labels"]).to_pylist()
        labels = {row["id"]: row["labels"] for row in rows}
    return {id: video | {"labels": labels.get(id, [])} for id, video in videos.items()}


def _compare(name: str, dataset: DatasetConfig, recorded: _Videos, summary: Path) -> _Comparison | None:
    """Look for the recorded videos in a dataset. Return None if it has a fault, which the manifest's job reports."""
    # These import the video decoders, which most plans do not need.
    from pipeline_lib.datasets.table_paths import file_index
    from pipeline_lib.manifest.build import list_videos
    from pipeline_lib.manifest.steps import match_files, probe_all, rejection_reasons

    index = file_index(dataset)
    try:
        listed = [video for video in list_videos(name, dataset)[1] if video.id in recorded]
        listed = match_files(listed, index, dataset)
    except UserError:
        # The readers refuse folders without videos.
        return None if any(video_sizes(dataset.videos)) else _Comparison(sorted(recorded), [], [])

    missing = []
    changed = []
    resized = []
    touched = []
    listed_at = summary.stat().st_mtime if summary.is_file() else 0.0
    for video in listed:
        status = readable_status(video.path)
        if status is None:
            missing.append(video.id)
        elif status.st_size == 0 and not index.folders:
            changed.append(video.id)
        elif recorded[video.id].get("size", status.st_size) != status.st_size:
            resized.append(video)
        elif status.st_mtime > listed_at:
            touched.append(video)

    # A changed file may be a deliberate replacement, and only decoding it tells.
    max_probes = 0 if dataset.probe == "none" else _MAX_PROBES
    probed = [video for video in resized + touched if not video.reason][:max_probes]
    probes, _ = probe_all(probed, index, dataset, None, 1)
    changed += rejection_reasons(probed, probes, dataset)
    changed += [video.id for video in resized[max_probes:]]

    # A video may have been moved, but not to the file of another video, such as its namesake in another class folder.
    spare_names = {Path(path).stem for path in set(index.files()) - {video.path for video in listed}}
    unlisted = sorted(recorded.keys() - {video.id for video in listed})
    removed = [id for id in unlisted if Path(recorded[id]["path"] or id).stem not in spare_names]
    removed = [id for id in removed if readable_status(recorded[id]["path"]) is None]
    return _Comparison(missing, removed, changed)


def _shards_from_kept_videos(reruns: Reruns, pending: Sequence[str]) -> list[str]:
    """Select the pending shards that have to read the videos of a kept manifest."""
    config = reruns.plan.configuration
    names = []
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
        if digest(description) not in recover_state(reruns.layout.root / name).results or reruns.is_forced(name):
            names.append(name)
    return names


def unreadable_shards(reruns: Reruns, pending: Sequence[str]) -> str:
    """Return a message if a dataset with a kept manifest needs shards whose videos are gone or changed, or else ""."""
    gone: dict[str, str] = {}
    changed: dict[str, str] = {}
    for name in _shards_from_kept_videos(reruns, pending):
        shard_list = _shard_list(reruns.layout, name)
        listed_at = shard_list.stat().st_mtime
        folder, dataset, *_ = Path(name).parts
        accepts_copies = folder == "frames" and accepts_new_copies(reruns.plan.configuration, dataset)
        for video in read_shard_list(shard_list):
            state = video_state(video, listed_at)
            if state == VideoState.MISSING:
                gone[name] = video["path"]
                break
            if state != VideoState.INTACT and not accepts_copies:
                changed.setdefault(name, video["path"])

    shards = gone or changed
    if not shards:
        return ""
    shard, path = next(iter(shards.items()))
    problem = "are gone" if gone else "are there, but have changed since the manifest was built"
    reason = reruns.decide(shard).reason or "it is not in the output folder"
    message = (
        f"{counted(len(shards), 'shard')} would have to be computed from videos that {problem}, such as {path}: "
        f"{first_few(shards, 3)}. The reason for the first is: {reason}. Undo that change, restore the shards from a "
        "backup, or restore only their videos to the paths in their lists, such as "
        f"{_shard_list(reruns.layout, shard)}."
    )
    if gone:
        return message
    if shard.startswith("frames/"):
        return (
            f"{message} If the files are new copies of the same videos, as after a second download, add `--set "
            "allow_data_loss=true` (`--config` for Snakemake) to this command to extract them. Finished trainings are "
            "kept."
        )
    key = f"datasets.{Path(shard).parts[1]}.keep_manifest"
    return f"{message} To use the changed files, which needs all videos, set {key} to false."


def _shard_list(layout: Layout, shard: str) -> Path:
    return layout.shard_list(Path(shard).parts[1], Path(shard).stem)

"""Decide whether shards could be made again. Every command that deletes them asks this module first.

A shard can be made again if the inputs that its own record lists are still there, or if those are shards whose videos
are still there. If a record is missing or cannot be read, the shard is kept.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.layout import SHARD_FOLDERS, SHARD_LISTS, Layout
from pipeline_lib.artifacts.ledger import find_content
from pipeline_lib.artifacts.manifest_summary import shard_lists
from pipeline_lib.artifacts.provenance import artifact_digest, require_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.storage import as_path
from pipeline_lib.video.content import read_shard_list, videos_digest
from pipeline_lib.video.integrity import VideoState, video_state

_DROPPED_VIDEOS = "it holds videos that the manifest no longer has"


def videos_by_id(*shard_lists: Path) -> dict[str, dict[str, Any]]:
    """Read the entries of several shard lists."""
    return {video["id"]: video for path in shard_lists for video in read_shard_list(path)}


class Guard:
    """Find the shards that must be kept among the files that a command is about to delete.

    A manifest is kept too if its videos are gone, because the frames cannot be used without it.

    Args:
        plan: The configuration. If it sets ``allow_data_loss``, nothing is kept.
        paths: The artifacts and the journals of unfinished shards that the command has selected.
    """

    def __init__(self, plan: Plan, paths: Iterable[Path]) -> None:
        self._plan = plan
        self._layout = plan.layout
        self._paths = dict.fromkeys(paths)
        self._dataset_problem = cache(self._check_dataset)
        self._videos = cache(lambda dataset: videos_by_id(*shard_lists(self._layout, dataset)))

    def kept(self) -> dict[Path, str]:
        """Map each path that might not be made again to the reason."""
        reasons = {}
        for path in () if self._plan.configuration.allow_data_loss else self._paths:
            try:
                reasons[path] = next(filter(None, self._problems(path)), "")
            except (UserError, OSError) as error:
                reasons[path] = f"its sources cannot be checked ({error})"
        return {path: reason for path, reason in reasons.items() if reason}

    def _problems(self, path: Path) -> Iterator[str]:
        """Check each source of a path, and yield why it could not be used again, or "" if it could."""
        folder, dataset, *_ = path.relative_to(self._layout.root).parts
        # Deleting a link leaves the file that it leads to.
        if folder not in ("manifests", *SHARD_FOLDERS) or path.is_symlink():
            return
        if folder == "manifests" or path.is_dir():
            yield self._dataset_problem(dataset)
            return

        record = require_record(path)
        if "stage" not in record:
            yield "there is no record of how it was made"
            return
        outside = read_sidecar(path).get("outside", {})
        for key, content in (record["inputs"] | record["beside"]).items():
            if Layout.owns(key):
                yield from self._input_problems(path, key, content)
            elif key not in outside or not as_path(outside[key]).exists():
                yield f"its input {outside.get(key, key)} was not found"

    def _input_problems(self, shard: Path, key: str, content: str) -> Iterator[str]:
        folder, dataset, *rest = key.split("/")
        path = self._layout.root / key
        if folder in SHARD_FOLDERS:
            source = find_content(path, content)
            if source in self._paths:
                yield from self._problems(source)
            elif source is None:
                yield self._dataset_problem(dataset)
                if shard.suffix == ".h5" and not _video_ids(shard) <= self._videos(dataset).keys():
                    yield _DROPPED_VIDEOS
        elif folder == "manifests" and rest[0] == SHARD_LISTS:
            yield self._dataset_problem(dataset)
            if not path.is_file() or artifact_digest(path) != content:
                # The manifest has changed since, and may have moved the videos to other shards.
                videos = self._videos(dataset)
                entries = [videos[id] for id in sorted(_video_ids(shard)) if id in videos]
                yield "" if videos_digest(entries) == content else _DROPPED_VIDEOS
        elif not any(self._layout.root.glob(key)):
            yield f"its input {key} was not found"

    def _check_dataset(self, name: str) -> str:
        """Say why a dataset's videos could not be read again, or return "".

        One missing video protects all shards, because a purge that has taken it may soon take the others.
        """
        dataset = self._plan.configuration.datasets.get(name)
        if dataset is not None and dataset.keep_manifest:
            return "its dataset sets keep_manifest"
        generated = tuple(f"{self._layout.media_folder(other)}/" for other in self._plan.synthetic_names)
        for shard_list in shard_lists(self._layout, name):
            listed_at = shard_list.stat().st_mtime
            for video in read_shard_list(shard_list):
                state = VideoState.INTACT if video["path"].startswith(generated) else video_state(video, listed_at)
                if state != VideoState.INTACT:
                    return f"the video {video['path']} {state}"
        return ""


def _video_ids(path: Path) -> set[str]:
    """Return the videos that a shard was made from, including those that it has rejected."""
    from pipeline_lib.video.shards import Shard

    shard = Shard(path)
    return {*shard.index, *shard.rejected}


def describe_kept(reasons: Mapping[Path, str], option: str) -> str:
    """Format the outcome of ``Guard.kept``. ``option`` is the command's option for changing a setting."""
    lines = first_few((f"{path}: {reason}" for path, reason in reasons.items()), 8, "\n  ")
    return (
        f"Keeping {counted(len(reasons), 'result')} that might not be made again:\n  {lines}\n"
        f"To delete such results for good, add `{option} allow_data_loss=true` to the command."
    )

"""Decide whether results could be made again. Every command that deletes results asks this module first.

A result can be made again if the inputs that its own record lists are still there, or if those are shards whose videos
are still there. If a record is missing or cannot be read, the result is kept.
"""

import os
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checkpoint_files import read_header, read_provenance
from pipeline_lib.artifacts.checksums import CorruptFileError, read_checked_json
from pipeline_lib.artifacts.layout import RETRIEVAL, SHARD_LISTS, SUMMARY, SYNTHETIC, Layout
from pipeline_lib.artifacts.manifest_summary import shard_lists
from pipeline_lib.artifacts.provenance import Record, artifact_digest, artifacts_digest, require_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import digest_as, read_shard_list, videos_digest
from pipeline_lib.video.flow_folders import flow_digest

_SUFFIXES = (".h5", ".parquet", ".safetensors", ".pt", ".html")


def readable_status(path: str) -> os.stat_result | None:
    """Return the status of a video, or None if it is missing or may not be read."""
    try:
        if is_remote(path):
            return as_path(path).stat()
        return os.stat(path) if os.access(path, os.R_OK) else None  # noqa: PTH116 (faster)
    except OSError:
        return None


def is_intact(video: Mapping[str, Any], listed_at: float) -> bool:
    """Return whether a video matches its entry in a shard list that has the modification time ``listed_at``.

    The file is read only if it has the recorded size but has been modified since, or if no size is recorded.
    """
    status = readable_status(video["path"])
    if status is None or video.get("size", status.st_size) != status.st_size:
        return False
    recorded = video.get("sampled_digest") or video.get("digest", "")
    if "size" in video and (status.st_mtime <= listed_at or not recorded):
        return True

    path = as_path(video["path"])
    has_flow = "flow_digest" not in video or flow_digest(path) == video["flow_digest"]
    return bool(recorded) and has_flow and digest_as(recorded, path) == recorded


def videos_by_id(*shard_lists: Path) -> dict[str, dict[str, Any]]:
    """Read the entries of several shard lists."""
    return {video["id"]: video for path in shard_lists for video in read_shard_list(path)}


class Guard:
    """Find the results that must be kept among those that a command is about to delete.

    Args:
        plan: The configuration. If it sets ``allow_data_loss``, nothing is kept.
        paths: The files and folders that the command has selected, below the output root.
    """

    def __init__(self, plan: Plan, paths: Iterable[Path]) -> None:
        self._plan = plan
        self._layout = plan.layout
        self._paths = dict.fromkeys(paths)
        self._intact_lists: set[str] = set()
        self._list_problem = cache(self._check_list)
        self._find = cache(self._find_input)
        self._videos_by_id = cache(videos_by_id)

    def kept(self) -> dict[Path, str]:
        """Map each path that holds a result which might not be made again to the reason."""
        reasons = {}
        for path in () if self._plan.configuration.allow_data_loss else self._paths:
            try:
                problems = (problem for result in self._results_in(path) for problem in self._problems(result))
                reasons[path] = next(filter(None, problems), "")
            except (UserError, OSError) as error:
                reasons[path] = f"its sources cannot be checked ({error})"
        return {path: reason for path, reason in reasons.items() if reason}

    def _results_in(self, path: Path) -> list[Path]:
        """List the files that hold the records of everything in a file or folder."""
        folder, name, *_ = path.relative_to(self._layout.root).parts
        if folder in ("media", "manifests"):
            return [self._layout.root / folder / name / (SYNTHETIC if folder == "media" else SUMMARY)]
        if not path.is_dir():
            return [self._layout.provenance_file(path) or path.with_name(path.name.removesuffix(".run.json"))]
        # The journals of unfinished shards and evaluations are no results.
        files = [file for file in path.rglob("*") if file.is_file() and ".part/" not in file.as_posix()]
        results = [file for file in files if file.suffix in _SUFFIXES or file.name == RETRIEVAL]
        return sorted(results) or [file for file in files if not file.name.startswith(".")][:1]

    def _problems(self, result: Path) -> Iterator[str]:
        """Check each source of a result, and yield why it could not be used again, or "" if it could."""
        if result.is_symlink():
            # The file that it leads to stays.
            return
        try:
            record = read_provenance(result) if result.suffix == ".pt" else require_record(result)
        except CorruptFileError:
            # The other files of a manifest or of a folder of videos may be intact.
            yield "its record is corrupt" if result.suffix == ".json" else ""
            return
        except FileNotFoundError:
            record = None
        if not record or "stage" not in record:
            yield f"there is no record of how {result.name} was made"
            return

        if result.name == SUMMARY:
            yield from map(self._list_problem, shard_lists(self._layout, result.parent.name))
        resume = record.get("parameters", {}).get("resume")
        if resume and resume["sha256"] not in self._checkpoints():
            yield "the checkpoint from which it was resumed was not found"

        outside = read_sidecar(result).get("outside", {})
        for key, content in {**record.get("inputs", {}), **record.get("beside", {})}.items():
            if Layout.owns(key):
                yield from self._input_problems(result, record, key, content)
            # A dataset without annotations records the names of its videos instead.
            elif key != "videos" and not (key in outside and as_path(outside[key]).exists()):
                yield f"its input {outside.get(key, key)} was not found"

    def _checkpoints(self) -> list[str | None]:
        """List the checksums of the checkpoints that ``resume`` can use, and that are not about to be deleted."""
        named = (Path(entry.path).expanduser() for entry in self._plan.configuration.resume.values())
        paths = [*self._layout.kept_checkpoints().glob("*.pt"), *named]
        return [read_header(path).get("sha256") for path in paths if not self._is_selected(path)]

    def _is_selected(self, path: Path) -> bool:
        return not self._paths.keys().isdisjoint([path, *path.parents])

    def _input_problems(self, result: Path, record: Record, key: str, content: str) -> Iterator[str]:
        folder, dataset, *rest = key.split("/")
        if rest[:1] == [SHARD_LISTS] and folder == "manifests":
            yield from self._shard_problems(result, self._layout.root / key, content)
            return

        file = self._find(key, content)
        if file is None and folder in ("frames", "motion", "proposals"):
            yield from map(self._list_problem, shard_lists(self._layout, dataset))
        elif file is None and folder != "media" and not ledger.has_same_parts(self._layout, key, record):
            yield f"its input {key} has been changed or deleted since"
        elif file and record["stage"] == "extract_motion" and self._is_selected(file):
            # Flow takes far longer than frames, so it is kept with them if a command selects both.
            yield from self._problems(file)

    def _find_input(self, key: str, content: str) -> Path | None:
        """Return the current or stored file that has an input's content. ``key`` may have a ``*`` for all shards."""
        path = self._layout.root / key
        if "*" in key:
            return path if artifacts_digest(path.parent.glob(path.name)) == content else None
        return path if path.is_file() and artifact_digest(path) == content else ledger.find_content(path, content)

    def _shard_problems(self, shard: Path, shard_list: Path, content: str) -> Iterator[str]:
        """Check the videos of a shard, whose list had the digest ``content`` when it was made."""
        yield self._list_problem(shard_list) if shard_list.is_file() else ""
        if content in self._intact_lists:
            return
        from pipeline_lib.video.shards import Shard

        # The manifest has changed since, and may have moved the videos to other shards.
        reader = Shard(shard)
        lists = shard_lists(self._layout, shard_list.parts[-3])
        by_id = self._videos_by_id(*lists)
        videos = [by_id[id] for id in sorted([*reader.index, *reader.rejected]) if id in by_id]
        if videos_digest(videos) != content:
            yield "it holds videos that the manifest no longer has"
        yield from map(self._list_problem, lists)

    def _check_list(self, shard_list: Path) -> str:
        """Say why the videos of a shard list could not be read again, or return ""."""
        dataset = self._plan.configuration.datasets.get(shard_list.parts[-3])
        if dataset is not None and dataset.keep_manifest:
            return "its dataset sets keep_manifest"
        generated = tuple(f"{self._layout.media_folder(name)}/" for name in self._plan.synthetic_names)
        content = read_checked_json(shard_list)
        listed_at = shard_list.stat().st_mtime
        for video in content["videos"]:
            if not video["path"].startswith(generated) and not is_intact(video, listed_at):
                return f"the video {video['path']} is missing, unreadable or changed"
        self._intact_lists.add(content["content"])
        return ""


def describe_kept(reasons: Mapping[Path, str], option: str) -> str:
    """Format the outcome of ``Guard.kept``. ``option`` is the command's option for changing a setting."""
    lines = first_few((f"{path}: {reason}" for path, reason in reasons.items()), 8, "\n  ")
    return (
        f"Keeping {counted(len(reasons), 'result')} that might not be made again:\n  {lines}\n"
        f"To delete such results for good, add `{option} allow_data_loss=true` to the command."
    )

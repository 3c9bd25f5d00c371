"""Find the files that ``flowdistill gc`` may delete, and the unused results that it only lists.

The search starts from the ledger and not from the folders, so it never finds a copy or the file of another tool.
"""

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from pipeline_lib.artifacts import ledger
from pipeline_lib.artifacts.checkpoint_files import FOLDER, read_header, read_provenance
from pipeline_lib.artifacts.journal import JOURNAL_FILES, part_folder
from pipeline_lib.artifacts.layout import SHARD_FOLDERS, WEIGHTS, Layout
from pipeline_lib.artifacts.locks import lock_path
from pipeline_lib.artifacts.provenance import Record, read_record
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.changes import describe_changes
from pipeline_lib.orchestration.jobs import UnknownArtifactError
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.released import describe_switch, earlier_setting
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.utils.errors import PARTIAL_NAME, UserError, counted

_FOLDERS = (*SHARD_FOLDERS, "experiments", "evaluations", "report", "media")


@dataclass(frozen=True)
class Version:
    """A finished or unfinished version of an artifact.

    Attributes:
        artifact: The path at which the job writes its result.
        path: The version's main file, or the folder with its checkpoints or its journal.
        name: The name of its folder in ``.versions``. It is empty for the current version.
    """

    artifact: Path
    path: Path
    name: str = ""

    @property
    def folder(self) -> Path:
        """The folder that holds the version's files."""
        return self.path if self.path.is_dir() else self.path.parent


@dataclass(frozen=True)
class UnusedResult:
    """A model, an evaluation, a report or a synthetic dataset that no configuration needs.

    Attributes:
        artifact: The path at which its job writes.
        path: The file or folder that the user can remove.
        training_seconds: How long the model has been trained, if that is known.
        reason: What has replaced the result.
        is_defined: Whether a configuration still has a job for the result.
        is_switched_off: Whether ``use_released`` is the reason, so that the user may well want it back.
    """

    artifact: Path
    path: Path
    training_seconds: float | None
    reason: str
    is_defined: bool
    is_switched_off: bool


def _recorded_artifacts(layout: Layout) -> list[Path]:
    """List the artifacts for which a job has been started in an output root."""
    artifacts = set()
    for folder in _FOLDERS:
        entries = layout.token(folder, "")
        # A job writes its status when it starts, and its state when it has finished.
        for path in (*entries.rglob("status.json"), *entries.rglob("state.json")):
            artifacts.add(layout.root / folder / path.parent.relative_to(entries))
    return sorted(artifacts)


def _versions(artifact: Path) -> Iterator[Version]:
    """Yield the versions of an artifact that are on disk."""
    unfinished = artifact.with_name(FOLDER) if artifact.name == WEIGHTS else part_folder(artifact)
    candidates = [Version(artifact, artifact), Version(artifact, unfinished)]
    candidates += [Version(artifact, folder / artifact.name, folder.name) for folder in ledger.stored_folders(artifact)]
    candidates += [Version(artifact, folder, folder.name) for folder in ledger.stored_folders(unfinished)]
    return (version for version in candidates if version.path.exists())


def _training_seconds(version: Version) -> float | None:
    if version.path.is_dir():
        return max((read_header(path).get("seconds", 0) for path in version.path.glob("*.pt")), default=None)
    seconds: float | None = read_sidecar(version.path).get("figures", {}).get("training_seconds")
    return seconds


def _read_record(path: Path) -> Record:
    """Read the provenance of a file, or of the checkpoints in a folder. It is empty if there is none to be read."""
    if path.is_dir():
        return next(filter(None, map(read_provenance, path.glob("*.pt"))), {})
    try:
        return read_record(path) or {}
    except UserError:
        return {}


class Inventory:
    """Sort the files in an output root by whether the workflow has written them, and whether they are still needed.

    Args:
        plans: The configurations that share the output root.

    Attributes:
        shards: All versions of the frames, flow and proposals, and the journals of unfinished ones.
        temporary_files: The files that killed jobs have left under a temporary name, with the artifact of each job.
        unknown_files: The files among the results that the workflow has no record of.
    """

    def __init__(self, plans: Sequence[Plan]) -> None:
        self._layout = plans[0].layout
        self._plans = [Reruns(plan) for plan in plans]
        self._needed_versions = cache(self._find_needed_versions)
        self._artifacts = _recorded_artifacts(self._layout)

        self.shards: list[Version] = []
        self._results: list[Version] = []
        for artifact in self._artifacts:
            if self._top_folder(artifact) in SHARD_FOLDERS:
                self.shards += self._recognized_shards(artifact)
            else:
                self._results += _versions(artifact)

        self.temporary_files: dict[Path, Path] = {}
        self.unknown_files: list[Path] = []
        self._scan_folders()

    def _top_folder(self, path: Path) -> str:
        return path.relative_to(self._layout.root).parts[0]

    def _recognized_shards(self, artifact: Path) -> Iterator[Version]:
        """Yield the journals of a shard, and those of its versions whose provenance matches the ledger."""
        results = ledger.read_state(self._layout, str(self._layout.key(artifact))).results
        digests = {result["digest"] for result in results.values()}
        for version in _versions(artifact):
            if version.path.is_dir() or _read_record(version.path).get("digest") in digests:
                yield version

    def _scan_folders(self) -> None:
        """Find the temporary and the unknown files."""
        owners: dict[Path, Path] = {}
        for artifact in self._artifacts:
            owners |= dict.fromkeys([*ledger.files_of(artifact), lock_path(artifact)], artifact)
            # A file under this name is ours only if it is among the recognized versions.
            if artifact.exists():
                del owners[artifact]
        for version in (*self.shards, *self._results):
            written = [version.folder / name for name in read_sidecar(version.path).get("files", ())]
            owners |= dict.fromkeys([*ledger.files_of(version.path), *written], version.artifact)

        for path in self._files():
            match = PARTIAL_NAME.fullmatch(path.name)
            final = path.with_name(match[1]) if match else path
            owner = next((owners[other] for other in (final, *final.parents) if other in owners), None)
            if owner is None:
                self.unknown_files.append(path)
            elif match:
                self.temporary_files[path] = owner

    def _files(self) -> Iterator[Path]:
        # A report and synthetic videos come with files that no record lists.
        for top_folder in (*SHARD_FOLDERS, "experiments", "evaluations"):
            for folder, _, names in sorted(os.walk(self._layout.root / top_folder)):
                yield from (Path(folder, name) for name in sorted(names))

    def _find_needed_versions(self, artifact: Path) -> set[str] | None:
        """Return the names of the versions that the plans need, or None if this depends on jobs that have not run."""
        names = set()
        for reruns in self._plans:
            try:
                result = reruns.decide(reruns.jobs.name(artifact)).result
            except UnknownArtifactError:
                continue
            except UserError:
                return None
            if result is None:
                return None
            names |= {"", ledger.FORCED, ledger.version_folder(artifact, result["digest"]).name}
        return names

    def is_defined(self, artifact: Path) -> bool:
        """Return whether any of the configurations has a job for an artifact."""
        return self._needed_versions(artifact) != set()

    def _is_needed(self, version: Version) -> bool:
        names = self._needed_versions(version.artifact)
        return names is None or version.name in names

    def unused_shards(self) -> list[Version]:
        """List the shards that have been superseded, or that no configuration has a job for."""
        defined_folders = {shard.artifact.parent for shard in self.shards if self.is_defined(shard.artifact)}
        unused = []
        for shard in self.shards:
            # A lower `num_shards` takes effect only once the manifest has been built again.
            is_surplus = shard.artifact.parent in defined_folders and not self.is_defined(shard.artifact)
            if not self._is_needed(shard) and not (is_surplus and self._is_in_manifest(shard.artifact)):
                unused.append(shard)
        return unused

    def _is_in_manifest(self, shard: Path) -> bool:
        dataset = shard.relative_to(self._layout.root).parts[1]
        number = shard.name.partition(".")[0]
        return not self._layout.summary(dataset).is_file() or self._layout.shard_list(dataset, number).is_file()

    def intermediates(self) -> list[Version]:
        """List all versions of the frames and the flow."""
        return [shard for shard in self.shards if self._top_folder(shard.artifact) in ("frames", "motion")]

    def unused_results(self) -> list[UnusedResult]:
        """List the results other than shards that have been superseded, or that no configuration has a job for."""
        results: dict[Path, UnusedResult] = {}
        for version in self._results:
            if not self._is_needed(version):
                result = self._describe(version)
                results.setdefault(result.path, result)

        # Keys such as `init_from` and `resume` can name the file of a result that has no job of its own.
        named = {path for reruns in self._plans for path in _named_paths(reruns.plan.sources.values)}
        needed = {parent for path in named for parent in (path, *path.parents)}
        return [result for path, result in results.items() if path.resolve() not in needed]

    def _describe(self, version: Version) -> UnusedResult:
        record = _read_record(version.path)
        is_defined = self.is_defined(version.artifact)
        training = self._training_record(version, record)
        switch = self._describe_switch(version.artifact, training)
        if switch:
            reason = f"{switch}; needed with {earlier_setting(training)}"
        elif is_defined:
            reason = _describe_replacement(record, _read_record(version.artifact))
        else:
            reason = "not in the configuration"

        if version.name:
            path = version.folder
        elif self._top_folder(version.artifact) == "report":
            path = version.artifact
        else:
            path = version.artifact.parent

        num_unknown = sum(file.is_relative_to(path) for file in self.unknown_files)
        if num_unknown:
            reason += f"; also holds {counted(num_unknown, 'file')} that the workflow has no record of"
        return UnusedResult(version.artifact, path, _training_seconds(version), reason, is_defined, bool(switch))

    def _training_record(self, version: Version, record: Record) -> Record:
        """Return the provenance of a model, or of the model behind an evaluation. It is empty for other results."""
        match version.artifact.relative_to(self._layout.root).parts:
            case ["experiments", *_]:
                return record
            case ["evaluations", experiment, replicate, *_]:
                key = f"experiments/{experiment}/{replicate}/{WEIGHTS}"
                weights = ledger.find_content(self._layout.root / key, record.get("inputs", {}).get(key, ""))
                return _read_record(weights) if weights else {}
        return {}

    def _describe_switch(self, artifact: Path, training: Record) -> str:
        experiment = artifact.relative_to(self._layout.root).parts[1]
        try:
            # A released checkpoint has only the first seed of its experiment.
            return describe_switch(self._plans[0].plan.replicate(experiment), training) if training else ""
        except UserError:
            return ""


def _named_paths(value: object) -> Iterator[Path]:
    """Yield the real path of every string in a configuration that could be a path."""
    if isinstance(value, dict | list | tuple):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _named_paths(item)
    elif isinstance(value, str) and "/" in value:
        yield Path(os.path.realpath(os.path.expanduser(value)))  # noqa: PTH111 (Path raises for an unknown user)


def _describe_replacement(record: Record, current: Record) -> str:
    """Say how the current version of an artifact differs from a stored one."""
    if not record or not current:
        return "superseded"
    # The description of a training's job names its inputs better than the provenance does, which hashes the clips.
    if "job" in record and "job" in current:
        changes = describe_changes(record["job"]["description"], current["job"]["description"])
    else:
        changes = describe_changes(record, current)
    return f"replaced by the current version ({changes or 'computed again with the same settings'})"


def files_to_delete(shard: Version) -> list[Path]:
    """List the files that the workflow has written for one version of a shard."""
    if shard.path.is_dir():
        paths = [path for path in shard.path.rglob("*") if path.name in JOURNAL_FILES]
    elif shard.name:
        paths = ledger.files_of(shard.path)
    else:
        paths = [*ledger.files_of(shard.path), lock_path(shard.path)]
    return [path for path in paths if path.is_file()]

"""Whether what exists is what the configuration asks for: by the records in the artifacts, not by files' times.

Snakemake decides by times, and by a memory of parameters and code in ``.snakemake`` of one working folder. Output that
was copied to another clone has neither. So each artifact's record (its parameters, code and the contents that it was
made from) is compared with the plan when a workflow starts, and the times are set to what the comparison says: an
artifact that differs gets an old time and leaves Snakemake's memory, so that it is made again; one that agrees is never
older than what it was made from, so that Snakemake leaves it alone. No artifact is changed or deleted.
"""

import os
from base64 import urlsafe_b64encode
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.fingerprint import code_fingerprint
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.records import Record, content_digest, read_record
from pipeline_lib.artifacts.sealing import DamageError
from pipeline_lib.errors import UserError
from pipeline_lib.plain_data import parse_json
from pipeline_lib.planning.expectations import Expectations, Expected
from pipeline_lib.planning.plan import Plan
from pipeline_lib.planning.sharding import remember_shards

FLAGS = ("videos", "manifest")
"""What may have no input but a flag."""

OLD = 1.0
"""The time, seconds since 1970, of an artifact that has to be made again."""


@dataclass(frozen=True)
class Stale:
    """An artifact that is made again, and why; ``is_kept`` if its time cannot be set, so that Snakemake keeps it."""

    artifact: Path
    reason: str
    is_kept: bool = False


class Reconciliation:
    """Compares artifacts with the plan; the content of each file is asked for once.

    Args:
        layout: of the output root.
    """

    def __init__(self, layout: Layout) -> None:
        self.layout = layout
        self.accepted = _read_accepted(layout.accepted())
        self._contents: dict[Path, str | None] = {}
        self._fingerprints: dict[tuple[str, ...], str] = {}
        self._lists: dict[tuple[Any, ...], str | None] = {}

    def _content(self, path: Path) -> str | None:
        if path not in self._contents:
            try:
                self._contents[path] = content_digest(path)
            except (OSError, DamageError):
                # What is damaged is made first, like what is missing.
                self._contents[path] = None
        return self._contents[path]

    def _fingerprint(self, modules: tuple[str, ...]) -> str:
        if modules not in self._fingerprints:
            self._fingerprints[modules] = code_fingerprint(modules)
        return self._fingerprints[modules]

    def difference(self, expected: Expected) -> str | None:
        """Why an artifact is not what the plan wants, or None."""
        record = read_record(expected.carrier)
        if record is None:
            return "its record is damaged, or of an earlier version"
        if "parameters" not in record:
            return None
        found: str | None
        if record.get("code") != self._fingerprint(expected.modules):
            found = "the code of its stage has changed"
        else:
            found = next(differences(record["parameters"], expected.parameters), None)
            found = found or self._changed_input(expected, record) or expected.changed
            if found is None and self._other_lists(expected, record):
                found = "the manifest has changed, and with it the videos or the classes that it is trained on"
        key = self.layout.key(expected.carrier) or ""
        return None if found is None or self.accepted.get(key) == self.identity(expected, record) else found

    def identity(self, expected: Expected, record: Record) -> str:
        """Digest of all that an artifact is compared with, and of what it is: what a user accepts as equivalent."""
        inputs = {key: self._now(key, expected.reads) for key in record.get("inputs", {}) if self.layout.owns(key)}
        now = [self._fingerprint(expected.modules), dict(expected.parameters), inputs, dict(expected.outside or {})]
        lists = self._other_lists(expected, record)
        now += [lists] if lists else []
        return digest([now, record.get("digest")])

    def _changed_input(self, expected: Expected, record: Record) -> str | None:
        outside = expected.outside
        for key, was in record.get("inputs", {}).items():
            if not self.layout.owns(key):
                if outside is not None and key in outside and outside[key] != was:
                    return f"{key} has changed"
                # A file may have another name now, but not another content.
                if outside is not None and was not in outside.values():
                    return f"{key} is read no longer"
            elif self._now(key, expected.reads) not in (None, was):
                return f"{key} has changed"
        return None

    def _other_lists(self, expected: Expected, record: Record) -> dict[str, str | None]:
        """The lists of videos that a training would read now, as far as they are not those that it has read.

        Its record names the manifest beside its inputs, because a manifest also changes with videos that the training
        does not read. So the lists are made, which takes seconds, only if the manifest has another content.
        """
        beside = record.get("beside", {}).items()
        if not expected.lists or all(self._now(key, expected.reads) in (None, was) for key, was in beside):
            return {}
        now = {name: self._list(made_with) for name, made_with in expected.lists.items()}
        return {name: value for name, value in now.items() if record["parameters"].get(name) != value}

    def _list(self, made_with: tuple[Any, ...]) -> str | None:
        """Digest of a list of videos as it is now; None if it cannot be made, which its training says."""
        if made_with not in self._lists:
            # Imported here, because pandas takes a second.
            from pipeline_lib.clips.index import build_index

            self._lists[made_with] = None
            with suppress(UserError):
                self._lists[made_with] = build_index(self.layout, *made_with).digest
        return self._lists[made_with]

    def _now(self, key: str, reads: Iterable[Path]) -> str | None:
        """Digest of an input as it is; None if a part of it is missing, which is then made first."""
        if "*" not in key:
            return self._content(self.layout.root / key)
        # Only the shards that are read: others may be left over from a larger number of shards.
        paths = [path for path in reads if fnmatch(self.layout.key(path) or "", key)]
        contents = {path.name: self._content(path) for path in paths}
        return None if None in contents.values() or not contents else digest(contents)


def differences(was: Any, now: Any, key: str = "") -> Iterator[str]:
    """Values that the plan knows and a record has otherwise: ``objective.weight was 100.0, is 1.0``."""
    if isinstance(now, Mapping) and isinstance(was, Mapping):
        # A record has parameters of its own beside the plan's. Inside these, what the plan lacks was taken away.
        for name in dict.fromkeys([*now, *(was if key else ())]):
            yield from differences(was.get(name), now.get(name), f"{key}.{name}" if key else str(name))
    elif was != now:
        yield f"{key} was {_short(was)}, is {_short(now)}"


def _short(value: Any) -> str:
    text = str(value)
    return text if len(text) <= 60 else f"{text[:57]}…"


def _read_accepted(path: Path) -> dict[str, str]:
    """What a user has said to be equivalent to what the configuration asks for: key of an artifact → identity."""
    try:
        found = parse_json(path.read_text(encoding="utf-8"))
        return {str(key): str(value) for key, value in found.items()}
    except (OSError, ValueError, AttributeError):
        return {}


def add_flags(plan: Plan) -> None:
    """Make the flags that are missing: Snakemake can plan nothing without them."""
    for flag in _flags(plan):
        with suppress(OSError):
            if not flag.exists():
                flag.parent.mkdir(parents=True, exist_ok=True)
                flag.touch()
                _set_time(flag, OLD)


def _flags(plan: Plan) -> list[Path]:
    return [plan.layout.flag(what, name) for name in plan.configuration.datasets for what in FLAGS]


def reconcile(plan: Plan, accepted: Set[Path] = frozenset()) -> list[Stale]:
    """Set the times of what exists to what its record says, and return what has to be made again.

    An artifact that has to be made again does not count for those behind it: Snakemake looks at these when it is made.

    Args:
        plan: of the configuration.
        accepted: artifacts of which the user says that they are equivalent to what the configuration asks for
            (``snakemake --touch TARGET``). It is remembered beside the artifacts until something changes again.

    Raises:
        UserError: a part of the configuration cannot be planned.
    """
    reconciliation = Reconciliation(plan.layout)
    found = []
    for name in plan.configuration.datasets:
        remember_shards(plan.layout, name)
    add_flags(plan)
    for flag in _flags(plan):
        _set_time(flag, OLD)
    for expected in Expectations(plan):
        reason = reconciliation.difference(expected)
        record = read_record(expected.carrier)
        if reason is not None and record is not None and not accepted.isdisjoint(expected.files):
            reconciliation.accepted[plan.layout.key(expected.carrier) or ""] = reconciliation.identity(expected, record)
        elif reason is not None:
            is_marked = expected.flag is not None and _set_time(expected.flag, None)
            for path in expected.files:
                is_marked |= _set_time(path, OLD)
                _forget(path)
            found.append(Stale(expected.carrier, reason, not is_marked))
        elif record is not None:
            _not_older_than(expected.files, expected.reads)
            for path in expected.files:
                _is_whole(path)
    if accepted:
        with suppress(OSError):
            write_json(plan.layout.accepted(), dict(sorted(reconciliation.accepted.items())))
    return found


def keep_what_agrees(plan: Plan) -> None:
    """Make what agrees with its record and with what it is made from as new as that, and leave everything else.

    A manifest that is made again has new files, also where it says the same: videos that lie elsewhere now, another
    limit of rejects, an importer that was edited.

    Raises:
        UserError: a part of the configuration cannot be planned.
    """
    reconciliation = Reconciliation(plan.layout)
    for expected in Expectations(plan):
        if reconciliation.difference(expected) is None:
            _not_older_than(expected.files, expected.reads)


def _set_time(path: Path, seconds: float | None) -> bool:
    """Set a file's time (None: now), and say whether that went: only its owner may, and not on a read-only disk."""
    try:
        os.utime(path, None if seconds is None else (seconds, seconds))
    except OSError:
        return False
    return True


def _forget(artifact: Path) -> None:
    """Take an artifact out of Snakemake's memory, which lies in the working folder.

    Snakemake passes over a newer input that is small and has the content that it remembers: new videos would not count,
    and a damaged artifact would stay.
    """
    with suppress(OSError):
        _memory("metadata", artifact).unlink()


def _is_whole(artifact: Path) -> None:
    """Tell Snakemake that an artifact is complete, whether it saw it finish or not.

    A stage that outlives a killed Snakemake may finish before the next one starts. That one would delete what it made,
    weeks of training perhaps, and make it again.
    """
    with suppress(OSError):
        _memory("incomplete", artifact).unlink()


def _memory(kind: str, artifact: Path) -> Path:
    """Where Snakemake remembers something of an artifact."""
    name = urlsafe_b64encode(os.fsencode(artifact)).decode()
    # As Snakemake names the file (snakemake/persistence/file.py, _record_path): a long name is cut into folders.
    *folders, last = [name[start : start + 254] for start in range(0, len(name), 254)]
    return Path(".snakemake", kind, *(f"@{folder}" for folder in folders), last)


def _not_older_than(files: Sequence[Path], reads: Iterable[Path]) -> None:
    times = [path.stat().st_mtime_ns for path in reads if path.exists()]
    newest = max(times, default=0)
    for path in files:
        with suppress(OSError):
            if path.stat().st_mtime_ns < newest:
                os.utime(path, ns=(newest, newest))


def described(stale: Sequence[Stale], layout: Layout) -> str:
    """What is made again and why, and what should be and is not; empty if there is nothing."""
    heads = {
        False: "Made again where a target needs it, because it is not what the configuration asks for:",
        True: (
            "Kept, although it is not what the configuration asks for, because only its owner can mark it: delete it, "
            "name it behind --forcerun, or set another `output`:"
        ),
    }
    lines = []
    for is_kept, head in heads.items():
        chosen = [one for one in stale if one.is_kept == is_kept]
        lines += [head, *_by_reason(chosen, layout)] if chosen else []
    return "\n".join(lines)


def _by_reason(stale: Sequence[Stale], layout: Layout, most: int = 12) -> list[str]:
    """A line for each artifact and its reason, equal reasons of one folder together."""
    groups: dict[tuple[str, str], list[str]] = {}
    for one in stale:
        key = layout.key(one.artifact) or one.artifact.name
        folder = key.rpartition("/")[0]
        place = folder if one.artifact.suffix in (".h5", ".parquet") and "evaluations" not in key else key
        groups.setdefault((place, one.reason), []).append(key)
    lines = [
        f"  {place}{f' ({len(keys)} shards)' if len(keys) > 1 else ''}: {reason}"
        for (place, reason), keys in groups.items()
    ]
    return lines if len(lines) <= most else [*lines[:most], f"  … and {len(lines) - most} more"]

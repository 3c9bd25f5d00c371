"""Read and write the folder ``codings/`` of a run, which holds the current state of all work done on the page.

Nothing is replayed. A step rewrites only the records that it changes, so its cost does not depend on the size of the
study. The subfolder ``history/`` serves for auditing, and no result is computed from it.
"""

import json
import os
import re
import secrets
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from pydantic import TypeAdapter, ValidationError

from flowdistill.study.codings.file_format import (
    RECORD,
    SETTINGS_KEY,
    Record,
    RecordKey,
    Settings,
    VideoRecord,
    file_name,
)
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import check_not_in_use

HISTORY = "history"
_JOURNAL = ".journal.json"
_JOURNAL_CONTENT = TypeAdapter(dict[str, str | None])
_FILE_NAME = re.compile(r"[^./\\:\x00][^/\\:\x00]*\.json")
_NO_SETTINGS = Settings()
_MAX_UNDO_STEPS = 1000


class _File(NamedTuple):
    """A file as it was last read. ``signature`` changes whenever the file does."""

    signature: object
    digest: str
    record: Record


@dataclass
class Step:
    """The changes that are saved, and undone, together.

    Attributes:
        id: A random number, so that the steps of different sessions never share one.
        author: The person who makes the changes.
        before: The previous state of each changed record, which is None for a new one.
        after: The new state of each changed record, which is None for a deleted one.
        notes: The entries for the history.
        discarded: The records of which the history keeps a copy.
    """

    id: int
    author: str
    before: dict[RecordKey, Record | None] = field(default_factory=dict)
    after: dict[RecordKey, Record | None] = field(default_factory=dict)
    notes: list[Mapping[str, object]] = field(default_factory=list)
    discarded: list[Record] = field(default_factory=list)


def _parse(path: Path, content: bytes, signature: object) -> _File:
    try:
        record = RECORD.validate_json(content.removeprefix(b"\xef\xbb\xbf"))
    except ValidationError as error:
        problem = error.errors()[0]
        place = ".".join(map(str, problem["loc"][1:]))
        raise UserError(
            f"{path} is not a valid coding ({place or 'file'}: {problem['msg']}). Correct it, restore it from a "
            "backup, or move it out of that folder."
        ) from None
    return _File(signature, digest(content.decode()), record)


class CodingStore:
    """The records of a run. Several threads and processes may use one folder at the same time.

    Args:
        folder: The folder ``codings/``, which need not exist. None gives a store without any record. Links in it are
            refused when the run is opened (see ``runs.trust``).

    Attributes:
        records: The current records. They are immutable, and a record that has not changed keeps its identity.
        lock: Excludes other threads. Hold it to read several values that must be consistent.
    """

    def __init__(self, folder: Path | str | None) -> None:
        self._folder = Path(folder) if folder else None
        self.records: dict[RecordKey, Record] = {}
        self.lock = threading.RLock()
        self._files: dict[str, _File] = {}
        self._names: dict[RecordKey, list[str]] = {}
        self._journal: dict[str, str | None] = {}
        self._session = secrets.token_hex(6)
        self._step: Step | None = None
        self._steps: dict[int, Step] = {}
        self.refresh()

    @property
    def folder(self) -> Path:
        """The folder of the records."""
        assert self._folder is not None
        return self._folder

    @property
    def settings(self) -> Settings:
        """The classes and the other choices that concern the whole study."""
        settings = self.records.get(SETTINGS_KEY)
        return settings if isinstance(settings, Settings) else _NO_SETTINGS

    @property
    def video_records(self) -> list[VideoRecord]:
        """The records of clips and recordings."""
        return [record for record in self.records.values() if not isinstance(record, Settings)]

    @property
    def digest(self) -> str:
        """A digest of all records."""
        return digest(sorted(file.digest for file in self._files.values()))

    def refresh(self) -> None:
        """Read the files that have changed since the last call.

        Raises:
            UserError: If a file is invalid, or if two files hold different versions of one record.
        """
        with self.lock:
            if self._folder is None or self._step is not None:
                return
            files = self._read_files()
            if files.keys() != self._files.keys() or any(files[name] is not self._files[name] for name in files):
                self._index(files)

    def _read_files(self) -> dict[str, _File]:
        files = {}
        for entry in list(os.scandir(self.folder)) if self.folder.is_dir() else ():
            if not _FILE_NAME.fullmatch(entry.name) or not entry.is_file():
                continue
            # Another process may delete the file at any moment.
            with suppress(FileNotFoundError):
                # On Windows, `entry.stat()` has no file ID, and would miss a quick replacement of the same size.
                status = Path(entry.path).stat()
                signature = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
                file = self._files.get(entry.name)
                if file is None or file.signature != signature:
                    file = _parse(Path(entry.path), Path(entry.path).read_bytes(), signature)
                files[entry.name] = file

        self._journal = self._read_journal()
        for name, text in self._journal.items():
            files.pop(name, None)
            if text is not None:
                files[name] = _parse(self.folder / _JOURNAL, text.encode(), None)
        return files

    def _read_journal(self) -> dict[str, str | None]:
        """Read the files of a step that was saved but may not have been written out. None marks a deleted file."""
        path = self.folder / _JOURNAL
        try:
            journal = _JOURNAL_CONTENT.validate_json(path.read_bytes()) if path.is_file() else {}
        except FileNotFoundError:
            return {}
        except ValidationError:
            journal = {"": None}
        if not all(map(_FILE_NAME.fullmatch, journal)):
            raise UserError(f"{path} is damaged. Delete it, and then check the most recent edit.")
        return journal

    def _index(self, files: dict[str, _File]) -> None:
        """Choose the file of each record. A file manager or a sync service may have left a second copy of one."""
        names: dict[RecordKey, list[str]] = {}
        for name in sorted(files):
            record = files[name].record
            names.setdefault(record.key, []).append(name)
            other_name = names[record.key][0]
            if not record.has_same_content(files[other_name].record):
                raise UserError(
                    f"{other_name} and {name} in {self.folder} are different versions of {record.title}. Move the "
                    "one that you do not want out of that folder."
                )
        self._files = files
        self._names = names
        self.records = {key: files[copies[0]].record for key, copies in names.items()}

    @contextmanager
    def transaction(self, author: str) -> Iterator[Step]:
        """Lock the folder, and save everything that the block passes to ``put`` as one step.

        When the block has ended, the step is on disk. After an error or a crash, either all of it is saved or none.
        """
        with self.lock, artifact_lock(self.folder):
            self.refresh()
            if self._journal:
                self._write_out(self._journal)

            previous = self.records
            step = self._step = Step(1 + secrets.randbits(40), author)
            try:
                yield step
                self._commit(step)
            except BaseException:
                self.records = previous
                raise
            finally:
                self._step = None

            self._steps[step.id] = step
            if len(self._steps) > _MAX_UNDO_STEPS:
                del self._steps[next(iter(self._steps))]

    def put(self, *records: Record) -> None:
        """Change records as part of the current transaction, and record who did so."""
        assert self._step is not None
        now = datetime.now(UTC).isoformat(timespec="milliseconds")
        stamped = {}
        for record in records:
            history = {
                "authors": tuple(dict.fromkeys(filter(None, [*record.authors, self._step.author]))),
                "created": record.created or now,
                "edited": now,
                "step": self._step.id,
            }
            stamped[record.key] = record.model_copy(update=history)
        self.replace(stamped)

    def replace(self, records: Mapping[RecordKey, Record | None]) -> None:
        """Store records exactly as they are, as part of the current transaction. None deletes a record."""
        assert self._step is not None
        for key, record in records.items():
            self._step.before.setdefault(key, self.records.get(key))
            self._step.after[key] = record
        self.records = {key: record for key, record in (self.records | dict(records)).items() if record is not None}

    def archive(self, records: Iterable[Record]) -> None:
        """Keep a copy of records that are about to be discarded, so that hand coding is never lost."""
        assert self._step is not None
        self._step.discarded += records

    def _commit(self, step: Step) -> None:
        contents: dict[str, str | None] = {}
        for key, record in step.after.items():
            # A second copy of the file would otherwise become a different version.
            contents |= dict.fromkeys(self._names.get(key, ()))
            if record is not None:
                name = self._names[key][0] if key in self._names else file_name(record)
                if name in self._files and self._files[name].record.key != key:
                    name = f"{secrets.token_hex(3)}-{name}"
                contents[name] = record.to_json().decode()

        history = self.folder / HISTORY
        for record in step.discarded:
            write_bytes(
                history / f"{datetime.now():%Y%m%d}-{secrets.token_hex(3)}-{file_name(record)}", record.to_json()
            )
        for name in contents:
            check_not_in_use(self.folder / name)
        if len(contents) > 1:
            # Writing the journal is the single atomic operation that saves the step.
            write_bytes(self.folder / _JOURNAL, _JOURNAL_CONTENT.dump_json(contents))
        self._write_out(contents)
        self._index(self._read_files())

        # The step is already saved, so a failure here must not be reported as a failure to save.
        with suppress(OSError):
            history.mkdir(parents=True, exist_ok=True)
            stamp = {"time": datetime.now().astimezone().isoformat(timespec="seconds"), "author": step.author}
            # The name is random, so a copied run cannot have prepared a link under it.
            with (history / f"{self._session}.jsonl").open("a", encoding="utf-8") as file:
                for note in step.notes:
                    file.write(json.dumps({"step": step.id, **stamp, **note}, ensure_ascii=False) + "\n")

    def _write_out(self, contents: Mapping[str, str | None]) -> None:
        for name, text in contents.items():
            if text is None:
                (self.folder / name).unlink(missing_ok=True)
            else:
                write_bytes(self.folder / name, text.encode())
        (self.folder / _JOURNAL).unlink(missing_ok=True)

    def revert(self, id: int, author: str, action: str) -> None:
        """Undo or redo a step that was saved through this object.

        Args:
            id: The id of the step.
            author: The person who asks for it.
            action: ``undo`` or ``redo``.

        Raises:
            UserError: If the step is somebody else's, or if its records have been changed since.
        """
        step = self._steps.get(id)
        if step is None or step.author != author:
            raise UserError(f"Step {id} is not one of your recent edits.")
        expected, restored = (step.after, step.before) if action == "undo" else (step.before, step.after)

        with self.transaction(author) as reversal:
            reversal.notes.append({"action": action, "of_step": id})
            for key, record in restored.items():
                current = self.records.get(key)
                if current is None or not current.has_same_content(expected[key] or current.emptied()):
                    raise UserError(f"Cannot {action} this step, because its labels have been edited since.")
                self.replace({key: record or current.emptied()})
        del self._steps[reversal.id]

"""Combine the user's label files with the stored records. This module has what clips and recordings share.

The label file owns the labels of a video until they are first edited on the page. That edit copies them into a record,
which owns them from then on. If the label file changes too, there is a ``Conflict``, which only the user can resolve.
The same holds for a class of the label file that was renamed or deleted on the page.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from flowdistill.labels.source import CONFLICT_CHECK
from flowdistill.study.codings.edits import Edit, rename_labels
from flowdistill.study.codings.file_format import (
    ClassStyle,
    CodingRecord,
    Settings,
    VideoRecord,
)
from flowdistill.study.codings.store import CodingStore
from flowdistill.temporal.colors import PALETTE
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.datasets.schema import Finding
from pipeline_lib.utils.errors import first_few

CLASS_KEYS = "1234567890qwyahkz"
"""The default keyboard shortcuts of classes. No command of the review page uses these keys."""
MISSING_CLASS_WARNING = (
    "Labels from `review` use classes that your label files do not have: {}. If you renamed a class, run `flowdistill "
    "review`, and click Resolve to choose its new name or to keep it as a separate class."
)
CONFLICT_REFUSAL = "These labels have also changed in the label file. First choose which version to keep."
_UNUSED_WARNING = (
    "Some labels from `review` are not used, because their video, region or clip is not part of the study: {}. They "
    "apply again when it is back. If you have converted a video, pass `--accept-replacement NAME=FILE` to `fit`."
)
_CONFLICT_ERROR = (
    "Labels were changed both in your label file and in `review`: {}. To compare the two versions and choose, run "
    "`flowdistill resolve RUN`."
)


class Conflict(NamedTuple):
    """Labels that have changed both in the label file and on the page.

    Attributes:
        target: The position of the clip or recording in its ``Codings``, or None if the conflict concerns a class.
        coder: The coder whose labels have changed.
        name: The name of the clip, recording or class.
        difference: How the two versions differ.
        label: The class as the label file names it, if the conflict concerns a class.
    """

    target: int | None
    coder: str
    name: str
    difference: str
    label: str = ""

    @property
    def title(self) -> str:
        """The name together with the coder."""
        return f"{self.name} by {self.coder}" if self.coder else self.name


def assign_styles(classes: Iterable[str], chosen: dict[str, ClassStyle]) -> dict[str, ClassStyle]:
    """Keep the chosen styles of ``classes``, and give each other class the least used color and a free key."""
    classes = list(classes)
    styles = {name: style for name, style in chosen.items() if name in classes}
    for name in classes:
        if name not in styles:
            colors = [style.color for style in styles.values()]
            keys = {style.key for style in styles.values()}
            free_key = next((key for key in CLASS_KEYS if key not in keys), "")
            styles[name] = ClassStyle(color=min(PALETTE, key=colors.count), key=free_key)
    return styles


def _followed(names: dict[str, str], label: str, name: str) -> dict[str, str]:
    """Update a mapping from former to current names after the class ``label`` has been renamed."""
    updated = {former: name if current == label else current for former, current in names.items()}
    return {former: current for former, current in updated.items() if former != current}


class Codings(ABC):
    """The current labels of a run. A target is the position of a clip or recording in the list of the subclass.

    Args:
        store: The records of the run.
        listed_labels: The class of each label in the user's files, and a description of that label that stays the same
            when the videos are moved or compressed.
    """

    def __init__(self, store: CodingStore, listed_labels: Iterable[tuple[str, str]]) -> None:
        self.store = store
        descriptions = defaultdict(list)
        for label, description in listed_labels:
            descriptions[label].append(description)
        self._listed_classes = sorted(descriptions)
        self._listed_digests = {label: digest(sorted(texts))[:16] for label, texts in descriptions.items()}
        self._used_classes: dict[object, tuple[VideoRecord, set[str]]] = {}
        self._styles: tuple[object, dict[str, ClassStyle]] = (None, {})

    @abstractmethod
    def _edit(self, target: int, steps: Sequence[Sequence[Edit]]) -> None:
        """Apply consecutive steps of one coder to one target, and put the result into the store."""

    @abstractmethod
    def _is_used(self, record: VideoRecord) -> bool:
        """Return whether a record belongs to any target."""

    @abstractmethod
    def _target_conflicts(self) -> list[Conflict]:
        """List the targets whose labels have changed both in the label file and on the page."""

    @abstractmethod
    def revision(self, target: int, coder: str | None = None) -> int:
        """Return a number that changes with every edit of a target, or of one coder's labels for it."""

    def conflicts(self) -> list[Conflict]:
        """List the classes and the targets that have changed both in the label file and on the page."""
        settings = self.store.settings
        conflicts = []
        for label, name in settings.renamed.items():
            if label in self._listed_digests and self._listed_digests[label] != settings.renamed_digests.get(label):
                change = f"renamed it to {name}" if name else "deleted it"
                difference = (
                    f"the page has {change}, and its labels in the label file have changed since; if you make the "
                    "page's change in that file too, you are not asked again"
                )
                conflicts.append(Conflict(None, "", f"The class {label}", difference, label))
        return conflicts + self._target_conflicts()

    @property
    def file_classes(self) -> tuple[str, ...]:
        """The classes of the label files, under the names that the page has given them."""
        return rename_labels(self._listed_classes, self.store.settings.renamed)

    @property
    def styles(self) -> dict[str, ClassStyle]:
        """All classes in the order of their creation. A class keeps its style when any class is renamed or deleted."""
        records, styles = self._styles
        if records is not self.store.records:
            settings = self.store.settings
            styles = assign_styles([*self.file_classes, *settings.defined, *self.missing_classes()], settings.styles)
            self._styles = (self.store.records, styles)
        return styles

    @property
    def classes(self) -> list[str]:
        """The names of all classes."""
        return list(self.styles)

    def missing_classes(self) -> list[str]:
        """List the classes that the records took from a label file which no longer has them."""
        used: set[str] = set()
        for key, record in self.store.records.items():
            if isinstance(record, Settings):
                continue
            if self._used_classes.get(key, [None])[0] is not record:
                self._used_classes[key] = (record, record.used_classes)
            used |= self._used_classes[key][1]
        return sorted(used.difference(self.file_classes, self.store.settings.defined))

    def current_names(self, labels: Iterable[str]) -> dict[str, str]:
        """Map a model's classes to their current names. Deleted classes are left out."""
        styles = self.styles
        former_names = self.store.settings.former_names
        names = {label: label if label in styles else former_names.get(label, "") for label in labels}
        return {label: name for label, name in names.items() if name in styles}

    def unused_records(self) -> list[VideoRecord]:
        """List the records with labels whose video is not part of the study."""
        return [record for record in self.store.video_records if not self._is_used(record) and record.has_labels]

    def warnings(self) -> list[str]:
        """Describe the stored labels that have no effect."""
        titles = [record.title for record in self.unused_records()]
        return [_UNUSED_WARNING.format(first_few(titles))] if titles else []

    def errors(self) -> list[str]:
        """Explain that there are ``conflicts``, if there are any."""
        titles = [conflict.title for conflict in self.conflicts()]
        return [_CONFLICT_ERROR.format(first_few(titles))] if titles else []

    def findings(self) -> list[Finding]:
        """Return the ``errors`` as findings, which let ``review`` open a run on which ``fit`` refuses to train."""
        return [Finding(CONFLICT_CHECK, "warning", error, 0, "") for error in self.errors()]

    def apply(self, steps: Iterable[Sequence[tuple[int | None, Edit]]]) -> None:
        """Apply steps within a transaction of the store.

        Args:
            steps: The edits of each step, each with its target. The target of an edit of the whole study is None.
        """
        pending: dict[tuple[int, str], dict[int, list[Edit]]] = defaultdict(lambda: defaultdict(list))

        def flush() -> None:
            for (target, _), edits_by_step in pending.items():
                self._edit(target, list(edits_by_step.values()))
            pending.clear()

        for number, step in enumerate(steps):
            for target, edit in step:
                if target is None:
                    flush()
                    self._edit_study(edit)
                    continue
                if edit.action in ("label", "add", "reviewed"):
                    for label in edit.labels:
                        if label not in self.styles:
                            flush()
                            self._edit_study(Edit(action="define", label=label))
                pending[target, edit.coder][number].append(edit)
        flush()

    def _edit_study(self, edit: Edit) -> None:
        settings = self.store.settings
        styles = dict(self.styles)
        changes: dict[str, object] = {}
        if edit.action == "train":
            changes["training_coder"] = edit.name
        elif edit.action == "define" and edit.label not in (*self.file_classes, *settings.defined):
            changes["defined"] = (*settings.defined, edit.label)
            styles = assign_styles([*styles, edit.label], styles)
        elif edit.action == "key" and edit.label in styles:
            # If another class has this key, the two classes swap keys.
            for name, style in styles.items():
                if edit.name and style.key == edit.name:
                    styles[name] = style.model_copy(update={"key": styles[edit.label].key})
            styles[edit.label] = styles[edit.label].model_copy(update={"key": edit.name})
        elif edit.action == "rename" and edit.label in styles and edit.label != edit.name:
            changes = self._rename(edit.label, edit.name)
            names = rename_labels(styles, {edit.label: edit.name})
            styles = {name: styles.get(name, styles[edit.label]) for name in names}
        elif edit.action == "keep_page":
            changes["renamed_digests"] = settings.renamed_digests | {edit.label: self._listed_digests[edit.label]}
        elif edit.action == "keep_file":
            for field in ("renamed", "renamed_digests", "former_names"):
                changes[field] = {old: new for old, new in getattr(settings, field).items() if old != edit.label}
        self.store.put(settings.model_copy(update={"styles": styles, **changes}))

    def _rename(self, label: str, name: str) -> dict[str, object]:
        """Rename a class in all records, and return the changes of the settings."""
        settings = self.store.settings
        is_missing = label in self.missing_classes()
        records = {}
        for record in self.store.video_records:
            if is_missing and isinstance(record, CodingRecord) and label in record.classes:
                # The label file has renamed the class. It only seemed unknown under its new name.
                marks = tuple(mark for mark in record.marks if (mark.kind, mark.label) != ("unscored", name))
                record = record.model_copy(update={"marks": marks})
            renamed = record.renamed({label: name})
            if renamed != record:
                records[record.key] = renamed
        self.store.replace(records)

        listed = {listed: settings.renamed.get(listed, listed) for listed in self._listed_classes}
        defined = (*settings.defined, label) if is_missing and name not in self.file_classes else settings.defined
        new_names = _followed(settings.renamed | listed, label, name)
        digests = self._listed_digests | settings.renamed_digests
        return {
            "defined": rename_labels(defined, {label: name}),
            "renamed": new_names,
            "renamed_digests": {former: digests.get(former, "") for former in new_names},
            "former_names": _followed(settings.former_names | {label: label}, label, name),
        }

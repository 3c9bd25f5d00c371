"""Choose and rename the classes of a user's table of labels (``--classes``)."""

from collections.abc import Collection, Iterable

from pipeline_lib.datasets.reserved_labels import ANNOTATED, BACKGROUND, UNSCORED
from pipeline_lib.datasets.schema import LabelNotes
from pipeline_lib.utils.errors import UserError, first_few


class ClassMap:
    """Maps the labels or columns of a table to classes, ignoring case.

    Args:
        entries: ``NAME`` keeps a name, ``NAME=CLASS`` renames it, ``NAME=`` drops it, and ``*`` keeps all others.
            Without any entry, all names are kept.
    """

    def __init__(self, entries: Collection[str] = ()) -> None:
        self.keeps_others = not entries or "*" in entries
        self._classes = {}
        for entry in entries:
            name, separator, renamed = map(str.strip, entry.partition("="))
            if name != "*":
                self._classes[name.casefold()] = renamed if separator else name

    def __bool__(self) -> bool:
        return bool(self._classes)

    def __contains__(self, name: str) -> bool:
        return name.casefold() in self._classes

    @property
    def declared(self) -> set[str]:
        """The classes that the entries name."""
        return set(self._classes.values())

    def rename(self, label: str) -> str:
        """Return the class of a label, or "" if it is dropped."""
        if label.startswith(UNSCORED):
            renamed = self.rename(label.removeprefix(UNSCORED))
            return UNSCORED + renamed if renamed else ""
        is_kept = self.keeps_others or label in (ANNOTATED, BACKGROUND)
        return self._classes.get(label.casefold(), label if is_kept else "")

    def check(self, labels: Iterable[str], notes: LabelNotes) -> None:
        """Raise ``UserError`` if an entry matches no label, and warn about labels that match no entry."""
        names = sorted({label.removeprefix(UNSCORED) for label in labels} - {"", ANNOTATED})
        unknown = sorted(self._classes.keys() - {name.casefold() for name in names})
        if unknown:
            raise UserError(f"--classes: the labels have no {', '.join(unknown)}, only {first_few(names, 30)}.")
        for name in names:
            if name not in self and not self.rename(name):
                notes.warn("Labels that --classes does not name are left out: {}. Add * to keep them.", name)


ALL_CLASSES = ClassMap()

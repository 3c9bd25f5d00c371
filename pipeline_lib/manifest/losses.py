"""Describe the videos that a dataset has lost, and decide whether the user has to confirm the loss.

The workflow and ``fit`` both count from the last confirmation, so that repeated small purges add up.
"""

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from pipeline_lib.utils.errors import first_few

# Deleting a file along with its row, or from a class folder, is the way to remove a video. A few are taken as intended.
_ALWAYS_TOLERATED = 2
_MAX_FRACTION = 0.05
_MAX_VIDEOS = 100
_MAX_FRACTION_OF_CLASS = 0.25
_MAX_LISTED_CLASSES = 20


@dataclass(frozen=True)
class Losses:
    """The videos that are no longer usable, among all that a dataset has had since the user last confirmed a loss.

    Attributes:
        labels: The classes of every video, including the lost ones, by ID.
        gone: The videos whose files have disappeared.
        changed: The videos whose files have changed, and are not known to be usable.
    """

    labels: Mapping[str, Sequence[str]]
    gone: Sequence[str]
    changed: Sequence[str] = ()

    @property
    def ids(self) -> list[str]:
        """All lost videos."""
        return [*self.gone, *self.changed]

    @property
    def needs_confirmation(self) -> bool:
        """Whether the dataset has lost too many videos, a large part of a class, or a whole class."""
        sizes = self._count_by_class(self.labels)
        for label, num_lost in self._count_by_class(self.ids).items():
            if num_lost == sizes[label] or num_lost > max(1, _MAX_FRACTION_OF_CLASS * sizes[label]):
                return True
        limit = min(_MAX_FRACTION * len(self.labels), _MAX_VIDEOS)
        return len(self.ids) > max(_ALWAYS_TOLERATED, limit)

    def describe(self, dataset: str) -> str:
        """Say how many videos of which classes are lost, or return "" if none is."""
        sentences = []
        if self.gone:
            sentences.append(f"Videos of {dataset} have disappeared: {self._summarize(self.gone)}.")
        if self.changed:
            sentences.append(f"Videos of {dataset} have changed, and may be damaged: {self._summarize(self.changed)}.")
        return " ".join(sentences)

    def _count_by_class(self, ids: Iterable[str]) -> Counter[str]:
        return Counter(label for id in ids for label in self.labels[id])

    def _summarize(self, ids: Sequence[str]) -> str:
        counts = self._count_by_class(ids)
        sizes = self._count_by_class(self.labels)
        classes = []
        for label in sorted(counts, key=lambda label: (-counts[label] / sizes[label], label)):
            note = ", the whole class" if counts[label] == sizes[label] else ""
            classes.append(f"{label} ({counts[label]} of {sizes[label]}{note})")

        text = f"{len(ids)} of {len(self.labels)} ({first_few(ids, 3)})"
        return f"{text}, from {first_few(classes, _MAX_LISTED_CLASSES, ', ')}" if classes else text

"""Detection of classes that occur only in train or only in validation, usually because of a misspelling."""

import difflib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from pipeline_lib.data.datasets.text_files import composed

_LISTS = ("train", "validation")
# Above this, pairwise fuzzy matching takes seconds.
_MAX_COMPARED = 1000


def _letters(name: str) -> str:
    """Casefold a name and keep only its alphanumeric characters."""
    return "".join(character for character in composed(name).casefold() if character.isalnum())


def one_sided_classes(rows: Iterable[tuple[str, Sequence[str]]]) -> dict[str, dict[str, str]]:
    """Find the classes that have no usable video in train or none in validation.

    Args:
        rows: Subset and labels of each usable video in one split.

    Returns:
        Subset → class missing from it → most similar class that occurs only in that subset ("" if none is similar).
            Empty if either subset has no videos.
    """
    classes: dict[str, set[str]] = defaultdict(set)
    for subset, labels in rows:
        classes[subset].update(labels)
    if not all(classes[subset] for subset in _LISTS):
        return {}
    missing_by_subset = {}
    for subset, other in (_LISTS, _LISTS[::-1]):
        missing = sorted(classes[other] - classes[subset])
        if missing:
            missing_by_subset[subset] = _nearest(missing, sorted(classes[subset] - classes[other]))
    return missing_by_subset


def _nearest(names: Sequence[str], candidates: Sequence[str]) -> dict[str, str]:
    by_letters = {_letters(name): name for name in candidates}
    compared = list(by_letters) if max(len(names), len(candidates)) <= _MAX_COMPARED else []
    closest = {}
    for name in names:
        letters = _letters(name)
        close = [letters] if letters in by_letters else difflib.get_close_matches(letters, compared, 1, 0.8)
        closest[name] = by_letters[close[0]] if close else ""
    return closest


def one_sided_lines(classes: Mapping[str, Mapping[str, Mapping[str, str]]], limit: int) -> list[str]:
    """Format warnings about classes that are missing from a subset.

    Args:
        classes: Result of :func:`one_sided_classes` for each split column (``subset_1``, …).
        limit: Maximum number of classes to name per subset.
    """
    lines = []
    for split, by_subset in classes.items():
        for subset, names in by_subset.items():
            # Put likely misspellings first.
            ordered = sorted(names, key=lambda name: (not names[name], name))
            examples = [name + (f" (there is {names[name]})" if names[name] else "") for name in ordered[:limit]]
            more = f" and {len(ordered) - limit} more" if len(ordered) > limit else ""
            plural = "class has" if len(ordered) == 1 else "classes have"
            lines.append(f"{split}: {len(ordered)} {plural} no {subset} clip: {', '.join(examples)}{more}")
    return lines

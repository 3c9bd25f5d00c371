"""What the rows of a manifest say together: how many videos are usable, why others are not, and if too many are not."""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from pipeline_lib.configuration.data import Dataset
from pipeline_lib.errors import UserError
from pipeline_lib.manifests.one_sided import one_sided_classes
from pipeline_lib.manifests.schema import ACCEPTED, MISSING, REJECTED, subset_columns


def reason_code(reason: str) -> str:
    """The part of a reason that is counted: ``too short`` of ``too short: 1 frame, 8 are needed``."""
    return reason.partition(":")[0]


def counts_of_lists(columns: dict[str, list[Any]], num_splits: int) -> dict[str, dict[str, dict[str, int]]]:
    """Split → list → status → number of a manifest's videos."""
    counts: dict[str, dict[str, dict[str, int]]] = {}
    for name in subset_columns(num_splits):
        counted = Counter(zip(columns[name], columns["status"], strict=True))
        counts[name] = {
            subset or "none": {status: counted[subset, status] for status in (ACCEPTED, REJECTED, MISSING)}
            for subset in sorted({subset for subset, _ in counted})
        }
    return counts


def counted_reasons(columns: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """How many videos of a manifest are unusable for which reason."""
    return dict(sorted(Counter(reason_code(reason) for reason in columns["reason"] if reason).items()))


def one_sided(columns: dict[str, list[Any]], num_splits: int) -> dict[str, dict[str, dict[str, str]]]:
    """Classes that only one list has, of each split in which there are such."""
    usable = [status == ACCEPTED for status in columns["status"]]
    found = {
        name: one_sided_classes(itertools.compress(zip(columns[name], columns["labels"], strict=True), usable))
        for name in subset_columns(num_splits)
    }
    return {name: classes for name, classes in found.items() if classes}


def divided_groups(columns: dict[str, list[Any]], num_splits: int) -> dict[str, list[str]]:
    """Groups (films, people, scenes) with usable videos on both lists, of each split in which there are such."""
    found = {}
    for name in subset_columns(num_splits):
        groups: dict[str, set[str]] = {"train": set(), "validation": set()}
        for subset, group, status in zip(columns[name], columns["group"], columns["status"], strict=True):
            if group and status == ACCEPTED and subset in groups:
                groups[subset].add(group)
        found[name] = sorted(groups["train"] & groups["validation"])
    return {name: groups for name, groups in found.items() if groups}


def divided_lines(divided: Mapping[str, Sequence[str]], limit: int) -> list[str]:
    """What a manifest's summary says of such groups, as text; at most ``limit`` of each split are named."""
    lines = []
    for split, groups in divided.items():
        have, more = "group has" if len(groups) == 1 else "groups have", " …" if len(groups) > limit else ""
        named = ", ".join(groups[:limit])
        lines.append(f"{split}: {len(groups)} {have} videos on both lists, which flatters every result: {named}{more}")
    return lines


def skipped_lines(skipped: Mapping[str, int]) -> list[str]:
    """What a manifest's summary says of files that are no video of the dataset, as text."""
    if not skipped:
        return []
    parts = ", ".join(f"{count} × {reason}" for reason, count in skipped.items())
    return [f"{sum(skipped.values())} files are skipped: {parts}"]


def _check_lists(name: str, dataset: Dataset, columns: dict[str, list[Any]]) -> None:
    """Fail when no video of a list was found: that is hardly on purpose, and may be a small share of all videos."""
    if dataset.max_reject_fraction == 1.0 or ACCEPTED not in columns["status"]:
        return
    for column in subset_columns(dataset.num_splits):
        found: dict[str, set[str]] = {}
        for subset, status in zip(columns[column], columns["status"], strict=True):
            found.setdefault(subset, set()).add(status)
        for subset in sorted(subset for subset, statuses in found.items() if subset and statuses == {MISSING}):
            raise UserError(
                f"{name}: no video of the list `{subset}` was found in {', '.join(dataset.videos) or 'no folder'}. Is "
                f"its folder missing, or its disk not mounted? To do without: datasets.{name}.max_reject_fraction: 1."
            )


def check_fraction(name: str, dataset: Dataset, columns: dict[str, list[Any]], there: str = "") -> None:
    """Fail when a larger share of the listed videos is unusable than the configuration allows, or a whole list is gone.

    Args:
        name: of the dataset.
        dataset: its settings.
        columns: of its manifest.
        there: what lies in its folders, in words.

    Raises:
        UserError: the message counts the reasons and shows an example of each, or names the list.
    """
    _check_lists(name, dataset, columns)
    counted = Counter(reason_code(reason) for reason in columns["reason"] if reason)
    total, accepted = len(columns["id"]), columns["status"].count(ACCEPTED)
    share = 1 - accepted / total if total else 1.0
    if accepted and share <= dataset.max_reject_fraction:
        return
    example = {
        reason_code(reason): f"{id}: {reason}" for id, reason in zip(columns["id"], columns["reason"], strict=True)
    }
    lines = [f"  - {count} × {code}, e.g. {example[code]}" for code, count in counted.most_common()]
    places = ", ".join(dataset.videos) or "no folder"
    raise UserError(
        f"{name}: {total - accepted} of {total} listed videos are unusable ({share:.0%}; "
        f"datasets.{name}.max_reject_fraction allows {dataset.max_reject_fraction:.0%}):\n"
        + "\n".join(lines)
        + f"\nLooked in {places}{there and f': {there}'}. docs/manifests.md explains the reasons."
    )

"""Summary statistics and sanity checks of a manifest."""

import itertools
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.data.manifest.class_checks import one_sided_classes
from pipeline_lib.data.manifest.schema import ACCEPTED, MISSING, REJECTED, subset_columns
from pipeline_lib.utils.errors import UserError


def reason_code(reason: str) -> str:
    """Return the category of a reason, e.g. ``too short`` for ``too short: 1 frame, 8 are needed``."""
    return reason.partition(":")[0]


def count_by_subset(columns: dict[str, list[Any]], num_splits: int) -> dict[str, dict[str, dict[str, int]]]:
    """Count the videos of a manifest as split → subset → status → count."""
    counts: dict[str, dict[str, dict[str, int]]] = {}
    for name in subset_columns(num_splits):
        tally = Counter(zip(columns[name], columns["status"], strict=True))
        counts[name] = {
            subset or "none": {status: tally[subset, status] for status in (ACCEPTED, REJECTED, MISSING)}
            for subset in sorted({subset for subset, _ in tally})
        }
    return counts


def counted_reasons(columns: Mapping[str, Sequence[str]]) -> dict[str, int]:
    """Count the unusable videos by reason category."""
    return dict(sorted(Counter(reason_code(reason) for reason in columns["reason"] if reason).items()))


def one_sided(columns: dict[str, list[Any]], num_splits: int) -> dict[str, dict[str, dict[str, str]]]:
    """Find the classes that occur in only one of train and validation, for each split that has any."""
    usable = [status == ACCEPTED for status in columns["status"]]
    by_split = {
        name: one_sided_classes(itertools.compress(zip(columns[name], columns["labels"], strict=True), usable))
        for name in subset_columns(num_splits)
    }
    return {name: classes for name, classes in by_split.items() if classes}


def leaking_groups(columns: dict[str, list[Any]], num_splits: int) -> dict[str, list[str]]:
    """Find the groups with usable videos in both train and validation (leakage), for each split that has any."""
    by_split = {}
    for name in subset_columns(num_splits):
        groups: dict[str, set[str]] = {"train": set(), "validation": set()}
        for subset, group, status in zip(columns[name], columns["group"], columns["status"], strict=True):
            if group and status == ACCEPTED and subset in groups:
                groups[subset].add(group)
        by_split[name] = sorted(groups["train"] & groups["validation"])
    return {name: groups for name, groups in by_split.items() if groups}


def leakage_warnings(divided: Mapping[str, Sequence[str]], limit: int) -> list[str]:
    """Format warnings about leaking groups, naming at most ``limit`` per split."""
    lines = []
    for split, groups in divided.items():
        phrase, more = "group has" if len(groups) == 1 else "groups have", " …" if len(groups) > limit else ""
        names = ", ".join(groups[:limit])
        lines.append(
            f"{split}: {len(groups)} {phrase} videos in both the training and the validation subset, which inflates "
            f"the metrics: {names}{more}"
        )
    return lines


def skipped_lines(skipped: Mapping[str, int]) -> list[str]:
    """Format a warning about the files that were skipped."""
    if not skipped:
        return []
    parts = ", ".join(f"{count} × {reason}" for reason, count in skipped.items())
    return [f"{sum(skipped.values())} files are skipped: {parts}"]


def _check_lists(name: str, dataset: DatasetConfig, columns: dict[str, list[Any]]) -> None:
    """Fail if a whole subset is missing, which can stay below the reject threshold if the subset is small."""
    if dataset.max_reject_fraction == 1.0 or ACCEPTED not in columns["status"]:
        return
    for column in subset_columns(dataset.num_splits):
        by_subset: dict[str, set[str]] = {}
        for subset, status in zip(columns[column], columns["status"], strict=True):
            by_subset.setdefault(subset, set()).add(status)
        for subset in sorted(subset for subset, statuses in by_subset.items() if subset and statuses == {MISSING}):
            raise UserError(
                f"{name}: no video of the subset `{subset}` was found in {', '.join(dataset.videos) or 'no folder'}. "
                "Is its folder missing, or its disk not mounted? To continue without it, set "
                f"datasets.{name}.max_reject_fraction: 1."
            )


def check_fraction(name: str, dataset: DatasetConfig, columns: dict[str, list[Any]], there: str = "") -> None:
    """Check that at most ``max_reject_fraction`` of the videos are unusable and that no subset is entirely missing.

    Args:
        name: Dataset name.
        dataset: Dataset configuration.
        columns: Manifest columns.
        there: Description of the video directories' contents, for the error message.

    Raises:
        UserError: With a count and an example for each reason, or the name of the missing subset.
    """
    _check_lists(name, dataset, columns)
    reasons = Counter(reason_code(reason) for reason in columns["reason"] if reason)
    total, accepted = len(columns["id"]), columns["status"].count(ACCEPTED)
    fraction = 1 - accepted / total if total else 1.0
    if accepted and fraction <= dataset.max_reject_fraction:
        return
    example = {
        reason_code(reason): f"{id}: {reason}" for id, reason in zip(columns["id"], columns["reason"], strict=True)
    }
    lines = [f"  - {count} × {code}, e.g. {example[code]}" for code, count in reasons.most_common()]
    searched = ", ".join(dataset.videos) or "no folder"
    raise UserError(
        f"{name}: {total - accepted} of {total} listed videos are unusable ({fraction:.0%}; "
        f"datasets.{name}.max_reject_fraction allows {dataset.max_reject_fraction:.0%}):\n"
        + "\n".join(lines)
        + f"\nLooked in {searched}{there and f': {there}'}. docs/manifests.md explains the reasons."
    )

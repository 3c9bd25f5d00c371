"""Summary statistics and sanity checks of a manifest."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from pipeline_lib.config.data import DatasetConfig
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
    """Check that at most ``max_reject_fraction`` of the videos are unusable and that no subset is entirely missing."""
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

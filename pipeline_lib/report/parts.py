"""What the pages have in common: the tiles of the first screen."""

from collections.abc import Sequence
from typing import NamedTuple

from pipeline_lib.datasets.schema import Finding
from pipeline_lib.manifest.summarize import SPLIT, SPLIT_CHECKS
from pipeline_lib.utils.errors import counted


class SummaryTile(NamedTuple):
    """A question and its answer. ``tone`` is ``good``, ``bad`` or empty."""

    question: str
    answer: str
    detail: str
    tone: str = ""


def verdict_tile(question: str, low: float, high: float, detail: str) -> SummaryTile:
    """Build a tile that says whether a gain is significant.

    Args:
        question: The tile's heading.
        low: The lower end of the gain's 95% CI.
        high: Its upper end.
        detail: The sentence below the answer.
    """
    if low > 0:
        return SummaryTile(question, "Yes", detail, "good")
    if high < 0:
        return SummaryTile(question, "No", detail, "bad")
    return SummaryTile(question, "Not significantly", detail, "")


def split_tile(findings: Sequence[Finding]) -> SummaryTile:
    """Answer whether the split can be trusted, from the data checks of one or more datasets."""
    question = "Can I trust the split?"
    warnings = [finding for finding in findings if finding.level == "warning"]
    doubts = [finding.found for finding in warnings if finding.check in SPLIT_CHECKS]
    others = len(warnings) - len(doubts)
    note = f" The data checks below have {counted(others, 'other warning')}." if others else ""
    if doubts:
        return SummaryTile(question, "With care", " ".join(dict.fromkeys(doubts)) + note, "bad")
    for finding in findings:
        if finding.check == SPLIT and finding.level == "skipped":
            return SummaryTile(question, "Not checked", f"{finding.found}{note}")
    split = next(finding for finding in findings if finding.check == SPLIT)
    return SummaryTile(question, "No leakage found", f"{split.found} {split.done}{note}", "" if others else "good")

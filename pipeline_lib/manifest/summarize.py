"""Summarize a manifest: counts of usable and rejected videos, and data checks for the terminal and the report."""

import shutil
import textwrap
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import replace
from html import escape
from pathlib import Path
from typing import Any

from pipeline_lib.artifacts.layout import MANIFEST, SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.datasets.schema import ACCEPTED, MISSING, REJECTED, Finding, subset_columns
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.suggestions import suggest
from pipeline_lib.utils.text import inline_code, text_table


def count_by_subset(columns: dict[str, list[Any]], num_splits: int) -> dict[str, dict[str, dict[str, int]]]:
    """Count the videos of a manifest as split → subset → status → count."""
    counts: dict[str, dict[str, dict[str, int]]] = {}
    for name in subset_columns(num_splits):
        tally = Counter(zip(columns[name], columns["status"], strict=True))
        counts[name] = {}
        for subset in sorted(set(columns[name])):
            counts[name][subset or "none"] = {status: tally[subset, status] for status in (ACCEPTED, REJECTED, MISSING)}
    return counts


def rows_by_reason(reasons: Iterable[str]) -> dict[str, list[int]]:
    """Group the rows of the unusable videos by the category of their reason, such as ``too short``, sorted.

    The reasons are part of the manifest's digest, so they must not be reworded.
    """
    rows = defaultdict(list)
    for row, reason in enumerate(reasons):
        if reason:
            rows[reason.partition(":")[0]].append(row)
    return dict(sorted(rows.items()))


def check_fraction(
    name: str,
    dataset: DatasetConfig,
    columns: dict[str, list[Any]],
    unit: str,
    contents: str = "",
    unmatched: Sequence[Finding] = (),
) -> None:
    """Raise ``UserError`` if too many videos are unusable, or if a whole subset is missing.

    Args:
        name: The dataset's name, for the message.
        dataset: Gives the limit, ``max_reject_fraction``.
        columns: The manifest's values by column name.
        unit: What to call a row in the message, ``video`` or ``segment``.
        contents: What the video folders hold, for the message.
        unmatched: Findings about files that match no row, for the message.
    """
    total = len(columns["id"])
    accepted = columns["status"].count(ACCEPTED)
    searched = ", ".join(dataset.videos) or (
        f"the folders of {dataset.subset_of}" if dataset.subset_of else "no folder"
    )
    # A subset inherits this key and cannot set it.
    key = f"datasets.{dataset.subset_of or name}.max_reject_fraction"
    hints = "".join(f"\n{finding.message}" for finding in unmatched)
    if accepted and dataset.max_reject_fraction < 1:
        # A small subset that is missing would stay below the threshold.
        for subsets in count_by_subset(columns, dataset.num_splits).values():
            for subset, counts in subsets.items():
                if subset != "none" and not counts[ACCEPTED] and not counts[REJECTED]:
                    raise UserError(
                        f"{name}: no video of the subset `{subset}` was found in {searched}. Is its folder missing, or "
                        f"its disk not mounted? To continue without it, set {key}: 1.{hints}"
                    )

    fraction = 1 - accepted / total
    if accepted and fraction <= dataset.max_reject_fraction:
        return

    lines = [
        f"  - {len(rows)} × {code}, e.g. {columns['id'][rows[-1]]}: {columns['reason'][rows[-1]]}"
        for code, rows in rows_by_reason(columns["reason"]).items()
    ]
    raise UserError(
        f"{name}: {total - accepted} of {total} listed {unit}s are unusable ({fraction:.0%}; "
        f"{key} allows {dataset.max_reject_fraction:.0%}):\n"
        + "\n".join(lines)
        + f"\nLooked in {searched}{contents and f': {contents}'}. docs/manifests.md explains the reasons.{hints}"
        + (f"\nTo work with the {accepted} usable {unit}s, set {key}: 1." if accepted else "")
    )


SPLIT = "split"
"""The check that says how the split was made. It comes first, and is a warning if the split cannot be trusted."""
UNGROUPED = "ungrouped"
"""The check that reports the videos which ``group_pattern`` does not match."""
SPLIT_CHECKS = (SPLIT, UNGROUPED, "left_out", "classes_without_train", "classes_without_validation")
"""The checks on which the verdict on a split rests. ``split`` itself repeats the doubts about groups and scenes."""
UNUSABLE = "unusable"
_MAX_WIDTH = 120


def read_findings(folder: Path) -> list[Finding]:
    """Return the findings of the manifest in ``manifests/{dataset}``, the most important first."""
    return sort_findings([Finding(**entry) for entry in read_summary(folder / SUMMARY).findings])


def with_details_command(finding: Finding, folder: Path) -> Finding:
    """Add the command that lists the unusable videos of a manifest. It is not stored, because the folder may move."""
    if finding.check != UNUSABLE:
        return finding
    return replace(finding, advice=f"For details, run `{suggest('data', 'check', folder, with_config=False)}`.")


def sort_findings(findings: Iterable[Finding]) -> list[Finding]:
    """Put the split first, then the warnings, then the rest."""
    return sorted(findings, key=lambda finding: (finding.check != SPLIT, finding.level != "warning"))


def one_line(text: str) -> str:
    r"""Escape line breaks and control characters, e.g. as ``\n`` or ``\x1b``."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def findings_text(findings: Sequence[Finding], title: str = "Data checks", in_full: bool = False) -> str:
    """Format findings for the terminal's width.

    Args:
        findings: In the order to print. A warning becomes a paragraph marked with ``!``.
        title: The first line.
        in_full: Whether other findings come with their examples and advice too.
    """
    width = min(shutil.get_terminal_size().columns, _MAX_WIDTH)
    lines = [title]
    for finding in findings:
        text = finding.found
        if finding.count and finding.check != SPLIT:
            text = f"{text.removesuffix('.')} ({finding.count})."
        is_warning = finding.level == "warning"
        wrapper = textwrap.TextWrapper(width, "  ! " if is_warning else "  - ", "    ", break_on_hyphens=False)
        if is_warning or in_full:
            if finding.examples:
                text = f"{text.removesuffix('.')}: {finding.examples}."
            text = " ".join(filter(None, [text, finding.done, finding.advice]))
        lines += wrapper.wrap(one_line(text))
    return "\n".join(lines)


def findings_html(findings: Sequence[Finding]) -> str:
    """Format findings as an HTML table with the report's CSS classes. All text is escaped."""
    rows = [
        '<tr><th class="left">Found</th><th>Affects</th>'
        '<th class="left">Consequence</th><th class="left">Advice</th></tr>'
    ]
    for finding in findings:
        mark = '<b class="bad">Warning:</b> ' if finding.level == "warning" else ""
        examples = finding.examples and f'<br><span class="soft">{escape(finding.examples)}</span>'
        rows.append(
            f'<tr><td class="left">{mark}{inline_code(finding.found)}{examples}</td><td>{finding.count or "–"}</td>'
            f'<td class="left">{inline_code(finding.done)}</td><td class="left">{inline_code(finding.advice)}</td></tr>'
        )
    return '<div class="scroll"><table class="wide">\n' + "\n".join(rows) + "\n</table></div>"


def check_table(folder: Path, reason: str | None = None, limit: int = 3, options: Sequence[str] = ()) -> str:
    """Format a manifest's counts by subset and status, its warnings and its rejection reasons as text.

    Args:
        folder: ``manifests/{dataset}``, or the manifest.parquet in it.
        reason: If set, list all videos with this rejection reason instead.
        limit: Number of examples per reason.
        options: The options that are known to be set, which are therefore not recommended.
    """
    folder = folder.parent if folder.name == MANIFEST else folder
    if not (folder / SUMMARY).is_file():
        summaries = [*folder.glob(f"*/{SUMMARY}"), *folder.glob(f"manifests/*/{SUMMARY}")]
        nested = ", ".join(sorted(str(path.parent) for path in summaries))
        if nested:
            raise UserError(f"{folder} is not a manifest folder, but there are manifests below it: {nested}.")
        if folder.absolute().parent.name != "manifests":
            raise UserError(
                f"{folder} is not a manifest folder. Pass the output folder of `fit`, or ROOT/manifests/NAME."
            )

    summary = read_summary(folder / SUMMARY)
    table = read_table(folder / MANIFEST, ["id", "path", "reason"])
    unusable = rows_by_reason(table["reason"].to_pylist())
    if reason is not None:
        if reason not in unusable:
            known = ", ".join(unusable) or "none"
            raise UserError(f"no video of {folder} has the reason {reason!r}; there are: {known}.")
        return "\n".join("\t".join(map(one_line, row.values())) for row in table.take(unusable[reason]).to_pylist())

    title = f"{summary.dataset} ({summary.format}): {table.num_rows} {summary.unit}s of {len(summary.classes)} classes"
    lines = [title, f"digest {summary.digest}", ""]
    statuses = [ACCEPTED, REJECTED, MISSING]
    rows = []
    for split, subsets in summary.subsets.items():
        for subset, counts in subsets.items():
            rows.append([f"{split} {subset}", *(str(counts[status]) for status in statuses)])
    lines.append(text_table(["list", *statuses], rows))
    if summary.keyframes:
        parts = [f"{count} {status.replace('_', ' ')}" for status, count in summary.keyframes.items() if count]
        lines += ["", f"keyframes: {', '.join(parts)}; {summary.num_boxes} boxes"]

    findings = [finding.given(options) for finding in read_findings(folder)]
    lines += ["", findings_text(findings, in_full=True)]
    if unusable:
        reasons = [[code, str(count)] for code, count in summary.reasons.items()]
        lines += ["", text_table(["reason", f"{summary.unit}s"], reasons), ""]
        for reason_rows in unusable.values():
            for row in table.take(reason_rows[:limit]).to_pylist():
                lines.append(one_line(f"{row['id']}: {row['reason']}" + (f" ({row['path']})" if row["path"] else "")))
    return "\n".join(lines)

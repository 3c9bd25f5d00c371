"""Data checks: what a user should know about a dataset, and how the terminal and the report show it."""

import textwrap
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape
from pathlib import Path
from typing import Literal

from pipeline_lib.artifacts.layout import SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary

SPLIT = "split"
"""The check that says how the split was made. It comes first, and is a warning if the split cannot be trusted."""


@dataclass(frozen=True)
class Finding:
    """The result of one data check. All texts are whole sentences.

    Attributes:
        check: Stable name of the check, such as ``duplicates``.
        level: ``warning`` if results may be wrong unless the user acts.
        found: What was found.
        num_videos: Number of videos affected.
        done: What the pipeline did about it.
        advice: What the user can do, or empty.
        examples: A few of the affected videos, groups or classes (see :func:`first_few`).
    """

    check: str
    level: Literal["info", "warning"]
    found: str
    num_videos: int
    done: str
    advice: str = ""
    examples: str = ""


def first_few(names: Iterable[str], limit: int = 5) -> str:
    """Join the first ``limit`` names, and count the others."""
    names = list(names)
    return "; ".join(names[:limit]) + (f"; and {len(names) - limit} more" if len(names) > limit else "")


def read_findings(folder: Path) -> list[Finding]:
    """Return the findings of the manifest in ``manifests/{dataset}``: the split, then warnings, then the rest."""
    findings = [Finding(**entry) for entry in read_summary(folder / SUMMARY).findings]
    return sorted(findings, key=lambda finding: (finding.check != SPLIT, finding.level != "warning"))


def one_line(text: str) -> str:
    r"""Escape line breaks and control characters, e.g. as ``\n`` or ``\x1b``."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


def findings_text(findings: Sequence[Finding], title: str = "Data checks", width: int = 110) -> str:
    """Format findings for a terminal. Warnings are marked with ``!``."""
    lines = [title]
    for finding in findings:
        count = f" ({finding.num_videos} video{'s' * (finding.num_videos != 1)})" if finding.num_videos else ""
        parts = {
            "  ! " if finding.level == "warning" else "  - ": finding.found + count,
            "      Which: ": finding.examples,
            "      Done: ": finding.done,
            "      You can: ": finding.advice,
        }
        for head, text in parts.items():
            indents = {"initial_indent": head, "subsequent_indent": " " * len(head)}
            lines += textwrap.wrap(one_line(text), width, break_long_words=False, break_on_hyphens=False, **indents)  # type: ignore[arg-type]
    return "\n".join(lines)


def findings_html(findings: Sequence[Finding]) -> str:
    """Format findings as an HTML table with the report's CSS classes. All text is escaped."""
    rows = [
        '<tr><th class="left">Found</th><th>Videos</th><th class="left">Done</th><th class="left">You can</th></tr>'
    ]
    for finding in findings:
        mark = '<b class="bad">Warning:</b> ' * (finding.level == "warning")
        examples = finding.examples and f'<br><span class="soft">{escape(finding.examples)}</span>'
        rows.append(
            f'<tr><td class="left">{mark}{escape(finding.found)}{examples}</td><td>{finding.num_videos or "–"}</td>'
            f'<td class="left">{escape(finding.done)}</td><td class="left">{escape(finding.advice)}</td></tr>'
        )
    return '<div class="scroll"><table class="wide">\n' + "\n".join(rows) + "\n</table></div>"

"""Text report of a manifest: how many videos are usable and why the others are not."""

from pathlib import Path

import pyarrow.compute as pc

from pipeline_lib.artifacts.layout import MANIFEST, SUMMARY
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.data.manifest.counts import reason_code
from pipeline_lib.data.manifest.findings import findings_text, one_line, read_findings
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.text import text_table


def check_table(folder: Path, reason: str | None = None, limit: int = 3) -> str:
    """Format a manifest's counts by subset and status, its warnings and its rejection reasons as text.

    Args:
        folder: ``manifests/{dataset}``, or the manifest.parquet in it.
        reason: If given, list all videos with this rejection reason instead.
        limit: Number of examples per reason.
    """
    folder = folder.parent if folder.name == MANIFEST else folder
    if not (folder / SUMMARY).is_file():
        nested = sorted(
            str(path.parent) for depth in ("*", "manifests/*") for path in folder.glob(f"{depth}/{SUMMARY}")
        )
        if nested:
            raise UserError(
                f"{folder} is not a manifest folder, but there are manifests below it: {', '.join(nested)}."
            )
    summary = read_summary(folder / SUMMARY)
    table = read_table(folder / MANIFEST, ["id", "path", "status", "reason"])
    unusable = table.filter(pc.not_equal(table["reason"], "")).to_pylist()
    if reason is not None:
        matching = [row for row in unusable if reason_code(row["reason"]) == reason]
        if not matching:
            known = ", ".join(sorted(summary.reasons)) or "none"
            raise UserError(f"no video of {folder} has the reason {reason!r}; there are: {known}.")
        return "\n".join("\t".join(map(one_line, (row["id"], row["path"], row["reason"]))) for row in matching)
    lines = [
        f"{summary.dataset} ({summary.format}): {table.num_rows} videos of {len(summary.classes)} classes",
        f"digest {summary.digest}",
        "",
    ]
    statuses = ["accepted", "rejected", "missing"]
    rows = []
    for split, subsets in summary.subsets.items():
        for subset, counts in subsets.items():
            rows.append([f"{split} {subset}", *(str(counts[status]) for status in statuses)])
    lines.append(text_table(["list", *statuses], rows))
    if summary.keyframes:
        breakdown = ", ".join(
            f"{count} {status.replace('_', ' ')}" for status, count in summary.keyframes.items() if count
        )
        lines += ["", f"keyframes: {breakdown}; {summary.num_boxes} boxes"]
    lines += ["", findings_text(read_findings(folder))]
    if unusable:
        reasons = [[code, str(count)] for code, count in summary.reasons.items()]
        lines += ["", text_table(["reason", "videos"], reasons), ""]
        num_examples: dict[str, int] = {}
        for row in unusable:
            code = reason_code(row["reason"])
            num_examples[code] = num_examples.get(code, 0) + 1
            if num_examples[code] <= limit:
                lines.append(one_line(f"{row['id']}: {row['reason']}" + (f" ({row['path']})" if row["path"] else "")))
    return "\n".join(lines)

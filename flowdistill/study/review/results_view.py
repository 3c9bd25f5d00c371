"""Load the results of a run, and serve them to the Results view of the review page."""

import json
import logging
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd
from flask import Blueprint, Response, abort, request

from flowdistill.study.measures.bouts import SOURCES
from flowdistill.study.measures.export import SUFFIXES, Selection, csv_text, export, select_table
from flowdistill.study.measures.notes import OUTDATED_WARNING, factor_columns, source_fraction
from flowdistill.study.measures.plot import QUANTITIES
from flowdistill.study.measures.results import StudyResults
from flowdistill.study.review.session import Session
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

MAX_ROWS = 1000
"""The page shows at most this many rows. Downloads always contain the whole table."""
_MIME_TYPES = {".csv": "text/csv", ".txt": "text/plain", ".svg": "image/svg+xml", ".png": "image/png"}
# Matplotlib writes inline styles into its SVG files.
_FILE_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'",
    "Cache-Control": "no-store",
}
# Matplotlib's settings are global, and each request has its own thread.
_export_lock = threading.Lock()


def load_results(run: str | Path) -> StudyResults:
    """Load the results of a run of recordings, as the Results view of ``flowdistill review`` shows them.

    The results use your labels and edits wherever they exist, and the current model's predictions elsewhere. They are
    a snapshot, so call this function again after you edit labels or retrain.

    Args:
        run: An output folder of :func:`flowdistill.fit`.

    Raises:
        UserError: If the folder is not a run, or if the run classifies clips.

    Examples:
        >>> from flowdistill import load_results
        >>> results = load_results("run")  # doctest: +SKIP
        >>> results.table(group_by="treatment", bin_seconds=60)  # doctest: +SKIP
        >>> results.plot("bouts", group_by="treatment").savefig("bouts.pdf")  # doctest: +SKIP
    """
    session = Session(Path(run))
    results = session.results()
    if not isinstance(results, StudyResults):
        raise UserError(f"{run} classifies clips, which have no bouts. Use `flowdistill review {run} --results`.")
    for warning in session.warnings():
        logger.warning(warning)
    if results.is_outdated:
        logger.warning(OUTDATED_WARNING)
    return results


def _requested_selection() -> Selection:
    arguments = request.args
    return Selection(
        measure=arguments.get("measure") or Selection.measure,
        by_subject=arguments.get("by") == "subject",
        group_by=arguments.get("group_by") or None,
        bin_seconds=arguments.get("bin", type=float),
    )


def _records(table: pd.DataFrame) -> Any:
    """Convert a table to a list of rows in which NaN is null, as JSON requires."""
    return json.loads(table.to_json(orient="records"))


def _describe_study(results: StudyResults, selection: Selection) -> dict[str, Any]:
    """Collect everything that the page shows except for the plot."""
    # The page's `group_by` always applies to the plot. It applies to the table only if there is one row per subject.
    table = select_table(results, "tidy", selection if selection.by_subject else replace(selection, group_by=None))
    return {
        "rows": _records(table.head(MAX_ROWS)),
        "num_rows": len(table),
        "fractions": {source: source_fraction(table, source) for source in SOURCES},
        "warnings": results.warnings(selection.group_by),
        "unit": results.unit,
        "agreement": _records(results.agreement()),
        "methods": results.methods(),
    }


def add_result_routes(api: Blueprint, session: Session) -> None:
    """Add the routes below ``/results``."""

    @api.get("/results")
    def describe_results() -> Any:
        results = session.results()
        if not isinstance(results, StudyResults):
            return {"columns": list(results.columns), "rows": _records(results)}
        if not results.classes:
            return {"columns": [], "rows": []}

        selection = _requested_selection()
        # On the first visit, or if the column has been removed from the sheet, group by the first factor.
        if request.args.get("group_by") not in ("", *results.columns):
            factors = factor_columns(results.table(), results.columns)
            selection = replace(selection, group_by=factors[0] if factors else None)
        return _describe_study(results, selection) | {
            "columns": results.columns,
            "group_by": selection.group_by or "",
            "measures": [(column, quantity.title) for column, quantity in QUANTITIES.items()],
        }

    @api.get("/results/<part>.<extension>")
    def download_results(part: str, extension: str) -> Response:
        results = session.results()
        suffix = f".{extension}"
        if suffix not in SUFFIXES.get(part, ()):
            abort(404)
        if not isinstance(results, StudyResults):
            return Response(csv_text(results), mimetype="text/csv") if part == "tidy" else abort(404)

        with _export_lock:
            content = export(results, part, suffix, _requested_selection())
        return Response(content, mimetype=_MIME_TYPES[suffix], headers=_FILE_HEADERS)

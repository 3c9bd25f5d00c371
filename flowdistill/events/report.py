"""Render the HTML report of an event model."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from flowdistill.events.evaluation import POINT_TOLERANCE_SECONDS, HeldOutSpan
from flowdistill.inference.timeline_files import render_events
from pipeline_lib.utils.text import load_template

DATA_FILES = ("report.html.j2", "../../pipeline_lib/report/base.html.j2", "../../pipeline_lib/report/page.css")


def render_timelines(comparisons: Sequence[HeldOutSpan], **context: Any) -> str:
    """Render a self-contained HTML page, given the held-out spans and a ``context`` like that of ``page_context``."""
    comparisons = [one for one in comparisons if one.is_scored.any()]
    scores = [one.match(0.5).f1 for one in comparisons]
    order = np.argsort(scores, kind="stable").tolist()
    shown = {order[len(order) // 2]: "Median", order[-1]: "Best", order[0]: "Worst"}
    plots = {}
    for index in sorted(shown, key=order.index):
        one = comparisons[index]
        rank = f"{shown[index]}: " if len(order) > 1 else ""
        plots[f"{rank}{one.id}, F1@0.5 {100 * scores[index]:.1f}"] = render_events(one.predicted, one.truth)

    return load_template(__package__, DATA_FILES).render(
        **context,
        plots=plots,
        tolerance=POINT_TOLERANCE_SECONDS if comparisons[0].point_classes else None,
    )

"""Draw the plots that all tasks share. Start with ``training``, which draws the learning curves."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from pipeline_lib.report.collect import Report
from pipeline_lib.report.plotting import RenderedPlot


class Plot(NamedTuple):
    """A type of plot that can be made from a report.

    Attributes:
        name: Its name in ``flowdistill visualize plot``.
        section: Anchor of the report section it belongs to.
        needs: Description of the results it requires.
        draw: Returns the plots, or none if the required results are missing.
    """

    name: str
    section: str
    needs: str
    draw: Callable[[Report], Sequence[RenderedPlot]]

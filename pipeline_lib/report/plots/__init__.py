"""The plots that all tasks share."""

import math
from typing import Any

from matplotlib.axes import Axes
from matplotlib.figure import FigureBase


def add_panels(figure: FigureBase, count: int, num_columns: int, **options: Any) -> list[Axes]:
    """Add ``count`` axes to a figure, row by row. ``options`` are those of ``add_subplot``."""
    return [figure.add_subplot(math.ceil(count / num_columns), num_columns, i + 1, **options) for i in range(count)]

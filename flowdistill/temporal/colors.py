"""Give each class a color."""

from collections.abc import Iterable
from itertools import cycle

from pipeline_lib.datasets.reserved_labels import BACKGROUND

PALETTE = (
    *("#2f6fc4", "#d9700f", "#1f8a5b", "#c9304a", "#8555d1", "#8a6240", "#d2499f", "#0f97a8"),
    *("#8b8f10", "#64707f", "#4640a8", "#8f2d6b", "#55a630", "#e0604f", "#2a6468", "#b58900"),
)
"""The colors of classes. White text is legible on all of them."""


def class_colors(classes: Iterable[str]) -> dict[str, str]:
    """Assign colors in alphabetical order. Prefer ``Recording.colors``, which do not shift when classes are edited."""
    return dict(zip(sorted({*classes} - {BACKGROUND}), cycle(PALETTE)))

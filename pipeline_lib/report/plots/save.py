"""Export of figures as standalone, reproducible files with a white background."""

import io
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.artifacts.atomic import write_bytes

STYLE: Any = {
    "font.size": 10,
    "font.family": "sans-serif",
    "svg.fonttype": "none",
    "svg.hashsalt": "pipeline",
    "text.parse_math": False,
}
"""Keep SVG text as text, treat dollar signs literally, and make ids deterministic with a fixed salt."""
DPI = 150


def save_figure(path: Path, figure: Figure) -> None:
    """Write a figure atomically as PNG or SVG, depending on the suffix, without a timestamp."""
    buffer = io.BytesIO()
    file_format = path.suffix.lower().removeprefix(".")
    metadata = {"Date": None, "Creator": None} if file_format == "svg" else {"Software": None}
    with mpl.rc_context(STYLE):
        # The tight bounding box keeps long labels from being clipped.
        figure.savefig(buffer, format=file_format, dpi=DPI, metadata=metadata, bbox_inches="tight", pad_inches=0.05)
    write_bytes(path, buffer.getvalue())

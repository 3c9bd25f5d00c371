"""The style and layout of plots, and their conversion to inline SVG that follows the page's light or dark theme.

Text and axes use a near-black placeholder color that is replaced with ``currentColor``. Line colors are legible on both
backgrounds. The SVG has no dates or random ids, so the output is reproducible byte for byte.
"""

import base64
import io
import math
import re
import warnings
from pathlib import Path
from typing import Any, NamedTuple

import matplotlib as mpl
from markupsafe import Markup, escape
from matplotlib.figure import Figure
from PIL import Image

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.utils.text import data_url

FILE_STYLE: Any = {
    "font.size": 10,
    "font.family": "sans-serif",
    "svg.fonttype": "none",
    "svg.hashsalt": "pipeline",
    "text.parse_math": False,
}
"""Keep SVG text as text, treat dollar signs literally, and make ids deterministic with a fixed salt."""
DPI = 150
_PAD_INCHES = 0.05
_MISSING_GLYPH = r"Glyph \d+ .*missing from|Matplotlib currently does not support"


def _render(figure: Figure, file_format: str, **options: Any) -> bytes:
    """Render a figure as PNG or SVG without metadata such as the date. ``options`` are those of ``savefig``."""
    buffer = io.BytesIO()
    metadata = dict.fromkeys(("Date", "Creator", "Format", "Type") if file_format == "svg" else ("Software",))
    with warnings.catch_warnings():
        # An SVG keeps its text, which the viewer shows in a font of its own.
        if file_format == "svg":
            warnings.filterwarnings("ignore", _MISSING_GLYPH)
        # The tight bounding box keeps long labels from being clipped.
        # Without a layout engine, it can be measured directly, which saves drawing the figure twice.
        box = "tight" if figure.get_layout_engine() else figure.get_tightbbox().padded(_PAD_INCHES)
        figure.savefig(
            buffer, format=file_format, metadata=metadata, bbox_inches=box, pad_inches=_PAD_INCHES, **options
        )
    return buffer.getvalue()


@mpl.rc_context(FILE_STYLE)
def save_figure(path: Path, figure: Figure) -> None:
    """Write a figure atomically as PNG or SVG, depending on the suffix."""
    write_bytes(path, _render(figure, path.suffix.lower().removeprefix("."), dpi=DPI))


INK = "#010203"
# The Okabe-Ito colorblind-safe palette, adjusted to be legible on white and near-black.
COLORS = ("#3b82d6", "#e0782f", "#2e9e6b", "#c05bb5", "#c9a227", "#d1495b", "#5fb3d9", "#8a8f98")
MIN_POINTS = 3
"""Fewer points are told better by a table."""
MARKERS = "osD^vPX*<>hp"

STYLE: Any = FILE_STYLE | {
    "figure.constrained_layout.use": True,
    "axes.edgecolor": INK,
    "axes.labelcolor": INK,
    "axes.linewidth": 0.6,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 10,
    "axes.titlelocation": "left",
    "axes.titleweight": "bold",
    "text.color": INK,
    "xtick.color": INK,
    "ytick.color": INK,
    "boxplot.boxprops.color": INK,
    "boxplot.medianprops.color": INK,
    "boxplot.whiskerprops.color": INK,
    "boxplot.capprops.color": INK,
    "grid.color": "#88888855",
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "legend.fontsize": 9,
}
styled = mpl.rc_context(STYLE)
"""Decorator for the functions that create figures."""


def series_style(index: int) -> dict[str, Any]:
    """Return the color and marker of the series with this index."""
    return {"color": COLORS[index % len(COLORS)], "marker": MARKERS[index % len(MARKERS)]}


def panel_figure(panel_size: tuple[float, float], num_panels: int = 1, max_columns: int = 4, **options: Any) -> Figure:
    """Create a figure with a grid of axes.

    Args:
        panel_size: The width and height of each panel, in inches.
        num_panels: The number of axes.
        max_columns: The number of panels after which a row wraps.
        **options: Arguments of ``Figure.add_subplot``.
    """
    width, height = panel_size
    num_columns = min(num_panels, max_columns)
    num_rows = math.ceil(num_panels / num_columns)
    figure = Figure(figsize=(width * num_columns, height * num_rows))
    for index in range(num_panels):
        figure.add_subplot(num_rows, num_columns, index + 1, axisbelow=True, **options).grid(axis="y")
    return figure


def add_legend(figure: Figure, num_columns: int = 3) -> None:
    """Add one legend for all panels, with each label once. It extends the image at the bottom when that is rendered."""
    entries: dict[str, Any] = {}
    for axes in figure.axes:
        handles, labels = axes.get_legend_handles_labels()
        entries.update(zip(labels, handles, strict=True))
    figure.legend(entries.values(), entries.keys(), loc="upper center", bbox_to_anchor=(0.5, 0), ncols=num_columns)


class RenderedPlot(NamedTuple):
    """A figure created with ``STYLE``, its title for screen readers, and the text shown below it."""

    figure: Figure
    title: str
    caption: str = ""


def image_url(image: Image.Image, file_format: str, **options: Any) -> str:
    """Encode an image as a data URL. ``options`` are those of Pillow's encoder."""
    buffer = io.BytesIO()
    image.save(buffer, file_format, **options)
    return data_url(buffer.getvalue(), file_format)


def _smaller(match: re.Match[str]) -> str:
    """Re-encode an embedded PNG as JPEG if that at least halves its size, as it does for photos."""
    image = Image.open(io.BytesIO(base64.b64decode(match[1])))
    jpeg_url = image_url(image.convert("RGB"), "jpeg", quality=88, subsampling=0)
    return match[0] if 2 * len(jpeg_url) > len(match[0]) else jpeg_url


def svg(figure: Figure, name: str, description: str) -> Markup:
    """Render a figure as a responsive SVG element.

    Args:
        figure: The plot.
        name: Salts the element ids, so it must be unique within a page.
        description: The accessible title.
    """
    with mpl.rc_context(FILE_STYLE | {"svg.hashsalt": name}):
        text = _render(figure, "svg", transparent=True).decode()

    # Keep only the element, and replace its fixed size by a maximum width.
    root = re.search(r'<svg ([^>]*)width="([^"]*)" height="[^"]*"([^>]*)>', text)
    assert root is not None
    text = text[root.end() :]
    text = re.sub(r'<g id="[^"]*"', "<g", text)
    text = re.sub(r"data:image/png;base64,([A-Za-z0-9+/=\s]+)", _smaller, text)
    text = text.replace(INK, "currentColor")
    start_tag = f'<svg {root[1]}{root[3]} role="img" style="max-width:{root[2]}">'
    return Markup(f"{start_tag}<title>{escape(description)}</title>{text}")


def natural_key(name: str) -> list[int | str]:
    """Return a sort key that compares the numbers in a name by value: ``blocks.2`` comes before ``blocks.10``."""
    return [int(part) if part.isdigit() else part for part in re.split(r"(\d+)", name)]

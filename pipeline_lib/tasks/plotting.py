"""Plot types and their conversion to inline SVG that follows the page's light or dark theme.

Text and axes use a near-black placeholder color that is replaced with ``currentColor``. Line colors are legible on both
backgrounds. The SVG has no dates or random ids, so the output is reproducible byte for byte.
"""

import base64
import io
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Generic, NamedTuple, TypeVar

import matplotlib as mpl
from markupsafe import Markup
from matplotlib.figure import Figure
from PIL import Image

from pipeline_lib.artifacts.atomic import write_bytes

FILE_STYLE: Any = {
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
    with mpl.rc_context(FILE_STYLE):
        # The tight bounding box keeps long labels from being clipped.
        figure.savefig(buffer, format=file_format, dpi=DPI, metadata=metadata, bbox_inches="tight", pad_inches=0.05)
    write_bytes(path, buffer.getvalue())


INK = "#010203"
# The Okabe-Ito colorblind-safe palette, adjusted to be legible on white and near-black.
COLORS = ("#3b82d6", "#e0782f", "#2e9e6b", "#c05bb5", "#c9a227", "#d1495b", "#5fb3d9", "#8a8f98")
MIN_POINTS = 3
"""Fewer points are told better by a table."""
MARKERS = "osD^vPX*<>hp"

STYLE: Any = FILE_STYLE | {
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
    "grid.color": "#88888855",
    "grid.linewidth": 0.6,
    "legend.frameon": False,
    "legend.fontsize": 9,
}

Source = TypeVar("Source")


class RenderedPlot(NamedTuple):
    """A figure created with ``STYLE``, its title for screen readers, and the text shown below it."""

    figure: Figure
    title: str
    caption: str = ""


@dataclass(frozen=True)
class Plot(Generic[Source]):
    """A type of plot that can be made from results.

    Attributes:
        name: its name in ``flowdistill visualize plot``.
        section: anchor of the report section it belongs to.
        needs: description of the results it requires.
        draw: returns the plots, or none if the required results are missing.
    """

    name: str
    section: str
    needs: str
    draw: Callable[[Source], Sequence[RenderedPlot]]


def _smaller(match: re.Match[str]) -> str:
    """Re-encode an embedded PNG as JPEG if that at least halves its size, as it does for photos."""
    png = base64.b64decode(match[1])
    buffer = io.BytesIO()
    Image.open(io.BytesIO(png)).convert("RGB").save(buffer, "JPEG", quality=88, subsampling=0)
    jpeg = buffer.getvalue()
    return match[0] if 2 * len(jpeg) > len(png) else f"data:image/jpeg;base64,{base64.b64encode(jpeg).decode()}"


def svg(figure: Figure, name: str, description: str) -> Markup:
    """Render a figure as a responsive SVG element, with ``description`` as its accessible title."""
    buffer = io.StringIO()
    with mpl.rc_context({"svg.hashsalt": name, "svg.fonttype": "none"}):
        # The tight bounding box keeps long labels from being clipped.
        metadata = {"Date": None, "Creator": None}
        figure.savefig(buffer, format="svg", transparent=True, metadata=metadata, bbox_inches="tight", pad_inches=0.05)
    text = buffer.getvalue()
    text = text[text.index("<svg") :]
    text = re.sub(r"<metadata>.*?</metadata>\s*", "", text, flags=re.DOTALL)
    text = re.sub(r'<g id="[^"]*"', "<g", text)
    text = re.sub(r"data:image/png;base64,([A-Za-z0-9+/=\s]+)", _smaller, text)
    text = text.replace(INK, "currentColor")
    text = re.sub(r"font: ([^;\"]*?)'DejaVu Sans'[^;\"]*", r"font: \1inherit", text)
    text = re.sub(r"(font: [^;\"]*?)(['\"]?[A-Z][\w ]+['\"]?, )+sans-serif", r"\1system-ui, sans-serif", text)
    title = Markup("<title>{}</title>").format(description)
    text = re.sub(r"(<svg[^>]*?) width=\"[^\"]*\"", r"\1", text, count=1)
    text = re.sub(r"(<svg[^>]*?) height=\"[^\"]*\"", r"\1", text, count=1)
    width = float(re.findall(r'viewBox="0 0 ([\d.]+)', text)[0])
    text = re.sub(r"<svg([^>]*)>", rf'<svg\1 role="img" style="max-width:{width:.0f}pt">{title}', text, count=1)
    return Markup(text)

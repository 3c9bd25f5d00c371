"""Drawings: what one is, and how it becomes inline SVG whose colors follow the page's light or dark theme.

Text and axes are drawn in a marker color, nearly black, which ``currentColor`` replaces in a page; the lines' colors
are readable on light and dark. There are no dates and no random ids, so that equal data gives equal bytes.
"""

import base64
import io
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Generic, NamedTuple, TypeVar

import matplotlib as mpl
from markupsafe import Markup
from matplotlib.figure import Figure
from PIL import Image

INK = "#010203"
# Okabe & Ito's colors for the color-blind, made darker or lighter to be readable on white and on near-black.
COLORS = ("#3b82d6", "#e0782f", "#2e9e6b", "#c05bb5", "#c9a227", "#d1495b", "#5fb3d9", "#8a8f98")

STYLE: Any = {
    "svg.fonttype": "none",
    "font.family": "sans-serif",
    "font.size": 10,
    # Names of classes are no formulas, though they may have dollar signs.
    "text.parse_math": False,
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


class Drawn(NamedTuple):
    """One picture.

    Attributes:
        figure: drawn with ``STYLE``.
        title: what it shows, in a few words, for screen readers.
        caption: what a reader must know besides; it stands below.
    """

    figure: Figure
    title: str
    caption: str = ""


@dataclass(frozen=True)
class Drawing(Generic[Source]):
    """A kind of picture that is made from results.

    Attributes:
        name: that ``python -m pipeline_lib figure`` knows it by.
        place: anchor of the section of the report that it stands in.
        needs: what the results must have, in words.
        draw: makes its pictures; none from results that do not have what it needs.
    """

    name: str
    place: str
    needs: str
    draw: Callable[[Source], Sequence[Drawn]]


def _smaller(found: re.Match[str]) -> str:
    """A picture in a page, as JPEG where that takes half the room: a photograph."""
    png = base64.b64decode(found[1])
    buffer = io.BytesIO()
    Image.open(io.BytesIO(png)).convert("RGB").save(buffer, "JPEG", quality=88, subsampling=0)
    jpeg = buffer.getvalue()
    return found[0] if 2 * len(jpeg) > len(png) else f"data:image/jpeg;base64,{base64.b64encode(jpeg).decode()}"


def svg(figure: Figure, name: str, description: str) -> Markup:
    """The figure as an SVG element that fits the page's width; screen readers read ``description``."""
    buffer = io.StringIO()
    with mpl.rc_context({"svg.hashsalt": name, "svg.fonttype": "none"}):
        # Tight, so that a long name at the side is not cut off.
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
    box = re.search(r'viewBox="0 0 ([\d.]+)', text)
    width = float(box[1]) if box else figure.get_figwidth() * 72
    text = re.sub(r"<svg([^>]*)>", rf'<svg\1 role="img" style="max-width:{width:.0f}pt">{title}', text, count=1)
    return Markup(text)

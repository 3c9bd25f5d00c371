"""Find installed fonts that can draw the captions of a video."""

import logging
import unicodedata
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from pathlib import Path

import matplotlib as mpl
from matplotlib import font_manager
from PIL import ImageFont, features

from pipeline_lib.utils.errors import first_few

logger = logging.getLogger(__name__)

_DEFAULT_FONT = str(Path(mpl.get_data_path(), "fonts", "ttf", "DejaVuSans.ttf"))


@cache
def _system_fonts() -> list[str]:
    """List the installed fonts, regular ones first. Matplotlib's own list would miss a newly installed font."""
    # A last resort font has a placeholder for every character.
    paths = [path for path in font_manager.findSystemFonts() if "lastresort" not in Path(path).name.lower()]
    return sorted(paths, key=lambda path: (len(Path(path).name), path))


def _can_draw(path: str, text: str) -> bool:
    # Damaged files and fonts that cannot be scaled, such as color emoji, fail to load.
    with suppress(OSError, RuntimeError):
        font = font_manager.get_font(path)
        return font.scalable and all(font.get_char_index(ord(letter)) for letter in text if not letter.isspace())
    return False


@cache
def _find_font(text: str) -> str | None:
    """Return the file of a font that has all characters of a text, or None if there is none."""
    return next((path for path in [_DEFAULT_FONT, *_system_fonts()] if _can_draw(path, text)), None)


@cache
def caption_font(text: str, size: int) -> ImageFont.FreeTypeFont:
    """Load a font of ``size`` pixels that has all characters of a text, or else the default font."""
    # Some fallback fonts for Chinese have no digits, which the probabilities need.
    return ImageFont.truetype(_find_font(f"{text}0123456789%") or _find_font(text) or _DEFAULT_FONT, size)


def _needs_shaping(text: str) -> bool:
    """Return whether a text runs from right to left, or has vowel signs that move, as in Devanagari."""
    return any(
        unicodedata.bidirectional(letter) in ("R", "AL") or unicodedata.category(letter) == "Mc" for letter in text
    )


def warn_of_unreadable(classes: Iterable[str]) -> None:
    """Log one warning if some class names cannot be drawn on this machine."""
    can_shape = features.check("raqm")
    unreadable = [name for name in classes if not _find_font(name) or (_needs_shaping(name) and not can_shape)]
    if unreadable:
        logger.warning(
            f"warning: The captions {first_few(unreadable, 3, ', ')} will be unreadable in the video. Install "
            "a font for their script, such as Noto Sans CJK (Arabic, Hebrew and Indic scripts also need the "
            "library FriBiDi). The table next to the video has the full names."
        )

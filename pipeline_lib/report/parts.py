"""What the pages have in common: the tiles of the first screen, and mistakes that play as clips."""

import base64
import io
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from pipeline_lib.data.manifest.data_checks import SPLIT, SPLIT_CHECKS, Finding, counted

MAX_MISTAKES = 12
MAX_FRAMES = 32


class Tile(NamedTuple):
    """A question and its answer. ``tone`` is ``good``, ``bad`` or empty."""

    question: str
    answer: str
    detail: str
    tone: str = ""


def verdict_tile(question: str, low: float, high: float, detail: str) -> Tile:
    """Answer whether something helped, given the 95% interval of the gain."""
    answer, tone = ("Yes", "good") if low > 0 else ("No", "bad") if high < 0 else ("Not significantly", "")
    return Tile(question, answer, detail, tone)


def split_tile(findings: Sequence[Finding]) -> Tile:
    """Answer whether the split can be trusted, from the data checks of one or more datasets."""
    question = "Can I trust the split?"
    warnings = [finding for finding in findings if finding.level == "warning"]
    doubts = [finding.found for finding in warnings if finding.check in SPLIT_CHECKS]
    others = len(warnings) - len(doubts)
    note = f" The data checks below have {counted(others, 'other warning')}." if others else ""
    if doubts:
        return Tile(question, "With care", " ".join(dict.fromkeys(doubts)) + note, "bad")
    split = next(finding for finding in findings if finding.check == SPLIT)
    return Tile(question, "No leakage found", f"{split.found} {split.done}{note}", "" if others else "good")


class Clip(NamedTuple):
    """uint8 RGB frames (T, H, W, 3) that cover ``seconds`` of a video."""

    frames: np.ndarray
    seconds: float


class Mistake(NamedTuple):
    """A wrong prediction, with the network's input if the frames are still on disk."""

    label: str
    predicted: str
    note: str
    video: Clip | None

    @property
    def animation(self) -> str:
        """The clip as an animated WebP data URL that plays in real time."""
        assert self.video is not None
        frames = self.video.frames[:: -(-len(self.video.frames) // MAX_FRAMES)]
        first, *others = map(Image.fromarray, frames)
        duration = round(1000 * self.video.seconds / len(frames))
        return data_url(first, "webp", save_all=True, append_images=others, duration=duration, loop=0, quality=70)


def data_url(image: Image.Image, file_format: str, **options: Any) -> str:
    """Encode an image for the ``src`` attribute. ``options`` are those of Pillow's encoder."""
    file = io.BytesIO()
    image.save(file, file_format, **options)
    return f"data:image/{file_format};base64,{base64.b64encode(file.getvalue()).decode()}"

"""Flag videos whose duration, frame rate or shape is far from what a model was trained on.

This file needs only the standard library, because an export ships it.
"""

import sys
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

UNFAMILIAR = "unfamiliar: it is unlike the training videos"
SEPARATOR = "; "
"""Joins the warnings about one video. Each has the form ``reason: detail``."""

_REMEDIES = {
    **dict.fromkeys(["truncated", "damaged packet"], "Only the frames that decode were used."),
    "past the end": "Check that the times are in seconds.",
    "too long": "Trim long videos, or locate their actions with `flowdistill predict --timeline`.",
}


class VideoProperties(NamedTuple):
    """The duration, the frame rate, and the width divided by the height of a video. None is unknown."""

    seconds: float | None = None
    fps: float | None = None
    aspect_ratio: float | None = None
    damage: str = ""
    """What is wrong with the file, as ``reason: detail``."""


class Limits(NamedTuple):
    """The bounds outside of which a model's predictions are unreliable. None means that there is no bound."""

    min_seconds: float | None = None
    max_seconds: float | None = None
    min_fps: float | None = None
    max_fps: float | None = None
    min_aspect_ratio: float | None = None
    max_aspect_ratio: float | None = None

    @classmethod
    def strictest(cls, members: Iterable["Limits"]) -> "Limits":
        """Return the limits that suit all members of an ensemble."""
        columns = zip(*members, strict=True)
        choices = zip((max, min) * 3, columns, strict=True)
        return cls(*(choose(filter(None, bounds), default=None) for choose, bounds in choices))

    def check(self, video: VideoProperties, is_window: bool = False) -> str:
        """Describe any damage, and the limits that a video or a sliding window exceeds. The result may be empty."""
        prefix = "window " if is_window else ""
        checks = [
            (video.seconds, self.min_seconds, self.max_seconds, " s", f"{prefix}too short", f"{prefix}too long"),
            (video.fps, self.min_fps, self.max_fps, " fps", "low frame rate", "high frame rate"),
            (video.aspect_ratio, self.min_aspect_ratio, self.max_aspect_ratio, ":1", "too narrow", "too wide"),
        ]
        warnings = [video.damage] if video.damage else []
        for value, low, high, unit, below, above in checks:
            if value and low and round(value, 2) < round(low, 2):
                warnings.append(f"{below}: {value:.2f}{unit}, but the model expects at least {low:.2f}{unit}")
            if value and high and round(value, 2) > round(high, 2):
                warnings.append(f"{above}: {value:.2f}{unit}, but the model expects at most {high:.2f}{unit}")
        return SEPARATOR.join(warnings)


class WarningSummary:
    """Collects the warnings about any number of videos, and formats them with one line per reason."""

    def __init__(self) -> None:
        self.unit = "video"
        self.num_flagged = 0
        self._counts = Counter[str]()
        self._examples: dict[str, str] = {}

    def add(self, video: str, warning: str | None, unfamiliar: bool | None = None) -> None:
        """Record a video, unless it is familiar and has no warning."""
        warnings = warning.split(SEPARATOR) if warning else []
        if unfamiliar:
            warnings.append(UNFAMILIAR)

        self.num_flagged += bool(warnings)
        for text in warnings:
            reason = text.partition(": ")[0]
            self._counts[reason] += 1
            self._examples.setdefault(reason, f"{video}: {text}")

    def print(self) -> None:
        """Print the summary to standard error, if any video was flagged."""
        if self.num_flagged:
            print(self, file=sys.stderr, flush=True)

    def __str__(self) -> str:
        videos = f"1 {self.unit}" if self.num_flagged == 1 else f"{self.num_flagged:,} {self.unit}s"
        lines = [f"warning: the predictions for {videos} may be unreliable."]
        for reason, count in self._counts.items():
            others = f" (and {count - 1:,} more)" if count > 1 else ""
            lines.append(f"  {self._examples[reason]}{others}. {_REMEDIES.get(reason, '')}".rstrip())
        return "\n".join(lines)

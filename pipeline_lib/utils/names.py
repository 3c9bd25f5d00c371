"""Compare the names of classes."""

import re


def as_words(name: str) -> str:
    """Split a CamelCase name into lowercase words, e.g. ``SwipeLeft`` to ``swipe left``."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])", " ", name).lower()

"""Parse untrusted JSON and YAML into plain data of bounded depth and size."""

import json
from typing import Any

import yaml

SHAPES_NO_ARTIFACT = True

MAX_VALUES = 1_000_000
"""Limit on the values in a YAML file after expanding aliases, against "billion laughs" input."""


def parse_json(text: str | bytes) -> Any:
    """Parse JSON. Raise ``ValueError`` if it is invalid, nested too deeply or not UTF-8."""
    try:
        return json.loads(text)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None


def parse_yaml(text: str, loader: Any = yaml.SafeLoader) -> Any:
    """Parse one YAML document with a safe ``loader``.

    Raises:
        yaml.YAMLError: If the syntax is invalid.
        ValueError: If it is too deep, recursive or too large after expanding aliases, or a key is not a string.
    """
    try:
        value = yaml.load(text, Loader=loader)
        if _count(value) > MAX_VALUES:
            raise ValueError(f"its aliases stand for more than {MAX_VALUES:,} values")
        return value
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except TypeError as error:
        # A list or a mapping as a key.
        raise ValueError(str(error)) from None


def _count(value: Any, known: dict[int, int] | None = None) -> int:
    """Count the nested values, with aliases expanded."""
    known = {} if known is None else known
    if not isinstance(value, dict | list):
        return 1
    if id(value) not in known:
        # A value that holds itself would never end; it counts as too much.
        known[id(value)] = MAX_VALUES + 1
        inner = value.values() if isinstance(value, dict) else value
        known[id(value)] = 1 + sum(_count(item, known) for item in inner)
    return known[id(value)]

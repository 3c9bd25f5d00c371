"""Load untrusted JSON, YAML and pickles as plain data of bounded depth, without executing code."""

import collections
import json
import pickle
from typing import Any

import numpy as np
import yaml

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
        if _count(value, {}) > MAX_VALUES:
            raise ValueError(f"its aliases expand to more than {MAX_VALUES:,} values")
        return value
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except TypeError as error:
        # This happens if a list or a mapping is used as a key.
        raise ValueError(str(error)) from None


def _count(value: Any, known: dict[int, int]) -> int:
    """Count the nested values, with aliases expanded."""
    if not isinstance(value, dict | list):
        return 1
    if id(value) not in known:
        # A recursive value finds this placeholder, and is therefore rejected as too large.
        known[id(value)] = MAX_VALUES + 1
        inner = value.values() if isinstance(value, dict) else value
        known[id(value)] = 1 + sum(_count(item, known) for item in inner)
    return known[id(value)]


def _latin1(text: str, encoding: str = "latin1") -> bytes:
    """Encode bytes as Python 2 pickles do. Other codecs could run code or exhaust memory."""
    if encoding not in ("latin1", "latin-1"):
        raise pickle.UnpicklingError(f"codec {encoding}")
    return text.encode("latin1")


class _Array:
    """A placeholder for ``np.ndarray``, which a pickle could call to allocate gigabytes."""

    def __init__(self, *_: object) -> None:
        raise pickle.UnpicklingError("unsupported array type")


def _frombuffer(content: bytes, kind: np.dtype, shape: tuple[int, ...], order: str) -> np.ndarray:
    """Build an array from the pickle's own bytes (protocol 5)."""
    return np.frombuffer(content, dtype=kind).reshape(shape, order="F" if order == "F" else "C")


def _reconstruct(kind: type, shape: tuple[int, ...], _letter: bytes) -> np.ndarray:
    """Return an empty array for the pickle to fill. numpy's version would instantiate any class."""
    if kind is not _Array or shape not in ((0,), 0):
        raise pickle.UnpicklingError("unsupported array type")
    return np.ndarray((0,), "b")


_ADMITTED: dict[tuple[str, str], Any] = {
    ("collections", "OrderedDict"): collections.OrderedDict,
    ("numpy", "ndarray"): _Array,
    ("numpy", "dtype"): np.dtype,
    ("_codecs", "encode"): _latin1,
}
for _module in ("numpy.core", "numpy._core"):
    _ADMITTED[f"{_module}.multiarray", "_reconstruct"] = _reconstruct
    _ADMITTED[f"{_module}.multiarray", "scalar"] = np._core.multiarray.scalar  # type: ignore[attr-defined]
    _ADMITTED[f"{_module}.numeric", "_frombuffer"] = _frombuffer
for _module in ("builtins", "__builtin__"):
    for _type in (dict, list, tuple, set, frozenset, int, float, complex, bool, str, bytes, bytearray):
        _ADMITTED[_module, _type.__name__] = _type


class ArraysUnpickler(pickle.Unpickler):
    """An unpickler that raises ``UnpicklingError`` for all but numbers, strings, containers and numpy arrays."""

    def find_class(self, module: str, name: str) -> Any:
        """Look up a global in the allowlist."""
        if (module, name) not in _ADMITTED:
            raise pickle.UnpicklingError(f"it names {module}.{name}, which is neither an array nor a container")
        return _ADMITTED[module, name]

"""Helpers for splitting parametrized tests between ``make test`` and ``make test-all``."""

from collections.abc import Collection, Iterable
from typing import Any

import pytest


def slow_except(values: Iterable[Any], fast: Collection[Any]) -> list[Any]:
    """Mark every value of a single parameter as slow, except those in ``fast``."""
    values = list(values)
    assert all(value in values for value in fast), fast
    return [pytest.param(value, marks=() if value in fast else pytest.mark.slow) for value in values]

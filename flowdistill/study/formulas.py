"""Recognize text that a spreadsheet would run. CSV cells are never altered, so such text is refused or reported."""

import re

_FORMULA = re.compile(r"\s*(=|[-+@].*(\w\(|\|.*!))", re.DOTALL)


def is_formula(text: str) -> bool:
    """Return whether text starts like a formula and could call a function or a program.

    Examples:
        >>> [is_formula(text) for text in ("=A1", "+HYPERLINK(A1)", "-cmd|x!A1", "+Dox", "+/-", "-5")]
        [True, True, True, False, False, False]
    """
    return _FORMULA.match(text) is not None

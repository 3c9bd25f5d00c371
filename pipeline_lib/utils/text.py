"""Format tables for the terminal."""

from collections.abc import Iterable, Sequence

from tabulate import tabulate


def text_table(header: Sequence[str], rows: Iterable[Sequence[str]], left: Iterable[int] = (0,)) -> str:
    """Format a plain-text table. Columns whose index is in ``left`` are left-aligned, others right-aligned."""
    sides = ["left" if column in set(left) else "right" for column in range(len(header))]
    table: str = tabulate(list(rows), header, tablefmt="simple", disable_numparse=True, colalign=sides)
    return table

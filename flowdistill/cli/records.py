"""Resolve conflicts between a label file and the labels from ``review``."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from pipeline_lib.utils.errors import UserError, counted


def _parse_choices(options: Mapping[str, str | None], num_conflicts: int) -> dict[int, str]:
    """Return the side to keep for each conflict that an option names, by its number or by ``all``."""
    choices: dict[int, str] = {}
    for side, value in options.items():
        words = list(filter(None, map(str.strip, (value or "").split(","))))
        if value != "all" and not all(map(str.isdecimal, words)):
            raise UserError(f"--{side} {value}: give the numbers of conflicts, as in `1,3`, or `all`.")
        for number in range(1, num_conflicts + 1) if value == "all" else map(int, words):
            if choices.setdefault(number, side) != side:
                raise UserError(
                    f"Conflict {number} was passed to both {' and '.join(f'--{name}' for name in options)}."
                )
    return choices


def _check_choices(choices: Mapping[int, str], num_conflicts: int) -> None:
    for number, side in choices.items():
        if not 1 <= number <= num_conflicts:
            raise UserError(f"--{side} {number}: this is not one of the {counted(num_conflicts, 'conflict')}.")


def _numbered(conflicts: Sequence[str]) -> str:
    return "\n".join(f"{number:3}. {conflict}" for number, conflict in enumerate(conflicts, 1))


def resolve(
    run: Annotated[Path, Argument(help="An output folder of `fit`.")],
    page: Annotated[
        str | None, Option(metavar="N,…|all", help="The conflicts in which to keep the labels from `review`.")
    ] = None,
    file: Annotated[
        str | None, Option(metavar="N,…|all", help="The conflicts in which to keep the labels in your label file.")
    ] = None,
) -> None:
    """List the labels that have changed both in your label file and in `review`, and choose which to keep.

    flowdistill resolve run
    flowdistill resolve run --page 1,3 --file 2
    """
    from flowdistill.study.review.session import Session

    session = Session(run)
    conflicts = session.codings.conflicts()
    choices = _parse_choices({"page": page, "file": file}, len(conflicts))
    _check_choices(choices, len(conflicts))
    for number, side in sorted(choices.items()):
        conflict = conflicts[number - 1]
        # Copies of a clip share their labels, so one choice can resolve several conflicts.
        if conflict in session.codings.conflicts():
            session.resolve(side, [conflict.title])
        print(f"{conflict.title} keeps the labels of the {side}.")

    remaining = [f"{conflict.title}: {conflict.difference}" for conflict in session.codings.conflicts()]
    if not remaining:
        print("There are no conflicts between your label files and the labels from `review`.")
        return
    print(f"These labels have changed both in your label file and in `review`:\n{_numbered(remaining)}")
    print(
        "Choose with --page and --file, as in `--page 1,3 --file 2` or `--page all`. Your label file is not changed, "
        "and labels from `review` that you do not choose are kept in codings/history."
    )

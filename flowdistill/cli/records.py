"""Keep the labels of a run in order: combine copies, resolve conflicts, and find videos again."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, TypeVar

from typer import Argument, Option

from flowdistill.cli.common import confirm
from pipeline_lib.utils.errors import UserError, counted

Choice = TypeVar("Choice", bound=str)

_Run = Annotated[Path, Argument(help="An output folder of `fit`.")]


def _parse_choices(options: Mapping[Choice, str | None], num_conflicts: int) -> dict[int, Choice]:
    """Return the side to keep for each conflict that an option names, by its number or by ``all``."""
    choices: dict[int, Choice] = {}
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


def merge(
    run: _Run,
    other: Annotated[Path, Argument(help="Another copy of that run. It is only read.")],
    ours: Annotated[
        str | None, Option(metavar="N,…|all", help="The conflicts in which to keep the version of RUN.")
    ] = None,
    theirs: Annotated[
        str | None, Option(metavar="N,…|all", help="The conflicts in which to take the version of OTHER.")
    ] = None,
) -> None:
    """Add the work that somebody has done in another copy of a run.

    If both copies have changed the same coding or row of the sheet, nothing is merged until you have chosen a version.

    flowdistill merge run run_from_ben
    flowdistill merge run run_from_ben --ours 1,3 --theirs 2
    """
    from flowdistill.study.merge import Side, merge_copy
    from flowdistill.study.review.session import Session

    session = Session(run)
    options: dict[Side, str | None] = {"ours": ours, "theirs": theirs}
    report = merge_copy(session, other, lambda num_conflicts: _parse_choices(options, num_conflicts))
    if not report.is_saved:
        choices = _parse_choices(options, len(report.conflicts))
        _check_choices(choices, len(report.conflicts))
        raise UserError(
            f"Nothing was merged, because both copies have changed the same things:\n{_numbered(report.conflicts)}\n"
            "Choose a version of each with --ours and --theirs, as in `--ours 1,3 --theirs 2` or `--theirs all`. "
            "The versions that you do not choose are kept in codings/history."
        )
    print("\n".join(report.changes) or f"{run} already has all the work in {other}.")
    for message in [*report.warnings, *session.codings.errors(), *session.warnings()]:
        print(message)
    if report.changes:
        print(f"To retrain, run: flowdistill fit {run}")


def resolve(
    run: _Run,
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


def relink(
    run: _Run,
    folder: Annotated[
        Path | None, Argument(help="The folder that holds the videos now.", show_default="where they were")
    ] = None,
    match: Annotated[
        list[str] | None,
        Option(metavar="OLD=NEW", help="The copy of a video whose images cannot be compared. Can be repeated."),
    ] = None,
    accept_length: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="A video whose labels are right although its length has changed. Can be repeated."),
    ] = None,
    discard: Annotated[
        list[str] | None,
        Option(metavar="NAME", help="A video that was replaced, and whose coding is to be set aside. Can be repeated."),
    ] = None,
    yes: Annotated[bool, Option("--yes", help="Make the listed changes without asking.")] = False,
) -> None:
    """Attach a run to videos that were moved, renamed, remuxed or compressed.

    A file takes the place of a video only if it is identical or shows the same images. The command lists what it has
    found and what is missing, and asks before it corrects the paths in your label files.

    flowdistill relink run /mnt/archive   the videos are now in this folder
    flowdistill relink run                they were renamed or compressed in place
    """
    from flowdistill.runs.options import absolute_path
    from flowdistill.study.relink import apply_relink, plan_relink
    from pipeline_lib.utils.platforms import shell_command, user_name

    matches = {}
    for pair in match or ():
        old, separator, new = pair.partition("=")
        if not separator:
            raise UserError(f"--match: write `{pair}` as OLD=NEW.")
        matches[old] = new

    path = Path(absolute_path(run))
    plan = plan_relink(path, folder, matches, accept_length or (), discard or ())
    if plan.describe():
        print(plan.describe())
    is_changed = bool(plan.links or plan.discarded)
    if is_changed and (yes or confirm("Make these changes?")):
        apply_relink(path, plan, user_name() or "")
        command = shell_command(["flowdistill", "fit", str(run)])
        print(f"Relinked {counted(len(plan.links), 'video')}. To retrain, run: {command}")
    elif is_changed:
        print("Nothing was changed. To make these changes, run the same command with --yes.")

    if plan.problems:
        raise UserError("\n".join(["Some videos were left as they are.", *plan.problems]))
    if plan.missing and not is_changed:
        raise UserError("No file was found for these videos. Give the folder that holds them.")
    if not is_changed:
        print("All videos are where the run expects them.")

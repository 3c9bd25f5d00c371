"""Store paths relative to an output folder, and find their files again after it has been moved or copied."""

import os
from collections.abc import Callable, Iterable
from pathlib import Path

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import relative_path
from pipeline_lib.utils.storage import as_path, is_remote

EXCLUDE_FROM_FINGERPRINT = True


class AmbiguousMoveError(UserError):
    """A moved run finds its files from both its present and its former folder. The caller adds the remedy."""


def absolute_path(path: str | Path, start: Path = Path()) -> str:
    """Make a path absolute, with forward slashes. Links are not resolved, since the labels may name paths below one."""
    if is_remote(path):
        return str(as_path(path))
    return Path(os.path.normpath((start / Path(path).expanduser()).absolute())).as_posix()


def canonical_path(path: str | Path) -> str:
    """Make a path absolute, and resolve its folder. A link to a file or to videos is kept, as it may be copied too."""
    if is_remote(path):
        return str(path)
    absolute = Path(absolute_path(path))
    return (absolute.parent.resolve() / absolute.name).as_posix()


def stored_path(path: str | Path, run: Path) -> str:
    """Express a path relative to a run, with forward slashes. URLs and paths on another drive stay absolute."""
    if is_remote(path):
        return str(path)
    relative = relative_path(path, run)
    # The prefix distinguishes the folder of a backbone from a name on the Hub.
    return relative if relative.startswith("..") or Path(relative).is_absolute() else f"./{relative}"


def _exists(path: str | Path) -> bool:
    # Path.exists raises an error if the original project belongs to another user.
    return os.path.exists(path)  # noqa: PTH110


def _leaves_run(stored: str) -> bool:
    return stored.partition("/")[0] == ".."


def base_folder(run: Path, former: Path | None, stored: Iterable[str]) -> Path:
    """Decide whether the stored paths of a run start at its present folder or at its former one.

    Args:
        run: The absolute path of the run.
        former: Where the run was when the paths were stored, if that is known.
        stored: The ``stored_path`` of each of its inputs.

    Returns:
        ``run`` if the whole project has been moved or copied, and ``former`` if only the run has been moved.

    Raises:
        AmbiguousMoveError: If the run has left a file behind, and finds another one under the same stored path.
    """
    if former is None or former.parent == run.parent:
        return run

    is_copy = _exists(former)
    has_files_here = has_files_there = False
    for path in filter(_leaves_run, stored):
        here, there = absolute_path(path, run), absolute_path(path, former)
        if os.path.realpath(here) == os.path.realpath(there):
            continue
        # A path such as `..` exists wherever the run is.
        is_here = Path(path).name != ".." and _exists(here)
        is_there = _exists(there)
        if is_here and is_there and not is_copy:
            raise AmbiguousMoveError(f"{run} has been moved from {former}, so `{path}` could mean {there} or {here}.")
        has_files_here |= is_here
        has_files_there |= is_there

    # A copy of the project may lack all of these files. Its run has the same name, and is outside the original.
    may_be_copied_project = is_copy and run.name == former.name and not run.is_relative_to(former.parent)
    return former if has_files_there and not has_files_here and not may_be_copied_project else run


def resolver(run: Path, former: Path | None, base: Path) -> Callable[[str], str]:
    """Return a function that makes the stored paths of a run absolute, given its ``base_folder``."""
    # If the project is gone from its former place, whatever is still found from there was never part of it.
    outside = former if former and not _exists(former.parent) else base

    def resolve(stored: str) -> str:
        if not _leaves_run(stored):
            return absolute_path(stored, run)
        path = absolute_path(stored, base)
        if outside != base and not _exists(path) and _exists(absolute_path(stored, outside)):
            return absolute_path(stored, outside)
        return path

    return resolve

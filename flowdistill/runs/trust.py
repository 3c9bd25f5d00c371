"""Decide how far a run may reach beyond its own folder (docs/sharing.md).

A run may have come from anybody, so its contents are only data. Two things in a run can have effects outside it: a
plug-in, and a link in a folder that commands write to. Each needs a permission. Permissions are stored in the user's
home folder, so they never travel with a run.
"""

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path
from typing import NoReturn

from flowdistill.runs.layout import FOLDERS, RunLayout
from pipeline_lib.artifacts.checksums import digest, file_digest
from pipeline_lib.utils.caches import can_be_written, private_folder
from pipeline_lib.utils.errors import UserError, first_few
from pipeline_lib.utils.platforms import is_link, shell_command, state_folder

EXCLUDE_FROM_FINGERPRINT = True

_CODE_SUFFIXES = (".py", ".pyc", ".pyd", ".pyw", ".so")


def _real(path: str | Path) -> Path:
    # Unlike `Path.resolve`, this accepts a link that points to itself.
    return Path(os.path.realpath(path))


def _marker(*permission: object) -> Path:
    """Return the empty file whose existence grants a permission."""
    folder = state_folder() / "flowdistill"
    if not can_be_written(folder):
        # The home folder of a container is often read-only.
        folder = private_folder() or folder
    return folder / "trusted" / digest([ascii(str(part)) for part in permission])


def _grant(*permission: object) -> None:
    marker = _marker(*permission)
    marker.parent.mkdir(parents=True, exist_ok=True)
    marker.touch()


def _is_granted(*permission: object) -> bool:
    return _marker(*permission).is_file()


def _refuse(problem: str, run: Path) -> NoReturn:
    command = shell_command(["flowdistill", "trust", str(run)])
    raise UserError(f"{problem} If you trust the source of this folder, run `{command}` and try again.")


def _links_below(path: Path, feature_store: Path) -> Iterator[Path]:
    """Yield the links at or below a path, without following any."""
    if is_link(path):
        yield path
    # The feature store has a very large number of files, which are only ever replaced and never modified.
    elif path.is_dir() and path.parent != feature_store:
        for child in sorted(path.iterdir()):
            yield from _links_below(child, feature_store)


def untrusted_links(folder: Path, names: Iterable[str] = FOLDERS) -> dict[Path, Path]:
    """Find the links through which a command could write, and that the user has not approved.

    Links among the files at the top of a run are harmless, because writing such a file replaces the link.

    Args:
        folder: A run, or another folder that a command is about to write to.
        names: The glob patterns of the entries to search, in lowercase.

    Returns:
        The target of each link. Links that stay inside the folder are included, since they can lead to further links.
    """
    folder = _real(folder)
    targets = {}
    for entry in sorted(folder.iterdir()) if folder.is_dir() else ():
        # Windows and macOS ignore the case of file names.
        if any(map(Path(entry.name.casefold()).match, names)):
            for link in _links_below(entry, RunLayout(folder).feature_store()):
                if not _is_granted("link", link, _real(link)):
                    targets[link] = _real(link)
    return targets


def check_links(folder: Path, names: Iterable[str] = FOLDERS) -> None:
    """Raise ``UserError`` if there are any ``untrusted_links``."""
    links = [f"{link} (to {target})" for link, target in untrusted_links(folder, names).items()]
    if links:
        _refuse(f"Files could be written outside {folder} through these links: {first_few(links)}.", folder)


def trust_link(link: Path) -> None:
    """Allow commands to write through a link from ``untrusted_links``, as long as it keeps its target."""
    _grant("link", link, _real(link))


def plugin_code(source: str) -> list[Path]:
    """List all code that loading a plug-in file can run. The list is empty for the name of an installed module.

    The plug-in's folder joins ``sys.path``, so the plug-in or any library could import any module in that folder.
    """
    if not source.endswith(".py"):
        return []

    files = []
    visited = set()
    for folder, subfolders, names in os.walk(_real(source).parent, followlinks=True):
        visited.add(_real(folder))
        # An export contains Python files, and creating one should not make the run's plug-ins need a new approval.
        packages = [name for name in subfolders if name.isidentifier() and name != "export"]
        subfolders[:] = [name for name in packages if _real(Path(folder, name)) not in visited]
        files += [Path(folder, name) for name in names if name.casefold().endswith(_CODE_SUFFIXES)]
    return sorted(file for file in files if file.is_file() and os.access(file, os.R_OK))


def _code_digest(source: str) -> str:
    """Hash a plug-in's name and its ``plugin_code``. The result does not depend on the location of the folder.

    A module is identified by its name and by where it is installed.
    """
    if not source.endswith(".py"):
        spec = None
        with suppress(ValueError):
            spec = find_spec(source.partition(".")[0])
        return ascii([source, spec and spec.origin])

    plugin = _real(source)
    hashes = {ascii(file.relative_to(plugin.parent).as_posix()): file_digest(file) for file in plugin_code(source)}
    return digest([ascii(plugin.name), hashes])


def may_import(source: str) -> bool:
    """Return whether a plug-in is the user's own, or has exactly the code that was once named or approved."""
    is_own = source.endswith(".py") and _is_granted("own plug-in", _real(source))
    return is_own or _is_granted("code", _code_digest(source))


def check_plugins(run: Path, sources: Iterable[str]) -> None:
    """Raise ``UserError`` unless every plug-in that a run names ``may_import``."""
    for source in sources:
        if not may_import(source):
            _refuse(f"{run} names the plug-in {source}, whose code has not been approved on this machine.", run)


def trust_code(source: str) -> None:
    """Allow a plug-in to run in any location, for as long as its code stays the same."""
    _grant("code", _code_digest(source))


def trust_own_plugin(run: Path, source: str) -> None:
    """Remember a plug-in that the user has named, so that the user can edit it or move it without approving it again.

    A plug-in inside the run is trusted only with its current code, since a colleague's copy may replace the run.
    """
    trust_code(source)
    if source.endswith(".py") and not _real(source).is_relative_to(_real(run)):
        _grant("own plug-in", _real(source))


def approve_plugins(run: Path, sources: Sequence[str], are_named: bool) -> None:
    """Trust the plug-ins of a fit if the user has just named them. Otherwise, ``check_plugins``."""
    if are_named:
        for source in sources:
            trust_own_plugin(run, source)
        return

    check_plugins(run, sources)
    # The current code of the user's own plug-ins should still run after the project has been moved.
    for source in sources:
        if _is_granted("own plug-in", _real(source)):
            trust_code(source)

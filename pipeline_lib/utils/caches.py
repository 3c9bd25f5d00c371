"""Provide cache folders for compiled code where the installation and home folder are read-only (containers)."""

import hashlib
import os
import tempfile
from contextlib import suppress
from pathlib import Path

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import IGNORE_WORKING_FOLDER, is_private, user_id, user_name

EXCLUDE_FROM_FINGERPRINT = True

PACKAGE = Path(__file__).resolve().parents[1]

PACKAGE_NAMES = (PACKAGE.name, "flowdistill")
"""This library and the application next to it. Jobs need the application only if a plug-in imports it."""

SNAPSHOT = "FLOWDISTILL_SNAPSHOT"
"""The environment variable that tells a job the folder of its invocation's frozen code and configuration."""


def prepare_caches() -> None:
    """Point each library without a writable cache at a temporary folder, unless its variable is already set.

    Otherwise Snakemake cannot start, numba fails to import cached functions, Triton and torch fail at the first kernel,
    and matplotlib warns in every process.
    """
    home = Path(os.environ.get("HOME") or "~").expanduser()
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or home / ".cache")
    config = Path(os.environ.get("XDG_CONFIG_HOME") or home / ".config")
    is_writable = {
        "XDG_CACHE_HOME": can_be_written(user_cache),
        # numba writes beside the source, or else into the user's cache.
        "NUMBA_CACHE_DIR": can_be_written(PACKAGE / "motion" / "tvl1" / "__pycache__") or can_be_written(user_cache),
        "TRITON_CACHE_DIR": can_be_written(home / ".triton"),
        "MPLCONFIGDIR": can_be_written(config / "matplotlib"),
        # torch writes into the temporary folder, under the user's name, which a container may not know.
        "TORCHINDUCTOR_CACHE_DIR": user_name() is not None,
    }
    unwritable = [name for name, is_fine in is_writable.items() if not is_fine and not os.environ.get(name)]
    if unwritable:
        folder = private_folder() or Path(tempfile.mkdtemp(prefix="pipeline-caches-"))
        for name in unwritable:
            os.environ[name] = str(folder / name.lower())

    # Models that have been downloaded into a read-only cache, as in a container image, remain usable.
    for name, subfolder in (("HF_HOME", "huggingface"), ("TORCH_HOME", "torch")):
        if "XDG_CACHE_HOME" in unwritable and os.access(user_cache / subfolder, os.R_OK):
            os.environ.setdefault(name, str(user_cache / subfolder))


def python_environment() -> dict[str, str]:
    """Return the environment for a Python subprocess, which imports this library and nothing of the working folder."""
    search_path = os.pathsep.join(filter(None, [str(PACKAGE.parent), os.environ.get("PYTHONPATH")]))
    return os.environ | {"PYTHONPATH": search_path} | IGNORE_WORKING_FOLDER


def linked_package(package: Path = PACKAGE) -> Path:
    """Return a folder that holds only links to this package, to import it without the rest of site-packages."""
    folder = (private_folder() or Path(tempfile.mkdtemp())) / hashlib.sha256(bytes(package)).hexdigest()[:16]
    folder.mkdir(exist_ok=True)
    for name in PACKAGE_NAMES:
        with suppress(FileExistsError):
            (folder / name).symlink_to(package.with_name(name))
    return folder


def local_disk_folder(local_disk: str) -> Path:
    """Expand the environment variables in ``hardware.local_disk``. Raise ``UserError`` if it is not a folder."""
    folder = Path(os.path.expandvars(local_disk))
    if not folder.is_dir():
        raise UserError(f"hardware.local_disk: {folder} is not a folder on this machine. Create it, or remove the key.")
    return folder


def can_be_written(folder: Path) -> bool:
    """Return whether a folder is writable or can be created."""
    # Unlike `Path.exists`, this does not raise inside a folder that the user may not enter.
    existing = next(filter(os.path.exists, (folder, *folder.parents)), None)
    return existing is not None and existing.is_dir() and os.access(existing, os.W_OK | os.X_OK)


def private_folder() -> Path | None:
    """Return a per-user temporary folder that nobody else can write, or None if there is none.

    Cached code is trusted, so another user's folder must never be used.
    """
    folder = Path(tempfile.gettempdir()) / f"pipeline-caches-{user_id()}"
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        return folder if is_private(folder) else None
    except OSError:
        return None

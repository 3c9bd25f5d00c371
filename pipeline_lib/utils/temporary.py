"""Create temporary directories that do not accumulate, even if the processes that own them are killed."""

import os
import shutil
import tempfile
import time
import weakref
from contextlib import suppress
from pathlib import Path

from pipeline_lib.utils.platforms import try_lock_folder

EXCLUDE_FROM_FINGERPRINT = True

_SHARED_PREFIX = "pipeline_lib-shared-"
# A directory newer than this may not have been locked yet.
_UNLOCKED_SECONDS = 60.0


def _remove(folder: str, owner: int, lock: int | None) -> None:
    # Forked workers inherit the finalizer, but only the owner may clean up.
    if os.getpid() == owner:
        shutil.rmtree(folder, ignore_errors=True)
        if lock is not None:
            os.close(lock)


def _remove_abandoned() -> None:
    """Remove directories leaked by killed processes, each of which can hold gigabytes."""
    for folder in Path(tempfile.gettempdir()).glob(f"{_SHARED_PREFIX}*"):
        # The directory may belong to another user or be removed concurrently.
        with suppress(OSError):
            if time.time() - folder.stat().st_mtime < _UNLOCKED_SECONDS:
                continue
            lock = try_lock_folder(folder, shared=False)
            if lock is not None:
                shutil.rmtree(folder, ignore_errors=True)
                os.close(lock)


def shared_folder(owner: object) -> Path:
    """Create a directory in ``TMPDIR`` that is removed when ``owner`` is garbage collected in this process.

    A file lock marks it as in use. Each call also removes stale directories that are no longer locked.
    """
    _remove_abandoned()
    folder = tempfile.mkdtemp(prefix=_SHARED_PREFIX)
    # If locks are unsupported, cleanup cannot acquire one either and leaves the directory alone.
    lock = try_lock_folder(folder, shared=True)
    weakref.finalize(owner, _remove, folder, os.getpid(), lock)
    return Path(folder)

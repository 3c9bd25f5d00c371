"""Lock an artifact, so that only one process at a time writes it."""

import errno
import hashlib
import json
import logging
import os
import socket
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from typing import IO

from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.platforms import try_lock, user_id, user_name
from pipeline_lib.utils.safe_load import parse_json

EXCLUDE_FROM_FINGERPRINT = True

logger = logging.getLogger(__name__)

# These errors mean that the file system has no locks: Lustre without `flock`, NFS without lockd, FUSE and 9p mounts.
_WITHOUT_LOCKS = (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP, errno.EINVAL)


def _holder(file: IO[str]) -> str:
    file.seek(0)
    try:
        owner = parse_json(file.read())
        return f"process {owner['pid']} on {owner['host']} (user {owner['user']})"
    except (ValueError, KeyError, TypeError):
        return "another process"


def _open_lock(path: Path) -> tuple[IO[str], bool]:
    """Open a lock file and try to lock it once. Return the file, and whether the caller may proceed.

    If the file system has no locks, a file in the local temporary folder stands in for it. If that cannot be locked
    either, the caller proceeds without protection.
    """
    # We never create a link under this name, and following one would overwrite its target.
    if path.is_symlink():
        path.unlink(missing_ok=True)
    file = open(path, "a+", encoding="utf-8")
    with _if_locks_are_supported():
        return file, try_lock(file)
    file.close()

    name = hashlib.sha256(os.fsencode(path.resolve())).hexdigest()[:32]
    local_path = Path(tempfile.gettempdir()) / f"pipeline-{user_id()}-{name}.lock"
    # On POSIX, another user could have placed a link of that name in the shared temporary folder.
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | getattr(os, "O_NOFOLLOW", 0)
    file = open(os.open(local_path, flags, 0o600), "a+", encoding="utf-8")
    may_proceed = True
    fallback = "and neither does the temporary folder"
    with _if_locks_are_supported():
        may_proceed = try_lock(file)
        fallback = f"so a file in {local_path.parent} only protects this machine"
    _warn_once(
        f"{path.parent}: this file system has no locks, {fallback}. Do not run the same job twice at the same time."
    )
    return file, may_proceed


@cache
def _warn_once(message: str) -> None:
    logger.warning(message)


@contextmanager
def _if_locks_are_supported() -> Iterator[None]:
    """Skip the rest of the block if the file system turns out to have no locks."""
    try:
        yield
    except OSError as error:
        if error.errno not in _WITHOUT_LOCKS:
            raise


class LockHeldError(UserError):
    """Another process holds a lock. ``holder`` names it."""

    def __init__(self, message: str, holder: str = "") -> None:
        super().__init__(message)
        self.holder = holder


def lock_path(artifact: Path) -> Path:
    """Return the file that ``artifact_lock`` locks."""
    return artifact.parent / f".{artifact.name}.lock"


@contextmanager
def artifact_lock(artifact: Path, wait_seconds: float = 600.0) -> Iterator[None]:
    """Hold an artifact's exclusive lock, ``.{name}.lock`` in the same folder.

    ``kill -9`` of Snakemake orphans its running job, and the next invocation starts that job again. The second worker
    waits here until the first has exited. The lock is released when its process dies, and it works across NFS hosts. On
    a file system without locks, a file in the local temporary folder is locked instead, with a warning.

    The lock excludes other processes. It is not reentrant, and threads need a lock of their own.

    Raises:
        LockHeldError: If another process still holds the lock after ``wait_seconds``.
    """
    path = lock_path(artifact)
    path.parent.mkdir(parents=True, exist_ok=True)
    file, may_proceed = _open_lock(path)

    with file:
        deadline = time.monotonic() + wait_seconds
        announced = False
        while not may_proceed:
            if time.monotonic() >= deadline:
                holder = _holder(file)
                raise LockHeldError(
                    f"{artifact} is locked by {holder}, which is still running after {wait_seconds:.0f} s. "
                    "Wait for that process or stop it, then run the same command again.",
                    holder,
                )
            if not announced:
                logger.info(f"waiting for {_holder(file)}, which is writing {artifact}")
                announced = True
            time.sleep(0.2)
            may_proceed = try_lock(file)

        # The holder's name only serves error messages, so the lock still works if the disk is too full to write it.
        # A file with further hard links is not ours to change, and replacing it would let two processes hold the lock.
        with suppress(OSError):
            if os.fstat(file.fileno()).st_nlink <= 1:
                os.ftruncate(file.fileno(), 0)
                owner = {"pid": os.getpid(), "host": socket.gethostname(), "user": user_name()}
                os.write(file.fileno(), json.dumps(owner).encode())
        yield

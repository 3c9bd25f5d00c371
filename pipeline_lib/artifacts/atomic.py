"""Write files atomically, so that a file under its final name is always complete."""

import json
import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pipeline_lib.utils.errors import error_number
from pipeline_lib.utils.platforms import check_path_length, fsync_path, replace_file


def publish(temporary: Path, final: Path) -> None:
    """Rename a complete file within its folder, and flush both the file and the rename to disk."""
    fsync_path(temporary)
    replace_file(temporary, final)
    fsync_path(final.parent)


@contextmanager
def named_faults(path: Path) -> Iterator[None]:
    """Re-raise I/O errors (disk full, quota, permissions) as an ``OSError`` whose ``filename`` is set."""
    try:
        yield
    except Exception as error:
        number = error_number(error)
        if number is None or getattr(error, "filename", None) is not None:
            raise
        raise OSError(number, os.strerror(number), str(path)) from error


@contextmanager
def atomic_path(final: Path) -> Iterator[Path]:
    """Yield a temporary path next to ``final``, and rename it to ``final`` if the block succeeds.

    The parent folder is created. The temporary name is unique to the process. If the block raises, the temporary file
    is removed and an existing ``final`` is left untouched. Close the temporary file before the block ends.

    Raises:
        FileInUseError: On Windows, if another program keeps ``final`` open.
    """
    final = Path(final)
    temporary = final.with_name(f".{final.name}.{secrets.token_hex(4)}.partial")
    check_path_length(final, reserve=len(temporary.name) - len(final.name))
    final.parent.mkdir(parents=True, exist_ok=True)
    # Unlike tempfile's files, this one gets the permissions that the umask allows.
    temporary.touch(exist_ok=False)
    try:
        with named_faults(final):
            yield temporary
            publish(temporary, final)
    finally:
        temporary.unlink(missing_ok=True)


def unshare(path: Path) -> None:
    """Prepare a log for writing in place, so that no other file changes with it.

    A file with several hard links, as in a backup made with ``cp -al``, is replaced by a copy. A symbolic link is
    removed. Atomic writes need no such preparation, because they replace the name and leave the old file alone.
    """
    if path.is_symlink():
        path.unlink()
    elif path.exists() and path.stat().st_nlink > 1:
        with atomic_path(path) as temporary:
            shutil.copyfile(path, temporary)


def write_bytes(path: Path, content: bytes | bytearray) -> None:
    """Write ``content`` to ``path`` atomically."""
    with atomic_path(path) as temporary:
        temporary.write_bytes(content)


def write_json(path: Path, value: Any) -> None:
    """Write ``value`` atomically as indented JSON with sorted keys, so that equal values give equal bytes."""
    text = json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False)
    write_bytes(path, (text + "\n").encode())

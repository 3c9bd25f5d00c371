"""Errors that are shown to the user as a message without a traceback."""

import difflib
import errno
import os
import re
from collections.abc import Iterable

EXCLUDE_FROM_FINGERPRINT = True

_AGAIN = "run the same command again: finished work is kept, and interrupted stages resume"
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_ANSWER_NAMES = (
    "EIO ESTALE ETIMEDOUT ENOTCONN EREMOTEIO EHOSTDOWN ECONNRESET ESHUTDOWN EHOSTUNREACH ENETDOWN ENXIO ENODEV"
)
# The codes are looked up by name, because not every platform defines all of them.
NO_ANSWER = frozenset(getattr(errno, name) for name in _NO_ANSWER_NAMES.split() if hasattr(errno, name))
"""The errno values with which file systems report an unreachable disk or server."""
_FAULTS = {
    NO_ROOM: "no space left on the disk for {path} ({why}). Free some space and",
    NO_ANSWER: "the disk of {path} is not responding ({why}). When it is back,",
    (errno.EFBIG,): "{path} exceeds the file size limit ({why}). Raise the limit (ulimit -f unlimited; some file "
    "systems have their own) and",
    (errno.EROFS, errno.EACCES, errno.EPERM): "{path} cannot be read or written ({why}). Close any program that "
    "has it open, fix the permissions, or choose a writable `output` folder, and",
    (errno.ENOMEM,): "this machine is out of memory for {path} ({why}). Stop other processes and",
    (errno.EMFILE, errno.ENFILE): "too many files are open for {path} ({why}). Raise the limit (ulimit -n 65536) and",
}
# Libraries written in C or Rust (HDF5, safetensors, Arrow) report the errno only in the text of their exception.
_NUMBER = re.compile(r"(?:\berrno = |\bos error |\[Errno )(\d+)")
# Matches the out-of-memory messages of torch, cuBLAS, Triton and NCCL. They are not always an OutOfMemoryError: if the
# GPU is already full when a job starts, its first call fails with "CUDA error: out of memory". Except for NCCL, only
# the first line is searched, because a data loader's traceback below it can use the same words for pinned host memory.
_FULL_GPU = re.compile(r"\A.*((CUDA|HIP).* out of memory|CUBLAS_STATUS_ALLOC_FAILED)|Cuda failure (2 )?'out of memory'")
# Matches the temporary file names that artifacts.atomic uses.
PARTIAL_NAME = re.compile(r"\.([^/\\]+)\.[0-9a-f]{8}\.partial$")


class UserError(Exception):
    """A problem that the user can fix. It is printed without a traceback, and the exit status is 2.

    The message should name the file, key and offending value, and say what to do. Very long lines are shortened in the
    middle.
    """

    def __str__(self) -> str:
        lines = super().__str__().split("\n")
        return "\n".join(line if len(line) <= 4000 else f"{line[:3000]} … {line[-1000:]}" for line in lines)


class FileInUseError(UserError):
    """Windows refuses to change a file, usually because a spreadsheet has it open. The only argument is its path."""

    def __str__(self) -> str:
        return (
            f"{self.args[0]} cannot be written, because it is open in another program such as Excel, or is read-only. "
            "Close it there and try again."
        )


class TooFewLabels(UserError):  # noqa: N818
    """There are not enough labels to train and evaluate a model. The message says what is still needed."""


def first_few(items: Iterable[object], limit: int = 5, separator: str = "; ") -> str:
    """Join the first ``limit`` items for a message, and count the others, as in ``a; b; and 3 more``."""
    texts = list(map(str, items))
    if len(texts) > limit:
        texts[limit:] = [f"and {len(texts) - limit} more"]
    return separator.join(texts)


def nearest(name: str, valid: Iterable[str]) -> str:
    """Return a hint with the closest valid name, or the valid names if none is close."""
    names = sorted(valid)
    if not names:
        return "None is defined."
    matches = difflib.get_close_matches(name, names, n=1, cutoff=0.5)
    if matches:
        return f"Did you mean `{matches[0]}`?"
    return f"Valid: {first_few(names, 20, ', ')}."


def error_number(error: BaseException) -> int | None:
    """Return the ``errno`` of an OS error, from its attribute or its text; None for other errors."""
    number = getattr(error, "errno", None)
    if isinstance(number, int):
        return number
    if isinstance(error, UserError):
        return None
    match = _NUMBER.search(str(error))
    return int(match[1]) if match else None


def is_full(error: BaseException) -> bool:
    """Return whether an error means that the disk is full or the quota is exceeded."""
    return error_number(error) in NO_ROOM


def gpu_is_full(error: BaseException) -> bool:
    """Return whether an error means that a GPU is out of memory."""
    return isinstance(error, RuntimeError) and _FULL_GPU.search(str(error)) is not None


def gpu_may_be_full(error: BaseException) -> bool:
    """Return whether an operation that failed with this error is worth trying again with less GPU memory.

    PyTorch hides the out-of-memory errors of cuDNN's algorithms, and then reports that it found no engine. That
    message has other causes too, so it must reach the user if the second attempt fails.
    """
    return gpu_is_full(error) or (isinstance(error, RuntimeError) and "unable to find an engine" in str(error))


def file_of(error: BaseException) -> str:
    """Return the file that an OS error names (the final name for a temporary file), or "" if none."""
    filename = getattr(error, "filename", None)
    if not isinstance(filename, str | bytes | os.PathLike):
        return ""
    return PARTIAL_NAME.sub(r"\1", os.fsdecode(filename))


def machine_fault(error: BaseException) -> str | None:
    """Describe an error of the operating system or hardware and its fix; return None for other errors."""
    if gpu_is_full(error):
        summary = str(error).partition("\n")[0].partition(" GPU ")[0]
        return f"the GPU is out of memory ({summary}). Stop other processes on it (see nvidia-smi) and {_AGAIN}."
    number = error_number(error)
    path = file_of(error) or "a file"
    if number in NO_ROOM and path.startswith("/dev/shm"):
        return f"no space left for {path}. Increase the shared memory (docker run --shm-size=8g) and {_AGAIN}."
    for numbers, fault in _FAULTS.items():
        if number is not None and number in numbers:
            return f"{fault.format(path=path, why=os.strerror(number))} {_AGAIN}."
    return None


def listing(items: Iterable[str]) -> str:
    """Join items as in ``a, b and c``."""
    *others, last = items
    return f"{', '.join(others)} and {last}" if others else last


def counted(number: int, noun: str) -> str:
    """Format a count with its noun in the singular or plural, as in ``1 frame`` and ``2 frames``."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"

"""Errors that are shown to the user as a message without a traceback."""

import errno
import os
import re

SHAPES_NO_ARTIFACT = True

_AGAIN = "run the same command again: finished work is kept, and interrupted stages resume"
NO_ROOM = frozenset({errno.ENOSPC, errno.EDQUOT})
_NOT_ALLOWED = frozenset({errno.EROFS, errno.EACCES, errno.EPERM})
NO_ANSWER = frozenset(
    {
        *(errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ENOTCONN, errno.EREMOTEIO, errno.EHOSTDOWN, errno.ECONNRESET),
        *(errno.ESHUTDOWN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENXIO, errno.ENODEV),
    }
)
"""The errno values with which file systems report an unreachable disk or server."""
_TOO_MANY = frozenset({errno.EMFILE, errno.ENFILE})
# Libraries that write with C or Rust code (HDF5, safetensors, Arrow) only say the number in their message.
_NUMBER = re.compile(r"(?:\berrno = |\bos error |\[Errno )(\d+)")
# What torch, cuBLAS, Triton and nccl say. Not every such error is torch's OutOfMemoryError: on a GPU that is full
# before a job begins, its very first call fails with "CUDA error: out of memory". But for nccl's only the first line
# counts: below it a loader's process may say the same of the machine's own memory, which it locks.
_FULL_GPU = re.compile(r"\A.*((CUDA|HIP).* out of memory|CUBLAS_STATUS_ALLOC_FAILED)|Cuda failure (2 )?'out of memory'")
# The temporary names of artifacts.atomic.
_PARTIAL = re.compile(r"\.([^/]+)\.[0-9a-f]{8}\.partial$")


_LONGEST_LINE, _KEPT_END = 4_000, 1_000


def _shortened(line: str) -> str:
    if len(line) <= _LONGEST_LINE:
        return line
    return f"{line[: _LONGEST_LINE - _KEPT_END]} … {line[-_KEPT_END:]}"


class UserError(Exception):
    """A problem that the user can fix. It is printed without a traceback, and the exit status is 2.

    The message should name the file, key and offending value, and say what to do. Very long lines are shortened in the
    middle.
    """

    def __str__(self) -> str:
        return "\n".join(map(_shortened, super().__str__().split("\n")))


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


def file_of(error: BaseException) -> str:
    """Return the file that an OS error names (the final name for a temporary file), or "" if none."""
    place = getattr(error, "filename", None)
    named = os.fspath(place) if isinstance(place, str | bytes | os.PathLike) else ""
    path = named.decode(errors="backslashreplace") if isinstance(named, bytes) else named
    return _PARTIAL.sub(r"\1", path)


def machine_fault(error: BaseException) -> str | None:
    """Describe an error of the operating system or hardware and its fix; return None for other errors."""
    if gpu_is_full(error):
        summary = str(error).partition("\n")[0].partition(" GPU ")[0]
        return f"the GPU is out of memory ({summary}). Stop other processes on it (see nvidia-smi) and {_AGAIN}."
    number = error_number(error)
    path = file_of(error)
    why = os.strerror(number) if number is not None else ""
    if number in NO_ROOM:
        shared = path.startswith("/dev/shm")
        where = f" for {path}" if path else ""
        advice = "Increase the container's shared memory (docker run --shm-size=8g)" if shared else "Free some space"
        return f"no space left on the disk{where} ({why}). {advice} and {_AGAIN}."
    if number == errno.EFBIG:
        return (
            f"{path or 'a file'} exceeds the file size limit ({why}). Raise the limit (ulimit -f unlimited; some file "
            f"systems have their own) and {_AGAIN}."
        )
    if number in _NOT_ALLOWED:
        return (
            f"{path or 'a file'} cannot be read or written ({why}). Fix the permissions, or set `output` in the "
            f"configuration to a writable folder, and {_AGAIN}."
        )
    if number in NO_ANSWER:
        return f"the disk of {path or 'a file'} is not responding ({why}). When it is back, {_AGAIN}."
    if number == errno.ENOMEM:
        return f"this machine is out of memory for {path or 'a file'} ({why}). Stop other processes and {_AGAIN}."
    if number in _TOO_MANY:
        return f"too many files are open ({path or why}). Raise the limit (ulimit -n 65536) and {_AGAIN}."
    return None

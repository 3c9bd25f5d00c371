"""Hide the differences between Linux, macOS and Windows.

All other modules call these functions instead of testing ``sys.platform`` or importing ``fcntl``, ``resource`` or
``msvcrt``. This module uses only the standard library, because workflow jobs run in minimal environments.
"""

import ctypes
import errno
import faulthandler
import getpass
import io
import os
import re
import select
import shlex
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import IO, Any, NamedTuple

from pipeline_lib.utils.errors import FileInUseError, UserError

if sys.platform == "win32":
    import msvcrt
    from ctypes import wintypes

    _kernel32 = ctypes.WinDLL("kernel32", use_last_error=True)
    _kernel32.CreateFileW.restype = wintypes.HANDLE
    _kernel32.CreateJobObjectW.restype = wintypes.HANDLE
    _kernel32.GetCurrentProcess.restype = wintypes.HANDLE
else:
    import fcntl
    import resource

EXCLUDE_FROM_FINGERPRINT = True

IS_WINDOWS = sys.platform == "win32"
CAN_FORK = sys.platform == "linux" and hasattr(os, "fork")
"""Whether worker processes can be forked. macOS has ``fork`` too, but its system libraries crash in the child."""
STOP_SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGUSR1") if hasattr(signal, name))
"""The signals that ask a training job to stop. SLURM sends SIGUSR1, which Windows lacks, before a time limit."""

IGNORE_WORKING_FOLDER = {"PYTHONSAFEPATH": "1", "NoDefaultCurrentDirectoryInExePath": "1"}
"""The environment variables that keep Python from importing, and Windows from running, files in the working folder."""

StrPath = str | os.PathLike[str]

# Windows locks are mandatory. Locking a byte far beyond the end of the file keeps the file's content readable.
_LOCKED_BYTE = 1 << 30
# Virus scanners, sync clients and our own readers open a file only briefly, so a rename is retried for this long.
_REPLACE_SECONDS = 2.0
# The longest path of a folder that Windows accepts by default. Files may have 12 more characters.
_MAX_WINDOWS_PATH = 247
# The default of 64 KiB holds less than one frame, so the decoder and its reader would keep blocking each other.
_PIPE_BYTES = 1 << 20
_SEEK_LOCK = threading.Lock()


def require_posix(feature: str) -> None:
    """Raise ``UserError`` on Windows, where ``feature``, such as "`flowdistill run`", is not available."""
    if IS_WINDOWS:
        raise UserError(f"{feature} needs Linux or macOS. On Windows, use it inside WSL (see docs/install.md).")


# Paths


def forward_slashes(path: StrPath) -> str:
    """Return a path as a string with ``/`` as the separator, which every platform accepts."""
    return os.fspath(path).replace(os.sep, "/")


def normalize_path(path: StrPath) -> str:
    """Remove ``.``, ``..`` and repeated separators as ``os.path.normpath`` does, but keep ``/`` as the separator."""
    return os.path.normpath(path).replace(os.sep, "/")


def relative_path(path: StrPath, start: StrPath = ".") -> str:
    """Return ``path`` relative to the folder ``start``, with ``/`` as the separator.

    No relative path leads to another Windows drive, so the result is absolute in that case. Either way,
    ``Path(start, result)`` is the original file.
    """
    try:
        return forward_slashes(os.path.relpath(path, start))
    except ValueError:
        return Path(path).absolute().as_posix()


def shell_command(words: Iterable[StrPath]) -> str:
    """Join and quote the words of a command, so that the user can paste it into this platform's shell."""
    texts = [os.fspath(word) for word in words]
    if not IS_WINDOWS:
        return shlex.join(texts)
    # Double quotes are the only kind that both cmd and PowerShell understand.
    return " ".join(text if re.fullmatch(r"[\w.:/\\=+-]+", text) else f'"{text}"' for text in texts)


def check_path_length(path: StrPath, reserve: int = 0) -> None:
    """Raise ``UserError`` if a path is too long for Windows, which would report it as a missing file.

    Args:
        path: A file or folder, which does not have to exist.
        reserve: The number of characters to leave for the names of the files that will be created below ``path``.
    """
    if sys.platform == "win32":
        import winreg

        absolute = os.path.normpath(Path(path).absolute())
        if len(absolute) + reserve <= _MAX_WINDOWS_PATH or absolute.startswith("\\\\?\\"):
            return
        settings = r"SYSTEM\CurrentControlSet\Control\FileSystem"
        with suppress(OSError), winreg.OpenKey(winreg.HKEY_LOCAL_MACHINE, settings) as key:
            if winreg.QueryValueEx(key, "LongPathsEnabled")[0]:
                return
        raise UserError(
            f"The path {absolute} is too long for Windows. Shorten it to {_MAX_WINDOWS_PATH - reserve} characters, "
            "or enable long paths (see docs/install.md)."
        )


# Files


def is_link(path: Path) -> bool:
    """Return whether a path is a symbolic link or, on Windows, a junction."""
    try:
        status = path.lstat()
    except FileNotFoundError:
        return False
    if sys.platform == "win32" and status.st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return True
    return stat.S_ISLNK(status.st_mode)


def fsync_path(path: Path) -> None:
    """Flush a file or a folder to disk, so that it survives a power failure."""
    # Windows cannot open a folder, and NTFS journals renames anyway. It flushes only files that are open for writing.
    if IS_WINDOWS and path.is_dir():
        return
    descriptor = os.open(path, os.O_RDWR if IS_WINDOWS else os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        # Some shared file systems (VirtualBox, 9p) cannot flush a folder either.
        if error.errno != errno.EINVAL or not path.is_dir():
            raise
    finally:
        os.close(descriptor)


def replace_file(source: Path, target: Path) -> None:
    """Rename ``source`` to ``target`` atomically, replacing any file of that name.

    Raises:
        FileInUseError: On Windows, if a program keeps ``target`` open. Both files are then unchanged.
    """
    deadline = time.monotonic() + _REPLACE_SECONDS
    while True:
        try:
            source.replace(target)
            return
        except PermissionError as error:
            if not IS_WINDOWS:
                raise
            if target.is_dir():
                raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(target)) from error
            if time.monotonic() > deadline:
                raise FileInUseError(target) from error
        time.sleep(0.05)


def check_not_in_use(path: Path) -> None:
    """Raise ``FileInUseError`` if a spreadsheet holds ``path`` open. Call this before a long job that will write it."""
    if IS_WINDOWS and path.is_file():
        try:
            path.open("r+b").close()
        except PermissionError as error:
            raise FileInUseError(path) from error


def change_time_ns(path: Path, status: os.stat_result) -> int:
    """Return when a file last changed, in nanoseconds since 1970. Unlike the mtime, this time cannot be set back.

    Args:
        path: A file or a folder.
        status: The result of ``path.stat()``. On Windows its ``st_ctime`` is the creation time, which is of no use.
    """
    if sys.platform == "win32":
        read_attributes = 0x80
        share_all = 7
        open_existing = 3
        allow_folders = 0x02000000
        handle = _kernel32.CreateFileW(str(path), read_attributes, share_all, None, open_existing, allow_folders, None)
        # FILE_BASIC_INFO holds the times of creation, access, writing and change, in units of 100 ns since 1601.
        info = (ctypes.c_int64 * 5)()
        _kernel32.GetFileInformationByHandleEx(wintypes.HANDLE(handle), 0, info, ctypes.sizeof(info))
        _kernel32.CloseHandle(wintypes.HANDLE(handle))
        # The change time stays 0 if a call has failed, and on FAT file systems such as a camera's memory card.
        return info[3] * 100 - 11_644_473_600 * 10**9 if info[3] else status.st_mtime_ns
    return status.st_ctime_ns


def read_at(descriptor: int, length: int, offset: int) -> bytes:
    """Read bytes at an offset of an open file, which other threads and forked processes may be reading too."""
    if sys.platform == "win32":
        with _SEEK_LOCK:
            msvcrt.setmode(descriptor, os.O_BINARY)
            os.lseek(descriptor, offset, os.SEEK_SET)
            return os.read(descriptor, length)
    return os.pread(descriptor, length, offset)


def read_ahead(descriptor: int, length: int, offset: int) -> None:
    """Start reading bytes of an open file in the background. Only Linux can, and a file system may ignore the hint."""
    if sys.platform == "linux":
        os.posix_fadvise(descriptor, offset, length, os.POSIX_FADV_WILLNEED)


def try_lock(file: IO[Any]) -> bool:
    """Take an exclusive lock on an open file, or return False if another process holds it.

    The lock is released when the file is closed or the process dies. On POSIX it is a record lock, which works across
    the hosts of a cluster. The ``flock`` that the filelock package uses is local to one host on some file systems.

    Raises:
        OSError: If the file system does not support locks.
    """
    try:
        if sys.platform == "win32":
            os.lseek(file.fileno(), _LOCKED_BYTE, os.SEEK_SET)
            msvcrt.locking(file.fileno(), msvcrt.LK_NBLCK, 1)
        else:
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except (BlockingIOError, PermissionError):
        return False
    return True


def try_lock_folder(folder: StrPath, shared: bool) -> int | None:
    """Lock a local folder, and return the descriptor to close when done, or None if it cannot be locked.

    Windows has no locks on folders, so the result is always None there.
    """
    if sys.platform != "win32":
        descriptor = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
        with suppress(OSError):
            fcntl.flock(descriptor, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
            return descriptor
        os.close(descriptor)
    return None


def user_id() -> str:
    """Return a string that identifies the current user in the names of temporary files."""
    # On Windows, each user has a temporary folder of their own.
    return "user" if sys.platform == "win32" else str(os.getuid())


def user_name() -> str | None:
    """Return the user's login name, or None if there is none, as is common in containers."""
    try:
        return getpass.getuser()
    # Python 3.13 raises OSError where earlier versions raise KeyError or ImportError.
    except (KeyError, OSError, ImportError):
        return None


def state_folder() -> Path:
    """Return the folder in which programs keep the current user's state. Unlike a cache, it is not cleared."""
    configured = os.environ.get("XDG_STATE_HOME") or (IS_WINDOWS and os.environ.get("LOCALAPPDATA"))
    return Path(configured or os.path.expanduser("~/.local/state"))  # noqa: PTH111 (Path fails without a home folder)


def is_private(folder: Path) -> bool:
    """Return whether an entry of the temporary folder is a real folder that no other user can access."""
    status = folder.lstat()
    if sys.platform == "win32":
        return stat.S_ISDIR(status.st_mode)
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid() and not status.st_mode & 0o077


# Processes


class PipeReader:
    """Reads a child process's output with a timeout. After a timeout, kill the child before closing the pipe."""

    def __init__(self, descriptor: int) -> None:
        self._file = io.FileIO(descriptor, closefd=False)
        # Windows cannot poll a pipe, so a thread does the blocking reads. It is only started on first use.
        self._thread = ThreadPoolExecutor(max_workers=1)
        if sys.platform != "win32":
            self._poll = select.poll()
            self._poll.register(descriptor, select.POLLIN)
            # Only Linux can resize a pipe, and only up to the user's limit.
            with suppress(OSError, AttributeError):
                fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, _PIPE_BYTES)

    def readinto(self, buffer: memoryview, timeout: float) -> int:
        """Read into ``buffer`` and return the number of bytes read, which is 0 at the end of the output.

        Raises:
            TimeoutError: If the data does not arrive within ``timeout`` seconds.
        """
        if sys.platform == "win32":
            return self._thread.submit(self._fill, buffer).result(timeout)
        if not self._poll.poll(timeout * 1000):
            raise TimeoutError
        return self._file.readinto(buffer) or 0

    def _fill(self, buffer: memoryview) -> int:
        """Fill the whole buffer, because a Windows pipe yields too few bytes per read to switch threads for each."""
        total = 0
        while total < len(buffer):
            count = self._file.readinto(buffer[total:])
            if not count:
                break
            total += count
        return total


def was_killed(exit_status: int) -> bool:
    """Return whether a child was ended by SIGKILL, as by the out-of-memory killer. Windows does not report this."""
    return sys.platform != "win32" and exit_status == -signal.SIGKILL


@contextmanager
def exit_after(seconds: int) -> Iterator[None]:
    """End this process if the block takes longer than ``seconds``, even if it hangs in C code that holds the GIL."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            sink = stack.enter_context(open(os.devnull, "wb"))
            faulthandler.dump_traceback_later(seconds, exit=True, file=sink)
            stack.callback(faulthandler.cancel_dump_traceback_later)
        else:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(seconds)
            stack.callback(signal.alarm, 0)
        yield


def has_timed_out(exit_status: int) -> bool:
    """Return whether a child was ended by ``exit_after``. On Windows, that looks like any other failure."""
    return sys.platform != "win32" and exit_status == -signal.SIGALRM


def kill_children_on_exit() -> None:
    """Have Windows kill this process's descendants when it ends, even those that are just starting."""
    if sys.platform == "win32":
        # This is JOBOBJECT_EXTENDED_LIMIT_INFORMATION on 64 bits, with only LimitFlags set to KILL_ON_JOB_CLOSE.
        limits = (wintypes.DWORD * 36)(0, 0, 0, 0, 0x2000)
        extended_limit_information = 9
        # The handle is never closed, so the job ends together with this process.
        job = wintypes.HANDLE(_kernel32.CreateJobObjectW(None, None))
        if _kernel32.SetInformationJobObject(job, extended_limit_information, limits, ctypes.sizeof(limits)):
            _kernel32.AssignProcessToJobObject(job, wintypes.HANDLE(_kernel32.GetCurrentProcess()))


def interrupt_self() -> None:
    """Act as if the user had pressed Ctrl-C. This can be called from any thread."""
    if IS_WINDOWS:
        # There, os.kill would end the process without running any handler.
        signal.raise_signal(signal.SIGINT)
    else:
        os.kill(os.getpid(), signal.SIGINT)


# Resource limits


def limit_memory(pid: int, num_bytes: int) -> None:
    """Limit a process's address space, up to the hard limit that it already has. Only Linux supports this."""
    if sys.platform == "linux" and hasattr(resource, "prlimit"):
        hard = resource.prlimit(pid, resource.RLIMIT_AS)[1]
        soft = num_bytes if hard == resource.RLIM_INFINITY else min(num_bytes, hard)
        resource.prlimit(pid, resource.RLIMIT_AS, (soft, hard))


def limit_resources(memory_bytes: int) -> None:
    """Limit the address space of this process and disable core dumps, before it parses an untrusted file."""
    limit_memory(os.getpid(), memory_bytes)
    if sys.platform != "win32":
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))


def address_space_bytes() -> int:
    """Return the size of this process's address space, or 0 where ``limit_memory`` has no effect."""
    if sys.platform == "linux":
        with suppress(OSError):
            return int(Path("/proc/self/statm").read_bytes().split()[0]) * resource.getpagesize()
    return 0


def peak_memory_bytes() -> int:
    """Return the peak resident memory of this process. Like the training jobs that log it, this needs POSIX."""
    unit_bytes = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def allow_open_files(wanted: int) -> int:
    """Raise the limit on open files to ``wanted`` if possible, and return how many of those are allowed."""
    if sys.platform == "win32":
        # The C runtime's table of file descriptors has a fixed size.
        return min(wanted, 8192)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = wanted if hard == resource.RLIM_INFINITY else min(hard, wanted)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
    return allowed


def keep_freed_memory() -> None:
    """Let glibc reuse freed memory, because mapping new pages for every tensor takes a tenth of a training step."""
    if sys.platform != "linux":
        return
    allocator = ctypes.CDLL(None)
    if hasattr(allocator, "mallopt"):
        # The constants are from malloc.h. All blocks come from the heap, which keeps up to 2 GiB. An older glibc
        # rejects a threshold above 32 MiB, so that value is set first.
        m_trim_threshold = -1
        m_mmap_threshold = -3
        for largest in (32 * 2**20, 2**31 - 1):
            allocator.mallopt(m_mmap_threshold, largest)
        allocator.mallopt(m_trim_threshold, 2**31 - 1)


# The terminal and the desktop


def prepare_console() -> None:
    """Make sure that printing a name or a symbol never fails because of the output's encoding.

    Windows encodes redirected output in a legacy code page such as cp1252. It becomes UTF-8, like all files that we
    write, unless the user has set ``PYTHONIOENCODING``. Characters that an encoding lacks are printed as escapes.
    """
    for stream in (sys.stdout, sys.stderr):
        if not isinstance(stream, io.TextIOWrapper):
            continue
        if IS_WINDOWS and "PYTHONIOENCODING" not in os.environ:
            stream.reconfigure(encoding="utf-8", errors="backslashreplace")
        elif stream.encoding != "utf-8":
            stream.reconfigure(errors="backslashreplace")


class Webcam(NamedTuple):
    """The arguments with which ``av.open`` opens a camera."""

    address: str
    format: str
    options: dict[str, str]


def find_webcam(index: int, list_cameras: Callable[[str], list[str]]) -> Webcam:
    """Describe one of this machine's cameras.

    Args:
        index: The camera's number, counting from 0.
        list_cameras: Returns the names of the cameras for an FFmpeg input format. Windows opens cameras by name.

    Raises:
        FileNotFoundError: If Windows has no camera with this number.
    """
    if sys.platform == "darwin":
        return Webcam(str(index), "avfoundation", {"framerate": "30"})
    if sys.platform == "win32":
        names = list_cameras("dshow")
        if index >= len(names):
            raise FileNotFoundError(errno.ENOENT, f"Windows reports {len(names)} cameras")
        return Webcam(f"video={names[index]}", "dshow", {})
    return Webcam(f"/dev/video{index}", "v4l2", {})

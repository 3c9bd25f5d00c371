"""Imitate a desktop user on any platform: press Ctrl-C, and keep a table open in Excel."""

import ctypes
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import psutil
import pytest

from flowdistill.runs.layout import RunLayout
from pipeline_lib.utils.platforms import IS_WINDOWS

only_on_windows = pytest.mark.skipif(not IS_WINDOWS, reason="runs on Windows; see `make test-windows`")

# Only a process that is attached to a console can send Ctrl-C to it.
_SEND_CTRL_C = """
import ctypes, sys
kernel32 = ctypes.windll.kernel32
kernel32.FreeConsole()
assert kernel32.AttachConsole(int(sys.argv[1]))
kernel32.SetConsoleCtrlHandler(None, True)
assert kernel32.GenerateConsoleCtrlEvent(0, 0)
"""


def _kill_with_descendants(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        parent = psutil.Process(process.pid)
        for member in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                member.kill()


@contextmanager
def in_terminal(command: Sequence[str | Path], folder: Path) -> Iterator[subprocess.Popen[str]]:
    """Start a command as if it had its own terminal, with all of its output in ``stdout``."""
    options: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    # Tests that run in the background ignore Ctrl-C, and the command would inherit that.
    if IS_WINDOWS:
        ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)
        options["creationflags"] = subprocess.CREATE_NO_WINDOW
    else:
        signal.signal(signal.SIGINT, signal.default_int_handler)
        options["start_new_session"] = True
    with subprocess.Popen(command, cwd=folder, encoding="utf-8", **options) as process:
        try:
            yield process
        finally:
            _kill_with_descendants(process)


def press_ctrl_c(process: subprocess.Popen[str]) -> None:
    """Interrupt a command from ``in_terminal`` together with its children, as the terminal does."""
    if IS_WINDOWS:
        subprocess.run([sys.executable, "-c", _SEND_CTRL_C, str(process.pid)], check=True)
    else:
        os.killpg(process.pid, signal.SIGINT)


@contextmanager
def open_in_excel(path: Path) -> Iterator[None]:
    """Hold a file open for writing, and let other programs only read it. This needs Windows."""
    read_and_write, share_read, open_existing = 0xC0000000, 1, 3
    handle = ctypes.windll.kernel32.CreateFileW(str(path), read_and_write, share_read, None, open_existing, 0, None)
    assert handle != -1
    try:
        yield
    finally:
        ctypes.windll.kernel32.CloseHandle(handle)


def wait_until(condition: Callable[[], object], seconds: float = 600) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.2)


def has_exited(process: psutil.Process) -> bool:
    try:
        # A container may have no init process to reap an orphan.
        return not process.is_running() or process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def feature_files(run: Path) -> dict[str, int]:
    """Return the modification time of each of a run's feature files, to check that none is computed again."""
    times = {path.name: path.stat().st_mtime_ns for path in RunLayout(run).feature_store().rglob("*.npz")}
    assert times
    return times

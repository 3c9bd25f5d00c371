"""Give every test the same surroundings, whatever the user's shell, home folder, terminal and hardware are.

``conftest.py`` calls :func:`isolate` before any test module is imported, and all processes of a test run inherit the
result. A test that needs more asks for it, with :func:`require` for a program and :func:`on_real_gpu` for a GPU.
"""

import atexit
import multiprocessing
import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path
from unittest.mock import patch

import pytest

# All other variables are removed, because no list could name everything that clusters, CI services and shells set.
KEPT_VARIABLES = (
    # The options of a test run.
    *("PYTEST_*", "COVERAGE_*", "UPDATE_GOLDEN", "PIPELINE_MEDIA", "PIPELINE_WEIGHTS", "PIPELINE_TEST_CACHE"),
    *("PIPELINE_WINE", "OMP_NUM_THREADS"),
    # Where programs and libraries are found.
    *("PATH", "LD_LIBRARY_PATH", "LD_PRELOAD", "DYLD_*", "PYTHONPATH", "PYTHONHOME", "SLURM_CONF", "SLURM_CONF_SERVER"),
    # How this machine reaches the package indexes and the Hub.
    *("*_proxy", "*_PROXY", "SSL_CERT_*", "*_CA_BUNDLE", "PIP_*", "UV_*", "HF_ENDPOINT", "HF_HUB_*_TIMEOUT"),
    "HF_HUB_DISABLE_XET",
    # The instruction sets that .ci/avx2.sh selects.
    *("ONEDNN_MAX_CPU_ISA", "MKL_ENABLE_INSTRUCTIONS", "ATEN_CPU_CAPABILITY", "OPENBLAS_CORETYPE", "OPENCV_IPP"),
    *("OPENCV_CPU_DISABLE", "NUMBA_CPU_*", "NPY_DISABLE_CPU_FEATURES"),
)
FIXED_VARIABLES = {
    "CUDA_VISIBLE_DEVICES": "",
    "TERM": "xterm",
    "COLUMNS": "80",
    "LC_ALL": "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8",
    # The servers that tests start are never behind a proxy.
    "no_proxy": "127.0.0.1,localhost",
    # Idle threads must sleep instead of spinning, because the test processes share the cores.
    "OMP_WAIT_POLICY": "PASSIVE",
    "OPENBLAS_THREAD_TIMEOUT": "4",
}
# The tests' home folder links to these, so that downloads are kept between runs and use the configured mirrors.
DOWNLOAD_CACHES = ("huggingface", "pip", "uv")
MIRROR_SETTINGS = (".config/pip", ".config/uv", ".pip", ".condarc")

USER_GPUS = "PIPELINE_USER_GPUS"
"""The variable that keeps the user's ``CUDA_VISIBLE_DEVICES``, or ``all``. It also marks a process as isolated."""

# The path of a Unix socket is limited to 107 bytes, of which the tests need about half.
_PLAIN_FOLDER = re.compile(r"[\w/.-]{1,50}", re.ASCII)

INSTALLATION = {
    "chromium": "apt install chromium",
    "gcc": "apt install gcc libc6-dev",
    "git": "apt install git",
    "make": "apt install make",
    "mediamtx": "micromamba install -c conda-forge mediamtx",
    "micromamba": "conda install -c conda-forge micromamba",
    "mount": "apt install mount",
    "nm": "apt install binutils",
    "openssl": "apt install openssl",
    "pdflatex": "apt install texlive-latex-recommended",
    "pkill": "apt install procps",
    "unshare": "apt install util-linux",
}
"""The command that installs each program that only some tests need."""


def isolate() -> None:
    """Replace this process's variables, home folder and temporary folder, and hide the GPUs."""
    if USER_GPUS in os.environ:
        return
    variables = FIXED_VARIABLES | {USER_GPUS: os.environ.get("CUDA_VISIBLE_DEVICES", "all")}
    if direct_hosts := os.environ.get("no_proxy", os.environ.get("NO_PROXY")):
        variables["no_proxy"] += f",{direct_hosts}"

    temporary_folder = _temporary_folder()
    home = Path(tempfile.mkdtemp(prefix="home", dir=temporary_folder))
    atexit.register(_remove, home, os.getpid())

    # Windows cannot start a program without its own variables, and only the tests of tests/platforms run there.
    if sys.platform != "win32":
        _link_downloads(home)
        variables |= {"HOME": str(home), "TMPDIR": temporary_folder, "PATH": _search_path(home)}
        for name in list(os.environ):
            if not any(fnmatchcase(name, pattern) for pattern in KEPT_VARIABLES):
                del os.environ[name]

    os.environ.update(variables)
    tempfile.tempdir = temporary_folder
    os.umask(0o022)
    # The background jobs of a shell ignore Ctrl-C, and would pass that on to the commands that tests interrupt.
    signal.signal(signal.SIGINT, signal.default_int_handler)


def _temporary_folder() -> str:
    """Return a temporary folder that may hold programs, and whose path fits scripts, sockets and ``LD_PRELOAD``."""
    if sys.platform == "linux":
        for folder in (tempfile.gettempdir(), "/tmp", "/var/tmp", "/dev/shm"):
            is_usable = _PLAIN_FOLDER.fullmatch(folder) and os.access(folder, os.W_OK)
            if is_usable and not os.statvfs(folder).f_flag & os.ST_NOEXEC:
                return folder
    return tempfile.gettempdir()


def _remove(home: Path, owner: int) -> None:
    # A forked child runs its parent's exit handlers too.
    if os.getpid() == owner:
        shutil.rmtree(home, ignore_errors=True)


def _link_downloads(home: Path) -> None:
    """Link the user's download caches, if they are writable, and mirror settings into the tests' home folder."""
    user_home = Path(os.path.expanduser("~"))  # noqa: PTH111  Unlike `Path.home`, this accepts an unknown user.
    user_cache = Path(os.environ.get("XDG_CACHE_HOME") or user_home / ".cache")
    (home / ".cache").mkdir()
    (home / ".config").mkdir()

    for name in DOWNLOAD_CACHES:
        with suppress(OSError):
            (user_cache / name).mkdir(parents=True, exist_ok=True)
        if os.access(user_cache / name, os.W_OK):
            (home / ".cache" / name).symlink_to(user_cache / name)
    for name in MIRROR_SETTINGS:
        if os.access(user_home / name, os.R_OK):
            (home / name).symlink_to(user_home / name)


def _search_path(home: Path) -> str:
    """Return a ``PATH`` that starts with this Python, and on which ``nvidia-smi`` lists no GPU."""
    folders = [str(Path(sys.executable).parent), *os.get_exec_path()]
    # This program ignores CUDA_VISIBLE_DEVICES, so simulated GPUs would get the names and the load of real ones.
    if shutil.which("nvidia-smi"):
        program = home / "bin/nvidia-smi"
        program.parent.mkdir()
        program.write_text("#!/bin/sh\necho No devices were found\nexit 6\n")
        program.chmod(0o755)
        folders.insert(0, str(program.parent))
    return os.pathsep.join(folders)


def require(*programs: str) -> None:
    """Skip the current test unless these programs of ``INSTALLATION`` are on ``PATH``, and say how to install them."""
    # The summary then shows the location of the test.
    __tracebackhide__ = True
    for program in programs:
        command = INSTALLATION[program]
        if shutil.which(program) is None:
            pytest.skip(f"needs the program {program}; install it with `{command}`")


def on_real_gpu(function: Callable[[], None]) -> None:
    """Call a module-level function in a new process that sees the user's GPUs. Skip the test if there are none."""
    with patch.dict(os.environ, CUDA_VISIBLE_DEVICES=os.environ[USER_GPUS]):
        if os.environ[USER_GPUS] == "all":
            del os.environ["CUDA_VISIBLE_DEVICES"]
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            if not pool.submit(_has_real_gpu).result():
                pytest.skip("needs an NVIDIA GPU; run `pytest -m gpu` on a machine that has one")
            pool.submit(function).result()


def _has_real_gpu() -> bool:
    import torch

    return torch.cuda.is_available() and "simulated" not in torch.cuda.get_device_name().lower()

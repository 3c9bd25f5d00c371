"""Python programs without their start: one process has the imports done, and forks for each program.

Snakemake and torch take seconds to import, and a run has many jobs. ``python()`` is the path of a program that stands
for ``python``: same folder, variables, standard input and outputs, and exit status. Where the project's library is
another than this clone's (an edited copy), the program reads its own. It has a group of processes of its own, so a
signal does not reach it through the caller, whose name is the program's number: ``small_project.program`` finds it.
"""

import contextlib
import functools
import gc
import json
import os
import shutil
import socket
import sys
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
IMPORTS = (
    *("snakemake.cli", "smart_open", "pipeline_lib.orchestration.plan", "pipeline_lib.manifest.build"),
    *("pipeline_lib.video.extract_frames", "pipeline_lib.synthetic.stage", "pipeline_lib.motion.extract"),
    *("pipeline_lib.training.train", "pipeline_lib.evaluation.evaluate", "pipeline_lib.evaluation.ensemble"),
    *("pipeline_lib.report.build", "pipeline_lib.orchestration.reruns"),
    # What these import only when they need it.
    *("scipy.stats", "sklearn.metrics", "torch.utils.tensorboard", "matplotlib.figure"),
    # This also brings torch's compiler, which every training imports.
    "torchvision",
)
PACKAGES = ("pipeline_lib", "flowdistill")
REIMPORT = "FORKSERVER_REIMPORT"
"""With this environment variable, a program imports the library anew, and shares only its dependencies."""
# What compilers leave beside the sources.
_COMPILED = {".pyc", ".nbi", ".nbc"}
Sources = dict[str, tuple[int, int]]
# What starts otherwise (`python -c …`, as multiprocessing does) starts as always; so does the program that becomes
# another one, because nobody would tell how that ended.
SCRIPT = """#!/bin/bash
case "$1 $2" in "-m pipeline_lib.utils.gpu") exec {python} "$@";; esac
case "$1" in -m|*.py) WARM_PYTHON=$0 exec {python} -I -S {file} ask {socket} "$@";; *) exec {python} "$@";; esac
"""


class Program:
    """A program that the warm process runs."""

    def __init__(self, path: str, arguments: list[str], folder: Path, environment: dict[str, str], output: int) -> None:
        """Start it.

        Args:
            path: socket of the warm process.
            arguments: what stands behind ``python``.
            folder: to run it in.
            environment: its variables.
            output: descriptor of its messages; standard output goes there too unless it is 2.
        """
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._connection.connect(path)
        request = json.dumps([arguments, str(folder), environment]).encode()
        socket.send_fds(self._connection, [len(request).to_bytes(8, "big")], [0, 1 if output == 2 else output, output])
        self._connection.sendall(request)
        self.pid = int.from_bytes(self._connection.recv(8), "big")

    def status(self) -> int:
        """Wait for its end: its exit status, or 1 if it was killed."""
        with self._connection:
            return int(self._connection.recv(8) or b"1")


def ask(path: str, arguments: list[str]) -> int:
    program = Program(path, arguments, Path.cwd(), dict(os.environ), 2)
    Path("/proc/self/comm").write_text(str(program.pid))
    return program.status()


@functools.cache
def warm_process() -> str:
    """Start the server unless it is running, and return its socket. It ends with the pytest session."""
    import subprocess
    import tempfile
    import time
    import uuid

    from filelock import FileLock

    # The workers of pytest-xdist share one server, which lives as long as their controller.
    session = os.environ.get("PYTEST_XDIST_TESTRUNUID")
    owner = os.getppid() if session else os.getpid()
    # The name is short, because the path of a socket is limited to 107 bytes.
    folder = Path(tempfile.gettempdir(), f"warm{session or uuid.uuid4().hex:.8}")
    folder.mkdir(mode=0o700, exist_ok=True)

    path = folder / "socket"
    with FileLock(folder / "lock"):
        if not path.exists():
            program = folder / "python"
            program.write_text(SCRIPT.format(python=sys.executable, file=__file__, socket=path))
            program.chmod(0o755)

            environment = os.environ | {"PYTHONPATH": str(REPOSITORY), "OMP_WAIT_POLICY": "PASSIVE"}
            command = [sys.executable, __file__, "serve", str(path), str(owner)]
            process = subprocess.Popen(command, cwd=REPOSITORY, env=environment)
            while not path.exists():
                assert process.poll() is None, "the warm process ended"
                time.sleep(0.01)
    return str(path)


def python() -> str:
    """Path of the program that stands for ``python``. Only on Linux is it safe to fork after importing torch."""
    if sys.platform != "linux":
        return sys.executable
    return str(Path(warm_process()).with_name("python"))


def serve(path: str, owner: int) -> None:
    """Fork a program for each request on a socket, until the process with the ID ``owner`` ends."""
    import importlib
    import signal

    import psutil

    from pipeline_lib.artifacts.fingerprint import package_hashes
    from pipeline_lib.config.merge import read_yaml

    gc.set_threshold(50_000)
    for name in IMPORTS:
        importlib.import_module(name)
    # It imports Snakemake's plugins.
    sys.modules["snakemake.cli"].get_argument_parser()
    # A copy of the project is no clone. With this one's commit, its artifacts would differ from those of a cold start.
    vars(sys.modules["pipeline_lib.artifacts.provenance"])["project_commit"] = lambda: None
    sources = state(REPOSITORY)

    # Parsed sources and YAML files are cached by content, so every program can reuse them.
    for package in PACKAGES:
        package_hashes(REPOSITORY / package)
    for file in (REPOSITORY / "workflow").rglob("*.yaml"):
        read_yaml(file)

    # Otherwise each child's garbage collector visits, and so copies, all objects of these imports.
    gc.freeze()
    sys.path[:] = [entry for entry in sys.path if Path(entry) not in (REPOSITORY, Path(__file__).parent)]
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as server:
        server.bind(path)
        server.listen(16)
        server.settimeout(2)
        while psutil.pid_exists(owner):
            with contextlib.suppress(TimeoutError):
                connection, _ = server.accept()
                if os.fork() == 0:
                    server.close()
                    answer(connection, sources)
                connection.close()
    shutil.rmtree(Path(path).parent, ignore_errors=True)


def answer(connection: socket.socket, sources: Sources) -> None:
    """In the child: become the program that was asked for, and tell how it ended."""
    import random
    import signal

    connection.settimeout(None)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    random.seed()
    os.setsid()
    connection.sendall(os.getpid().to_bytes(8, "big"))
    size, descriptors, _, _ = socket.recv_fds(connection, 8, 3)
    request = b""
    while len(request) < int.from_bytes(size, "big"):
        request += connection.recv(1 << 16)
    arguments, folder, environment = json.loads(request)
    for number, descriptor in enumerate(descriptors):
        os.dup2(descriptor, number)
        os.close(descriptor)
    for number, mode in ((0, "r"), (1, "w"), (2, "w")):
        stream = open(number, mode, encoding="utf-8", buffering=1, closefd=False)
        setattr(sys, ("stdin", "stdout", "stderr")[number], stream)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment)
    sys.executable = os.environ.pop("WARM_PYTHON", sys.executable)
    status = 1
    try:
        status = run(arguments, sources)
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        # Nobody may wait for it.
        with contextlib.suppress(OSError):
            connection.sendall(str(status).encode())
        os._exit(status)


def state(folder: Path) -> Sources:
    """When the sources of the library in a folder were written, and their sizes; copies keep both."""
    paths = [path for package in PACKAGES for path in (folder / package).rglob("*")]
    files = [file for file in paths if file.is_file() and file.suffix not in _COMPILED]
    return {str(file.relative_to(folder)): (file.stat().st_mtime_ns, file.stat().st_size) for file in files}


def run(arguments: list[str], sources: Sources) -> int:
    """``python -m MODULE …`` or ``python FILE …``; returns the exit status."""
    import runpy
    import traceback

    is_module = arguments[0] == "-m"
    library = [entry for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    sys.path[:0] = library
    if not os.environ.get("PYTHONSAFEPATH"):
        sys.path.insert(0, str(Path.cwd() if is_module else Path(arguments[0]).resolve().parent))
    checkout = next((Path(entry) for entry in sys.path if (Path(entry) / "pipeline_lib").is_dir()), REPOSITORY)
    if REIMPORT in os.environ or (checkout != REPOSITORY and state(checkout) != sources):
        for name in [name for name in sys.modules if name.split(".")[0] in PACKAGES]:
            del sys.modules[name]
    try:
        if is_module:
            sys.argv = arguments[1:]
            runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
        else:
            sys.argv = arguments
            runpy.run_path(arguments[0], run_name="__main__")
    except SystemExit as end:
        if isinstance(end.code, str):
            print(end.code, file=sys.stderr)
        return end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException:
        traceback.print_exc()
        return 1
    return 0


if __name__ == "__main__":
    if sys.argv[1] == "serve":
        serve(sys.argv[2], int(sys.argv[3]))
    else:
        sys.exit(ask(sys.argv[2], sys.argv[3:]))

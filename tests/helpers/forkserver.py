"""Run Python programs without their import time, by forking them from a server with preloaded imports.

Snakemake and torch take seconds to import, and a run has many jobs. ``python()`` returns the path of a drop-in
replacement for ``python``, which preserves the working directory, environment, standard streams and exit status. If the
project's library differs from this clone's (an edited copy), the program imports the edited version.

The program runs in its own process group, so signals to the caller do not reach it. The caller sets its own process
name to the program's PID, which is how ``small_project.program`` finds the program.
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
    *("pipeline_lib.report.build", "pipeline_lib.orchestration.runtime.lifecycle"),
    *("pipeline_lib.orchestration.runner", "pipeline_lib.motion.opencv", "pipeline_lib.models.slow_resnet"),
    # The modules above import these lazily.
    *("scipy.stats", "sklearn.metrics", "torch.utils.tensorboard", "matplotlib.figure"),
    # This also loads torch's compiler, which every training job imports.
    "torchvision",
)
PACKAGES = ("pipeline_lib", "flowdistill")
REIMPORT = "FORKSERVER_REIMPORT"
"""If this environment variable is set, a program reimports the library, and shares only its dependencies."""
# Python and Numba write these cache files next to the sources.
_COMPILED = {".pyc", ".nbi", ".nbc"}
Sources = dict[str, tuple[int, int]]
# Other invocations, such as multiprocessing's `python -c …`, use the real interpreter. So does the GPU launcher, which
# calls exec and could therefore not report its exit status.
SCRIPT = """#!/bin/bash
case "$1 $2" in "-m pipeline_lib.utils.gpu") exec {python} "$@";; esac
case "$1" in -m|*.py) WARM_PYTHON=$0 exec {python} -I -S {file} ask {socket} "$@";; *) exec {python} "$@";; esac
"""


class Program:
    """A program that runs in a fork of the server."""

    def __init__(self, path: str, arguments: list[str], folder: Path, environment: dict[str, str], output: int) -> None:
        """Start the program.

        Args:
            path: The socket of the server.
            arguments: The arguments to ``python``.
            folder: The working directory.
            environment: The environment variables.
            output: The file descriptor for standard error. Standard output goes there too, unless it is 2.
        """
        self._connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._connection.connect(path)
        request = json.dumps([arguments, str(folder), environment]).encode()
        socket.send_fds(self._connection, [len(request).to_bytes(8, "big")], [0, 1 if output == 2 else output, output])
        self._connection.sendall(request)
        self.pid = int.from_bytes(self._connection.recv(8), "big")

    def status(self) -> int:
        """Wait for the program to exit, and return its exit status, or 1 if it was killed."""
        with self._connection:
            return int(self._connection.recv(8) or b"1")


def ask(path: str, arguments: list[str]) -> int:
    program = Program(path, arguments, Path.cwd(), dict(os.environ), 2)
    Path("/proc/self/comm").write_text(str(program.pid))
    return program.status()


def _write_script(socket_path: Path) -> Path:
    """Write the replacement for ``python`` next to its server's socket, and return its path."""
    from shlex import quote

    program = socket_path.with_name("python")
    program.write_text(
        SCRIPT.format(python=quote(sys.executable), file=quote(__file__), socket=quote(str(socket_path)))
    )
    program.chmod(0o755)
    return program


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
            _write_script(path)

            environment = os.environ | {"PYTHONPATH": str(REPOSITORY), "OMP_WAIT_POLICY": "PASSIVE"}
            command = [sys.executable, __file__, "serve", str(path), str(owner)]
            process = subprocess.Popen(command, cwd=REPOSITORY, env=environment)
            while not path.exists():
                assert process.poll() is None, "the warm process ended"
                time.sleep(0.01)
    return str(path)


def python() -> str:
    """Return the path of the replacement for ``python``. Forking after importing torch is safe only on Linux."""
    if sys.platform != "linux":
        return sys.executable
    return str(Path(warm_process()).with_name("python"))


@contextlib.contextmanager
def separate_python(folder: Path, environment: dict[str, str]):
    """Yield a replacement for ``python`` whose server starts with these variables, such as a simulated GPU's."""
    import subprocess
    import time

    path = folder / "socket"
    program = _write_script(path)
    with subprocess.Popen([sys.executable, __file__, "serve", path, str(os.getpid())], env=environment) as process:
        try:
            while not path.exists() and process.poll() is None:
                time.sleep(0.1)
            yield program
        finally:
            process.kill()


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
    # Building the parser imports Snakemake's plugins.
    sys.modules["snakemake.cli"].get_argument_parser()
    # A copy of the project is not a git clone. With this clone's commit, its artifacts would differ from a cold start.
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
    """Run the requested program in the forked child, and send back its exit status."""
    import atexit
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
        # The child ends with `os._exit`, so it calls the program's exit handlers itself, but not those of the server.
        atexit._clear()
        status = run(arguments, sources)
        atexit._run_exitfuncs()
    finally:
        with contextlib.suppress(OSError):
            sys.stdout.flush()
        # The client may have disconnected.
        with contextlib.suppress(OSError):
            connection.sendall(str(status).encode())
        os._exit(status)


def state(folder: Path) -> Sources:
    """Return the modification time and size of each library source in a folder. Copies preserve both."""
    paths = [path for package in PACKAGES for path in (folder / package).rglob("*")]
    files = [file for file in paths if file.is_file() and file.suffix not in _COMPILED]
    return {str(file.relative_to(folder)): (file.stat().st_mtime_ns, file.stat().st_size) for file in files}


def run(arguments: list[str], sources: Sources) -> int:
    """Run ``python -m MODULE …`` or ``python FILE …``, and return the exit status."""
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

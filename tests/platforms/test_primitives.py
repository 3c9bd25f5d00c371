"""Test that locks, atomic writes, timeouts and paths give the same guarantees on every platform."""

import os
import subprocess
import sys
import threading
import time
from importlib.util import find_spec
from pathlib import Path

import psutil
import pytest
from desktop import has_exited, in_terminal, only_on_windows, open_in_excel, press_ctrl_c, wait_until
from hostile_decoder import hostile_probe
from small_fit import square_frames, write_video

from flowdistill.__main__ import main
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.locks import LockHeldError, artifact_lock
from pipeline_lib.datasets.matching import FileIndex
from pipeline_lib.utils import platforms
from pipeline_lib.utils.errors import FileInUseError, UserError
from pipeline_lib.video import decode
from pipeline_lib.video.content import file_identity
from pipeline_lib.video.probe_pool import TIMED_OUT, probe_each

HOLD_LOCK = """
import os, pathlib, time
from pipeline_lib.artifacts.locks import artifact_lock
with artifact_lock(pathlib.Path("x.h5"), 0):
    print(os.getpid(), flush=True)
    time.sleep(600)
"""


def test_a_lock_excludes_other_processes_until_its_holder_dies(tmp_path: Path) -> None:
    # The other process can only take the lock if this block releases it.
    with artifact_lock(tmp_path / "x.h5", 0):
        pass
    with in_terminal([sys.executable, "-c", HOLD_LOCK], tmp_path) as holder:
        pid = int(holder.stdout.readline())
        with pytest.raises(LockHeldError, match=f"process {pid} on "), artifact_lock(tmp_path / "x.h5", 0.3):
            pass
        with artifact_lock(tmp_path / "other.h5", 0):
            pass

        threading.Timer(0.3, psutil.Process(pid).kill).start()
        with artifact_lock(tmp_path / "x.h5", 60):
            pass


def test_ctrl_c_stops_the_descendants_of_a_command(tmp_path: Path) -> None:
    start_child = "import subprocess, sys; subprocess.run([sys.executable, '-c', sys.argv[1]])"
    with in_terminal([sys.executable, "-c", start_child, HOLD_LOCK], tmp_path) as parent:
        child = psutil.Process(int(parent.stdout.readline()))
        press_ctrl_c(parent)
        wait_until(lambda: has_exited(child), 30)


@pytest.mark.parametrize("stop", [subprocess.Popen.kill, press_ctrl_c])
def test_the_children_of_a_pools_workers_end_with_the_caller(tmp_path: Path, stop) -> None:
    # Like a stalled decoder, the child neither reacts to Ctrl-C nor writes to its parent.
    child_code = f"import signal; signal.signal(signal.SIGINT, signal.SIG_IGN){HOLD_LOCK}"
    use_pool = (
        "import subprocess, sys; from pipeline_lib.utils.process_pool import map_unordered; "
        "list(map_unordered(subprocess.run, [[sys.executable, '-c', sys.argv[1]]], 1, int))"
    )
    with in_terminal([sys.executable, "-c", use_pool, child_code], tmp_path) as caller:
        child = psutil.Process(int(caller.stdout.readline()))
        stop(caller)
        wait_until(lambda: has_exited(child), 30)


# This regular expression backtracks for ever, and holds the GIL meanwhile.
HOLD_THE_GIL = "import os, re; print(os.getpid(), flush=True); re.match('(a+)+b', 'a' * 100)"
# This starts a message that it never finishes, as a worker does that is stopped while it sends a large result.
SEND_HALF_A_RESULT = """
import os, time
from multiprocessing.connection import Connection
send = Connection._send
def send_header(self, data):
    send(self, bytes(data[:5]))
    print(os.getpid(), flush=True)
    time.sleep(600)
Connection._send = send_header
"""


@pytest.mark.parametrize("task", [HOLD_THE_GIL, SEND_HALF_A_RESULT], ids=["holding the GIL", "sending a result"])
def test_ctrl_c_stops_a_pool_whatever_its_worker_is_doing(tmp_path: Path, task: str) -> None:
    if task == SEND_HALF_A_RESULT and platforms.IS_WINDOWS:
        pytest.skip("The pipes of Windows carry whole messages.")
    use_pool = (
        "import sys, timeit; from functools import partial; from pipeline_lib.utils.process_pool import map_unordered; "
        "list(map_unordered(partial(timeit.timeit, number=1), [sys.argv[1]], 1, int))"
    )
    with in_terminal([sys.executable, "-c", use_pool, task], tmp_path) as caller:
        worker = psutil.Process(int(caller.stdout.readline()))
        press_ctrl_c(caller)
        caller.wait(30)
        assert has_exited(worker)


def test_a_write_waits_until_a_reader_closes_the_file(tmp_path: Path) -> None:
    path = tmp_path / "table.csv"
    write_bytes(path, b"old\n")
    threading.Timer(0.2, path.open("rb").close).start()
    write_bytes(path, b"new\n")
    assert path.read_bytes() == b"new\n"


@only_on_windows
def test_a_file_that_is_open_in_excel_stays_intact(tmp_path: Path) -> None:
    path = tmp_path / "table.csv"
    write_bytes(path, b"old\n")
    with open_in_excel(path):
        with pytest.raises(FileInUseError, match=r"table\.csv"):
            platforms.check_not_in_use(path)
        with pytest.raises(FileInUseError, match=r"table\.csv"):
            write_bytes(path, b"new\n")
    assert [file.read_bytes() for file in tmp_path.iterdir()] == [b"old\n"]


def test_an_overwritten_file_is_noticed_despite_equal_size_and_mtime(tmp_path: Path) -> None:
    path = tmp_path / "video.avi"
    identities = set()
    for content in (b"old", b"new"):
        time.sleep(0.05)
        path.write_bytes(content)
        os.utime(path, (1e9, 1e9))
        identities |= {file_identity(path), file_identity(path)}
    assert len(identities) == 2
    assert file_identity(path)[1] / 1e9 == pytest.approx(time.time(), abs=60)


def test_reading_at_an_offset_uses_binary_mode(tmp_path: Path) -> None:
    (tmp_path / "shard").write_bytes(b"ab\r\n\x1acd")
    descriptor = os.open(tmp_path / "shard", os.O_RDONLY)
    assert platforms.read_at(descriptor, 5, 1) == b"b\r\n\x1ac"
    os.close(descriptor)


def test_a_stalled_decoder_times_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    script = "import time; print('YUV4MPEG2 W4 H4 F25:1', flush=True); time.sleep(600)"
    monkeypatch.setattr(decode, "decoding_command", lambda *_: [sys._base_executable, "-S", "-c", script])
    start = time.monotonic()
    with pytest.raises(decode.DecodingError, match=r"0\.5 s"):
        with decode.decode_video(tmp_path, decode.DecodingOptions(64, stall_seconds=0.5)) as frames:
            list(frames)
    assert time.monotonic() - start < 60


def test_a_worker_that_hangs_while_holding_the_gil_times_out() -> None:
    script = """
import ctypes, sys
from pipeline_lib.utils.platforms import exit_after
sleep = ctypes.PyDLL("kernel32").Sleep if sys.platform == "win32" else ctypes.PyDLL(None).sleep
with exit_after(1):
    sleep(600_000)
"""
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=120, check=False)
    assert result.returncode != 0 and not result.stderr


@only_on_windows
def test_a_probe_that_hangs_or_crashes_rejects_only_its_video() -> None:
    probes = dict(probe_each(["exit", "fine"], 1, False, 300, hostile_probe))
    assert "crashed" in probes["exit"].problem and probes["fine"].num_frames == 4
    assert dict(probe_each(["hang"], 1, False, 2, hostile_probe))["hang"].problem.startswith(TIMED_OUT)


def test_probing_does_not_run_the_users_script_again(tmp_path: Path) -> None:
    write_video(tmp_path / "a.mp4", square_frames("fall", 0))
    (tmp_path / "script.py").write_text(
        "from pipeline_lib.video.probe_pool import probe_each, probe_safely\n"
        "print(probe_safely('a.mp4').num_frames, dict(probe_each(['a.mp4'], 1, True, 300))['a.mp4'].num_frames)\n"
    )
    with in_terminal([sys.executable, "script.py"], tmp_path) as script:
        assert script.stdout.read() == "12 12\n"


def test_a_video_is_found_by_native_and_portable_paths(tmp_path: Path) -> None:
    video = tmp_path / "Käfig 1" / "鼠.mp4"
    for path in (video, tmp_path / "Käfig 0" / video.name, tmp_path / "$RECYCLE.BIN" / video.name):
        write_bytes(path, b"")
    index = FileIndex([str(tmp_path)])

    assert list(map(index.relative, index.files())) == ["Käfig 0/鼠.mp4", "Käfig 1/鼠.mp4"]
    for name in (str(video), video.as_posix(), "Käfig 1/鼠.mp4", str(Path("Käfig 1/鼠.mp4"))):
        assert index.find(name) == video.as_posix()
    assert platforms.relative_path(video, tmp_path / "run") == "../Käfig 1/鼠.mp4"


@only_on_windows
def test_a_path_on_another_drive_is_absolute_and_quoted_for_cmd() -> None:
    assert platforms.relative_path(r"E:\videos\a.mp4", r"C:\run") == "E:/videos/a.mp4"
    assert platforms.shell_command(["fit", r"C:\run", r"E:\my videos"]) == r'fit C:\run "E:\my videos"'


def test_a_long_path_works_or_gives_a_clear_error(tmp_path: Path) -> None:
    path = tmp_path.joinpath(*["a folder with a long name"] * 12, "table.csv")
    try:
        write_bytes(path, b"text")
    except UserError as error:
        assert platforms.IS_WINDOWS and "long paths" in str(error)
    else:
        assert path.read_bytes() == b"text"


@only_on_windows
@pytest.mark.parametrize("command", ["run demo", "train a", "doctor", "status", "estimate", "job manifest"])
def test_workflow_commands_fail_with_a_one_line_error(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert "WSL" in line
    assert find_spec("snakemake_executor_plugin_slurm") is None

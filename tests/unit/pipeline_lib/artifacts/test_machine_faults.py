"""Test that system errors name the path and a remedy, and never lose finished work."""

import errno
import fcntl
import getpass
import io
import json
import os
import resource
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch

from flowdistill import __main__ as command_line
from pipeline_lib.artifacts.atomic import atomic_path, named_faults, write_bytes
from pipeline_lib.artifacts.journal import Journal, new_hdf5
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.stage import Stage, read_sidecar
from pipeline_lib.utils import caches, entry_point
from pipeline_lib.utils.errors import UserError, file_of, is_full, machine_fault
from pipeline_lib.video.probe import Probe
from pipeline_lib.video.probe_pool import ProbeCache


@contextmanager
def files_of_at_most(num_bytes: int) -> Iterator[None]:
    """Limit the file size. Writes then fail as they do on a full disk, and no privileges are needed."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


@pytest.mark.parametrize(
    ("number", "keyword"),
    [
        (errno.ENOSPC, "space"),
        (errno.EDQUOT, "space"),
        (errno.EFBIG, "ulimit -f"),
        (errno.EROFS, "`output`"),
        (errno.EACCES, "`output`"),
        (errno.EIO, "disk"),
        (errno.ESTALE, "disk"),
        (errno.ESHUTDOWN, "disk"),
        (errno.ENOMEM, "memory"),
        (errno.EMFILE, "ulimit -n"),
    ],
)
def test_a_system_error_names_the_path_and_the_cause_or_remedy(number: int, keyword: str) -> None:
    message = machine_fault(OSError(number, "x", "/data/out.h5"))
    assert message is not None and keyword in message
    # Running out of file descriptors has nothing to do with the file being opened.
    assert "/data/out.h5" in message or number == errno.EMFILE


def test_other_errors_are_not_converted() -> None:
    for error in (ValueError("x"), KeyError("x"), FileNotFoundError(errno.ENOENT, "x", "y"), UserError("os error 28")):
        assert machine_fault(error) is None
    assert "--shm-size" in str(machine_fault(OSError(errno.ENOSPC, "x", "/dev/shm")))


def test_gpu_out_of_memory_gives_a_clear_error() -> None:
    # This is torch's message.
    error = torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB. GPU 0 has a total capacity of …")
    message = str(machine_fault(error))
    assert "2.00 GiB" in message and "total capacity" not in message
    # If the GPU is already full, the job's first CUDA call fails with this error.
    first = torch.AcceleratorError("CUDA error: out of memory\nSearch for `cudaErrorMemoryAllocation' in …")
    message = str(machine_fault(first))
    assert "CUDA error: out of memory" in message and "Search for" not in message
    for text in (
        "CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`",
        "NCCL error in: …, unhandled cuda error\nLast error:\nCuda failure 2 'out of memory'",
    ):
        assert "out of memory" in str(machine_fault(RuntimeError(text)))
    # The second error is about pinned host memory, not GPU memory.
    for text in ("CUDA error: an illegal memory access", "Caught … in pin memory thread\nCUDA error: out of memory"):
        assert machine_fault(RuntimeError(text)) is None


@pytest.mark.parametrize(
    "text",
    [
        "I/O error: No space left on device (os error 28)",
        "Can't write data (file write failed: errno = 28, error message = 'No space left on device')",
        "[Errno 28] Error writing bytes to file",
    ],
)
def test_write_errors_from_third_party_libraries_are_recognized(tmp_path: Path, text: str) -> None:
    path = tmp_path / "a"
    with pytest.raises(OSError, match="No space left") as caught, named_faults(path):
        raise RuntimeError(text)
    assert is_full(caught.value) and caught.value.filename == str(path)


def test_a_write_over_the_size_limit_keeps_the_previous_file(tmp_path: Path) -> None:
    path = tmp_path / "out.bin"
    write_bytes(path, b"earlier")
    with files_of_at_most(1000), pytest.raises(OSError) as caught:
        write_bytes(path, bytes(5000))
    assert caught.value.filename == str(path) and caught.value.errno == errno.EFBIG
    with files_of_at_most(1000), pytest.raises(OSError) as caught, atomic_path(path) as temporary:
        # HDF5 would abort the process when closing a file that it cannot write.
        with new_hdf5(temporary, 4000) as file:
            file.create_dataset("x", data=b"1")
    assert caught.value.filename == str(path) and caught.value.errno == errno.EFBIG
    assert path.read_bytes() == b"earlier" and list(tmp_path.iterdir()) == [path]


def test_a_journal_keeps_its_items_when_the_disk_is_full(tmp_path: Path) -> None:
    with Journal(tmp_path / "a.h5", "origin") as journal:
        journal.store({"id": 1}, [b"x" * 900])
        with files_of_at_most(1000), pytest.raises(OSError) as caught:
            journal.store({"id": 2}, [b"y" * 900])
        assert caught.value.filename == str(journal.blob)
    with Journal(tmp_path / "a.h5", "origin") as journal:
        assert [entry.item for entry in journal.entries] == [{"id": 1}]
        journal.store({"id": 2}, [b"y" * 900])
        assert journal.blob.read_bytes() == b"x" * 900 + b"y" * 900


def test_the_probe_cache_names_its_file_in_errors_and_is_rebuilt_if_corrupt(tmp_path: Path) -> None:
    path = tmp_path / "probes.jsonl"
    with files_of_at_most(100), pytest.raises(OSError) as caught:
        ProbeCache(path, "x").store("a", (1, 1), Probe(1))
    assert caught.value.filename == str(path)
    ProbeCache(path, "x").store("a", (1, 1), Probe(num_frames=7))
    changed = path.read_bytes().replace(b'"num_frames": 7', b'"num_frames": 6')
    for damage in (b"no log\xff" * 100, b"[" * 100_000, changed):
        path.write_bytes(damage)
        cache = ProbeCache(path, "x")
        assert cache.entries == {}
        cache.store("a", (1, 2), Probe(num_frames=3))
        assert ProbeCache(path, "x").entries == {"a": ((1, 2), Probe(num_frames=3))}


def test_the_probe_cache_respects_a_group_writable_umask(tmp_path: Path) -> None:
    earlier = os.umask(0o002)
    try:
        ProbeCache(tmp_path / "probes.jsonl", "x").store("a", (1, 1), Probe(1))
    finally:
        os.umask(earlier)
    assert stat.S_IMODE((tmp_path / "probes.jsonl").stat().st_mode) == 0o664


@pytest.mark.parametrize("number", [errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP])
def test_locking_works_on_one_machine_without_record_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], number: int
) -> None:
    artifact, lockf = tmp_path / "output" / "x.h5", fcntl.lockf
    (tmp_path / "tmp").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "tmp"))

    def refuse(file: Any, operation: int) -> None:
        if "output" in str(getattr(file, "name", "")):
            raise OSError(number, os.strerror(number))
        lockf(file, operation)

    monkeypatch.setattr(fcntl, "lockf", refuse)
    with artifact_lock(artifact, 0.0):
        assert str(artifact.parent) in capsys.readouterr().err
        (local_lock,) = (tmp_path / "tmp").iterdir()
        # Another process on this machine sees that the lock is held.
        script = "import fcntl, sys; fcntl.lockf(open(sys.argv[1], 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
        other = subprocess.run([sys.executable, "-c", script, str(local_lock)], capture_output=True, check=False)
        assert b"BlockingIOError" in other.stderr
    with artifact_lock(artifact, 0.0):
        pass


def test_a_stage_runs_on_a_file_system_without_locks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(errno.ENOSYS, "Function not implemented")

    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(fcntl, "lockf", refuse)
    with artifact_lock(tmp_path / "output" / "x.h5", 0.0):
        assert str(tmp_path / "output") in capsys.readouterr().err


def test_a_lock_is_acquired_even_if_its_owner_cannot_be_written(tmp_path: Path) -> None:
    with files_of_at_most(0), artifact_lock(tmp_path / "x.h5", 0.0):
        pass


def test_a_full_disk_drops_log_lines_without_stopping_the_job() -> None:
    with open("/dev/full", "wb", buffering=0) as full:
        log = io.TextIOWrapper(
            io.BufferedWriter(entry_point._LossyFile(full.fileno(), "wb", closefd=False)), line_buffering=True
        )
        print("a line", file=log, flush=True)
        log.close()


def test_a_command_reports_a_system_error_without_a_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    from flowdistill.cli import app

    def fail(_: object) -> int:
        raise OSError(errno.EROFS, "Read-only file system", "/out/x")

    monkeypatch.setattr(app, "run", fail)
    assert command_line.main(["list", "models"]) == 1
    stderr = capsys.readouterr().err
    assert stderr.startswith("error: /out/x ") and "Read-only file system" in stderr
    assert stderr.count("\n") == 1


def test_unwritable_cache_folders_fall_back_to_a_private_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    variables = ("NUMBA_CACHE_DIR", "TRITON_CACHE_DIR", "MPLCONFIGDIR", "TORCHINDUCTOR_CACHE_DIR")
    for name in (*variables, "XDG_CACHE_HOME", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, "")
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    caches.prepare_caches()
    assert not any(os.environ[name] for name in variables), "all cache folders are writable"

    def unknown() -> str:
        raise KeyError("getpwuid(): uid not found: 12345")

    monkeypatch.setattr(caches, "can_be_written", lambda _: False)
    monkeypatch.setattr(getpass, "getuser", unknown)
    monkeypatch.setenv("MPLCONFIGDIR", "mine")
    caches.prepare_caches()
    folder = tmp_path / f"pipeline-caches-{os.getuid()}"
    assert stat.S_IMODE(folder.stat().st_mode) == 0o700
    assert os.environ["NUMBA_CACHE_DIR"] == str(folder / "numba_cache_dir") and os.environ["MPLCONFIGDIR"] == "mine"
    # Code must not be cached in a folder that other users can write to.
    folder.chmod(0o777)
    monkeypatch.setenv("NUMBA_CACHE_DIR", "")
    caches.prepare_caches()
    assert os.environ["NUMBA_CACHE_DIR"] and not os.environ["NUMBA_CACHE_DIR"].startswith(f"{folder}/")


def test_with_a_read_only_home_snakemake_gets_a_cache_and_downloaded_models_are_found(
    tmp_path: Path, monkeypatch
) -> None:
    (tmp_path / "home/.cache/huggingface").mkdir(parents=True)
    monkeypatch.setattr(os, "environ", {"HOME": str(tmp_path / "home")})
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    # Permissions would not stop root.
    monkeypatch.setattr(caches, "can_be_written", lambda folder: tmp_path / "home" not in folder.parents)
    caches.prepare_caches()
    assert Path(os.environ["XDG_CACHE_HOME"]).parent == caches.private_folder()
    assert os.environ["HF_HOME"] == str(tmp_path / "home/.cache/huggingface") and "TORCH_HOME" not in os.environ


def test_stages_run_for_a_user_without_a_passwd_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown() -> str:
        raise OSError("No username set in the environment")

    monkeypatch.setattr(getpass, "getuser", unknown)
    with Stage("x", ["pipeline_lib.utils.errors"], tmp_path / "a.json") as stage:
        stage.describe({}, {}, {})
        (tmp_path / "a.json").write_text("{}")
        stage.finish()
    assert read_sidecar(tmp_path / "a.json")["user"] == str(os.getuid())


def test_unwritable_folders_are_detected(tmp_path: Path) -> None:
    assert caches.can_be_written(tmp_path / "a" / "b")
    (tmp_path / "file").write_text(json.dumps(1))
    assert not caches.can_be_written(tmp_path / "file" / "a")


def test_write_errors_name_the_final_path_instead_of_the_temporary_one(tmp_path: Path) -> None:
    for path in (tmp_path / "a folder.d", Path("/proc/video.mp4")):
        (tmp_path / "a folder.d").mkdir(exist_ok=True)
        with pytest.raises(OSError) as problem:
            write_bytes(path, b"")
        assert file_of(problem.value) == str(path)

import errno
import os
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from pipeline_lib.artifacts.atomic import atomic_path, write_json


def test_final_name_appears_only_when_complete(tmp_path: Path) -> None:
    final = tmp_path / "folder" / "artifact.json"
    with atomic_path(final) as temporary:
        temporary.write_text("half")
        assert not final.exists()
        temporary.write_text("whole")
    assert final.read_text() == "whole"
    assert [path.name for path in final.parent.iterdir()] == ["artifact.json"]


def test_a_failed_write_keeps_the_previous_file_and_leaves_no_temporary_file(tmp_path: Path) -> None:
    final = tmp_path / "artifact.json"
    write_json(final, {"b": 1, "a": [1.5]})
    before = final.read_bytes()
    with pytest.raises(RuntimeError), atomic_path(final) as temporary:
        temporary.write_text("broken")
        raise RuntimeError
    assert final.read_bytes() == before
    assert list(tmp_path.iterdir()) == [final]


def test_a_killed_writer_leaves_no_file_at_the_final_path(tmp_path: Path) -> None:
    program = (
        "import sys, time; from pathlib import Path; from pipeline_lib.artifacts.atomic import atomic_path\n"
        "with atomic_path(Path(sys.argv[1])) as t:\n"
        "    t.write_text('half'); print('writing', flush=True); time.sleep(60)\n"
    )
    final = tmp_path / "artifact"
    with subprocess.Popen([sys.executable, "-c", program, str(final)], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "writing\n"
        os.kill(process.pid, signal.SIGKILL)
    time.sleep(0.05)
    assert not final.exists()


def test_equal_values_give_identical_json_bytes(tmp_path: Path) -> None:
    write_json(tmp_path / "one", {"b": 1, "a": "ü"})
    write_json(tmp_path / "two", {"a": "ü", "b": 1})
    assert (tmp_path / "one").read_bytes() == (tmp_path / "two").read_bytes()


def test_an_artifact_gets_the_default_file_permissions(tmp_path: Path) -> None:
    (tmp_path / "plain").touch()
    write_json(tmp_path / "artifact", 1)
    assert (tmp_path / "artifact").stat().st_mode == (tmp_path / "plain").stat().st_mode


def test_writing_never_sets_the_umask(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Reading the umask means setting it, so a race between two threads could make new files world-writable."""

    def fail(_: int) -> int:
        raise AssertionError("set")

    monkeypatch.setattr(os, "umask", fail)
    write_json(tmp_path / "artifact", 1)


def test_writing_works_where_a_folder_cannot_be_fsynced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    flush = os.fsync

    def refuse_folders(descriptor: int) -> None:
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, "Invalid argument")
        flush(descriptor)

    monkeypatch.setattr(os, "fsync", refuse_folders)
    write_json(tmp_path / "artifact", 1)
    assert (tmp_path / "artifact").read_text() == "1\n"

"""Test the columnar index and how it is shared between processes."""

import os
import pickle
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from packed_set import PackedSet, make_packed_set, measure_strengths

from pipeline_lib.loading import index as index_module
from pipeline_lib.loading.columns import Column, SharedPickle
from pipeline_lib.loading.index import ClipIndex, build_index


@pytest.fixture(scope="module")
def packed(tmp_path_factory: pytest.TempPathFactory) -> PackedSet:
    made = make_packed_set(tmp_path_factory.mktemp("columns"), num_train=16, lengths=(12, 20))
    measure_strengths(made)
    return made


@pytest.fixture(scope="module")
def index(packed: PackedSet) -> ClipIndex:
    return build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train", True)


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"]))) | st.lists(st.lists(st.integers(0, 1000))))
def test_a_column_round_trips_and_is_shared_without_a_copy(rows: list) -> None:
    shared = SharedPickle(Column(rows))
    assert list(shared.load()) == rows
    assert len(pickle.dumps(shared)) < 1000


@given(st.lists(st.sampled_from(["u1", "<i4", "<i8", "<f4", "<f8"])), st.data())
def test_another_process_sees_the_same_arrays(types: list[str], data: st.DataObject) -> None:
    arrays = {
        f"column {number}": np.arange(data.draw(st.integers(0, 100))).astype(dtype)
        for number, dtype in enumerate(types)
    }
    shared = SharedPickle(arrays)
    loaded = pickle.loads(pickle.dumps(shared)).load()
    assert list(loaded) == list(arrays)
    for name, array in arrays.items():
        assert loaded[name].dtype == array.dtype and np.array_equal(loaded[name], array)
        assert not len(array) or not loaded[name].flags.writeable


def test_the_digest_equals_that_of_all_rows_at_once(packed: PackedSet, monkeypatch: pytest.MonkeyPatch) -> None:
    plain = build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    assert len(plain) > 3
    monkeypatch.setattr(index_module, "_DIGEST_ROWS", 3)
    again = build_index(packed.layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    assert again.digest == plain.digest


@pytest.mark.slow
def test_a_spawned_process_reads_the_same_index(index: ClipIndex, tmp_path: Path) -> None:
    (tmp_path / "index").write_bytes(pickle.dumps(index))
    program = (
        "import pickle, sys; index = pickle.load(open(sys.argv[1], 'rb')); "
        "print(index.digest, list(index.ids), list(index.labels), index.frames_first.tolist(), "
        "index.strengths.values.tolist(), index.first(3).digest, index.video(5))"
    )
    printed = subprocess.run(
        [sys.executable, "-c", program, str(tmp_path / "index")], capture_output=True, text=True, check=True
    ).stdout
    assert index.strengths is not None
    expected = [index.digest, list(index.ids), list(index.labels), index.frames_first.tolist()]
    expected += [index.strengths.values.tolist(), index.first(3).digest, index.video(5)]
    assert printed == " ".join(map(str, expected)) + "\n"


def test_only_the_owner_deletes_the_shared_file(index: ClipIndex, tmp_path: Path) -> None:
    program = (
        "import os, sys; import numpy as np; from pipeline_lib.loading.columns import SharedPickle\n"
        "shared = SharedPickle({'a': np.arange(9)})\n"
        "if os.fork() == 0: del shared; sys.exit()\n"
        "os.wait(); print(len(os.listdir(os.environ['TMPDIR'])), shared.load()['a'].sum())"
    )
    printed = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, check=True, env={"TMPDIR": str(tmp_path)}
    ).stdout
    assert printed == "1 36\n" and not list(tmp_path.iterdir())


@pytest.mark.slow
def test_files_of_killed_processes_are_cleaned_up_and_those_of_live_ones_are_kept(tmp_path: Path) -> None:
    program = (
        "import sys; import numpy as np; from pipeline_lib.loading.columns import SharedPickle\n"
        "shared = SharedPickle({'a': np.arange(9)}); print(shared._path.parent, flush=True); sys.stdin.read()"
    )

    def started() -> tuple[subprocess.Popen[str], Path]:
        command, environment = [sys.executable, "-c", program], {"TMPDIR": str(tmp_path)}
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment)
        assert process.stdout is not None
        folder = Path(process.stdout.readline().strip())
        an_hour_ago = time.time() - 3600
        os.utime(folder, (an_hour_ago, an_hour_ago))
        return process, folder

    (killed, abandoned), (living, needed) = started(), started()
    killed.kill()
    killed.wait()
    assert abandoned.exists()
    (last, current) = started()
    assert not abandoned.exists() and (needed / "arrays").exists() and current.exists()
    for process in (living, last):
        process.communicate("")
    assert not list(tmp_path.iterdir())

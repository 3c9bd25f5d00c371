"""Test the data loader's workers: limited shared memory, shutdown and error reporting."""

import os
import pickle
import shlex
import subprocess
import sys
import time
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import psutil
import pytest
import torch

from pipeline_lib.loading import transport
from pipeline_lib.loading.dataset import ClipLoader
from pipeline_lib.loading.transport import SharedBatch, empty_clips
from pipeline_lib.utils.errors import UserError


class Clips(torch.utils.data.Dataset[Any]):
    """A dataset whose batches contain the requested indices."""

    def __len__(self) -> int:
        return 12

    def __getitems__(self, indices: list[int]) -> dict[str, torch.Tensor]:
        numbers = torch.tensor(indices)
        clips = empty_clips((len(indices), 50_000)).copy_(numbers[:, None])
        return {"numbers": numbers, "rgb": clips, "flip": numbers % 2 == 0}


class Damaged(Clips):
    def __getitems__(self, indices: list[int]) -> dict[str, torch.Tensor]:
        raise UserError(f"shard 000.h5 is damaged at {indices[0]}: make it again")


class Killed(Clips):
    def __getitems__(self, indices: list[int]) -> dict[str, torch.Tensor]:
        os._exit(9)


BATCHES = [[0, 1, 2], [3, 4], [5], [6, 7, 8, 9], [10, 11]]


def check_batches() -> None:
    """Assert that the batches and their order match those of a single process."""
    alone, together = (list(ClipLoader(Clips(), BATCHES, workers)) for workers in (0, 2))  # type: ignore[arg-type]
    assert [batch["numbers"].tolist() for batch in together] == BATCHES
    for one, other in zip(alone, together, strict=True):
        assert one.keys() == other.keys() and all(torch.equal(one[name], other[name]) for name in one)


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_workers_start_while_opencv_has_threads() -> None:
    cv2.setNumThreads(4)
    cv2.resize(np.zeros((2000, 2000, 3), np.uint8), (1500, 1500))  # OpenCV's threads are now idle but alive.
    assert len(list(ClipLoader(Clips(), BATCHES, 1))) == len(BATCHES)  # type: ignore[arg-type]


@pytest.mark.parametrize(("gigabytes", "waiting"), [(0, 4), (0.75, 4), (1.5, 2), (9, 1)])
def test_fewer_batches_are_prefetched_if_they_are_large(
    monkeypatch: pytest.MonkeyPatch, gigabytes: float, waiting: int
) -> None:
    monkeypatch.setattr("pipeline_lib.loading.dataset.receive_batches", lambda loader: iter([loader]))
    (loader,) = ClipLoader(Clips(), BATCHES, 2, batch_bytes=int(gigabytes * 2**30))  # type: ignore[arg-type]
    assert loader.prefetch_factor == waiting  # type: ignore[attr-defined]


@pytest.mark.slow
def test_workers_end_when_the_main_process_is_killed() -> None:
    """This includes workers started by a fork server, which is used after flow has been computed."""
    script = (
        "import numba, os, psutil, signal, test_transport as t\n"
        "batches = iter(t.ClipLoader(t.Clips(), t.BATCHES, 1)); next(batches)\n"
        "print(*(one.pid for one in psutil.Process().children(recursive=True)), flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    with subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, env=environment) as main:
        assert main.stdout is not None
        left = [int(word) for word in main.stdout.readline().split()]
    assert len(left) >= 2
    deadline = time.monotonic() + 20
    while any(psutil.pid_exists(pid) for pid in left):
        assert time.monotonic() < deadline
        time.sleep(0.1)


@pytest.mark.slow
def test_batches_arrive_intact_when_shared_memory_is_full() -> None:
    script = (
        f"import sys; sys.path.insert(0, {str(Path(__file__).parent)!r}); import test_transport as t; t.check_batches()"
    )
    command = f"mount -t tmpfs -o size=64k tmpfs /dev/shm && exec {shlex.join([sys.executable, '-c', script])}"
    # This import is local because other tests run this file outside pytest.
    from surroundings import require

    require("unshare", "mount")
    mounted = subprocess.run(["unshare", "-m", "mount", "-t", "tmpfs", "tmpfs", "/dev/shm"], capture_output=True)
    if mounted.returncode:
        # The machine's /dev/shm must not be filled. A private mount requires root, and containers forbid it.
        pytest.skip("needs a private /dev/shm; run it as root, with the permission to mount")
    done = subprocess.run(["unshare", "-m", "bash", "-c", command], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr[-3000:]
    assert "/dev/shm" in done.stderr


def test_without_shared_memory_a_batch_is_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: torch.Tensor) -> torch.Tensor:
        raise RuntimeError("unable to allocate shared memory(shm) for file </torch_1>: No space left on device (28)")

    monkeypatch.setattr(torch.Tensor, "share_memory_", refuse)
    monkeypatch.setattr(transport, "_buffers", [])
    sent = pickle.loads(ForkingPickler.dumps(SharedBatch(Clips().__getitems__([3, 4]))))
    assert sent.take()["rgb"].unique().tolist() == [3, 4]


def test_a_buffer_is_reused_only_after_its_batch_is_consumed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "_buffers", [])

    def send(value: int) -> tuple[int, SharedBatch]:
        clips = empty_clips((2, 50_000)).fill_(value)
        return clips.data_ptr(), SharedBatch({"rgb": clips})

    (address, first), (other_address, second) = send(1), send(2)
    taken = first.take()
    assert other_address != address == send(3)[0]
    assert (taken["rgb"] == 1).all() and (second.take()["rgb"] == 2).all()


@pytest.mark.slow
def test_a_worker_error_is_raised_without_the_workers_traceback() -> None:
    with pytest.raises(UserError) as caught:
        list(ClipLoader(Damaged(), BATCHES, 1))  # type: ignore[arg-type]
    assert str(caught.value) == "shard 000.h5 is damaged at 0: make it again"


@pytest.mark.slow
def test_a_dead_worker_is_a_user_error() -> None:
    """PyTorch has no exception type for this, so we recognize its message."""
    with pytest.raises(UserError, match="memory"):
        list(ClipLoader(Killed(), BATCHES, 1))  # type: ignore[arg-type]


@pytest.mark.slow
def test_holding_an_exception_does_not_keep_workers_alive() -> None:
    script = (
        f"import sys; sys.path.insert(0, {str(Path(__file__).parent)!r}); import test_transport as t\n"
        "from pipeline_lib.loading.dataset import ClipLoader\n"
        "whole = iter(ClipLoader(t.Clips(), t.BATCHES, 2)); next(whole); kept = []\n"
        "try: list(ClipLoader(t.Damaged(), t.BATCHES, 1))\n"
        "except t.UserError as error: kept.append(error)\n"
        "print('the end')"
    )
    # Otherwise Python would wait for the workers forever at exit.
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60)
    assert done.stdout == "the end\n" and done.returncode == 0, done.stderr

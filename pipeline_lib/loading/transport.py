"""Transfer batches from dataloader workers through reusable shared memory.

By default torch copies every batch into new pages of ``/dev/shm``, and the page faults cost a third as much as
decoding. Our workers decode straight into buffers that they keep. ``/dev/shm`` defaults to 64 MB in a container; when
it is full, workers fall back to pipes, which are slower but unlimited.
"""

import atexit
import logging
import math
import multiprocessing
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader

from pipeline_lib.artifacts.atomic import named_faults
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

SHARED_MEMORY = "/dev/shm"
# A buffer's first byte is 1 while a batch uses it. The header's size keeps the pixels aligned.
_HEADER_BYTES = 64
# Smaller tensors go through the pipe, which is faster than passing a file descriptor.
_MIN_SHARED_BYTES = 2**16

# A worker's buffers, and those that hold the batch it is building. None in other processes.
_buffers: list[torch.Tensor] | None = None
_lent: list[torch.Tensor] = []


def use_shared_buffers() -> None:
    """Make ``empty_clips`` allocate from reusable shared memory in this worker."""
    global _buffers
    _buffers = []


def empty_clips(shape: tuple[int, ...]) -> torch.Tensor:
    """Return an uninitialized uint8 tensor to decode into, which a worker can send without a copy."""
    if _buffers is None:
        return torch.empty(shape, dtype=torch.uint8)
    end = _HEADER_BYTES + math.prod(shape)
    buffer = min((buffer for buffer in _buffers if not buffer[0] and len(buffer) >= end), key=len, default=None)
    if buffer is None:
        # Evaluation batches vary in size, so outgrown buffers must not pile up.
        _buffers[:] = [buffer for buffer in _buffers if buffer[0]]
        buffer = torch.empty(end, dtype=torch.uint8)
        if not _share(buffer):
            return buffer[_HEADER_BYTES:].view(shape)
        _buffers.append(buffer)
    buffer[0] = 1
    _lent.append(buffer)
    return buffer[_HEADER_BYTES:end].view(shape)


def _share(tensor: torch.Tensor) -> bool:
    """Move a tensor to shared memory, and return whether there was space.

    torch would otherwise do the move in a background thread, where a failure is silent and hangs the main process.
    """
    try:
        tensor.share_memory_()  # type: ignore[no-untyped-call]
    except RuntimeError:
        _warn_of_pipes()
    return bool(tensor.is_shared())  # type: ignore[no-untyped-call]


@cache
def _warn_of_pipes() -> None:
    logger.warning(
        f"{SHARED_MEMORY} has no space for a batch, so batches go through pipes, which is slower. Increase the "
        "container's shared memory (docker run --shm-size=8g), or give the job fewer cores."
    )


class SharedBatch:
    """A batch on its way from a worker, which reuses its buffers once the main process has copied it out."""

    def __init__(self, batch: dict[str, torch.Tensor]) -> None:
        self._values = {
            name: tensor if tensor.nbytes >= _MIN_SHARED_BYTES and _share(tensor) else tensor.numpy().copy()
            for name, tensor in batch.items()
        }
        self._buffers = _lent.copy()
        _lent.clear()

    def take(self, copy: Callable[[torch.Tensor], torch.Tensor] = torch.clone) -> dict[str, torch.Tensor]:
        """Copy the tensors out, and return the buffers to the worker. Call it once."""
        batch = {name: copy(torch.as_tensor(value)) for name, value in self._values.items()}
        for buffer in self._buffers:
            buffer[0] = 0
        return batch

    def pin_memory(self) -> dict[str, torch.Tensor]:
        """Take the batch into pinned memory. The dataloader calls this in a background thread."""
        return self.take(torch.Tensor.pin_memory)


def shared(batch: dict[str, torch.Tensor] | UserError) -> SharedBatch | UserError:
    """Prepare a worker's result for sending. Used as ``collate_fn``."""
    return batch if isinstance(batch, UserError) else SharedBatch(batch)


@cache
def _kill_workers_at_exit() -> None:
    """Kill the workers at exit, since they ignore the SIGTERM that Python would send."""

    def end() -> None:
        for child in multiprocessing.active_children():
            if child.daemon:
                child.kill()

    atexit.register(end)


def receive_batches(loader: "DataLoader[Any]") -> Iterator[dict[str, torch.Tensor]]:
    """Start a dataloader that collates with :func:`shared`, so that it prefetches while the caller sets up.

    The iterator raises ``UserError`` if a worker raised one or was killed.
    """
    _kill_workers_at_exit()
    # Python also keeps multiprocessing semaphores in /dev/shm.
    with named_faults(Path(SHARED_MEMORY)):
        return _received(iter(loader))


def _received(batches: Iterator[Any]) -> Iterator[dict[str, torch.Tensor]]:
    """Yield a DataLoader's batches, and raise ``UserError`` if a worker sends one or dies."""
    try:
        while True:
            try:
                batch = next(batches, None)
            except RuntimeError as error:
                # Exceptions raised inside a worker ("in DataLoader worker process") are bugs, so re-raise.
                if "DataLoader worker (pid" not in str(error):
                    raise
                reason = str(error).splitlines()[0]
                raise UserError(
                    f"a data loader worker died ({reason}), most likely because it ran out of memory. Give the job "
                    "more memory, or fewer cores so that it starts fewer workers (`flowdistill train` also takes "
                    "--num-workers). The same command then resumes."
                ) from error

            if batch is None:
                return
            if isinstance(batch, UserError):
                raise batch
            yield batch.take() if isinstance(batch, SharedBatch) else batch
    finally:
        # Workers exit with the iterator, which a traceback would keep alive.
        del batches

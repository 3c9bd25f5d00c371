"""Transfer batches from dataloader workers, even when shared memory is scarce.

torch passes tensors through ``/dev/shm``, which defaults to 64 MB in a container. When it is full, workers fall back to
pipes, which are slower but unlimited.
"""

import atexit
import logging
import multiprocessing
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader

from pipeline_lib.artifacts.atomic import named_faults
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

SHAPES_NO_ARTIFACT = True

SHARED_MEMORY = "/dev/shm"
_said = False


def shared(batch: Any) -> Any:
    """Move a batch to shared memory, or convert it to NumPy arrays if that fails. Used as ``collate_fn``.

    torch would otherwise do the move in a background thread, where a failure is silent and hangs the main process.
    """
    global _said
    if isinstance(batch, UserError):
        return batch
    try:
        return {name: tensor.share_memory_() for name, tensor in batch.items()}
    except RuntimeError as error:
        if not _said:
            logger.warning(
                f"{SHARED_MEMORY} has no space for a batch ({error}), so batches go through pipes, which is slower. "
                "Increase the container's shared memory (docker run --shm-size=8g), or use fewer --num-workers."
            )
            _said = True
        return {name: tensor.numpy() for name, tensor in batch.items()}


@cache
def _kill_workers_at_exit() -> None:
    """Kill the workers at exit, since they ignore the SIGTERM that Python would send."""

    def end() -> None:
        for child in multiprocessing.active_children():
            if child.daemon:
                child.kill()

    atexit.register(end)


class ReceivedBatches:
    """Wraps a dataloader that collates with :func:`shared`, restoring tensors and reporting worker failures."""

    def __init__(self, loader: "DataLoader[dict[str, torch.Tensor]]") -> None:
        self._loader = loader

    def __iter__(self) -> Iterator[dict[str, torch.Tensor]]:
        """Start the workers eagerly, so they prefetch while the caller sets up.

        Raises:
            OSError: If there is no space for the workers' semaphores.
            UserError: If a worker raised one or was killed.
        """
        _kill_workers_at_exit()
        # Python also keeps multiprocessing semaphores in /dev/shm.
        with named_faults(Path(SHARED_MEMORY)):
            batches = iter(self._loader)
        return self._received(batches)

    @staticmethod
    def _received(batches: Iterator[Any]) -> Iterator[dict[str, torch.Tensor]]:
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
                        f"a data loader worker died ({reason}), most likely because it ran out of memory. Use fewer "
                        "workers (--num-workers) or request more memory, and run the same command again to resume."
                    ) from error
                if batch is None:
                    return
                if isinstance(batch, UserError):
                    raise batch
                yield {
                    name: torch.from_numpy(value) if isinstance(value, np.ndarray) else value
                    for name, value in batch.items()
                }
        finally:
            # Workers exit with the iterator, which a traceback would keep alive.
            del batches

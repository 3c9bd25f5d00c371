"""Distributed training helpers: torchrun setup and collectives that also work in a single process."""

import logging
import os
import pickle
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import timedelta
from typing import TypeVar, cast

import torch
import torch.distributed as dist

from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

Result = TypeVar("Result")


@dataclass(frozen=True)
class DistContext:
    """Distributed context: the global rank and world size, and the local rank and number of ranks on this node."""

    rank: int = 0
    world_size: int = 1
    local_rank: int = 0
    local_world_size: int = 1

    @property
    def is_main(self) -> bool:
        """True on rank 0, which writes all files."""
        return self.rank == 0

    def log(self, text: str) -> None:
        """Print a line to stderr on rank 0 only."""
        if self.is_main:
            logger.info(text)

    def barrier(self) -> None:
        """Wait for all ranks."""
        if self.world_size > 1:
            dist.barrier()

    def sum(self, values: torch.Tensor) -> torch.Tensor:
        """Sum a tensor across ranks in place (all-reduce)."""
        if self.world_size > 1:
            dist.all_reduce(values)
        return values

    def any(self, condition: bool) -> bool:
        """Return whether a condition holds on any rank."""
        conditions = [condition] * self.world_size
        if self.world_size > 1:
            dist.all_gather_object(conditions, condition)
        return any(conditions)

    def gather_rows(self, values: torch.Tensor, rows: torch.Tensor, num_rows: int) -> torch.Tensor:
        """Assemble a tensor whose rows are spread over the ranks, in one collective and without host synchronization.

        Args:
            values: This rank's rows, (N, ...). N may differ between ranks.
            rows: Their int64 positions in the result, (N,). Each position belongs to one rank.
            num_rows: Number of rows over all ranks.
        """
        return self.sum(values.new_zeros((num_rows, *values.shape[1:])).index_copy_(0, rows, values))

    def share(self, tensors: Iterable[torch.Tensor]) -> None:
        """Broadcast tensors from rank 0 in place."""
        if self.world_size > 1:
            for tensor in tensors:
                dist.broadcast(tensor, src=0)

    def once_per_node(self, make: Callable[[], Result]) -> Result:
        """Call ``make`` on local rank 0 of each node and send the pickled result to the node's other ranks.

        Raises:
            UserError: On every rank, if ``make`` raised it on any node.
        """
        if self.world_size == 1:
            return make()

        result: object = None
        if self.local_rank == 0:
            try:
                result = make()
            except UserError as error:
                result = error

        # Send bytes so that each object is only unpickled on its own node.
        message = (isinstance(result, UserError), pickle.dumps(result) if self.local_rank == 0 else b"")
        messages: list[tuple[bool, bytes]] = [(False, b"")] * self.world_size
        dist.all_gather_object(messages, message)
        if self.local_rank:
            # torchrun assigns consecutive ranks within a node.
            result = pickle.loads(messages[self.rank - self.local_rank][1])

        # Local rank 0 must not exit before the other ranks have loaded its result.
        self.barrier()
        if any(failed for failed, _ in messages):
            raise (result if isinstance(result, UserError) else UserError("another node failed; see its log"))
        return cast(Result, result)

    def without_timeout(self, work: Callable[[], Result], device: torch.device) -> Result:
        """Call ``work`` on every rank, and return its result once all have finished, however long that takes.

        It runs in a thread and must use no collective. Meanwhile the ranks meet every second in an all-reduce on
        ``device``, so none waits long enough for the timeout, while a dead rank is still noticed.
        """
        if self.world_size == 1:
            return work()
        with ThreadPoolExecutor(1) as pool:
            if device.type == "cuda":
                # Each thread has its own current device.
                pool.submit(torch.cuda.set_device, self.local_rank).result()
            future = pool.submit(work)
            while self.sum(torch.tensor(int(not future.done()), device=device)):
                if wait([future], timeout=1.0).done:
                    # Raise an error now, and not after the slowest rank.
                    future.result()
            return future.result()

    def on_main(self, work: Callable[[], None], device: torch.device) -> None:
        """Call ``work`` on rank 0 while the other ranks wait for it, as in ``without_timeout``."""
        self.without_timeout(work if self.is_main else lambda: None, device)

    def broadcast_object(self, value: object) -> object:
        """Broadcast a picklable object from rank 0."""
        if self.world_size == 1:
            return value
        objects = [value]
        dist.broadcast_object_list(objects, src=0)
        return objects[0]


@contextmanager
def init_distributed(device_type: str, timeout_minutes: float) -> Iterator[DistContext]:
    """Initialize the process group from torchrun's environment, with NCCL for ``cuda`` and gloo for ``cpu``.

    Without torchrun, yields a single-process context. A collective fails after waiting ``timeout_minutes`` for a rank.
    """
    world_size = int(os.environ.get("WORLD_SIZE", "1"))
    if world_size == 1:
        yield DistContext()
        return
    local_rank = int(os.environ["LOCAL_RANK"])
    if device_type == "cuda":
        torch.cuda.set_device(local_rank)
    dist.init_process_group("nccl" if device_type == "cuda" else "gloo", timeout=timedelta(minutes=timeout_minutes))
    yield DistContext(dist.get_rank(), world_size, local_rank, int(os.environ.get("LOCAL_WORLD_SIZE", "1")))
    # Deliberately skipped on errors: NCCL would deadlock with the ranks that are waiting in a collective. This rank
    # should exit with its error, and torchrun then stops the others.
    dist.destroy_process_group()

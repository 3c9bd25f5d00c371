"""Test communication between ranks: ``torchrun -m flowdistill.workflow.collectives DEVICE RESULT``."""

import sys
import time
from pathlib import Path

import torch

from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.distributed import init_distributed
from pipeline_lib.utils.errors import UserError

# The tensor is as large as S3D-G's gradients, because NCCL uses a different protocol for small messages.
_NUM_VALUES = 9_000_000
_TIMEOUT_MINUTES = 3


def check_collectives(device_name: str, result: Path) -> None:
    """Run a broadcast, a gather and an all-reduce over all ranks, and write a summary to ``result``."""
    device = choose_device(device_name)
    with init_distributed(device.type, _TIMEOUT_MINUTES) as ranks:
        size = ranks.world_size
        first_rank = ranks.broadcast_object(ranks.rank)
        rank = torch.tensor([ranks.rank], device=device)
        all_ranks = ranks.gather_rows(rank, rows=rank, num_rows=size).tolist()

        values = torch.full((_NUM_VALUES,), ranks.rank + 1.0, device=device)
        start = time.perf_counter()
        is_sum_right = bool((ranks.sum(values) == size * (size + 1) / 2).all())
        milliseconds = 1000 * (time.perf_counter() - start)

        if first_rank != 0 or all_ranks != list(range(size)) or not is_sum_right:
            raise UserError(f"a collective gave rank {ranks.rank} a wrong result")
        if ranks.is_main:
            nodes = size // ranks.local_world_size
            finding = f"correct on {nodes} node(s) × {ranks.local_world_size} rank(s) ({device.type})"
            timing = f"an all-reduce of {values.nbytes / 1e6:.0f} MB takes {milliseconds:.0f} ms"
            text = f"{finding}; {timing}" if size > 1 else "not needed: the profile trains with one rank"
            result.write_text(text, encoding="utf-8")


if __name__ == "__main__":
    try:
        check_collectives(sys.argv[1], Path(sys.argv[2]))
    except UserError as error:
        sys.exit(f"error: {error}")

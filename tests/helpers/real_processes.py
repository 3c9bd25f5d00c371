"""Run training in separate processes, including distributed runs that communicate through gloo sockets."""

import multiprocessing
import os
import socket
import sys
from collections.abc import Callable
from multiprocessing.context import ForkServerContext, ForkServerProcess
from pathlib import Path

from packed_set import PackedSet

from pipeline_lib.artifacts.progress import log_to_stderr
from pipeline_lib.config.job_specs import TrainingSpec


def preloaded_context() -> ForkServerContext:
    """Return a context whose processes are forked from a server that has already imported torch."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["pipeline_lib.training.train", "torch.utils.tensorboard"])
    return context


def start(work: Callable[..., None], *arguments: object) -> ForkServerProcess:
    """Run a module-level function in a new process, which inherits nothing from this one."""
    process = preloaded_context().Process(target=work, args=arguments)
    process.start()
    return process


def run_command(words: list[str], log: Path) -> None:
    """Run a command in a new session, as a terminal would, with its standard error redirected to ``log``."""
    from flowdistill.__main__ import main

    os.setsid()
    # Start the data loader workers as a normal process does, and not with the method that has started this one.
    multiprocessing.set_start_method(None, force=True)
    with open(log, "wb") as file:
        os.dup2(file.fileno(), 2)
    sys.exit(main(words))


def free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def train_as_rank(environment: dict[str, str], spec: str, root: Path, output: Path, log: Path) -> None:
    """Run one rank of a training job, as torchrun would."""
    os.environ |= environment
    from pipeline_lib.training.train import train

    log_to_stderr()
    with open(log, "ab", buffering=0) as file:
        os.dup2(file.fileno(), 2)
        train(TrainingSpec.model_validate_json(spec), root, output, 0)


def train_in_processes(
    spec: TrainingSpec,
    packed: PackedSet,
    output: Path,
    world_size: int,
    work: Callable[[dict[str, str], str, Path, Path, Path], None] = train_as_rank,
) -> str:
    """Train with ``world_size`` ranks that each call ``work``, and return the output of rank 0."""
    shared = {"WORLD_SIZE": world_size, "LOCAL_WORLD_SIZE": world_size, "MASTER_ADDR": "127.0.0.1"}
    shared |= {"MASTER_PORT": free_port(), "GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": 1}
    logs = [output.with_name(f"{output.name}-{world_size}-{rank}.log") for rank in range(world_size)]
    processes = []
    for rank, log in enumerate(logs):
        environment = {key: str(value) for key, value in {**shared, "RANK": rank, "LOCAL_RANK": rank}.items()}
        processes.append(start(work, environment, spec.model_dump_json(), packed.root, output, log))
    for process in processes:
        process.join(200)
    printed = [log.read_text() for log in logs]
    assert [process.exitcode for process in processes] == [0] * world_size, "\n".join(printed)
    return printed[0]

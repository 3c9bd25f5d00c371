"""Compute the motion of chunks of frames for many threads at once, on the CPU or on all GPUs."""

import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import BrokenExecutor, Executor
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import cache
from queue import SimpleQueue
from typing import Any, TypeAlias, TypeVar

import numpy as np
import torch

from flowdistill.flow.files import FileFormat
from pipeline_lib.config.data import Motion
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.extract import motion_images_with_retry
from pipeline_lib.motion.self_test import check_against_cpu
from pipeline_lib.utils.cpu import isolated_workers
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import gpu_memory, visible_gpus
from pipeline_lib.utils.process_pool import spawned_pool

logger = logging.getLogger(__name__)

Result = TypeVar("Result")

# Every core holds a chunk, so chunks are small: up to 8 pairs, which share most of their pyramids or features.
_CPU_CHUNK_PAIRS = 8
_CPU_CHUNK_PIXELS = 1 << 20
# One chunk is computed while the next one is sent.
_CHUNKS_PER_GPU = 2
# The self-test's frames have the size of Kinetics' and UCF101's.
_TEST_SIZE = (256, 340)


def _compute(kind: Motion, method: MotionMethod, file_format: FileFormat, frames: np.ndarray) -> np.ndarray:
    (values,) = motion_images_with_retry(kind, [method], frames, convert=lambda _, motion: file_format.convert(motion))
    return values


class CpuEstimator:
    """Computes each chunk on one core, in the calling thread.

    Attributes:
        color: Whether it takes RGB instead of grayscale frames.
        num_threads: The number of threads that keep it busy.
    """

    def __init__(self, kind: Motion, file_format: FileFormat, num_threads: int) -> None:
        self._kind = kind
        self._file_format = file_format
        self._method = create_method(kind, torch.device("cpu"), 1)
        self.color = self._method.color
        self.num_threads = num_threads
        # A model from torch.compile is not thread-safe.
        is_compiled = self._method.source.parameters.get("compile")
        self._guard: AbstractContextManager[Any] = threading.Lock() if is_compiled else nullcontext()

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return the number of pairs that a chunk should have."""
        return max(1, min(_CPU_CHUNK_PAIRS, _CPU_CHUNK_PIXELS // (height * width)))

    def __call__(self, frames: np.ndarray) -> np.ndarray:
        """Compute (N − |offset|, C, H, W) values for ``PartialVideo`` from uint8 (N, H, W) or (N, H, W, 3) frames.

        Raises:
            ValueError: If the frames are too small or the motion is not finite.
        """
        with self._guard:
            return _compute(self._kind, self._method, self._file_format, frames)


# These functions run in the process of a GPU. The motion is passed as JSON, so that it can be the cache's key.


@cache
def _gpu_method(kind_json: str) -> MotionMethod:
    return create_method(Motion.model_validate_json(kind_json), torch.device("cuda"), 1)


def _start_gpu(kind: Motion, uuid: str) -> bool:
    """Select a GPU and compare its flow with the CPU's. Return whether the method takes RGB frames."""
    os.environ["CUDA_VISIBLE_DEVICES"] = uuid
    method = _gpu_method(kind.model_dump_json())
    check_against_cpu(kind, method, 2, *_TEST_SIZE)
    return method.color


def _gpu_pairs_per_call(kind: Motion, height: int, width: int) -> int:
    return _gpu_method(kind.model_dump_json()).pairs_per_call(height, width)


def _compute_on_gpu(kind: Motion, file_format: FileFormat, frames: np.ndarray) -> np.ndarray:
    return _compute(kind, _gpu_method(kind.model_dump_json()), file_format, frames)


class GpuEstimator:
    """Sends each chunk to the next free GPU.

    Each GPU has its own process, as in the workflow, because torch can capture only one CUDA graph at a time.

    Args:
        kind: The motion to compute.
        file_format: How it is stored.
        num_threads: The number of cores, which encode and write the results.
        processes: A pool of one process for the UUID of each GPU.
    """

    def __init__(self, kind: Motion, file_format: FileFormat, num_threads: int, processes: dict[str, Executor]) -> None:
        self._kind = kind
        self._file_format = file_format
        self._free: SimpleQueue[Executor] = SimpleQueue()
        for process in list(processes.values()) * _CHUNKS_PER_GPU:
            self._free.put(process)
        self.num_threads = num_threads + self._free.qsize()

        with isolated_workers():
            started = [process.submit(_start_gpu, kind, uuid) for uuid, process in processes.items()]
        for future in started:
            self.color = future.result()

    def _call(self, function: Callable[..., Result], *arguments: object) -> Result:
        process = self._free.get()
        try:
            return process.submit(function, self._kind, *arguments).result()
        finally:
            self._free.put(process)

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return the number of pairs that a chunk should have."""
        return self._call(_gpu_pairs_per_call, height, width)

    def __call__(self, frames: np.ndarray) -> np.ndarray:
        """Compute the motion of a chunk."""
        return self._call(_compute_on_gpu, self._file_format, frames)


Estimator: TypeAlias = CpuEstimator | GpuEstimator
"""A thread-safe motion method."""


def usable_gpus() -> Sequence[str]:
    """Return the UUIDs of the visible GPUs that other programs have not filled, or else that of the emptiest one."""
    # Without nvidia-smi, GPUs are known only by their index.
    gpus = visible_gpus() or {str(index): str(index) for index in range(torch.cuda.device_count())}
    memory = gpu_memory(gpus)
    names = [name for name in gpus if not memory[name].is_full] or list(memory)[:1]
    for name in gpus:
        if name not in names:
            logger.info(f"skipping GPU {name}, of which other programs use {memory[name].used} MiB")
    return [gpus[name] for name in names]


@contextmanager
def open_estimator(kind: Motion, file_format: FileFormat, device: str, num_threads: int) -> Iterator[Estimator]:
    """Load a motion method on all usable GPUs if it supports them, and otherwise on the CPU.

    Args:
        kind: The motion to compute.
        file_format: How it is stored.
        device: ``auto``, ``cpu`` or ``cuda``.
        num_threads: The number of cores to use.
    """
    if device == "cuda" and not kind.uses_gpu:
        raise UserError(f"With these parameters, {kind.method} runs only on the CPU. Remove --device cuda.")
    if not kind.uses_gpu or choose_device(device).type == "cpu":
        logger.info(f"computing {kind.method} on the CPU (threads: {num_threads})")
        yield CpuEstimator(kind, file_format, num_threads)
        return

    with ExitStack() as stack:
        processes: dict[str, Executor] = {uuid: stack.enter_context(spawned_pool(1)) for uuid in usable_gpus()}
        logger.info(f"computing {kind.method} on the GPUs {', '.join(processes)}")
        try:
            yield GpuEstimator(kind, file_format, num_threads, processes)
        except BrokenExecutor:
            raise UserError(
                "The process of a GPU has died, for example because the machine ran out of memory. Run the same "
                "command again to resume."
            ) from None

"""Log a training: reproducible JSON lines (part of the artifact), TensorBoard events and phase timings (not)."""

import json
import logging
import time
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import torch

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.training import Recipe
from pipeline_lib.tracking.runs import RunLogger
from pipeline_lib.utils.errors import is_full
from pipeline_lib.utils.platforms import peak_memory_bytes

logger = logging.getLogger(__name__)

PHASES = ("data", "forward", "backward", "optimizer", "communication", "checkpoint", "validation")
# A GPU is starved if it waits for this share of the time. The minimum keeps the loader's start from counting as that.
_STARVED_SHARE = 0.2
_STARVED_SECONDS = 120.0


def cpu_seconds() -> float:
    """Return the CPU time of this process and its descendants, such as data loader workers, finished ones included."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with suppress(psutil.Error):
            times = process.cpu_times()
            total += times.user + times.system + times.children_user + times.children_system
    return total


class PhaseTimes:
    """Cumulative seconds per training phase.

    On a GPU, the phases of a step are timed with CUDA events that are read once they complete, so timing never blocks.
    ``data``, and all phases on CPU, use wall-clock time. ``backward`` includes DDP's gradient reduction.
    """

    def __init__(self, device: torch.device) -> None:
        self.seconds = dict.fromkeys(PHASES, 0.0)
        self._events = device.type == "cuda"
        self._pending: deque[tuple[str, torch.cuda.Event, torch.cuda.Event]] = deque()

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Add the time spent in the context to phase ``name``."""
        if self._events and name not in ("data", "checkpoint", "validation"):
            begin, end = (torch.cuda.Event(enable_timing=True) for _ in range(2))  # type: ignore[no-untyped-call]
            begin.record()
            yield
            end.record()
            self._pending.append((name, begin, end))
            # Drain completed events, since a long run would accumulate millions.
            while self._pending and self._pending[0][2].query():  # type: ignore[no-untyped-call]
                self._read_first()
            return
        start = time.perf_counter()
        yield
        self.seconds[name] += time.perf_counter() - start

    def summary(self) -> dict[str, float]:
        """Return the seconds per phase so far, rounded to milliseconds."""
        if self._pending:
            self._pending[-1][2].synchronize()
        while self._pending:
            self._read_first()
        return {name: round(value, 3) for name, value in self.seconds.items()}

    def _read_first(self) -> None:
        name, begin, end = self._pending.popleft()
        self.seconds[name] += begin.elapsed_time(end) / 1000.0


def tag(name: str) -> str:
    """Return a metric's TensorBoard tag, grouped under ``train/``, ``validation/``, ``speed/`` or ``memory/``."""
    if name.startswith("validation_"):
        return f"validation/{name.removeprefix('validation_')}"
    special_tags = {
        "clips_per_second": "speed/clips_per_second",
        "data_wait": "speed/data_wait",
        "gigabytes": "memory/gigabytes",
        "total": "train/loss",
    }
    return special_tags.get(name, f"train/{name}")


def peak_gigabytes(device: torch.device) -> float:
    """Return this process's peak memory in GiB: reserved GPU memory on CUDA, otherwise RSS."""
    if device.type == "cuda":
        return torch.cuda.max_memory_reserved(device) / 2**30
    return peak_memory_bytes() / 2**30


class AverageMeter:
    """Running averages of named scalars, accumulated on the device to avoid a sync per step."""

    def __init__(self) -> None:
        self.sums: dict[str, torch.Tensor | float] = {}
        self.count = 0

    def add(self, values: Mapping[str, torch.Tensor]) -> None:
        """Accumulate one step's float64 scalars."""
        for name, value in values.items():
            self.sums[name] = self.sums[name] + value if name in self.sums else value.clone()
        self.count += 1

    def take(self) -> dict[str, float]:
        """Return the averages and reset."""
        means = {name: float(value) / self.count for name, value in self.sums.items()}
        self.sums = {}
        self.count = 0
        return means

    def state(self) -> dict[str, Any]:
        """Return the state to checkpoint."""
        return {"sums": {name: float(value) for name, value in self.sums.items()}, "count": self.count}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the state from a checkpoint. The sums return to the device with the next ``add``."""
        self.sums = dict(state["sums"])
        self.count = state["count"]


def _over_labeled_clips(means: Mapping[str, float]) -> dict[str, float]:
    """Convert accuracies over all clips into those over the ``labeled`` fraction, and omit them if that is 0.

    A single batch may have no labeled clip at all, so the objective cannot do this itself.
    """
    values = dict(means)
    labeled_fraction = values.pop("labeled", 1.0)
    for name in values.keys() & {"top1", "teacher_top1"}:
        if labeled_fraction:
            values[name] /= labeled_fraction
        else:
            del values[name]
    return values


@dataclass(eq=False)
class MetricsLog:
    """Logger of a training: ``metrics.jsonl``, TensorBoard, the experiment tracker and the progress bar.

    The file has no timings, so that it is reproducible. It is written only with a checkpoint, because resuming discards
    later lines anyway. Every rank averages its ``losses``, but only one with a ``path`` writes anything.

    Attributes:
        content: The lines so far, starting with those of the resumed checkpoint.
    """

    recipe: Recipe
    label: str
    device: torch.device
    path: Path | None
    run: RunLogger

    def __post_init__(self) -> None:
        self.losses = AverageMeter()
        self.content = bytearray()
        self._progress: Progress | None = None
        self._notes = dict.fromkeys(("loss", "teacher", "validation", "speed"), "")

    @contextmanager
    def open(self, step: int) -> Iterator[None]:
        """Log from ``step`` on, and discard whatever an interrupted run has logged after it."""
        self._last_time = time.monotonic()
        self._last_step = step
        self._last_data_seconds = 0.0
        self._has_warned = False
        if self.path is None:
            yield
            return

        write_bytes(self.path, self.content)
        self.run.is_complete = step == self.recipe.num_steps
        with (
            self.run.open(step + 1),
            Progress(self.label, self.recipe.num_steps, "steps", initial=step) as self._progress,
        ):
            yield

    def write(self, step: int, values: Mapping[str, float], **timings: float) -> None:
        """Log one line. ``timings`` (throughput, memory) are left out of ``metrics.jsonl``."""
        self.content += (json.dumps({"step": step, **values}) + "\n").encode()
        self.run.log(step, {tag(name): value for name, value in {**values, **timings}.items()})

    def step_done(self, step: int, lr: float, data_seconds: float) -> None:
        """Advance the progress bar to ``step`` and, if due, log the mean losses, the learning rate and the speed.

        ``data_seconds`` is how long this process has waited for its batches so far.
        """
        if step % self.recipe.log_every == 0 or step == self.recipe.steps:
            values = {"lr": lr, **_over_labeled_clips(self.losses.take())}
            now = time.monotonic()
            rate = (step - self._last_step) * self.recipe.global_batch_size / (now - self._last_time)
            data_wait = (data_seconds - self._last_data_seconds) / (now - self._last_time)
            self._last_data_seconds = data_seconds
            self._last_time = now
            self._last_step = step
            self.write(step, values, clips_per_second=rate, data_wait=data_wait, gigabytes=peak_gigabytes(self.device))
            # There is no loss if every step since the last line was skipped.
            self._notes["loss"] = f"loss {values['total']:.4g}" if "total" in values else ""
            if "teacher_top1" in values:
                self._notes["teacher"] = f"teacher's train top1 {values['teacher_top1']:.2f}"
            self._notes["speed"] = f"{rate:.0f} clips/s, {data_wait:.0%} waiting for data"
            if self.device.type == "cuda" and data_wait > _STARVED_SHARE and data_seconds > _STARVED_SECONDS:
                self._warn_of_starvation(data_wait)
        self.run.is_complete = step == self.recipe.num_steps
        self._advance(1)

    def _warn_of_starvation(self, data_wait: float) -> None:
        if self.path is not None and not self._has_warned:
            logger.warning(
                f"warning: the GPU waits for data {data_wait:.0%} of the time. Give the job more cores, with "
                "`threads_per_gpu` in a profile or with --cores. If the disk is slow, set `hardware.local_disk`."
            )
        self._has_warned = True

    def validation_done(self, step: int, values: Mapping[str, float]) -> None:
        """Log the metrics of a validation, and show the main one in the progress bar."""
        self.write(step, values)
        # Each task lists its main metric right after the loss.
        names = [name for name in values if name not in ("validation_loss", "validation_videos")]
        for name in names[:1]:
            label = name.replace("validation_", "val ")
            self._notes["validation"] = f"{label} {values[name]:.3g} on {values['validation_videos']} videos"
        self._advance(0)

    def _advance(self, num_steps: int) -> None:
        if self._progress is not None:
            self._progress.advance(num_steps, ", ".join(filter(None, self._notes.values())))

    def state(self) -> dict[str, Any]:
        """Write the file and return the state to checkpoint. Call on rank 0 only."""
        assert self.path is not None
        try:
            write_bytes(self.path, self.content)
        except OSError as error:
            # This copy only shows the progress, so a full disk must not end the training.
            if not is_full(error):
                raise

        # Embed the log in the checkpoint, so that one checksum covers both and they cannot get out of sync.
        return {"means": self.losses.state(), "log": self.content.decode()}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load the state from a checkpoint. Call before ``open``."""
        self.losses.restore(state["means"])
        self.content = bytearray(state["log"], "utf-8")

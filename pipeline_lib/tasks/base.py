"""The task interface: how predictions are computed, stored and evaluated.

The trainer, the data loader, the `evaluate` stage and the report use only this interface. Each task has its own folder:
``task.py`` runs inference, ``metrics.py`` evaluates a predictions file, ``predictions.py`` builds ensembles and
``presentation.py`` formats results. ``config.registry`` declares what a task needs from the pipeline.
"""

import importlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import torch
from torch import nn

from pipeline_lib.artifacts.records import Record
from pipeline_lib.config.registry import task_package
from pipeline_lib.data.loading.batches import to_model_input
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import ClipRequest

Forward = Callable[[dict[str, torch.Tensor]], Any]
"""Maps a batch from ``to_model_input`` to a sequence or tensor with one output per clip, on the CPU."""


class VideoOutputs(NamedTuple):
    """Model outputs for the clips of one video.

    Attributes:
        row: row of the video in the index.
        requests: its clips, with the crops of each start frame consecutive.
        num_crops: crops per start frame.
        outputs: one per clip, in the same order.
    """

    row: int
    requests: list[ClipRequest]
    num_crops: int
    outputs: list[Any]


def video_outputs(
    clips: ProtocolClips,
    forward: Forward,
    device: torch.device,
    num_workers: int = 0,
    is_done: Callable[[int], bool] = lambda _: False,
) -> Iterator[VideoOutputs]:
    """Run inference and yield each video as soon as its clips are done. Identical clips are computed once.

    Args:
        clips: the videos and their clips.
        forward: computes one batch.
        device: inference device.
        num_workers: data loader workers. 0 decodes in the main process.
        is_done: whether to skip the video at a row. It is still computed if it shares a forward pass with others.
    """
    pending: dict[int, dict[int, Any]] = {}
    for keys, loaded in clips.loader(num_workers, device, is_done):
        for computed, batch in clips.passes(keys, loaded):
            outputs = forward(to_model_input(batch, device))
            for (row, clip), output in zip(computed, outputs, strict=True):
                pending.setdefault(row, {})[clip] = output
        for row in dict.fromkeys(row for row, _ in keys):
            source_clips = clips.firsts(row)
            if len(pending[row]) == len(set(source_clips)):
                by_clip = pending.pop(row)
                if not is_done(row):
                    yield VideoOutputs(
                        row, clips.of(row), clips.num_crops, [by_clip[source] for source in source_clips]
                    )


class PartialPredictions(AbstractContextManager["PartialPredictions"], Protocol):
    """A partially written predictions file that can be resumed after an interruption.

    Attributes:
        done: ids of the videos stored so far.
        resumed: number of videos recovered from an interrupted run.
    """

    done: set[str]
    resumed: int

    def append(self, id: str, found: VideoOutputs) -> None:
        """Store one video's predictions. Once this returns, they survive a killed process."""
        ...

    def finish(self, index: ClipIndex, subset: str, record: Record) -> None:
        """Write the final file atomically, with ground truth from ``index``, and remove the partial file."""
        ...


class Task(Protocol):
    """Interface that every task implements."""

    name: str

    def clips(self, index: ClipIndex, *arguments: Any, **options: Any) -> ProtocolClips:
        """Build the evaluation dataset. Arguments are passed to ``ProtocolClips``."""
        ...

    def forward(self, network: nn.Module, seen: str) -> Forward:
        """Return a function that maps a batch to one prediction per clip, on the CPU.

        ``network`` must be in eval mode, and ``seen`` is its input modality.
        """
        ...

    def check(self, known: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Raise ``UserError`` if the model cannot be evaluated on these videos.

        Args:
            known: classes the model was trained on.
            index: videos to evaluate.
            origin: description of the weights and dataset, for the error message.
        """
        ...

    def open_partial(self, final: Path, origin: str, classes: Sequence[str]) -> PartialPredictions:
        """Open or resume a partial predictions file. ``origin`` is the cache key of its inputs."""
        ...

    def sums(self, index: ClipIndex, found: Iterable[VideoOutputs]) -> dict[str, float]:
        """Compute validation metrics, summed over videos, with the same code as the final evaluation.

        ``loss`` selects the best checkpoint. Tasks that may skip videos return the number evaluated as ``videos``.
        """
        ...


def load_task(name: str) -> Task:
    """Load a task by its name in ``TASKS``."""
    task: Task = importlib.import_module(f"{task_package(name)}.task").TASK
    return task

"""The task interface: how predictions are computed, stored and evaluated.

The trainer, the data loader, the `evaluate` stage and the report use only this interface. Each task has its own folder:
``task.py`` runs inference, ``metrics.py`` evaluates a predictions file, ``combination.py`` builds ensembles and
``presentation.py`` formats results. ``configuration.tasks`` declares what a task needs from the pipeline.
"""

import importlib
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Protocol

from torch import nn

from pipeline_lib.artifacts.records import Record
from pipeline_lib.config.tasks import task_package
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.tasks.outputs import Forward, VideoOutputs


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

"""The task interface: how predictions are computed, stored and evaluated.

The trainer, the data loader, the `evaluate` stage and the report use only this interface. Each task has its own folder:
``task.py`` runs inference, ``metrics.py`` evaluates a predictions file, ``predictions.py`` builds ensembles and
``report.py`` formats results. ``config.registry`` declares what a task needs from the pipeline.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.loading.batches import input_clip, to_model_input
from pipeline_lib.loading.dataset import Batch
from pipeline_lib.loading.eval_clips import ClipId, ProtocolClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import ClipRequest
from pipeline_lib.models.base import pooled
from pipeline_lib.tasks.files import PartialPredictions, overflow_error, task_module
from pipeline_lib.utils.errors import gpu_may_be_full

Forward = Callable[[dict[str, torch.Tensor]], Any]
"""Maps a batch from ``to_model_input`` to a sequence or tensor with one output per clip, on the CPU."""


class VideoOutputs(NamedTuple):
    """One output per clip of the video at ``row`` of the index. The crops of each start frame are consecutive."""

    row: int
    requests: list[ClipRequest]
    num_crops: int
    outputs: list[Any]


def _forward_within_memory(
    clips: ProtocolClips, clip_ids: list[ClipId], batch: Batch, forward: Forward, device: torch.device
) -> list[Any]:
    """Return one output per clip. If the GPU runs out of memory, compute each half of the batch separately."""
    try:
        return list(forward(to_model_input(batch, device)))
    except RuntimeError as error:
        if len(clip_ids) == 1 or not gpu_may_be_full(error):
            raise

    # Retry outside the handler, because the traceback holds the activations. Boxes cannot be sliced, so read again.
    middle = len(clip_ids) // 2
    outputs = []
    for half in (clip_ids[:middle], clip_ids[middle:]):
        outputs += _forward_within_memory(clips, half, clips.__getitems__(half), forward, device)
    return outputs


def video_outputs(
    clips: ProtocolClips,
    forward: Forward,
    device: torch.device,
    batches: Iterable[tuple[list[ClipId], Batch]] | None = None,
    is_done: Callable[[int], bool] = lambda _: False,
) -> Iterator[VideoOutputs]:
    """Run inference and yield each video as soon as its clips are done. Identical clips are computed once.

    Args:
        clips: The clips of all videos.
        forward: Maps a normalized batch to one output per clip.
        device: Where the model runs.
        batches: The loaded clips, as ``clips.loader`` yields them. By default, this process loads them.
        is_done: Tells which index rows to skip. They are still computed if they share a forward pass with others.
    """
    if batches is None:
        batches = clips.loader(0, device, is_done)

    pending: dict[int, dict[int, Any]] = {}
    for keys, loaded in batches:
        for computed, batch in clips.passes(keys, loaded):
            outputs = _forward_within_memory(clips, computed, batch, forward, device)
            for (row, clip), output in zip(computed, outputs, strict=True):
                pending.setdefault(row, {})[clip] = output
        for row in dict.fromkeys(row for row, _ in keys):
            source_clips = clips.firsts(row)
            if len(pending[row]) == len(set(source_clips)):
                by_clip = pending.pop(row)
                if not is_done(row):
                    outputs = [by_clip[source] for source in source_clips]
                    yield VideoOutputs(row, clips.of(row), clips.protocol.num_crops, outputs)


class Task(ABC):
    """Base class of all tasks.

    Attributes:
        name: Key in ``TASKS``.
        clips: The evaluation dataset.
        val_metric: The metric that ``validate`` returns beside the loss.
    """

    name: str
    clips: type[ProtocolClips] = ProtocolClips
    val_metric = "top1"

    def check(self, classes: Sequence[str], index: ClipIndex, origin: str) -> None:  # noqa: B027
        """Raise ``UserError`` if a model cannot be evaluated on a dataset.

        Args:
            classes: The model's class names.
            index: The videos to evaluate.
            origin: Names the model in the message.
        """

    @abstractmethod
    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return the inference function of a model in eval mode whose input modality is ``modality``."""

    @abstractmethod
    def arrays(self, video: VideoOutputs) -> Sequence[np.ndarray]:
        """Convert one video's outputs to the arrays that are stored until all videos are done."""

    @abstractmethod
    def write(
        self, part: PartialPredictions, index: ClipIndex, subset: str, classes: Sequence[str], record: Record
    ) -> None:
        """Write the final predictions file.

        Args:
            part: The stored arrays of every video. ``part.final`` is the file to write.
            index: The evaluated videos and their ground truth.
            subset: Their subset, such as ``validation``.
            classes: The model's class names, in the order of its outputs.
            record: The provenance to embed.
        """

    @abstractmethod
    def validate(self, index: ClipIndex, video: VideoOutputs) -> tuple[float, float] | None:
        """Compute one video's loss, which selects the best checkpoint, and its ``val_metric``. None skips the video."""

    def sums(self, index: ClipIndex, videos: Iterable[VideoOutputs]) -> dict[str, float]:
        """Sum the results of ``validate``, and count the ``videos`` that have one."""
        totals = np.zeros(3)
        for video in sorted(videos, key=lambda video: video.row):
            metrics = self.validate(index, video)
            if metrics is not None:
                totals += (*metrics, 1)
        return dict(zip(("loss", self.val_metric, "videos"), totals.tolist(), strict=True))


def load_task(name: str) -> Task:
    """Load a task by its name in ``TASKS``."""
    task: Task = task_module(name, "task").TASK
    return task


def pooled_features(network: nn.Module, modality: str, endpoints: Sequence[str] = ()) -> Forward:
    """Return a function that maps a batch to its pooled features, a float64 CPU tensor of shape (B, C).

    Args:
        network: A ``VideoNetwork``.
        modality: Its input: ``rgb``, ``flow`` or ``rgb+flow``.
        endpoints: The layers whose features are concatenated. Defaults to the last before the logits.
    """
    last: str = network.endpoints[-2]  # type: ignore[index, assignment]
    names: list[str] = network.check_names(list(dict.fromkeys(endpoints or [last])))  # type: ignore[operator]

    def features(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        outputs: dict[str, torch.Tensor] = network.forward_features(input_clip(batch, modality), names)  # type: ignore[operator]
        rows = torch.cat([pooled(outputs[name].float()) for name in names], dim=1).cpu().double()
        if not rows.isfinite().all():
            raise overflow_error("the features")
        return rows

    return features

"""Video classification from per-clip logits."""

import math
from collections.abc import Iterable, Sequence

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.tasks.base import Forward, Task, VideoOutputs
from pipeline_lib.tasks.classification.metrics import Evaluation
from pipeline_lib.tasks.classification.scores import Clips, LabeledVideo, MemoryScores, finish_scores
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.utils.errors import UserError


def _labeled(index: ClipIndex, row: int, subset: str) -> LabeledVideo:
    return LabeledVideo(index.ids[row], subset, tuple(index.classes[label] for label in index.labels[row]))


class Classification(Task):
    """``Task`` for classification."""

    name = "classification"

    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return a function that computes float32 logits (B, num_classes) on the CPU."""

        def logits(batch: dict[str, torch.Tensor]) -> torch.Tensor:
            output: torch.Tensor = network(input_clip(batch, modality))
            return output.float().cpu()

        return logits

    def check(self, known: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Raise ``UserError`` if the dataset has classes the model was not trained on."""
        unknown = sorted(set(index.classes) - set(known))
        if unknown:
            raise UserError(
                f"{origin}: it was trained on {len(known)} classes; the dataset has {unknown[0]!r} ({len(unknown)} "
                "such), which it does not know. The manifest has changed since then: train it again."
            )

    def arrays(self, video: VideoOutputs) -> Sequence[np.ndarray]:
        """Return the start frames, crop indices and logits of a video's clips."""
        starts = np.array([request.start for request in video.requests], dtype=np.int64)
        crops = np.arange(len(starts)) % video.num_crops
        return starts, crops.astype(np.int8), torch.stack(video.outputs).numpy()

    def write(
        self, part: PartialPredictions, index: ClipIndex, subset: str, classes: Sequence[str], record: Record
    ) -> None:
        """Write the score file."""
        finish_scores(part, (_labeled(index, row, subset) for row in range(len(index))), classes, record)

    def sums(self, index: ClipIndex, videos: Iterable[VideoOutputs]) -> dict[str, float]:
        """Sum ``loss`` (cross-entropy of the most probable label, in nats) and ``top1`` over videos.

        Both are NaN if a logit is not finite. This does not raise, because training may still recover.
        """
        rows = []
        columns = []
        for outputs in sorted(videos, key=lambda outputs: index.ids[outputs.row]):
            rows.append(outputs.row)
            columns.append(self.arrays(outputs))
        if not rows:
            return {"loss": 0.0, "top1": 0.0}
        starts, crops, logits = (np.concatenate(parts) for parts in zip(*columns, strict=True))
        if not np.isfinite(logits).all():
            return {"loss": math.nan, "top1": math.nan}
        video = np.repeat(np.arange(len(rows), dtype=np.int32), [len(column[0]) for column in columns])
        labeled = [_labeled(index, row, "validation") for row in rows]
        evaluation = Evaluation(MemoryScores(labeled, index.classes, Clips(video, starts, crops, logits), {}))
        return {"loss": float(evaluation.losses.sum()), "top1": float(evaluation.correct.sum())}


TASK = Classification()

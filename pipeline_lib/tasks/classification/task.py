"""Video classification from per-clip logits."""

import math
from collections.abc import Sequence

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.tasks.base import Forward, Task, VideoOutputs
from pipeline_lib.tasks.classification.metrics import evaluate_video
from pipeline_lib.tasks.classification.scores import LabeledVideo, finish_scores
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.utils.errors import UserError


class ClassificationTask(Task):
    """``Task`` for classification."""

    name = "classification"

    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return a function that computes float32 logits (B, num_classes) on the CPU."""

        def logits(batch: dict[str, torch.Tensor]) -> torch.Tensor:
            output: torch.Tensor = network(input_clip(batch, modality))
            return output.float().cpu()

        return logits

    def check(self, classes: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Raise ``UserError`` if the dataset has classes the model was not trained on."""
        unknown = sorted(set(index.classes) - set(classes))
        if unknown:
            raise UserError(
                f"{origin}: it was trained on {len(classes)} classes; the dataset has {unknown[0]!r} ({len(unknown)} "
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
        videos = []
        for id, labels in zip(index.ids, index.labels, strict=True):
            videos.append(LabeledVideo(id, subset, tuple(index.classes[label] for label in labels)))
        finish_scores(part, videos, classes, record)

    def validate(self, index: ClipIndex, video: VideoOutputs) -> tuple[float, float]:
        """Compute the cross-entropy of the most probable label, in nats, and the top-1 accuracy.

        Both are NaN if a logit is not finite. This does not raise, because training may still recover.
        """
        logits = torch.stack(video.outputs).numpy()
        if not np.isfinite(logits).all():
            return math.nan, math.nan
        if not index.labels[video.row]:
            raise UserError(f"the validation video {index.ids[video.row]} has no label.")
        result = evaluate_video(logits, index.labels[video.row])
        return result.loss, result.top1


TASK = ClassificationTask()

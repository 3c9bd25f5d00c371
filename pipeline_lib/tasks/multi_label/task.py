"""Multi-label video classification from per-clip logits."""

import math

import numpy as np
import torch

from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.tasks.base import VideoOutputs
from pipeline_lib.tasks.classification.task import ClassificationTask
from pipeline_lib.tasks.multi_label.metrics import binary_cross_entropy, mean_logits


class MultiLabelTask(ClassificationTask):
    """``Task`` for multi-label classification."""

    name = "multi_label"

    def validate(self, index: ClipIndex, video: VideoOutputs) -> tuple[float, float]:
        """Compute the binary cross-entropy summed over the classes, in nats, and whether the top class is a label.

        Both are NaN if a logit is not finite. This does not raise, because training may still recover.
        """
        clip_logits = torch.stack(video.outputs).numpy()
        if not np.isfinite(clip_logits).all():
            return math.nan, math.nan

        logits = mean_logits(clip_logits)
        is_label = np.isin(np.arange(len(logits)), index.labels[video.row])
        return float(binary_cross_entropy(logits, is_label)), float(is_label[logits.argmax()])


TASK = MultiLabelTask()

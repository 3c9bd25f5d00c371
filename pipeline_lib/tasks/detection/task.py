"""Spatio-temporal action detection on keyframes."""

from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.provenance import Record
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.models.base import VideoNetwork
from pipeline_lib.tasks.base import Forward, Task, VideoOutputs
from pipeline_lib.tasks.detection.boxes import MIN_IOU, Boxes, overlap
from pipeline_lib.tasks.detection.clips import KeyframeClips, eval_keyframes, keyframes_of
from pipeline_lib.tasks.detection.rcnn_head import detect
from pipeline_lib.tasks.detection.roi_head import top1_correct
from pipeline_lib.tasks.detection.scores import EvalVideo, Scored, write_detections
from pipeline_lib.tasks.files import PartialPredictions
from pipeline_lib.utils.errors import UserError


def eval_video(index: ClipIndex, row: int, subset: str, protocol: EvalConfig) -> EvalVideo:
    """Collect a video's evaluated keyframes and their ground truth.

    Args:
        index: An index with keyframes.
        row: The video's row in it.
        subset: The subset to record, such as ``validation``.
        protocol: Chooses the keyframes.
    """
    keyframes = keyframes_of(index)
    indices = eval_keyframes(index, row, protocol)
    spans = [keyframes.boxes(i) for i in indices]
    box_keyframe = np.repeat(np.arange(len(indices), dtype=np.int32), [span.stop - span.start for span in spans])
    rows = np.r_[*spans].astype(int)
    truth = Boxes(box_keyframe, keyframes.corners[rows], keyframes.labels[rows], np.ones(len(rows)))
    columns = (keyframes.times[indices], keyframes.frames[indices], keyframes.statuses[indices])
    return EvalVideo(index.ids[row], subset, *columns, truth, keyframes.persons[rows])


def split_detections(rows: np.ndarray, num_classes: int) -> tuple[np.ndarray, np.ndarray] | None:
    """Split rows into predicted corners (N, 4) and scores (N, classes). Return None if boxes were given."""
    return None if rows.shape[1] == num_classes else (rows[:, :4], rows[:, 4:])


def scored_boxes(index: ClipIndex, row: int, protocol: EvalConfig, arrays: Sequence[np.ndarray]) -> Scored:
    """Join the model's outputs for one video with their boxes and keyframes.

    Args:
        index: An index with keyframes.
        row: The video's row in it.
        protocol: Chooses the keyframes and the proposals.
        arrays: The output of ``DetectionTask.arrays``. Empty if the video has no proposals.
    """
    if not arrays:
        return Scored(np.zeros(0, np.int32), np.zeros((0, 4)), np.zeros(0), np.zeros((0, len(index.classes))))
    rows, counts = arrays
    proposals = [keyframes_of(index).candidates(i, protocol.min_score) for i in eval_keyframes(index, row, protocol)]
    # Keyframes without proposals have no clip.
    box_keyframe = np.repeat([i for i, boxes in enumerate(proposals) if len(boxes.scores)], counts)
    predicted = split_detections(rows, len(index.classes))
    if predicted is not None:
        corners, scores = predicted
        return Scored(box_keyframe, corners, scores.max(axis=1, initial=0.0), scores)
    corners, scores = (np.concatenate(parts) for parts in zip(*proposals, strict=True))
    return Scored(box_keyframe, corners, scores, rows)


def person_scores(corners: np.ndarray, rows: np.ndarray, num_classes: int) -> np.ndarray:
    """Return class scores, float64 (P, num_classes), for the annotated people of a keyframe.

    Args:
        corners: (P, 4) normalized ground-truth boxes.
        rows: The model's output. If it was given the boxes, these are the scores already. If it predicts its own, each
            person gets the highest score among the boxes with IoU ≥ 0.5, or 0 if there is none.
        num_classes: Tells the two kinds of ``rows`` apart.
    """
    predicted = split_detections(rows, num_classes)
    if predicted is None:
        return rows.astype(np.float64)
    matches = overlap(corners[:, None], predicted[0].astype(np.float64)[None]) >= MIN_IOU
    scores: np.ndarray = (predicted[1][None] * matches[..., None]).max(axis=1, initial=0.0).astype(np.float64)
    return scores


class DetectionTask(Task):
    """``Task`` for detection."""

    name = "detection"
    clips = KeyframeClips

    def forward(self, network: nn.Module, modality: str) -> Forward:
        """Return a function that runs ``detect`` and gives one float32 CPU tensor per clip."""

        def detect_batch(batch: dict[str, torch.Tensor]) -> list[torch.Tensor]:
            outputs = detect(cast(VideoNetwork, network), input_clip(batch, modality), batch["boxes"])
            return [output.float().cpu() for output in outputs]

        return detect_batch

    def check(self, classes: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Raise ``UserError`` if the dataset's classes differ from the model's."""
        if tuple(classes) != tuple(index.classes):
            raise UserError(
                f"{origin}: it was trained on {len(classes)} classes, and the dataset has {len(index.classes)} or "
                "other ones: the manifest has changed since then. Train it again."
            )

    def arrays(self, video: VideoOutputs) -> Sequence[np.ndarray]:
        """Return the concatenated outputs of ``detect``, and the number of rows of each clip."""
        return torch.cat(video.outputs).numpy(), np.array([len(output) for output in video.outputs], np.int64)

    def write(
        self, part: PartialPredictions, index: ClipIndex, subset: str, classes: Sequence[str], record: Record
    ) -> None:
        """Write the detection file, including the ground truth."""
        protocol = EvalConfig.model_validate(record["parameters"]["protocol"], strict=False)
        videos = [eval_video(index, row, subset, protocol) for row in range(len(index))]
        boxes = (scored_boxes(index, row, protocol, arrays) for row, arrays in enumerate(part.read(index.ids)))
        write_detections(part.final, videos, classes, part.counts(index.ids), boxes, record)

    def validate(self, index: ClipIndex, video: VideoOutputs) -> tuple[float, float] | None:
        """Compute the mean binary cross-entropy of the people, in nats, and their top-1 accuracy."""
        people = [keyframes_of(index).people(request.sample, len(index.classes)) for request in video.requests]
        targets = np.concatenate([boxes.targets for boxes in people])
        if not len(targets):
            return None
        rows = zip(people, video.outputs, strict=True)
        scores = np.concatenate(
            [person_scores(boxes.corners, output.numpy(), len(index.classes)) for boxes, output in rows]
        )
        # float32 probabilities can saturate at exactly 0 or 1.
        likelihoods = np.where(targets, scores, 1 - scores).clip(1e-7, 1 - 1e-7)
        correct = top1_correct(torch.from_numpy(scores), torch.from_numpy(targets))
        return -np.log(likelihoods).mean(), correct.mean().item()


TASK = DetectionTask()

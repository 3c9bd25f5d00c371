"""Video-mAP, the average precision of tubes, following the Action Tubelet Detector's release."""

from collections import defaultdict
from collections.abc import Sequence

import numpy as np

from pipeline_lib.tasks.detection.average_precision import MatchedDetections
from pipeline_lib.tasks.detection.boxes import Doubles
from pipeline_lib.tasks.detection.matching import serve
from pipeline_lib.tasks.detection.tubes import TUBE_NMS_IOU, Tube, tube_iou

THRESHOLDS = {"0.2": (0.2,), "0.5": (0.5,), "0.75": (0.75,), "0.5:0.95": tuple(np.arange(50, 100, 5) / 100)}
"""IoU thresholds by name. AP is averaged where there are several."""


def _nms(tubes: Sequence[Tube]) -> list[Tube]:
    """Apply tube NMS per video and class, returning the tubes in descending score order."""
    kept: dict[tuple[int, int], list[Tube]] = defaultdict(list)
    for tube in sorted(tubes, key=lambda tube: -tube.score):
        better = kept[tube.video, tube.label]
        if all(tube_iou(tube, other) <= TUBE_NMS_IOU for other in better):
            better.append(tube)
    return sorted((tube for members in kept.values() for tube in members), key=lambda tube: -tube.score)


def video_average_precisions(truth: Sequence[Tube], found: Sequence[Tube], num_classes: int) -> dict[str, Doubles]:
    """Compute per-class AP of the predicted tubes ``found`` for each entry of :data:`THRESHOLDS`.

    Returns:
        Threshold name → float64 (num_classes,) in [0, 1]. NaN for a class without ground truth.
    """
    found = _nms(found)
    truth_by_key: dict[tuple[int, int], list[int]] = defaultdict(list)
    for i, tube in enumerate(truth):
        truth_by_key[tube.video, tube.label].append(i)
    pairs = [
        (prediction, target, tube_iou(tube, truth[target]))
        for prediction, tube in enumerate(found)
        for target in truth_by_key.get((tube.video, tube.label), ())
    ]
    pairs.sort(key=lambda pair: (pair[0], -pair[2]))
    predictions, targets = (np.array([pair[column] for pair in pairs], np.intp) for column in (0, 1))
    ious = np.array([pair[2] for pair in pairs])
    label = np.array([tube.label for tube in found], np.int32)
    # The stable sort keeps each class in score order.
    by_class = np.argsort(label, kind="stable")
    video, true_video = (np.array([tube.video for tube in tubes], np.int32) for tubes in (found, truth))
    true_label = np.array([tube.label for tube in truth], np.int32)

    def at(threshold: float) -> Doubles:
        valid = ious >= threshold
        true_positive = np.zeros(len(found), np.bool_)
        true_positive[predictions[valid][serve(predictions[valid], targets[valid], len(truth))]] = True
        matches = MatchedDetections(
            video[by_class], label[by_class], true_positive[by_class], true_video, true_label, num_classes, "trapezoid"
        )
        return matches.average_precisions()

    return {name: np.mean([at(threshold) for threshold in values], axis=0) for name, values in THRESHOLDS.items()}

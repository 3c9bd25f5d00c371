"""Box jitter and proposal labeling for training action detectors."""

import numpy as np
import torch
from torchvision.ops import box_iou

from pipeline_lib.tasks.detection.keyframe_index import People
from pipeline_lib.tasks.detection.proposals_config import BoxJitter


def jittered(corners: np.ndarray, jitter: BoxJitter, random: np.random.Generator) -> np.ndarray:
    """Randomly shift each side of each box, as in AlphAction's ``BoxList.random_aug``.

    Args:
        corners: float64 (P, 4) normalized boxes as (x1, y1, x2, y2).
        jitter: Maximum shifts as fractions of the box size.
        random: RNG, from which 4P values are consumed.
    """
    outwards, inwards = np.tile(jitter.outwards, 2), np.tile(jitter.inwards, 2)
    sizes = np.tile(corners[:, 2:] - corners[:, :2], 2)
    shifts = random.uniform(-inwards, outwards, corners.shape) * sizes
    shifts[:, :2] *= -1
    clamped: np.ndarray = np.clip(corners + shifts, 0.0, 1.0)
    return clamped


def proposal_targets(people: People, proposed: np.ndarray, overlap: float) -> np.ndarray:
    """Assign each proposal the labels of its best-matching ground-truth box.

    Matches PySlowFast's training boxes (``ava_detection_train_boxes_and_labels_include_negative_v2.2.csv`` in
    ``person_box_67091280_iou90``).

    Args:
        people: Ground truth of the keyframe.
        proposed: float64 (P, 4) proposal boxes.
        overlap: Minimum IoU for a match. Unmatched proposals are negatives.

    Returns:
        float32 (P, classes) multi-hot targets.
    """
    targets = np.zeros((len(proposed), people.targets.shape[1]), np.float32)
    if len(people.corners) and len(proposed):
        iou = box_iou(torch.from_numpy(proposed), torch.from_numpy(people.corners)).numpy()
        matched = iou.max(axis=1) >= overlap
        targets[matched] = people.targets[iou.argmax(axis=1)[matched]]
    return targets

"""A slow reference for average precision, which visits each box as ActivityNet's ``get_ava_performance.py`` does."""

import heapq

import numpy as np

from pipeline_lib.tasks.detection.average_precision import VARIANTS
from pipeline_lib.tasks.detection.boxes import Boxes, Doubles, overlap


def _takes(boxes: Doubles, rows: list[tuple[float, Doubles]], second_choice: bool, threshold: float) -> list[bool]:
    """Match the detections of one keyframe and class greedily, and return whether each one is a true positive."""
    free = np.ones(len(boxes), bool)
    taken = []
    for _, corners in rows:
        ious = overlap(boxes, corners) if len(boxes) else np.zeros(0)
        if second_choice:
            ious = np.where(free, ious, -1.0)
        best = int(ious.argmax()) if len(boxes) else -1
        right = best >= 0 and ious[best] >= threshold and bool(free[best])
        if right:
            free[best] = False
        taken.append(right)
    return taken


def _area(marks: list[tuple[float, bool]], num_truth: int, area: str) -> float:
    """Compute the area under the precision-recall curve point by point."""
    true_positives, precisions, recalls = 0, [1.0], [0.0]
    for rank, (_, right) in enumerate(marks, 1):
        true_positives += right
        precisions.append(true_positives / rank)
        recalls.append(true_positives / num_truth)
    total, highest = 0.0, 0.0
    for point in range(len(marks), 0, -1):
        highest = max(highest, precisions[point])
        height = highest if area == "envelope" else (precisions[point] + precisions[point - 1]) / 2
        total += (recalls[point] - recalls[point - 1]) * height
    return total


def plain_average_precisions(
    truth: Boxes, detections: Boxes, num_classes: int, status: np.ndarray, variant: str, threshold: float = 0.5
) -> Doubles:
    """Compute the AP of each class with plain loops over keyframes and boxes."""
    rules = VARIANTS[variant]
    ignored = {"excluded"} if rules.unnamed_count else {"excluded", "unnamed"}
    rows_of: list[list[tuple[float, int]]] = [[] for _ in status]
    for row, (keyframe, score) in enumerate(zip(detections.keyframe, detections.score, strict=True)):
        entries = rows_of[keyframe]
        if rules.maximum is None or len(entries) < rules.maximum:
            heapq.heappush(entries, (score, -row))
        elif score > entries[0][0]:
            heapq.heapreplace(entries, (score, -row))
    truth_of: list[dict[int, list[Doubles]]] = [{} for _ in status]
    for keyframe, label, corners in zip(truth.keyframe, truth.label, truth.corners, strict=True):
        truth_of[keyframe].setdefault(int(label), []).append(corners)
    marks: list[list[tuple[float, bool]]] = [[] for _ in range(num_classes)]
    for keyframe, what in enumerate(status):
        if what in ignored:
            continue
        entries = rows_of[keyframe]
        entries.sort(reverse=True, key=None if rules.by_score else lambda entry: entry[1])
        by_class: dict[int, list[tuple[float, Doubles]]] = {}
        for score, negative in entries:
            x1, y1, x2, y2 = corners = detections.corners[-negative]
            if x1 < x2 and y1 < y2:
                by_class.setdefault(int(detections.label[-negative]), []).append((score, corners))
        for label, rows in by_class.items():
            boxes = np.array(truth_of[keyframe].get(label, [])).reshape(-1, 4)
            taken = _takes(boxes, rows, rules.second_choice, threshold)
            marks[label] += [(score, right) for (score, _), right in zip(rows, taken, strict=True)]
    counts = np.bincount(truth.label, minlength=num_classes)
    return np.array(
        [
            _area(sorted(marks[label], key=lambda mark: -mark[0]), counts[label], rules.area)
            if counts[label]
            else np.nan
            for label in range(num_classes)
        ]
    )

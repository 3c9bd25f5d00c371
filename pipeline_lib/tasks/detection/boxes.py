"""Columnar storage of ground-truth boxes, proposals and detections on keyframes."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Doubles = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Boxes:
    """N boxes on K keyframes.

    Attributes:
        keyframe: int32 (N,), index into the caller's keyframes.
        corners: float64 (N, 4), x1, y1, x2, y2 normalized by frame width and height. Coordinates are continuous: for
            sources with inclusive corners, 1 pixel has been added to x2 and y2.
        label: int32 (N,), class index. A person with two actions has two rows.
        score: float64 (N,), 1 for ground truth.
    """

    keyframe: npt.NDArray[np.int32]
    corners: Doubles
    label: npt.NDArray[np.int32]
    score: Doubles

    def __post_init__(self) -> None:
        count = len(self.keyframe)
        if self.corners.shape != (count, 4) or not len(self.label) == len(self.score) == count:
            shapes = [column.shape for column in (self.keyframe, self.corners, self.label, self.score)]
            raise ValueError(f"columns of one set of boxes have the shapes {shapes}")

    def __len__(self) -> int:
        return len(self.keyframe)

    def take(self, rows: npt.NDArray[np.bool_] | npt.NDArray[np.integer]) -> "Boxes":
        """Select boxes by index or boolean mask."""
        return Boxes(self.keyframe[rows], self.corners[rows], self.label[rows], self.score[rows])

    @staticmethod
    def concatenate(parts: Sequence["Boxes"]) -> "Boxes":
        """Concatenate sets of boxes that index the same keyframes."""
        if not parts:
            empty = np.zeros(0, np.int32)
            return Boxes(empty, np.zeros((0, 4)), empty, np.zeros(0))
        columns = zip(*((part.keyframe, part.corners, part.label, part.score) for part in parts), strict=True)
        return Boxes(*(np.concatenate(column) for column in columns))


def overlap(first: Doubles, second: Doubles, pixel: float | Doubles = 0.0) -> Doubles:
    """Compute the element-wise intersection over union (IoU) of boxes.

    Args:
        first: (…, 4) corners x1, y1, x2, y2.
        second: (…, 4), broadcastable with ``first``. Use ``a[:, None], b[None]`` for all pairs.
        pixel: added to every width and height, for inclusive corners.

    Returns:
        float64 (…) in [0, 1], 0 where a box has no area.
    """
    extent = np.minimum(first[..., 2:], second[..., 2:]) - np.maximum(first[..., :2], second[..., :2]) + pixel
    intersection = np.maximum(extent, 0.0).prod(axis=-1)
    areas = [np.maximum(corners[..., 2:] - corners[..., :2] + pixel, 0.0).prod(axis=-1) for corners in (first, second)]
    union = areas[0] + areas[1] - intersection
    iou: Doubles = np.divide(intersection, union, out=np.zeros_like(intersection), where=union > 0)
    return iou

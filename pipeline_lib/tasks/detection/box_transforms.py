"""Apply a clip's resize, crop and flip to bounding boxes."""

import numpy as np

from pipeline_lib.data.loading.sampling import ClipRequest

MIN_BOX_SIZE = 1.0
"""Minimum box width and height in pixels after cropping. Smaller boxes are dropped."""


def boxes_in_clip(corners: np.ndarray, request: ClipRequest, height: int, width: int) -> tuple[np.ndarray, np.ndarray]:
    """Transform boxes from frame to clip coordinates.

    Args:
        corners: float64 (N, 4) boxes as (x1, y1, x2, y2), normalized to [0, 1].
        request: The clip.
        height: Stored frame height in pixels.
        width: Stored frame width in pixels.

    Returns:
        float64 (N, 4) boxes in pixels, clamped to the clip, and a bool (N,) mask of those still visible.
    """
    clip_height, clip_width = request.size
    cut = request.cut(height, width)
    (scale_x, scale_y), (top, left, _, _) = cut.factors, cut.rectangle
    offset = np.array([left * scale_x + cut.corner[1], top * scale_y + cut.corner[0]] * 2)
    boxes = corners * np.array([width * scale_x, height * scale_y] * 2) - offset
    if request.flip:
        boxes = np.stack([clip_width - boxes[:, 2], boxes[:, 1], clip_width - boxes[:, 0], boxes[:, 3]], axis=1)
    boxes = boxes.clip(0.0, np.array([clip_width, clip_height] * 2))
    keep = (boxes[:, 2:] - boxes[:, :2] >= MIN_BOX_SIZE).all(axis=1)
    return boxes, keep

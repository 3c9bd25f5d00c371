"""Keyframes and exact bounding boxes for synthetic multi-object videos."""

from typing import NamedTuple

import numpy as np

from pipeline_lib.data.synthetic.objects import layer
from pipeline_lib.data.synthetic.videos import Scene, copies

KEYFRAME_GAP = 4
"""Keyframe interval in frames. The first keyframe is at half this interval."""
EXCLUDED_FRACTION = 0.05
"""Fraction of keyframes excluded from evaluation."""
HEADER = "path,frame,x1,y1,x2,y2,label,person,status"


class ObjectBox(NamedTuple):
    """An object's index and its normalized bounding box."""

    number: int
    x1: float
    y1: float
    x2: float
    y2: float


def object_boxes(scene: Scene, frame: int) -> list[ObjectBox]:
    """Return the boxes of the objects that are at least half visible.

    Objects wrap around the frame and can occlude each other, so an object gets a box only if a single copy shows at
    least half its area. As in human annotations, boxes are amodal: they cover all of that copy's in-frame pixels with
    alpha ≥ 0.5, occluded or not.
    """
    shape = (scene.height, scene.width)
    masks = [
        [layer(obj, frame, center, *shape)[..., 3] >= 0.5 for center in obj_centers]
        for obj, obj_centers in zip(scene.objects, copies(scene, frame), strict=True)
    ]
    boxes = []
    occluded = np.zeros(shape, np.bool_)
    for i in reversed(range(len(masks))):
        area = sum(int(mask.sum()) for mask in masks[i])
        for mask in masks[i]:
            if 2 * int((mask & ~occluded).sum()) >= area > 0:
                rows, columns = (np.flatnonzero(mask.any(axis=axis)) for axis in (1, 0))
                x1, x2 = columns[0] / scene.width, (columns[-1] + 1) / scene.width
                y1, y2 = rows[0] / scene.height, (rows[-1] + 1) / scene.height
                boxes.append(ObjectBox(i, float(x1), float(y1), float(x2), float(y2)))
                break
        occluded = np.logical_or.reduce([occluded, *masks[i]])
    return boxes[::-1]


def keyframe_rows(scene: Scene, path: str, generator: np.random.Generator) -> list[str]:
    """Return a video's annotation rows in the ``boxes`` CSV format, without newlines.

    Args:
        scene: Scene of the video.
        path: Video path to write in each row.
        generator: RNG that selects the excluded keyframes.
    """
    lines = []
    for frame in range(KEYFRAME_GAP // 2, scene.num_frames, KEYFRAME_GAP):
        excluded = generator.random() < EXCLUDED_FRACTION
        boxes = [] if excluded else object_boxes(scene, frame)
        for box in boxes:
            corners = ",".join(f"{value:.6f}" for value in box[1:])
            lines.append(f"{path},{frame},{corners},{'|'.join(scene.objects[box.number].labels)},{box.number},")
        if not boxes:
            lines.append(f"{path},{frame},,,,,,,{'excluded' if excluded else ''}")
    return lines

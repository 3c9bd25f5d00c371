"""Keyframes of generated videos with several objects, and the exact box around each object."""

from typing import NamedTuple

import numpy as np

from pipeline_lib.generation.objects import layer
from pipeline_lib.generation.videos import Scene, copies

KEYFRAME_GAP = 4
"""Frames from one keyframe to the next; the first lies half as far from the video's start."""
EXCLUDED_FRACTION = 0.05
"""Share of the keyframes that are not to be judged."""
HEADER = "path,frame,x1,y1,x2,y2,label,person,status"


class ObjectBox(NamedTuple):
    """The box of an object; the corners are shares of the frame's width and height."""

    number: int
    x1: float
    y1: float
    x2: float
    y2: float


def object_boxes(scene: Scene, frame: int) -> list[ObjectBox]:
    """The boxes of the objects of which one sees at least half.

    An object that leaves the frame on one side enters it on the other, and may stand behind another one. So it has a
    box where a single copy of it shows half of its surface or more. The box holds all pixels of this copy that lie in
    the frame and are at least half opaque, hidden or not, as people draw boxes around each other.
    """
    shape = (scene.height, scene.width)
    masks = [
        [layer(one, frame, center, *shape)[..., 3] >= 0.5 for center in places]
        for one, places in zip(scene.objects, copies(scene, frame), strict=True)
    ]
    found = []
    hidden = np.zeros(shape, np.bool_)
    for number in reversed(range(len(masks))):
        surface = sum(int(mask.sum()) for mask in masks[number])
        for mask in masks[number]:
            if 2 * int((mask & ~hidden).sum()) >= surface > 0:
                rows, columns = (np.flatnonzero(mask.any(axis=axis)) for axis in (1, 0))
                x1, x2 = columns[0] / scene.width, (columns[-1] + 1) / scene.width
                y1, y2 = rows[0] / scene.height, (rows[-1] + 1) / scene.height
                found.append(ObjectBox(number, float(x1), float(y1), float(x2), float(y2)))
                break
        hidden = np.logical_or.reduce([hidden, *masks[number]])
    return found[::-1]


def keyframe_rows(scene: Scene, path: str, generator: np.random.Generator) -> list[str]:
    """The lines of a video in a list of the format ``boxes``, without the line's end.

    Args:
        scene: the video.
        path: its file, as the list names it.
        generator: draws which keyframes are excluded.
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

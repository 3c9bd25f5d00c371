"""Videos stored as directories of numbered images, optionally with precomputed flow.

Supported layouts: ``img_00001.jpg`` with ``flow_x_00001.jpg`` and ``flow_y_00001.jpg`` (denseflow, MMAction2
rawframes); ``x_00001.jpg`` and ``y_00001.jpg``, or subdirectories ``u`` and ``v`` (older TSN layouts); and
``00001.jpg`` (Something-Something). Later stages also use this module, so it imports no decoder.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

from pipeline_lib.data.manifest.content import image_files

_NAME = re.compile(r"(?:(img|image|frame|flow_x|flow_y|x|y)_?)?(\d+)", re.IGNORECASE)
_X, _Y, _FRAMES = "flow x", "flow y", "frames"
_KINDS = {"flow_x": _X, "x": _X, "flow_y": _Y, "y": _Y}
_FLOW_FOLDERS = {"u": _X, "v": _Y}


@dataclass(frozen=True)
class FrameFolder:
    """The image paths of one video, in frame order.

    ``flow_x`` and ``flow_y`` have equal length and are empty if there is no flow. If the directory is unusable,
    ``problem`` is ``reason: detail`` and the paths must be ignored.
    """

    frames: list[Path] = field(default_factory=list)
    flow_x: list[Path] = field(default_factory=list)
    flow_y: list[Path] = field(default_factory=list)
    problem: str = ""

    @property
    def images(self) -> list[Path]:
        """All frame and flow images."""
        return [*self.frames, *self.flow_x, *self.flow_y]


def read_frame_folder(folder: Path) -> FrameFolder:
    """List the frames and flow images in a video's directory.

    Errors are reported in ``problem``: ``empty``, ``unnumbered images``, ``missing frames`` (a gap in the numbering),
    ``missing flow`` (an unpaired component or a gap) or ``unmatched flow`` (numbering starts at a different index).
    """
    by_stream: dict[str, dict[int, Path]] = {_FRAMES: {}, _X: {}, _Y: {}}
    for image in image_files(folder):
        match = _NAME.fullmatch(image.stem)
        if match is None:
            return FrameFolder(problem=f"unnumbered images: {image.name} is named as no frame of a video")
        stream = _KINDS.get((match[1] or "").lower(), _FRAMES)
        if image.parent != folder:
            stream = _FLOW_FOLDERS[image.parent.name]
        number = int(match[2])
        if number in by_stream[stream]:
            duplicate = by_stream[stream][number].name
            return FrameFolder(problem=f"unnumbered images: {duplicate} and {image.name} have the same number")
        by_stream[stream][number] = image
    frames, flow_x, flow_y = by_stream[_FRAMES], by_stream[_X], by_stream[_Y]
    if not frames:
        return FrameFolder(problem="empty: the folder holds no images" + (" but flow" if flow_x or flow_y else ""))
    for axis, (present, other) in {"y": (flow_x, flow_y), "x": (flow_y, flow_x)}.items():
        unpaired = sorted(present.keys() - other.keys())
        if unpaired:
            return FrameFolder(problem=f"missing flow: {present[unpaired[0]].name} has no flow along {axis}")
    for images, description in ((frames, "frames"), (flow_x, "flow")):
        gap = _gap(images)
        if gap is not None:
            return FrameFolder(problem=f"missing {description}: there is no number {gap}")
    if flow_x and min(flow_x) != min(frames):
        first, first_flow = frames[min(frames)].name, flow_x[min(flow_x)].name
        return FrameFolder(problem=f"unmatched flow: it begins with {first_flow}, the frames with {first}")
    in_order = [[images[number] for number in sorted(images)] for images in (frames, flow_x, flow_y)]
    return FrameFolder(in_order[0], in_order[1], in_order[2])


def _gap(images: dict[int, Path]) -> int | None:
    """Return the first gap in the numbering, or None."""
    numbers = sorted(images)
    return next(
        (number + 1 for number, successor in zip(numbers, numbers[1:], strict=False) if successor != number + 1), None
    )

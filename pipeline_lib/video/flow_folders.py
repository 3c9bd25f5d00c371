"""List the motion files in a video's folder, and read the record that ``flowdistill flow`` keeps of them.

Files are grouped into outputs, which are named like their files: ``img`` for the frames, ``flow`` for both components
of the flow to the next frame, ``flow_p2`` and ``flow_m2`` for the offsets +2 and −2, and ``flow.npy`` for an array.
"""

import os
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import BaseModel, TypeAdapter, ValidationError

from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import MOTION_IMAGE, NUMBERED_IMAGE, is_image

FRAMES = "img"
"""The name of the output that holds the RGB frames."""
RECORD = ".flowdistill.json"
"""The name of the record. It lies in the video's folder, so that it moves with the files that it describes."""

_AXES = {"flow_x": "x", "x": "x", "u": "x", "flow_y": "y", "y": "y", "v": "y"}
# People write 30 fps for NTSC's 29.97.
_FPS_TOLERANCE = 0.002


class VideoInfo(NamedTuple):
    """The frames from which motion was computed. The size is in pixels, and ``fps`` is 0 if it is unknown."""

    num_frames: int
    height: int
    width: int
    fps: float


class OutputRecord(BaseModel):
    """The provenance of one output of a video.

    Attributes:
        source: The absolute path of the video.
        digest: The SHA-256 of the source.
        footage: The same as ``digest``, or empty if the files were computed from the folder's own frames.
        options: Everything else that determines the files.
        info: The number, size and rate of the frames.
        files: The size in bytes of each file that was written, by name.
    """

    source: str
    digest: str
    footage: str
    options: dict[str, Any]
    info: VideoInfo
    files: dict[str, int]


_RECORDS = TypeAdapter(dict[str, OutputRecord])


def read_records(folder: Path) -> dict[str, OutputRecord]:
    """Return the record of each output in a video's folder, by name. A corrupt record counts as missing."""
    try:
        return _RECORDS.validate_json((folder / RECORD).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValidationError):
        return {}


def write_records(folder: Path, records: Mapping[str, OutputRecord]) -> None:
    """Replace the records of a video's folder."""
    write_bytes(folder / RECORD, _RECORDS.dump_json(dict(records)))


def recorded_fps(folder: Path) -> float:
    """Return the frame rate at which a folder was written, or 0 if it is unknown."""
    records = read_records(folder)
    rates = [record.info.fps for record in records.values() if (folder / next(iter(record.files), "")).is_file()]
    return max(rates, default=0.0)


def is_same_rate(first: float, second: float) -> bool:
    """Return whether two frame rates agree. A rate of 0 is unknown, and agrees with any other."""
    return not first or not second or abs(first / second - 1) <= _FPS_TOLERANCE


def step_suffix(frame_offset: int) -> str:
    """Return what denseflow adds to a file's name for a frame offset, such as ``_p2``. It adds nothing for 1."""
    return "" if frame_offset == 1 else f"_{'p' if frame_offset > 0 else 'm'}{abs(frame_offset)}"


def list_outputs(folder: Path) -> dict[str, set[str]]:
    """Group the frames and motion files in a video's folder by output, whichever program wrote them.

    The paths are relative to the folder, which need not exist. In TSN's layout they begin with ``u/`` or ``v/``.
    """
    outputs: dict[str, set[str]] = defaultdict(set)
    for name in os.listdir(folder) if folder.is_dir() else ():  # noqa: PTH208 (faster)
        match = MOTION_IMAGE.fullmatch(name)
        if match and match["channel"].lower() in _AXES:
            outputs[f"flow{match['step'] or ''}".lower()].add(name)
        elif match:
            # denseflow's `-st=png` writes both components into flow_00000.png, with a bound of its own per image.
            channel = match["channel"].lower().replace("flow", "flow_png")
            outputs[f"{channel}{match['step'] or ''}"].add(name)
        elif name.endswith(".npy"):
            outputs[name].add(name)
        elif is_image(name) and NUMBERED_IMAGE.fullmatch(name):
            outputs[FRAMES].add(name)
        elif name in ("u", "v") and (folder / name).is_dir():
            for image in filter(is_image, os.listdir(folder / name)):  # noqa: PTH208
                outputs["flow"].add(f"{name}/{image}")
    return dict(outputs)


def flow_digest(folder: Path) -> str:
    """Digest the names and sizes of a folder's flow images and their recorded bounds. Return "" if it has none."""
    outputs = {name: files for name, files in list_outputs(folder).items() if name.startswith("flow")}
    sizes = []
    for file in sorted(set().union(*outputs.values())):
        try:
            sizes.append((file, (folder / file).stat().st_size))
        except FileNotFoundError:
            # The flow may be being replaced, which must not fail an experiment that only needs the frames.
            continue
    records = read_records(folder)
    bounds = [records[name].options.get("bound") for name in sorted(outputs) if name in records]
    return digest([sizes, bounds]) if sizes else ""


def check_recorded_flow(folder: Path, frame_offset: int, written_bound: float, motion: str) -> None:
    """Raise ``UserError`` if a folder records that its flow has another bound or offset than ``motions.{motion}``."""
    records = read_records(folder)
    outputs = list_outputs(folder)
    name = _flow_output(outputs, frame_offset)
    if name not in records or not outputs.get(name, set()) & records[name].files.keys():
        return

    options = records[name].options
    if options.get("frame_offset") != frame_offset:
        raise UserError(
            f"motions.{motion}.frame_offset is {frame_offset}, but the flow in {folder} was written with the offset "
            f"{options.get('frame_offset')}. Set it to that, or add flow with `--frame-offset {frame_offset}`."
        )
    if options.get("bound") != written_bound:
        raise UserError(
            f"motions.{motion}.parameters.written_bound is {written_bound:g}, but the flow in {folder} was written "
            f"with the bound {options.get('bound')}, so it would be scaled wrongly. Set it to that bound."
        )


def _flow_output(outputs: Mapping[str, set[str]], frame_offset: int) -> str:
    """Choose the flow for a frame offset. Tools other than denseflow use the plain name for any offset."""
    name = f"flow{step_suffix(frame_offset)}"
    return name if name in outputs else "flow"


def flow_images(folder: Path, frame_offset: int, first_frame: int) -> list[tuple[Path, Path]]:
    """List the (x, y) images of a folder's flow in order.

    Args:
        folder: The video's folder.
        frame_offset: The flow runs from frame t to frame t + ``frame_offset``.
        first_frame: The number of the first frame. The flow may count from it, from 0 as in denseflow, or from 1.

    Raises:
        ValueError: If the flow is missing or incomplete. The message is ``reason: detail``.
    """
    outputs = list_outputs(folder)
    files = outputs.get(_flow_output(outputs, frame_offset))
    if not files:
        others = sorted(min(files) for name, files in outputs.items() if name.startswith(("flow_p", "flow_m")))
        if others and not others[0].endswith(".png"):
            raise ValueError(f"offsets disagree: `frame_offset` is {frame_offset}, but the flow is named {others[0]}")
        raise ValueError("missing flow: the folder holds no flow_x_ and flow_y_ images (nor x_ and y_, nor u and v)")

    by_axis: dict[str, dict[int, str]] = {"x": {}, "y": {}}
    for file in sorted(files):
        numbered = NUMBERED_IMAGE.fullmatch(file)
        if numbered is None:
            raise ValueError(f"unnumbered images: {file} has no number")
        match = MOTION_IMAGE.fullmatch(file)
        axis = _AXES[match["channel"].lower() if match else file[0]]
        duplicate = by_axis[axis].setdefault(int(numbered["number"]), file)
        if duplicate != file:
            raise ValueError(f"unnumbered images: {duplicate} and {file} have the same number")

    all_numbers = by_axis["x"].keys() | by_axis["y"].keys()
    numbers = range(min(all_numbers), max(all_numbers) + 1)
    for axis, images in by_axis.items():
        missing = next((number for number in numbers if number not in images), None)
        if missing is not None:
            raise ValueError(f"missing flow: there is no image along {axis} with the number {missing}")

    # Flow that looks back has the number of its source frame, unless it is simply counted.
    starts = {start + shift for start in (0, 1, first_frame) for shift in (0, max(-frame_offset, 0))}
    if numbers[0] not in starts:
        raise ValueError(f"unmatched flow: it begins with {by_axis['x'][numbers[0]]}, the frames with {first_frame}")
    return [(folder / by_axis["x"][number], folder / by_axis["y"][number]) for number in numbers]

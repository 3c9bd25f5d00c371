"""Write a video's motion as denseflow does, or as a float array, and keep track of the videos in an output folder.

Names and values follow open-mmlab/denseflow at da2cc5e (``writeFlowImages`` and ``convertFlowToImage`` in
src/common.cpp). An output folder looks like this:

- ``NAME/``: the files of one finished video, and nothing else.
- ``.NAME.part/``: the files of an unfinished video, and the number of its pairs that are complete.
- ``.flowdistill/videos/NAME.json``: the source and the options from which ``NAME/`` was made.
"""

import os
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal, NamedTuple

import numpy as np
import torch
from pydantic import BaseModel, ValidationError

from pipeline_lib.artifacts.atomic import named_faults, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.utils.platforms import is_link, replace_file

_PREFIXES = {"u": "flow_x", "v": "flow_y"}
_OUTPUT_NAME = re.compile(r"(img|flow_[xy]|edges|difference)(_[pm]\d+)?_\d+\.jpg|(flow|edges|difference)\.npy")
# File managers leave these in any folder that they have shown.
_DESKTOP_FILES = (".DS_Store", "Thumbs.db", "desktop.ini")
# NumPy pads a header to a multiple of 64 bytes, with room for the first dimension to grow.
_NPY_HEADER_BYTES = 128


@dataclass(frozen=True)
class FileFormat:
    """How motion is stored.

    Attributes:
        channels: The motion's channels, such as ``("u", "v")``.
        frame_offset: Motion runs from frame t to frame t + ``frame_offset``.
        bound: The magnitude at which images are clipped, in the motion's unit.
        format: One grayscale image per pair and channel, or one float32 (T − |offset|, C, H, W) array per video.
        quality: The JPEG quality of all images. denseflow uses OpenCV's default of 95.
        start_index: The number in the name of the first frame.
    """

    channels: tuple[str, ...]
    frame_offset: int
    bound: float
    format: Literal["jpg", "npy"] = "jpg"
    quality: int = 95
    start_index: int = 0

    @property
    def array_name(self) -> str:
        """The name of a video's array."""
        return "flow.npy" if self.channels == ("u", "v") else f"{self.channels[0]}.npy"

    def frame_name(self, frame: int) -> str:
        """Return the name of an RGB frame, counted from 0."""
        return f"img_{frame + self.start_index:05d}.jpg"

    def image_names(self, pair: int) -> list[str]:
        """Return the name of each channel's image for a pair, counted from 0. It has the source frame's number."""
        offset = self.frame_offset
        step = "" if offset == 1 else f"_{'p' if offset > 0 else 'm'}{abs(offset)}"
        number = pair + max(-offset, 0) + self.start_index
        return [f"{_PREFIXES.get(channel, channel)}{step}_{number:05d}.jpg" for channel in self.channels]

    def motion_names(self, num_frames: int) -> Iterator[str]:
        """Yield the names of all motion files of a video."""
        if self.format == "npy":
            yield self.array_name
            return
        for pair in range(num_frames - abs(self.frame_offset)):
            yield from self.image_names(pair)

    def convert(self, motion: torch.Tensor) -> torch.Tensor:
        """Convert float (N, C, H, W) motion to the values that are stored: uint8 for images, and otherwise float32.

        The bytes 0 to 255 span −bound to +bound, or 0 to bound for flow edges, which are never negative.

        Raises:
            ValueError: If a value is not finite.
        """
        if not motion.isfinite().all():
            raise ValueError("the motion holds values that are not finite")
        if self.format == "npy":
            return motion.float()
        lowest = 0.0 if self.channels == ("edges",) else -self.bound
        # Like denseflow, compute in double precision and round ties to even, so that zero motion becomes 128.
        clipped = motion.double().clamp(lowest, self.bound)
        return clipped.sub_(lowest).mul_(255).div_(self.bound - lowest).round_().byte()


class VideoInfo(NamedTuple):
    """The frames from which motion was computed. The size is in pixels, and ``fps`` is 0 if it is unknown."""

    num_frames: int
    height: int
    width: int
    fps: float


class VideoRecord(BaseModel):
    """The provenance of a finished video.

    Attributes:
        source: The absolute path of the video, or the folder of its shard and its ID.
        digest: The SHA-256 of the source.
        options: Everything else that determines the motion files.
        info: The number, size and rate of the frames.
    """

    source: str
    digest: str
    options: dict[str, Any]
    info: VideoInfo


class PartialVideo:
    """The hidden folder in which a video's files are collected. Several threads can write to it at once.

    Args:
        folder: Where the finished video belongs.
        file_format: How its motion is stored.
        inputs: Identifies the source and the options. Files that were made from other inputs are not reused.
    """

    def __init__(self, folder: Path, file_format: FileFormat, inputs: object) -> None:
        self.file_format = file_format
        self.root = part_folder(folder)
        self.files = self.root / digest(inputs)[:16]
        # It grows by one byte per pair, so it is valid whenever the process is killed.
        self._counter = self.files.with_suffix(".pairs")

    @property
    def num_pairs(self) -> int:
        """The number of pairs, from the start of the video, whose files are complete."""
        return self._counter.stat().st_size if self.files.is_dir() and self._counter.exists() else 0

    def create(self) -> None:
        """Prepare for writing, and keep the pairs that an interrupted run has finished."""
        if not self.num_pairs:
            self.remove()
            self.files.mkdir(parents=True)
            self._counter.touch()
        # Frames take little time to write again, and this run may not want them.
        for frame in self.files.glob("img_*"):
            frame.unlink()

    def write_frame(self, frame: int, jpeg: bytes | memoryview) -> None:
        """Write an RGB frame, counted from 0."""
        with named_faults(self.files):
            (self.files / self.file_format.frame_name(frame)).write_bytes(jpeg)

    def write_motion(self, first_pair: int, values: np.ndarray) -> None:
        """Write the (N, C, H, W) result of ``FileFormat.convert`` for N consecutive pairs."""
        with named_faults(self.files):
            if self.file_format.format == "npy":
                array = self.files / self.file_format.array_name
                array.touch()
                with array.open("r+b") as file:
                    file.seek(_NPY_HEADER_BYTES + first_pair * values[0].nbytes)
                    file.write(np.ascontiguousarray(values, "<f4").data)
                return
            for pair, planes in enumerate(values, first_pair):
                for name, plane in zip(self.file_format.image_names(pair), planes, strict=True):
                    (self.files / name).write_bytes(encode_image(plane, self.file_format.quality))

    def count_pairs(self, num_pairs: int) -> None:
        """Record that the next pairs are complete."""
        with named_faults(self._counter), self._counter.open("ab") as file:
            file.write(bytes(num_pairs))

    def finish(self, info: VideoInfo) -> None:
        """Write the header of the array, whose length is known only at the end."""
        if self.file_format.format != "npy":
            return
        num_pairs = info.num_frames - abs(self.file_format.frame_offset)
        shape = (num_pairs, len(self.file_format.channels), info.height, info.width)
        with (self.files / self.file_format.array_name).open("r+b") as file:
            np.lib.format.write_array_header_1_0(file, {"descr": "<f4", "fortran_order": False, "shape": shape})
            assert file.tell() == _NPY_HEADER_BYTES

    def remove(self) -> None:
        """Delete the hidden folder, if there is one."""
        if self.root.exists():
            shutil.rmtree(self.root)


class OutputFolder:
    """The finished videos below ``root``. A video's name is the path of its folder, such as ``class/video``."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.state = root / ".flowdistill"
        self._records = self.state / "videos"

    def read_records(self) -> dict[str, VideoRecord]:
        """Return the record of each video whose folder exists. A corrupt record counts as missing."""
        records = {}
        for path in self._records.rglob("*.json"):
            name = path.relative_to(self._records).as_posix().removesuffix(".json")
            if path.is_file() and (self.root / name).is_dir():
                try:
                    records[name] = VideoRecord.model_validate_json(path.read_bytes())
                except ValidationError:
                    continue
        return records

    def write_record(self, name: str, record: VideoRecord) -> None:
        """Store the provenance of a video."""
        write_json(self._records / f"{name}.json", record.model_dump(mode="json") | {"info": record.info._asdict()})

    def file_names(self, name: str) -> set[str]:
        """List the files in a video's folder, which need not exist."""
        folder = self.root / name
        return set(os.listdir(folder)).difference(_DESKTOP_FILES) if folder.is_dir() else set()  # noqa: PTH208

    def obstacle(self, name: str) -> Path | None:
        """Return something that replacing a video's folder would destroy, although it is not motion or a frame."""
        folder = self.root / name
        if folder.is_file() or (folder.parent.is_dir() and is_link(folder)):
            return folder
        return next((folder / file for file in sorted(self.file_names(name)) if not _OUTPUT_NAME.fullmatch(file)), None)

    def is_linked(self, name: str) -> bool:
        """Return whether a video's folder exists, and is outside the root once links are followed."""
        folder = self.root / name
        return folder.exists() and not folder.resolve().is_relative_to(self.root.resolve())

    def publish(self, name: str, partial: PartialVideo, record: VideoRecord) -> None:
        """Move a complete video into place. At no moment does a folder exist together with another one's record."""
        folder = self.root / name
        partial.finish(record.info)
        if folder.exists():
            replaced = partial.root / "replaced"
            shutil.rmtree(replaced, ignore_errors=True)
            replace_file(folder, replaced)
        self.write_record(name, record)
        replace_file(partial.files, folder)
        partial.remove()

    def add_frames(self, name: str, partial: PartialVideo, num_frames: int) -> None:
        """Move RGB frames into the folder of a video whose motion is finished."""
        for frame in map(partial.file_format.frame_name, range(num_frames)):
            replace_file(partial.files / frame, self.root / name / frame)
        partial.remove()

"""Write a video's motion as denseflow does, or as a float array, and move the finished files into its folder.

Names and values follow open-mmlab/denseflow at da2cc5e (``writeFlowImages`` and ``convertFlowToImage`` in
src/common.cpp). An output folder looks like this:

- ``NAME/``: the files of one video, some of which other programs may have written.
- ``NAME/.flowdistill.json``: the files that this command has written, with their sources and options.
- ``.NAME.part/``: the unfinished files of a video, and the number of its pairs that are complete.
- ``.flowdistill/``: the locks, the cached probes and the reports.
"""

import os
import shutil
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np
import torch

from pipeline_lib.artifacts.atomic import named_faults
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.journal import part_folder
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.utils.platforms import replace_file
from pipeline_lib.video.flow_folders import FRAMES, OutputRecord, VideoInfo, step_suffix, write_records

_PREFIXES = {"u": "flow_x", "v": "flow_y"}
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
    def output_name(self) -> str:
        """The name of the motion in a folder's record, such as ``flow_p2``. For an array, it is the file's name."""
        stem = "flow" if self.channels == ("u", "v") else self.channels[0]
        return stem + step_suffix(self.frame_offset) + (".npy" if self.format == "npy" else "")

    def frame_name(self, frame: int) -> str:
        """Return the name of an RGB frame, counted from 0."""
        return f"img_{frame + self.start_index:05d}.jpg"

    def image_names(self, pair: int) -> list[str]:
        """Return the name of each channel's image for a pair, counted from 0. It has the source frame's number."""
        step = step_suffix(self.frame_offset)
        number = pair + max(-self.frame_offset, 0) + self.start_index
        return [f"{_PREFIXES.get(channel, channel)}{step}_{number:05d}.jpg" for channel in self.channels]

    def file_names(self, output: str, num_frames: int) -> list[str]:
        """List the files of the frames or of the motion, given the name of that output."""
        if output == FRAMES:
            return list(map(self.frame_name, range(num_frames)))
        if self.format == "npy":
            return [self.output_name]
        return [name for pair in range(num_frames - abs(self.frame_offset)) for name in self.image_names(pair)]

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


class PartialVideo:
    """The hidden folder in which a video's files are collected. Several threads can write to it at once.

    Only the process that holds the video's lock may change it.

    Args:
        folder: Where the finished files belong.
        file_format: How the motion is stored.
        inputs: Identifies the source and the options. Files that were made from other inputs are not reused.
    """

    def __init__(self, folder: Path, file_format: FileFormat, inputs: object) -> None:
        self.folder = folder
        self.file_format = file_format
        # The folder may be a link to another file system, to which files cannot be renamed.
        self.root = part_folder(folder.resolve()) / file_format.output_name
        self.files = self.root / digest(inputs)[:16]
        # It grows by one byte per pair, so it is valid whenever the process is killed.
        self._counter = self.files.with_suffix(".pairs")

    @property
    def num_pairs(self) -> int:
        """The number of pairs, from the start of the video, that have been computed."""
        try:
            return self._counter.stat().st_size
        except FileNotFoundError:
            return 0

    def create(self, is_partly_published: bool) -> None:
        """Prepare for writing, and keep the pairs that an interrupted run has finished.

        Args:
            is_partly_published: Whether the motion in the video's folder is current, so that pairs may be there.
        """
        folders = [self.files, self.folder] if is_partly_published else [self.files]
        existing = {name for folder in folders if folder.is_dir() for name in os.listdir(folder)}  # noqa: PTH208
        num_frames = self.num_pairs + abs(self.file_format.frame_offset)
        expected = self.file_format.file_names(self.file_format.output_name, num_frames)
        if not self.num_pairs or not existing.issuperset(expected):
            self.remove()
        self.files.mkdir(parents=True, exist_ok=True)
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
                array = self.files / self.file_format.output_name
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

    def finish(self, output: str, info: VideoInfo) -> dict[str, int]:
        """Complete the files of an output, and return their sizes in bytes by name."""
        array = self.files / output
        # An array gets its header last, because its length is known only at the end.
        if array.exists():
            num_pairs = info.num_frames - abs(self.file_format.frame_offset)
            shape = (num_pairs, len(self.file_format.channels), info.height, info.width)
            with array.open("r+b") as file:
                np.lib.format.write_array_header_1_0(file, {"descr": "<f4", "fortran_order": False, "shape": shape})
                assert file.tell() == _NPY_HEADER_BYTES

        sizes = {}
        for name in self.file_format.file_names(output, info.num_frames):
            path = self.files / name
            sizes[name] = (path if path.exists() else self.folder / name).stat().st_size
        return sizes

    def publish(self, records: Mapping[str, OutputRecord], obsolete: Collection[str]) -> None:
        """Move the finished files into the video's folder.

        Wherever this is interrupted, the folder's record lists all of our files, and they all match it.

        Args:
            records: The folder's new records.
            obsolete: The names of files to delete first.
        """
        if not self.folder.exists():
            write_records(self.files, records)
            replace_file(self.files, self.folder.resolve())
        else:
            existing = os.listdir(self.folder)  # noqa: PTH208
            for name in set(obsolete).intersection(existing):
                (self.folder / name).unlink()
            write_records(self.folder, records)
            for path in sorted(self.files.glob("[!.]*")):
                replace_file(path, self.folder / path.name)
        self.remove()

    def remove(self) -> None:
        """Delete the unfinished files. Those of other outputs stay."""
        if self.root.exists():
            shutil.rmtree(self.root)
        with suppress(OSError):
            self.root.parent.rmdir()

"""Interface and factory for motion methods.

A method is a module that defines ``create(kind, device, num_threads) -> MotionMethod``. Only the selected method is
imported and included in the code fingerprint, so editing RAFT does not invalidate TV-L1 outputs.
"""

import copy
import importlib
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Self

import numpy as np
import torch

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import METHODS
from pipeline_lib.motion.quantize import Quantization
from pipeline_lib.video.timing import distinct_frames, frame_change


class MotionMethod(ABC):
    """Base class of the methods that compute motion between pairs of frames."""

    color = False
    """Whether ``motion`` takes RGB instead of grayscale frames."""
    versions: tuple[str, ...] = ()
    """Packages whose version can affect the output."""
    warmup_calls = 0
    """Calls with one shape after which ``motion`` only replays a CUDA graph."""
    gpu_tolerance = 0.05
    """Mean endpoint error in pixels by which a working GPU may differ from the CPU."""

    def __init__(self, kind: Motion, device: torch.device, num_threads: int = 1) -> None:
        self.device = device
        self.num_threads = num_threads
        self.settings: Any = kind.parsed_parameters
        self.parameters: dict[str, object] = self.settings.model_dump(by_alias=True)
        self.quantization = Quantization.of(kind)

    def pairs_per_call(self, height: int, width: int) -> int:  # noqa: ARG002
        """Return the number of pairs per call that keeps the device busy and fits in its memory."""
        return 64

    @abstractmethod
    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the motion from each frame t to frame t + k.

        Args:
            frames: uint8 (N, H, W) grayscale or (N, H, W, 3) RGB, with N > |k|.
            frame_offset: k. Negative values give backward motion.

        Returns:
            float32 (N − |k|, C, H, W) on the method's device, in ``quantization.unit``. Output i belongs to frame i if
            k is positive, and to frame i + |k| otherwise. For C = 2 the channels are (u, v): point (x, y) in frame t
            moves to (x + u, y + v) in frame t + k.
        """

    @property
    def source(self) -> "MotionMethod":
        """The method whose output ``from_source`` takes. Methods with the same source can share one computation."""
        return self

    def from_source(self, values: torch.Tensor) -> torch.Tensor:
        """Compute this method's motion from that of ``source``."""
        return values


def create_method(kind: Motion, device: torch.device, num_threads: int) -> MotionMethod:
    """Create the method for a motion config.

    Args:
        kind: Names the method and its parameters.
        device: Where to compute, if the method supports it.
        num_threads: Number of frame pairs that a CPU computes in parallel.
    """
    method: MotionMethod = importlib.import_module(METHODS[kind.method].module).create(kind, device, num_threads)
    return method


def with_flow_of(method: MotionMethod, kind: Motion) -> MotionMethod:
    """Create the method for ``kind``, reusing the flow estimator of ``method``. Their ``Motion.flow`` must match."""
    if kind.parsed_parameters.sources:
        derived: MotionMethod = importlib.import_module(METHODS[kind.method].module).derive(kind, method.source)
        return derived
    clone = copy.copy(method.source)
    clone.quantization = Quantization.of(kind)
    return clone


def shard_parameters(
    kind: Motion, parameters: dict[str, Any], quantization: Quantization, num_repeated: int, eval_only: Sequence[str]
) -> dict[str, Any]:
    """Return a motion shard's provenance parameters.

    Args:
        kind: The motion's config.
        parameters: The method's parameters, including defaults.
        quantization: How values are stored as bytes.
        num_repeated: Number of rows per video that have no second frame and repeat their neighbor.
        eval_only: Ids of the videos that ``training_videos_only`` skips.
    """
    side = "end" if kind.frame_offset > 0 else "start"
    return {
        "motion": kind.model_dump(),
        "method_parameters": parameters,
        "quantization": quantization.attributes(),
        "frame_offset": kind.frame_offset,
        "boundary": {"rows": num_repeated, "side": side, "rule": "nearest row repeated"},
    } | ({"eval_only": digest(eval_only)} if kind.training_videos_only else {})


@dataclass(frozen=True)
class FramePairs:
    """The frames between which a video's motion is computed.

    Repeated frames are skipped, and the motion is spread evenly over the time that a frame is held. So it is always the
    displacement in ``frame_offset`` frames of the frame format, however slow the camera was.

    Attributes:
        frames: int (N,) indices of the frames. Pair i consists of ``frames[i]`` and ``frames[i + abs(offset)]``.
        scales: (N − abs(offset),) factor for the motion of each pair.
        rows: int (T,), the pair for each frame of the video. A frame without a partner takes its nearest neighbor's.
        offset: ``frame_offset`` in stored frames, which is smaller in a video that is slower than its frame format.
    """

    frames: np.ndarray
    scales: np.ndarray
    rows: np.ndarray
    offset: int

    @classmethod
    def of(cls, thumbnails: Iterable[np.ndarray], frame_offset: int, speed: float = 1.0) -> Self:
        """Choose the frame pairs of a video.

        Args:
            thumbnails: A small uint8 (H, W) image of each frame. There must be more than ``abs(frame_offset)``.
            frame_offset: Motion runs from frame t to t + ``frame_offset``.
            speed: The video's frame rate divided by that of the frame format.
        """
        reach = max(1, round(abs(frame_offset) * min(speed, 1)))
        offset = reach if frame_offset > 0 else -reach
        changes = [frame_change(*pair) for pair in pairwise(thumbnails)]
        every_frame = np.arange(len(changes) + 1)
        frames = distinct_frames(changes)
        if len(frames) <= reach:
            frames = every_frame

        scales = speed * abs(frame_offset) / (frames[reach:] - frames[:-reach])
        rows = np.searchsorted(frames, every_frame, "right") - 1 + min(offset, 0)
        return cls(frames, scales, rows.clip(0, len(frames) - reach - 1), offset)


def pair_indices(num_frames: int, frame_offset: int) -> list[tuple[int, int]]:
    """Return the (source, target) frame indices of the pairs that ``motion`` computes, in order."""
    return [(t, t + frame_offset) for t in range(num_frames) if 0 <= t + frame_offset < num_frames]

"""Interface and factory for motion methods.

A method is a module that defines ``create(kind, device, num_threads) -> MotionMethod``. Only the selected method is
imported and included in the code fingerprint (``flow.code``), so editing RAFT does not invalidate TV-L1 outputs.
"""

import copy
import importlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Protocol, Self, runtime_checkable

import numpy as np
import torch

from pipeline_lib.config.data import Motion
from pipeline_lib.config.motions import METHODS
from pipeline_lib.data.video.timing import distinct_frames, frame_change
from pipeline_lib.motion.quantize import Quantization


class MotionMethod(Protocol):
    """Computes motion between pairs of frames.

    Attributes:
        quantization: Storage format of the values.
        color: Whether ``motion`` takes RGB (N, H, W, 3) instead of grayscale (N, H, W) frames.
        versions: Packages whose version can affect the output.
        parameters: All parameters, including defaults, as JSON-serializable data.
    """

    quantization: Quantization
    color: bool
    versions: tuple[str, ...]
    parameters: dict[str, object]

    def pairs_per_call(self, height: int, width: int) -> int:
        """Return the number of pairs per call that keeps the device busy and fits in its memory."""
        ...

    def motion(self, frames: np.ndarray, frame_offset: int) -> torch.Tensor:
        """Compute the motion from each frame t to frame t + gap.

        Args:
            frames: uint8 (N, H, W) grayscale or (N, H, W, 3) RGB, with N > abs(gap).
            frame_offset: Frame offset. Negative values give backward motion.

        Returns:
            float32 (N − abs(gap), C, H, W) on the method's device, in ``quantization.unit``. Output i belongs to frame
            i if ``frame_offset`` is positive, and to frame i + abs(gap) otherwise. For C = 2 the channels are (u, v):
            point (x, y) in frame t moves to (x + u, y + v) in frame t + gap.
        """
        ...


@runtime_checkable
class DerivedMethod(MotionMethod, Protocol):
    """A motion method computed from the optical flow of another method, ``source``."""

    source: MotionMethod

    def from_flow(self, flow: torch.Tensor) -> torch.Tensor:
        """Compute (N, C, H, W) motion from (N, 2, H, W) flow."""
        ...


def create_method(kind: Motion, device: torch.device, num_threads: int) -> MotionMethod:
    """Create the method for a motion config."""
    module = importlib.import_module(METHODS[kind.method].module)
    method: MotionMethod = module.create(kind, device, num_threads)
    return method


def _source(method: MotionMethod) -> MotionMethod:
    return method.source if isinstance(method, DerivedMethod) else method


def with_flow_of(method: MotionMethod, kind: Motion) -> MotionMethod:
    """Create the method for ``kind``, reusing the flow estimator of ``method``. Their ``Motion.flow`` must match."""
    source = _source(method)
    if kind.parsed_parameters.sources:
        derived: MotionMethod = importlib.import_module(METHODS[kind.method].module).derive(kind, source)
        return derived
    clone = copy.copy(source)
    clone.quantization = Quantization.of(kind)
    return clone


def all_motion(
    methods: Sequence[MotionMethod], frames: np.ndarray, frame_offset: int, scales: np.ndarray | None = None
) -> list[torch.Tensor]:
    """Run several methods that use the same flow, computing it only once. See ``MotionMethod.motion``.

    The flow of each pair is multiplied by its entry of ``scales`` (see :class:`FramePairs`).
    """
    flow = _source(methods[0]).motion(frames, frame_offset)
    if scales is not None and (scales != 1).any():
        flow = flow * torch.from_numpy(scales).to(flow)[:, None, None, None]
    return [method.from_flow(flow) if isinstance(method, DerivedMethod) else flow for method in methods]


@dataclass(frozen=True)
class FramePairs:
    """The frames between which a video's motion is computed.

    Repeated frames are skipped, and the motion is spread evenly over the time that a frame is held. So it is always the
    displacement in ``frame_offset`` frames of the frame format, however slow the camera was.

    Attributes:
        frames: int (N,) indices of the frames. Pair i consists of ``frames[i]`` and ``frames[i + abs(frame_offset)]``.
        scales: (N − abs(frame_offset),) factor for the motion of each pair.
        rows: int (T,), the pair for each frame of the video. A frame without a partner takes its nearest neighbor's.
    """

    frames: np.ndarray
    scales: np.ndarray
    rows: np.ndarray

    @classmethod
    def of(cls, thumbnails: Iterable[np.ndarray], frame_offset: int, speed: float = 1.0) -> Self:
        """Plan a video that has more than ``abs(frame_offset)`` frames.

        Args:
            thumbnails: Its frames as small uint8 (H, W) images.
            frame_offset: Motion is computed from frame t to t + frame_offset.
            speed: Its frame rate divided by that of the frame format.
        """
        changes, reach = [frame_change(*pair) for pair in pairwise(thumbnails)], abs(frame_offset)
        frames, every_frame = distinct_frames(changes), np.arange(len(changes) + 1)
        frames = frames if len(frames) > reach else every_frame
        rows = np.searchsorted(frames, every_frame, "right") - 1 + min(frame_offset, 0)
        return cls(frames, speed * reach / (frames[reach:] - frames[:-reach]), rows.clip(0, len(frames) - reach - 1))


def pair_indices(num_frames: int, frame_offset: int) -> list[tuple[int, int]]:
    """Return the (source, target) frame indices of the pairs that ``motion`` computes, in order."""
    if frame_offset > 0:
        return [(t, t + frame_offset) for t in range(num_frames - frame_offset)]
    return [(t, t + frame_offset) for t in range(-frame_offset, num_frames)]

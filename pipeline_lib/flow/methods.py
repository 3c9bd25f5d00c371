"""The motion methods by name, and what the stage expects from each.

A method is a module with ``create(kind, device, num_threads) -> MotionMethod``. The stage imports only the method that
its specification names, and its fingerprint (``flow.code``) covers only that one: an edit to RAFT does not rerun TV-L1.
"""

import copy
import importlib
from collections.abc import Sequence
from typing import Protocol, runtime_checkable

import numpy as np
import torch

from pipeline_lib.configuration.data import Motion
from pipeline_lib.configuration.motions import METHODS
from pipeline_lib.flow.quantization import Quantization


class MotionMethod(Protocol):
    """Computes the motion of consecutive pairs of frames.

    Attributes:
        quantization: how the values are stored.
        color: whether ``motion`` takes RGB frames (N, H, W, 3) rather than gray ones (N, H, W).
        versions: packages whose versions can change the values.
        parameters: every parameter, defaults included, as plain data.
    """

    quantization: Quantization
    color: bool
    versions: tuple[str, ...]
    parameters: dict[str, object]

    def pairs_per_call(self, height: int, width: int) -> int:
        """How many pairs one call should get: enough to keep the device busy, few enough for its memory."""
        ...

    def motion(self, frames: np.ndarray, gap: int) -> torch.Tensor:
        """Motion between frames ``gap`` apart.

        Args:
            frames: uint8 (N, H, W) gray or (N, H, W, 3) RGB, N > abs(gap).
            gap: from frame t to t + gap; negative looks back.

        Returns:
            float32 (N − abs(gap), C, H, W) on the method's device, in the quantization's unit. Row i belongs to frame
            i for a positive gap and to frame i + abs(gap) for a negative one. C = 2 is (u, v): a point at (x, y) of
            frame t is at (x + u, y + v) in frame t + gap.

        Raises:
            ValueError: the frames cannot be used (too small).
        """
        ...


@runtime_checkable
class DerivedMethod(MotionMethod, Protocol):
    """A method whose motion follows from flow.

    Attributes:
        source: computes the flow.
    """

    source: MotionMethod

    def of_flow(self, flow: torch.Tensor) -> torch.Tensor:
        """The motion (N, C, H, W) of some flow (N, 2, H, W)."""
        ...


def create_method(kind: Motion, device: torch.device, num_threads: int) -> MotionMethod:
    """Make the method that a motion kind names.

    Raises:
        UserError: its parameters are wrong, or weights that it needs are missing.
    """
    module = importlib.import_module(METHODS[kind.method].module)
    method: MotionMethod = module.create(kind, device, num_threads)
    return method


def _source(method: MotionMethod) -> MotionMethod:
    return method.source if isinstance(method, DerivedMethod) else method


def with_flow_of(method: MotionMethod, kind: Motion) -> MotionMethod:
    """The method of another motion kind with the same flow (``Motion.flow``), which takes the flow of ``method``."""
    source = _source(method)
    if kind.parsed_parameters.sources:
        derived: MotionMethod = importlib.import_module(METHODS[kind.method].module).derive(kind, source)
        return derived
    other = copy.copy(source)
    other.quantization = Quantization(kind.channels, kind.bound)
    return other


def all_motion(methods: Sequence[MotionMethod], frames: np.ndarray, gap: int) -> list[torch.Tensor]:
    """The motion of several methods with the same flow, which is computed once; see ``MotionMethod.motion``."""
    flow = _source(methods[0]).motion(frames, gap)
    return [method.of_flow(flow) if isinstance(method, DerivedMethod) else flow for method in methods]


def pair_indices(num_frames: int, gap: int) -> list[tuple[int, int]]:
    """(from, to) of every pair that ``motion`` computes for ``num_frames`` frames, in order."""
    if gap > 0:
        return [(t, t + gap) for t in range(num_frames - gap)]
    return [(t, t + gap) for t in range(-gap, num_frames)]

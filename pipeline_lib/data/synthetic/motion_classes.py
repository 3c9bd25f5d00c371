"""Motion classes of the synthetic datasets, designed so that a single frame carries no class information.

In every class, the pose is a stationary process with the same marginal distribution. Position is uniform on a torus
(objects wrap around the frame) and stays uniform under translation. The angle is uniform on the circle, and the log
radius is uniform on an interval. An approaching object grows steadily and resets within a few frames, which is also
uniform given a uniform phase. Classification therefore needs at least two frames.
"""

from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

Doubles = npt.NDArray[np.float64]

CLASSES = {
    "motions": (
        "move_left",
        "move_right",
        "move_up",
        "move_down",
        "rotate_clockwise",
        "rotate_counterclockwise",
        "approach",
        "recede",
    ),
    "trajectories": (
        "diagonal_rising",
        "diagonal_falling",
        "orbit_clockwise",
        "orbit_counterclockwise",
        "bounce",
        "rock",
    ),
    "directions": (
        "move_left",
        "move_right",
        "move_up",
        "move_down",
        "swing_sideways",
        "swing_upright",
    ),
}
"""Class names per family, in label order. A family's position in this dict is part of its random seed."""

SPEEDS = {"motions": 1.0, "trajectories": 1.0, "directions": 1.5}
"""Speed multiplier per family. Models pick up faster motion earlier in training."""

MIN_RADIUS, MAX_RADIUS = 0.19, 0.36
"""Range of the object radius, as a fraction of the frame's short side."""
RETURN_FRAMES = 2.0
"""Number of frames an object takes to reset after growing or shrinking through the full range."""


@dataclass(frozen=True)
class Pose:
    """An object's trajectory over T frames.

    ``x`` and ``y`` are in pixels and unwrapped, so differences are displacements. ``angle`` is in radians, clockwise on
    screen, and ``radius`` is in pixels.
    """

    x: Doubles
    y: Doubles
    angle: Doubles
    radius: Doubles


def pose(
    label: str,
    num_frames: int,
    height: int,
    width: int,
    speed_factor: float,
    generator: np.random.Generator,
    size: float | None = None,
) -> Pose:
    """Sample an object's trajectory, consuming the same random numbers for every class.

    Args:
        label: A class from ``CLASSES``, or an empty string for an object that only drifts.
        num_frames: Number of frames T.
        height: Frame height in pixels.
        width: Frame width in pixels.
        speed_factor: Multiplier for the sampled speed.
        generator: RNG for position, phase and speed.
        size: Reference length for radius and speed, in pixels. Defaults to the frame's short side.

    Raises:
        ValueError: If the label is unknown.
    """
    short = min(height, width) if size is None else size
    time = np.arange(num_frames, dtype=np.float64)
    start_x, start_y = generator.uniform(0, width), generator.uniform(0, height)
    start_angle, phase = generator.uniform(0, 2 * np.pi), generator.uniform(0, 1)
    speed = speed_factor * generator.uniform(0.6, 1.4)
    drift = short * 0.0015 * generator.standard_normal(2)
    spin = 0.008 * generator.standard_normal()

    # Typical per-frame motion at factor 1 and short side 64: 2 px translation, 0.11 rad rotation (1.9 px at a 17 px
    # radius), 7.6% growth (1.3 px). At half this speed, a small RGB model learns nothing in 400 steps.
    step = speed * short * 0.0323
    x, y = start_x + drift[0] * time, start_y + drift[1] * time
    angle = start_angle + spin * time
    span = np.log(MAX_RADIUS / MIN_RADIUS)
    level = np.full(num_frames, phase)
    turns = phase + time * speed / 14.0
    swing = 2 * np.pi * (phase + time * speed / 21.0)
    if label == "move_left":
        x = x - step * time
    elif label == "move_right":
        x = x + step * time
    elif label == "move_up":
        y = y - step * time
    elif label == "move_down":
        y = y + step * time
    elif label == "swing_sideways":
        x = x + 0.2 * short * np.sin(swing)
    elif label == "swing_upright":
        y = y + 0.2 * short * np.sin(swing)
    elif label in ("rotate_clockwise", "rotate_counterclockwise"):
        angle = angle + (1 if label == "rotate_clockwise" else -1) * 0.11 * speed * time
    elif label in ("approach", "recede"):
        growth_frames = span / (0.0765 * speed)
        growth_fraction = growth_frames / (growth_frames + RETURN_FRAMES)
        cycle = np.mod(phase + (1 if label == "approach" else -1) * time / (growth_frames + RETURN_FRAMES), 1.0)
        level = np.where(cycle < growth_fraction, cycle / growth_fraction, (1 - cycle) / (1 - growth_fraction))
    elif label in ("diagonal_rising", "diagonal_falling"):
        x = x + step * time * np.sqrt(0.5)
        y = y + (-1 if label == "diagonal_rising" else 1) * step * time * np.sqrt(0.5)
    elif label in ("orbit_clockwise", "orbit_counterclockwise"):
        orbit = 2 * np.pi * turns * (1 if label == "orbit_clockwise" else -1)
        x, y = x + 0.12 * short * np.cos(orbit), y + 0.12 * short * np.sin(orbit)
    elif label == "bounce":
        hop = np.mod(turns, 1.0)
        y = y - 0.2 * short * 4 * hop * (1 - hop)
    elif label == "rock":
        angle = angle + 0.6 * np.sin(2 * np.pi * turns)
    elif label:
        raise ValueError(f"unknown class {label!r}")
    return Pose(x=x, y=y, angle=angle, radius=short * MIN_RADIUS * np.exp(span * level))

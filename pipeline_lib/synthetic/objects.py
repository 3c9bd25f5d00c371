"""Objects of synthetic videos: their motion classes, shapes and textures.

In every class, the pose is a stationary process with the same marginal distribution. Position is uniform on a torus
(objects wrap around the frame) and stays uniform under translation. The angle is uniform on the circle, and the log
radius is uniform on an interval. An approaching object grows steadily and resets within a few frames, which is also
uniform given a uniform phase. Classification therefore needs at least two frames.
"""

import colorsys
from dataclasses import dataclass, replace

import cv2
import numpy as np
import numpy.typing as npt

Doubles = npt.NDArray[np.float64]

_MOVES = {"move_left": (-1, 0), "move_right": (1, 0), "move_up": (0, -1), "move_down": (0, 1)}
_ROTATIONS = ("rotate_clockwise", "rotate_counterclockwise")
_DIAGONALS = ("diagonal_rising", "diagonal_falling")
_ORBITS = ("orbit_clockwise", "orbit_counterclockwise")
CLASSES = {
    "motions": (*_MOVES, *_ROTATIONS, "approach", "recede"),
    "trajectories": (*_DIAGONALS, *_ORBITS, "bounce", "rock"),
    "directions": (*_MOVES, "swing_sideways", "swing_upright"),
}
"""Class names per family, in label order. A family's position in this dict is part of its random seed."""

SPEEDS = {"motions": 1.0, "trajectories": 1.0, "directions": 1.5}
"""Speed multiplier per family. Models pick up faster motion earlier in training."""

MIN_RADIUS = 0.19
MAX_RADIUS = 0.36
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
    size: float,
) -> Pose:
    """Sample an object's trajectory, consuming the same random numbers for every class.

    Args:
        label: A class from ``CLASSES``, or empty for an object that only drifts.
        num_frames: The video's length.
        height: Height of the frame, in pixels.
        width: Its width.
        speed_factor: Multiplies the speed of the class's motion.
        generator: The source of all randomness.
        size: Reference length for radius and speed in pixels, such as the frame's short side.
    """
    time = np.arange(num_frames, dtype=np.float64)
    start_x = generator.uniform(0, width)
    start_y = generator.uniform(0, height)
    start_angle = generator.uniform(0, 2 * np.pi)
    phase = generator.uniform(0, 1)
    speed = speed_factor * generator.uniform(0.6, 1.4)
    drift = size * 0.0015 * generator.standard_normal(2)
    spin = 0.008 * generator.standard_normal()

    # Typical per-frame motion at factor 1 and short side 64: 2 px translation, 0.11 rad rotation (1.9 px at a 17 px
    # radius), 7.6% growth (1.3 px). At half this speed, a small RGB model learns nothing in 400 steps.
    step = speed * size * 0.0323
    x = start_x + drift[0] * time
    y = start_y + drift[1] * time
    angle = start_angle + spin * time
    span = np.log(MAX_RADIUS / MIN_RADIUS)
    level = np.full(num_frames, phase)
    turns = phase + time * speed / 14.0
    swing = 2 * np.pi * (phase + time * speed / 21.0)

    if label in _MOVES:
        dx, dy = _MOVES[label]
        x += dx * step * time
        y += dy * step * time
    elif label == "swing_sideways":
        x += 0.2 * size * np.sin(swing)
    elif label == "swing_upright":
        y += 0.2 * size * np.sin(swing)
    elif label in _ROTATIONS:
        angle += (1 if label == "rotate_clockwise" else -1) * 0.11 * speed * time
    elif label in ("approach", "recede"):
        growth_frames = span / (0.0765 * speed)
        growth_fraction = growth_frames / (growth_frames + RETURN_FRAMES)
        cycle = np.mod(phase + (1 if label == "approach" else -1) * time / (growth_frames + RETURN_FRAMES), 1.0)
        level = np.where(cycle < growth_fraction, cycle / growth_fraction, (1 - cycle) / (1 - growth_fraction))
    elif label in _DIAGONALS:
        x += step * time * np.sqrt(0.5)
        y += (-1 if label == "diagonal_rising" else 1) * step * time * np.sqrt(0.5)
    elif label in _ORBITS:
        orbit = 2 * np.pi * turns * (1 if label == "orbit_clockwise" else -1)
        x += 0.12 * size * np.cos(orbit)
        y += 0.12 * size * np.sin(orbit)
    elif label == "bounce":
        hop = np.mod(turns, 1.0)
        y -= 0.2 * size * 4 * hop * (1 - hop)
    elif label == "rock":
        angle += 0.6 * np.sin(2 * np.pi * turns)
    elif label:
        raise ValueError(f"unknown class {label!r}")
    return Pose(x, y, angle, radius=size * MIN_RADIUS * np.exp(span * level))


Floats = npt.NDArray[np.float32]

PATTERNS = {
    "motions": ("noise", "stripes", "checker", "spots"),
    "trajectories": ("cells", "rings", "bricks"),
}
PATTERNS["directions"] = PATTERNS["motions"]
"""Patterns per family. ``trajectories`` has no texture in common with the others."""

SHAPES = {
    "motions": ("ellipse", "triangle", "rectangle", "star"),
    "trajectories": ("hexagon", "cross", "flower"),
}
SHAPES["directions"] = SHAPES["motions"]


def _smooth_noise(height: int, width: int, wavelength: float, generator: np.random.Generator) -> Floats:
    """Sample Gaussian noise in [0, 1], low-pass filtered to a feature size of about ``wavelength`` pixels."""
    white_noise = generator.standard_normal((height, width)).astype(np.float32)
    sigma = max(wavelength / 4, 0.6)
    noise = cv2.GaussianBlur(white_noise, (0, 0), sigma, borderType=cv2.BORDER_REFLECT).astype(np.float32)
    noise -= noise.mean()
    return np.asarray(np.clip(0.5 + noise / (4 * noise.std() + 1e-6), 0, 1), np.float32)


def _ramp(values: npt.NDArray[np.floating]) -> Floats:
    """Apply a smooth step at zero, since optical flow needs antialiased edges."""
    return np.asarray(0.5 + 0.5 * np.tanh(2.5 * values), np.float32)


def pattern(kind: str, height: int, width: int, wavelength: float, generator: np.random.Generator) -> Floats:
    """Sample a gray texture, float32 (height, width) in [0, 1].

    Args:
        kind: A name from ``PATTERNS``.
        height: In pixels.
        width: In pixels.
        wavelength: The size of its features, in pixels.
        generator: The source of all randomness.
    """
    angle, phase_u, phase_v = generator.uniform(0, 2 * np.pi, size=3)
    y, x = np.mgrid[0:height, 0:width].astype(np.float32)
    u = (np.cos(angle) * x + np.sin(angle) * y) * (2 * np.pi / wavelength) + phase_u
    v = (-np.sin(angle) * x + np.cos(angle) * y) * (2 * np.pi / wavelength) + phase_v
    noise = _smooth_noise(height, width, wavelength, generator)
    # Warp regular patterns with noise to make them locally distinctive and avoid the aperture problem.
    u_bent = u + 3 * (noise - 0.5)
    v_bent = v - 3 * (noise - 0.5)

    if kind == "noise":
        gray = noise
    elif kind == "stripes":
        gray = _ramp(np.sin(u_bent))
    elif kind == "checker":
        gray = _ramp(1.5 * np.sin(u_bent) * np.sin(v_bent))
    elif kind == "spots":
        gray = _ramp(np.cos(u_bent) + np.cos(v_bent) - 0.7)
    elif kind == "rings":
        center = generator.uniform(0.2, 0.8, size=2) * (height, width)
        gray = _ramp(np.sin(np.hypot(y - center[0], x - center[1]) * (2 * np.pi / wavelength) + 3 * noise))
    elif kind == "bricks":
        shifted = v_bent + np.pi * (np.floor(u_bent / (2 * np.pi)) % 2)
        gray = _ramp(1.5 * np.minimum(np.cos(u_bent), np.cos(shifted)) + 0.5)
    elif kind == "cells":
        num_cells = max(int(height * width / wavelength**2), 4)
        seeds = generator.uniform(0, 1, size=(num_cells, 2)) * (height, width)
        levels = generator.uniform(0, 1, size=num_cells).astype(np.float32)
        distance = (y[..., None] - seeds[:, 0]) ** 2 + (x[..., None] - seeds[:, 1]) ** 2
        gray = cv2.GaussianBlur(levels[distance.argmin(axis=-1)], (0, 0), 0.8)
    else:
        raise ValueError(f"unknown pattern {kind!r}")
    return np.asarray(np.clip(gray + 0.3 * (noise - 0.5), 0, 1), np.float32)


def colorize(gray: Floats, hue: float, saturation: float, values: tuple[float, float]) -> Floats:
    """Tint a gray texture, and return float32 (H, W, 3) RGB in [0, 1].

    Args:
        gray: float32 (H, W) in [0, 1].
        hue: HSV hue in turns.
        saturation: HSV saturation in [0, 1].
        values: The HSV values that black and white map to.
    """
    dark, bright = (np.array(colorsys.hsv_to_rgb(hue % 1.0, saturation, value), dtype=np.float32) for value in values)
    return np.asarray(dark + gray[..., None] * (bright - dark), np.float32)


def outline(kind: str) -> Doubles:
    """Return a shape's closed outline within the unit disc, as (180, 2) (x, y) coordinates."""
    theta = np.linspace(0, 2 * np.pi, 180, endpoint=False)
    cos = np.cos(theta)
    sin = np.sin(theta)

    radius: Doubles
    if kind == "ellipse":
        radius = 1 / np.hypot(cos, sin / 0.7)
    elif kind == "rectangle":
        radius = 1 / np.maximum(np.abs(cos) / 0.8, np.abs(sin) / 0.6)
    elif kind == "cross":
        reach_x = 1 / (np.abs(cos) + 1e-9)
        reach_y = 1 / (np.abs(sin) + 1e-9)
        arms = np.maximum(np.minimum(0.95 * reach_x, 0.4 * reach_y), np.minimum(0.4 * reach_x, 0.95 * reach_y))
        radius = np.minimum(arms, 1.0)
    elif kind in ("triangle", "hexagon"):
        corners = 3 if kind == "triangle" else 6
        sector = np.mod(theta, 2 * np.pi / corners) - np.pi / corners
        radius = np.cos(np.pi / corners) / np.cos(sector)
    elif kind == "star":
        radius = 0.75 + 0.25 * np.cos(5 * theta)
    elif kind == "flower":
        radius = 0.85 + 0.15 * np.cos(8 * theta)
    else:
        raise ValueError(f"unknown shape {kind!r}")
    return np.stack([radius * cos, radius * sin], axis=1)


def mask(kind: str, radius: int) -> Floats:
    """Render a shape's alpha mask as float32 (2·radius + 4, 2·radius + 4) in [0, 1], with ``radius`` in pixels."""
    side = 2 * radius + 4
    factor = 8
    center = side / 2
    points = (center + radius * outline(kind)) * factor
    supersampled = np.zeros((side * factor, side * factor), dtype=np.uint8)
    cv2.fillPoly(supersampled, [np.round(points).astype(np.int32)], 255)
    return np.asarray(cv2.resize(supersampled, (side, side), interpolation=cv2.INTER_AREA) / 255, np.float32)


STILL = ""
"""Label of an object with no action. It only has the slight drift that all objects have."""
STILL_FRACTION = 0.2
"""Probability that an additional object has no action."""
TURNS: dict[str, tuple[str, ...]] = {"directions": (), "motions": _ROTATIONS, "trajectories": ("rock",)}
"""Rotation-only classes per family, which can be combined with another action."""
TURNING_FRACTION = 0.3
"""Probability that a moving object also rotates, if no object has rotation as its main action."""


@dataclass(frozen=True)
class MovingObject:
    """An object in a scene.

    Attributes:
        labels: Action classes. Empty for a still object.
        sprite: float32 (S, S, 4) RGBA with premultiplied alpha. The shape's unit disc has a margin of 2 pixels.
    """

    labels: tuple[str, ...]
    sprite: Floats
    pose: Pose


def sample_sprite(family: str, size: float, generator: np.random.Generator) -> Floats:
    """Sample an object's shape, texture and color.

    Args:
        family: A key of ``SHAPES`` and ``PATTERNS``.
        size: Reference length in pixels, as in ``pose``.
        generator: The source of all randomness.

    Returns:
        A square float32 RGBA image with premultiplied alpha.
    """
    radius = int(np.ceil(size * MAX_RADIUS))
    alpha = mask(generator.choice(SHAPES[family]), radius)
    kind = generator.choice(PATTERNS[family])
    gray = pattern(kind, len(alpha), len(alpha), size * generator.uniform(0.2, 0.3), generator)
    values = (generator.uniform(0.4, 0.6), generator.uniform(0.9, 1.0))
    colors = colorize(gray, generator.random(), generator.uniform(0.5, 0.95), values)
    return np.dstack([colors * alpha[..., None], alpha])


def sample_objects(
    family: str,
    first: MovingObject,
    max_count: int,
    size: float,
    height: int,
    width: int,
    generator: np.random.Generator,
) -> tuple[MovingObject, ...]:
    """Sample several objects with different motions.

    Some objects have no action, and some also rotate, which gives them a second label. Objects start evenly spaced
    along the long side to reduce occlusion, while each position remains marginally uniform.

    Args:
        family: A key of ``CLASSES``.
        first: An object that keeps its class and sprite, but gets a new trajectory.
        max_count: The largest number of objects. The smallest is 2.
        size: Reference length in pixels, as in ``pose``.
        height: Height of the frame, in pixels.
        width: Its width.
        generator: The source of all randomness.
    """
    count = int(generator.integers(2, max_count + 1))
    unused_labels = [label for label in CLASSES[family] if label not in first.labels]
    labels = [first.labels[0], *generator.permutation(unused_labels)[: count - 1].tolist()]
    num_frames = len(first.pose.x)
    origin = generator.uniform(0, 1, 2)

    objects = []
    for i, label in enumerate(labels):
        if i and generator.random() < STILL_FRACTION:
            label = STILL
        trajectory = pose(label, num_frames, height, width, SPEEDS[family], generator, size)
        names: tuple[str, ...] = (label,) if label else ()
        turns = TURNS[family]
        turn = str(generator.choice(turns)) if turns else STILL
        if label and turn and generator.random() < TURNING_FRACTION and not set(labels) & set(turns):
            angle = pose(turn, num_frames, height, width, SPEEDS[family], generator, size).angle
            trajectory = replace(trajectory, angle=angle)
            names = (label, turn)

        position = origin + generator.uniform(-0.05, 0.05, 2)
        position[0 if width >= height else 1] += i / count
        trajectory = replace(
            trajectory,
            x=trajectory.x - trajectory.x[0] + position[0] * width,
            y=trajectory.y - trajectory.y[0] + position[1] * height,
        )
        sprite = sample_sprite(family, size, generator) if i else first.sprite
        objects.append(MovingObject(names, sprite, trajectory))
    return tuple(objects)

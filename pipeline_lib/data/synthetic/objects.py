"""Appearance and motion of the objects in synthetic videos."""

from dataclasses import dataclass, replace

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.data.synthetic.motion_classes import CLASSES, MAX_RADIUS, SPEEDS, Pose, pose
from pipeline_lib.data.synthetic.textures import PATTERNS, SHAPES, Floats, colorize, mask, pattern

STILL = ""
"""Label of an object with no action. It only has the slight drift that all objects have."""
STILL_FRACTION = 0.2
"""Probability that an additional object has no action."""
TURNS: dict[str, tuple[str, ...]] = {
    "directions": (),
    "motions": ("rotate_clockwise", "rotate_counterclockwise"),
    "trajectories": ("rock",),
}
"""Rotation-only classes per family, which can be combined with another action."""
TURNING_FRACTION = 0.3
"""Probability that a moving object also rotates, if no object has rotation as its main action."""


@dataclass(frozen=True)
class MovingObject:
    """An object in a scene.

    Attributes:
        labels: Action classes. Empty for a still object.
        sprite: float32 (S, S, 4) RGBA with premultiplied alpha.
        sprite_radius: Radius of the outline's unit disc, in sprite pixels.
        pose: Per-frame pose.
    """

    labels: tuple[str, ...]
    sprite: Floats
    sprite_radius: float
    pose: Pose


def sample_sprite(family: str, size: float, generator: np.random.Generator) -> tuple[Floats, float]:
    """Sample an object's shape, texture and color.

    Args:
        family: Dataset family, which determines the available patterns and shapes.
        size: Reference length for the radius, in pixels.
        generator: RNG.

    Returns:
        The ``sprite`` and ``sprite_radius`` of a :class:`MovingObject`.
    """
    patterns, shapes = PATTERNS[family], SHAPES[family]
    radius = int(np.ceil(size * MAX_RADIUS))
    alpha = mask(shapes[generator.integers(len(shapes))], radius)
    kind = patterns[generator.integers(len(patterns))]
    gray = pattern(kind, alpha.shape[0], alpha.shape[1], size * generator.uniform(0.2, 0.3), generator)
    values = (generator.uniform(0.4, 0.6), generator.uniform(0.9, 1.0))
    colors = colorize(gray, generator.random(), generator.uniform(0.5, 0.95), values)
    return np.concatenate([colors * alpha[..., None], alpha[..., None]], axis=2).astype(np.float32), float(radius)


def centers(
    moving: MovingObject, frame: int, shift: npt.NDArray[np.float64], height: int, width: int
) -> list[tuple[float, float]]:
    """Return the (x, y) centers, in pixels, of an object's wrapped copies that overlap the frame.

    ``shift`` is the (x, y) camera offset in pixels.
    """
    x, y = moving.pose.x[frame] + shift[0], moving.pose.y[frame] + shift[1]
    reach = moving.pose.radius[frame] + 2
    return [
        (x % width + i * width, y % height + j * height)
        for j in (-1, 0, 1)
        for i in (-1, 0, 1)
        if -reach < x % width + i * width < width + reach and -reach < y % height + j * height < height + reach
    ]


def layer(moving: MovingObject, frame: int, center: tuple[float, float], height: int, width: int) -> Floats:
    """Render an object at ``center`` as float32 (H, W, 4) RGBA with premultiplied alpha."""
    factor = moving.pose.radius[frame] / moving.sprite_radius
    cos, sin = factor * np.cos(moving.pose.angle[frame]), factor * np.sin(moving.pose.angle[frame])
    middle = (moving.sprite.shape[0] - 1) / 2
    matrix = np.array(
        [
            [cos, -sin, center[0] - cos * middle + sin * middle],
            [sin, cos, center[1] - sin * middle - cos * middle],
        ]
    )
    image = cv2.warpAffine(moving.sprite, matrix, (width, height), flags=cv2.INTER_LINEAR)
    return image.astype(np.float32, copy=False)


def sample_objects(
    family: str,
    first: MovingObject,
    most: int,
    size: float,
    height: int,
    width: int,
    generator: np.random.Generator,
) -> tuple[MovingObject, ...]:
    """Sample a multi-object scene in which each object has a different motion.

    Some objects have no action, and some also rotate, which gives them a second label. Objects start evenly spaced
    along the long side to reduce occlusion, while each position remains marginally uniform.

    Args:
        family: Dataset family.
        first: Existing object, which keeps its class and sprite.
        most: Maximum number of objects. The minimum is two.
        size: Reference length for the radius, in pixels.
        height: Frame height in pixels.
        width: Frame width in pixels.
        generator: RNG.
    """
    count = int(generator.integers(2, most + 1))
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
        turn = turns[generator.integers(len(turns))] if turns else STILL
        if label and turn and generator.random() < TURNING_FRACTION and not set(labels) & set(turns):
            trajectory = replace(
                trajectory, angle=pose(turn, num_frames, height, width, SPEEDS[family], generator, size).angle
            )
            names = (label, turn)
        position = origin + generator.uniform(-0.05, 0.05, 2)
        position[0 if width >= height else 1] += i / count
        trajectory = replace(
            trajectory,
            x=trajectory.x - trajectory.x[0] + position[0] * width,
            y=trajectory.y - trajectory.y[0] + position[1] * height,
        )
        sprite, radius = (first.sprite, first.sprite_radius) if not i else sample_sprite(family, size, generator)
        objects.append(MovingObject(names, sprite, radius, trajectory))
    return tuple(objects)

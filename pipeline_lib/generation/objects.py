"""The objects of a generated video: what each looks like, how it moves, and the box around it."""

from dataclasses import dataclass, replace

import cv2
import numpy as np
import numpy.typing as npt

from pipeline_lib.generation.motion_classes import CLASSES, MAX_RADIUS, SPEEDS, Pose, pose
from pipeline_lib.generation.textures import PATTERNS, SHAPES, Floats, colorize, mask, pattern

STILL = ""
"""How an object moves that does nothing which has a class: it only drifts a little, as all objects do."""
STILL_FRACTION = 0.2
"""Share of the objects that keep another one company and stand still."""
TURNS: dict[str, tuple[str, ...]] = {
    "directions": (),
    "motions": ("rotate_clockwise", "rotate_counterclockwise"),
    "trajectories": ("rock",),
}
"""Classes per family that only turn an object, so that it can do something else at the same time."""
TURNING_FRACTION = 0.3
"""Share of the objects that turn while they do something else, in scenes in which nobody else turns."""


@dataclass(frozen=True)
class MovingObject:
    """One object of a scene.

    Attributes:
        labels: its classes; none if it stands still.
        sprite: float32 (S, S, 4), RGB premultiplied by the opacity, and the opacity.
        sprite_radius: pixels of the sprite that are one unit of the object's outline.
        pose: where it is in each frame.
    """

    labels: tuple[str, ...]
    sprite: Floats
    sprite_radius: float
    pose: Pose


def draw_sprite(family: str, size: float, generator: np.random.Generator) -> tuple[Floats, float]:
    """Draw what an object looks like.

    Args:
        family: of the patterns and shapes.
        size: length of which the object's radius is a share, pixels.
        generator: source of shape, pattern and colors.

    Returns:
        ``sprite`` and ``sprite_radius`` of :class:`MovingObject`.
    """
    patterns, shapes = PATTERNS[family], SHAPES[family]
    radius = int(np.ceil(size * MAX_RADIUS))
    opacity = mask(shapes[generator.integers(len(shapes))], radius)
    kind = patterns[generator.integers(len(patterns))]
    gray = pattern(kind, opacity.shape[0], opacity.shape[1], size * generator.uniform(0.2, 0.3), generator)
    values = (generator.uniform(0.4, 0.6), generator.uniform(0.9, 1.0))
    colors = colorize(gray, generator.random(), generator.uniform(0.5, 0.95), values)
    return np.concatenate([colors * opacity[..., None], opacity[..., None]], axis=2).astype(np.float32), float(radius)


def centers(
    moving: MovingObject, frame: int, shift: npt.NDArray[np.float64], height: int, width: int
) -> list[tuple[float, float]]:
    """Centers of an object in a frame, pixels: those of its copies on the torus that reach into the frame.

    Args:
        moving: the object.
        frame: number of the frame.
        shift: (2,) displacement of the whole picture in x and y, pixels.
        height: of the frame, pixels.
        width: of the frame, pixels.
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
    """An object at ``center`` as float32 (H, W, 4), RGB premultiplied by the opacity, and the opacity."""
    factor = moving.pose.radius[frame] / moving.sprite_radius
    cos, sin = factor * np.cos(moving.pose.angle[frame]), factor * np.sin(moving.pose.angle[frame])
    middle = (moving.sprite.shape[0] - 1) / 2
    matrix = np.array(
        [
            [cos, -sin, center[0] - cos * middle + sin * middle],
            [sin, cos, center[1] - sin * middle - cos * middle],
        ]
    )
    picture = cv2.warpAffine(moving.sprite, matrix, (width, height), flags=cv2.INTER_LINEAR)
    return picture.astype(np.float32, copy=False)


def draw_others(
    family: str,
    first: MovingObject,
    most: int,
    size: float,
    height: int,
    width: int,
    generator: np.random.Generator,
) -> tuple[MovingObject, ...]:
    """Give an object company: several objects, of which each moves in its own way.

    Some do nothing that has a class, and some that go their way also turn, which gives them a second class. All start
    at equal distances along the frame's long side, so that few cover each other; the place of each alone is still
    uniform on the torus.

    Args:
        family: of the classes and textures.
        first: the object that is there already; it keeps its class.
        most: objects of the scene, at most; at least two are there.
        size: length of which an object's radius is a share, pixels.
        height: of the frame, pixels.
        width: of the frame, pixels.
        generator: source of everything that is drawn.
    """
    count = int(generator.integers(2, most + 1))
    free = [label for label in CLASSES[family] if label not in first.labels]
    labels = [first.labels[0], *generator.permutation(free)[: count - 1].tolist()]
    num_frames = len(first.pose.x)
    begin = generator.uniform(0, 1, 2)
    objects = []
    for number, label in enumerate(labels):
        if number and generator.random() < STILL_FRACTION:
            label = STILL
        path = pose(label, num_frames, height, width, SPEEDS[family], generator, size)
        names: tuple[str, ...] = (label,) if label else ()
        turns = TURNS[family]
        turn = turns[generator.integers(len(turns))] if turns else STILL
        if label and turn and generator.random() < TURNING_FRACTION and not set(labels) & set(turns):
            path = replace(path, angle=pose(turn, num_frames, height, width, SPEEDS[family], generator, size).angle)
            names = (label, turn)
        place = begin + generator.uniform(-0.05, 0.05, 2)
        place[0 if width >= height else 1] += number / count
        path = replace(path, x=path.x - path.x[0] + place[0] * width, y=path.y - path.y[0] + place[1] * height)
        sprite, radius = (first.sprite, first.sprite_radius) if not number else draw_sprite(family, size, generator)
        objects.append(MovingObject(names, sprite, radius, path))
    return tuple(objects)

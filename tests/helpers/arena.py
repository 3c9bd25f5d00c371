"""Draw mice and objects in an arena, so that their positions and distances are known exactly."""

import cmath
from collections.abc import Sequence

import cv2
import numpy as np

FLOOR = (150, 150, 110)
OBJECTS = (50 + 40j, 110 + 40j)
OBJECT_RADIUS = 8
NOSE_LENGTH = 14
"""The distance of a mouse's nose from the position that it is drawn at, in pixels."""

Mouse = tuple[complex, float]
"""A position x + iy, and a heading in radians."""


def _pixel(point: complex) -> tuple[int, int]:
    return round(point.real), round(point.imag)


def nose(mouse: Mouse) -> complex:
    """Return the tip of a mouse's nose."""
    position, heading = mouse
    return position + cmath.rect(NOSE_LENGTH, heading)


def draw(
    mice: Sequence[Mouse], shift: complex = 0, texture: float = 0, objects: Sequence[complex] = OBJECTS
) -> np.ndarray:
    """Return a uint8 RGB frame (120, 160, 3). The left object is as bright as the floor, and differs only in color."""
    frame = np.clip(FLOOR + texture * np.random.default_rng(0).standard_normal((120, 160, 1)), 0, 255).astype(np.uint8)
    for center, color in zip(objects, [(215, 135, 10), (35, 80, 150)], strict=True):
        cv2.circle(frame, _pixel(center + shift), OBJECT_RADIUS, color, cv2.FILLED)

    for position, heading in mice:
        shape = np.array([NOSE_LENGTH, 6 + 4j, -4 + 6j, -10 + 3j, -10 - 3j, -4 - 6j, 6 - 4j, -10, -30])
        *body, tail_base, tail_tip = map(_pixel, position + shift + shape * cmath.rect(1, heading))
        cv2.line(frame, tail_base, tail_tip, (70, 55, 40))
        cv2.fillPoly(frame, [np.array(body)], (20, 20, 20))
    return frame


def wander(seed: int, num_frames: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw a mouse that circles one place after another, in the same way wherever it is.

    Returns:
        The frames (num_frames, 120, 160, 3), and whether the nose is at the left object in each of them.
    """
    rng = np.random.default_rng(seed)
    shift = complex(*rng.integers(-4, 5, 2))
    frames = []
    is_exploring = []
    while len(frames) < num_frames:
        for is_at_object in (False, False, True):
            heading = rng.uniform(-2.2, -1)
            target = (
                OBJECTS[0] if is_at_object else rng.choice([OBJECTS[1], complex(*rng.uniform((30, 65), (130, 75)))])
            )
            length = rng.integers(6, 12)
            # A mouse that did not move between its jumps would look like a camera that repeats frames.
            for angle in heading + 0.15 * (np.arange(length) - length / 2):
                frames.append(draw([(target - cmath.rect(NOSE_LENGTH + OBJECT_RADIUS + 2, angle), angle)], shift))
            is_exploring += [is_at_object] * length

    noise = rng.integers(0, 8, (num_frames, 120, 160, 1), np.uint8)
    return np.stack(frames[:num_frames]) + noise, np.array(is_exploring[:num_frames])

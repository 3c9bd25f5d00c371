"""Gray videos of textured ellipses that move at random, on which the motion encoder is trained.

The textures are dead leaves, which have the statistics of natural images (Lee, Mumford and Huang, "Occlusion models for
natural images", IJCV 2001). Sizes, speeds and contrasts are log-uniform, so small, slow and dim objects are common.
"""

from dataclasses import dataclass
from functools import cache

import cv2
import numpy as np

FPS = 14
NUM_TEXTURES = 150
_TEXTURE_SIDE = 192
_CENTER = _TEXTURE_SIDE // 2


def _log_uniform(generator: np.random.Generator, low: float, high: float) -> float:
    return float(np.exp(generator.uniform(np.log(low), np.log(high))))


@cache
def _texture(index: int) -> np.ndarray:
    """Draw overlapping ellipses of power-law sizes, as float32 gray levels with a random contrast and blur."""
    generator = np.random.default_rng(index)
    image = np.full((_TEXTURE_SIDE, _TEXTURE_SIDE), 128, np.uint8)
    radii = 2 / np.sqrt(generator.uniform(0.002, 1, generator.integers(60, 800)))
    for radius in np.sort(radii)[::-1]:
        center = generator.integers(_TEXTURE_SIDE, size=2).tolist()
        axes = (int(radius * generator.uniform(1, 3)), int(radius))
        cv2.ellipse(image, center, axes, generator.uniform(0, 180), 0, 360, [generator.uniform(0, 255)], cv2.FILLED)
    blurred = cv2.GaussianBlur(image.astype(np.float32), (0, 0), generator.uniform(0.5, 1.5))
    return (blurred - 128) * _log_uniform(generator, 0.12, 1) + generator.uniform(50, 200)


@dataclass(frozen=True)
class _Layer:
    """A texture, with its opacity as a second channel if it is an object, and its affine map (T, 2, 3) per frame."""

    pixels: np.ndarray
    matrices: np.ndarray


def _trajectory(generator: np.random.Generator, num_frames: int, start: np.ndarray, speeds: np.ndarray) -> np.ndarray:
    """Return the affine maps (T, 2, 3) of a smooth motion that passes the point ``start`` in the middle frame.

    ``speeds`` are the typical changes per frame of x and y (pixels), the angle (degrees) and the log scale.
    """
    times = np.arange(num_frames)[:, None, None] - num_frames // 2
    frequencies = np.exp(generator.uniform(-3, 0, (4, 2)))
    phases = generator.uniform(0, 2 * np.pi, (4, 2))
    amplitudes = speeds[:, None] * generator.normal(size=(4, 2)) / frequencies
    waves = amplitudes * (np.sin(frequencies * times + phases) - np.sin(phases))
    first_angle = generator.uniform(0, 360)
    matrices = []
    for x, y, angle, log_scale in waves.sum(axis=2):
        matrix = cv2.getRotationMatrix2D((_CENTER, _CENTER), first_angle + angle, np.exp(log_scale))
        matrix[:, 2] += start + np.array([x, y]) - _CENTER
        matrices.append(matrix)
    return np.stack(matrices)


def _sample_limbs(generator: np.random.Generator, num_frames: int, side: int) -> list[_Layer]:
    """Sample a cluster of ellipses, each of which moves and swings about one of its ends."""
    size = side * _log_uniform(generator, 0.025, 0.26)
    speeds = _log_uniform(generator, 0.15, 3.5) * np.array([0.5, 0.5, 4, 0.005])
    middle = side * generator.uniform(0.2, 0.8, 2)
    limbs = []
    for _ in range(generator.integers(1, 6)):
        length = size * generator.uniform(0.5, 1.5)
        axes = (int(length) + 1, int(length * generator.uniform(0.2, 0.8)) + 1)
        mask = np.zeros((_TEXTURE_SIDE, _TEXTURE_SIDE), np.uint8)
        cv2.ellipse(mask, (_CENTER + int(0.7 * length), _CENTER), axes, 0, 0, 360, [255], cv2.FILLED, cv2.LINE_AA)
        pixels = np.dstack([_texture(generator.integers(NUM_TEXTURES)), mask / np.float32(255)])
        joint = middle + size * generator.normal(size=2)
        limbs.append(_Layer(pixels, _trajectory(generator, num_frames, joint, speeds)))
    return limbs


def render_dead_leaves(generator: np.random.Generator, num_frames: int, side: int, camera_moves: bool) -> np.ndarray:
    """Render a random video of one or two clusters of limbs as uint8 (num_frames, side, side).

    Args:
        generator: The source of all randomness.
        num_frames: The video's length.
        side: Its height and width, in pixels.
        camera_moves: Whether the background moves too.
    """
    camera_speed = _log_uniform(generator, 0.1, 2) if camera_moves else 0.0
    camera = _trajectory(generator, num_frames, np.full(2, side / 2), camera_speed * np.array([1, 1, 0.1, 0.003]))
    background = _texture(generator.integers(NUM_TEXTURES))
    limbs = []
    for _ in range(generator.integers(1, 3)):
        limbs += _sample_limbs(generator, num_frames, side)
    frames = []
    for frame in range(num_frames):
        image = cv2.warpAffine(background, camera[frame], (side, side), borderMode=cv2.BORDER_REFLECT)
        for limb in limbs:
            warped = cv2.warpAffine(limb.pixels, limb.matrices[frame], (side, side))
            image += warped[..., 1] * (warped[..., 0] - image)
        frames.append(image)
    return np.stack(frames).clip(0, 255).round().astype(np.uint8)

"""Crop a video from a fixed camera to the square in which it moves."""

from collections.abc import Sequence

import cv2
import numpy as np
import simplejpeg

_SAMPLED_FRAMES, _MAP_SIDE = 32, 48


def motion_map(jpegs: Sequence[bytes]) -> np.ndarray:
    """Return each pixel's standard deviation over time above the noise, in gray levels, at a short side of 48 px."""
    frames = [simplejpeg.decode_jpeg(jpeg, "GRAY") for jpeg in jpegs[:: -(-len(jpegs) // _SAMPLED_FRAMES)]]
    scale = _MAP_SIDE / min(frames[0].shape[:2])
    small = [cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_AREA) for frame in frames]
    deviations = np.std(small, axis=0)
    return np.asarray(np.maximum(deviations - 2 * np.median(deviations) - 1, 0))


def motion_square(motion: np.ndarray, height: int, width: int, fraction: float) -> tuple[slice, slice]:
    """Return the rows and columns of the square around the center of a ``motion_map``, in a frame of this size.

    Its side is ``fraction`` of the short side whatever moves, so that the subject keeps its scale.
    """
    # The root keeps one fast limb from pulling the square off the body. A still video gets its center.
    weights, side, slices = np.sqrt(motion) + 1e-9, round(fraction * min(height, width)), []
    for profile, length in ((weights.sum(axis=1), height), (weights.sum(axis=0), width)):
        center = length * np.average(np.arange(len(profile)) + 0.5, weights=profile) / len(profile)
        start = min(max(round(center - side / 2), 0), length - side)
        slices.append(slice(start, start + side))
    return slices[0], slices[1]


def crop_to_motion(jpegs: Sequence[bytes], fraction: float, quality: int) -> list[bytes]:
    """Crop all JPEG frames of a video to its ``motion_square``."""
    height, width, _, _ = simplejpeg.decode_jpeg_header(jpegs[0])
    square = motion_square(motion_map(jpegs), height, width, fraction)
    crops = (np.ascontiguousarray(simplejpeg.decode_jpeg(jpeg)[square]) for jpeg in jpegs)
    return [simplejpeg.encode_jpeg(crop, quality, colorsubsampling="420") for crop in crops]

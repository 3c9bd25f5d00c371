"""Flow visualization with the Middlebury color wheel (Baker et al. 2007): hue is direction, saturation magnitude."""

from functools import cache

import numpy as np

# Number of hues between adjacent primary and secondary colors, as in Middlebury's colorcode.cpp.
_STEPS = (("red", 15), ("yellow", 6), ("green", 4), ("cyan", 11), ("blue", 13), ("magenta", 6))


@cache
def color_wheel() -> np.ndarray:
    """Return the color wheel as float32 (55, 3) RGB in [0, 1]."""
    corners = {
        "red": (1, 0, 0),
        "yellow": (1, 1, 0),
        "green": (0, 1, 0),
        "cyan": (0, 1, 1),
        "blue": (0, 0, 1),
        "magenta": (1, 0, 1),
    }
    names = [name for name, _ in _STEPS]
    rows = []
    for index, (name, steps) in enumerate(_STEPS):
        start = np.array(corners[name], dtype=np.float32)
        end = np.array(corners[names[(index + 1) % len(names)]], dtype=np.float32)
        rows += [start + (end - start) * (step / steps) for step in range(steps)]
    return np.stack(rows).astype(np.float32)


def flow_to_rgb(flow: np.ndarray, maximum: float | None = None) -> np.ndarray:
    """Convert a flow field to an RGB image. Zero flow is white, and flow beyond ``maximum`` is darkened.

    Args:
        flow: (2, H, W) in pixels.
        maximum: Magnitude at full saturation, in pixels. Defaults to the largest in the field.

    Returns:
        uint8 (H, W, 3) RGB.
    """
    u, v = flow[0].astype(np.float32), flow[1].astype(np.float32)
    magnitude = np.hypot(u, v)
    scale = float(magnitude.max()) if maximum is None else maximum
    radius = magnitude / max(scale, 1e-6)
    wheel = color_wheel()
    # As in colorcode.cpp, the angle of (−u, −v), scaled to [−1, 1], indexes the wheel.
    position = (np.arctan2(-v, -u) / np.pi + 1) / 2 * (len(wheel) - 1)
    lower = np.floor(position).astype(np.int64)
    fraction = (position - lower)[..., None]
    colors = (1 - fraction) * wheel[lower] + fraction * wheel[(lower + 1) % len(wheel)]
    inside = (radius <= 1)[..., None]
    colors = np.where(inside, 1 - radius[..., None] * (1 - colors), colors * 0.75)
    rgb: np.ndarray = np.floor(255 * np.clip(colors, 0, 1)).astype(np.uint8)
    return rgb

"""Layout of a stored motion frame: channels stacked vertically in one grayscale image, padded to whole JPEG blocks.

This is the only code that motion writers and clip readers share, so editing flow code does not invalidate RGB models.
"""

import numpy as np

JPEG_BLOCK = 8


def padded(size: int) -> int:
    """Round ``size`` up to whole JPEG blocks, so that no block spans two channels."""
    return -(-size // JPEG_BLOCK) * JPEG_BLOCK


def unstack_channels(image: np.ndarray, height: int) -> np.ndarray:
    """Convert a uint8 (C · padded(H), W) image to (C, H, W), where H is the unpadded ``height``."""
    return image.reshape(-1, padded(height), image.shape[-1])[:, :height]

"""End-point error (EPE) between optical flow fields."""

import numpy as np


def endpoint_error(flow: np.ndarray, reference: np.ndarray) -> np.ndarray:
    """Compute the per-pixel Euclidean distance between two (…, 2, H, W) flow fields.

    Returns:
        float32 (…, H, W) in pixels.

    Raises:
        ValueError: If the shapes differ or there are not two channels.
    """
    if flow.shape != reference.shape or flow.shape[-3] != 2:
        raise ValueError(f"flow of shapes {flow.shape} and {reference.shape} cannot be compared")
    difference = flow.astype(np.float32) - reference.astype(np.float32)
    return np.hypot(difference[..., 0, :, :], difference[..., 1, :, :])


def summarize(flow: np.ndarray, reference: np.ndarray) -> dict[str, float]:
    """Compute the mean, median and 99th-percentile EPE in pixels, and the fraction of pixels with EPE ≤ 0.1.

    ``reference_magnitude``, the mean magnitude of the reference flow, is included for scale.
    """
    error = endpoint_error(flow, reference)
    return {
        "mean": float(error.mean()),
        "median": float(np.median(error)),
        "p99": float(np.percentile(error, 99)),
        "fraction_within_0.1": float((error <= 0.1).mean()),
        "reference_magnitude": float(np.hypot(reference[..., 0, :, :], reference[..., 1, :, :]).mean()),
    }

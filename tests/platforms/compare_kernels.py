"""Record the outputs of the motion encoder and TV-L1 on one machine, and compare another machine's outputs to them."""

import argparse
import platform

import cv2
import numpy as np
import torch

from flowdistill import compute_flow
from pipeline_lib.models.motion_encoder import load_motion_features


def moving_texture() -> np.ndarray:
    """Return uint8 gray frames (16, 96, 128) of a texture that moves one pixel left and one up in every frame."""
    noise = np.random.default_rng(0).integers(0, 256, (28, 36), dtype=np.uint8)
    texture = cv2.resize(noise, None, fx=4, fy=4)
    return np.stack([texture[step : step + 96, step : step + 128] for step in range(16)])


def motion_features(frames: np.ndarray) -> np.ndarray:
    pairs = torch.from_numpy(frames.reshape(8, 2, 96, 128))
    return load_motion_features()(pairs)["plain"].numpy()


def tvl1_flow(frames: np.ndarray) -> np.ndarray:
    rgb = np.repeat(frames[:2, :48, :64, None], 3, axis=-1)
    return compute_flow(rgb, "tvl1", device="cpu").numpy()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("action", choices=["record", "compare"])
    parser.add_argument("file", help="the .npz file with the input frames and the reference outputs")
    options = parser.parse_args()
    torch.set_num_threads(1)

    if options.action == "record":
        frames = moving_texture()
        np.savez(options.file, frames=frames, features=motion_features(frames), flow=tvl1_flow(frames))
        return

    reference = np.load(options.file)
    features = motion_features(reference["frames"])
    relative_error = np.linalg.norm(features - reference["features"]) / np.linalg.norm(reference["features"])
    print(f"motion encoder on {platform.machine()}: relative L2 error {relative_error:.1e}", flush=True)
    assert relative_error < 1e-4

    # TV-L1 amplifies rounding errors at single pixels. On this input, x86 code with and without FMA and AVX differs by
    # 0.007 px on average, and by up to 0.9 px.
    distances = np.linalg.norm(tvl1_flow(reference["frames"]) - reference["flow"], axis=1)
    print(f"TV-L1 on {platform.machine()}: endpoint error {distances.mean():.4f} px, at most {distances.max():.2f} px")
    assert distances.mean() < 0.03


if __name__ == "__main__":
    main()

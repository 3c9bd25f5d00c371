"""Record the outputs of the motion encoder and of TV-L1 on one machine, and compare another machine with them."""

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
    kernels = {"motion_encoder": motion_features, "tvl1": tvl1_flow}
    torch.set_num_threads(1)

    if options.action == "record":
        frames = moving_texture()
        np.savez(options.file, frames=frames, **{name: kernel(frames) for name, kernel in kernels.items()})
        return

    reference = np.load(options.file)
    for name, kernel in kernels.items():
        difference = kernel(reference["frames"]) - reference[name]
        relative_error = np.linalg.norm(difference) / np.linalg.norm(reference[name])
        print(
            f"{name} on {platform.machine()}: largest difference {np.abs(difference).max():.1e}, "
            f"relative L2 error {relative_error:.1e}",
            flush=True,
        )
        assert relative_error < 1e-3


if __name__ == "__main__":
    main()

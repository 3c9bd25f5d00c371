"""Tiny videos of a square that rises or falls, and `flowdistill fit` on them, without media or network."""

import os
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import av
import cv2
import forkserver
import numpy as np

CLASSES = ("fall", "rise")


def square_frames(label: str, seed: int, color: tuple[int, int, int] = (230, 230, 230)) -> np.ndarray:
    """Render 12 frames, uint8 (12, 72, 96, 3). Only the direction depends on the label."""
    rng = np.random.default_rng([seed, CLASSES.index(label)])
    background = cv2.resize(rng.integers(20, 180, (9, 12, 3), dtype=np.uint8), (96, 72))
    square = (rng.uniform(0.6, 1, (16, 16, 1)) * color).astype(np.uint8)
    left = rng.integers(20, 60)
    frames = np.stack([background] * 12)
    for step, frame in enumerate(frames):
        frame[16 + 2 * step : 32 + 2 * step, left : left + 16] = square
    return frames if label == "fall" else frames[::-1].copy()


def write_video(path: Path, frames: np.ndarray, fps: int = 15) -> Path:
    """Encode uint8 RGB frames (T, H, W, 3) without quantization, which would depend on the CPU."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with av.open(path, "w") as video:
        # The encoding is lossless, so the fastest preset gives the same pixels.
        options = {"qp": "0", "preset": "ultrafast", "threads": "1"}
        stream = video.add_stream("libx264", fps, options, width=frames.shape[2], height=frames.shape[1])
        for frame in frames:
            video.mux(stream.encode(av.VideoFrame.from_ndarray(frame)))
        video.mux(stream.encode())
    return path


def write_clips(folder: Path, seeds: range) -> None:
    """Write one video per class and seed into a folder per class."""
    for label in CLASSES:
        for seed in seeds:
            write_video(folder / label / f"{label}{seed:02d}x.mp4", square_frames(label, seed))


def flowdistill(folder: Path, *words: str) -> str:
    """Run a command that must succeed in a folder, and return what it prints."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    command = [forkserver.python(), "-m", "flowdistill", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout + done.stderr


def start_fit(labels: Any, output: str | Path | None = None, **options: Any) -> Path:
    """Call `fit`, interrupt it before it loads any encoder, and return the run, which has stored its options."""
    from flowdistill import fit

    with (
        patch("flowdistill.fitting.fit.with_encoders", lambda spec, *_, **__: spec),
        patch("flowdistill.fitting.fit.extract_features", side_effect=KeyboardInterrupt),
        suppress(KeyboardInterrupt),
    ):
        fit(labels, output, **{"cores": 1} | options)
    return Path(output or labels)

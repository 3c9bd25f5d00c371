"""Derive harder recordings from the rendered `novel_object` trials, for benchmarks/timeline.py.

- `novel_object_rough` adds a textured floor, uneven light, the mouse's shadow and sensor noise, and shifts the camera
  by 3% of the frame in a different direction in each trial.
- `novel_object_pairs` puts the mice of two trials into one arena. An object is explored if either mouse explores it.
"""

import itertools
from collections.abc import Iterable, Iterator
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import pandas as pd

from flowdistill.inference.events import Span, merge_spans

FPS = 12.5
HEIGHT = 240
WIDTH = 320
SHIFT = 0.03
NOISE = 6.0
"""The standard deviation of the sensor noise, in gray levels."""
TEXTURE = {2: 0.08, 6: 0.08, 24: 0.05}
"""The relative contrast of the floor's texture at each scale, in pixels."""
SHADOW_OFFSET = (5, 7)
SHADOW_DEPTH = 0.35


def read_frames(path: Path) -> Iterator[np.ndarray]:
    """Yield the uint8 RGB frames of a video."""
    with av.open(path) as container:
        for frame in container.decode(video=0):
            yield frame.to_ndarray(format="rgb24")


def write_frames(path: Path, frames: Iterable[np.ndarray]) -> None:
    """Write uint8 RGB frames as H.264."""
    with av.open(path, "w") as container:
        stream = container.add_stream("libx264", Fraction(FPS), options={"crf": "23", "preset": "ultrafast"})
        stream.width = WIDTH
        stream.height = HEIGHT
        for frame in frames:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(frame)))
        container.mux(stream.encode())


def shifted(frame: np.ndarray, fraction: float, angle: float) -> np.ndarray:
    """Move a frame by a fraction of its size, in the direction of an angle in radians."""
    matrix = np.array([[1, 0, fraction * WIDTH * np.cos(angle)], [0, 1, fraction * HEIGHT * np.sin(angle)]])
    return cv2.warpAffine(
        frame, matrix.round(), (WIDTH, HEIGHT), flags=cv2.INTER_NEAREST, borderMode=cv2.BORDER_REFLECT
    )


def roughen(frames: Iterable[np.ndarray], seed: int) -> Iterator[np.ndarray]:
    """Yield the frames of one trial of `novel_object_rough`. The floor and the light are the same in all trials."""
    floor_rng = np.random.default_rng(0)
    texture = np.zeros((HEIGHT, WIDTH), np.float32)
    for scale, contrast in TEXTURE.items():
        cells = floor_rng.standard_normal((HEIGHT // scale, WIDTH // scale), np.float32)
        texture += contrast * cv2.resize(cells, (WIDTH, HEIGHT), interpolation=cv2.INTER_CUBIC)
    is_shaded = np.arange(WIDTH) / WIDTH + np.arange(HEIGHT)[:, None] / HEIGHT > 1.1
    light = cv2.GaussianBlur(1 - 0.25 * is_shaded.astype(np.float32), (0, 0), 12)

    rng = np.random.default_rng(seed)
    angle = rng.uniform(0, 2 * np.pi)
    # Each frame gets a random crop of this noise, which is much faster than drawing new noise.
    noise = rng.normal(0, NOISE, (2 * HEIGHT, 2 * WIDTH, 3)).round().astype(np.int16)
    for frame in frames:
        floor_color = frame[-1, -1].astype(float)
        is_floor = cv2.inRange(frame, floor_color - 16, floor_color + 16) > 0
        is_mouse = (cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) < 45).astype(np.float32)
        shadow = cv2.blur(np.roll(is_mouse, SHADOW_OFFSET, axis=(0, 1)), (7, 7))
        gain = light * (1 + is_floor * (texture - SHADOW_DEPTH * shadow))
        lit = cv2.multiply(frame, cv2.merge([gain] * 3), dtype=cv2.CV_8U)

        top, left = rng.integers([HEIGHT, WIDTH])
        yield cv2.add(shifted(lit, SHIFT, angle), noise[top : top + HEIGHT, left : left + WIDTH], dtype=cv2.CV_8U)


def add_mouse(frames: Iterable[np.ndarray], other_trial: Path) -> Iterator[np.ndarray]:
    """Yield frames into which the mouse of another trial has been pasted."""
    sample = list(itertools.islice(read_frames(other_trial), 0, None, 100))
    empty = cv2.cvtColor(np.median(sample, axis=0).astype(np.uint8), cv2.COLOR_RGB2GRAY)
    for frame, other in zip(frames, read_frames(other_trial), strict=True):
        is_mouse = cv2.subtract(empty, cv2.cvtColor(other, cv2.COLOR_RGB2GRAY)) > 30
        yield cv2.copyTo(other, is_mouse.view(np.uint8), frame)


def make_rough(listing: Path, folder: Path) -> pd.DataFrame:
    """Write the recordings of `novel_object_rough` into a folder, and return their events."""
    events = pd.read_csv(listing)
    for seed, path in enumerate(events["path"].unique()):
        write_frames(folder / Path(path).name, roughen(read_frames(listing.parent / path), seed))
    return events.assign(path=[Path(path).name for path in events["path"]])


def make_pairs(listing: Path, folder: Path) -> pd.DataFrame:
    """Write the recordings of `novel_object_pairs` into a folder, and return their events."""
    events = pd.read_csv(listing)
    paths = sorted(events["path"].unique())
    rows = []
    for first, second in zip(paths[::2], paths[1::2], strict=True):
        name = Path(first).name
        write_frames(folder / name, add_mouse(read_frames(listing.parent / first), listing.parent / second))
        for label, labeled in events[events["path"].isin([first, second])].groupby("label"):
            for start, end in merge_spans(map(Span, labeled["start"], labeled["end"])):
                rows.append({"path": name, "label": label, "start": start, "end": end, "group": Path(name).stem})
    return pd.DataFrame(rows)


VARIANTS = {"novel_object_rough": make_rough, "novel_object_pairs": make_pairs}

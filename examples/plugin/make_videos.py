"""Write 48 videos of a drifting texture, and their index, to ``data/``."""

import json
from pathlib import Path

import av
import numpy as np

DIRECTIONS = {"left": (0, -1), "right": (0, 1), "up": (-1, 0), "down": (1, 0)}

folder = Path("data")
folder.mkdir(exist_ok=True)
rng = np.random.default_rng(0)
with open(folder / "index.jsonl", "w") as index:
    for direction, (dy, dx) in DIRECTIONS.items():
        for i in range(12):
            name = f"{direction}_{i}.mp4"
            texture = rng.integers(0, 256, (8, 8, 3), dtype=np.uint8).repeat(4, axis=0).repeat(4, axis=1)
            with av.open(folder / name, "w") as container:
                stream = container.add_stream("mpeg4", rate=25, width=32, height=32)
                for t in range(10):
                    frame = np.roll(texture, (t * dy, t * dx), axis=(0, 1))
                    container.mux(stream.encode(av.VideoFrame.from_ndarray(frame, format="rgb24")))
                container.mux(stream.encode())
            entry = {"file": name, "direction": direction, "subset": "train" if i < 9 else "validation"}
            print(json.dumps(entry), file=index)

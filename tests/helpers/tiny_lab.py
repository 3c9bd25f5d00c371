"""A tiny dataset and experiment whose jobs run in the test's process."""

import copy
from pathlib import Path
from typing import Any

import numpy as np
from documents import merge

from pipeline_lib.orchestration.plan import Plan, load_plan

SETTINGS = {
    "frame_formats": {"short64_native": {"short_side": 32}},
    "motions": {"mine": {"method": "farneback", "bound": 8.0}},
    "recipes": {
        "mine": {
            "schedule": {"name": "step", "lr": 0.01, "milestones": [1], "gamma": 0.1},
            "source": "A test",
            "optimizer": {"name": "sgd"},
            "steps": 2,
            "global_batch_size": 2,
            "precise_bn_batches": 0,
            "sampling": {"num_frames": 8, "crop": 32, "short_side": [32, 32]},
            "save_every": 1,
        }
    },
    "experiments": {
        "teacher_demo": {
            "dataset": "mine",
            "motion": "mine",
            "recipe": "mine",
            "model": {"options": {"depth_multiplier": 0.0625}},
        }
    },
}
ROWS = {f"{subset}{index}": ("ab"[index % 2], subset) for subset in ("train", "validation") for index in range(4)}


class Lab:
    """A dataset of uncompressed videos, and a flow teacher that is trained on it."""

    def __init__(self, repository: Path, folder: Path) -> None:
        self.repository = repository
        self.folder = folder
        (folder / "videos").mkdir()
        for seed, name in enumerate([*ROWS, "new"]):
            self.render_video(name, seed)
        self.write_list(ROWS)

    def render_video(self, name: str, seed: int) -> None:
        texture = np.random.default_rng(seed).integers(0, 256, (48, 32), np.uint8)
        frames = [b"FRAME\n" + np.roll(texture, shift, axis=1).tobytes() for shift in range(10)]
        header = b"YUV4MPEG2 W32 H32 F25:1 Ip A1:1 C420jpeg\n"
        (self.folder / "videos" / f"{name}.mp4").write_bytes(header + b"".join(frames))

    def write_list(self, rows: dict[str, tuple[str, str]]) -> None:
        lines = [f"{name}.mp4,{label},{subset}\n" for name, (label, subset) in rows.items()]
        (self.folder / "list.csv").write_text("".join(["path,label,subset\n", *lines]))

    def plan(self, *edits: dict[str, Any]) -> Plan:
        return load_plan(self.repository, changes=self.changes(*edits), requested=["teacher_demo"])

    def changes(self, *edits: dict[str, Any]) -> dict[str, Any]:
        dataset = {
            "format": "table",
            "annotations": {"train": str(self.folder / "list.csv")},
            "videos": [str(self.folder / "videos")],
            "num_shards": 2,
            "horizontal_flip": "forbidden",
        }
        changes = copy.deepcopy(SETTINGS) | {"output": str(self.folder / "output"), "datasets": {"mine": dataset}}
        for edit in edits:
            merge(changes, copy.deepcopy(edit))
        return changes

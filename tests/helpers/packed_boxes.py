"""A small packed detection dataset of squares with exact boxes, whose color and flow indicate their class."""

from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
from packed_set import FRAME_FORMAT, PackedSet, jpeg, motion_jpeg, tiny_training

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.motion.quantize import Quantization
from pipeline_lib.video.shards import ShardPart

COLORS = {"blue": (30, 60, 230), "green": (40, 220, 60), "red": (230, 50, 40)}
FLOW = {"blue": (3.0, 0.0), "green": (-3.0, 0.0), "red": (0.0, 3.0)}
SIDE = 16


def make_packed_boxes(
    root: Path,
    name: str = "scenes",
    num_train: int = 8,
    num_validation: int = 4,
    num_frames: int = 10,
    shape: tuple[int, int] = (36, 64),
    seed: int = 0,
) -> PackedSet:
    """Write videos ``f000``, … with a keyframe on every second frame.

    The first keyframe is excluded and the last one is empty. A third, gray square has a box but no class.
    """
    layout, random = Layout(root), np.random.default_rng(seed)
    height, width = shape
    parts = {shard: ShardPart(layout.frames(name, "short36", shard), "test") for shard in shard_names(2)}
    motion = {shard: ShardPart(layout.motion(name, "short36", "exact", shard), "test") for shard in shard_names(2)}
    videos, keyframes, boxes = [], [], []
    for number in range(num_train + num_validation):
        id, shard = f"f{number:03d}", shard_names(2)[number % 2]
        labels = [str(label) for label in random.choice(list(COLORS), 2)] + [""]
        tops = random.integers(0, height - SIDE, 3)
        lefts = [int(random.integers(index * width // 3, (index + 1) * width // 3 - SIDE + 1)) for index in range(3)]
        background = random.integers(0, 60, (*shape, 3)).astype(np.uint8)
        frames, flows = [], []
        for t in range(num_frames):
            image, flow = background.copy(), np.zeros((*shape, 2), np.float32)
            for label, top, left in zip(labels, tops.tolist(), lefts, strict=True):
                there = t < num_frames - 2
                if there:
                    image[top : top + SIDE, left : left + SIDE] = COLORS.get(label, (128, 128, 128))
                    flow[top : top + SIDE, left : left + SIDE] = FLOW.get(label, (0.0, 0.0))
                if there and t % 2 == 0:
                    corners = (left / width, top / height, (left + SIDE) / width, (top + SIDE) / height)
                    boxes.append((id, float(t), *corners, label, -1))
            frames.append(jpeg(image))
            flows.append(motion_jpeg(flow, 4.0))
            if t % 2 == 0:
                status = "excluded" if t == 0 else "empty" if t >= num_frames - 2 else "labeled"
                keyframes.append((id, float(t), status, t / 25.0))
        parts[shard].append(id, frames, *shape, 25.0)
        motion[shard].append(id, flows, *shape, 25.0)
        known = sorted(set(labels) - {""})
        subset = "train" if number < num_train else "validation"
        videos.append({"id": id, "labels": known, "subset_1": subset, "shard": shard, "status": "accepted"})
    stored = {"bound": 4.0, "quantization": Quantization(("u", "v"), 4.0).attributes()}
    for written, parameters in ((parts, {"frames": FRAME_FORMAT}), (motion, stored)):
        for part in written.values():
            part.finish({"digest": "test", "parameters": parameters}, sorted(part.done))
    boxes = [box for box in boxes if box[1] != 0.0]
    layout.manifest_folder(name).mkdir(parents=True, exist_ok=True)
    write_table(layout.manifest(name), pa.Table.from_pandas(pd.DataFrame(videos)))
    tables = (
        (layout.keyframes(name), keyframes, ["id", "time", "status", "seconds"]),
        (layout.boxes(name), boxes, ["id", "time", "x1", "y1", "x2", "y2", "label", "person"]),
    )
    for path, rows, columns in tables:
        write_table(path, pa.Table.from_pandas(pd.DataFrame(rows, columns=columns)))
    write_checked_json(layout.summary(name), {"classes": sorted(COLORS), "digest": "test"})
    return PackedSet(root, name, 2)


def tiny_detector(packed: PackedSet, **changes: object) -> TrainingSpec:
    """Build a spec like ``tiny_training`` with a detection head. Changes to ``objective`` are merged too."""
    objective = {"name": "detection", "endpoint": "res3", **changes.pop("objective", {})}  # type: ignore[dict-item]
    sampling = {"num_frames": 2, "crop": 32, "short_side": [36, 40], "pad_mode": "clamp"}
    recipe = {"dropout": 0.0, **changes.pop("recipe", {})}  # type: ignore[dict-item]
    recipe["sampling"] = sampling | recipe.get("sampling", {})
    model = {"name": "slow_r50", "options": {"depth": 18, "width": 8}}
    return tiny_training(packed, **{"objective": objective, "recipe": recipe, "model": model, **changes})

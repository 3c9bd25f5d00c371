"""Build a tiny output root for tests, with a manifest, frame and motion shards, and runs with random weights."""

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import simplejpeg
import torch

from pipeline_lib.artifacts.checksums import digest, write_checked_json
from pipeline_lib.artifacts.layout import Layout, shard_names
from pipeline_lib.artifacts.provenance import artifact_digest, artifacts_digest, companion_digests
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.objective_registry import Objective
from pipeline_lib.config.objectives import Classification, Distillation
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.training import OptimizerConfig, Recipe, SamplingConfig, Schedule
from pipeline_lib.models.build import build_network
from pipeline_lib.models.io import save_weights
from pipeline_lib.video.content import write_shard_list
from pipeline_lib.video.ffmpeg import ffmpeg_executable
from pipeline_lib.video.shards import ShardPart

CLASSES = ("abseiling", "air drumming", "flipping a pancake")
NUM_SHARDS = 2
HEIGHT, WIDTH = 40, 52
CROP = 32


def frames_of(seed: int, num_frames: int, height: int, width: int) -> np.ndarray:
    """Generate smooth random frames (T, H, W, 3), which JPEG compression barely changes."""
    coarse = np.random.default_rng(seed).uniform(0, 255, size=(num_frames, 3, 5, 6)).astype(np.float32)
    fine = torch.nn.functional.interpolate(torch.from_numpy(coarse), (height, width), mode="bicubic").clamp(0, 255)
    return np.ascontiguousarray(fine.permute(0, 2, 3, 1).numpy().astype(np.uint8))


def write_video(frames: np.ndarray, fps: float, path: Path) -> None:
    """Write uint8 (T, H, W, 3) frames as a lossless Matroska video."""
    command = [ffmpeg_executable(), "-nostdin", "-v", "error", "-y", "-f", "rawvideo", "-pix_fmt", "rgb24"]
    command += ["-video_size", f"{frames.shape[2]}x{frames.shape[1]}", "-framerate", str(fps), "-i", "pipe:0"]
    command += ["-codec:v", "ffv1", "-pix_fmt", "bgr0", "-f", "matroska", str(path)]
    subprocess.run(command, input=frames.tobytes(), check=True)


def make_tree(root: Path, num_videos: int = 8, motion: bool = False) -> Layout:
    """Write the dataset ``tiny``. Half of its videos are for training and half for validation, and one is portrait."""
    layout = Layout(root)
    names = shard_names(NUM_SHARDS)
    rows: list[dict[str, Any]] = [
        {
            "id": f"v{index:02d}",
            "path": f"v{index:02d}.mp4",
            "labels": [CLASSES[index % 3]],
            "subset_1": "train" if index < num_videos // 2 else "validation",
            "shard": names[index % NUM_SHARDS],
            "status": "accepted",
            "reason": "",
            "group": "",
            "num_frames": 12 + index,
        }
        for index in range(num_videos)
    ]
    rows.append(rows[0] | {"id": "gone", "path": "", "subset_1": "validation", "status": "missing", "reason": "absent"})
    rows.append(rows[0] | {"id": "torn", "subset_1": "validation", "status": "rejected", "reason": "1 frame"})
    layout.manifest_folder("tiny").mkdir(parents=True)
    write_table(layout.manifest("tiny"), pa.Table.from_pandas(pd.DataFrame(rows)))
    split = {"check": "split", "level": "warning", "found": "Groups <leak>.", "num_videos": 3, "done": "Nothing."}
    summary: dict[str, Any] = {
        "findings": [split],
        "classes": list(CLASSES),
        "digest": digest(rows),
        "provenance": {
            "stage": "manifest",
            "digest": "m" * 64,
            "content": digest(rows),
            "inputs": {"train.csv": "a" * 64},
            "counts": {"accepted": num_videos, "missing": 1, "rejected": 1},
        },
        "counts": {"validation": {"accepted": num_videos - num_videos // 2, "rejected": 1, "missing": 1}},
    }
    write_checked_json(layout.summary("tiny"), summary)
    for number, name in enumerate(names):
        chosen = [row for row in rows if row["shard"] == name and row["status"] == "accepted"]
        ids = [str(row["id"]) for row in chosen]
        shard_list = layout.shard_list("tiny", name)
        write_shard_list(shard_list, "tiny", name, chosen)
        record = {
            "stage": "extract_frames",
            "digest": f"frames {number}",
            "parameters": {"frames": {"short_side": HEIGHT}},
            "inputs": {layout.key(shard_list): artifact_digest(shard_list)},
            "versions": {"ffmpeg": "7.0"},
        }
        part = ShardPart(layout.frames("tiny", "small", name), "x")
        flow_part = ShardPart(layout.motion("tiny", "small", "tvl1", name), "x") if motion else None
        for row in chosen:
            index = int(str(row["id"])[1:])
            height, width = (WIDTH, HEIGHT) if index == num_videos - 1 else (HEIGHT, WIDTH)
            count = 12 + index
            frames = frames_of(index, count, height, width)
            encoded = [simplejpeg.encode_jpeg(frame, quality=95, colorsubsampling="444") for frame in frames]
            part.append(str(row["id"]), encoded, height, width, 25.0)
            if flow_part is not None:
                half = -(-height // 8) * 8
                planes = np.full((2 * half, width, 1), 128, dtype=np.uint8)
                planes[:height] += 10 + index
                planes[half:] -= 20
                jpeg = simplejpeg.encode_jpeg(planes, quality=95, colorspace="GRAY", colorsubsampling="Gray")
                flow_part.append(str(row["id"]), [jpeg] * count, height, width, 25.0)
        part.finish(record, ids)
        if flow_part is not None:
            quantization = {"channels": ["u", "v"], "bound": 20.0, "zero": 128, "scale": 127, "unit": "px"}
            parameters = {"bound": 20.0, "quantization": quantization, "motion": {"method": "tvl1"}}
            frames_shard = layout.frames("tiny", "small", name)
            inputs = {layout.key(frames_shard): artifact_digest(frames_shard)}
            record = {"stage": "extract_motion", "digest": f"motion {number}", "parameters": parameters}
            flow_part.finish(record | {"inputs": inputs, "versions": {}}, ids)
    return layout


def training_spec(
    experiment: str,
    modality: str = "rgb",
    seed: int = 0,
    objective: Objective | None = None,
    stage: str = "train_baseline",
    teacher: TrainingSpec | None = None,
) -> TrainingSpec:
    """Build a training spec on the dataset ``tiny``."""
    return TrainingSpec(
        experiment=experiment,
        stage=stage,
        split=1,
        seed=seed,
        dataset="tiny",
        horizontal_flip="allowed",
        num_shards=NUM_SHARDS,
        frame_format="small",
        modality=modality,
        motion="tvl1" if modality == "flow" else None,
        motion_kind=None,
        model=ModelConfig(name="s3dg_slim", options={"depth_multiplier": 0.1}),
        recipe=Recipe(
            source="test",
            optimizer=OptimizerConfig(),
            schedule=Schedule(lr=0.1),
            steps=2,
            global_batch_size=2,
            sampling=SamplingConfig(num_frames=8, crop=CROP, short_side=(HEIGHT, HEIGHT)),
        ),
        objective=objective or (Distillation() if teacher else Classification()),
        teacher=teacher,
        init_from="random",
        hardware=Hardware(device="cpu", num_threads=1),
    )


def with_tiny_model(spec: TrainingSpec) -> TrainingSpec:
    """Replace the model of a spec with one that is much faster to build, for tests that never run it."""
    return spec.model_copy(update={"model": ModelConfig(name="r3d_18", options={"width": 2})})


def make_run(layout: Layout, spec: TrainingSpec, classes: Sequence[str] = CLASSES) -> torch.nn.Module:
    """Save random weights and a training log as a run, and return the network in eval mode."""
    torch.manual_seed(sum(spec.experiment.encode()) + spec.seed)
    network = build_network(spec.model, len(classes), spec.modality)
    for module in network.modules():
        if isinstance(module, torch.nn.BatchNorm3d):
            # With the initial BatchNorm statistics, the activations shrink layer by layer until all logits are equal.
            module.running_var.fill_(1e-3)  # type: ignore[union-attr]
    # Make the logits differ clearly between clips.
    parameters = dict(network.named_parameters())
    parameters[[name for name in parameters if name.endswith("weight")][-1]].data.mul_(40)
    folder = layout.experiment(spec.experiment, str(spec.split), str(spec.seed))
    shards = layout.frames("tiny", "small", "*")
    if spec.modality == "flow":
        shards = layout.motion("tiny", "small", "tvl1", "*")
    summary = layout.summary("tiny")
    inputs = {layout.key(shards): artifacts_digest(sorted(shards.parent.glob(shards.name)))}
    if spec.init_from != "random":
        source = layout.start(spec.init_from)
        inputs[layout.key(source)] = artifact_digest(source)
    lines = [{"step": step, "total": 2.0 / step, "lr": 0.1} for step in range(1, 9)]
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    config = InferenceConfig.from_training(spec, classes, {"short_side": HEIGHT})
    save_weights(
        folder / "weights.safetensors",
        network.state_dict(),
        {
            "specification": spec.model_dump(mode="json"),
            "config": config.model_dump(mode="json"),
            "provenance": {
                "stage": spec.stage,
                "digest": "t" * 64,
                "inputs": inputs,
                "beside": {layout.key(summary): artifact_digest(summary)} if summary.exists() else {},
                "version": "0.1.0",
                "code": {"version": 1, "edits": {}},
                "versions": {"torch": torch.__version__},
                **companion_digests([folder / "metrics.jsonl"]),
            },
        },
    )
    return network.eval()

"""Compute the frozen features of one frames shard with a pretrained backbone."""

import time
from pathlib import Path

import numpy as np
import pyarrow as pa
import torch

from pipeline_lib.artifacts.journal import Journal
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest, distribution_versions, torch_versions
from pipeline_lib.artifacts.sealing import file_digest
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.data.loading.batches import normalize_rgb
from pipeline_lib.data.video.shards import Shard
from pipeline_lib.fit.model import rgb_clips, whole_frames
from pipeline_lib.inference.video import JpegVideo
from pipeline_lib.models.backbone import Backbone
from pipeline_lib.models.pretrained.hub import local_files
from pipeline_lib.utils.device import choose_device


def embed(name: str, frames: Path, output: Path, device: str, num_threads: int) -> None:
    """Write a table with each video's ``id`` and float32 ``features``, resuming after the last finished video.

    Args:
        name: The backbone, as ``Backbone`` takes it.
        frames: A frames shard.
        output: The ``.parquet`` file.
        device: ``auto``, ``cpu`` or ``cuda``.
        num_threads: CPU threads, which determine the rounding.
    """
    torch.set_num_threads(num_threads)
    torch_device, shard = choose_device(device), Shard(frames)
    inputs = {frames: content_digest(frames)} | {path: file_digest(path) for path in local_files(name)}
    versions = torch_versions(torch_device.type) | distribution_versions(["transformers", "timm"])
    with Stage("embed", [__name__], output) as stage:
        if stage.reuse({"backbone": name}, inputs, versions):
            return
        backbone = Backbone(name).to(torch_device).eval()
        _, num_frames, side, _ = backbone.clip_shape
        sampling, seconds = whole_frames(num_frames, side), []
        with (
            Journal(output, stage.record["digest"]) as journal,
            Progress(f"features {output.stem}", len(shard.videos), "videos", journal.num_resumed) as progress,
            torch.inference_mode(),
        ):
            for position, video in list(enumerate(shard.videos))[journal.num_resumed :]:
                start = time.perf_counter()
                jpegs = [bytes(jpeg) for jpeg in shard.read(position, 0, video.num_frames)]
                clip = rgb_clips(JpegVideo.from_jpegs(jpegs, video.fps), sampling).to(torch_device)
                journal.append({"id": video.id}, [backbone(normalize_rgb(clip)).cpu().numpy().tobytes()])
                seconds.append(time.perf_counter() - start)
                progress.advance()
            ids = [video.id for video in shard.videos]
            features = np.split(np.fromfile(journal.blob, np.float32), len(ids)) if ids else []
            table = pa.table({"id": pa.array(ids, pa.string()), "features": pa.array(features, pa.list_(pa.float32()))})
            preprocessing = {"sampling": sampling.model_dump(), "frame_format": shard.record["parameters"]["frames"]}
            write_table(output, table, stage.record | preprocessing)
            journal.remove()
        stage.finish({"videos": len(ids), "seconds_per_video": float(np.median(seconds)) if seconds else None})

"""Precompute per-frame motion strength for each motion shard, so clip sampling needs no decoding.

MoDist (section 3.1) samples motion clips only from frames whose mean motion, Σ P_i / K, exceeds a threshold γ (0.02 in
section 4.1). We store the mean of |value| / bound over pixels and channels, in [0, 1], and
``pipeline_lib.objectives.modist.views`` multiplies it by the bound. The table does not depend on γ, so changing the
threshold needs no recomputation.
"""

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.stage_modules import STRENGTH
from pipeline_lib.motion.quantize import Quantization, decode_image
from pipeline_lib.video.shards import Shard


def frame_strength(quantized: np.ndarray, quantization: Quantization) -> float:
    """Return the mean of |value| / bound for a uint8 (C, H, W) motion frame, in [0, 1]."""
    return float(np.abs(quantization.normalize(quantized)).mean(dtype=np.float64))


def measure_strength(motion: Path, output: Path) -> dict[str, Any]:
    """Write the columns ``id`` and ``strength`` (float32 per frame). Return counts, or nothing if it is up to date."""
    with Stage("motion_strength", STRENGTH, output) as stage:
        shard = Shard(motion)
        quantization = Quantization.from_record(shard.record)
        if stage.reuse(
            {"measure": "mean of |value| / bound over pixels and channels", "quantization": quantization.attributes()},
            {motion: artifact_digest(motion)},
            distribution_versions(["numpy", "simplejpeg"]),
        ):
            return {}

        ids = []
        strengths = []
        with Progress(f"motion strength {motion.parent.name}", len(shard.videos), "videos") as progress:
            for position, video in enumerate(shard.videos):
                frames = [decode_image(jpeg, video.height) for jpeg in shard.read(position, 0, video.num_frames)]
                ids.append(video.id)
                strengths.append(np.array([frame_strength(frame, quantization) for frame in frames], np.float32))
                progress.advance()

        columns = {"id": pa.array(ids, pa.string()), "strength": pa.array(strengths, pa.list_(pa.float32()))}
        write_table(output, pa.table(columns), stage.record)
        metrics = {"videos": len(ids), "frames": sum(map(len, strengths))}
        stage.finish(metrics)
        return metrics

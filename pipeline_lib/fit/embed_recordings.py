"""Compute the frozen features along recordings, and keep them by content, so that no change of labels decodes."""

from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import cv2
import pyarrow as pa

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import content_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import write_table
from pipeline_lib.config.fusions import MOTION_WEIGHTS
from pipeline_lib.config.job_specs import EmbeddingSpec
from pipeline_lib.data.manifest.content import read_shard_list, videos_digest
from pipeline_lib.data.video.recording import Arrays, StoredSteps, VideoReader
from pipeline_lib.models.pretrained import hub
from pipeline_lib.utils.storage import as_path, local_copy

if TYPE_CHECKING:
    from pipeline_lib.models.timeline import WindowEncoder


def _load_encoder(spec: EmbeddingSpec) -> "WindowEncoder":
    # A job whose recordings are all known does not import torch.
    import torch

    from pipeline_lib.models.timeline import WindowEncoder
    from pipeline_lib.utils.device import choose_device

    torch.set_num_threads(spec.num_threads)
    cv2.setNumThreads(1)
    device = choose_device("cpu" if spec.backbone and spec.int8 else spec.device)
    return WindowEncoder(spec.backbone, spec.int8).to(device)


def embed_recordings(spec: EmbeddingSpec, shard_list: Path, output: Path) -> None:
    """Compute the features that a shard's recordings lack, and write the table of their ``features`` keys."""
    assert spec.window is not None
    entries = read_shard_list(shard_list)
    layout = Layout.above(output) or Layout(output.parent)
    encoders: dict[str, Any] = {"motion": content_digest(MOTION_WEIGHTS)}
    if spec.backbone is not None:
        encoders["appearance"] = {"digest": hub.weights_digest(hub.fetch(spec.backbone)), "int8": spec.int8}
    encoder = cache(lambda: _load_encoder(spec))

    def compute(windows: Iterator[Arrays]) -> Iterator[Arrays]:
        for features in encoder().along(windows):
            yield {name: values.cpu().numpy() for name, values in features.items()}

    with Stage("embed", [__name__], output) as stage:
        versions = distribution_versions(["torch", "opencv-contrib-python-headless"])
        stage.describe(spec.identity | {"encoders": encoders}, {shard_list: videos_digest(entries)}, versions)
        stage.begin()
        settings = [stage.record["code"], spec.frames.frames.model_dump(mode="json"), spec.window, encoders]
        rows = []
        num_decoded = 0
        for entry in entries:
            key = digest([videos_digest([entry | {"id": ""}]), settings])
            steps = StoredSteps(layout.video_features(key))
            if not steps.is_complete:
                with local_copy(as_path(entry["path"])) as file:
                    video = VideoReader(file, spec.num_threads)
                    steps.write(video, spec.frames.frames, spec.window, encoder().side, compute)
                num_decoded += 1
            rows.append({"id": entry["id"], "features": key})
        schema = pa.schema({"id": pa.string(), "features": pa.string()})
        write_table(output, pa.Table.from_pylist(rows, schema), stage.record)
        stage.finish({"videos": len(entries), "videos_decoded": num_decoded})

"""Name and read the stored features of clips and recordings. This module needs no torch.

Each video has one ``StoredRows`` per encoder, with one row for a clip, or one per window of a recording. It is named
after the video's content and the encoder, so no change of a label, fold, path or shard computes it again.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.rows import StoredRows
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.fit import EncoderRecord, FeatureSpec, FusionSpec
from pipeline_lib.data.video.content import hash_file
from pipeline_lib.data.video.recording import Timing
from pipeline_lib.data.video.regions import Region


def features_path(layout: Layout, video: Mapping[str, Any], encoder: EncoderRecord) -> Path:
    """Return the file that holds an encoder's features of a video.

    Args:
        layout: The output root.
        video: An entry of a shard list. Its content, time span and region determine the file.
        encoder: The encoder's identity.
    """
    content = video.get("digest") or video["path"]
    part = [video.get(key) for key in ("start", "end", "images_per_second", "region")]
    return layout.video_features(digest([content, part, encoder.key]))


def find_features(
    layout: Layout, file: Path, encoders: Mapping[str, EncoderRecord], region: Region | None = None
) -> dict[str, StoredRows]:
    """Look up the stored features of a video by its content.

    Args:
        layout: The output root of a run.
        file: The video, which may have been moved or renamed.
        encoders: The identities of the encoders, by name.
        region: The part of the frame, or None for all of it.

    Returns:
        The features by encoder. Empty unless the run holds those of every encoder.
    """
    # The kind of digest depends on how the manifest probed its videos.
    for whole in (False, True):
        video = {"digest": hash_file(file, whole), "region": region and list(region)}
        stored = {name: StoredRows(features_path(layout, video, encoder)) for name, encoder in encoders.items()}
        if all(rows.is_complete for rows in stored.values()):
            return stored
    return {}


def feature_attributes(features: Sequence[FeatureSpec], timing: Timing) -> dict[str, Any]:
    """Return the attributes that ``FeatureStore`` expects in the file of each video and encoder."""
    return {"features": json.dumps([feature.model_dump() for feature in features]), "timing": json.dumps(timing)}


def read_timing(rows: StoredRows) -> Timing:
    """Read the timing of a video from its ``feature_attributes``."""
    return Timing(*json.loads(rows.attribute("timing").item()))


class FeatureStore:
    """Reads the stored features of the videos of a fusion.

    Attributes:
        ids: The manifest ids of the videos that have features.
        rejected: The reason why each of the others could not be decoded, by id.
        specs: The kinds of features by name, such as ``motion_zoom.mirrored`` or ``appearance.global``.
    """

    def __init__(self, spec: FusionSpec, layout: Layout) -> None:
        self.rejected: dict[str, str] = {}
        self._rows: dict[str, dict[str, StoredRows]] = {}
        for shard in spec.embedding_shards(layout):
            hint = f"delete it and {shard.parent}, and run `flowdistill fit` again, which computes only what is missing"
            for keys in read_table(shard, hint="run `flowdistill fit` again").to_pylist():
                id = keys.pop("id")
                reason = keys.pop("reason")
                if reason:
                    self.rejected[id] = reason
                else:
                    self._rows[id] = {name: StoredRows(layout.video_features(key), hint) for name, key in keys.items()}
        self.ids = sorted(self._rows)

        self.specs: dict[str, FeatureSpec] = {}
        for rows in next(iter(self._rows.values()), {}).values():
            for fields in json.loads(rows.attribute("features").item()):
                feature = FeatureSpec(**fields)
                self.specs[feature.name] = feature

    def _any_rows(self, id: str) -> StoredRows:
        return next(iter(self._rows[id].values()))

    def num_rows(self, id: str) -> int:
        """Return the number of samples of a video: 1 for a clip, or the windows of a recording."""
        return len(self._any_rows(id))

    def features(self, name: str, ids: Sequence[str], rows: np.ndarray | None = None) -> np.ndarray:
        """Read one kind of features.

        Args:
            name: One of ``specs``.
            ids: Videos, whose samples are numbered consecutively.
            rows: The ascending numbers of the samples to read. By default all are read.

        Returns:
            float16 (len(rows), D).
        """
        starts = np.cumsum([0, *map(self.num_rows, ids)])
        if rows is None:
            rows = np.arange(starts[-1])

        bounds = np.searchsorted(rows, starts)
        features = np.empty((0, 0), np.float16)
        for video in np.flatnonzero(np.diff(bounds)).tolist():
            positions = slice(bounds[video], bounds[video + 1])
            part = self._rows[ids[video]][self.specs[name].encoder].read(name, rows[positions] - starts[video])
            if not len(features):
                features = np.empty((len(rows), part.shape[1]), np.float16)
            features[positions] = part
        return features

    def timing(self, id: str) -> Timing:
        """Return a video's timing. The frame rate of a clip is that after resampling."""
        return read_timing(self._any_rows(id))

    def preview(self, id: str) -> bytes:
        """Return a JPEG with evenly spaced frames of a clip side by side."""
        return self._any_rows(id).attribute("preview").tobytes()

    def thumbnail(self, id: str, feature: FeatureSpec) -> bytes:
        """Return a JPEG of the middle frame of the view of a clip that some features are computed from."""
        return self._rows[id][feature.encoder].attribute(f"thumbnail_{feature.view}").tobytes()

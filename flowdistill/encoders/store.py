"""Locate and read the cached features of clips and recordings. This module does not import torch.

Each video has one ``StoredRows`` per encoder, with one row for a clip or one row per window of a recording. The file is
named after its ``FeatureRequest``, so changing a label, a fold or a path never invalidates it.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from flowdistill.encoders.rows import StoredRows
from flowdistill.frames.sliding_windows import Timing
from flowdistill.runs.layout import RunLayout
from flowdistill.runs.spec import EncoderRecord, FeatureRequest, FeatureSpec, FitSpec, Footage
from pipeline_lib.artifacts.checksums import cached_file_digest
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.storage import as_path, is_remote
from pipeline_lib.video.content import hash_file
from pipeline_lib.video.ffmpeg import SOURCE_KEYS


def content_digest(file: str) -> str:
    """Return the SHA-256 of a video. In object storage, only the size and the first and last bytes are hashed."""
    return hash_file(as_path(file), whole=False) if is_remote(file) else cached_file_digest(Path(file))


def recording_footage(file: str, seconds: float = 0.0) -> Footage:
    """Identify the footage of a whole recording, which lasts ``seconds``, by the content of its file."""
    return Footage(content=content_digest(file), file=file, seconds=seconds)


def clip_footage(entry: Mapping[str, Any]) -> Footage:
    """Identify the footage of a clip, given its entry in a shard list."""
    is_sampled = entry["digest"].startswith("sampled-")
    return Footage(
        content=content_digest(entry["path"]) if is_sampled else entry["digest"],
        start=entry.get("start", 0.0),
        end=entry.get("end"),
        file=entry["path"],
        probe={key: entry[key] for key in ("fps", "num_frames", "sampled_digest", *SOURCE_KEYS) if key in entry},
    )


def stored_features(layout: RunLayout, request: FeatureRequest) -> StoredRows:
    """Return the cache entry for a request. Its ``is_complete`` is false until the features have been computed."""
    hint = "delete it and run `flowdistill fit` again, which computes only what is missing"
    return StoredRows(layout.video_features(request.key), hint)


def find_features(layout: RunLayout, footage: Footage, encoders: Mapping[str, EncoderRecord]) -> dict[str, StoredRows]:
    """Look up the stored features of a video, which may have been moved or renamed.

    Args:
        layout: The layout of the run folder.
        footage: The content hash and the time range of the video.
        encoders: The encoders, by name.

    Returns:
        The features by encoder. The result is empty unless the run holds the features of every encoder.
    """
    stored = {}
    for name, encoder in encoders.items():
        stored[name] = stored_features(layout, FeatureRequest(footage=footage, encoder=encoder))
    return stored if all(rows.is_complete for rows in stored.values()) else {}


def feature_attributes(features: Sequence[FeatureSpec], timing: Timing) -> dict[str, Any]:
    """Return the attributes that ``FeatureStore`` expects in the file of each video and encoder."""
    return {"features": json.dumps([feature.model_dump() for feature in features]), "timing": json.dumps(timing)}


def read_timing(rows: StoredRows) -> Timing:
    """Read the timing of a video from its ``feature_attributes``."""
    return Timing(*json.loads(rows.attribute("timing").item()))


class FeatureStore:
    """Reads the stored features of the videos of a run.

    Args:
        spec: The videos and the encoders.

    Attributes:
        ids: The manifest ids of the videos that have features.
        rejected: The decoding error of each video that could not be decoded, keyed by id.
        specs: The available features, keyed by a name such as ``motion_zoom.mirrored`` or ``appearance.global``.
    """

    def __init__(self, spec: FitSpec) -> None:
        self.rejected = spec.rejected
        self._rows: dict[str, dict[str, StoredRows]] = {}
        for id in sorted(spec.footage.keys() - spec.rejected.keys()):
            stored = find_features(spec.layout, spec.footage[id], spec.encoders)
            if not stored:
                raise UserError(
                    f"{spec.run} has no features for {id} yet. Run `flowdistill fit` to resume feature extraction."
                )
            self._rows[id] = stored
        self.ids = sorted(self._rows)

        self.specs: dict[str, FeatureSpec] = {}
        for rows in next(iter(self._rows.values()), {}).values():
            for fields in json.loads(rows.attribute("features").item()):
                feature = FeatureSpec(**fields)
                self.specs[feature.name] = feature

    def _any_rows(self, id: str) -> StoredRows:
        return next(iter(self._rows[id].values()))

    def num_rows(self, id: str) -> int:
        """Return the number of samples in a video, which is 1 for a clip and the number of windows for a recording."""
        return len(self._any_rows(id))

    def features(self, name: str, ids: Sequence[str], rows: np.ndarray | None = None) -> np.ndarray:
        """Read the feature ``name`` for the samples of one or more videos.

        Args:
            name: One of ``specs``.
            ids: The videos to read. Samples are indexed as if these videos were concatenated.
            rows: The indices of the samples to read, in ascending order. By default, all samples are read.

        Returns:
            A float16 array of shape (len(rows), D).
        """
        starts = np.cumsum([0, *map(self.num_rows, ids)])
        if rows is None:
            rows = np.arange(starts[-1])

        bounds = np.searchsorted(rows, starts)
        features = np.empty((0, 0), np.float16)
        for video in np.flatnonzero(np.diff(bounds)).tolist():
            positions = slice(bounds[video], bounds[video + 1])
            part = self._rows[ids[video]][self.specs[name].encoder].read(name, rows[positions] - starts[video])
            if len(part) == len(rows):
                return part
            if not len(features):
                features = np.empty((len(rows), part.shape[1]), np.float16)
            features[positions] = part
        return features

    def timing(self, id: str) -> Timing:
        """Return a video's timing. For a clip, the frame rate is the rate after resampling."""
        return read_timing(self._any_rows(id))

    def preview(self, id: str) -> bytes:
        """Return a JPEG with evenly spaced frames of a clip side by side."""
        return self._any_rows(id).attribute("preview").tobytes()

    def thumbnail(self, id: str, feature: FeatureSpec) -> bytes:
        """Return a JPEG of the middle frame of the view that ``feature`` is computed from."""
        return self._rows[id][feature.encoder].attribute(f"thumbnail_{feature.view}").tobytes()

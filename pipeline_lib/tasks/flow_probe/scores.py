"""I/O for files of flow errors, which hold per-video error sums.

Layout of ``scores.h5``: ``videos/id``, ``videos/sums`` float64 (num_videos, num_sums), ``videos/clips`` int64; ``sums``
(column names) and ``provenance`` as JSON. ``samples`` holds a group with the arrays of a ``FlowSample`` for each of the
first few videos. The provenance holds a digest of everything else. The tables take about 150 bytes per video and are
loaded whole.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.checksums import CorruptFileError, canonical_json
from pipeline_lib.artifacts.journal import TEXT
from pipeline_lib.artifacts.provenance import ContentDigest, Record
from pipeline_lib.tasks.files import (
    PartialPredictions,
    PredictionsFile,
    new_predictions,
    npy_bytes,
    write_record,
)


class FlowSample(NamedTuple):
    """One clip, sampled at the T' time steps of the decoder's grid.

    Attributes:
        frames: uint8 (T', H, W, 3), first input frame of each step. Empty if the batch has no RGB.
        seconds: float64 (T',), timestamps of these frames in the video.
        predicted: float32 (T', 2, H', W'), (u, v) in pixels of the stored frames.
        reference: target flow, with the same shape and unit.
    """

    frames: np.ndarray
    seconds: np.ndarray
    predicted: np.ndarray
    reference: np.ndarray


class PredictedFlow(NamedTuple):
    """A ``FlowSample`` with its experiment, the probed layer and the ``method`` that computed the reference flow."""

    experiment: str
    endpoint: str
    method: str
    frames: np.ndarray
    seconds: np.ndarray
    predicted: np.ndarray
    reference: np.ndarray

    @property
    def error(self) -> float:
        """Mean end-point error, pixels."""
        return float(np.linalg.norm(self.predicted - self.reference, axis=1).mean())


class Sums(NamedTuple):
    """Per-video sums, in storage order.

    ``raw`` decodes the output as (magnitude · cos θ, magnitude · sin θ), and ``unit`` first normalizes (sin θ, cos θ)
    to unit length. ``zeros`` is the zero-flow baseline, and ``mean`` an oracle that predicts the clip's mean flow
    everywhere.
    """

    positions: float
    loss: float
    raw: float
    unit: float
    zeros: float
    mean: float
    moving: float
    moving_raw: float
    moving_unit: float
    moving_zeros: float


def _samples_digest(samples: Mapping[str, FlowSample]) -> str:
    digest = ContentDigest()
    for id, sample in samples.items():
        digest.add(id, npy_bytes(sample))
    return digest.hexdigest()


def _content(ids: Sequence[str], clips: np.ndarray, sums: np.ndarray, samples_digest: str) -> str:
    digest = ContentDigest()
    digest.add("samples", samples_digest.encode())
    digest.add("videos", canonical_json([list(ids), clips.tolist()]).encode())
    digest.add("sums", canonical_json(Sums._fields).encode(), np.ascontiguousarray(sums, "<f8").tobytes())
    return digest.hexdigest()


class FlowScores(PredictionsFile):
    """The per-video flow errors in a file.

    Attributes:
        clips: int64 (num_videos,), number of clips per video.
        sums: The ``Sums`` of each video, indexed by id.
        means: The same, divided by the video's number of positions.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        with self.open() as file:
            names = json.loads(file["sums"][()])
            self.clips = file["videos/clips"][:]
            sums = file["videos/sums"][:]
            self._samples_digest = str(file["samples"].attrs["digest"])
        content = _content(self.ids, self.clips, sums, self._samples_digest)
        if names != list(Sums._fields) or self.record.get("content") != content:
            raise CorruptFileError(path, "its tables do not match their digest")
        self.sums = pd.DataFrame(sums, list(self.ids), names)
        self.means = self.sums.div(self.sums["positions"], axis=0)

    def samples(self) -> dict[str, FlowSample]:
        """Load the visualization samples by video id. Raise ``CorruptFileError`` on a digest mismatch."""
        with self.open() as file:
            samples = {}
            for _, group in sorted(file["samples"].items()):
                arrays = [group[name][()] for name in FlowSample._fields]
                samples[str(group.attrs["id"])] = FlowSample(*arrays)
        if _samples_digest(samples) != self._samples_digest:
            raise CorruptFileError(self.path, "its samples do not match their digest")
        return samples


def check(path: Path) -> None:
    """Verify all digests of a file."""
    FlowScores(path).samples()


def finish_errors(part: PartialPredictions, ids: Iterable[str], record: Record, rates: Mapping[str, float]) -> None:
    """Write a file of flow errors.

    Args:
        part: Each video's stored sums, clip count and optional ``FlowSample``. ``part.final`` is the file to write.
        ids: The videos, in any order.
        record: The provenance to embed.
        rates: The fps of each video with a sample, by id. It converts the sample's frame indices to seconds.
    """
    ids = sorted(ids)
    stored = dict(zip(ids, part.read(ids), strict=True))
    sums = np.stack([stored[id][0] for id in ids])
    clips = np.concatenate([stored[id][1] for id in ids])

    samples = {}
    for id, fps in rates.items():
        sample = FlowSample(*stored[id][2:])
        samples[id] = sample._replace(seconds=sample.seconds / fps)
    samples_digest = _samples_digest(samples)

    tables = {
        "sums": np.array(canonical_json(Sums._fields), TEXT),
        "videos/id": np.array(ids, TEXT),
        "videos/clips": clips,
        "videos/sums": sums,
    }
    sample_bytes = sum(array.nbytes for sample in samples.values() for array in sample)
    with new_predictions(part.final, tables, record, sample_bytes) as file:
        file.create_group("samples").attrs["digest"] = samples_digest
        for i, (id, sample) in enumerate(samples.items()):
            group = file.create_group(f"samples/{i:03d}")
            group.attrs["id"] = id
            group.update(sample._asdict())
        write_record(file, record, {"videos": len(ids)}, content=_content(ids, clips, sums, samples_digest))

"""I/O for files of flow errors, which hold per-video error sums.

Layout of ``scores.h5``: ``videos/id``, ``videos/sums`` float64 (num_videos, num_sums), ``videos/clips`` int64; ``sums``
(column names) and ``provenance`` as JSON. ``samples`` holds a group with the arrays of a ``FlowSample`` for each of the
first few videos. The provenance holds a digest of everything else. The tables take about 150 bytes per video and are
loaded whole.
"""

import io
import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.journal import Part, new_hdf5, read_json_set, write_json_sets
from pipeline_lib.artifacts.records import ContentDigest, Record
from pipeline_lib.artifacts.sealing import CorruptFileError, canonical_json, corruption_named, sealed, unsealed
from pipeline_lib.tasks.files import manifest_hash
from pipeline_lib.utils.errors import UserError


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

    def packed(self) -> bytes:
        """Serialize to bytes."""
        buffer = io.BytesIO()
        for array in self:
            np.save(buffer, array, allow_pickle=False)
        return buffer.getvalue()

    @classmethod
    def unpacked(cls, packed: bytes) -> "FlowSample":
        """Deserialize the output of ``packed``."""
        buffer = io.BytesIO(packed)
        return cls(*(np.load(buffer, allow_pickle=False) for _ in cls._fields))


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
    everywhere. ``true_…`` errors are measured against the ground-truth flow of synthetic videos; ``true_reference`` is
    the error of the reference flow itself.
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
    true_positions: float
    true_raw: float
    true_unit: float
    true_zeros: float
    true_reference: float


_MAKER = "the rule evaluate_run makes it"
_BYTES = 8 * len(Sums._fields)


def _samples_digest(samples: Mapping[str, FlowSample]) -> str:
    digest = ContentDigest()
    for id, sample in samples.items():
        digest.add(id, sample.packed())
    return digest.hexdigest()


def _content(ids: Sequence[str], clips: np.ndarray, sums: np.ndarray, samples_digest: str) -> str:
    digest = ContentDigest()
    digest.add("samples", samples_digest.encode())
    digest.add("videos", canonical_json([list(ids), clips.tolist()]).encode())
    digest.add("sums", canonical_json(Sums._fields).encode(), np.ascontiguousarray(sums, "<f8").tobytes())
    return digest.hexdigest()


class FlowScores:
    """The per-video flow errors in a file.

    Attributes:
        ids: sorted video ids.
        clips: int64 (num_videos,), number of clips per video.
        sums: float64 (num_videos, num_sums).
        record: provenance.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with corruption_named(path, _MAKER), h5py.File(path, "r", locking=False) as file:
            self.record: Record = unsealed(read_json_set(file, "provenance"), path, "its record")
            names = read_json_set(file, "sums")
            self.ids = tuple(file["videos/id"].asstr()[:])
            self.clips, self.sums = file["videos/clips"][:], file["videos/sums"][:]
            self._samples_digest = str(file["samples"].attrs["digest"])
        content = _content(self.ids, self.clips, self.sums, self._samples_digest)
        if names != list(Sums._fields) or self.record.get("content") != content:
            raise CorruptFileError(path, "its tables do not match their digest")

    def samples(self) -> dict[str, FlowSample]:
        """Load the visualization samples by video id. Raise ``CorruptFileError`` on a digest mismatch."""
        with corruption_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            groups = (file["samples"][name] for name in sorted(file["samples"]))
            samples = {
                str(group.attrs["id"]): FlowSample(*(group[name][()] for name in FlowSample._fields))
                for group in groups
            }
        if _samples_digest(samples) != self._samples_digest:
            raise CorruptFileError(self.path, "its samples do not match their digest")
        return samples

    def of(self, name: str) -> np.ndarray:
        """Return one column of ``Sums``, float64 (num_videos,)."""
        column: np.ndarray = self.sums[:, Sums._fields.index(name)]
        return column

    def mean(self, name: str, count: str = "positions") -> float:
        """Return the total of column ``name`` divided by that of ``count``, or 0 if nothing was counted."""
        return float(self.of(name).sum() / max(self.of(count).sum(), 1.0))

    def of_videos(self, name: str, ids: Sequence[str] | None = None) -> np.ndarray:
        """Return per-video means over positions, float64, ordered by ``ids`` (default: file order)."""
        means: np.ndarray = self.of(name) / self.of("positions")
        rows = {id: row for row, id in enumerate(self.ids)}
        selected: np.ndarray = means[[rows[id] for id in (self.ids if ids is None else ids)]]
        return selected


def common_ids(scores: Sequence[FlowScores]) -> list[str]:
    """Return the sorted ids of the videos in all files. Raise ``UserError`` if none, or if the manifests differ."""
    manifests = {manifest_hash(run.record) for run in scores}
    if len(manifests) > 1:
        raise UserError(
            f"{scores[0].path} and others were evaluated on different manifests. Evaluate all again on the same one: "
            "snakemake does so when they are targets."
        )
    common = set.intersection(*(set(run.ids) for run in scores))
    if not common:
        raise UserError(f"{' and '.join(dict.fromkeys(str(run.path) for run in scores))} have no video in common.")
    return sorted(common)


def check(path: Path) -> None:
    """Verify all digests of a file. Raise ``UserError`` if missing, ``CorruptFileError`` if corrupt."""
    FlowScores(path).samples()


class PartialFlowScores(Part):
    """A partially written file of flow errors. See ``Part``."""

    def add(self, id: str, num_clips: int, sums: np.ndarray, sample: FlowSample | None = None) -> None:
        """Store one video's sums so that they survive a killed process. ``sample.seconds`` holds frame indices."""
        chunks = [np.ascontiguousarray(sums, "<f8").tobytes(), b"" if sample is None else sample.packed()]
        self.journal.append({"id": id, "clips": num_clips}, chunks)

    def write(self, ids: Iterable[str], record: Record, rates: Mapping[str, float] | None = None) -> None:
        """Write the final file atomically and remove the partial one.

        ``rates`` maps the id of each video with a visualization sample to its fps.
        """
        sums_of, clips_of, samples = {}, {}, {}
        with open(self.journal.blob, "rb") as blob:
            for entry in self.journal.entries:
                id, content = entry.item["id"], blob.read(entry.num_bytes)
                sums_of[id], clips_of[id] = np.frombuffer(content[:_BYTES], "<f8"), entry.item["clips"]
                if len(content) > _BYTES:
                    samples[id] = FlowSample.unpacked(content[_BYTES:])
        ordered, string_dtype = sorted(ids), h5py.string_dtype()
        sums, clips = np.stack([sums_of[id] for id in ordered]), np.array([clips_of[id] for id in ordered], np.int64)
        timed = {id: samples[id]._replace(seconds=samples[id].seconds / fps) for id, fps in (rates or {}).items()}
        samples_digest = _samples_digest(timed)
        provenance = sealed(
            {**record, "content": _content(ordered, clips, sums, samples_digest), "counts": {"videos": len(ordered)}}
        )
        num_bytes = len(ordered) * (_BYTES + 64) + 2 * sum(map(len, ordered)) + 2 * len(json.dumps(record)) + 4096
        num_bytes += sum(array.nbytes + 4096 for sample in timed.values() for array in sample)
        with atomic_path(self.final) as temporary, new_hdf5(temporary, num_bytes) as file:
            group = file.create_group("videos")
            group.create_dataset("id", data=np.array(ordered, dtype=object), dtype=string_dtype)
            group.create_dataset("clips", data=clips)
            group.create_dataset("sums", data=sums)
            group = file.create_group("samples")
            group.attrs["digest"] = samples_digest
            for i, (id, sample) in enumerate(timed.items()):
                subgroup = group.create_group(f"{i:03d}")
                subgroup.attrs["id"] = id
                for name, array in sample._asdict().items():
                    subgroup.create_dataset(name, data=array)
            write_json_sets(file, {"sums": list(Sums._fields), "provenance": provenance})
        self.journal.remove()

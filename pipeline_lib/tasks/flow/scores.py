"""Files of flow errors: for each evaluated video the sums over its clips (``sums``), written and read.

Layout of ``scores.h5``: ``videos/id``, ``videos/sums`` float64 (num_videos, number of sums), ``videos/clips`` int64;
``sums`` (their names) and ``provenance`` as JSON. ``pictures`` has a group for each of the first few videos with the
arrays of a ``Picture``. The record has the digest of everything else. A video takes some 150 bytes, however long it is,
so that the tables are read as a whole.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import h5py
import numpy as np

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.digest import canonical_json
from pipeline_lib.artifacts.hdf5 import new_hdf5, read_json_set, write_json_sets
from pipeline_lib.artifacts.journal import Part
from pipeline_lib.artifacts.records import ContentDigest, Record
from pipeline_lib.artifacts.sealing import DamageError, damage_named, sealed, unsealed
from pipeline_lib.errors import UserError
from pipeline_lib.tasks.files import judged_manifest
from pipeline_lib.tasks.flow.picture import Picture


class Sums(NamedTuple):
    """Names of the sums, in the order in which they are stored.

    ``raw`` reads the decoder's output as (magnitude · cos θ, magnitude · sin θ), as it is; ``unit`` first brings
    (sin θ, cos θ) to length 1. ``zeros`` predicts no motion; ``mean`` knows each clip's mean flow and predicts that at
    every position. ``true_…`` are against the flow that generated videos were drawn with, and ``true_reference`` is the
    error of the reference itself.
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


def _pictures_digest(pictures: Mapping[str, Picture]) -> str:
    digest = ContentDigest()
    for id, picture in pictures.items():
        digest.add(id, picture.packed())
    return digest.hexdigest()


def _content(ids: Sequence[str], clips: np.ndarray, sums: np.ndarray, pictures: str) -> str:
    digest = ContentDigest()
    digest.add("pictures", pictures.encode())
    digest.add("videos", canonical_json([list(ids), clips.tolist()]).encode())
    digest.add("sums", canonical_json(Sums._fields).encode(), np.ascontiguousarray(sums, "<f8").tobytes())
    return digest.hexdigest()


class FlowScores:
    """The errors of some videos.

    Attributes:
        ids: of the videos, sorted.
        clips: int64 (num_videos,), clips of each.
        sums: float64 (num_videos, number of sums).
        record: what they were made from.

    Raises:
        UserError: the file is missing.
        DamageError: it is not as it was written, or of another version.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        with damage_named(path, _MAKER), h5py.File(path, "r", locking=False) as file:
            self.record: Record = unsealed(read_json_set(file, "provenance"), path, "its record")
            names = read_json_set(file, "sums")
            self.ids = tuple(file["videos/id"].asstr()[:])
            self.clips, self.sums = file["videos/clips"][:], file["videos/sums"][:]
            self._pictures = str(file["pictures"].attrs["digest"])
        content = _content(self.ids, self.clips, self.sums, self._pictures)
        if names != list(Sums._fields) or self.record.get("content") != content:
            raise DamageError(path, "its tables do not agree with their digest")

    def pictures(self) -> dict[str, Picture]:
        """The first clips of the first few videos, by id.

        Raises:
            DamageError: they are not as they were written.
        """
        with damage_named(self.path, _MAKER), h5py.File(self.path, "r", locking=False) as file:
            groups = (file["pictures"][name] for name in sorted(file["pictures"]))
            found = {str(one.attrs["id"]): Picture(*(one[name][()] for name in Picture._fields)) for one in groups}
        if _pictures_digest(found) != self._pictures:
            raise DamageError(self.path, "its pictures do not agree with their digest")
        return found

    def of(self, name: str) -> np.ndarray:
        """One sum of every video, float64 (num_videos,)."""
        column: np.ndarray = self.sums[:, Sums._fields.index(name)]
        return column

    def mean(self, name: str, count: str = "positions") -> float:
        """A sum over all videos, per position that is counted; 0 where there is none."""
        return float(self.of(name).sum() / max(self.of(count).sum(), 1.0))

    def of_videos(self, name: str, ids: Sequence[str] | None = None) -> np.ndarray:
        """The mean of each video over its positions, float64, in the order of ``ids`` (None: of the file)."""
        means: np.ndarray = self.of(name) / self.of("positions")
        rows = {id: row for row, id in enumerate(self.ids)}
        chosen: np.ndarray = means[[rows[id] for id in (self.ids if ids is None else ids)]]
        return chosen


def common_ids(scores: Sequence[FlowScores]) -> list[str]:
    """The videos that all files have, sorted.

    Raises:
        UserError: they are of different manifests, or have no video in common.
    """
    manifests = {judged_manifest(one.record) for one in scores}
    if len(manifests) > 1:
        raise UserError(
            f"{scores[0].path} and others were evaluated on different manifests. Evaluate all again on the same one: "
            "snakemake does so when they are targets."
        )
    common = set.intersection(*(set(one.ids) for one in scores))
    if not common:
        raise UserError(f"{' and '.join(dict.fromkeys(str(one.path) for one in scores))} have no video in common.")
    return sorted(common)


def check(path: Path) -> None:
    """Read a file as a whole.

    Raises:
        UserError: the file is missing.
        DamageError: it is not as it was written.
    """
    FlowScores(path).pictures()


class FlowPart(Part):
    """An unfinished file; see ``Part``."""

    def add(self, id: str, num_clips: int, sums: np.ndarray, picture: Picture | None = None) -> None:
        """Store one video's sums; when this returns, a kill of the process does not lose them.

        The ``seconds`` of a picture are still numbers of frames.
        """
        pieces = [np.ascontiguousarray(sums, "<f8").tobytes(), b"" if picture is None else picture.packed()]
        self.journal.append({"id": id, "clips": num_clips}, pieces)

    def write(self, ids: Iterable[str], record: Record, rates: Mapping[str, float] | None = None) -> None:
        """Write the final file atomically and remove the part.

        Args:
            ids: of the videos.
            record: what the errors are made from.
            rates: id → frames a second of the videos with pictures.
        """
        sums_of, clips_of, pictures = {}, {}, {}
        with open(self.journal.blob, "rb") as blob:
            for entry in self.journal.entries:
                id, content = entry.item["id"], blob.read(entry.num_bytes)
                sums_of[id], clips_of[id] = np.frombuffer(content[:_BYTES], "<f8"), entry.item["clips"]
                if len(content) > _BYTES:
                    pictures[id] = Picture.unpacked(content[_BYTES:])
        ordered, text = sorted(ids), h5py.string_dtype()
        sums, clips = np.stack([sums_of[id] for id in ordered]), np.array([clips_of[id] for id in ordered], np.int64)
        shown = {id: pictures[id]._replace(seconds=pictures[id].seconds / rate) for id, rate in (rates or {}).items()}
        seen = _pictures_digest(shown)
        stored = sealed({**record, "content": _content(ordered, clips, sums, seen), "counts": {"videos": len(ordered)}})
        num_bytes = len(ordered) * (_BYTES + 64) + 2 * sum(map(len, ordered)) + 2 * len(json.dumps(record)) + 4096
        num_bytes += sum(array.nbytes + 4096 for picture in shown.values() for array in picture)
        with atomic_path(self.final) as temporary, new_hdf5(temporary, num_bytes) as file:
            group = file.create_group("videos")
            group.create_dataset("id", data=np.array(ordered, dtype=object), dtype=text)
            group.create_dataset("clips", data=clips)
            group.create_dataset("sums", data=sums)
            group = file.create_group("pictures")
            group.attrs["digest"] = seen
            for number, (id, picture) in enumerate(shown.items()):
                one = group.create_group(f"{number:03d}")
                one.attrs["id"] = id
                for name, array in picture._asdict().items():
                    one.create_dataset(name, data=array)
            write_json_sets(file, {"sums": list(Sums._fields), "provenance": stored})
        self.journal.remove()

"""Detection: what people do, and where, at the keyframes of a video."""

from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import nn

from pipeline_lib.artifacts.journal import Part
from pipeline_lib.artifacts.records import Record
from pipeline_lib.clips.batches import seen_clip
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.keyframe_clips import KeyframeClips, judged_keyframes, keyframes_of
from pipeline_lib.clips.protocol_clips import ProtocolClips
from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.detection.boxes import Boxes, overlap
from pipeline_lib.errors import UserError
from pipeline_lib.models.network import VideoNetwork
from pipeline_lib.models.region_proposals import detect
from pipeline_lib.models.roi_head import recognized
from pipeline_lib.tasks.detection.scores import JudgedVideo, Scored, write_detections
from pipeline_lib.tasks.outputs import Forward, VideoOutputs

ENOUGH = 0.5
"""A box shows somebody whom it overlaps by so much (IoU)."""


class Found(NamedTuple):
    """What a network found in the clips of one video: clip after clip, as ``detect`` gives it.

    ``rows`` float32 (N, classes) or (N, 4 + classes); ``counts`` int64 (clips,), how many of each.
    """

    rows: np.ndarray
    counts: np.ndarray


def judged_video(index: ClipIndex, row: int, subset: str, protocol: Protocol) -> JudgedVideo:
    """A video's judged keyframes and the truth at them."""
    keyframes, numbers = keyframes_of(index), judged_keyframes(index, row, protocol)
    boxes = [keyframes.boxes(number) for number in numbers]
    owner = np.repeat(np.arange(len(numbers), dtype=np.int32), [own.stop - own.start for own in boxes])
    places = np.concatenate([np.zeros(0, np.int64), *(np.arange(own.start, own.stop) for own in boxes)]).astype(int)
    truth = Boxes(owner, keyframes.corners[places], keyframes.labels[places], np.ones(len(places)))
    columns = (keyframes.times[numbers], keyframes.frames[numbers], keyframes.statuses[numbers])
    return JudgedVideo(index.ids[row], subset, *columns, truth, keyframes.persons[places])


def own_boxes(rows: np.ndarray, num_classes: int) -> tuple[np.ndarray, np.ndarray] | None:
    """Corners (N, 4) and scores (N, classes) of boxes that the network found itself; None if they were given."""
    return None if rows.shape[1] == num_classes else (rows[:, :4], rows[:, 4:])


def judged_boxes(index: ClipIndex, row: int, protocol: Protocol, found: Found | None) -> Scored:
    """The boxes of a video at its judged keyframes, with their scores."""
    num_classes = len(index.classes)
    if found is None:
        empty = np.zeros(0, np.int32)
        return Scored(empty, np.zeros((0, 4)), np.zeros(0), np.zeros((0, num_classes), np.float32))
    numbers = judged_keyframes(index, row, protocol)
    given = [keyframes_of(index).candidates(number, protocol.min_score) for number in numbers]
    # Keyframes without a candidate have no clip.
    clips = np.array([place for place, own in enumerate(given) if len(own.scores)], np.int32)
    owner, own = np.repeat(clips, found.counts), own_boxes(found.rows, num_classes)
    if own is not None:
        return Scored(owner, own[0].astype(np.float64), own[1].max(axis=1, initial=0.0).astype(np.float64), own[1])
    corners, scores = (np.concatenate(parts) for parts in zip(*given, strict=True))
    return Scored(owner, corners, scores, found.rows)


def scores_of_people(corners: np.ndarray, rows: np.ndarray, num_classes: int) -> np.ndarray:
    """The score of every class for the people (P, 4) at a keyframe, float64 (P, classes).

    Given boxes are theirs. Of boxes that the network found, the highest score of those that overlap somebody by a half
    or more counts, and 0 if there is none.
    """
    own = own_boxes(rows, num_classes)
    if own is None:
        return rows.astype(np.float64)
    there = overlap(corners[:, None], own[0].astype(np.float64)[None]) >= ENOUGH
    scores: np.ndarray = (own[1][None] * there[..., None]).max(axis=1, initial=0.0).astype(np.float64)
    return scores


class DetectionPart(Part):
    """An unfinished file of detections; see ``PredictionPart``."""

    def __init__(self, final: Path, origin: str, classes: Sequence[str]) -> None:
        super().__init__(final, origin)
        self.classes = tuple(classes)

    def append(self, id: str, found: VideoOutputs) -> None:
        """Keep what was found in one video."""
        rows = torch.cat(list(found.outputs)).numpy()
        item = {"id": id, "counts": [len(own) for own in found.outputs], "columns": rows.shape[1]}
        self.journal.append(item, [np.ascontiguousarray(rows, "<f4").tobytes()])

    def _read(self, ids: Iterable[str]) -> Iterator[Found | None]:
        """What was found in some videos, in this order; None of a video without a clip."""
        places = self.places()
        with open(self.journal.blob, "rb") as blob:
            for id in ids:
                if id not in places:
                    yield None
                    continue
                position, entry = places[id]
                blob.seek(position)
                rows = np.frombuffer(blob.read(entry.num_bytes), "<f4").reshape(-1, entry.item["columns"])
                yield Found(rows, np.array(entry.item["counts"], np.int64))

    def finish(self, index: ClipIndex, subset: str, record: Record) -> None:
        """Write the file, with the truth at the judged keyframes."""
        protocol = Protocol.model_validate(record["parameters"]["protocol"], strict=False)
        videos = [judged_video(index, row, subset, protocol) for row in range(len(index))]
        counts = {entry.item["id"]: sum(entry.item["counts"]) for entry in self.journal.entries}
        boxes = (judged_boxes(index, row, protocol, found) for row, found in enumerate(self._read(index.ids)))
        write_detections(self.final, videos, self.classes, [counts.get(id, 0) for id in index.ids], boxes, record)
        self.journal.remove()


class Detection:
    """See ``Task``."""

    name = "detection"

    def clips(self, index: ClipIndex, *arguments: Any, **options: Any) -> ProtocolClips:
        """The clips around the keyframes."""
        return KeyframeClips(index, *arguments, **options)

    def forward(self, network: nn.Module, seen: str) -> Forward:
        """What ``detect`` of ``models.region_proposals`` finds in each clip, float32 on the CPU."""

        def found(batch: dict[str, torch.Tensor]) -> list[torch.Tensor]:
            return [
                own.float().cpu() for own in detect(cast(VideoNetwork, network), seen_clip(batch, seen), batch["boxes"])
            ]

        return found

    def check(self, known: Sequence[str], index: ClipIndex, origin: str) -> None:
        """Refuse classes that the network does not know."""
        if tuple(known) != tuple(index.classes):
            raise UserError(
                f"{origin}: it was trained on {len(known)} classes, and the dataset has {len(index.classes)} or other "
                "ones: the manifest has changed since then. Train it again."
            )

    def open_part(self, final: Path, origin: str, classes: Sequence[str]) -> DetectionPart:
        """An unfinished file of detections."""
        return DetectionPart(final, origin, classes)

    def sums(self, index: ClipIndex, found: Iterable[VideoOutputs]) -> dict[str, float]:
        """``loss`` (mean binary cross-entropy of the boxes, nats) and ``top1``, summed over the videos with people."""
        loss = correct = 0.0
        num_judged = 0
        for one in sorted(found, key=lambda one: index.ids[one.row]):
            people = [keyframes_of(index).people(request.sample, len(index.classes)) for request in one.requests]
            targets = np.concatenate([own.targets for own in people])
            if not len(targets):
                continue
            num_judged += 1
            rows = zip(people, one.outputs, strict=True)
            scores = np.concatenate(
                [scores_of_people(own.corners, found.numpy(), len(index.classes)) for own, found in rows]
            )
            # A probability of float32 may be 0 or 1 to its last bit.
            sure = np.clip(scores, 1e-7, 1 - 1e-7)
            loss -= float((targets * np.log(sure) + (1 - targets) * np.log(1 - sure)).mean())
            correct += float(recognized(torch.from_numpy(scores), torch.from_numpy(targets)).mean())
        return {"loss": loss, "top1": correct, "videos": float(num_judged)}


TASK = Detection()

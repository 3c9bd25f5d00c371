"""Keyframes, ground-truth boxes and proposals, stored in flat columns that processes can share."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import ContentDigest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.registry import KEYFRAME_STATUSES
from pipeline_lib.loading.sampling import frame_of, frame_offsets
from pipeline_lib.utils.errors import UserError

_CORNERS = ["x1", "y1", "x2", "y2"]
_HINT = "`job manifest` makes it, for datasets with boxes"


class People(NamedTuple):
    """A keyframe's people: normalized ``corners`` float64 (P, 4) and multi-hot ``targets`` float32 (P, classes)."""

    corners: np.ndarray
    targets: np.ndarray


class Candidates(NamedTuple):
    """Person proposals by descending score: ``corners`` float64 (P, 4) and ``scores`` float64 (P,)."""

    corners: np.ndarray
    scores: np.ndarray


@dataclass(frozen=True)
class Keyframes:
    """K keyframes of N videos, with M labeled boxes and P proposals.

    Rows are sorted by video and time. ``first``, ``box_first`` and ``proposal_first`` are CSR-style offsets.
    """

    first: np.ndarray
    """Offsets into the keyframes, int64 (N + 1,)."""
    frames: np.ndarray
    """Stored frame index, int64 (K,)."""
    times: np.ndarray
    """Timestamp as given in the annotations, float64 (K,)."""
    statuses: np.ndarray
    """Index into ``KEYFRAME_STATUSES``, int8 (K,)."""
    box_first: np.ndarray
    """Offsets into the boxes, int64 (K + 1,)."""
    flat_corners: np.ndarray
    """Flattened normalized (x1, y1, x2, y2) boxes, float64 (4M,)."""
    labels: np.ndarray
    """Class index, or −1 for a person with no labeled action, int32 (M,)."""
    proposal_first: np.ndarray
    """Offsets into the proposals, int64 (K + 1,). All 0 if the ground-truth boxes serve as proposals."""
    flat_proposals: np.ndarray
    """Same format as ``flat_corners``, float64 (4P,)."""
    proposal_scores: np.ndarray
    """float64 (P,)."""
    reads_proposals: np.ndarray
    """Whether proposals were loaded, bool (1,)."""
    persons: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int32))
    """Person track ID, or −1 if unknown, int32 (M,)."""

    @property
    def corners(self) -> np.ndarray:
        """All boxes as float64 (M, 4)."""
        return self.flat_corners.reshape(-1, 4)

    def of_video(self, row: int) -> range:
        """Return the keyframe indices of a video."""
        return range(self.first[row], self.first[row + 1])

    def boxes(self, keyframe: int) -> slice:
        """Return the box rows of a keyframe."""
        return slice(self.box_first[keyframe], self.box_first[keyframe + 1])

    def people(self, keyframe: int, num_classes: int) -> People:
        """Return the people in a keyframe. As in AVA, identical boxes are one person with multiple labels."""
        rows = self.boxes(keyframe)
        corners, person = np.unique(self.corners[rows], axis=0, return_inverse=True)
        targets = np.zeros((len(corners), num_classes), np.float32)
        labels = self.labels[rows]
        targets[person.reshape(-1)[labels >= 0], labels[labels >= 0]] = 1.0
        return People(corners, targets)

    def candidates(self, keyframe: int, min_score: float = 0.0) -> Candidates:
        """Return a keyframe's proposals, or its ground-truth boxes with score 1 if no proposals were loaded."""
        if not self.reads_proposals[0]:
            corners = np.unique(self.corners[self.boxes(keyframe)], axis=0)
            return Candidates(corners, np.ones(len(corners)))
        rows = slice(self.proposal_first[keyframe], self.proposal_first[keyframe + 1])
        is_kept = self.proposal_scores[rows] >= min_score
        return Candidates(self.flat_proposals.reshape(-1, 4)[rows][is_kept], self.proposal_scores[rows][is_kept])

    def whole_frames(self) -> "Keyframes":
        """Return a copy with one full-frame proposal per keyframe, for models that predict their own boxes."""
        count = len(self.frames)
        return replace(
            self,
            proposal_first=np.arange(count + 1),
            flat_proposals=np.tile([0.0, 0.0, 1.0, 1.0], count),
            proposal_scores=np.ones(count),
            reads_proposals=np.array([True]),
        )

    def until(self, num_videos: int) -> "Keyframes":
        """Keep only the first ``num_videos`` videos. The unreferenced rows of the other columns are left in place."""
        return replace(self, first=self.first[: num_videos + 1])


def window(frame: int, num_frames: int, stride: float, video_frames: int) -> tuple[int, ...]:
    """Return the frame indices of a clip with the keyframe at position T/2, clamped to the video.

    Matches PySlowFast's ``get_sequence`` (slowfast/datasets/utils.py): range(center − T·τ/2, center + T·τ/2, τ).

    Args:
        frame: Index of the keyframe.
        num_frames: The clip length T.
        stride: τ, in stored frames. Fractional positions are rounded to the nearest frame.
        video_frames: Number of stored frames of the video.
    """
    before = num_frames // 2
    after = num_frames - before
    offsets = np.concatenate([-frame_offsets(before + 1, stride)[:0:-1], frame_offsets(after, stride)])
    return tuple(np.clip(frame + offsets, 0, video_frames - 1).tolist())


def _offsets(rows: pd.Series, count: int) -> np.ndarray:
    """Convert group indices to int64 (count + 1,) offsets."""
    return np.bincount(rows + 1, minlength=count + 1).cumsum()


def read_keyframes(
    layout: Layout,
    dataset: str,
    ids: Sequence[str],
    classes: Mapping[str, int],
    num_frames: np.ndarray,
    fps: np.ndarray,
    proposals: Sequence[Path],
) -> tuple[Keyframes, str]:
    """Read the keyframes and boxes of an index's videos, and return them with their digest.

    Args:
        layout: The output root.
        dataset: The dataset's name.
        ids: The N videos, sorted.
        classes: Class index by name.
        num_frames: int (N,) stored frames per video. Keyframes past the last one are dropped.
        fps: float (N,) rate of the stored frames.
        proposals: Tables with id, time, x1, y1, x2, y2 and score. Without any, the ground-truth boxes are used.
    """
    table = read_table(layout.keyframes(dataset), ["id", "time", "status", "seconds"], _HINT).to_pandas()
    table = table.merge(pd.DataFrame({"id": ids, "row": range(len(ids))}))
    seconds = table["seconds"].to_numpy(np.float64)
    if np.isnan(seconds).any():
        raise UserError(
            f"{layout.keyframes(dataset)}: the videos' frame rate is unknown, so keyframes cannot be located. Set "
            f"datasets.{dataset}.probe to `headers` or `decode`."
        )

    rows = table["row"].to_numpy()
    table["frame"] = frame_of(seconds, fps[rows])
    table = table[table["frame"] < num_frames[rows]].sort_values(["row", "time"], kind="stable")
    table["keyframe"] = np.arange(len(table))

    def join_keyframes(rows: pd.DataFrame, order: list[str]) -> pd.DataFrame:
        """Select the rows that match these keyframes, add the keyframe index and sort deterministically."""
        joined = rows.merge(table[["id", "time", "keyframe"]], on=["id", "time"])
        return joined.sort_values(["keyframe", *order], ascending=[True, *(name != "score" for name in order)])

    boxes = join_keyframes(read_table(layout.boxes(dataset), None, _HINT).to_pandas(), [*_CORNERS, "label"])
    columns = {
        "first": _offsets(table["row"], len(ids)),
        "frames": table["frame"].to_numpy(),
        "times": table["time"].to_numpy(np.float64),
        "statuses": table["status"].map(KEYFRAME_STATUSES.index).to_numpy(np.int8),
        "box_first": _offsets(boxes["keyframe"], len(table)),
        "flat_corners": boxes[_CORNERS].to_numpy(np.float64).reshape(-1),
        "labels": boxes["label"].map(classes).fillna(-1).to_numpy(np.int32),
        "persons": boxes["person"].to_numpy(np.int32),
        "proposal_first": np.zeros(len(table) + 1, np.int64),
        "flat_proposals": np.zeros(0),
        "proposal_scores": np.zeros(0),
        "reads_proposals": np.array([bool(proposals)]),
    }
    if proposals:
        parts = [read_table(path, None, "the rule propose makes it").to_pandas() for path in proposals]
        candidates = join_keyframes(pd.concat(parts, ignore_index=True), ["score", *_CORNERS])
        columns["proposal_first"] = _offsets(candidates["keyframe"], len(table))
        columns["flat_proposals"] = candidates[_CORNERS].to_numpy(np.float64).reshape(-1)
        columns["proposal_scores"] = candidates["score"].to_numpy(np.float64)

    content = ContentDigest()
    for name, column in columns.items():
        content.add(name, column.tobytes())
    return Keyframes(**columns), content.hexdigest()

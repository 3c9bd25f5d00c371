"""The keyframes of an index's videos, and the boxes at them, in columns that processes share."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.records import ContentDigest
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.clips.sampling import frame_offsets
from pipeline_lib.configuration.keyframes import KEYFRAME_STATUSES
from pipeline_lib.errors import UserError

_CORNERS = ["x1", "y1", "x2", "y2"]
_MAKER = "`manifest build` makes it, for datasets with boxes"


class People(NamedTuple):
    """Who is at a keyframe, each once.

    ``corners`` float64 (P, 4) as shares of the frame; ``targets`` float32 (P, classes), 1 for what somebody does.
    """

    corners: np.ndarray
    targets: np.ndarray


class Candidates(NamedTuple):
    """Where somebody may be at a keyframe: ``corners`` float64 (P, 4), ``scores`` float64 (P,), in falling order."""

    corners: np.ndarray
    scores: np.ndarray


@dataclass(frozen=True)
class Keyframes:
    """K keyframes of N videos with M labeled boxes and P proposals; all columns are flat.

    Rows are sorted by video and time. ``first``, ``box_first`` and ``proposal_first`` say where the rows of a video or
    a keyframe begin; each has one entry more than there are videos or keyframes.
    """

    first: np.ndarray
    """int64 (N + 1,), into the keyframes."""
    frames: np.ndarray
    """Number of the keyframe among the stored frames, int64 (K,)."""
    times: np.ndarray
    """As the annotations name it, float64 (K,)."""
    statuses: np.ndarray
    """Position in ``KEYFRAME_STATUSES``, int8 (K,)."""
    box_first: np.ndarray
    """int64 (K + 1,), into the boxes."""
    flat_corners: np.ndarray
    """x1, y1, x2, y2 of box after box, shares of the frame, float64 (4M,)."""
    labels: np.ndarray
    """Position in the index's classes, −1 for somebody who does nothing that has a class, int32 (M,)."""
    proposal_first: np.ndarray
    """int64 (K + 1,), into the proposals; all 0 where the annotated boxes are the proposals."""
    flat_proposals: np.ndarray
    """As ``flat_corners``, float64 (4P,)."""
    proposal_scores: np.ndarray
    """float64 (P,)."""
    reads_proposals: np.ndarray
    """bool (1,): whether proposals were read."""
    persons: np.ndarray = field(default_factory=lambda: np.zeros(0, np.int32))
    """Number that follows somebody through the video, −1 if nobody says it, int32 (M,)."""

    @property
    def corners(self) -> np.ndarray:
        """The corners of all boxes, float64 (M, 4)."""
        return self.flat_corners.reshape(-1, 4)

    def of_video(self, row: int) -> range:
        """The keyframes of a video."""
        return range(int(self.first[row]), int(self.first[row + 1]))

    def boxes(self, keyframe: int) -> slice:
        """The boxes of a keyframe."""
        return slice(int(self.box_first[keyframe]), int(self.box_first[keyframe + 1]))

    def people(self, keyframe: int, num_classes: int) -> People:
        """Who is at a keyframe. Rows with equal corners are one person with several labels, as AVA has them."""
        own = self.boxes(keyframe)
        corners, person = np.unique(self.corners[own], axis=0, return_inverse=True)
        targets = np.zeros((len(corners), num_classes), np.float32)
        labels = self.labels[own]
        targets[person.reshape(-1)[labels >= 0], labels[labels >= 0]] = 1.0
        return People(corners, targets)

    def candidates(self, keyframe: int, min_score: float = 0.0) -> Candidates:
        """The proposals of a keyframe; if none were read for the dataset, the annotated boxes with the score 1."""
        if not self.reads_proposals[0]:
            corners = np.unique(self.corners[self.boxes(keyframe)], axis=0)
            return Candidates(corners, np.ones(len(corners)))
        own = slice(int(self.proposal_first[keyframe]), int(self.proposal_first[keyframe + 1]))
        # They are sorted by falling score.
        count = int((self.proposal_scores[own] >= min_score).sum())
        return Candidates(self.flat_proposals.reshape(-1, 4)[own][:count], self.proposal_scores[own][:count])

    def whole_frames(self) -> "Keyframes":
        """With one proposal at each keyframe, the whole frame: there a network looks that finds its own boxes."""
        count = len(self.frames)
        columns = {
            "proposal_first": np.arange(count + 1),
            "flat_proposals": np.tile([0.0, 0.0, 1.0, 1.0], count),
            "proposal_scores": np.ones(count),
            "reads_proposals": np.array([True]),
        }
        return Keyframes(**(self.__dict__ | columns))

    def until(self, num_videos: int) -> "Keyframes":
        """Those of the first videos; the other columns stay, because nothing points to their rest."""
        return Keyframes(**(self.__dict__ | {"first": self.first[: num_videos + 1]}))


def frame_of(seconds: np.ndarray, fps: np.ndarray | float) -> np.ndarray:
    """Number of the stored frame that is nearest to each time in the video, int64."""
    # What is a half but for the rounding of rates counts as a half.
    return np.floor(seconds * fps + (0.5 + 1e-6)).astype(np.int64)


def window(frame: int, num_frames: int, stride: float, video_frames: int) -> tuple[int, ...]:
    """The frames of the clip around a keyframe, which is its element T/2; beyond an end the last frame is repeated.

    As PySlowFast's ``get_sequence`` (slowfast/datasets/utils.py): range(center − T·τ/2, center + T·τ/2, τ), clamped.

    Args:
        frame: the keyframe, 0 ≤ frame < video_frames.
        num_frames: T.
        stride: τ in stored frames; if it is a fraction, each frame is the nearest one.
        video_frames: of the video.
    """
    before, after = num_frames // 2, num_frames - num_frames // 2
    offsets = np.concatenate([-frame_offsets(before + 1, stride)[:0:-1], frame_offsets(after, stride)])
    return tuple(np.clip(frame + offsets, 0, video_frames - 1).tolist())


def _first(rows: np.ndarray, count: int) -> np.ndarray:
    """Where the rows of each of ``count`` owners begin, and the number of all rows; int64 (count + 1,)."""
    return np.concatenate([[0], np.cumsum(np.bincount(rows, minlength=count))]).astype(np.int64)


def read_keyframes(
    layout: Layout,
    dataset: str,
    ids: Sequence[str],
    classes: Mapping[str, int],
    num_frames: np.ndarray,
    fps: np.ndarray,
    proposals: Sequence[Path] | None = None,
) -> tuple[Keyframes, str]:
    """Join the manifest's keyframes and boxes, and proposals, with the videos of an index.

    Keyframes behind the last stored frame are left out.

    Args:
        layout: of the output root.
        dataset: its name.
        ids: of the index's videos, sorted.
        classes: class → position.
        num_frames: stored frames per video.
        fps: of the stored frames, per video.
        proposals: tables with id, time, x1, y1, x2, y2 and score; None takes the annotated boxes.

    Returns:
        The keyframes, and the digest of what they hold.

    Raises:
        UserError: a table is missing or damaged, or nobody knows where a keyframe lies.
    """
    row_of = pd.Series(np.arange(len(ids)), index=list(ids))
    table = read_table(layout.keyframes(dataset), ["id", "time", "status", "seconds"], _MAKER).to_pandas()
    table["row"] = table["id"].map(row_of)
    table = table[table["row"].notna()].astype({"row": np.int64})
    seconds = table["seconds"].to_numpy(np.float64)
    if np.isnan(seconds).any():
        raise UserError(
            f"{layout.keyframes(dataset)}: nobody knows how many frames a second the videos have, so that the place of "
            f"a keyframe is unknown. Set datasets.{dataset}.probe to `headers` or `decode`."
        )
    rows = table["row"].to_numpy()
    table["frame"] = frame_of(seconds, fps[rows])
    table = table[table["frame"].to_numpy() < num_frames[rows]].sort_values(["row", "time"], kind="stable")
    table["keyframe"] = np.arange(len(table))

    def placed(found: pd.DataFrame, order: list[str]) -> pd.DataFrame:
        """The rows of another table that belong to these keyframes, with their number, in a fixed order."""
        joined = found.merge(table[["id", "time", "keyframe"]], on=["id", "time"])
        return joined.sort_values(["keyframe", *order], ascending=[True, *(name != "score" for name in order)])

    boxes = placed(read_table(layout.boxes(dataset), None, _MAKER).to_pandas(), [*_CORNERS, "label"])
    status = {name: position for position, name in enumerate(KEYFRAME_STATUSES)}
    columns = {
        "first": _first(table["row"].to_numpy(), len(ids)),
        "frames": table["frame"].to_numpy(),
        "times": table["time"].to_numpy(np.float64),
        "statuses": table["status"].map(status).to_numpy(np.int8),
        "box_first": _first(boxes["keyframe"].to_numpy(), len(table)),
        "flat_corners": boxes[_CORNERS].to_numpy(np.float64).reshape(-1),
        "labels": boxes["label"].map(classes).fillna(-1).to_numpy(np.int32),
        "persons": boxes["person"].to_numpy(np.int32),
        "proposal_first": np.zeros(len(table) + 1, np.int64),
        "flat_proposals": np.zeros(0),
        "proposal_scores": np.zeros(0),
        "reads_proposals": np.array([proposals is not None]),
    }
    if proposals is not None:
        parts = [read_table(path, None, "the rule propose makes it").to_pandas() for path in proposals]
        found = placed(pd.concat(parts, ignore_index=True), ["score", *_CORNERS])
        columns["proposal_first"] = _first(found["keyframe"].to_numpy(), len(table))
        columns["flat_proposals"] = found[_CORNERS].to_numpy(np.float64).reshape(-1)
        columns["proposal_scores"] = found["score"].to_numpy(np.float64)
    content = ContentDigest()
    for name, column in columns.items():
        content.add(name, np.ascontiguousarray(column).tobytes())
    return Keyframes(**columns), content.hexdigest()

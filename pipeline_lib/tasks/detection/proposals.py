"""The ``propose`` stage, which writes person box proposals for the keyframes of a shard."""

import importlib
import logging
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.compute as pc
import simplejpeg

from pipeline_lib.artifacts.checksums import CorruptFileError, digest, file_digest
from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES, SUMMARY
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.provenance import artifact_digest, distribution_versions
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.job_specs import ProposalsSpec
from pipeline_lib.config.models import local_files
from pipeline_lib.config.proposals import BoxFile, HubDetector, JitteredBoxes, PersonDetector
from pipeline_lib.config.registry import EXCLUDED
from pipeline_lib.config.stage_modules import proposal_modules
from pipeline_lib.loading.sampling import frame_of
from pipeline_lib.tasks.detection.average_precision import covered_fraction
from pipeline_lib.tasks.detection.box_files import read_boxes
from pipeline_lib.tasks.detection.boxes import Boxes, Doubles
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.shards import Shard

logger = logging.getLogger(__name__)

_CORNERS = ["x1", "y1", "x2", "y2"]
_COLUMNS = ["id", "time", *_CORNERS, "score"]
_BATCH_SIZE = 4


class Detector(Protocol):
    """Interface of the detectors in ``detectors.py``."""

    digest: str

    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """Return normalized corners (N, 4) and scores (N,) for each uint8 (H, W, 3) RGB frame of one size."""


def read_annotated(manifest: Path, ids: Sequence[str]) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Read the keyframes and the unique person boxes of ``ids`` from a manifest."""
    if not (manifest / KEYFRAMES).is_file():
        raise UserError(f"{manifest} has no keyframes: proposals are for datasets with boxes (docs/detection.md).")
    keyframes = read_table(manifest / KEYFRAMES, ["id", "time", "status", "seconds"])
    people = read_table(manifest / BOXES, ["id", "time", *_CORNERS])
    is_selected = pc.field("id").isin(pa.array(ids, pa.string()))
    return keyframes.filter(is_selected).to_pandas(), people.filter(is_selected).to_pandas().drop_duplicates()


def jitter_boxes(people: pd.DataFrame, shift: float, seed: int) -> pd.DataFrame:
    """Randomly shift each side of each box.

    Args:
        people: A table with ``id``, ``time`` and the normalized corners.
        shift: The largest shift, as a fraction of the box's width or height.
        seed: Seeds the noise together with the video id, so that it does not depend on sharding.
    """
    shifted = []
    for id, boxes in people.groupby("id", sort=True):
        generator = np.random.default_rng([seed, int(digest(id)[:8], 16)])
        corners = boxes[_CORNERS].to_numpy(np.float64)
        sizes = np.tile(corners[:, 2:] - corners[:, :2], 2)
        corners = np.clip(corners + sizes * generator.uniform(-shift, shift, corners.shape), 0.0, 1.0)
        shifted.append(boxes.assign(**dict(zip(_CORNERS, corners.T, strict=True))))
    return pd.concat(shifted) if shifted else people


def load_detector(settings: PersonDetector, device: str) -> Detector:
    """Load a person detector on ``auto``, ``cpu`` or ``cuda``. Raise ``UserError`` if its weights are unusable."""
    # Import by name, so that other proposal sources neither need torch nor fingerprint the detector code.
    module = importlib.import_module("pipeline_lib.tasks.detection.detectors")
    detector: Detector = module.DETECTORS[settings.source](settings, device)
    return detector


def _detected(detector: Detector, shard: Shard, keyframes: pd.DataFrame) -> pd.DataFrame:
    """Run the detector on all keyframes that are not excluded."""
    if keyframes["seconds"].isna().any():
        raise UserError(
            "proposals: the videos' frame rate is unknown, so keyframes cannot be located. Set the dataset's `probe` "
            "to `headers` or `decode`."
        )

    rows: list[tuple[Any, ...]] = []
    included = keyframes[keyframes["status"] != EXCLUDED]
    with Progress("propose", len(included), "keyframes") as progress:
        for id, table in included.groupby("id"):
            position = shard.index[str(id)]
            video = shard.videos[position]
            table = table.assign(frame=frame_of(table["seconds"].to_numpy(np.float64), video.fps))
            table = table[table["frame"] < video.num_frames]

            for start in range(0, len(table), _BATCH_SIZE):
                batch = table.iloc[start : start + _BATCH_SIZE]
                frames = [_frame(shard, position, frame) for frame in batch["frame"]]
                for time, (corners, scores) in zip(batch["time"], detector.boxes(frames), strict=True):
                    rows += [(id, time, *box, score) for box, score in zip(corners, scores, strict=True)]
                progress.advance(len(batch))
    return _box_table(rows)


def _box_table(rows: Iterable[tuple[Any, ...]]) -> pd.DataFrame:
    """Build a table of proposals with explicit types, which pandas cannot infer for a shard without boxes."""
    return pd.DataFrame(list(rows), columns=_COLUMNS).astype(dict.fromkeys(_COLUMNS[1:], np.float64))


def _frame(shard: Shard, position: int, frame: int) -> np.ndarray:
    """Decode a stored frame to uint8 (H, W, 3) RGB."""
    try:
        rgb: np.ndarray = simplejpeg.decode_jpeg(shard.read(position, frame, frame + 1)[0], colorspace="RGB")
    except ValueError as error:
        video = shard.videos[position].id
        raise CorruptFileError(shard.path, f"video {video}: frame {frame} cannot be decoded ({error})") from error
    return rgb


def propose(spec: ProposalsSpec, frames: Path, manifest: Path, output: Path) -> dict[str, Any]:
    """Write a shard's proposals as a table of ``id``, ``time``, ``x1``, ``y1``, ``x2``, ``y2`` and ``score``.

    Rows are sorted by video, time and descending score. Corners are normalized to [0, 1].

    Args:
        spec: The source of the boxes: a detector, a file or the ground truth.
        frames: The frames shard, which determines the videos.
        manifest: The manifest's folder.
        output: The Parquet file to write.

    Returns:
        Counts and the recall, or an empty dict if the table is up to date.
    """
    settings = spec.proposals
    with Stage("propose", proposal_modules(settings), output) as stage:
        shard = Shard(frames)
        ids = sorted(video.id for video in shard.videos)
        parameters = {"proposals": settings.model_dump(mode="json", exclude={"path"})}
        inputs: dict[Path | str, str] = {frames: artifact_digest(frames)}
        inputs[manifest / SUMMARY] = artifact_digest(manifest / SUMMARY)
        if isinstance(settings, BoxFile):
            path = Path(settings.path).expanduser()
            if not path.is_file():
                raise UserError(f"proposals: `path` is {path}, which does not exist.")
            inputs[stage.key(path, "boxes")] = file_digest(path)
        detector = None
        if isinstance(settings, PersonDetector):
            detector = load_detector(settings, spec.device)
            inputs["weights"] = detector.digest
        if isinstance(settings, HubDetector):
            inputs |= {f"detector/{path.name}": file_digest(path) for path in local_files(settings.model)}
        if stage.reuse(parameters, inputs, distribution_versions(["numpy", "pandas", "simplejpeg"])):
            return {}

        keyframes, people = read_annotated(manifest, ids)
        if detector is not None:
            proposals = _detected(detector, shard, keyframes)
        elif isinstance(settings, BoxFile):
            proposals = _box_table(read_boxes(path, ids))
            # Box files have one row per action of a person, and may cover frames that are not keyframes.
            proposals = proposals[proposals["score"] >= settings.min_score].drop_duplicates()
            proposals = proposals.merge(keyframes[["id", "time"]], on=["id", "time"])
        else:
            boxes = (
                jitter_boxes(people, settings.shift, settings.seed) if isinstance(settings, JitteredBoxes) else people
            )
            proposals = boxes.assign(score=1.0)

        order = ["id", "time", "score", *_CORNERS]
        proposals = proposals.sort_values(order, ascending=[name != "score" for name in order])
        stats = _stats(keyframes, people, proposals)
        dtypes = {name: pa.string() if name == "id" else pa.float64() for name in _COLUMNS}
        table = pa.table({name: pa.array(proposals[name], dtype) for name, dtype in dtypes.items()})
        write_table(output, table, stage.record)
        stage.finish(stats)

    logger.info(
        f"{stats['boxes']} boxes at {stats['keyframes']} keyframes; {stats['recall']:.1%} of {stats['people']} "
        "annotated boxes are found (overlap of at least 0.5)"
    )
    return stats


def _stats(keyframes: pd.DataFrame, people: pd.DataFrame, proposals: pd.DataFrame) -> dict[str, Any]:
    """Compute counts and the proposal recall at IoU 0.5."""
    keyframe_index = keyframes[["id", "time"]].assign(keyframe=np.arange(len(keyframes), dtype=np.int32))

    def boxes(table: pd.DataFrame) -> Boxes:
        rows = table.merge(keyframe_index, on=["id", "time"])
        return Boxes.unlabeled(rows["keyframe"].to_numpy(), rows[_CORNERS].to_numpy(np.float64))

    truth = boxes(people)
    recall = covered_fraction(truth, boxes(proposals), keyframes["status"].to_numpy(np.str_)) if len(truth) else 1.0
    return {"keyframes": len(keyframes), "boxes": len(proposals), "people": len(truth), "recall": recall}

"""The stage ``propose``: where somebody may be at the keyframes of a shard's videos, as a table."""

import importlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
import pandas as pd
import pyarrow as pa
import simplejpeg

from pipeline_lib.artifacts.digest import digest
from pipeline_lib.artifacts.layout import BOXES, KEYFRAMES, SUMMARY
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.artifacts.records import content_digest, distribution_versions
from pipeline_lib.artifacts.sealing import DamageError
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.clips.keyframes import frame_of
from pipeline_lib.configuration.keyframes import EXCLUDED
from pipeline_lib.configuration.proposals import BoxFile, JitteredBoxes, PersonDetector
from pipeline_lib.configuration.specification import ProposalsSpecification
from pipeline_lib.detection.average_precision import covered_fraction
from pipeline_lib.detection.box_files import read_boxes
from pipeline_lib.detection.boxes import Boxes, Doubles
from pipeline_lib.detection.code import detector_module, file_digests, proposal_modules, proposal_parameters
from pipeline_lib.errors import UserError
from pipeline_lib.media.shards import Shard

_CORNERS = ["x1", "y1", "x2", "y2"]
_COLUMNS = ["id", "time", *_CORNERS, "score"]
_FRAMES_AT_A_TIME = 4


class Detector(Protocol):
    """``Detector`` of ``torchvision_detector`` or ``hub_detector``."""

    digest: str

    def boxes(self, frames: Sequence[np.ndarray]) -> list[tuple[Doubles, Doubles]]:
        """Corners and scores of what is seen in each frame."""


class Annotated(NamedTuple):
    """The keyframes of some videos (``id``, ``time``, ``status``, ``seconds``), and the people at them, each once."""

    keyframes: pd.DataFrame
    people: pd.DataFrame


def read_annotated(manifest: Path, ids: Sequence[str]) -> Annotated:
    """The keyframes of some videos and the people at them, from the tables of a manifest.

    Raises:
        UserError: the dataset has no boxes.
    """
    if not (manifest / KEYFRAMES).is_file():
        raise UserError(f"{manifest} has no keyframes: proposals are for datasets with boxes (docs/detection.md).")
    wanted = pa.array(ids, pa.string())

    def rows(name: str, columns: list[str]) -> pd.DataFrame:
        table = read_table(manifest / name, columns)
        found: pd.DataFrame = table.filter(pa.compute.is_in(table["id"], value_set=wanted)).to_pandas()
        return found

    keyframes = rows(KEYFRAMES, ["id", "time", "status", "seconds"])
    people = rows(BOXES, ["id", "time", *_CORNERS]).drop_duplicates(ignore_index=True)
    return Annotated(keyframes, people)


def jittered(people: pd.DataFrame, shift: float, seed: int) -> pd.DataFrame:
    """Boxes whose sides have moved by up to a share of their width or height, the same for a video in every shard.

    Args:
        people: ``id``, ``time`` and the corners.
        shift: the share.
        seed: of the draws; each video has its own.
    """
    moved = []
    for id, own in people.groupby("id", sort=True):
        generator = np.random.default_rng([seed, int(digest(id)[:8], 16)])
        corners = own[_CORNERS].to_numpy(np.float64)
        sizes = np.tile(corners[:, 2:] - corners[:, :2], 2)
        corners = np.clip(corners + sizes * generator.uniform(-shift, shift, corners.shape), 0.0, 1.0)
        moved.append(own.assign(**dict(zip(_CORNERS, corners.T, strict=True))))
    return pd.concat(moved) if moved else people


def load_detector(settings: PersonDetector, device: str) -> Detector:
    """The person detector of some settings.

    Args:
        settings: of ``torchvision`` or ``hub``.
        device: ``auto``, ``cpu`` or ``cuda``.

    Raises:
        UserError: its weights are missing or do not fit.
    """
    # Only these sources need torch, and only their fingerprints cover a detector.
    module = importlib.import_module(detector_module(settings))
    detector: Detector = module.Detector(settings, device)
    return detector


def _detected(detector: Detector, shard: Shard, keyframes: pd.DataFrame) -> pd.DataFrame:
    """What a detector finds at the keyframes that are not excluded.

    Raises:
        UserError: nobody knows where they lie.
    """
    if keyframes["seconds"].isna().any():
        raise UserError(
            "proposals: nobody knows how many frames a second the videos have, so that the place of a keyframe is "
            "unknown. Set the dataset's `probe` to `headers` or `decode`."
        )
    rows: list[tuple[Any, ...]] = []
    judged = keyframes[keyframes["status"] != EXCLUDED]
    by_video = dict(iter(judged.groupby("id")))
    with Progress("propose", len(judged), "keyframes") as progress:
        for position, video in enumerate(shard.videos):
            own = by_video.get(video.id)
            if own is None:
                continue
            numbers = frame_of(own["seconds"].to_numpy(np.float64), video.fps)
            places = [(time, int(frame)) for time, frame in zip(own["time"], numbers, strict=True)]
            places = [(time, frame) for time, frame in places if frame < video.num_frames]
            for start in range(0, len(places), _FRAMES_AT_A_TIME):
                part = places[start : start + _FRAMES_AT_A_TIME]
                frames = [_frame(shard, position, frame) for _, frame in part]
                for (time, _), (corners, scores) in zip(part, detector.boxes(frames), strict=True):
                    rows += [(video.id, time, *box, score) for box, score in zip(corners, scores, strict=True)]
                progress.advance(len(part))
    return pd.DataFrame(rows, columns=_COLUMNS)


def _frame(shard: Shard, position: int, frame: int) -> np.ndarray:
    """A stored frame: uint8 (H, W, 3) RGB."""
    try:
        rgb: np.ndarray = simplejpeg.decode_jpeg(shard.read(position, frame, frame + 1)[0], colorspace="RGB")
    except ValueError as error:
        video = shard.videos[position].id
        raise DamageError(shard.path, f"video {video}: frame {frame} cannot be decoded ({error})") from error
    return rgb


def propose(specification: ProposalsSpecification, frames: Path, manifest: Path, output: Path) -> dict[str, Any]:
    """Write the proposals of a shard: a table with ``id``, ``time``, ``x1``, ``y1``, ``x2``, ``y2`` and ``score``.

    Rows are sorted by video, time and falling score; the corners are shares of the frame's width and height.

    Args:
        specification: where they come from.
        frames: the shard of frames, which names the videos.
        manifest: folder of the dataset's manifest.
        output: the table.

    Returns:
        Counts and the recall, for the sidecar; none if the table was finished before.

    Raises:
        UserError: the dataset has no boxes, or a file or weights are missing or not in the format.
        DamageError: an input is damaged.
    """
    settings = specification.proposals
    with Stage("propose", proposal_modules(settings), output) as stage:
        shard = Shard(frames)
        ids = sorted(video.id for video in shard.videos)
        parameters = {"proposals": proposal_parameters(settings)}
        inputs: dict[Path | str, str] = {frames: content_digest(frames)}
        inputs[manifest / SUMMARY] = content_digest(manifest / SUMMARY)
        if isinstance(settings, BoxFile):
            path = Path(settings.path).expanduser()
            inputs |= {stage.key(path, name): found for name, found in file_digests(settings).items()}
        detector = None
        if isinstance(settings, PersonDetector):
            detector = load_detector(settings, specification.device)
            inputs["weights"] = detector.digest
        if stage.reuse(parameters, inputs, distribution_versions(["numpy", "pandas", "simplejpeg"])):
            return {}
        keyframes, people = read_annotated(manifest, ids)
        if detector is not None:
            found = _detected(detector, shard, keyframes)
        elif isinstance(settings, BoxFile):
            found = pd.DataFrame(read_boxes(path, ids), columns=_COLUMNS)
            # A person with several actions has a row for each, and only keyframes are asked for.
            found = found[found["score"] >= settings.min_score].drop_duplicates()
            found = found.merge(keyframes[["id", "time"]], on=["id", "time"])
        else:
            moved = jittered(people, settings.shift, settings.seed) if isinstance(settings, JitteredBoxes) else people
            found = moved.assign(score=1.0)
        order = ["id", "time", "score", *_CORNERS]
        found = found.sort_values(order, ascending=[name != "score" for name in order])
        figures = _figures(keyframes, people, found)
        kinds = {name: pa.string() if name == "id" else pa.float64() for name in _COLUMNS}
        table = pa.table({name: pa.array(found[name], kind) for name, kind in kinds.items()})
        write_table(output, table, stage.record)
        stage.finish(figures)
    print(
        f"{figures['boxes']} boxes at {figures['keyframes']} keyframes; {figures['recall']:.1%} of {figures['people']} "
        "annotated boxes are found (overlap of at least 0.5)"
    )
    return figures


def _figures(keyframes: pd.DataFrame, people: pd.DataFrame, found: pd.DataFrame) -> dict[str, Any]:
    """Counts, and the share of the annotated boxes that a proposal overlaps by half or more."""
    place = keyframes[["id", "time"]].assign(keyframe=np.arange(len(keyframes), dtype=np.int32))

    def boxes(table: pd.DataFrame) -> Boxes:
        rows = table.merge(place, on=["id", "time"])
        corners: Doubles = rows[_CORNERS].to_numpy(np.float64)
        scores = rows["score"].to_numpy(np.float64) if "score" in rows else np.ones(len(rows))
        return Boxes(rows["keyframe"].to_numpy(np.int32), corners, np.zeros(len(rows), np.int32), scores)

    truth = boxes(people)
    return {
        "keyframes": len(keyframes),
        "boxes": len(found),
        "people": len(truth),
        "recall": covered_fraction(truth, boxes(found), keyframes["status"].to_numpy(np.str_)) if len(truth) else 1.0,
    }

"""Who does what in a film: boxes with their most probable actions, as a film to look at and as a table."""

import csv
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import cv2
import matplotlib as mpl
import numpy as np
import simplejpeg
import torch
from PIL import Image, ImageDraw, ImageFont

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.keyframes import Keyframes, frame_of
from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.configuration.keyframes import EMPTY, KEYFRAME_STATUSES
from pipeline_lib.configuration.proposals import HubDetector, PersonDetector, TorchvisionDetector
from pipeline_lib.configuration.tasks import streams
from pipeline_lib.detection.boxes import Doubles
from pipeline_lib.detection.proposals import Detector, load_detector
from pipeline_lib.errors import UserError
from pipeline_lib.evaluation.experiment import TrainedExperiment
from pipeline_lib.evaluation.prediction import indexed
from pipeline_lib.flow.film import write_film
from pipeline_lib.manifests.annotation_files import number, sniff_rows
from pipeline_lib.manifests.matching import split_ending
from pipeline_lib.manifests.probing import probe_file
from pipeline_lib.media.shards import Shard
from pipeline_lib.tasks.detection.task import TASK, own_boxes
from pipeline_lib.tasks.outputs import video_outputs

COLUMNS = ("second", "x1", "y1", "x2", "y2", "score", "rank", "class", "probability")
PERSONS = "persons"
"""Instead of a file of boxes: torchvision's person detector looks for them."""
MIN_SCORE = 0.8
"""Less certain boxes of the person detector are not judged, as SlowFast's (Feichtenhofer et al. 2019, section 5)."""
SURE = 0.5
"""Of a network that finds its own boxes those are shown whose most probable class is as probable."""
_HUB_MODEL = re.compile(r"[\w.-]+/[\w.-]+(?<!\.pth)(?<!\.pt)")
"""``OWNER/NAME``, and no path of a file of weights."""
_CORNERS = ("x1", "y1", "x2", "y2")
_SHORT_SIDE = 480
"""Smallest short side of the film, pixels: on smaller pictures nobody could read the text."""
# Okabe and Ito's colors for the color-blind, RGB.
_COLORS = ((230, 159, 0), (86, 180, 233), (0, 158, 115), (240, 228, 66), (213, 94, 0), (204, 121, 167))


class Placed(NamedTuple):
    """Boxes at one frame: corners float64 (N, 4) as shares of it, and scores float64 (N,) of the person detector."""

    frame: int
    corners: Doubles
    scores: Doubles


class ClassifiedBoxes(NamedTuple):
    """The same with the probability of every class, float32 (N, classes)."""

    placed: Placed
    probabilities: np.ndarray


def read_placed(path: Path, film: Path, fps: float, film_rate: float, late: float) -> list[Placed]:
    """The boxes of a film from a CSV: ``time`` (seconds) or ``frame`` (from 0), the corners, and perhaps ``score``.

    Where it has a ``path``, as the list of a dataset has, the film's own rows count.

    Args:
        path: of the CSV.
        film: whose boxes are wanted.
        fps: of the stored frames.
        film_rate: frames per second of the film, whose frames the CSV counts.
        late: seconds from the film's beginning, where times begin, to its first frame.

    Raises:
        UserError: a column is missing, a value is not allowed, or all rows are of other films.
    """
    rows: dict[int, list[tuple[float, ...]]] = {}
    others: set[str] = set()
    for line, row in sniff_rows(path, _CORNERS):
        unit = "frame" if "frame" in row else "time"
        if unit not in row:
            raise UserError(f"{path}: column time (seconds) or frame (from 0) is missing.")
        named = row.get("path") or film.name
        if split_ending(Path(named).name)[0] != split_ending(film.name)[0]:
            others.add(named)
            continue
        if not any(row[name] for name in _CORNERS):
            continue
        place = number(row[unit], path, line, unit)
        x1, y1, x2, y2 = (number(row[name], path, line, name) for name in _CORNERS)
        if place < 0 or not (0 <= x1 < x2 <= 1 and 0 <= y1 < y2 <= 1):
            raise UserError(
                f"{path}:{line}: {unit} is below 0, or the box is no part of the frame; its corners are shares."
            )
        score = number(row["score"], path, line, "score") if row.get("score") else 1.0
        seconds = place / film_rate if unit == "frame" else place - late
        frame = int(frame_of(np.array(seconds), fps))
        rows.setdefault(frame, []).append((x1, y1, x2, y2, score))
    if others and not rows:
        raise UserError(f"{path} has no box of {film.name}; its column path names others, such as {min(others)}.")
    found = []
    for frame, boxes in sorted(rows.items()):
        table = np.unique(np.array(boxes), axis=0)
        found.append(Placed(frame, table[:, :4], table[:, 4]))
    return found


def _spaced(index: ClipIndex, every: float) -> range:
    """Frames at equal distances in the first video of an index, ``every`` seconds."""
    step = max(1, round(every * float(index.fps[0])))
    return range(step // 2, int(index.video_frames[0]), step)


def whole_frames(index: ClipIndex, every: float) -> list[Placed]:
    """Where a network looks that finds its own boxes."""
    return [Placed(frame, np.array([[0.0, 0.0, 1.0, 1.0]]), np.ones(1)) for frame in _spaced(index, every)]


def _detector(boxes: str) -> PersonDetector:
    """What ``--boxes`` says of the person detector: nothing, a model of the hub or its folder, or a file of weights."""
    if boxes == PERSONS:
        return TorchvisionDetector(source="torchvision", min_score=MIN_SCORE)
    if Path(boxes).is_dir() or (_HUB_MODEL.fullmatch(boxes) and not Path(boxes).is_file()):
        return HubDetector(source="hub", model=boxes, min_score=MIN_SCORE)
    return TorchvisionDetector(source="torchvision", weights=boxes, min_score=MIN_SCORE)


def find_persons(index: ClipIndex, detector: Detector, every: float) -> list[Placed]:
    """What a person detector sees at equal distances in the first video of an index, ``every`` seconds."""
    found = []
    for frame in _spaced(index, every):
        ((corners, scores),) = detector.boxes([_frame(index, frame)])
        found.append(Placed(frame, corners, scores))
    return found


def judge_boxes(experiment: TrainedExperiment, index: ClipIndex, placed: Sequence[Placed]) -> list[ClassifiedBoxes]:
    """What the people in some boxes of the first video of an index do, by the clip around each frame.

    Args:
        experiment: a detector.
        index: the video, as its training's stages store it.
        placed: boxes, by rising frames; frames without a box are left out of the result. A network that finds its own
            boxes gives those instead.
    """
    placed = [one for one in placed if len(one.corners)]
    first = np.concatenate([[0], np.cumsum([len(one.corners) for one in placed])]).astype(np.int64)
    frames = np.array([one.frame for one in placed], np.int64)
    keyframes = Keyframes(
        first=np.array([0, len(placed)], np.int64),
        frames=frames,
        times=frames.astype(np.float64),
        statuses=np.full(len(placed), KEYFRAME_STATUSES.index(EMPTY), np.int8),
        box_first=np.zeros(len(placed) + 1, np.int64),
        flat_corners=np.zeros(0),
        labels=np.zeros(0, np.int32),
        proposal_first=first,
        flat_proposals=np.concatenate([np.zeros((0, 4)), *(one.corners for one in placed)]).reshape(-1),
        proposal_scores=np.concatenate([np.zeros(0), *(one.scores for one in placed)]),
        reads_proposals=np.array([True]),
    )
    trained = experiment.trained
    sampling, modality = trained.sampling, trained.config.modality
    clips = TASK.clips(
        replace(index, keyframes=keyframes), Protocol(num_clips="all_frames"), sampling, streams(modality)
    )
    if not placed:
        return []
    (found,) = video_outputs(clips, trained.computed(TASK.forward(trained.network, modality)), trained.device)
    judged = []
    for one, rows in zip(placed, found.outputs, strict=True):
        own = own_boxes(rows.numpy(), len(experiment.classes))
        if own is None:
            judged.append(ClassifiedBoxes(one, rows.numpy()))
            continue
        corners, probabilities = (columns[own[1].max(axis=1, initial=0.0) >= SURE] for columns in own)
        scores = probabilities.max(axis=1, initial=0.0).astype(np.float64)
        judged.append(ClassifiedBoxes(Placed(one.frame, corners.astype(np.float64), scores), probabilities))
    return judged


def with_empty_frames(
    judged: Sequence[ClassifiedBoxes], placed: Sequence[Placed], num_classes: int
) -> list[ClassifiedBoxes]:
    """Also the frames at which somebody has looked and nobody was: there a film shows no box of another frame."""
    known = {one.placed.frame for one in judged}
    empty = [ClassifiedBoxes(one, np.zeros((0, num_classes), np.float32)) for one in placed if one.frame not in known]
    return sorted([*judged, *empty], key=lambda one: one.placed.frame)


def top_classes(classes: Sequence[str], probabilities: np.ndarray, count: int) -> list[tuple[str, float]]:
    """The most probable classes of one box."""
    order = np.argsort(-probabilities, kind="stable")[:count]
    return [(classes[label], float(probabilities[label])) for label in order]


def _frame(index: ClipIndex, frame: int) -> np.ndarray:
    """A stored frame of the first video: uint8 (H, W, 3) RGB."""
    shard = Shard(index.frames_paths[0])
    jpeg = bytes(shard.read(0, frame, frame + 1)[0])
    shard.close()
    rgb: np.ndarray = simplejpeg.decode_jpeg(jpeg, colorspace="RGB")
    return rgb


def draw(picture: np.ndarray, judged: ClassifiedBoxes, classes: Sequence[str], count: int) -> np.ndarray:
    """A picture with each box and, at its upper edge, its most probable classes.

    Args:
        picture: uint8 (H, W, 3) RGB.
        judged: boxes at it, with their probabilities.
        classes: names, in the order of the probabilities.
        count: classes that are named of each box.
    """
    height, width = picture.shape[:2]
    factor = max(1.0, _SHORT_SIDE / min(height, width))
    picture = cv2.resize(picture, None, fx=factor, fy=factor, interpolation=cv2.INTER_CUBIC)
    height, width = picture.shape[:2]
    image = Image.fromarray(picture)
    pen, size = ImageDraw.Draw(image), max(12, round(min(height, width) / 34))
    font = ImageFont.truetype(Path(mpl.get_data_path(), "fonts", "ttf", "DejaVuSans.ttf"), size)
    boxes = np.rint(judged.placed.corners * [width, height, width, height]).astype(int).tolist()
    for position, (x1, y1, x2, y2) in enumerate(boxes):
        # A box may be thinner than a pixel.
        pen.rectangle((x1, y1, max(x1, x2 - 1), max(y1, y2 - 1)), outline=_COLORS[position % len(_COLORS)], width=2)
    # Texts come after all boxes, so that no line crosses one.
    for position, (x1, y1, _, _) in enumerate(boxes):
        named = top_classes(classes, judged.probabilities[position], count)
        lines = [f"{name} {100 * share:.0f} %" for name, share in named]
        length, step = int(max(pen.textlength(line, font) for line in lines)) + 8, size + 4
        left, top = max(min(x1, width - length), 0), max(min(y1, height - len(lines) * step), 0)
        ground = (left, top, left + length, top + len(lines) * step)
        pen.rectangle(ground, fill=_COLORS[position % len(_COLORS)])
        for row, line in enumerate(lines):
            pen.text((left + 4, top + row * step + 1), line, fill=(0, 0, 0), font=font)
    return np.asarray(image)


def _pictures(
    index: ClipIndex, judged: Sequence[ClassifiedBoxes], classes: Sequence[str], count: int
) -> Iterator[np.ndarray]:
    """Every frame, with the boxes of the judged frame that is nearest."""
    frames = np.array([one.placed.frame for one in judged])
    gap = np.diff(frames).min(initial=int(index.fps[0]) or 1)
    nobody = ClassifiedBoxes(Placed(0, np.zeros((0, 4)), np.zeros(0)), np.zeros((0, len(classes))))
    for frame in range(int(index.video_frames[0])):
        nearest = int(np.abs(frames - frame).argmin())
        # Where nobody was judged for longer, nobody is shown.
        shown = judged[nearest] if abs(int(frames[nearest]) - frame) <= gap else nobody
        yield draw(_frame(index, frame), shown, classes, count)


def write_boxes(
    path: Path, judged: Sequence[ClassifiedBoxes], rate: float, late: float, classes: Sequence[str], count: int
) -> None:
    """Write a CSV with ``COLUMNS``: a line per box and named class."""
    with atomic_path(path) as temporary, open(temporary, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(COLUMNS)
        for placed, probabilities in judged:
            for corners, score, own in zip(placed.corners, placed.scores, probabilities, strict=True):
                head = [f"{placed.frame / rate + late:.3f}", *(f"{value:.4f}" for value in corners), f"{score:.4f}"]
                for rank, (name, share) in enumerate(top_classes(classes, own, count), 1):
                    writer.writerow([*head, rank, name, f"{share:.4f}"])


def write_boxed_film(
    experiment: TrainedExperiment, film: Path, boxes: str, out: Path, every: float = 1.0, count: int = 3
) -> Mapping[str, int]:
    """Judge the boxes of a film; write it with them (``out``, mp4) and a table beside it (.csv).

    Args:
        experiment: a detector.
        film: a file that ffmpeg decodes.
        boxes: a CSV of boxes, ``persons``, a file with weights of torchvision's person detector, or a detector of
            Hugging Face's hub. For a network that finds its own boxes ``persons``.
        out: the film to write.
        every: seconds between two frames at which the person detector looks.
        count: classes that are named of each box.

    Returns:
        The numbers of judged ``frames`` and ``boxes``.

    Raises:
        UserError: the experiment is no detector, the film cannot be read, or nobody is in it.
    """
    specification = experiment.trained
    if specification.config.task != TASK.name:
        raise UserError(
            f"{specification.name} judges whole videos, not boxes: leave --boxes out, or name an experiment "
            "whose objective is `detection` (docs/detection.md)."
        )
    finds_boxes = bool((head := specification.config.head_settings) and head.finds_boxes)
    if finds_boxes and boxes != PERSONS:
        raise UserError(f"{specification.name} finds its own boxes: write `--boxes` alone, without {boxes}.")
    with indexed(film, specification, experiment.frame_format, experiment.num_threads) as index:
        rate, probe = float(index.fps[0]), probe_file(film, decode=False)
        if finds_boxes:
            placed = whole_frames(index, every)
        elif Path(boxes).suffix == ".csv":
            # At the native rate stored frames are the film's, also if its own rate varies.
            is_native = experiment.frame_format.fps is None
            film_rate = None if is_native else probe.fps
            placed = read_placed(Path(boxes), film, rate, film_rate or rate, probe.late)
            placed = [one for one in placed if 0 <= one.frame < int(index.video_frames[0])]
        else:
            placed = find_persons(index, load_detector(_detector(boxes), experiment.trained.device.type), every)
        with torch.inference_mode():
            judged = judge_boxes(experiment, index, placed)
        if not judged:
            raise UserError(f"{film}: there is no box to judge.")
        shown = with_empty_frames(judged, placed, len(experiment.classes))
        write_film(out, _pictures(index, shown, experiment.classes, count), rate)
    write_boxes(out.with_suffix(".csv"), judged, rate, probe.late, experiment.classes, count)
    return {"frames": len(judged), "boxes": sum(len(one.placed.corners) for one in judged)}

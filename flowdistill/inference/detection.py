"""Run an action detector on a video file, and write the annotated video and a CSV of detections."""

import csv
import re
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import cv2
import numpy as np
from PIL import Image, ImageDraw

from flowdistill.inference.captions import caption_font, warn_of_unreadable
from flowdistill.inference.prediction import top_classes
from flowdistill.inference.predictor import Predictor
from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.proposals import HubDetector, PersonDetector, TorchvisionDetector
from pipeline_lib.config.registry import EMPTY, KEYFRAME_STATUSES, streams
from pipeline_lib.datasets.annotation_files import csv_rows
from pipeline_lib.datasets.matching import split_suffix
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.keyframes import Keyframes
from pipeline_lib.loading.sampling import frame_of
from pipeline_lib.motion.visualize import write_video
from pipeline_lib.tasks.base import video_outputs
from pipeline_lib.tasks.detection.box_tables import CORNERS, read_corners, read_time
from pipeline_lib.tasks.detection.proposals import load_detector
from pipeline_lib.tasks.detection.task import TASK, split_detections
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo

COLUMNS = ("second", "x1", "y1", "x2", "y2", "score", "rank", "class", "probability")
PERSONS = "persons"
"""The value of ``--boxes`` that selects torchvision's person detector."""
MIN_PERSON_SCORE = 0.8
"""Score threshold of the person detector, as in SlowFast (Feichtenhofer et al. 2019, section 5)."""
MIN_ACTION_SCORE = 0.5
"""Top-1 probability threshold for models that propose their own boxes."""
# OWNER/NAME, unless it looks like the path of a checkpoint.
_HUB_MODEL = re.compile(r"[\w.-]+/[\w.-]+(?<!\.pth)(?<!\.pt)")
# Smaller frames are upscaled to keep the labels legible.
_MIN_SHORT_SIDE = 480
# The colorblind-safe palette of Okabe and Ito.
_COLORS = ("#e69f00", "#56b4e9", "#009e73", "#f0e442", "#d55e00", "#cc79a7")


class Detections(NamedTuple):
    """The boxes in one frame.

    Attributes:
        frame: Frame index.
        boxes: float64 (N, 4): x1, y1, x2, y2 as fractions of the frame size.
        scores: float64 (N,): confidence of each box.
        probabilities: float32 (N, num_classes). Empty until the boxes are classified.
    """

    frame: int
    boxes: np.ndarray
    scores: np.ndarray
    probabilities: np.ndarray = np.zeros((0, 0), np.float32)


def read_boxes(path: Path, video: Path, fps: float, source_fps: float, start_offset: float) -> list[Detections]:
    """Read the boxes of a video from a CSV, sorted by frame.

    Args:
        path: A CSV file with the columns ``time`` (in seconds) or ``frame`` (zero-based), the box corners, and
            optionally ``score``.
        video: If the CSV has a ``path`` column, the rows of other videos are skipped.
        fps: The frame rate of the returned frame indices.
        source_fps: The frame rate of the indices in the column ``frame``.
        start_offset: The time of the video's first frame, in seconds.

    Raises:
        UserError: If a row is invalid, or no row belongs to this video.
    """
    rows: dict[int, list[tuple[float, ...]]] = {}
    other_videos: set[str] = set()
    for row in csv_rows(path, CORNERS):
        name = row.get("path") or video.name
        if split_suffix(Path(name).name)[0] != split_suffix(video.name)[0]:
            other_videos.add(name)
            continue
        if not any(row[column] for column in CORNERS):
            continue
        unit, time = read_time(row)
        score = row.number("score") if row.get("score") else 1.0
        seconds = time / source_fps if unit == "frame" else time - start_offset
        rows.setdefault(int(frame_of(np.array(seconds), fps)), []).append((*read_corners(row), score))

    if other_videos and not rows:
        raise UserError(f"{path} has no boxes for {video.name}, only for other videos such as {min(other_videos)}.")
    tables = {frame: np.unique(np.array(boxes), axis=0) for frame, boxes in sorted(rows.items())}
    return [Detections(frame, table[:, :4], table[:, 4]) for frame, table in tables.items()]


def _person_detector(name: str) -> PersonDetector:
    if name == PERSONS:
        return TorchvisionDetector(source="torchvision", min_score=MIN_PERSON_SCORE)
    if Path(name).is_dir() or (_HUB_MODEL.fullmatch(name) and not Path(name).is_file()):
        return HubDetector(source="hub", model=name, min_score=MIN_PERSON_SCORE)
    return TorchvisionDetector(source="torchvision", weights=name, min_score=MIN_PERSON_SCORE)


def classify_boxes(trained: TrainedNetwork, index: ClipIndex, proposals: Sequence[Detections]) -> list[Detections]:
    """Classify the action in each box from the clip around its frame.

    Args:
        trained: An action detector. If it proposes its own boxes, they replace the given ones.
        index: An index that contains only the video.
        proposals: At least one box, sorted by frame. Frames without boxes pass through unchanged.
    """
    nonempty = [proposal for proposal in proposals if len(proposal.boxes)]
    frames = np.array([proposal.frame for proposal in nonempty], np.int64)
    keyframes = Keyframes(
        first=np.array([0, len(frames)], np.int64),
        frames=frames,
        times=frames.astype(np.float64),
        statuses=np.full(len(frames), KEYFRAME_STATUSES.index(EMPTY), np.int8),
        box_first=np.zeros(len(frames) + 1, np.int64),
        flat_corners=np.zeros(0),
        labels=np.zeros(0, np.int32),
        proposal_first=np.cumsum([0, *(len(proposal.boxes) for proposal in nonempty)]),
        flat_proposals=np.concatenate([proposal.boxes for proposal in nonempty], dtype=np.float64).reshape(-1),
        proposal_scores=np.concatenate([proposal.scores for proposal in nonempty], dtype=np.float64),
        reads_proposals=np.array([True]),
    )

    modality = trained.config.modality
    protocol = EvalConfig(num_clips="all_frames")
    clips = TASK.clips(replace(index, keyframes=keyframes), protocol, trained.sampling, streams(modality), [0])
    (result,) = video_outputs(clips, trained.computed(TASK.forward(trained.network, modality)), trained.device)

    by_frame = {proposal.frame: proposal for proposal in proposals}
    for proposal, output in zip(nonempty, result.outputs, strict=True):
        predicted = split_detections(output.numpy(), len(trained.classes))
        if predicted is None:
            by_frame[proposal.frame] = proposal._replace(probabilities=output.numpy())
        else:
            boxes, probabilities = predicted
            scores = probabilities.max(axis=1, initial=0.0)
            keep = scores >= MIN_ACTION_SCORE
            by_frame[proposal.frame] = Detections(proposal.frame, boxes[keep], scores[keep], probabilities[keep])
    return list(by_frame.values())


def draw_boxes(frame: np.ndarray, detections: Detections, classes: Sequence[str], k: int) -> np.ndarray:
    """Draw labeled boxes on a copy of a frame, which is enlarged if it is small.

    Args:
        frame: uint8 RGB (H, W, 3).
        detections: The frame's boxes, with corners in [0, 1], and their class probabilities.
        classes: The class names.
        k: Number of classes to show per box.
    """
    scale = max(1.0, _MIN_SHORT_SIDE / min(frame.shape[:2]))
    image = Image.fromarray(cv2.resize(frame, None, fx=scale, fy=scale, interpolation=cv2.INTER_CUBIC))
    width, height = image.size
    draw = ImageDraw.Draw(image)
    font_size = max(12, round(min(height, width) / 34))

    boxes = np.rint(detections.boxes * [width, height, width, height]).astype(int).tolist()
    for i, (x1, y1, x2, y2) in enumerate(boxes):
        # A box may be thinner than a pixel.
        draw.rectangle((x1, y1, max(x1, x2 - 1), max(y1, y2 - 1)), outline=_COLORS[i % len(_COLORS)], width=2)

    # Draw the labels last so that no outline crosses them.
    for i, (x1, y1, _, _) in enumerate(boxes):
        ranked = top_classes(classes, detections.probabilities[i], k)
        text = "\n".join(f"{name} {probability:.0%}" for name, probability in ranked)
        font = caption_font("".join(name for name, _ in ranked), font_size)
        _, _, text_width, text_height = draw.textbbox((8, 4), text, font)
        left = max(min(x1, width - text_width), 0)
        top = max(min(y1, height - text_height), 0)
        draw.rectangle((left, top, left + text_width, top + text_height), fill=_COLORS[i % len(_COLORS)])
        draw.text((left + 4, top + 1), text, "black", font)
    return np.asarray(image)


def _render(video: JpegVideo, detections: Sequence[Detections], classes: Sequence[str], k: int) -> Iterator[np.ndarray]:
    """Yield every frame with the boxes of the nearest keyframe, unless that is too far away."""
    keyframes = np.array([item.frame for item in detections])
    max_distance = np.diff(keyframes).min(initial=int(video.fps) or 1)
    empty = Detections(0, np.zeros((0, 4)), np.zeros(0))
    for frame in range(video.num_frames):
        nearest = detections[int(np.abs(keyframes - frame).argmin())]
        yield draw_boxes(video[frame], nearest if abs(nearest.frame - frame) <= max_distance else empty, classes, k)


def detect_actions(
    predictor: Predictor, path: Path, boxes: str, output: Path, every: float = 1.0, k: int = 3
) -> list[Detections]:
    """Detect actions in a video. Write an annotated MP4 to ``output``, and a CSV with ``COLUMNS`` next to it.

    Args:
        predictor: An action detector.
        path: The video file.
        boxes: A CSV of boxes, ``persons``, a checkpoint of torchvision's person detector, or a detector on the Hugging
            Face Hub. Must be ``persons`` if the model proposes its own boxes.
        output: The MP4 file to write.
        every: Seconds between keyframes, unless the boxes come from a CSV.
        k: Number of classes per box.
    """
    clips = predictor.adapter.clip_network("--boxes")
    trained = clips.trained
    head = trained.config.head_settings
    if head is None or predictor.config.task != TASK.name:
        raise UserError(f"{trained.name} is not an action detector (docs/detection.md). Remove --boxes.")
    if head.proposes_boxes and boxes != PERSONS:
        raise UserError(f"{trained.name} proposes its own boxes. Pass `--boxes {PERSONS}` instead of {boxes}.")

    warn_of_unreadable(trained.classes)
    video = predictor.read(path)
    probe = video.source
    assert probe is not None
    step = max(1, round(every * video.fps))
    keyframes = range(min(step // 2, video.num_frames - 1), video.num_frames, step)
    if head.proposes_boxes:
        proposals = [Detections(frame, np.array([[0.0, 0.0, 1.0, 1.0]]), np.ones(1)) for frame in keyframes]
    elif Path(boxes).suffix == ".csv":
        proposals = read_boxes(Path(boxes), path, video.fps, probe.fps or video.fps, probe.start_offset)
        proposals = [proposal for proposal in proposals if 0 <= proposal.frame < video.num_frames]
    else:
        detector = load_detector(_person_detector(boxes), trained.device.type)
        proposals = [Detections(frame, *detector.boxes([video[frame]])[0]) for frame in keyframes]
    if not any(len(proposal.boxes) for proposal in proposals):
        raise UserError(f"{path}: there are no boxes to classify.")

    detections = classify_boxes(trained, clips.index(video), proposals)
    write_video(output, _render(video, detections, trained.classes, k), video.fps)
    with atomic_path(output.with_suffix(".csv")) as partial, open(partial, "w", encoding="utf-8", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(COLUMNS)
        for frame, *columns in detections:
            for box, score, probabilities in zip(*columns, strict=True):
                row = [f"{frame / video.fps + probe.start_offset:.3f}", *(f"{value:.4f}" for value in (*box, score))]
                ranked = enumerate(top_classes(trained.classes, probabilities, k), 1)
                writer.writerows([*row, rank, name, f"{probability:.4f}"] for rank, (name, probability) in ranked)
    return detections

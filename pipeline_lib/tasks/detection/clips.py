"""Action detection datasets: keyframe-centered clips with boxes, cropped for training and full-frame for evaluation."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace

import numpy as np
import torch

from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.proposals import BoxJitter, TrainingBoxes
from pipeline_lib.config.registry import EXCLUDED, KEYFRAME_STATUSES
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.loading.dataset import Batch, EpochOrders, TrainingClips
from pipeline_lib.loading.eval_clips import ClipId, ProtocolClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.keyframes import Keyframes, People, window
from pipeline_lib.loading.sampling import (
    BOX_JITTER,
    ClipRequest,
    StoredVideo,
    eval_resize,
    generator,
    stored_stride,
)
from pipeline_lib.tasks.detection.boxes import overlap
from pipeline_lib.tasks.detection.roi_head import to_rois
from pipeline_lib.utils.errors import UserError

MIN_BOX_SIZE = 1.0
"""Minimum box width and height in pixels after cropping. Smaller boxes are dropped."""


def boxes_in_clip(corners: np.ndarray, request: ClipRequest, height: int, width: int) -> tuple[np.ndarray, np.ndarray]:
    """Apply a clip's resize, crop and flip to boxes.

    Args:
        corners: (N, 4) as (x1, y1, x2, y2), normalized to the stored frame.
        request: The clip.
        height: Height of the stored frame, in pixels.
        width: Its width.

    Returns:
        float64 (N, 4) boxes in pixels, clamped to the clip, and a bool (N,) mask of those still visible.
    """
    clip_height, clip_width = request.size
    cut = request.cut(height, width)
    scale_x, scale_y = cut.factors
    top, left, _, _ = cut.rectangle
    offset = np.array([left * scale_x + cut.corner[1], top * scale_y + cut.corner[0]] * 2)
    boxes = corners * np.array([width * scale_x, height * scale_y] * 2) - offset
    if request.flip:
        boxes[:, [0, 2]] = clip_width - boxes[:, [2, 0]]
    boxes = boxes.clip(0.0, np.array([clip_width, clip_height] * 2))
    keep = (boxes[:, 2:] - boxes[:, :2] >= MIN_BOX_SIZE).all(axis=1)
    return boxes, keep


def jitter_boxes(corners: np.ndarray, jitter: BoxJitter, random: np.random.Generator) -> np.ndarray:
    """Randomly shift each side of each box, as in AlphAction's ``BoxList.random_aug``.

    Args:
        corners: (P, 4) as (x1, y1, x2, y2) in [0, 1]. The result is clamped to that range.
        jitter: The largest shifts, as fractions of a box's width and height.
        random: The source of the shifts.
    """
    outwards = np.tile(jitter.outwards, 2)
    inwards = np.tile(jitter.inwards, 2)
    sizes = np.tile(corners[:, 2:] - corners[:, :2], 2)
    shifts = random.uniform(-inwards, outwards, corners.shape) * sizes
    shifts[:, :2] *= -1
    clamped: np.ndarray = np.clip(corners + shifts, 0.0, 1.0)
    return clamped


def proposal_targets(people: People, proposed: np.ndarray, min_iou: float) -> np.ndarray:
    """Label each proposal with the actions of the person that it overlaps most.

    Matches PySlowFast's training boxes (``ava_detection_train_boxes_and_labels_include_negative_v2.2.csv`` in
    ``person_box_67091280_iou90``).

    Args:
        people: The keyframe's ground truth.
        proposed: (P, 4) normalized corners.
        min_iou: Proposals with a lower IoU are negatives.

    Returns:
        float32 (P, num_classes) multi-hot targets.
    """
    targets = np.zeros((len(proposed), people.targets.shape[1]), np.float32)
    if len(people.corners):
        iou = overlap(proposed[:, None], people.corners[None])
        matched = iou.max(axis=1) >= min_iou
        targets[matched] = people.targets[iou.argmax(axis=1)[matched]]
    return targets


def keyframes_of(index: ClipIndex) -> Keyframes:
    """Return the keyframes of an index that was built with them."""
    assert index.keyframes is not None, "the index was built without keyframes"
    return index.keyframes


def center_on_keyframe(frame: int, request: ClipRequest, video: StoredVideo, sampling: SamplingConfig) -> ClipRequest:
    """Center a request on a keyframe in time, keeping its crop.

    Args:
        frame: The keyframe's index among the stored frames.
        request: The clip to move.
        video: Gives the frame rate and the length.
        sampling: Gives the stride.
    """
    stride = stored_stride(sampling.stride, sampling.fps, video)
    frames = window(frame, request.num_frames, stride, video.num_frames)
    return replace(request, start=frames[0], frames=frames)


@dataclass(eq=False)
class TrainingKeyframes(TrainingClips):
    """Detection variant of ``TrainingClips`` in which each sample is a keyframe with at least one box.

    The index must contain the proposals that ``boxes`` names. ``whole_frames`` uses the full frame, resized to
    ``sampling.resize``, instead of a square crop.
    """

    boxes: TrainingBoxes = field(default_factory=TrainingBoxes)
    whole_frames: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        keyframes = keyframes_of(self.reader.index)
        # The columns may also hold keyframes of videos that were cut from the index.
        num_keyframes = keyframes.first[-1]
        has_box = np.diff(keyframes.box_first[: num_keyframes + 1]) > 0
        if self.boxes.proposals is not None:
            has_box |= self._has_proposal(keyframes, num_keyframes)
        self._trained = np.flatnonzero(has_box)
        if not len(self._trained):
            raise UserError("no keyframe in the training subset has a box, so there is nothing to learn")
        self.orders = EpochOrders(self.seed, len(self._trained))
        self._counted = (-1, 0)

    def _has_proposal(self, keyframes: Keyframes, num_keyframes: int) -> np.ndarray:
        """Return a mask of the non-excluded keyframes that have a proposal at or above the score threshold."""
        cumulative = np.concatenate([[0], np.cumsum(keyframes.proposal_scores >= self.boxes.min_score)])
        mask: np.ndarray = np.diff(cumulative[keyframes.proposal_first[: num_keyframes + 1]]) > 0
        mask &= keyframes.statuses[:num_keyframes] != KEYFRAME_STATUSES.index(EXCLUDED)
        if not mask.any():
            raise UserError(
                f"proposals.{self.boxes.proposals}: no box in the training videos has a score of "
                f"{self.boxes.min_score:g} or more, and the objective's `training_boxes` learns these. A file must "
                "hold the boxes of the training videos too; or set training_boxes.proposals to null."
            )
        return mask

    def keyframe(self, sample: int) -> int:
        """Return the keyframe for a global sample index."""
        return int(self._trained[self.orders.video(sample)])

    def request(self, sample: int) -> ClipRequest:
        """Return the clip request for a global sample index."""
        index = self.reader.index
        keyframes = keyframes_of(index)
        keyframe = self.keyframe(sample)
        row = int(np.searchsorted(keyframes.first, keyframe, side="right")) - 1
        labels = keyframes.labels[keyframes.boxes(keyframe)].tolist()
        # The labels only decide about the flip. The targets come with the boxes.
        request = replace(self._random_clip(row, sample, labels), label=-1)
        if self.whole_frames:
            request = replace(request, whole=self.sampling.resize)
        return center_on_keyframe(int(keyframes.frames[keyframe]), request, index.video(row), self.sampling)

    def people(self, sample: int) -> People:
        """Return a sample's ground-truth boxes and proposals that survive the crop, in clip pixels."""
        index = self.reader.index
        request = self.request(sample)
        keyframes = keyframes_of(index)
        keyframe = self.keyframe(sample)
        settings = self.boxes
        annotated = people = keyframes.people(keyframe, len(index.classes))
        if settings.jitter is not None:
            rng = generator(self.seed, BOX_JITTER, sample)
            people = people._replace(corners=jitter_boxes(annotated.corners, settings.jitter, rng))
        if settings.proposals is not None:
            proposals = keyframes.candidates(keyframe, settings.min_score)
            targets = proposal_targets(annotated, proposals.corners, settings.overlap)
            people = People(
                np.concatenate([people.corners, proposals.corners]), np.concatenate([people.targets, targets])
            )
        height = int(index.heights[request.video])
        width = int(index.widths[request.video])
        boxes, keep = boxes_in_clip(people.corners, request, height, width)
        return People(boxes[keep], people.targets[keep])

    def _count_people(self, step: int) -> int:
        # The micro-batches of a step are consecutive, so cache one step.
        if self._counted[0] != step:
            samples = range(step * self.global_batch_size, (step + 1) * self.global_batch_size)
            self._counted = step, sum(len(self.people(sample).corners) for sample in samples)
        return self._counted[1]

    def __getitems__(self, samples: Sequence[int]) -> Batch:
        """Load a micro-batch.

        Returns:
            The entries of ``TrainingClips``, plus:

            - ``boxes``: float32 (N, 5) as (batch index, x1, y1, x2, y2) in clip pixels.
            - ``targets``: float32 (N, classes).
            - ``boxes_per_clip``: float64 scalar, averaged over the global batch so that all boxes get equal weight.
        """
        people = [self.people(sample) for sample in samples]
        num_boxes = self._count_people(samples[0] // self.global_batch_size)
        return super().__getitems__(samples) | {
            "boxes": to_rois([torch.from_numpy(clip_people.corners).float() for clip_people in people]),
            "targets": torch.from_numpy(np.concatenate([clip_people.targets for clip_people in people])),
            "boxes_per_clip": torch.tensor(max(num_boxes, 1) / self.global_batch_size, dtype=torch.float64),
        }


class KeyframeClips(ProtocolClips):
    """Evaluation dataset of full-frame clips centered on keyframes, with their proposals.

    A request's ``sample`` is the keyframe index. Keyframes without proposals are skipped. Each batch comes from one
    video, so its clips have the same size and shared frames are decoded once.
    The protocol's ``num_clips`` is the number of uniformly spaced keyframes per video.
    """

    # Boxes carry batch indices, so a read cannot be split across forward passes.
    passes_per_read = 1

    def _of(self, row: int) -> tuple[list[ClipRequest], list[int]]:
        if self._last[0] != row:
            requests = [self._request(row, keyframe) for keyframe in eval_keyframes(self.index, row, self.protocol)]
            requests = [request for request in requests if len(self._corners(request.sample))]
            self._last = row, requests, list(range(len(requests)))
        return self._last[1:]

    def _request(self, row: int, keyframe: int) -> ClipRequest:
        video = self.index.video(row)
        short_side, resize = eval_resize(self.sampling, 1)
        request = ClipRequest(
            video=row,
            start=0,
            num_frames=self.protocol.num_frames or self.sampling.num_frames,
            crop=0,
            short_side=short_side,
            resize=resize,
            sample=keyframe,
        )
        request = replace(request, whole=request.resized(video.height, video.width))
        return center_on_keyframe(int(keyframes_of(self.index).frames[keyframe]), request, video, self.sampling)

    def _corners(self, keyframe: int) -> np.ndarray:
        return keyframes_of(self.index).candidates(keyframe, self.protocol.min_score).corners

    def kind(self, request: ClipRequest) -> tuple[int, ...]:
        """Return the batching key. Only clips of the same video share a batch."""
        return (request.video,)

    def __getitems__(self, keys: Sequence[ClipId]) -> Batch:
        """Load a batch, with ``boxes`` in the format of ``TrainingKeyframes``."""
        requests = [self.of(row)[clip] for row, clip in keys]
        frames = np.array([request.frames for request in requests])
        unique_frames, inverse = np.unique(frames, return_inverse=True)
        positions = torch.from_numpy(inverse.reshape(frames.shape))
        first = replace(requests[0], frames=tuple(unique_frames.tolist()), num_frames=len(unique_frames))
        union = self._reader.read([first])

        batch: Batch = {name: union[name][0][positions] for name in self._reader.modalities}
        for name in ("flow_scale", "flow_compress"):
            if name in union:
                batch[name] = union[name].repeat(len(requests), 1)
        if "flow_stored" in union:
            batch["flow_stored"] = union["flow_stored"]

        video = self.index.video(first.video)
        boxes = []
        for request in requests:
            corners, _ = boxes_in_clip(self._corners(request.sample), request, video.height, video.width)
            boxes.append(torch.from_numpy(corners).float())
        return batch | {
            "boxes": to_rois(boxes),
            "samples": torch.tensor([request.sample for request in requests], dtype=torch.int64),
            "flip": torch.zeros(len(requests), dtype=torch.bool),
        }


def eval_keyframes(index: ClipIndex, row: int, protocol: EvalConfig) -> list[int]:
    """Return the keyframes of a video to evaluate: all non-excluded ones, or a uniformly spaced subset.

    Args:
        index: An index with keyframes.
        row: The video's row in it.
        protocol: Its ``num_clips`` limits the number of keyframes.
    """
    keyframes = keyframes_of(index)
    excluded = KEYFRAME_STATUSES.index(EXCLUDED)
    included = [keyframe for keyframe in keyframes.of_video(row) if keyframes.statuses[keyframe] != excluded]
    if protocol.num_clips == "all_frames" or len(included) <= protocol.num_clips:
        return included
    positions = (np.arange(protocol.num_clips) + 0.5) * (len(included) / protocol.num_clips)
    return [included[int(position)] for position in positions]

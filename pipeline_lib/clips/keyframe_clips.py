"""Clips around keyframes, with the boxes at them: random crops for a training, whole frames to be judged."""

from collections.abc import Sequence
from dataclasses import replace
from functools import lru_cache
from typing import Any

import numpy as np
import torch

from pipeline_lib.clips.boxes import boxes_in_clip
from pipeline_lib.clips.dataset import Batch, ClipReader, EpochOrders, TrainingClips
from pipeline_lib.clips.gpu_decoding import with_frames
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.keyframes import Keyframes, People, window
from pipeline_lib.clips.protocol_clips import CLIPS_PER_PASS, Place, ProtocolClips, evaluated_resize
from pipeline_lib.clips.sampling import (
    AUGMENTATION,
    BOX_JITTER,
    ClipRequest,
    StoredVideo,
    generator,
    num_uniform,
    random_request,
    stored_stride,
)
from pipeline_lib.clips.training_boxes import jittered, proposal_targets
from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.configuration.keyframes import EXCLUDED, KEYFRAME_STATUSES
from pipeline_lib.configuration.proposals import TrainingBoxes
from pipeline_lib.configuration.training import Sampling
from pipeline_lib.errors import UserError


def keyframes_of(index: ClipIndex) -> Keyframes:
    """The index's keyframes; it must have been built with them."""
    assert index.keyframes is not None, "the index was built without keyframes"
    return index.keyframes


def _row_boxes(placed: Sequence[np.ndarray]) -> torch.Tensor:
    """The boxes of the clips of a batch as RoIAlign takes them: clip, x1, y1, x2, y2; float32 (N, 5)."""
    clip = np.repeat(np.arange(len(placed)), [len(own) for own in placed])
    return torch.from_numpy(np.column_stack([clip, np.concatenate(placed)]).astype(np.float32))


def around(frame: int, request: ClipRequest, video: StoredVideo, sampling: Sampling) -> ClipRequest:
    """The same crop of the clip around a keyframe."""
    stride = stored_stride(sampling.stride, sampling.fps, video)
    frames = window(frame, request.num_frames, stride, video.num_frames)
    return replace(request, start=frames[0], frames=frames)


class TrainingKeyframes(TrainingClips):
    """As ``TrainingClips``, but a sample is a keyframe with people, and an epoch a pass over these.

    Args:
        reader: the videos of the training list, with keyframes.
        sampling: which frames and pixels.
        seed: the run's.
        horizontal_flip: whether clips may be mirrored.
        unmirrored: labels whose clips may not be mirrored in any case.
        global_batch: clips of a step.
        boxes: which boxes are learned; the index must have been built with the proposals that they name.
        whole_frames: take no square crop, but the whole frame as ``sampling.resize`` makes it.

    Raises:
        UserError: no keyframe of the list has a box, or none has a proposal although they are learned.
    """

    def __init__(
        self,
        reader: ClipReader,
        sampling: Sampling,
        seed: int,
        horizontal_flip: bool,
        unmirrored: frozenset[int] = frozenset(),
        global_batch: int = 1,
        boxes: TrainingBoxes | None = None,
        whole_frames: bool = False,
    ) -> None:
        super().__init__(reader, sampling, seed, horizontal_flip, unmirrored, None, global_batch)
        self.boxes, self.whole_frames = boxes or TrainingBoxes(), whole_frames
        keyframes = keyframes_of(reader.index)
        first, last = int(keyframes.first[0]), int(keyframes.first[-1])
        has_box = np.diff(keyframes.box_first[first : last + 1]) > 0
        if self.boxes.proposals is not None:
            has_box |= self._has_proposal(keyframes, first, last)
        self._trained = first + np.flatnonzero(has_box)
        if not len(self._trained):
            raise UserError("no keyframe of the training list has a box, so that there is nothing to learn")
        self.orders = EpochOrders(seed, len(self._trained))
        self._people_of_step = lru_cache(maxsize=4)(self._count_people)

    def _has_proposal(self, keyframes: Keyframes, first: int, last: int) -> np.ndarray:
        """Which of some keyframes have a proposal to learn, bool; none of the excluded ones."""
        counted = np.concatenate([[0], np.cumsum(keyframes.proposal_scores >= self.boxes.min_score)])
        found: np.ndarray = np.diff(counted[keyframes.proposal_first[first : last + 1]]) > 0
        found &= keyframes.statuses[first:last] != KEYFRAME_STATUSES.index(EXCLUDED)
        if not found.any():
            raise UserError(
                f"proposals.{self.boxes.proposals}: no box in the training videos has a score of "
                f"{self.boxes.min_score:g} or more, and the objective's `training_boxes` learns these. A file must "
                "hold the boxes of the training videos too; or set training_boxes.proposals to null."
            )
        return found

    def __getstate__(self) -> dict[str, Any]:
        # A cache cannot be sent to a process that is started anew.
        return {name: value for name, value in self.__dict__.items() if name != "_people_of_step"}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        self._people_of_step = lru_cache(maxsize=4)(self._count_people)

    def keyframe(self, sample: int) -> int:
        """The keyframe of a global sample index."""
        return int(self._trained[self.orders.video(sample)])

    def request(self, sample: int) -> ClipRequest:
        """The clip of a global sample index."""
        index = self.reader.index
        keyframes, keyframe = keyframes_of(index), self.keyframe(sample)
        row = int(np.searchsorted(keyframes.first, keyframe, side="right")) - 1
        video = index.video(row)
        uniform = generator(self.seed, AUGMENTATION, sample).random(num_uniform(self.sampling))
        labels = keyframes.labels[keyframes.boxes(keyframe)].tolist()
        mirrored = self.horizontal_flip and self.unmirrored.isdisjoint(labels)
        request = random_request(self.sampling, uniform, video, sample, -1, mirrored)
        if self.whole_frames:
            request = replace(request, whole=self.sampling.resize)
        return around(int(keyframes.frames[keyframe]), request, video, self.sampling)

    def people(self, sample: int) -> People:
        """Who is left in the clip of a sample, in its pixels, with the proposals that are learned."""
        index, request = self.reader.index, self.request(sample)
        keyframes, keyframe, settings = keyframes_of(index), self.keyframe(sample), self.boxes
        annotated = found = keyframes.people(keyframe, len(index.classes))
        if settings.jitter is not None:
            random = generator(self.seed, BOX_JITTER, sample)
            found = found._replace(corners=jittered(annotated.corners, settings.jitter, random))
        if settings.proposals is not None:
            proposed = keyframes.candidates(keyframe, settings.min_score)
            targets = proposal_targets(annotated, proposed.corners, settings.overlap)
            found = People(np.concatenate([found.corners, proposed.corners]), np.concatenate([found.targets, targets]))
        height, width = int(index.heights[request.video]), int(index.widths[request.video])
        placed, is_there = boxes_in_clip(found.corners, request, height, width)
        return People(placed[is_there], found.targets[is_there])

    def _count_people(self, step: int) -> int:
        samples = range(step * self.global_batch, (step + 1) * self.global_batch)
        return sum(len(self.people(sample).corners) for sample in samples)

    def __getitems__(self, samples: Sequence[int]) -> Batch:
        """A micro-batch of one step.

        Returns:
            As ``TrainingClips``; besides ``boxes`` float32 (N, 5): number of the clip, x1, y1, x2, y2 in its pixels;
            ``targets`` float32 (N, classes); ``boxes_per_clip`` float64 (): the mean over the step's global batch, so
            that each box counts alike wherever it falls.
        """
        people = [self.people(sample) for sample in samples]
        in_step = self._people_of_step(samples[0] // self.global_batch)
        return super().__getitems__(samples) | {
            "boxes": _row_boxes([own.corners for own in people]),
            "targets": torch.from_numpy(np.concatenate([own.targets for own in people])),
            "boxes_per_clip": torch.tensor(max(in_step, 1) / self.global_batch, dtype=torch.float64),
        }


class KeyframeClips(ProtocolClips):
    """The clips around the keyframes of some videos, of whole frames, with the proposals at each.

    The keyframe's number in the index is its request's ``sample``. Keyframes without a proposal have no clip: nothing
    can be detected there. A batch has clips of one video, so that all have one size, and a frame that several of them
    hold is decoded once.

    Args:
        index: the videos, with keyframes.
        protocol: ``num_clips`` keyframes of each video, uniformly spaced among those that are judged, or all of them;
            ``min_score`` of the proposals.
        sampling: the recipe's.
        modalities: what is read of a clip.
        rows: the videos that are judged; None takes all.
        clips_per_pass: at most so many clips in one forward pass, beside the limit of pixels.
        decodes: as for ``ClipReader``.
    """

    # Its boxes say the number of their clip in the pass.
    passes_per_read = 1

    def __init__(
        self,
        index: ClipIndex,
        protocol: Protocol,
        sampling: Sampling,
        modalities: Sequence[str],
        rows: Sequence[int] | None = None,
        clips_per_pass: int = CLIPS_PER_PASS,
        decodes: bool = True,
    ) -> None:
        super().__init__(index, protocol, sampling, modalities, rows, clips_per_pass, decodes)
        self.num_crops = 1

    def _of(self, row: int) -> tuple[list[ClipRequest], list[int]]:
        if self._last[0] != row:
            requests = [self._request(row, keyframe) for keyframe in judged_keyframes(self.index, row, self.protocol)]
            requests = [request for request in requests if len(self._corners(request.sample))]
            self._last = row, requests, list(range(len(requests)))
        return self._last[1:]

    def _request(self, row: int, keyframe: int) -> ClipRequest:
        video = self.index.video(row)
        short_side, resize = evaluated_resize(self.sampling, 1)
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
        return around(int(keyframes_of(self.index).frames[keyframe]), request, video, self.sampling)

    def _corners(self, keyframe: int) -> np.ndarray:
        return keyframes_of(self.index).candidates(keyframe, self.protocol.min_score).corners

    def kind(self, request: ClipRequest) -> tuple[int, ...]:
        """Clips of one video are of one kind."""
        return (request.video,)

    def __getitems__(self, places: Sequence[Place]) -> Batch:
        """A batch, with ``boxes`` as ``TrainingKeyframes`` gives them."""
        requests = [self.of(row)[clip] for row, clip in places]
        frames = np.array([request.frames for request in requests])
        held, inverse = np.unique(frames, return_inverse=True)
        positions = torch.from_numpy(inverse.reshape(frames.shape))
        first = replace(requests[0], frames=tuple(held.tolist()), num_frames=len(held))
        read = self._reader.read([first])
        batch: Batch = with_frames(read, positions)
        if "flow_scale" in read:
            batch["flow_scale"] = read["flow_scale"].repeat(len(requests), 1)
        if "flow_stored" in read:
            batch["flow_stored"] = read["flow_stored"]
        video = self.index.video(first.video)
        placed = [
            boxes_in_clip(self._corners(request.sample), request, video.height, video.width)[0] for request in requests
        ]
        return batch | {
            "boxes": _row_boxes(placed),
            "videos": torch.tensor([request.video for request in requests], dtype=torch.int64),
            "samples": torch.tensor([request.sample for request in requests], dtype=torch.int64),
            "flip": torch.zeros(len(requests), dtype=torch.bool),
        }


def judged_keyframes(index: ClipIndex, row: int, protocol: Protocol) -> list[int]:
    """The keyframes of a video at which a network is judged: all but the excluded ones, or some of them."""
    keyframes = keyframes_of(index)
    excluded = KEYFRAME_STATUSES.index(EXCLUDED)
    found = [keyframe for keyframe in keyframes.of_video(row) if keyframes.statuses[keyframe] != excluded]
    if protocol.num_clips == "all_frames" or len(found) <= protocol.num_clips:
        return found
    spaced = (np.arange(protocol.num_clips) + 0.5) * (len(found) / protocol.num_clips)
    return [found[int(place)] for place in spaced]

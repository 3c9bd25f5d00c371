"""Compute the flow of a video in memory on demand, and index both for the data loader."""

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from pipeline_lib.config.data import Motion
from pipeline_lib.loading.columns import Column
from pipeline_lib.loading.index import FLOW_STORED, ClipIndex
from pipeline_lib.motion.base import FramePairs, MotionMethod
from pipeline_lib.motion.extract import decode_frame, motion_images, thumbnail
from pipeline_lib.motion.quantize import encode_image
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo


class JpegFlow:
    """The quantized flow of a video, computed on demand, which ``ClipReader`` reads like a motion shard."""

    def __init__(self, video: JpegVideo, motion: Motion, method: MotionMethod) -> None:
        if video.num_frames <= abs(motion.frame_offset):
            raise UserError(
                f"flow needs at least {abs(motion.frame_offset) + 1} frames, but the video has {video.num_frames} at "
                f"{video.fps:.4g} fps."
            )
        self.video = video
        self.motion = motion
        self.method = method
        thumbnails = map(thumbnail, video.read_frames(range(video.num_frames)))
        speed = video.fps / video.format_fps if video.format_fps else 1.0
        self._pairs = FramePairs.of(thumbnails, motion.frame_offset, speed)
        self._jpegs: dict[int, bytes] = {}

    def read_frames(self, positions: Sequence[int]) -> list[memoryview]:
        """Return the flow JPEGs at the given frame indices. A frame without a partner repeats its nearest neighbor."""
        pairs = self._pairs.rows[list(positions)].tolist()
        missing = np.array(sorted(set(pairs) - self._jpegs.keys()), dtype=np.int64)
        batch_size = self.method.pairs_per_call(self.video.height, self.video.width)
        for run in np.split(missing, np.flatnonzero(np.diff(missing) > 1) + 1):
            for start in range(0, len(run), batch_size):
                self._compute(run[start : start + batch_size].tolist())
        return [memoryview(self._jpegs[pair]) for pair in pairs]

    def _compute(self, pairs: list[int]) -> None:
        positions = self._pairs.frames[pairs[0] : pairs[-1] + abs(self._pairs.offset) + 1].tolist()
        frames = np.stack([decode_frame(self.video.jpeg(position), self.method.color) for position in positions])
        try:
            (images,) = motion_images([self.method], frames, self._pairs.offset, self._pairs.scales[pairs])
        except ValueError as error:
            raise UserError(f"cannot compute flow: {error}.") from error
        for pair, image in zip(pairs, images, strict=True):
            self._jpegs[pair] = encode_image(image, self.motion.jpeg_quality)


def memory_index(video: JpegVideo, flow: JpegFlow | None = None) -> ClipIndex:
    """Build a one-video index that reads from memory instead of from shards."""
    rgb_key = Path("frames")
    flow_key = Path("flow")
    zero = np.zeros(1, np.int64)
    stored = flow and flow.method.quantization

    return ClipIndex(
        classes=(),
        ids=Column(["video"]),
        labels=Column([[]]),
        shards=zero,
        frames_first=zero,
        motion_first=zero,
        video_frames=np.array([video.num_frames]),
        heights=np.array([video.height]),
        widths=np.array([video.width]),
        fps=np.array([video.fps]),
        frames_paths=(rgb_key,),
        frame_format={"fps": video.format_fps},
        motion_paths=(flow_key,),
        motion_bound=stored.bound if stored else 0.0,
        motion_stored=(len(stored.channels), stored.zero, stored.scale) if stored else FLOW_STORED,
        motion_compress=stored.compress if stored else None,
        digest="",
        in_memory={rgb_key: video, flow_key: flow} if flow else {rgb_key: video},
    )

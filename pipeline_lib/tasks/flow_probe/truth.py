"""Clips of synthetic videos with their closed-form ground-truth flow."""

import re
from collections.abc import Sequence

import cv2
import numpy as np
import torch

from pipeline_lib.config.data import SyntheticConfig
from pipeline_lib.data.loading.dataset import Batch
from pipeline_lib.data.loading.decoding import cut
from pipeline_lib.data.loading.eval_clips import Place, ProtocolClips
from pipeline_lib.data.loading.sampling import PADDING, ClipRequest
from pipeline_lib.data.synthetic.videos import displacement, sample_scene

TRUE_FLOW = "true_flow"
_ID = re.compile(r"(?P<subset>train|validation)_(?P<number>\d+)$")


def stored_flow(synthetic: SyntheticConfig, id: str, num_frames: int, height: int, width: int) -> np.ndarray | None:
    """Compute the ground-truth forward flow of a synthetic video at its stored resolution.

    The last frame repeats the previous flow, as in motion shards. Flow is defined everywhere, including at points that
    become occluded or leave the frame.

    Returns:
        float32 (num_frames, height, width, 2) in pixels of the stored frames, or None if ``id`` is not a synthetic
            video or the frames were stored at a different frame rate.
    """
    match = _ID.search(id)
    if match is None or num_frames != synthetic.num_frames:
        return None
    scene = sample_scene(synthetic, match["subset"], int(match["number"]))
    fields = np.stack([displacement(scene, frame)[0] for frame in range(num_frames - 1)]).astype(np.float32)
    scale = np.array([width / scene.width, height / scene.height], np.float32)
    if (height, width) != (scene.height, scene.width):
        fields = np.stack([cv2.resize(field, (width, height), interpolation=cv2.INTER_AREA) for field in fields])
    flow: np.ndarray = np.concatenate([fields, fields[-1:]]) * scale
    return flow


class TrueFlowClips(ProtocolClips):
    """``ProtocolClips`` with ``true_flow``: float32 (B, 2, T, H, W) in stored-frame pixels, NaN if unknown."""

    def __init__(self, synthetic: SyntheticConfig, *arguments: object, **options: object) -> None:
        super().__init__(*arguments, **options)  # type: ignore[arg-type]
        self.synthetic = synthetic
        self._flow: tuple[int, np.ndarray | None] = (-1, None)

    def __getitems__(self, places: Sequence[Place]) -> Batch:
        """Load a batch and add ``true_flow``."""
        batch = super().__getitems__(places)
        clips = [self._true(self.of(row)[clip]) for row, clip in places]
        batch[TRUE_FLOW] = torch.from_numpy(np.stack(clips)).permute(0, 4, 1, 2, 3)
        return batch

    def _true(self, request: ClipRequest) -> np.ndarray:
        """Return the ground-truth flow of one clip, (T, H, W, 2)."""
        row = request.video
        # Clips of a video are consecutive, so cache one video.
        if self._flow[0] != row:
            video = self.index.video(row)
            video_flow = stored_flow(self.synthetic, video.id, video.num_frames, video.height, video.width)
            self._flow = row, video_flow
        flow = self._flow[1]
        out = np.full((request.num_frames, *request.size, 2), np.nan, np.float32)
        if flow is not None:
            indices = request.indices(len(flow))
            for t, index in enumerate(indices[::-1] if request.reverse else indices):
                out[t] = 0.0 if index == PADDING else cut(flow[index], request)
        return out

"""Grad-CAM results and their serialization for reports. This module does not import torch."""

import base64
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, TypeAlias

import cv2
import numpy as np

from pipeline_lib.artifacts.sealing import corruption_named, read_sealed_json, write_sealed_json

Over: TypeAlias = Literal["space", "space_time"]
"""Dimensions over which gradients are averaged. ``space`` gives each time step its own channel weights."""


@dataclass(frozen=True)
class GradCam:
    """Grad-CAM maps for the clips of one video, with the corresponding frames.

    Attributes:
        experiment: Name of the experiment.
        endpoint: Target layer.
        class_name: Explained class.
        probability: Softmax probability of the class, averaged over clips.
        maps: Non-negative float32 (clips, T, H, W) at frame resolution, in logit units divided by the number of
            positions in the layer. Only relative values within one model are meaningful.
        frames: uint8 (clips, T, H, W, 3) RGB input crops. For a flow model, the frames that correspond to the flow.
        seconds: float64 (clips, T) frame timestamps, NaN for padding.
        fps: Frame rate of the video.
        over: Dimensions over which gradients were averaged.
    """

    experiment: str
    endpoint: str
    class_name: str
    probability: float
    maps: np.ndarray
    frames: np.ndarray
    seconds: np.ndarray
    fps: float
    over: Over

    @property
    def shares(self) -> np.ndarray:
        """The maps normalized to [0, 1] by their maximum, as float32. All-zero maps stay zero."""
        largest = float(self.maps.max())
        return self.maps / largest if largest > 0 else self.maps

    def moments(self, count: int) -> list[tuple[int, int]]:
        """Return up to ``count`` evenly spaced (clip, frame) indices, skipping padding."""
        present = np.argwhere(np.isfinite(self.seconds))
        indices = np.linspace(0, len(present) - 1, min(count, len(present))).round().astype(int)
        return [(int(clip), int(frame)) for clip, frame in present[indices]]

    def only(self, count: int) -> "GradCam":
        """Return a copy with a single clip made of up to ``count`` evenly spaced frames."""
        clips, frames = np.array(self.moments(count)).T
        arrays = {name: getattr(self, name)[clips, frames][None] for name in ("maps", "frames", "seconds")}
        return replace(self, **arrays)


@dataclass(frozen=True)
class GradCamVideo:
    """A dataset video with its ground-truth labels and Grad-CAM maps."""

    id: str
    labels: tuple[str, ...]
    cam: GradCam


def _encoded(image: np.ndarray, kind: str) -> str:
    return base64.b64encode(cv2.imencode(kind, image)[1].tobytes()).decode()


def _decoded(text: str, flags: int) -> np.ndarray:
    image = cv2.imdecode(np.frombuffer(base64.b64decode(text), np.uint8), flags)
    if image is None:
        raise ValueError("an image cannot be decoded")
    return image


def write_gradcams(path: Path, videos: Sequence[GradCamVideo], record: Mapping[str, Any]) -> None:
    """Write ``gradcam.json``, with frames as JPEG and normalized maps as 8-bit PNG.

    Only the first clip of each video is written. The fields of ``record`` are added at the top level.
    """
    entries = [
        {
            "id": video.id,
            "labels": list(video.labels),
            "class": video.cam.class_name,
            "probability": video.cam.probability,
            "endpoint": video.cam.endpoint,
            "fps": video.cam.fps,
            "over": video.cam.over,
            "seconds": video.cam.seconds[0].tolist(),
            "frames": [_encoded(np.ascontiguousarray(frame[..., ::-1]), ".jpg") for frame in video.cam.frames[0]],
            "maps": [_encoded(np.rint(255 * heatmap).astype(np.uint8), ".png") for heatmap in video.cam.shares[0]],
        }
        for video in videos
    ]
    write_sealed_json(path, {**record, "videos": entries})


def read_gradcams(path: Path) -> list[GradCamVideo]:
    """Read a file written by ``write_gradcams``. Each video's maps are normalized to a maximum of 1."""
    hint = "the rule explain makes it"
    content = read_sealed_json(path, hint)
    with corruption_named(path, hint):
        return [
            GradCamVideo(
                entry["id"],
                tuple(entry["labels"]),
                GradCam(
                    experiment=content["experiment"],
                    endpoint=entry["endpoint"],
                    class_name=entry["class"],
                    probability=entry["probability"],
                    maps=np.stack([_decoded(text, cv2.IMREAD_GRAYSCALE) for text in entry["maps"]])[None]
                    / np.float32(255),
                    frames=np.stack([_decoded(text, cv2.IMREAD_COLOR)[..., ::-1] for text in entry["frames"]])[None],
                    seconds=np.array([entry["seconds"]]),
                    fps=entry["fps"],
                    over=entry["over"],
                ),
            )
            for entry in content["videos"]
        ]

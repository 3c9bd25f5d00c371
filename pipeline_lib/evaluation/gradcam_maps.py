"""What Grad-CAM gives, and the file in which a report finds that of a few videos. Imports no torch."""

import base64
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Literal, TypeAlias

import cv2
import numpy as np

from pipeline_lib.artifacts.sealing import damage_named, read_sealed_json, write_sealed_json

Over: TypeAlias = Literal["space", "space_time"]
"""What gradients are averaged over: space gives each time step weights of its own."""


@dataclass(frozen=True)
class GradCam:
    """What speaks for a class in the clips of a video, with the frames that the network saw.

    Attributes:
        experiment: the network's name.
        endpoint: whose activation is weighted.
        class_name: the class.
        probability: of the class, the mean of the clips' softmax, in [0, 1].
        maps: float32 (clips, T, H, W), at least 0, in the frames' resolution. Their unit is that of the logit over the
            number of the endpoint's positions; only ratios within one network have a meaning.
        frames: uint8 (clips, T, H, W, 3), RGB: the crop that the network saw; if it sees flow, the frames of that flow.
        seconds: float64 (clips, T), times of the frames; NaN where the video has ended and the clip holds nothing.
        fps: rate of the video.
        over: what gradients were averaged over.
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
        """The maps as shares of their largest value, float32 in [0, 1]; all 0 if nothing speaks for the class."""
        largest = float(self.maps.max())
        return self.maps / largest if largest > 0 else self.maps

    def moments(self, count: int) -> list[tuple[int, int]]:
        """At most ``count`` frames (clip, frame), spread evenly over those that the clips hold."""
        present = np.argwhere(np.isfinite(self.seconds))
        chosen = np.linspace(0, len(present) - 1, min(count, len(present))).round().astype(int)
        return [(int(clip), int(frame)) for clip, frame in present[chosen]]

    def only(self, count: int) -> "GradCam":
        """The same of ``count`` moments alone, as one clip."""
        clips, frames = np.array(self.moments(count)).T
        kept = {name: getattr(self, name)[clips, frames][None] for name in ("maps", "frames", "seconds")}
        return replace(self, **kept)


@dataclass(frozen=True)
class Explained:
    """A video of a dataset, with its classes and where a network looks in it."""

    id: str
    labels: tuple[str, ...]
    cam: GradCam


def _encoded(image: np.ndarray, kind: str) -> str:
    return base64.b64encode(cv2.imencode(kind, image)[1].tobytes()).decode()


def _decoded(text: str, flags: int) -> np.ndarray:
    image = cv2.imdecode(np.frombuffer(base64.b64decode(text), np.uint8), flags)
    if image is None:
        raise ValueError("a picture cannot be decoded")
    return image


def write_explained(path: Path, videos: Sequence[Explained], record: Mapping[str, Any]) -> None:
    """Write ``gradcam.json``: frames as JPEG, maps as shares of the largest value in 256 steps.

    Args:
        path: of the file.
        videos: each with maps of one clip.
        record: what else it holds.
    """
    told = [
        {
            "id": one.id,
            "labels": list(one.labels),
            "class": one.cam.class_name,
            "probability": one.cam.probability,
            "endpoint": one.cam.endpoint,
            "fps": one.cam.fps,
            "over": one.cam.over,
            "seconds": one.cam.seconds[0].tolist(),
            "frames": [_encoded(np.ascontiguousarray(frame[..., ::-1]), ".jpg") for frame in one.cam.frames[0]],
            "maps": [_encoded(np.rint(255 * share).astype(np.uint8), ".png") for share in one.cam.shares[0]],
        }
        for one in videos
    ]
    write_sealed_json(path, {**record, "videos": told})


def read_explained(path: Path) -> list[Explained]:
    """What ``write_explained`` wrote; the largest value of each map is 1.

    Raises:
        UserError: the file is missing.
        DamageError: it is not as it was written.
    """
    maker = "the rule explain makes it"
    told = read_sealed_json(path, maker)
    with damage_named(path, maker):
        return [
            Explained(
                one["id"],
                tuple(one["labels"]),
                GradCam(
                    experiment=told["experiment"],
                    endpoint=one["endpoint"],
                    class_name=one["class"],
                    probability=one["probability"],
                    maps=np.stack([_decoded(text, cv2.IMREAD_GRAYSCALE) for text in one["maps"]])[None]
                    / np.float32(255),
                    frames=np.stack([_decoded(text, cv2.IMREAD_COLOR)[..., ::-1] for text in one["frames"]])[None],
                    seconds=np.array([one["seconds"]]),
                    fps=one["fps"],
                    over=one["over"],
                ),
            )
            for one in told["videos"]
        ]

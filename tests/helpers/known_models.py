"""Create videos whose brightness encodes time, and a network that measures color, for closed-form results."""

import io
from collections.abc import Container
from pathlib import Path
from typing import Any

import av
import numpy as np
import torch
from torch import nn

from flowdistill.inference.adapters import ClipAdapter
from flowdistill.inference.export import LoadedWeights
from flowdistill.inference.predictor import Predictor
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.models.base import ClipInput, FeatureHead, StagedNetwork

FPS = 10
FORMAT = FrameFormat(short_side=32, jpeg_quality=100)


def clock_frames(num_frames: int) -> np.ndarray:
    """Render up to 78 uniform frames (T, 32, 48, 3) whose gray level rises with time."""
    levels = 20 + 3 * np.arange(num_frames, dtype=np.uint8)
    return np.tile(levels[:, None, None, None], (1, 32, 48, 3))


def read_clock(level: Any) -> Any:
    """Convert a gray level of ``clock_frames`` to the time at the center of that frame, in seconds at ``FPS``."""
    return ((level - 20) / 3 + 0.5) / FPS


def record(path: Path, frames: np.ndarray, dropped: Container[int] = (), delay: int = 0) -> Path:
    """Write a lossless video at ``FPS`` without the frames ``dropped``. It starts ``delay`` frames after its sound."""
    with av.open(path, "w") as video:
        track = video.add_stream("ffv1", FPS, width=frames.shape[2], height=frames.shape[1], pix_fmt="bgr0")
        track.codec_context.thread_count = 1
        if delay:
            silence = av.AudioFrame.from_ndarray(np.zeros((1, 800), np.int16), layout="mono")
            silence.sample_rate = 8000
            silence.pts = 0
            video.mux(video.add_stream("pcm_s16le", 8000, layout="mono").encode(silence))

        for position, image in enumerate(frames):
            if position not in dropped:
                frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(image)).reformat(format="bgr0")
                frame.pts = delay + position
                video.mux(track.encode(frame))
        video.mux(track.encode())
    return path


class Pipe(io.BytesIO):
    """A file object that cannot seek, and that raises ``error`` at its end if that is set."""

    error: type[BaseException] | None = None

    def seekable(self) -> bool:
        return False

    def read1(self, size: int) -> bytes:
        chunk = super().read1(size)
        if self.error and not chunk:
            raise self.error
        return chunk


def color_meter(sampling: dict[str, Any] | None = None, network: Any = None, **changes: Any) -> Predictor:
    """Build a classifier whose logits and features are the mean color of a clip, scaled to [-1, 1].

    Args:
        sampling: Changes to the default clips, which have 4 frames of 32 × 32 pixels.
        network: A network to use instead. The default has the layers ``grid8``, ``grid4``, ``grid2`` and ``grid1``,
            which are named after the size of their feature maps.
        **changes: Changes to the inference config.
    """
    if network is None:
        strides = {"grid8": 4, "grid4": 2, "grid2": 2, "grid1": 2}
        stages = {name: nn.AvgPool3d((1, stride, stride)) for name, stride in strides.items()}
        network = StagedNetwork(stages, FeatureHead(), ClipInput(3), 3)

    defaults = {
        "model": ModelConfig(name="r3d_18"),
        "task": "classification",
        "classes": ("red", "green", "blue"),
        "num_classes": 3,
        "frame_format": FORMAT,
        "sampling": SamplingConfig(**{"num_frames": 4, "crop": 32, "short_side": (32, 32)} | (sampling or {})),
    }
    config = InferenceConfig(**defaults | changes)
    trained = TrainedNetwork(network.eval().requires_grad_(False), config, "meter", torch.device("cpu"))
    weights = LoadedWeights(Path("meter.safetensors"), b"meter", {"config": config.model_dump(mode="json")})
    return Predictor(ClipAdapter(trained), weights=weights)

"""The fused model: its preprocessing, its weights file, prediction and ONNX export."""

import json
import logging
import os
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
from torch import Tensor, nn

from pipeline_lib.artifacts.atomic import atomic_path
from pipeline_lib.artifacts.provenance import content_digest
from pipeline_lib.config.base import Section
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.errors import parsed
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import InferenceConfig
from pipeline_lib.config.training import SamplingConfig
from pipeline_lib.data.loading.batches import normalize_rgb
from pipeline_lib.data.loading.dataset import Batch, ClipReader
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS, ClipRequest, video_requests
from pipeline_lib.data.video.in_memory import decode_file, encode_frames, probe_video
from pipeline_lib.inference.predictor import Prediction
from pipeline_lib.inference.video import Video, check_fps
from pipeline_lib.models.build import build_network, load_state, to_device
from pipeline_lib.models.io import load_weights
from pipeline_lib.motion.in_memory import memory_index
from pipeline_lib.utils.device import choose_device
from pipeline_lib.utils.errors import UserError

if TYPE_CHECKING:
    from pipeline_lib.models.backbone import Backbone

logger = logging.getLogger(__name__)

INNER_FRAMES = slice(1, -1)


class CenterCropReader(ClipReader):
    """Reads the ``INNER_FRAMES`` of a clip as their central square, which is undistorted and shows a subject larger.

    The first and the last frame stay whole.
    """

    def read(self, requests: Sequence[ClipRequest], modalities: Sequence[str] | None = None) -> Batch:
        """Read RGB clips."""
        batch = super().read(requests, modalities)
        crops = [replace(request, resize=None, short_side=request.crop) for request in requests]
        batch["rgb"][:, INNER_FRAMES] = super().read(crops, modalities)["rgb"][:, INNER_FRAMES]
        return batch


class Branch(Section):
    """How the input of one branch is prepared."""

    frame_format: FrameFormat
    sampling: SamplingConfig
    num_clips: int = 1
    zoom: float = 1.0
    center_crops: bool = False

    def reader(self, index: ClipIndex) -> ClipReader:
        """Return the reader of this branch's clips."""
        return (CenterCropReader if self.center_crops else ClipReader)(index, ["rgb"])

    def clips(self, index: ClipIndex, row: int = 0) -> Tensor:
        """Return the clips of one video, as uint8 (num_clips, T, H, W, 3)."""
        return read_clips(self.reader(index), row, self.sampling, self.num_clips, self.zoom)["rgb"]


class FusedConfig(Section):
    """The architecture and preprocessing of a fused model. A branch with weight 0 is absent from ``inputs``."""

    classes: tuple[str, ...]
    inputs: dict[str, Branch]
    """``appearance``, ``motion`` or both."""
    backbone: str | None = None
    student: InferenceConfig | None = None
    window: float = 1.0
    """Seconds per window of a timeline: the dataset's ``window``, or the median duration of the training clips."""
    thresholds: tuple[float, ...] | None = None
    """The probability from which each class is present. None if classes exclude each other."""

    @property
    def multi_label(self) -> bool:
        """Whether each class has its own sigmoid."""
        return self.thresholds is not None


def activation(logits: Tensor, multi_label: bool) -> Tensor:
    """Convert logits (…, num_classes) to probabilities."""
    return logits.sigmoid() if multi_label else logits.softmax(dim=-1)


def whole_frames(num_frames: int, side: int) -> SamplingConfig:
    """Return the sampling of a frozen backbone: evenly spaced frames, resized to a square without cropping."""
    return SamplingConfig(num_frames=num_frames, spacing="segments", crop=side, resize=(side, side), short_side=None)


def read_clips(reader: ClipReader, row: int, sampling: SamplingConfig, num_clips: int = 1, zoom: float = 1.0) -> Batch:
    """Read the evaluation clips of one video. Every second one shows the central ``zoom`` of its height and width."""
    video = reader.index.video(row)
    requests = video_requests(EvalConfig(num_clips=num_clips), sampling, video)
    if zoom < 1:
        height, width = max(1, round(zoom * video.height)), max(1, round(zoom * video.width))
        center = ((video.height - height) // 2, (video.width - width) // 2, height, width)
        requests[1::2] = [replace(request, rectangle=center) for request in requests[1::2]]
    return reader.read(requests)


def frozen_backbone(name: str, center_crops: bool) -> "Backbone":
    """Load a backbone for frozen features. Motion is pooled only over frames that show the same region."""
    # transformers takes seconds to import.
    from pipeline_lib.models.backbone import Backbone

    return Backbone(name, INNER_FRAMES if center_crops else slice(None)).eval()


class FusedModel(nn.Module):
    """Maps one video's uint8 clips (num_clips, T, H, W, 3), one tensor per branch, to probabilities (num_classes,).

    The backbone's weights come from the Hub. ``tensors`` holds the rest: ``classifier``, which includes the appearance
    weight, and ``student`` with its ``motion_weight``.
    """

    def __init__(self, config: FusedConfig, tensors: Mapping[str, Tensor], path: Path) -> None:
        super().__init__()
        self.names, self.multi_label = tuple(config.inputs), config.multi_label
        if config.student is not None:
            self.student = build_network(config.student.model, len(config.classes), "rgb")
            self.motion_weight = nn.Parameter(torch.ones(()))
        if config.backbone is not None:
            self.classifier = nn.Linear(tensors["classifier.weight"].shape[1], len(config.classes))
        load_state(self, tensors, path)
        if config.backbone is not None:
            self.backbone = frozen_backbone(config.backbone, config.inputs["appearance"].center_crops)
        self.eval().requires_grad_(False)

    def logits(self, name: str, clips: Tensor) -> Tensor:
        """Return the weighted logits (B, num_classes) of one branch for float clips (B, 3, T, H, W)."""
        if name == "appearance":
            return cast(Tensor, self.classifier(self.backbone(clips)))
        return cast(Tensor, self.motion_weight * self.student(clips))

    def forward(self, *clips: Tensor) -> Tensor:
        """Classify a video, given the clips of each branch in the order of ``names``."""
        logits = [self.logits(name, normalize_rgb(clip)) for name, clip in zip(self.names, clips, strict=True)]
        return activation(torch.stack([branch.mean(dim=0) for branch in logits]).sum(dim=0), self.multi_label)


class FusedPredictor:
    """The model that ``flowdistill fit`` made, with its preprocessing. Create one with ``load_model(RUN)``.

    Attributes:
        model: The frozen ``FusedModel``.
        config: Its branches and their preprocessing.
        classes: Class names in the order of the probabilities.
        temporal: The weights of the temporal model, if it was trained on recordings with events.
    """

    def __init__(self, path: Path, device: str = "auto", num_threads: int = 1) -> None:
        tensors, metadata = load_weights(path)
        self.config = parsed(FusedConfig, metadata["config"], f"{path}: config")
        self.classes, self.device, self.num_threads = self.config.classes, choose_device(device), num_threads
        self.digest = content_digest(path)
        names = [name for name in tensors if name.startswith("temporal.")]
        self.temporal = {name.removeprefix("temporal."): tensors.pop(name) for name in names}
        self.model = to_device(FusedModel(self.config, tensors, path), self.device)

    def inputs(self, video: Video, fps: float | None = None) -> dict[str, np.ndarray]:
        """Preprocess a video for ``model`` or its ONNX export: uint8 (num_clips, T, H, W, 3) by branch."""
        return self._read(video, fps)[0]

    def _read(self, video: Video, fps: float | None) -> tuple[dict[str, np.ndarray], int]:
        """Return the inputs, and the number of frames after resampling."""
        if self.temporal:
            raise UserError("this model finds events in recordings: use `predict --timeline` or `predict_timeline`.")
        check_fps(video, fps)
        probe, inputs = probe_video(Path(video)) if isinstance(video, str | os.PathLike) else None, {}
        for name, branch in self.config.inputs.items():
            frame_format = branch.frame_format
            if name == "motion" and self.config.student is not None:
                frame_format = self.config.student.frame_format_for(probe.fps if probe else fps)
            if isinstance(video, str | os.PathLike):
                frames = decode_file(Path(video), frame_format, self.num_threads, probe)
            else:
                frames = encode_frames(video, fps or frame_format.fps or DEFAULT_FPS, frame_format)
            inputs[name] = branch.clips(memory_index(frames)).numpy()
        if probe and (seconds := probe.seconds or 0) > max(20, 5 * self.config.window):
            logger.warning(
                f"{video} lasts {seconds:.0f} s and gets one prediction, but a typical training video lasts "
                f"{self.config.window:.1f} s. `predict --timeline` tells what happens when."
            )
        needed, rate = branch.sampling.num_frames, frame_format.fps or frames.fps
        if frames.num_frames < needed or 0 < frames.fps < rate / 2:
            logger.warning(
                f"{video if probe else 'The video'} has {frames.num_frames} frames at {frames.fps:.3g} fps. The model "
                f"takes {needed} frames from videos with {rate:.3g} fps, so the prediction is unreliable."
            )
        return inputs, frames.num_frames

    def predict(self, video: Video, fps: float | None = None) -> Prediction:
        """Classify a video file, or a uint8 RGB array or tensor of shape (T, H, W, 3) with the frame rate ``fps``."""
        inputs, num_frames = self._read(video, fps)
        clips = [torch.from_numpy(clip).to(self.device) for clip in inputs.values()]
        with torch.inference_mode():
            probabilities = self.model(*clips).double().cpu().numpy()
        return Prediction(self.classes, probabilities, sum(map(len, clips)), num_frames, None, self.config.thresholds)

    def export(self, path: Path) -> float:
        """Write the whole model as one ONNX file, and return onnxruntime's largest error in a probability."""
        try:
            import onnxruntime
            import onnxscript  # noqa: F401
        except ImportError as missing:
            raise UserError(f"{missing}. Run `pip install 'flowdistill[export]'`.") from missing
        # Moving noise, because constant clips would hide a wrong motion branch.
        inputs = self.inputs(np.random.default_rng(0).integers(0, 256, (32, 96, 96, 3), dtype=np.uint8))
        clips = tuple(map(torch.from_numpy, inputs.values()))
        names: dict[str, Any] = {"input_names": list(inputs), "output_names": ["probabilities"]}
        with atomic_path(path) as temporary, warnings.catch_warnings():
            warnings.simplefilter("ignore")
            program = torch.onnx.export(self.model, clips, **names, verbose=False)
            assert program is not None
            program.model.metadata_props["classes"] = json.dumps(self.classes, ensure_ascii=False)
            program.save(temporary, external_data=False)
            session = onnxruntime.InferenceSession(str(temporary), providers=["CPUExecutionProvider"])
            error = float(np.abs(session.run(None, inputs)[0] - self.model(*clips).numpy()).max())
            if not error < 1e-3:
                raise UserError(f"Cannot write {path}: onnxruntime's probabilities differ by {error:.1e}.")
        return error

"""Run a trained model on a video file, an array of frames or a live stream."""

import logging
import os
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, TypeAlias

import numpy as np
import torch

from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import Averaged, EvalConfig
from pipeline_lib.config.registry import eval_modalities, streams
from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS, StoredVideo, clip_span, stored_stride
from pipeline_lib.data.video.in_memory import Frames, JpegVideo, decode_file, encode_frames, probe_video, stored_fps
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.inference.gradcam.compute import GradCam, Over, grad_cam
from pipeline_lib.inference.video import StreamFrame, Video, check_fps, encode_stream, sliding_windows
from pipeline_lib.metrics.classification import softmax
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.tasks.base import Forward, video_outputs
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.tasks.flow_probe.predict import predict_flow
from pipeline_lib.tasks.flow_probe.scores import PredictedFlow
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

NumClips: TypeAlias = int | Literal["all_frames"]


@dataclass(frozen=True)
class Prediction:
    """Class probabilities for one video, or for one window of a stream.

    Attributes:
        classes: Class names.
        probabilities: float64 array of shape (num_classes,), averaged over clips.
        num_clips: Number of clips, counting each crop.
        num_frames: Number of frames in the video or window, after resampling.
        last_frame: Index of the last stream frame in the window. None for a whole video.
        thresholds: The probability from which each class is present, for a multi-label model from ``fit``.
    """

    classes: tuple[str, ...]
    probabilities: np.ndarray
    num_clips: int
    num_frames: int
    last_frame: int | None = None
    thresholds: tuple[float, ...] | None = None

    @property
    def labels(self) -> list[tuple[str, float]]:
        """The (class name, probability) pairs above their thresholds or, without thresholds, the most probable one."""
        if self.thresholds is None:
            return self.topk(1)
        thresholds = dict(zip(self.classes, self.thresholds, strict=True))
        return [(name, value) for name, value in self.topk(len(self.classes)) if value >= thresholds[name]]

    def topk(self, k: int = 5) -> list[tuple[str, float]]:
        """Return up to ``k`` (class name, probability) pairs, most probable first.

        Raises:
            UserError: If ``k`` is less than 1.

        Examples:
            >>> import numpy as np
            >>> Prediction(("run", "sit", "wave"), np.array([0.2, 0.1, 0.7]), num_clips=1, num_frames=16).topk(2)
            [('wave', 0.7), ('run', 0.2)]
        """
        return top_classes(self.classes, self.probabilities, k)


def top_classes(classes: Sequence[str], probabilities: np.ndarray, k: int) -> list[tuple[str, float]]:
    """Return the ``k`` most probable classes. Ties keep the class order."""
    if k < 1:
        raise UserError(f"k must be at least 1, got {k}.")
    return [(classes[label], float(probabilities[label])) for label in np.argsort(-probabilities, kind="stable")[:k]]


def average_predictions(predictions: Sequence[Prediction], average: Averaged = "scores") -> Prediction:
    """Average the predictions of models with the same classes. The counts are those of the last one.

    ``logits`` averages log probabilities per video. An ensemble's evaluation does so per clip, so with several clips
    its scores differ slightly.
    """
    scores = np.stack([prediction.probabilities for prediction in predictions])
    if average == "logits":
        mean = softmax(np.log(np.maximum(scores, np.finfo(np.float64).tiny)).mean(axis=0))
    else:
        mean = scores.mean(axis=0)
    return replace(predictions[-1], probabilities=mean)


class Predictor:
    """A trained model together with its preprocessing. Create one with :func:`flowdistill.load_model`.

    ``video`` is the path of any file that ffmpeg decodes, or a uint8 RGB array or tensor of shape (T, H, W, 3) or
    (T, 3, H, W). It is preprocessed in memory exactly as the training data was, including optical flow if the model
    needs it, and is resampled to the frame rate of the training (``config.fps``).

    ``fps`` is the frame rate of an array or tensor. It defaults to the rate the model was trained at, or 25. A file
    has its own rate, so passing ``fps`` with a path is an error.

    Attributes:
        model: The frozen ``nn.Module`` in eval mode. It takes float32 clips (B, C, T, H, W) in [-1, 1].
        config: Its architecture and preprocessing.
        classes: Class names in logit order.
        endpoints: Names of the layers that :meth:`features` and :meth:`gradcam` accept, from input to logits.
    """

    def __init__(self, trained: TrainedNetwork, num_threads: int = 1) -> None:
        assert trained.config.frame_format is not None
        self.trained, self.num_threads, self.frame_format = trained, num_threads, trained.config.frame_format
        self.model, self.config, self.classes = trained.network, trained.config, trained.classes
        self.endpoints = tuple(self.model.endpoints)

    def __repr__(self) -> str:
        return f"Predictor({self.trained.name!r}, model={self.config.model.name!r}, num_classes={len(self.classes)})"

    def predict(
        self, video: Video, num_clips: NumClips = 10, num_crops: Literal[1, 3] = 1, fps: float | None = None
    ) -> Prediction:
        """Classify a video. The scores equal those of the evaluation stage with the same clips and crops.

        Args:
            video: A path, array or tensor.
            num_clips: Number of uniformly spaced clips, or ``all_frames`` for one clip of the whole video.
            num_crops: 1 for the center crop, or 3 crops along the longer side.
            fps: Frame rate of an array or tensor.

        Raises:
            UserError: If the model is not a classifier, the video is unreadable, or an argument is invalid.

        Examples:
            >>> import torch
            >>> from flowdistill import load_model
            >>> predictor = load_model("d3d_demo")
            >>> frames = torch.randint(0, 256, (16, 64, 64, 3), dtype=torch.uint8)
            >>> name, probability = predictor.predict(frames).topk(1)[0]
            >>> name in predictor.classes
            True
        """
        protocol = _protocol(num_clips, num_crops)
        return self._classify(self.read(video, fps), protocol)

    def features(
        self,
        video: Video,
        endpoint: str,
        num_clips: NumClips = 1,
        num_crops: Literal[1, 3] = 1,
        fps: float | None = None,
    ) -> torch.Tensor:
        """Extract the activations of the layer ``endpoint``. The other arguments are those of :meth:`predict`.

        Returns:
            float32 CPU tensor of shape (clips, C, T, H, W), or (clips, num_classes) for ``logits``.

        Raises:
            UserError: If the endpoint is unknown, the video is unreadable, or an argument is invalid.

        Examples:
            >>> from flowdistill import load_model
            >>> features = load_model("d3d_demo").features("video.mp4", "Mixed_4f", num_clips=2)
            >>> len(features), features.ndim
            (2, 5)
        """
        self.model.check_names([endpoint])
        protocol = _protocol(num_clips, num_crops)

        def forward(batch: dict[str, torch.Tensor]) -> torch.Tensor:
            clips = input_clip(batch, self.config.modality)
            return self.model.forward_features(clips, [endpoint])[endpoint].float().cpu()

        return self._run(self.read(video, fps), protocol, forward)

    def gradcam(
        self,
        video: Video,
        class_name: str | None = None,
        endpoint: str | None = None,
        num_clips: NumClips = 1,
        over: Over = "space",
        fps: float | None = None,
    ) -> GradCam:
        """Compute Grad-CAM heatmaps (Selvaraju et al. 2017).

        Args:
            video: A path, array or tensor.
            class_name: The class to explain. Defaults to the predicted class.
            endpoint: The layer to use. Defaults to the deepest one with at least 4 × 4 positions.
            num_clips: Number of uniformly spaced clips, or ``all_frames``.
            over: Average the gradients over ``space`` or over ``space_time``.
            fps: Frame rate of an array or tensor.

        Returns:
            ``maps``, float32 (clips, T, H, W), and the input ``frames``, uint8 (clips, T, H, W, 3).

        Raises:
            UserError: If the model is not a classifier, the class or endpoint is invalid, or the video is unreadable.

        Examples:
            >>> from flowdistill import load_model
            >>> cam = load_model("d3d_demo").gradcam("video.mp4")
            >>> cam.maps.shape == cam.frames.shape[:-1]
            True
        """
        protocol = _protocol(num_clips)
        return grad_cam(self.trained, self.index(self.read(video, fps)), protocol, class_name, endpoint, over)

    def flow(self, video: Video, num_clips: Literal[1, "all_frames"] = 1, fps: float | None = None) -> PredictedFlow:
        """Decode optical flow from the features of a flow probe (D3D, section 3.2).

        Args:
            video: A path, array or tensor.
            num_clips: 1 for the middle clip, or ``all_frames``.
            fps: Frame rate of an array or tensor.

        Returns:
            The ``predicted`` and the ``reference`` flow, float32 (T, 2, H, W) in pixels, on the decoder's grid.

        Raises:
            UserError: If the model has no flow decoder, the video is unreadable, or an argument is invalid.
        """
        if num_clips not in (1, "all_frames"):
            raise UserError(f"num_clips must be 1 or 'all_frames', got {num_clips!r}.")
        return predict_flow(self.trained, self.index(self.read(video, fps)), _protocol(num_clips))

    def stream(
        self,
        frames: Iterable[Frames],
        every: int | None = None,
        window: int | None = None,
        num_clips: int = 1,
        fps: float | None = None,
    ) -> Iterator[Prediction]:
        """Classify a sliding window over a stream of frames, such as a camera's, in constant memory.

        The first prediction comes once the window is full. A stream shorter than the window gives one prediction.

        Args:
            frames: uint8 RGB arrays or tensors of shape (H, W, 3) or (3, H, W), all of the same size.
            every: Number of frames between predictions. Defaults to half a window.
            window: Number of frames per prediction. Defaults to the span of a training clip.
            num_clips: Number of uniformly spaced clips per window.
            fps: Frame rate of the stream.

        Raises:
            UserError: If a frame or an argument is invalid, or the model was trained with ``spacing: segments`` and
                ``window`` is not given.

        Examples:
            >>> import numpy as np
            >>> from flowdistill import load_model
            >>> camera = (np.zeros((64, 64, 3), np.uint8) for _ in range(24))
            >>> [prediction.last_frame for prediction in load_model("d3d_demo").stream(camera, every=8, window=8)]
            [7, 15, 23]
        """
        for name, value in (("every", every), ("window", window)):
            if value is not None and value < 1:
                raise UserError(f"{name} must be at least 1, got {value}.")
        fps = self._array_fps(fps)
        frame_format = self._frame_format(fps, "the stream")
        rate = stored_fps(fps, frame_format)
        length = max(1, round(window * rate / fps)) if window else self.clip_span(rate, frame_format)
        every = every or max(1, round(length * fps / rate) // 2)
        jpegs = encode_stream(frames, fps, frame_format)
        return self.predict_windows(jpegs, rate, frame_format, length, every, num_clips)

    def predict_windows(
        self,
        frames: Iterable[StreamFrame],
        fps: float,
        frame_format: FrameFormat,
        window: int,
        every: int,
        num_clips: int,
    ) -> Iterator[Prediction]:
        """Classify the ``sliding_windows`` of frames that are already in the model's frame format."""
        if frame_format.motion_crop:
            raise UserError(f"{self.trained.name} crops whole videos to their motion, so it cannot take a stream.")
        protocol = _protocol(num_clips)
        return (
            replace(self._classify(JpegVideo.from_jpegs(jpegs, fps, frame_format.fps), protocol), last_frame=last_frame)
            for last_frame, jpegs in sliding_windows(frames, window, every)
        )

    def clip_span(self, fps: float, frame_format: FrameFormat) -> int:
        """Return the number of frames that a training clip spans in a video with this frame rate."""
        sampling = self.trained.sampling
        if sampling.spacing == "segments":
            raise UserError(
                f"{self.trained.name} samples frames across the whole video (`spacing: segments`), so a stream needs "
                "an explicit window length: pass window=N, or --window N on the command line."
            )
        video = StoredVideo(0, 1, 1, 1, fps, format_fps=frame_format.fps)
        return clip_span(sampling.num_frames, stored_stride(sampling.stride, sampling.fps, video))

    def read(self, video: Video, fps: float | None = None) -> JpegVideo:
        """Convert a video to the model's frame format and frame rate."""
        if not isinstance(video, str | os.PathLike):
            fps = self._array_fps(fps)
            return encode_frames(video, fps, self._frame_format(fps, "the array"))
        check_fps(video, fps)
        probe = probe_video(Path(video))
        return decode_file(Path(video), self._frame_format(probe.fps, str(video)), self.num_threads, probe)

    def _frame_format(self, fps: float | None, name: str) -> FrameFormat:
        frame_format, sampling = self.config.frame_format_for(fps), self.trained.sampling
        clip_fps = (sampling.fps or frame_format.fps or 0) / sampling.stride
        if fps and fps < clip_fps / 2 and sampling.spacing == "stride":
            logger.warning(
                f"{name} has {fps:.3g} frames per second, but the clips of {self.trained.name} have {clip_fps:.3g}. "
                "The prediction may be unreliable."
            )
        return frame_format

    def index(self, video: JpegVideo) -> ClipIndex:
        """Build the index that clips are read from, with flow if the model needs it."""
        if "flow" not in eval_modalities(self.config.task or TASK.name, self.config.modality):
            return memory_index(video)
        if self.config.motion is None:
            raise UserError(f"{self.trained.name} takes flow, but its weights do not say how to compute it.")
        return memory_index(video, JpegFlow(video, self.config.motion, self._flow_method))

    @cached_property
    def _flow_method(self) -> MotionMethod:
        motion = self.config.motion
        assert motion is not None
        return create_method(motion, self.trained.device if motion.uses_gpu else torch.device("cpu"), self.num_threads)

    def _array_fps(self, fps: float | None) -> float:
        check_fps(None, fps)
        return fps or self.frame_format.fps or self.config.fps or self.trained.sampling.fps or DEFAULT_FPS

    def _run(self, video: JpegVideo, protocol: EvalConfig, forward: Forward) -> torch.Tensor:
        clips = ProtocolClips(self.index(video), protocol, self.trained.sampling, streams(self.config.modality))
        (result,) = video_outputs(clips, self.trained.computed(forward), self.trained.device)
        return torch.stack(result.outputs)

    def _classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        if self.config.task != TASK.name:
            raise UserError(f"{self.trained.name} is not a video classifier. Use a model that was fine-tuned as one.")
        logits = self._run(video, protocol, TASK.forward(self.model, self.config.modality))
        scores = logits.double().sigmoid().numpy() if self.config.multi_label else softmax(logits.numpy())
        return Prediction(self.classes, scores.mean(axis=0), len(logits), video.num_frames)


def _protocol(num_clips: Any, num_crops: Literal[1, 3] = 1) -> EvalConfig:
    try:
        return EvalConfig(num_clips=num_clips, num_crops=num_crops)
    except ValueError:
        raise UserError(
            f"num_clips must be at least 1 or 'all_frames', and num_crops 1 or 3; got {num_clips!r} and {num_crops!r}."
        ) from None

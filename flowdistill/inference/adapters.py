"""Adapt each kind of model to ``Predictor``. An adapter selects frames and computes probabilities and features.

An experiment's model is a single network whose input is a clip. A model from ``fit`` has several branches, each
of which takes one view of the video.
"""

import copy
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from flowdistill.encoders.fitted_model import FusedModel
from flowdistill.encoders.rows import Arrays
from flowdistill.encoders.store import find_features, read_timing, recording_footage
from flowdistill.frames.sliding_windows import Timing
from flowdistill.frames.views import PAIR_SECONDS, sample_views
from flowdistill.inference.averaging import to_probabilities
from flowdistill.inference.limits import Limits, VideoProperties
from flowdistill.inference.prediction import Prediction
from flowdistill.runs.layout import RunLayout
from pipeline_lib.artifacts.progress import Progress, hidden_progress
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import eval_modalities, streams
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.loading.batches import input_clip
from pipeline_lib.loading.eval_clips import ProtocolClips
from pipeline_lib.loading.index import ClipIndex
from pipeline_lib.loading.sampling import DEFAULT_FPS, StoredVideo, clip_span, clip_stride
from pipeline_lib.loading.training_clips import Range, TrainingClips, typical_fps
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.tasks.base import Forward, pooled_features, video_outputs
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.tasks.flow_probe import task as flow_probe
from pipeline_lib.tasks.flow_probe.head import FlowHead
from pipeline_lib.tasks.flow_probe.scores import PredictedFlow
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo

# This factor distinguishes 4:3 from 16:9, but tolerates a slightly different crop.
_MAX_ASPECT_FACTOR = 1.25
_MAX_FACTOR = 1.5
# A student of spoken digits lost 40% of its accuracy on clips that were padded to 1.5 times their length.
_MAX_LENGTH_FACTOR = 1.4
# If the training clips are unknown, a video may be twice as long as a clip of Kinetics.
_DEFAULT_MAX_SECONDS = 20.0


def _limits(clips: TrainingClips, needed_fps: float | None, span: float | None, is_squeezed: bool) -> Limits:
    """Derive a model's limits from its training clips and from the way in which it samples a video.

    Args:
        clips: The ranges of the training clips.
        needed_fps: The lowest rate that has enough frames for the model. None if it counts frames at the video's own
            rate, so that any other rate changes the apparent speed.
        span: The duration of the network's input in seconds, or None if that is spread over the whole video.
        is_squeezed: Whether frames are resized to a fixed shape, as opposed to being cropped.
    """
    seconds, fps, aspect_ratio = clips.get("seconds"), clips.get("fps"), clips.get("aspect_ratio")
    bounds = {
        "max_seconds": seconds.high * _MAX_LENGTH_FACTOR if seconds else max(_DEFAULT_MAX_SECONDS, 2 * (span or 0))
    }
    if seconds or span:
        bounds["min_seconds"] = min(seconds.low / _MAX_FACTOR if seconds else math.inf, (span or math.inf) / 2)

    if needed_fps:
        bounds["min_fps"] = min(fps.low / 2 if fps else math.inf, needed_fps)
    elif fps:
        bounds["min_fps"] = fps.low / _MAX_FACTOR
        bounds["max_fps"] = fps.high * _MAX_FACTOR

    if aspect_ratio and is_squeezed:
        bounds["min_aspect_ratio"] = aspect_ratio.low / _MAX_ASPECT_FACTOR
        bounds["max_aspect_ratio"] = aspect_ratio.high * _MAX_ASPECT_FACTOR
    elif aspect_ratio:
        # A square crop distorts nothing, but it misses more of the frame the further that is from a square.
        bounds["min_aspect_ratio"] = min(aspect_ratio.low, 1) / _MAX_FACTOR
        bounds["max_aspect_ratio"] = max(aspect_ratio.high, 1) * _MAX_FACTOR
    return Limits(**bounds)


class WindowedModel(NamedTuple):
    """A model that is applied to the sliding windows of a recording.

    Attributes:
        span: Seconds per window.
        frame_format: The format of the frames that the model takes.
        embed: A function that takes frames in this format and the start time of each window, and yields the float32
            features (D,) of each window. Start times are in seconds relative to the given frames, and may be negative.
        reads_file: Whether ``embed`` decodes the recording itself. If so, start times are relative to the first frame
            of the recording.
    """

    span: float
    frame_format: FrameFormat
    embed: Callable[[JpegVideo, np.ndarray], Iterator[np.ndarray]]
    reads_file: bool = False


class Adapter(ABC):
    """The interface through which ``Predictor`` runs any kind of model.

    Attributes:
        name: The model's name in messages.
        model: The model.
        config: The model's architecture and preprocessing settings.
        classes: The class names, in the order of the model's outputs.
        device: The device that the model runs on.
        default_fps: The frame rate to assume for arrays and tensors.
        thresholds: The decision threshold of each class, for a multi-label model.
        frame_format: The size, rate and JPEG quality of the frames that the model takes.
        training_clips: The duration, frame rate and shape of the training clips, as far as they are known.
        needs_contrast: Whether low-contrast frames make the model unreliable.
        has_fixed_window: Whether the duration that the model sees at once cannot be changed.
    """

    name: str
    model: Any
    config: Any
    classes: tuple[str, ...]
    device: torch.device
    default_fps: float
    thresholds: tuple[float, ...] | None
    frame_format: FrameFormat
    training_clips: TrainingClips
    needs_contrast = True
    has_fixed_window = False

    @property
    @abstractmethod
    def limits(self) -> Limits:
        """The durations, frame rates and shapes outside of which a video is flagged."""

    @abstractmethod
    def window(self, fps: float) -> float:
        """Return the default length of a sliding window over frames at this rate, in seconds."""

    @abstractmethod
    def protocol(self, num_clips: Any = None, num_crops: Any = None) -> EvalConfig:
        """Return the protocol that the model was evaluated with, changed by any arguments that are not None.

        Args:
            num_clips: A positive number, or ``all_frames``.
            num_crops: 1 or 3.

        Raises:
            UserError: If a value is invalid, or if the model does not support multi-clip inference.
        """

    @abstractmethod
    def classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        """Classify a video that is in the model's frame format."""

    @abstractmethod
    def features(self, video: JpegVideo, protocol: EvalConfig, layer: str | None) -> Tensor:
        """Extract the classifier's input features (D,), or the activations of a layer.

        Args:
            video: Frames in the model's format.
            protocol: The clips and crops to average.
            layer: An endpoint of a network, or None for the pooled features.
        """

    @abstractmethod
    def copy_to_cpu(self) -> "Adapter":
        """Return an adapter for a copy of the model on the CPU."""

    def check_classifier(self) -> None:
        """Raise ``UserError`` if the model does not classify videos."""

    def stored_prediction(self, video: object) -> tuple[Prediction, VideoProperties] | None:
        """Classify a video from stored features, if there are any."""
        return None

    def clip_network(self, purpose: str) -> "ClipAdapter":
        """Return this adapter if it is a ``ClipAdapter``. Otherwise raise a ``UserError`` that names ``purpose``."""
        raise UserError(f"{purpose} needs an experiment or a pretrained model; {self.name} is from `fit`.")


def window_track(adapter: Adapter, span: float) -> WindowedModel:
    """Wrap a model that takes whole videos, so that it is applied to each window of ``span`` seconds separately."""

    def embed(video: JpegVideo, starts: np.ndarray) -> Iterator[np.ndarray]:
        for start in starts:
            first = int(np.clip(round(start * video.fps), 0, video.num_frames - 1))
            end = int(np.clip(round((start + span) * video.fps), first + 1, video.num_frames))
            window = JpegVideo.from_jpegs([video.jpeg(position) for position in range(first, end)], video.fps)
            yield adapter.features(window, adapter.protocol(), layer=None).numpy()

    return WindowedModel(span, adapter.frame_format, embed)


class ClipAdapter(Adapter):
    """Runs an experiment or a pretrained network on clips, using ``num_threads`` threads for optical flow."""

    def __init__(
        self, trained: TrainedNetwork, num_threads: int = 1, training_clips: TrainingClips | None = None
    ) -> None:
        assert trained.config.frame_format is not None
        self.frame_format = trained.config.frame_format
        self.training_clips = training_clips or {}
        self.trained = trained
        self.num_threads = num_threads
        self.name = trained.name
        self.model = trained.network
        self.config = trained.config
        self.classes = trained.classes
        self.device = trained.device
        self.default_fps = (
            typical_fps(self.training_clips) or self.frame_format.fps or trained.sampling.fps or DEFAULT_FPS
        )
        self.thresholds = (0.5,) * len(self.classes) if self.config.multi_label else None
        self.has_fixed_window = trained.sampling.spacing == "stride" and self.model.input.num_frames is not None

    def __getstate__(self) -> dict[str, Any]:
        # A flow method may hold threads, CUDA graphs or OpenCV's objects. It is created again when it is needed.
        return {name: value for name, value in vars(self).items() if name != "_flow_method"}

    def copy_to_cpu(self) -> "ClipAdapter":
        trained = replace(self.trained, network=copy.deepcopy(self.model).cpu(), device=torch.device("cpu"))
        return ClipAdapter(trained, self.num_threads, self.training_clips)

    @cached_property
    def limits(self) -> Limits:
        """The durations, frame rates and shapes outside of which a video is flagged."""
        clips = self.training_clips
        sampling = self.trained.sampling
        format_fps = self.frame_format.fps
        span = None
        if sampling.spacing == "stride":
            rate = sampling.fps or format_fps
            needed_fps = rate and 0.5 * rate / sampling.stride
            span = self.clip_seconds(clips["fps"].high if "fps" in clips else self.default_fps)
        elif sampling.frame_offset:
            # Accuracy drops soon after the frames are further apart than those of a pair.
            needed_fps = format_fps and 0.8 * format_fps / sampling.frame_offset
        else:
            seconds = clips["seconds"].median if "seconds" in clips else _DEFAULT_MAX_SECONDS
            needed_fps = 0.5 * sampling.num_frames / seconds
        return _limits(clips, needed_fps, span, is_squeezed=self.frame_format.square or sampling.resize is not None)

    def clip_seconds(self, fps: float, num_frames: int | None = None) -> float:
        """Return the duration of a clip with a fixed stride, if it is taken from frames at this rate."""
        sampling = self.trained.sampling
        num_frames = num_frames or self.protocol().num_frames or sampling.num_frames
        return clip_span(num_frames, self.stride(fps), sampling.interpolate) / fps

    def stride(self, fps: float) -> float:
        """Return the distance between the frames of a clip, in frames at this rate."""
        return clip_stride(self.trained.sampling, StoredVideo(0, 1, 1, 1, fps, format_fps=self.frame_format.fps))

    def window(self, fps: float) -> float:
        """Return how many seconds of video the network typically saw at once in training."""
        seconds = self.training_clips.get("seconds")
        if self.trained.sampling.spacing == "stride":
            return min(self.clip_seconds(fps), seconds.median if seconds else math.inf)
        if seconds is None:
            raise UserError(
                f"{self.name} samples frames across the whole video (`spacing: segments`), and does not record how "
                "long its training clips were. Pass their duration as --window SECONDS, or window=SECONDS in Python."
            )
        return seconds.median

    def protocol(self, num_clips: Any = None, num_crops: Any = None) -> EvalConfig:
        """Return the protocol that the model was evaluated with, changed by any arguments that are not None."""
        values = dict(self.trained.config.protocol or EvalConfig())
        if num_clips not in (None, values["num_clips"]):
            values |= {"num_clips": num_clips, "min_frames": None, "max_frames": None, "max_clip_frames": None}
        if num_crops is not None:
            values["num_crops"] = num_crops
        try:
            return EvalConfig(**values)
        except ValueError:
            raise UserError(
                f"num_clips must be at least 1 or 'all_frames', and num_crops 1 or 3; got {num_clips!r} and "
                f"{num_crops!r}."
            ) from None

    def check_classifier(self) -> None:
        """Raise ``UserError`` if the model does not classify videos."""
        if self.config.task != TASK.name:
            raise UserError(f"{self.name} is not a video classifier. Use a model that was fine-tuned as one.")

    def classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        """Classify a video that is in the model's frame format."""
        logits = self._run(video, protocol, TASK.forward(self.model, self.config.modality))
        if not logits.isfinite().all():
            raise UserError(
                f"The scores of {self.name} are not finite, because its activations overflow. If its training has "
                "diverged, use an earlier checkpoint."
            )

        probabilities = to_probabilities(logits.numpy(), self.config.multi_label)
        return Prediction(
            self.classes,
            probabilities.mean(axis=0),
            num_clips=len(logits),
            num_frames=video.num_frames,
            clip_probabilities=probabilities,
        )

    def clips(self, video: JpegVideo, protocol: EvalConfig) -> Tensor:
        """Return the network's input for each view of a video, as float32 (views, C, T, H, W) on the CPU."""
        return self._run(video, protocol, lambda batch: input_clip(batch, self.config.modality).cpu())

    def features(self, video: JpegVideo, protocol: EvalConfig, layer: str | None) -> Tensor:
        """Average the pooled features of the clips, or stack their activations at ``layer``."""
        if layer is None:
            return self._run(video, protocol, pooled_features(self.model, self.config.modality)).mean(dim=0).float()
        self.model.check_names([layer])

        def forward(batch: dict[str, Tensor]) -> Any:
            clips = input_clip(batch, self.config.modality)
            return self.model.forward_features(clips, [layer])[layer].float().cpu()

        return self._run(video, protocol, forward)

    def clip_network(self, purpose: str) -> "ClipAdapter":
        return self

    def flow(self, video: JpegVideo, protocol: EvalConfig) -> PredictedFlow:
        """Return the predicted and the reference flow of a flow probe, for a one-clip protocol."""
        index = self.index(video)
        head = getattr(self.model, "aux_head", None)
        if not isinstance(head, FlowHead) or self.config.motion is None:
            raise UserError(
                f"{self.name} has no flow decoder. Use a flow probe: an experiment with "
                "`objective: {name: flow_regression, ce_weight: 0.0}` (docs/experiments.md)."
            )
        clips = ProtocolClips(index, protocol, self.trained.sampling, ("rgb", "flow"))
        forward = flow_probe.TASK.forward(self.model, self.config.modality)
        (result,) = video_outputs(clips, self.trained.computed(forward), self.device)
        _, _, frames, frame_indices, predicted, reference = flow_probe.TASK.arrays(result)
        seconds = frame_indices / (index.video(0).fps or DEFAULT_FPS)
        return PredictedFlow(self.name, head.endpoint, self.config.motion.method, frames, seconds, predicted, reference)

    def index(self, video: JpegVideo) -> ClipIndex:
        """Build the index that clips are read from, with flow if the model needs it."""
        if "flow" not in eval_modalities(self.config.task or TASK.name, self.config.modality):
            return memory_index(video)
        if self.config.motion is None:
            raise UserError(f"{self.name} needs optical flow, but its weights file does not specify a flow method.")
        return memory_index(video, JpegFlow(video, self.config.motion, self._flow_method))

    @cached_property
    def _flow_method(self) -> MotionMethod:
        motion = self.config.motion
        return create_method(motion, self.device if motion.uses_gpu else torch.device("cpu"), self.num_threads)

    def _run(self, video: JpegVideo, protocol: EvalConfig, forward: Forward) -> Tensor:
        clips = ProtocolClips(self.index(video), protocol, self.trained.sampling, streams(self.config.modality))
        compute = self.trained.computed(forward)
        num_clips = len(set(clips.firsts(0)))
        # A long video is cut into many clips, each of which can take a CPU several seconds.
        is_long = protocol.num_clips == "all_frames" and num_clips > protocol.num_crops

        with nullcontext() if is_long else hidden_progress(), Progress(self.name, num_clips, "clips") as progress:

            def counted_forward(batch: dict[str, Tensor]) -> Any:
                outputs = compute(batch)
                progress.advance(len(outputs))
                return outputs

            (result,) = video_outputs(clips, counted_forward, self.device)
        return torch.stack(result.outputs)


class ViewAdapter(Adapter):
    """Runs a model from ``fit`` on the views of a clip.

    Args:
        model: The model.
        name: The model's name in messages.
        layout: The model's run folder, whose cached features are reused.
        num_threads: The number of threads for video decoding.
    """

    model: FusedModel
    # The views already normalize the contrast.
    needs_contrast = False

    def __init__(self, model: FusedModel, name: str, layout: RunLayout | None = None, num_threads: int = 1) -> None:
        self.name = name
        self.layout = layout
        self.num_threads = num_threads
        self.model = model
        self.device = model.device
        self.config = model.config
        self.classes = model.config.classes
        self.thresholds = model.config.thresholds
        self.frame_format = model.config.frame_format
        self.training_clips = {name: Range(*values) for name, values in model.config.training_clips.items()}
        self.default_fps = typical_fps(self.training_clips) or model.config.fps

    def copy_to_cpu(self) -> "ViewAdapter":
        return type(self)(self.model.copy_to_cpu(), self.name, self.layout, self.num_threads)

    @cached_property
    def limits(self) -> Limits:
        """The durations, frame rates and shapes outside of which a video is flagged."""
        return _limits(self.training_clips, 0.5 / PAIR_SECONDS, span=None, is_squeezed=True)

    def window(self, fps: float) -> float:
        """Return the duration of a typical training video, but at least that of two frames."""
        return max(2 / fps, float(self.config.window))

    def protocol(self, num_clips: Any = None, num_crops: Any = None) -> EvalConfig:
        """Raise ``UserError`` if clips or crops are requested, because this model always sees the whole video."""
        if num_clips is not None or num_crops is not None:
            raise UserError(f"{self.name} always uses the whole video, so the number of clips or crops cannot be set.")
        return EvalConfig()

    def views(self, frames: Sequence[np.ndarray], fps: float) -> Arrays:
        """Compute the model's inputs, treating the whole video as one sample."""
        return sample_views(frames, fps, self.model.views)

    def _encode(self, video: JpegVideo) -> Arrays:
        return self.model.encoders.encode_clips([self.views(video, video.fps)])[0]

    def _stored_scores(self, video: str) -> tuple[list[Arrays], Timing] | None:
        """Classify each sample of a local video from the run's cached features, and also return the video's timing."""
        if self.layout is None or not Path(video).is_file():
            return None
        stored = find_features(self.layout, recording_footage(video), self.config.encoders)
        if not stored:
            return None

        heads = self.model.heads
        readers = [stored[feature.encoder].blocks([name]) for name, feature in heads.inputs.items()]
        scores = []
        for blocks in zip(*readers, strict=True):
            arrays = [block[name] for name, block in zip(heads.inputs, blocks, strict=True)]
            for row in zip(*arrays, strict=True):
                scores.append(heads.classify(dict(zip(heads.inputs, row, strict=True))))
        return scores, read_timing(next(iter(stored.values())))

    def _prediction(self, outputs: Arrays, num_frames: int) -> Prediction:
        return Prediction(
            self.classes,
            outputs["probabilities"].astype(np.float64),
            num_clips=len(self.config.views),
            num_frames=num_frames,
            unfamiliar=bool(outputs["familiarity"] < 0),
        )

    def stored_prediction(self, video: object) -> tuple[Prediction, VideoProperties] | None:
        stored = self._stored_scores(str(video)) if isinstance(video, str | Path) else None
        if stored is None:
            return None
        scores, timing = stored
        prediction = self._prediction(scores[0], round(timing.duration * timing.fps))
        return prediction, VideoProperties(timing.duration, timing.fps, timing.aspect_ratio)

    def classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        return self._prediction(self.model.heads.classify(self._encode(video)), video.num_frames)

    def features(self, video: JpegVideo, protocol: EvalConfig, layer: str | None) -> Tensor:
        """Concatenate the features of all views."""
        if layer is not None:
            raise UserError(f"{self.name} is from `fit`, so it does not support `layer`.")
        features = self._encode(video)
        parts = [features[feature.name] for feature in self.config.features]
        return torch.from_numpy(np.concatenate(parts)).float()

    def track(self, path: Path, span: float) -> WindowedModel:
        """Wrap the model so that it yields the features of windows of ``span`` seconds in the video at ``path``."""
        return window_track(self, span)

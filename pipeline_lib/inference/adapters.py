"""Connect each kind of model to ``Predictor``: which frames it takes, and how they become probabilities and features.

An experiment is one network that takes clips. A model from ``fit`` has several branches, each of which takes a view.
"""

import itertools
import logging
import math
import tempfile
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any

import numpy as np
import simplejpeg
import torch
from torch import Tensor

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.rows import Arrays, RowWriter, StoredRows, stack_rows
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.registry import eval_modalities, streams
from pipeline_lib.data.labels.events import Span
from pipeline_lib.data.loading.batches import input_clip
from pipeline_lib.data.loading.eval_clips import ProtocolClips
from pipeline_lib.data.loading.index import ClipIndex
from pipeline_lib.data.loading.sampling import DEFAULT_FPS, StoredVideo, clip_span, stored_stride
from pipeline_lib.data.manifest.content import file_identity
from pipeline_lib.data.video.in_memory import JpegVideo
from pipeline_lib.data.video.recording import Timing, VideoReader, read_windows
from pipeline_lib.data.video.views import PAIR_SECONDS, STEPS_PER_WINDOW, sample_views, sliding_views
from pipeline_lib.encoders.fused import FusedModel
from pipeline_lib.encoders.store import feature_attributes, find_features, read_timing
from pipeline_lib.evaluation.evaluate import TrainedNetwork
from pipeline_lib.inference.prediction import Prediction
from pipeline_lib.inference.timeline import Timeline, find_unfamiliar
from pipeline_lib.inference.video import Stream, newest, open_stream, sliding_windows
from pipeline_lib.metrics.classification import softmax
from pipeline_lib.models import hmm
from pipeline_lib.motion.base import MotionMethod, create_method
from pipeline_lib.motion.in_memory import JpegFlow, memory_index
from pipeline_lib.tasks.base import Forward, pooled_features, video_outputs
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.tasks.flow_probe import task as flow_probe
from pipeline_lib.tasks.flow_probe.head import FlowHead
from pipeline_lib.tasks.flow_probe.scores import PredictedFlow
from pipeline_lib.utils.errors import UserError

logger = logging.getLogger(__name__)

DELAY_STEPS = max(hmm.OFFSETS) + 2
"""A step of a stream waits for this many later windows: those that vote on it, and two more."""
_HISTORY_STEPS = 64
# Network streams arrive in bursts, so a live stream skips windows only once this many wait.
_BACKLOG_STEPS = 8


class Adapter(ABC):
    """What ``Predictor`` needs of a model.

    Attributes:
        name: Names the model in messages.
        model: The model.
        config: Its architecture and preprocessing.
        classes: Class names in the order of its outputs.
        device: Where it runs.
        default_fps: The frame rate of frames whose rate is not given.
        needs_contrast: Whether nearly flat frames make it unreliable.
    """

    name: str
    model: Any
    config: Any
    classes: tuple[str, ...]
    device: torch.device
    default_fps: float
    needs_contrast = True

    @abstractmethod
    def frame_format(self, fps: float | None, name: str) -> FrameFormat:
        """Return the format for a video with this frame rate, and warn about ``name`` if that is too low."""

    @abstractmethod
    def window(self, fps: float, frame_format: FrameFormat) -> int:
        """Return the number of frames that one prediction of a stream takes by default."""

    @abstractmethod
    def protocol(self, num_clips: Any, num_crops: Any, default_clips: int) -> EvalConfig:
        """Validate the caller's choice of clips and crops, each of which may be None."""

    @abstractmethod
    def classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        """Classify a video that is in the model's frame format."""

    @abstractmethod
    def features(self, video: JpegVideo, protocol: EvalConfig, branch: str | None, layer: str | None) -> Tensor:
        """Compute what ``Predictor.features`` returns."""

    def check_classifier(self) -> None:
        """Raise ``UserError`` if the model does not classify videos."""

    def check_length(self, seconds: float, name: str) -> None:
        """Warn if the duration of the video ``name`` does not suit the model."""

    def check_window(self, window: float | None) -> None:
        """Raise ``UserError`` if a stream cannot be cut into windows of this many seconds."""

    def stored_prediction(self, video: object) -> Prediction | None:
        """Classify a video from stored features, if there are any."""
        return None

    def stream(self, stream: Stream, every: float, window: float | None, protocol: EvalConfig) -> Iterator[Prediction]:
        """Yield what ``Predictor.stream`` yields."""
        length = max(1, round(window * stream.fps)) if window else self.window(stream.fps, stream.frame_format)
        for video, second in sliding_windows(stream, length, step=max(1, round(every * stream.fps))):
            yield replace(self.classify(video, protocol), second=second)

    def timeline(self, path: Path, cache: Path | None) -> Timeline:
        """Compute what ``Predictor.timeline`` returns. The folder ``cache`` belongs to this model alone."""
        raise UserError("A timeline needs a model from `flowdistill fit`.")

    def clip_network(self, purpose: str) -> "ClipAdapter":
        """Return the adapter of a network that takes clips, or raise a ``UserError`` that ``purpose`` needs one."""
        raise UserError(f"{purpose} needs an experiment or a pretrained model; {self.name} is from `fit`.")


class ClipAdapter(Adapter):
    """Runs the network of an experiment, or a pretrained one, on clips. ``num_threads`` compute its optical flow."""

    def __init__(self, trained: TrainedNetwork, num_threads: int = 1) -> None:
        assert trained.config.frame_format is not None
        self.trained = trained
        self.num_threads = num_threads
        self.name = trained.name
        self.model = trained.network
        self.config = trained.config
        self.classes = trained.classes
        self.device = trained.device
        self.default_fps = trained.config.frame_format.fps or trained.config.fps or trained.sampling.fps or DEFAULT_FPS

    def frame_format(self, fps: float | None, name: str) -> FrameFormat:
        """Return the format for a video with this frame rate, and warn about ``name`` if that is too low."""
        frame_format = self.trained.config.frame_format_for(fps)
        sampling = self.trained.sampling
        clip_fps = (sampling.fps or frame_format.fps or 0) / sampling.stride
        if fps and fps < clip_fps / 2 and sampling.spacing == "stride":
            logger.warning(
                f"{name} has {fps:.3g} frames per second, but the clips of {self.name} have {clip_fps:.3g}. "
                "The prediction may be unreliable."
            )
        return frame_format

    def window(self, fps: float, frame_format: FrameFormat) -> int:
        """Return the number of frames that one prediction of a stream takes by default."""
        sampling = self.trained.sampling
        if sampling.spacing == "segments":
            raise UserError(
                f"{self.name} samples frames across the whole video (`spacing: segments`), so a stream needs an "
                "explicit window: pass window=SECONDS, or --window SECONDS on the command line."
            )
        video = StoredVideo(0, 1, 1, 1, fps, format_fps=frame_format.fps)
        return clip_span(sampling.num_frames, stored_stride(sampling.stride, sampling.fps, video))

    def protocol(self, num_clips: Any, num_crops: Any, default_clips: int) -> EvalConfig:
        """Validate the caller's choice of clips and crops, each of which may be None."""
        num_clips = default_clips if num_clips is None else num_clips
        num_crops = 1 if num_crops is None else num_crops
        try:
            return EvalConfig(num_clips=num_clips, num_crops=num_crops)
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
        scores = logits.double().sigmoid().numpy() if self.config.multi_label else softmax(logits.numpy())
        return Prediction(self.classes, scores.mean(axis=0), len(logits), video.num_frames)

    def features(self, video: JpegVideo, protocol: EvalConfig, branch: str | None, layer: str | None) -> Tensor:
        """Compute what ``Predictor.features`` returns."""
        if branch is not None:
            raise UserError(f"{self.name} is a single network without branches. Choose a `layer`.")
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
            raise UserError(f"{self.name} takes flow, but its weights do not say how to compute it.")
        return memory_index(video, JpegFlow(video, self.config.motion, self._flow_method))

    @cached_property
    def _flow_method(self) -> MotionMethod:
        motion = self.config.motion
        return create_method(motion, self.device if motion.uses_gpu else torch.device("cpu"), self.num_threads)

    def _run(self, video: JpegVideo, protocol: EvalConfig, forward: Forward) -> Tensor:
        clips = ProtocolClips(self.index(video), protocol, self.trained.sampling, streams(self.config.modality))
        (result,) = video_outputs(clips, self.trained.computed(forward), self.device)
        return torch.stack(result.outputs)


class ViewAdapter(Adapter):
    """Runs a model from ``fit`` on the views of a clip.

    Args:
        model: The model.
        name: Names it in messages.
        layout: The results of the run that it comes from, whose stored features are reused.
        num_threads: Threads of the video decoder.
    """

    model: FusedModel
    # Views stretch flat frames.
    needs_contrast = False

    def __init__(self, model: FusedModel, name: str, layout: Layout | None = None, num_threads: int = 1) -> None:
        self.name = name
        self.layout = layout
        self.num_threads = num_threads
        self.model = model
        self.device = model.device
        self.config = model.config
        self.classes = model.config.classes
        self.default_fps = model.config.fps

    def frame_format(self, fps: float | None, name: str) -> FrameFormat:
        """Return the format of the training videos, and warn about ``name`` if its frame rate is far below theirs."""
        if fps and fps < min(self.config.fps, 1 / PAIR_SECONDS) / 2:
            logger.warning(
                f"{name} has {fps:.3g} frames per second, but the training videos have {self.config.fps:.3g}. "
                "The prediction may be unreliable."
            )
        frame_format: FrameFormat = self.config.frame_format
        return frame_format

    def window(self, fps: float, frame_format: FrameFormat) -> int:
        """Return the number of frames that last as long as a typical training video."""
        return max(2, math.ceil(float(self.config.window) * fps))

    def protocol(self, num_clips: Any, num_crops: Any, default_clips: int) -> EvalConfig:
        """Refuse any choice of clips and crops."""
        if num_clips is not None or num_crops is not None:
            raise UserError(f"{self.name} comes from `fit` and sees the whole video, so it takes no clips or crops.")
        return EvalConfig()

    def check_length(self, seconds: float, name: str) -> None:
        """Warn if a video is much longer or shorter than the training videos."""
        typical = self.config.window
        lengths = f"{name} lasts {seconds:.1f} s, but a typical training video lasts {typical:.1f} s."
        if seconds > max(20, 5 * typical):
            logger.warning(f"{lengths} It gets one prediction; `predict --timeline` tells what happens when.")
        elif seconds < typical / 5:
            logger.warning(f"{lengths} The prediction is unreliable.")

    def views(self, frames: Sequence[np.ndarray], fps: float) -> Arrays:
        """Return the model's inputs for a video that is taken as one sample."""
        return sample_views(frames, fps, self.model.views)

    def _encode(self, video: JpegVideo) -> Arrays:
        return self.model.encoders.encode_clips([self.views(video, video.fps)])[0]

    def _stored_scores(self, video: object) -> tuple[list[Arrays], Timing] | None:
        """Classify each sample of a local file whose features the run holds, and return the file's timing too."""
        if self.layout is None or not isinstance(video, str | Path) or not Path(str(video)).is_file():
            return None
        stored = find_features(self.layout, Path(video), self.config.encoders)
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
            outputs["scores"].astype(np.float64),
            num_clips=len(self.config.views),
            num_frames=num_frames,
            thresholds=self.config.thresholds,
            unfamiliar=bool(outputs["familiarity"] < 0),
        )

    def stored_prediction(self, video: object) -> Prediction | None:
        stored = self._stored_scores(video)
        if stored is None:
            return None
        scores, timing = stored
        prediction = self._prediction(scores[0], round(timing.duration * timing.fps))
        self.check_length(timing.duration, str(video))
        return prediction

    def classify(self, video: JpegVideo, protocol: EvalConfig) -> Prediction:
        return self._prediction(self.model.heads.classify(self._encode(video)), video.num_frames)

    def features(self, video: JpegVideo, protocol: EvalConfig, branch: str | None, layer: str | None) -> Tensor:
        """Concatenate the features of one view, or of all."""
        if layer is not None or branch not in (None, *self.config.views):
            raise UserError(f"{self.name} has no layers to choose, only the branches {', '.join(self.config.views)}.")
        features = self._encode(video)
        parts = [features[feature.name] for feature in self.config.features if branch in (None, feature.view)]
        return torch.from_numpy(np.concatenate(parts)).float()

    def timeline(self, path: Path, cache: Path | None) -> Timeline:
        """Interpolate between overlapping windows, since a model of clips has no temporal model."""
        config = self.config
        video = VideoReader(path, self.num_threads)
        with open_stream(path, self.default_fps, partial(self.frame_format, name=str(path))) as stream:
            predictions = list(self.stream(stream, config.window / 2, None, EvalConfig()))

        probabilities = np.stack([prediction.probabilities for prediction in predictions])
        unfamiliar = np.array([prediction.unfamiliar for prediction in predictions])
        ends = np.array([prediction.second for prediction in predictions])
        timeline = Timeline(str(path), config.classes, probabilities, unfamiliar, 1.0, video.start, config.multi_label)
        timeline = replace(timeline, threshold=config.thresholds or timeline.threshold)
        return timeline.resample(video.fps, video.duration or ends[-1], video.start + ends - config.window / 2)


class EventAdapter(ViewAdapter):
    """Runs a model from ``fit`` on the sliding windows of a recording, and decodes their scores over time."""

    def views(self, frames: Sequence[np.ndarray], fps: float) -> Arrays:
        """Return the inputs of the middle window."""
        windows = sliding_views(frames, fps, self.config.window, self.model.views)
        middle = int(len(frames) / fps / self.config.window * STEPS_PER_WINDOW / 2)
        last = deque(itertools.islice(windows, middle + 1), maxlen=1)
        if not last:
            raise UserError("The video has too few frames to show any motion.")
        return last[0]

    def _prediction(self, outputs: Arrays, num_frames: int) -> Prediction:
        raise UserError(f"{self.name} finds events in recordings: use `predict --timeline`, or `timeline` in Python.")

    def check_window(self, window: float | None) -> None:
        if window:
            raise UserError(f"{self.name} finds events with the window that it was trained with.")

    def _score(self, windows: Iterable[Arrays]) -> Iterator[Arrays]:
        """Yield the ``scores`` and the ``familiarity`` of consecutive windows."""
        return map(self.model.heads.classify, self.model.encoders.encode_windows(windows))

    def _decode(self, rows: Arrays) -> tuple[np.ndarray, np.ndarray]:
        """Return the probabilities (T, C) of consecutive windows, and which of them are unfamiliar."""
        return hmm.decode(rows["scores"], **self.model.hmm), find_unfamiliar(rows["familiarity"])

    def _score_file(self, path: Path, cache: Path) -> tuple[Arrays, Timing]:
        """Score all windows of a file: from the run's features, or after those that are finished in ``cache``."""
        from_run = self._stored_scores(path)
        if from_run is not None:
            scores, timing = from_run
            return stack_rows(scores), timing

        video = VideoReader(path, self.num_threads)
        stored = StoredRows(cache / f"{digest([self.device.type, str(path.resolve()), file_identity(path)])}.npz")
        if not stored.is_complete:
            config = self.config
            writer = RowWriter(stored.path)
            windows = read_windows(video, config.frame_format, config.window, self.model.views, writer.num_rows)
            for row in self._score(windows):
                writer.append(row)
            writer.finish(feature_attributes([], video.timing))
        return stack_rows(list(stored.blocks(["scores", "familiarity"])), np.concatenate), read_timing(stored)

    def timeline(self, path: Path, cache: Path | None) -> Timeline:
        with tempfile.TemporaryDirectory() as temporary:
            rows, timing = self._score_file(path, cache or Path(temporary))
        timeline = Timeline(
            str(path),
            self.classes,
            *self._decode(rows),
            fps=STEPS_PER_WINDOW / self.config.window,
            start=timing.start,
            multi_label=self.config.multi_label,
            point_classes=self.config.point_classes,
            missing=tuple(itertools.starmap(Span, timing.missing)),
        )
        return timeline.resample(timing.fps, timing.duration)

    def stream(self, stream: Stream, every: float, window: float | None, protocol: EvalConfig) -> Iterator[Prediction]:
        """Yield the prediction of a step for every ``every`` seconds, ``DELAY_STEPS`` after its own window."""
        config = self.config
        views = self.model.views
        step_seconds = config.window / STEPS_PER_WINDOW
        stride = max(1, round(every / step_seconds))
        history: deque[Arrays] = deque(maxlen=_HISTORY_STEPS)

        def predictions(steps: Sequence[int], count: int) -> Iterator[Prediction]:
            for step in steps:
                if step >= 0 and step % stride == 0:
                    probabilities, unfamiliar = self._decode(stack_rows(history))
                    yield Prediction(
                        config.classes,
                        probabilities[step - count].astype(np.float64),
                        num_clips=len(config.views),
                        num_frames=round(config.window * stream.fps),
                        second=(step + 0.5) * step_seconds,
                        thresholds=config.thresholds,
                        unfamiliar=bool(unfamiliar[step - count]),
                    )

        def windows() -> Generator[tuple[int, Arrays], None, None]:
            with closing(stream.jpegs):
                frames = map(simplejpeg.decode_jpeg, stream.jpegs)
                yield from enumerate(sliding_views(frames, stream.fps, config.window, views))

        numbered, copy = itertools.tee(newest(windows(), _BACKLOG_STEPS) if stream.is_live else windows())
        count = 0
        for (index, _), row in zip(numbered, self._score(arrays for _, arrays in copy), strict=True):
            # A window also stands for the skipped ones before it.
            while count <= index:
                history.append(row)
                count += 1
                yield from predictions([count - 1 - DELAY_STEPS], count)
        yield from predictions(range(count - DELAY_STEPS, count), count)

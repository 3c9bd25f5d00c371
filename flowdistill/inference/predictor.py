"""Run a trained model on video files, arrays of frames, long recordings and live streams."""

import hashlib
import itertools
import logging
import math
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypeAlias

import numpy as np
import torch

from flowdistill.encoders.fitted_model import FusedModel
from flowdistill.encoders.rows import Arrays
from flowdistill.frames.in_memory import encode_frames, read_file, stored_fps, to_uint8, warn_if_flat
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.frames.views import STEPS_PER_WINDOW
from flowdistill.inference.adapters import Adapter, ViewAdapter
from flowdistill.inference.averaging import average_members
from flowdistill.inference.events import Span, list_spans, total_seconds
from flowdistill.inference.export import LoadedWeights, export_model, write_files
from flowdistill.inference.gradcam import GradCam, Over, grad_cam
from flowdistill.inference.limits import SEPARATOR, Limits, VideoProperties, WarningSummary
from flowdistill.inference.prediction import Prediction
from flowdistill.inference.timeline import Timeline
from flowdistill.inference.timelines import WINDOW_COLUMNS, cached_scores, window_timeline
from flowdistill.inference.video import (
    Source,
    Stream,
    Video,
    VideoFile,
    Window,
    as_file,
    check_source,
    is_file,
    newest,
    open_stream,
    sliding_windows,
    video_name,
    watch,
    without_secrets,
)
from flowdistill.runs.spec import FusedConfig
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.experiments import EvalConfig
from pipeline_lib.config.inference import EnsembleConfig
from pipeline_lib.datasets.times import DURATION_TOLERANCE_SECONDS
from pipeline_lib.tasks.flow_probe.scores import PredictedFlow
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.probe_pool import decode_safely, probe_headers

if TYPE_CHECKING:
    from flowdistill.fitting.clip_scorer import Scorer

logger = logging.getLogger(__name__)

_LONG_SECONDS = 60

NumClips: TypeAlias = int | Literal["all_frames"]


def _warn(name: str, warning: str, unfamiliar: bool | None = None) -> None:
    summary = WarningSummary()
    summary.add(name, warning, unfamiliar)
    if summary.num_flagged:
        logger.warning(str(summary))


def _warn_of_spans(timeline: Timeline, spans: Sequence[Span], statement: str) -> None:
    """Log how much of a timeline the spans cover, followed by a statement about them."""
    if spans:
        duration = f"{total_seconds(spans):.1f} of {timeline.seconds - timeline.start:.1f} s"
        logger.warning(f"{timeline.video}: {duration} {statement} ({list_spans(spans)}).")


class Predictor:
    """A trained model together with its preprocessing. Create one with :func:`flowdistill.load_model`.

    A ``video`` is a file that ffmpeg decodes, given as a path, an ``s3://`` or ``gs://`` URL, its bytes or a binary
    file object; or it is a uint8 RGB array or tensor of shape (T, H, W, 3) or (T, 3, H, W). It is preprocessed in
    memory exactly as the training data was, including optical flow if the model needs it.

    ``fps`` is the frame rate of an array or tensor. It defaults to the median rate of the training videos, or 25. A
    file has its own rate, so passing ``fps`` with one is an error.

    Attributes:
        name: The model's name in messages.
        classes: Class names in the order of the probabilities.
        thresholds: The decision threshold of each class, or None unless the model is multi-label.
        device: The device that the model runs on.
        path: The weights file that the model was loaded from. None for an ensemble.
        metadata: The metadata of that file, such as the ``specification`` of the training.
        context_seconds: How much video the model uses from before a window. A shorter video may have missed events.
    """

    context_seconds = 0.0

    def __init__(self, adapter: Adapter, num_threads: int = 1, weights: LoadedWeights | None = None) -> None:
        self._adapter = adapter
        self._weights = weights
        self.thresholds = adapter.thresholds
        self.num_threads = num_threads
        self.path = weights.path if weights else None
        self.digest = hashlib.sha256(weights.content).hexdigest() if weights else ""
        self.metadata = weights.metadata if weights else {}
        self.name = adapter.name
        self.classes = adapter.classes
        self.device = adapter.device

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.name!r}, num_classes={len(self.classes)})"

    @property
    def members(self) -> tuple["Predictor", ...]:
        """The members of an ensemble, except for those with a weight of 0. Any other model is its own only member."""
        return (self,)

    @property
    def adapter(self) -> Adapter:
        """The implementation for this kind of model."""
        return self._adapter

    @property
    def model(self) -> Any:
        """The frozen ``nn.Module`` of an experiment in eval mode, which takes the output of :meth:`preprocess`.

        A model from ``fit`` has the attributes ``encoders`` and ``heads``. For an ensemble, use :attr:`members`.
        """
        return self.adapter.model

    @property
    def config(self) -> Any:
        """The model's architecture and preprocessing settings. For an ensemble, use :attr:`members`."""
        return self.adapter.config

    @property
    def scorer_type(self) -> "type[Scorer] | None":
        """The class with which ``evaluate`` scores this kind of model. None stands for that of clip classifiers."""
        return None

    @property
    def _limits(self) -> Limits:
        return Limits.strictest(member.adapter.limits for member in self.members)

    def predict(
        self,
        video: Video,
        *,
        fps: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
        segment: tuple[float, float] | None = None,
        warn: bool = True,
    ) -> Prediction:
        """Classify a video exactly as in the model's evaluation, and flag it if it is unlike the training clips.

        Args:
            video: The video.
            fps: Frame rate of an array or tensor.
            num_clips: Number of uniformly spaced clips, or ``all_frames`` for one clip of the whole video. Defaults to
                that of the evaluation, or of the weights' publisher. A model from ``fit`` takes no clips or crops.
            num_crops: 1 for the center crop, or 3 crops along the longer side. Defaults to that of the evaluation.
            segment: The start and end in seconds, to classify only that part of a file.
            warn: Whether to log a message if the result has a ``warning`` or is ``unfamiliar``.

        Raises:
            UserError: If the model is not a classifier, the video is unreadable, or an argument is invalid.

        Examples:
            >>> from flowdistill import load_model
            >>> predictor = load_model("d3d_demo")
            >>> with open("video.mp4", "rb") as file:
            ...     name, probability = predictor.predict(file).topk(1)[0]
            >>> name in predictor.classes
            True
        """
        self.check_classifier(num_clips, num_crops)
        check_source(video, fps)

        adapters = [member.adapter for member in self.members]
        stored = [] if segment else list(filter(None, (adapter.stored_prediction(video) for adapter in adapters)))
        if len(stored) == len(adapters):
            predictions = [prediction for prediction, _ in stored]
            _, properties = stored[0]
        else:
            if not segment:
                self._announce_long_video(video)
            decoded = self._read(adapters, video, fps, segment)
            properties = self._properties(video, fps, decoded[0], segment)
            predictions = []
            for adapter, frames in zip(adapters, decoded, strict=True):
                predictions.append(adapter.classify(frames, adapter.protocol(num_clips, num_crops)))

        prediction = replace(self._combine(predictions), warning=self._limits.check(properties))
        if warn:
            _warn(video_name(video), prediction.warning, prediction.unfamiliar)
        return prediction

    def _announce_long_video(self, video: Video) -> None:
        """Warn of a file that is far too long right away, because the work on it can take many minutes."""
        if not isinstance(video, str | Path) or not Path(video).is_file():
            return
        seconds = decode_safely(Path(video), probe_headers).seconds or 0
        limit = self._limits.max_seconds or math.inf
        if seconds > max(limit, _LONG_SECONDS):
            logger.warning(
                f"{video} lasts {seconds:.0f} s, but the model expects at most {limit:.3g} s. It gets one prediction, "
                "which can take a while. To locate its actions instead, use `flowdistill predict --timeline`."
            )

    def _properties(
        self, video: Video, fps: float | None, frames: JpegVideo, segment: tuple[float, float] | None
    ) -> VideoProperties:
        """Describe a video as it was before it was converted to ``frames``."""
        seconds = frames.num_frames / frames.fps
        source = frames.source
        if source is not None:
            aspect_ratio = source.width and source.height and source.width / source.height
            problems = [source.problem] if source.problem else []
            file_end = source.start_offset + (source.seconds or math.inf)
            if segment and segment[1] > file_end + DURATION_TOLERANCE_SECONDS:
                problems.append(f"past the end: the segment ends at {segment[1]:g} s, but its file at {file_end:.2f} s")
            return VideoProperties(seconds, source.fps, aspect_ratio, SEPARATOR.join(problems))
        _, height, width, _ = to_uint8(video).shape
        return VideoProperties(seconds, fps, width / height)

    def check_classifier(self, num_clips: NumClips | None = None, num_crops: Literal[1, 3] | None = None) -> None:
        """Raise ``UserError`` unless the model can classify videos with these arguments of :meth:`predict`."""
        for member in self.members:
            member.adapter.check_classifier()
            member.adapter.protocol(num_clips, num_crops)

    def check_windows(
        self,
        window: float | None = None,
        every: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
    ) -> None:
        """Raise ``UserError`` unless the model can compute a :meth:`timeline` with these arguments."""
        self.check_classifier(num_clips, num_crops)
        for name, seconds in {"every": every, "window": window}.items():
            if seconds is not None and not 0 < seconds < math.inf:
                raise UserError(f"{name} must be a positive number of seconds, got {seconds}.")

    def check_threshold(self, threshold: float | None) -> None:
        """Raise ``UserError`` unless the events of the model's timelines can be selected with this threshold."""
        if threshold is not None:
            raise UserError("--threshold does not apply to a model of trimmed clips.")

    def check_averaging(self) -> None:
        """Raise ``UserError`` if the model cannot be a member of an ensemble."""

    def _combine(self, predictions: Sequence[Prediction]) -> Prediction:
        """Combine the predictions of the members."""
        return replace(predictions[0], thresholds=self.thresholds)

    def preprocess(self, video: Video, *, fps: float | None = None) -> torch.Tensor:
        """Convert a video to the input of :attr:`model`, including the optical flow if the network takes it.

        Args:
            video: The video.
            fps: Frame rate of an array or tensor.

        Returns:
            The clips that :meth:`predict` averages over, as a float32 CPU tensor (views, C, T, H, W) in [-1, 1].

        Raises:
            UserError: If the model is an ensemble or comes from ``fit``, or the video is unreadable.

        Examples:
            >>> from flowdistill import load_model
            >>> predictor = load_model("d3d_demo", device="cpu")
            >>> logits = predictor.model(predictor.preprocess("video.mp4"))
            >>> len(logits.softmax(dim=1).mean(dim=0)) == len(predictor.classes)
            True
        """
        network = self.adapter.clip_network("preprocess")
        return network.clips(self.read(video, fps), network.protocol())

    def timeline(
        self,
        video: VideoFile,
        *,
        window: float | None = None,
        every: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
        cache: Path | None = None,
        warn: bool = True,
    ) -> Timeline:
        """Locate the actions in a video file of any length.

        A clip classifier scores sliding windows, and each moment gets the average of those that contain it. Only the
        frames of one window are kept in memory.

        Args:
            video: The video.
            window: For a clip classifier, the seconds per window. Defaults to the span of a training clip.
            every: For a clip classifier, the seconds between windows. Defaults to a quarter of a window.
            num_clips: As in :meth:`stream`.
            num_crops: As in :meth:`predict`.
            cache: A folder in which to cache the scores of finished windows, so that an interrupted call can resume.
            warn: Whether to log the ``warning`` of the timeline.

        Raises:
            UserError: If the video is unreadable, the model is not a classifier, or an argument is invalid.

        Examples:
            >>> from flowdistill import load_model
            >>> load_model("run").timeline("long.mp4").events[0]  # doctest: +SKIP
            Event(label='walking', start=0.0, end=3.6, score=0.93)
        """
        self.check_windows(window, every)
        protocols = [member.adapter.protocol(num_clips, num_crops) for member in self.members]
        check_source(video)
        if not is_file(video):
            raise UserError("A timeline needs a video file. For frames, use `stream`.")

        key = digest([self.digest, self.device.type, window, every, num_clips, num_crops])[:16]
        with as_file(video) as path, tempfile.TemporaryDirectory() as temporary:
            folder = (cache or Path(temporary)) / key
            timeline = self._timeline(path, protocols, window, every, folder)

        if warn:
            _warn(timeline.video, timeline.warning)
        _warn_of_spans(timeline, timeline.missing, "have no new image, and are left out as missing time")
        _warn_of_spans(timeline, timeline.unfamiliar_spans, "are unfamiliar, so their scores are unreliable")
        return replace(timeline, model=self.name)

    def _timeline(
        self, path: Path, protocols: Sequence[EvalConfig], window: float | None, every: float | None, cache: Path
    ) -> Timeline:
        """Compute the timeline of a clip classifier."""

        def score(video: VideoReader, first: int) -> Iterator[Arrays]:
            with video.open() as reader, Progress(path.name, math.ceil(video.duration) or 1, "seconds") as progress:
                for frames in itertools.islice(self._windows(Stream(reader), window, every), first, None):
                    prediction = self._classify_window(frames, protocols)
                    values = frames.start, frames.end, prediction.probabilities, bool(prediction.unfamiliar)
                    yield dict(zip(WINDOW_COLUMNS, map(np.asarray, values), strict=True))
                    progress.advance(min(math.ceil(frames.end), progress.total) - progress.count)

        windows, timing = cached_scores(VideoReader(path, self.num_threads), score, WINDOW_COLUMNS, cache)
        timeline = window_timeline(str(path), timing, self.classes, windows)
        properties = VideoProperties(timeline.window, timing.fps, timing.aspect_ratio, timing.problem)
        return replace(
            timeline,
            multi_label=self.thresholds is not None,
            threshold=self.thresholds or timeline.threshold,
            warning=self._limits.check(properties, is_window=True),
            has_familiarity=any(isinstance(member.adapter, ViewAdapter) for member in self.members),
        )

    def _windows(self, stream: Stream, window: float | None, every: float | None) -> Iterator[Window]:
        """Cut a file or a stream into the windows of a clip classifier. The arguments are those of :meth:`stream`."""
        fps = stream.reader.fps
        adapters = [member.adapter for member in self.members]
        window = window or max(adapter.window(stored_fps(fps, adapter.frame_format)) for adapter in adapters)
        length = max(1, round(window * fps))
        step = max(1, round((every or window / STEPS_PER_WINDOW) * fps))
        if step > length:
            logger.warning(f"Windows of {window:.3g} s every {every:g} s leave gaps, in which actions can be missed.")

        windows = sliding_windows(stream, [adapter.frame_format for adapter in adapters], length, step)
        return newest(windows) if stream.is_live else windows

    def _classify_window(self, window: Window, protocols: Sequence[EvalConfig]) -> Prediction:
        """Classify a window with the protocol of each member."""
        if window.is_missing:
            return Prediction.blank(self.classes, window.end)
        predictions = []
        for member, protocol in zip(self.members, protocols, strict=True):
            predictions.append(member.adapter.classify(window.encode(member.adapter.frame_format), protocol))
        return replace(self._combine(predictions), second=window.end)

    def stream(
        self,
        source: Source,
        *,
        every: float | None = None,
        window: float | None = None,
        fps: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
        reconnect: float = math.inf,
    ) -> Iterator[Prediction]:
        """Classify a sliding window over a stream, in constant memory.

        The windows are those of :meth:`timeline`, and a clip classifier scores each as :meth:`predict` would score its
        frames. The first prediction comes once the window is full, and the last window ends with the last frame. If
        the model cannot keep up with a camera or a network stream, windows are skipped, so it never falls behind.

        For an event detector, each prediction describes the time ``second`` and arrives 4.3 window lengths later, or
        as few as 2.5 if the model does not use the ``activity`` encoder. Windows shorter than 1.33 s can add about 1 s,
        and any source other than a camera adds 1.5 s. The probabilities are smoothed without later windows, so they
        can differ from a timeline's. A skipped window gets the scores of the next one, so no prediction is skipped.

        Args:
            source: ``camera:0``, a URL such as ``rtsp://host/path``, a video file, a pipe, or an iterable of uint8 RGB
                arrays or tensors of one shape, (H, W, 3) or (3, H, W).
            every: Seconds between predictions. Defaults to a quarter of a window.
            window: Seconds per prediction. Defaults to the span of a training clip.
            fps: Frame rate of an iterable of frames.
            num_clips: Number of uniformly spaced clips per window. Defaults to that of the evaluation.
            num_crops: As in :meth:`predict`.
            reconnect: How long to keep trying to reconnect to a camera, in seconds. Predictions are marked ``missing``
                during an outage, and at any other time when no new frame arrives.

        Raises:
            UserError: If the source cannot be read or reconnected, or if a frame or an argument is invalid.

        Examples:
            >>> import numpy as np
            >>> from flowdistill import load_model
            >>> frames = (np.zeros((64, 64, 3), np.uint8) for _ in range(75))
            >>> [prediction.second for prediction in load_model("d3d_demo").stream(frames, window=1, every=1, fps=25)]
            [1.0, 2.0, 3.0]
        """
        if every is not None and not 0 < every < math.inf:
            raise UserError(f"every must be a positive number of seconds, got {every}.")
        self.check_windows(window)
        check_source(source, fps)
        protocols = [member.adapter.protocol(num_clips, num_crops) for member in self.members]
        name = without_secrets(video_name(source)) if isinstance(source, str | Path) else "The stream"
        warn_once = cache(partial(_warn, name))

        def predict(stream: Stream) -> Iterator[Prediction]:
            for prediction in self._stream(stream, protocols, window, every):
                for warning in prediction.warning.split(SEPARATOR):
                    warn_once(warning)
                yield prediction
            # The last prediction may have been made before the end of the file.
            warn_once(stream.properties().damage)

        connect = partial(open_stream, source, fps or self._default_fps)
        return watch(connect, predict, Prediction.blank(self.classes), every or 1.0, reconnect)

    def _stream(
        self, stream: Stream, protocols: Sequence[EvalConfig], window: float | None, every: float | None
    ) -> Iterator[Prediction]:
        """Classify the windows of a stream, until it ends or its connection is lost."""
        for frames in self._windows(stream, window, every):
            warning = self._limits.check(stream.properties(frames.end - frames.start), is_window=True)
            yield replace(self._classify_window(frames, protocols), warning=warning)

    def features(
        self,
        video: Video,
        *,
        layer: str | None = None,
        fps: float | None = None,
        num_clips: NumClips | None = None,
        num_crops: Literal[1, 3] | None = None,
        segment: tuple[float, float] | None = None,
    ) -> torch.Tensor:
        """Extract the classifier's input features, or the activations of a layer.

        Args:
            video: The video.
            layer: A layer name from ``model.endpoints``. A model from ``fit`` has none.
            fps: Frame rate of an array or tensor.
            num_clips: As in :meth:`predict`.
            num_crops: As in :meth:`predict`.
            segment: As in :meth:`predict`.

        Returns:
            A float32 CPU tensor of shape (D,). With ``layer`` it is (clips, C, T, H, W), or (clips, num_classes) for
            ``logits``. An ensemble concatenates the features of its members, and does not take ``layer``.

        Raises:
            UserError: If the layer is unknown, the video is unreadable, or an argument is invalid.

        Examples:
            >>> from flowdistill import load_model
            >>> predictor = load_model("d3d_demo")
            >>> predictor.features("video.mp4").ndim
            1
            >>> predictor.features("video.mp4", layer="Mixed_4f").ndim
            5
        """
        adapters = [self.adapter] if layer else [member.adapter for member in self.members]
        decoded = self._read(adapters, video, fps, segment)
        self._warn_of_input(video, fps, decoded[0], segment)
        features = []
        for adapter, frames in zip(adapters, decoded, strict=True):
            features.append(adapter.features(frames, adapter.protocol(num_clips, num_crops), layer))
        return torch.cat(features)

    def export(self, folder: str | Path, *, onnx: bool = True, pytorch: bool | None = None) -> list[str]:
        """Export the loaded model, with a model card (``README.md``) that shows how to run each format.

        The export always contains ``model.safetensors``, and every other format is verified against this model. The
        weights in memory are exported, even if the model has been retrained since :func:`flowdistill.load_model`.
        A model on a GPU stays there, and a copy on the CPU is exported. An ensemble has these files once per member,
        in ``members/``.

        Args:
            folder: A new folder, or an earlier export to replace.
            onnx: Whether to write ``model.onnx``. For a model from ``fit``, the file includes the encoders. An RGB
                clip classifier also gets ``predict.py``, which classifies video files without PyTorch.
            pytorch: Whether to write ``model.pt2`` with ``torch.export`` and, for a torchvision, timm or transformers
                model, the weights in that library's format. This is the default, except for models from ``fit``, which
                do not support it.

        Returns:
            The names of the files and subfolders that were written.

        Raises:
            UserError: If unrelated files would be overwritten, or if a format cannot represent the model. An earlier
                export is then left unchanged.
        """
        members = []
        for member in self.members:
            assert member._weights is not None
            adapter = member.adapter if member.device.type == "cpu" else member.adapter.copy_to_cpu()
            members.append((adapter, member._weights))
        ensemble = self.ensemble if isinstance(self, EnsemblePredictor) else None
        return export_model(members, ensemble, Path(folder), onnx, pytorch, self._write_export)

    def _write_export(self, adapter: Adapter, weights: LoadedWeights, folder: Path, onnx: bool, pytorch: bool) -> None:
        """Write the export of a single model into an empty folder."""
        write_files(adapter, weights, folder, onnx, pytorch)

    def gradcam(
        self,
        video: Video,
        class_name: str | None = None,
        endpoint: str | None = None,
        num_clips: NumClips = 1,
        over: Over = "space",
        fps: float | None = None,
    ) -> GradCam:
        """Compute Grad-CAM heatmaps (Selvaraju et al. 2017) for an experiment or a pretrained model.

        Args:
            video: The video.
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
        clips = self.adapter.clip_network("Grad-CAM")
        protocol = clips.protocol(num_clips, 1)
        return grad_cam(clips.trained, clips.index(self.read(video, fps)), protocol, class_name, endpoint, over)

    def flow(self, video: Video, num_clips: Literal[1, "all_frames"] = 1, fps: float | None = None) -> PredictedFlow:
        """Decode optical flow from the features of a flow probe (D3D, section 3.2).

        Args:
            video: The video.
            num_clips: 1 for the middle clip, or ``all_frames``.
            fps: Frame rate of an array or tensor.

        Returns:
            The ``predicted`` and the ``reference`` flow, float32 (T, 2, H, W) in pixels, on the decoder's grid.

        Raises:
            UserError: If the model has no flow decoder, the video is unreadable, or an argument is invalid.
        """
        if num_clips not in (1, "all_frames"):
            raise UserError(f"num_clips must be 1 or 'all_frames', got {num_clips!r}.")
        clips = self.adapter.clip_network("Decoding flow")
        return clips.flow(self.read(video, fps), clips.protocol(num_clips, 1))

    def read(self, video: Video, fps: float | None = None) -> JpegVideo:
        """Convert a video to the model's frame format and frame rate."""
        (frames,) = self._read([self.adapter], video, fps)
        self._warn_of_input(video, fps, frames)
        return frames

    def _warn_of_input(
        self, video: Video, fps: float | None, frames: JpegVideo, segment: tuple[float, float] | None = None
    ) -> None:
        """Log a warning about damage or an unsuitable frame rate, which also affect features and heatmaps."""
        properties = self._properties(video, fps, frames, segment)
        warning = self._limits.check(VideoProperties(fps=properties.fps, damage=properties.damage))
        if warning:
            logger.warning(f"{video_name(video)}: {warning}.")

    @property
    def _default_fps(self) -> float:
        return max(member.adapter.default_fps for member in self.members)

    def _read(
        self, adapters: Sequence[Adapter], video: Video, fps: float | None, segment: tuple[float, float] | None = None
    ) -> list[JpegVideo]:
        """Convert a video to the frame format of each model. Models with the same format share the frames."""
        check_source(video, fps)
        if segment and not (is_file(video) and 0 <= segment[0] < segment[1] < math.inf):
            raise UserError(f"segment needs a video file, and times with 0 <= start < end; got {segment}.")
        if not is_file(video):
            fps = fps or self._default_fps
            encode = cache(partial(encode_frames, to_uint8(video), fps))
            return [encode(adapter.frame_format) for adapter in adapters]

        formats = list(dict.fromkeys(adapter.frame_format for adapter in adapters))
        with as_file(video) as path:
            decoded = dict(zip(formats, read_file(path, formats, self.num_threads, segment), strict=True))
        for frame_format in {adapter.frame_format for adapter in adapters if adapter.needs_contrast}:
            warn_if_flat(video_name(video), decoded[frame_format], frame_format)
        return [decoded[adapter.frame_format] for adapter in adapters]


class FittedKind(NamedTuple):
    """The classes that load and run one kind of model from ``fit``."""

    config_type: type[FusedConfig]
    model_type: type[FusedModel]
    adapter_type: type[ViewAdapter]
    predictor_type: type[Predictor]


class EnsemblePredictor(Predictor):
    """A weighted average of classifiers, each with its own preprocessing.

    Args:
        members: Single models with the same classes.
        ensemble: Their weights, and what is averaged.
    """

    def __init__(self, members: Sequence[Predictor], ensemble: EnsembleConfig) -> None:
        first = members[0]
        for member in members:
            member.check_averaging()
            if member.classes != first.classes or member.config.multi_label != first.config.multi_label:
                raise UserError(
                    f"{member.name} and {first.name} have different classes, or only one of them is multi-label, so "
                    "they cannot be averaged."
                )

        super().__init__(first.adapter, first.num_threads)
        self._members = tuple(members)
        self.ensemble = ensemble
        self.name = ensemble.name
        self.digest = digest([ensemble.model_dump(mode="json"), *(member.digest for member in members)])
        thresholds = [member.adapter.thresholds for member in members if member.adapter.thresholds]
        if thresholds:
            self.thresholds = tuple(np.average(thresholds, axis=0, weights=ensemble.weights).tolist())

    @property
    def members(self) -> tuple[Predictor, ...]:
        """The models that are averaged."""
        return self._members

    @property
    def adapter(self) -> Adapter:
        """Raise ``UserError``, because whatever uses an adapter directly needs a single network."""
        names = ", ".join(member.name for member in self.members)
        raise UserError(
            f"{self.name} is an ensemble, but this needs a single network. Use one of its members (`.members` in "
            f"Python): {names}. In a folder of `distill`, they are called FOLDER/baseline, FOLDER/two_phase and so on."
        )

    def _combine(self, predictions: Sequence[Prediction]) -> Prediction:
        weights = self.ensemble.weights
        multi_label = self.members[0].config.multi_label
        by_member = [
            member.probabilities[None] if member.clip_probabilities is None else member.clip_probabilities
            for member in predictions
        ]
        return replace(
            predictions[0],
            probabilities=average_members(
                by_member, weights, self.ensemble.average, self.ensemble.per_view, multi_label
            ),
            thresholds=self.thresholds,
            unfamiliar=max(
                (member.unfamiliar for member in predictions if member.unfamiliar is not None), default=None
            ),
            clip_probabilities=None,
        )

"""Write features over time, one ``.npy`` file per video, for ActionFormer, MS-TCN and similar tools.

Models are applied to sliding windows in a single pass. Memory use does not grow with the length of the recording, and
an interrupted extraction can be resumed.
"""

import json
import logging
import math
import shutil
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import numpy as np
import simplejpeg
import torch

from flowdistill.encoders.rows import RowWriter, StoredRows
from flowdistill.frames.in_memory import encode_frames, stored_fps
from flowdistill.frames.sliding_windows import VideoReader
from flowdistill.frames.views import slide
from flowdistill.inference.adapters import ClipAdapter, ViewAdapter, WindowedModel, window_track
from flowdistill.inference.predictor import Predictor
from pipeline_lib.artifacts.atomic import atomic_path, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.locks import artifact_lock
from pipeline_lib.artifacts.progress import Progress
from pipeline_lib.config.data import FrameFormat
from pipeline_lib.config.registry import streams
from pipeline_lib.loading.eval_clips import PIXELS_PER_PASS, ProtocolClips
from pipeline_lib.tasks.base import pooled_features, video_outputs
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import hash_file
from pipeline_lib.video.in_memory import JpegVideo
from pipeline_lib.video.probe import FLAT_LEVELS

logger = logging.getLogger(__name__)

BLOCK_SECONDS = 30
"""A recording is processed in blocks of this duration, plus one window of context on each side."""
_MAX_BLOCK_FRAMES = 1800

_CLIPS_PER_PASS = 8
_DEFAULT_WINDOW = 1.0


def _shared_format(tracks: Sequence[WindowedModel]) -> FrameFormat:
    """Choose a frame format that lets all models share a single decoding pass."""
    formats = [track.frame_format for track in tracks]
    if len({frame_format.normalize_contrast for frame_format in formats}) > 1:
        raise UserError(
            "These models differ in `normalize_contrast`, so they cannot share frames. Run them separately."
        )
    largest = max(formats, key=lambda frame_format: frame_format.short_side)
    # Keep the video's frame rate, because the stride between windows is measured in original frames.
    return largest.model_copy(update={"fps": None, "decimate": False})


def _converted(video: JpegVideo, source: FrameFormat, target: FrameFormat) -> JpegVideo:
    """Resample and resize a video to the ``target`` format. Frames are converted lazily."""
    fps = stored_fps(video.fps, target)
    jpeg = video.jpeg
    if (source.short_side, source.square) != (target.short_side, target.square):
        scaling_only = target.model_copy(update={"fps": None, "normalize_contrast": False})
        jpeg = encode_frames(video, video.fps, scaling_only).jpeg
    ratio = video.fps / fps
    last = video.num_frames - 1
    return JpegVideo(lambda k: jpeg(min(round(k * ratio), last)), int(last / ratio) + 1, fps, target.fps)


def scan(reader: VideoReader, tracks: Sequence[WindowedModel], stride: int, path: Path) -> StoredRows:
    """Apply models to the sliding windows of a recording. An interrupted call resumes and gives the same results.

    Args:
        reader: The recording.
        tracks: The models to apply.
        stride: Frames between two windows. Window i is centered at frame (i + 0.5) · ``stride``.
        path: The file in which to store the features. Use a new file whenever another argument changes.

    Returns:
        The float32 array ``features`` of shape (T, D), with the attributes ``widths`` (the feature dimension of each
        model) and ``seconds`` (the duration of the decoded frames).

    Raises:
        UserError: If no frame can be decoded, or if the models need incompatible frame formats.
    """
    rows = StoredRows(path)
    with artifact_lock(path):
        if not rows.is_complete:
            _append_missing(reader, tracks, stride, RowWriter(path))
    return rows


def _append_missing(reader: VideoReader, tracks: Sequence[WindowedModel], stride: int, writer: RowWriter) -> None:
    """Compute the remaining windows block by block, so that overlapping windows share decoded frames and flow."""
    fps = reader.fps
    frame_format = _shared_format(tracks)
    block_frames = stride * math.ceil(min(BLOCK_SECONDS * fps, _MAX_BLOCK_FRAMES) / stride)
    margin = math.ceil(max(track.span for track in tracks) * fps) + stride

    # Repeat an unfinished block from its start, because different batches would change the rounding.
    start = writer.num_rows * stride // block_frames * block_frames
    first_decoded = max(0, start - 2 * margin)
    decoded = reader.planes(fps, frame_format, first_decoded)
    jpegs = (simplejpeg.encode_jpeg_yuv_planes(*planes, frame_format.jpeg_quality) for planes in decoded)
    blocks = slide(jpegs, block_frames + 2 * margin, block_frames, start - margin - first_decoded)

    widths = []
    contrast = 0
    total = max(1, round(reader.duration))
    with closing(decoded), Progress(str(reader.path), total, "s", round(start / fps)) as progress:
        for frames in blocks:
            offset = max(0, start - margin)
            end = min(start + block_frames, offset + len(frames))
            if end <= start:
                break
            video = JpegVideo.from_jpegs(frames, fps)
            contrast = max(contrast, *(int(np.ptp(video[len(frames) * k // 4])) for k in range(4)))

            centers = (np.arange(start, end, stride) + stride / 2 - offset) / fps
            outputs = []
            for track in tracks:
                converted = _converted(video, frame_format, track.frame_format)
                origin = offset / fps if track.reads_file else 0.0
                outputs.append(track.embed(converted, origin + centers - track.span / 2))
            for row, features in enumerate(zip(*outputs, strict=True), start // stride):
                if row == writer.num_rows:
                    writer.append({"features": np.concatenate(features)})
                    widths = list(map(len, features))

            progress.advance(min(total, round(end / fps)) - progress.count)
            start += block_frames

    if not widths:
        raise UserError(f"{reader.path}: no frame could be decoded after {first_decoded / fps:.0f} s.")
    if contrast < FLAT_LEVELS:
        logger.warning(
            f"{reader.path}: the frames have almost no contrast. An experiment needs `normalize_contrast: true`."
        )
    writer.finish({"widths": widths, "seconds": end / fps})


def _clip_track(adapter: ClipAdapter, fps: float, window: float | None) -> WindowedModel:
    """Wrap a clip network so that it yields pooled features per window. Overlapping windows share frames and flow."""
    sampling = adapter.trained.sampling
    frame_format = adapter.config.frame_format
    is_fixed = sampling.spacing != "segments"
    # A clip with a fixed stride fills its window, which therefore has room for only one.
    protocol = adapter.protocol(num_clips=1 if is_fixed else None)
    span = window or _DEFAULT_WINDOW
    if is_fixed:
        rate = stored_fps(fps, frame_format)
        if window:
            protocol = protocol.model_copy(update={"num_frames": max(1, round(window * rate / adapter.stride(rate)))})
        span = adapter.clip_seconds(rate, protocol.num_frames)

    forward = adapter.trained.computed(pooled_features(adapter.model, adapter.config.modality))
    modalities = streams(adapter.config.modality)
    num_pixels = (protocol.num_frames or sampling.num_frames) * sampling.crop**2
    batch_size = max(1, min(_CLIPS_PER_PASS, PIXELS_PER_PASS // (8 * num_pixels)))

    def embed(video: JpegVideo, starts: np.ndarray) -> Iterator[np.ndarray]:
        if is_fixed:
            # A clip with a fixed stride cannot shrink at the ends of a recording, so it moves inward.
            starts = starts.clip(0, max(0, video.num_frames / video.fps - span))
        index = adapter.index(video).windows(np.zeros(len(starts), int), starts, starts + span)
        clips = ProtocolClips(index, protocol, sampling, modalities, clips_per_pass=batch_size)
        for window in video_outputs(clips, forward, adapter.device):
            yield torch.stack(window.outputs).mean(dim=0).float().numpy()

    return WindowedModel(span, frame_format, embed)


def _window_record(tracks: Sequence[WindowedModel]) -> float | list[float]:
    """Return the seconds per window or, if the models differ in them, those of each model."""
    spans = [round(track.span, 6) for track in tracks]
    return spans if len(set(spans)) > 1 else spans[0]


class Extractor:
    """Computes features over time with one or more models, and concatenates them.

    Args:
        models: The models. Each member of an ensemble counts as one.
        stride: The number of video frames between consecutive feature vectors.
        window: Seconds per window. The default is the length of a network's clips if they have a fixed stride, the
            ``window`` of a model from ``fit``, or else 1.
        transpose: Write (D, T) instead of (T, D).
        num_threads: CPU threads for decoding.
    """

    def __init__(
        self, models: Sequence[Predictor], stride: int, window: float | None, transpose: bool, num_threads: int
    ) -> None:
        self.stride = stride
        self.transpose = transpose
        self.num_threads = num_threads
        self.models = [member.adapter for model in models for member in model.members]
        self.digests = [model.digest for model in models]

        self.window = window
        for one in self.models:
            if window and one.has_fixed_window:
                raise UserError(f"--window does not apply to {one.name}, whose input has a fixed length.")

    def claim(self, folder: Path) -> None:
        """Record the settings in ``features.json``, so that files made with different settings are never reused."""
        layout = "(D, T)" if self.transpose else "(T, D)"
        # A clip's duration can depend on the frame rate, so each video also has a record of its own.
        window = _window_record(self._tracks(Path(), self.models[0].default_fps))
        settings = {"models": self.digests, "stride": self.stride, "window": window, "layout": layout}
        path = folder / "features.json"
        if path.is_file() and json.loads(path.read_text(encoding="utf-8")) == settings:
            return
        if path.is_file() and (any(folder.rglob("*.npy")) or any(folder.rglob("[!.]*.part"))):
            raise UserError(
                f"{folder} contains features from different models or settings (see {path.name}). "
                "Choose a different folder."
            )
        write_json(path, settings)

    def _tracks(self, video: Path, fps: float) -> list[WindowedModel]:
        tracks = []
        for model in self.models:
            if isinstance(model, ClipAdapter):
                tracks.append(_clip_track(model, fps, self.window))
            elif isinstance(model, ViewAdapter):
                tracks.append(model.track(video, self.window or model.config.window))
            else:
                tracks.append(window_track(model, self.window or model.window(fps)))
        return tracks

    def write(self, video: Path, output: Path) -> str:
        """Write a video's features as a float32 array unless ``output`` is up to date, and return a status line.

        Row i describes the window around frames [i · stride, (i + 1) · stride), so T = ⌈frames / stride⌉. A
        ``.npy.json`` sidecar records the video, its start, frame rate and duration, and the seconds per window.
        """
        if not video.is_file():
            raise UserError(f"{video}: there is no such file.")
        sidecar = output.with_suffix(".npy.json")
        modified = video.stat().st_mtime_ns
        record: dict[str, Any] = {"video": str(video.resolve()), "digest": hash_file(video, whole=False)}
        if output.is_file() and sidecar.is_file():
            earlier = json.loads(sidecar.read_text(encoding="utf-8"))
            is_same = earlier.get("digest") == record["digest"]
            if not is_same and earlier["video"] != record["video"]:
                raise UserError(f"{video}: {output} holds the features of {earlier['video']}. Choose another folder.")
            if is_same and output.stat().st_mtime_ns >= modified:
                return f"{output}: already up to date, {earlier['seconds']:.1f} s"

        cache = output.with_suffix(".part")
        try:
            reader = VideoReader(video, self.num_threads)
            tracks = self._tracks(video, reader.fps)
            rows = scan(reader, tracks, self.stride, cache / f"{digest([record, modified])}.npz")
        except UserError:
            # Keep the folder only if the next run can resume from it.
            if not any(cache.glob("*.npz")):
                shutil.rmtree(cache, ignore_errors=True)
            raise

        description = self._save(rows, output)
        seconds = rows.attribute("seconds").item()
        window = _window_record(tracks)
        write_json(sidecar, record | {"start": reader.start, "fps": reader.fps, "seconds": seconds, "window": window})
        shutil.rmtree(cache)
        return f"{output}: {description}, {reader.fps:g} fps, windows of {window} s"

    def _save(self, rows: StoredRows, output: Path) -> str:
        """Write the result of ``scan`` as a ``.npy`` file, and describe its shape."""
        widths = rows.attribute("widths").tolist()
        # A transposed array in Fortran order has the same bytes, so neither layout has to fit in memory.
        shape = (sum(widths), len(rows)) if self.transpose else (len(rows), sum(widths))
        header = {"descr": "<f4", "fortran_order": self.transpose, "shape": shape}
        with atomic_path(output) as temporary, open(temporary, "wb") as file:
            np.lib.format.write_array_header_1_0(file, header)  # type: ignore[no-untyped-call]
            for block in rows.blocks(["features"]):
                file.write(block["features"].tobytes())
        return f"{shape}, D = {' + '.join(map(str, widths))}"

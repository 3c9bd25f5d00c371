"""The classes of any video, from frames and flow that the training's own stages make."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.progress import quiet
from pipeline_lib.clips.batches import seen_clip
from pipeline_lib.clips.columns import Labels, Texts
from pipeline_lib.clips.index import ClipIndex
from pipeline_lib.clips.protocol_clips import ProtocolClips
from pipeline_lib.clips.sampling import DEFAULT_RATE
from pipeline_lib.configuration.data import FrameFormat
from pipeline_lib.configuration.experiments import Averaged, Protocol, refuse_imported
from pipeline_lib.configuration.specification import FramesSpecification, MotionSpecification
from pipeline_lib.configuration.tasks import judged_modalities, streams
from pipeline_lib.errors import UserError
from pipeline_lib.evaluation.results import read_metrics
from pipeline_lib.evaluation.trained import TrainedNetwork
from pipeline_lib.flow.motion_stage import extract_motion
from pipeline_lib.manifests.content import is_utf8, printable
from pipeline_lib.manifests.pool import probe_alone
from pipeline_lib.manifests.probing import Probe
from pipeline_lib.manifests.shard_lists import write_shard_list
from pipeline_lib.media.ffmpeg import ffmpeg_executable
from pipeline_lib.media.frames_stage import extract_frames
from pipeline_lib.media.shards import Shard, ShardPart
from pipeline_lib.tasks.classification.metrics import softmax
from pipeline_lib.tasks.classification.task import TASK
from pipeline_lib.tasks.outputs import Forward, video_outputs

VIDEO = "video"
"""Id of the one video in the shards made here."""
PROBE_SECONDS = 3600.0
"""Time limit for looking at a file, as long as for its frames."""


@dataclass(frozen=True)
class Prediction:
    """The class of a video, as some networks predict it.

    Attributes:
        classes: class names.
        probabilities: float64 (num_classes,), the mean over networks and clips.
        num_clips: clips per network.
        num_frames: frames of the video after resampling; of a stream, of the window.
        last_frame: of a stream, the number of the last frame that was seen, from 0; None otherwise.
    """

    classes: tuple[str, ...]
    probabilities: np.ndarray
    num_clips: int
    num_frames: int
    last_frame: int | None = None

    def top(self, count: int) -> list[tuple[str, float]]:
        """The most probable classes, the first of equals first."""
        order = np.argsort(-self.probabilities, kind="stable")[:count]
        return [(self.classes[label], float(self.probabilities[label])) for label in order]


def mean_prediction(predictions: Sequence[Prediction], average: Averaged = "scores") -> Prediction:
    """The mean of what several networks predict of one video; the counts are the last one's.

    With ``logits`` their logarithms are averaged. An ensemble's evaluation does that clip by clip, so that with several
    clips a video its scores differ a little.

    Raises:
        UserError: they know different classes.
    """
    first, last = predictions[0], predictions[-1]
    for other in predictions:
        if other.classes != first.classes:
            raise UserError("the networks know different classes: their scores cannot be averaged.")
    found = np.stack([one.probabilities for one in predictions])
    if average == "logits":
        probabilities = softmax(np.log(np.maximum(found, np.finfo(np.float64).tiny)).mean(axis=0))
    else:
        probabilities = found.mean(axis=0)
    return Prediction(first.classes, probabilities, last.num_clips, last.num_frames, last.last_frame)


def find_weights(layout: Layout, experiment: str, split: int, seed: int) -> Path:
    """The weights of a run.

    Raises:
        UserError: there are none; the message lists the experiments that have been trained.
    """
    path = layout.weights(experiment, split, seed)
    if not path.is_file():
        refuse_imported(experiment)
        for metrics in layout.evaluated(experiment, split, seed):
            # NAME/SPLIT-SEED of each, which may differ in the seed alone.
            found = read_metrics(metrics)
            members = [member.replace("-", "/").split("/") for member in found.get("members", [])]
            if members:
                how = " --average logits" if found.get("average") == "logits" else ""
                raise UserError(
                    f"{experiment} is an ensemble and has no weights of its own. Its members are averaged by `predict "
                    f"VIDEO --weights {' '.join(str(layout.weights(*member)) for member in members)}{how}`."
                )
        raise UserError(
            f"{path} is missing: {experiment} {split}-{seed} has not been trained. "
            f"Trained below {layout.root}: {', '.join(layout.trained()) or 'none'}."
        )
    return path


def _probe(video: Path) -> Probe:
    """What the manifest would find in a file; of a damaged one that has frames, the damage is said.

    Raises:
        UserError: the manifest would reject it, whatever ``on_decode_error`` says; the message is its reason.
    """
    if not is_utf8(str(video)):
        raise UserError(f"{printable(str(video))} cannot be used: its name is not UTF-8; rename it.")
    probe = probe_alone(video.resolve(), PROBE_SECONDS)
    if not probe.problem:
        return probe
    if not probe.usable:
        raise UserError(f"{video} cannot be used: {probe.problem}.")
    print(f"{video}: {probe.problem}. The frames that decode are used.", file=sys.stderr)
    return probe


def _extract(
    video: Path, specification: TrainedNetwork, frames: FrameFormat, folder: Path, num_threads: int
) -> ClipIndex:
    """Make a video's frames, and its motion if the network sees it; returns an index of one row."""
    probe = _probe(video)
    # As the manifest writes it.
    listed = {"id": VIDEO, "path": str(video.resolve()), "stream": probe.stream, "num_frames": probe.num_frames}
    listed |= {"fps": probe.fps, "late": probe.late}
    write_shard_list(folder / "list.json", "predict", "list", [listed])
    frames_path = folder / "frames.h5"
    frames_specification = FramesSpecification(
        dataset="predict",
        frame_format="predict",
        frames=frames,
        # Use the frames that decode, even if the video is damaged.
        on_decode_error="keep",
    )
    # It says which ffmpeg is used, once.
    ffmpeg_executable()
    # Its progress is that of a shard, and here a shard is one video.
    with quiet():
        extract_frames(frames_specification, folder / "list.json", frames_path, num_threads)
    shard = Shard(frames_path)
    if VIDEO in shard.rejected:
        raise UserError(f"{video} cannot be used: {shard.rejected[VIDEO]}.")
    shard.close()
    return _index(frames_path, specification, str(video), num_threads)


def _index(frames_path: Path, specification: TrainedNetwork, name: str, num_threads: int) -> ClipIndex:
    """An index of the one video in a shard; its motion is made beside the frames if the network sees or predicts it."""
    motion_path = frames_path.with_name("motion.h5")
    shard = Shard(frames_path)
    bound = 0.0
    sees_flow = "flow" in judged_modalities(specification.config.task or TASK.name, specification.config.modality)
    if sees_flow:
        kind = specification.config.motion
        if kind is None:
            raise UserError(
                f"{specification.name} sees flow, but its weights do not say of which kind; train it again."
            )
        motion_specification = MotionSpecification(
            dataset="predict",
            frame_format="predict",
            motion="predict",
            motion_kind=kind,
            device=specification.device.type,
        )
        with quiet():
            extract_motion(motion_specification, frames_path, motion_path, num_threads)
        motion = Shard(motion_path)
        if VIDEO in motion.rejected:
            raise UserError(f"{name}: no flow can be computed: {motion.rejected[VIDEO]}.")
        bound = kind.bound
        motion.close()
    row = shard.videos[shard.index[VIDEO]]
    shard.close()
    return ClipIndex(
        classes=(),
        ids=Texts.of([VIDEO]),
        labels=Labels.of([()]),
        shards=np.zeros(1, dtype=np.int32),
        frames_first=np.zeros(1, dtype=np.int64),
        motion_first=np.zeros(1, dtype=np.int64) if sees_flow else None,
        video_frames=np.array([row.num_frames], dtype=np.int64),
        heights=np.array([row.height], dtype=np.int32),
        widths=np.array([row.width], dtype=np.int32),
        fps=np.array([row.fps]),
        frames_paths=(frames_path,),
        motion_paths=(motion_path,) if sees_flow else (),
        motion_bound=bound,
        digest="",
    )


def _write_frames(frames: np.ndarray, fps: float, path: Path) -> None:
    """Write frames, uint8 (T, H, W, 3), as a lossless video, so that they take the way of any file.

    Raises:
        UserError: the array is no video.
    """
    if frames.dtype != np.uint8 or frames.ndim != 4 or frames.shape[-1] != 3 or 0 in frames.shape:
        raise UserError(f"frames are uint8 (T, H, W, 3); these are {frames.dtype} {frames.shape}.")
    height, width = frames.shape[1:3]
    command = [str(ffmpeg_executable()), "-nostdin", "-v", "error", "-y", "-f", "rawvideo", "-pix_fmt", "rgb24"]
    command += ["-video_size", f"{width}x{height}", "-framerate", str(fps), "-i", "pipe:0"]
    command += ["-codec:v", "ffv1", "-pix_fmt", "bgr0", str(path)]
    result = subprocess.run(command, input=np.ascontiguousarray(frames).tobytes(), capture_output=True, check=False)
    if result.returncode != 0:
        raise UserError(f"{command[0]} could not store the frames: {result.stderr.decode(errors='replace').strip()}")


def array_rate(specification: TrainedNetwork, frames: FrameFormat, given: float | None) -> float:
    """Frames per second of an array: as given, else the rate that the network expects of frames.

    Raises:
        UserError: the given rate is none.
    """
    if given is not None and not given > 0:
        raise UserError(f"fps is {given}; give more than 0.")
    wanted = (given, frames.fps, specification.sampling.fps)
    return next((rate for rate in wanted if rate is not None), DEFAULT_RATE)


@contextmanager
def indexed(
    video: str | Path | np.ndarray,
    specification: TrainedNetwork,
    frames: FrameFormat,
    num_threads: int,
    fps: float | None = None,
) -> Iterator[ClipIndex]:
    """A video, as its training's stages store it, in a folder that is removed afterwards: an index of one row.

    Args:
        video: a file that ffmpeg decodes, or frames, uint8 (T, H, W, 3).
        specification: of the training whose network shall see it.
        frames: how the training's frames were stored.
        num_threads: for decoding and flow.
        fps: of an array of frames; None: the rate at which its training's frames were stored, or else
            that at which its recipe counts strides, or else 25. A file says its own.

    Raises:
        UserError: the video cannot be read.
    """
    with tempfile.TemporaryDirectory(prefix="predict-") as name:
        folder = Path(name)
        if isinstance(video, np.ndarray):
            path = folder / "frames.mkv"
            _write_frames(video, array_rate(specification, frames, fps), path)
        elif not isinstance(video, str | os.PathLike):
            raise UserError(
                f"a video is the path of a file, or its frames in one numpy array, uint8 (T, H, W, 3); this is a "
                f"{type(video).__name__}."
            )
        else:
            path = Path(video)
            if not path.exists() or path.is_dir():
                raise UserError(f"{path}: there is no such file.")
        yield _extract(path, specification, frames, folder, num_threads)


@contextmanager
def indexed_frames(
    jpegs: Sequence[bytes],
    height: int,
    width: int,
    fps: float,
    specification: TrainedNetwork,
    frames: FrameFormat,
    num_threads: int,
) -> Iterator[ClipIndex]:
    """Frames that are encoded already, as a video of its own: an index of one row, in a folder that is removed.

    Args:
        jpegs: the frames as ``frames`` stores them.
        height: of each, pixels.
        width: of each, pixels.
        fps: of the stored frames.
        specification: of the training whose network shall see them.
        frames: how the training's frames were stored.
        num_threads: for flow.
    """
    with tempfile.TemporaryDirectory(prefix="predict-") as name:
        path = Path(name) / "frames.h5"
        parameters = {"frames": frames.model_dump(mode="json")}
        record = {"stage": "extract_frames", "digest": VIDEO, "parameters": parameters, "inputs": {}, "versions": {}}
        with ShardPart(path, VIDEO) as part:
            part.append(VIDEO, jpegs, height, width, fps)
            part.finish(record, [VIDEO])
        yield _index(path, specification, "the stream", num_threads)


def clip_outputs(trained: TrainedNetwork, index: ClipIndex, protocol: Protocol, forward: Forward) -> torch.Tensor:
    """What ``forward`` gives for the clips of the first video of an index, (num_clips, …) on the CPU."""
    specification = trained
    clips = ProtocolClips(index, protocol, specification.sampling, streams(specification.config.modality))
    (found,) = video_outputs(clips, trained.computed(forward), trained.device)
    return torch.stack(list(found.outputs))


def clip_features(trained: TrainedNetwork, index: ClipIndex, protocol: Protocol, endpoint: str) -> torch.Tensor:
    """The activation at an endpoint for the clips of the first video of an index, float32 (num_clips, …)."""

    def forward(batch: dict[str, torch.Tensor]) -> torch.Tensor:
        clip_BCTHW = seen_clip(batch, trained.config.modality)
        found: torch.Tensor = trained.network.forward_features(clip_BCTHW, [endpoint])[endpoint]  # type: ignore[operator]
        return found.float().cpu()

    return clip_outputs(trained, index, protocol, forward)


def clip_probabilities(trained: TrainedNetwork, index: ClipIndex, protocol: Protocol) -> np.ndarray:
    """Softmax for the clips of the first video of an index, float64 (num_clips, num_classes).

    Raises:
        UserError: the network was not trained to tell classes.
    """
    objective = trained.config
    if objective.task != TASK.name:
        raise UserError(
            f"{trained.name} was not trained to tell classes: take "
            "the experiment that it starts from, or one that fine-tunes it."
        )
    forward = TASK.forward(trained.network, trained.config.modality)
    return softmax(clip_outputs(trained, index, protocol, forward).numpy())

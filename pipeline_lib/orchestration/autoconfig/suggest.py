"""Heuristics that suggest a configuration for a user's dataset from its statistics.

``init`` writes the rationale next to each value. The heuristics scale the demo recipe and the papers' fine-tuning
recipes to the dataset and the machine. They give a working starting point, not a tuned one.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from pipeline_lib.config.errors import nearest, parsed
from pipeline_lib.config.experiments import IMAGENET, RANDOM
from pipeline_lib.data.loading.class_names import as_words
from pipeline_lib.models.pretrained.sources import SOURCES
from pipeline_lib.models.registry import INCEPTION, NETWORKS
from pipeline_lib.orchestration.autoconfig.scan import DatasetScan, VideoStats
from pipeline_lib.orchestration.plan import shards_for
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import cores

TEACHERS = {"flow": "tvl1", "tvl1": "tvl1", "farneback": "farneback", "raft": "raft"}
"""Maps each teacher choice to its motion method."""
SIZES = ((256, 224), (128, 112), (64, 56))
"""Pairs of stored short side and crop size, in pixels."""
RATES = (30.0, 25.0, 24.0, 20.0, 15.0, 12.5, 12.0, 10.0, 8.0, 5.0)
BOUNDS = (4.0, 8.0, 12.0, 20.0, 30.0, 40.0)
PROTOCOLS = ((1.5, "one_clip", 1), (3.0, "two_clips", 2), (7.0, "five_clips", 5), (np.inf, "ten_clips", 10))
MANY_CORES = 16
MAX_SUGGESTED_BATCH_SIZE = 24
MIN_SUGGESTED_BATCH_SIZE = 4
"""Minimum batch size for usable BatchNorm statistics."""
BASE_MICRO_BATCH_SIZE = 6
"""GPU micro-batch size for 64×224×224 clips, as in S3D-G and D3D. It needs about 5 GB."""
MANY_VIDEOS = 10_000
"""Smaller datasets are fully decoded up front to detect corrupt files early."""
WHOLE_SECONDS = 12.0
"""Videos up to this duration are assumed to be trimmed to one action and are sampled in segments."""
CLIP_SECONDS = 2.56
"""Target clip duration: 64 frames at 25 fps, as in S3D-G and D3D."""
SIDED = re.compile(r"(?:^|[^a-z])(?:left|right|clockwise|anticlockwise|counterclockwise|cc?w)(?:[^a-z]|$)")


@dataclass(frozen=True)
class Machine:
    """The hardware available for training.

    Attributes:
        num_cores: CPU cores available to this process.
        has_gpu: Whether torch can use a GPU.
    """

    num_cores: int
    has_gpu: bool

    @classmethod
    def here(cls) -> "Machine":
        """Detect the current machine."""
        from pipeline_lib.utils.device import choose_device

        return cls(cores(), choose_device("auto").type == "cuda")

    def __str__(self) -> str:
        return f"{self.num_cores} CPU cores, {'a' if self.has_gpu else 'no'} GPU"


@dataclass(frozen=True)
class Network:
    """A model and its initial weights. ``frames`` and ``side`` are its required clip size, or None for any."""

    name: str
    options: dict[str, Any]
    init_from: str = RANDOM
    frames: int | None = None
    side: int | None = None


@dataclass(frozen=True)
class SuggestedConfig:
    """A suggested configuration. Sizes are in pixels and lengths in stored frames.

    Attributes:
        short_side, fps: Stored frame format. An ``fps`` of None keeps the native frame rate.
        num_frames, spacing, stride, crop: Clip sampling.
        protocol, num_clips: Evaluation protocol and its number of clips.
        motion, flow_magnitude, bound: Flow method, measured flow magnitude and clipping bound.
        batch, steps, epochs, optimizer, lr, lr_batch_size: Recipe. ``lr`` is for a batch size of ``lr_batch_size``.
        gpu_batch_size: GPU micro-batch size, over which BatchNorm statistics are computed.
        num_shards, num_threads: Jobs per stage, and threads for CPU training.
        probe: How the manifest stage validates videos.
        horizontal_flip: Whether a horizontal flip preserves the label.
        student, teacher: The models.
        endpoint, weight: Distillation layer and loss weight.
        reason: Rationale by configuration key, without a final period.
    """

    short_side: int
    fps: float | None
    num_frames: int
    spacing: str
    stride: int
    crop: int
    protocol: str
    num_clips: int
    motion: str
    flow_magnitude: float
    bound: float
    batch: int
    steps: int
    epochs: int
    optimizer: str
    lr: float
    lr_batch_size: int
    gpu_batch_size: int
    num_shards: int
    probe: str
    num_threads: int
    horizontal_flip: str
    student: Network
    teacher: Network
    endpoint: str
    weight: float
    reason: dict[str, str] = field(default_factory=dict)


def networks_for(init_from: str, machine: Machine) -> tuple[Network, Network]:
    """Choose the student and teacher models for the given initial weights.

    Args:
        init_from: ``random``, ``imagenet``, or pretrained video weights such as ``torchvision/s3d``.
        machine: Without a GPU, an ``s3dg_slim`` that is trained from scratch gets a width multiplier of 0.25.

    Raises:
        UserError: If ``init_from`` is none of these.
    """
    narrow = {} if machine.has_gpu else {"depth_multiplier": 0.25}
    if init_from == RANDOM:
        network = Network("s3dg_slim", narrow | {"temporal_init": "random"})
        return network, network
    if init_from == IMAGENET:
        network = Network("s3dg_slim", {}, IMAGENET)
        return network, network
    valid = [RANDOM, IMAGENET, *(name for name, source in SOURCES.items() if not source.two_dimensional)]
    name = init_from.removeprefix("imported/")
    if name not in valid:
        raise UserError(
            f"--init-from {init_from}: there are no such weights to start from. {nearest(init_from, valid)}"
        )
    source = SOURCES[name]
    entry = NETWORKS[source.model]
    options = parsed(entry.options_model, entry.options | dict(source.options or {}), "model.options")
    student = Network(source.model, dict(source.options or {}), name, options.clip_frames, options.clip_side)
    # Pretrained video weights are RGB-only, so the flow teacher trains from scratch.
    teacher = (
        Network(source.model, student.options)
        if entry.module == INCEPTION
        else Network("s3dg_slim", narrow | {"temporal_init": "random"})
    )
    return student, teacher


def frame_size(measured: VideoStats, student: Network, machine: Machine) -> tuple[int, int, str]:
    """Return the short side of the stored frames, the crop size and the rationale."""
    low_side = int(np.quantile(measured.short_sides, 0.1))
    if student.side is not None:
        return -(-student.side * 8 // 7), student.side, f"{student.name} takes clips of {student.side} pixels alone"
    fitting = [size for size in SIZES if size[1] <= low_side] or [SIZES[-1]]
    if machine.has_gpu:
        return *fitting[0], f"The largest of 256, 128 and 64 that nine of ten videos fill (theirs: {low_side} or more)"
    preferred = SIZES[1] if machine.num_cores >= MANY_CORES or student.init_from != RANDOM else SIZES[2]
    side, crop = preferred if preferred in fitting else fitting[0]
    return side, crop, f"The videos have {low_side} or more; without a GPU small frames train in minutes. 128 sees more"


def stored_rate(measured: VideoStats) -> tuple[float | None, str]:
    """Return the frame rate of the stored frames (None for native) and the rationale."""
    low, high = np.quantile(measured.rates, [0.1, 0.9])
    if high <= 1.05 * low:
        if low < 45:
            return None, f"Null keeps each video's own rate; all have about {low:.3g}"
        half = low / 2
        return float(round(half)), f"Half of the videos' {low:.3g}: neighboring frames hardly differ"
    fps = next((candidate for candidate in RATES if candidate <= low * 1.01), RATES[-1])
    return fps, f"The videos have {low:.3g} to {high:.3g}: one that nearly all reach, so that no frame is stored twice"


def clip_length(frames: np.ndarray, rate: float, student: Network, machine: Machine) -> tuple[int, str, int, str]:
    """Return the clip's number of frames, spacing and stride, and the rationale.

    Args:
        frames: Number of stored frames in each measured video.
        rate: Frame rate of the stored frames.
        student: The model, which may require a fixed clip length.
        machine: Without a GPU, clips have at most 16 frames unless the model requires more.
    """
    short = int(np.quantile(frames, 0.25))
    max_length = 64 if machine.has_gpu else 16
    length = student.frames or next((n for n in (64, 32, 16) if n <= min(max_length, short)), 8)
    if float(np.quantile(frames, 0.9)) <= WHOLE_SECONDS * rate:
        reason = (
            f"{length} frames from equal parts of the whole video: nine of ten last {WHOLE_SECONDS:.0f} seconds at most"
        )
        return length, "segments", 1, reason
    span = min(short, round(CLIP_SECONDS * rate))
    stride = max(1, min(4, span // length))
    reason = f"One stored frame in {stride}, so that a clip spans {length * stride}" if stride > 1 else "Frame by frame"
    return length, "stride", stride, f"{reason}; three of four videos have {short} stored frames or more"


def recipe_size(num_train: int, student: Network) -> tuple[int, int, int, str, float, int]:
    """Return the batch size, steps, epochs, optimizer, learning rate and its reference batch size."""
    batch = max(1, min(MAX_SUGGESTED_BATCH_SIZE, max(MIN_SUGGESTED_BATCH_SIZE, num_train // 4 // 2 * 2), num_train))
    epochs = 60 if num_train < 1000 else 30 if num_train < 10_000 else 15
    # The demo's settings: AdamW gets small models off the plateau where SGD stalls (docs/claim_trainings.md).
    optimizer, lr, base_batch_size = "adamw", 0.002, 24
    if student.init_from != RANDOM:
        # Fine-tuning needs fewer epochs. S3D-G (section 5.2) fine-tunes with lr 0.01 at batch size 48.
        epochs, optimizer, lr, base_batch_size = max(10, epochs // 2), "sgd", 0.01, 48
    return batch, max(60, round(epochs * num_train / batch)), epochs, optimizer, lr, base_batch_size


def suggest_micro_batch_size(batch: int, num_frames: int, crop: int, has_small_maps: bool) -> int:
    """Return the GPU micro-batch size that splits ``batch`` evenly into as few passes as fit in memory.

    Args:
        batch: Global batch size.
        num_frames: Frames per clip.
        crop: Crop size in pixels.
        has_small_maps: Whether both models are in the S3D-G family. Others need several times the activation memory.
    """
    capacity = BASE_MICRO_BATCH_SIZE
    if has_small_maps:
        capacity = max(capacity, capacity * 64 * 224**2 // (num_frames * crop**2))
    return -(-batch // -(-batch // capacity))


def motion_bound(seen: float) -> float:
    """Return the smallest of ``BOUNDS`` with 25% headroom over the measured flow ``seen``, or the largest."""
    return next((bound for bound in BOUNDS if bound >= 1.25 * seen), BOUNDS[-1])


def propose(
    own: DatasetScan,
    measured: VideoStats,
    flow_magnitude: Callable[[int, float | None], float],
    teacher: str,
    init_from: str,
    machine: Machine,
) -> SuggestedConfig:
    """Suggest a complete configuration.

    Args:
        own: The scanned dataset.
        measured: Statistics of a sample of its videos.
        flow_magnitude: Returns the flow magnitude in pixels, given the stored frames' short side and frame rate.
        teacher: A key of ``TEACHERS``.
        init_from: Initial weights of the student.
        machine: The training hardware.

    Raises:
        UserError: If ``init_from`` is unknown.
    """
    student, flow_network = networks_for(init_from, machine)
    short_side, crop, size_reason = frame_size(measured, student, machine)
    fps, fps_reason = stored_rate(measured)
    magnitude = flow_magnitude(short_side, fps)
    frame_rates = measured.rates if fps is None else np.full(len(measured.rates), fps)
    frames = measured.seconds * frame_rates
    num_frames, spacing, stride, clip_reason = clip_length(frames, float(np.median(frame_rates)), student, machine)
    clips = 1.0 if spacing == "segments" else float(np.median(frames)) / (num_frames * stride)
    protocol, num_clips = next((name, count) for limit, name, count in PROTOCOLS if clips <= limit)
    batch, steps, epochs, optimizer, lr, lr_batch_size = recipe_size(own.count("train"), student)
    sided = [name for name in own.classes if SIDED.search(as_words(name))]
    both_inception = NETWORKS[student.name].module == NETWORKS[flow_network.name].module == INCEPTION
    return SuggestedConfig(
        short_side=short_side,
        fps=fps,
        num_frames=num_frames,
        spacing=spacing,
        stride=stride,
        crop=crop,
        protocol=protocol,
        num_clips=num_clips,
        motion=TEACHERS[teacher],
        flow_magnitude=magnitude,
        bound=motion_bound(magnitude),
        batch=batch,
        steps=steps,
        epochs=epochs,
        optimizer=optimizer,
        lr=lr,
        lr_batch_size=lr_batch_size,
        gpu_batch_size=suggest_micro_batch_size(batch, num_frames, crop, both_inception),
        num_shards=shards_for(len(own.videos)),
        probe="decode" if len(own.videos) < MANY_VIDEOS else "headers",
        num_threads=max(1, machine.num_cores // 2),
        horizontal_flip="forbidden" if sided else "allowed",
        student=student,
        teacher=flow_network,
        endpoint="Mixed_4f" if both_inception else "logits",
        weight=100.0 if both_inception else 1.0,
        reason={
            "short_side": size_reason,
            "fps": fps_reason,
            "num_frames": clip_reason,
            "protocol": f"a video of median length holds {clips:.1f} clips",
            "horizontal_flip": f"The class {sided[0]!r} names a side, and a mirrored clip would belong to another class"
            if sided
            else "Write forbidden if a mirrored clip belongs to another class",
        },
    )

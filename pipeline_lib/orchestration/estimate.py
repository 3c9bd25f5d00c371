"""Estimate a target's jobs, disk space, CPU hours and GPU hours per stage, and what its trainings ask of a node.

The amount of work comes from the configuration, the annotations and any existing manifests. Training time is derived
from the model's MACs. GPU throughput comes from ``flowdistill doctor`` if it has been measured, and from the GPU's
memory bandwidth otherwise.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple, Self

from pipeline_lib.artifacts.checksums import read_checked_json
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.data import MissingDataError, Motion, missing_data
from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.models import ModelConfig
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.proposals import PersonDetector, TorchvisionDetector
from pipeline_lib.config.registry import streams
from pipeline_lib.config.root import Hardware
from pipeline_lib.config.training import Recipe
from pipeline_lib.datasets.annotation_files import annotation_paths, read_listing
from pipeline_lib.datasets.matching import apply_filter
from pipeline_lib.datasets.schema import all_keyframes
from pipeline_lib.loading.samples import loaded_modalities, returned_frames, sample_bytes, sample_reads
from pipeline_lib.loading.sampling import StoredVideo, whole_length
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.runtime.profiles import ClusterResources, find_profile_file, open_profile
from pipeline_lib.planning.placement import GpuLimit, Placement
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.synthetic.videos import KEYFRAME_GAP
from pipeline_lib.utils.cpu import cores as cores_here
from pipeline_lib.utils.errors import UserError, counted
from pipeline_lib.utils.gpu import CORES_PER_GPU, GpuStatus, gpu_status, usable_gpus
from pipeline_lib.utils.suggestions import suggest

PROBED_PER_CORE = 600.0
"""Probing throughput in 340×256 frames per second per core, measured on a server CPU."""
OPENED_PER_CORE = 250.0
"""Header-only probing throughput in videos per second per core, on the same CPU."""
FRAMES_PER_CORE = 250.0
"""Extraction throughput (decode, resize, JPEG encode) in 340×256 frames per second per core, on the same CPU."""
GIGAFLOPS_PER_CORE = 20.0
"""Achieved training GFLOP/s of one 2.4 GHz core, measured with narrow models on EgoGestAR."""
EVAL_GIGAFLOPS_PER_CORE = 55.0
"""Achieved inference GFLOP/s of one 2.0 GHz core, measured with I3D on Kinetics."""
TRAINED_FRAMES_PER_CORE = 1800.0
"""Frames per second that a core trains on, apart from the MACs. This limits small networks (measured at 48×48)."""
STARTUP_SECONDS = 8.0
"""The CPU time that a job spends on imports and on opening its inputs."""
CPU_TIME_RANGE = (0.5, 1.4)
"""The time that we assume for a fast and for a slow CPU, relative to the rates above."""
BYTES_PER_PIXEL = 0.15
"""Size of an RGB JPEG at quality 75, measured on Kinetics. Most kinds of motion need as much for each channel."""
MOTION_BYTES_PER_PIXEL = {"tvl1": 0.055, "raft": 0.055, "farneback": 0.09, "flow_edges": 0.37}
"""The other kinds, measured on Kinetics at quality 95. RAFT is assumed to equal TV-L1, also as the source of edges."""
ASPECT = 4 / 3
FPS = 25.0
RANK_GIGABYTES = 4.0
"""Host memory that we assume for a training process with PyTorch and the CUDA libraries, apart from its batches."""
WORKER_GIGABYTES = 0.15
"""Host memory that we assume for a loader worker apart from its batches. It shares most pages with its parent."""


@dataclass(frozen=True)
class Speeds:
    """The throughput of a machine with GPUs.

    Attributes:
        gpu_teraflops: Achieved training TFLOP/s of one GPU in eager mode (1 MAC = 2 FLOPs).
        gpu_pairs: TV-L1 throughput of one GPU, in 340×256 frame pairs per second.
        core_frames: RGB or flow frames of 256×256 pixels that one loader worker decodes per second.
    """

    gpu_teraflops: float
    gpu_pairs: float
    core_frames: float = math.inf


GPU_RANGE = (
    Speeds(55.0, 1400.0, core_frames=2250.0),
    Speeds(30.0, 360.0, core_frames=1500.0),
)
"""An optimistic and a pessimistic throughput. The GPU figures come from a roofline model and were not measured.

The first entry is an H100 that reaches 50% of the roofline for D3D and 70% for TV-L1. The second is an A100 that
reaches 33% and 50%. S3D-G is limited by memory bandwidth, so both are far below the peak TFLOP/s. In eager mode, the
host needs at least 54 ms to launch the kernels for 6 clips, which limits the H100 further. The data loader takes 57 to
85 ms per clip of RGB and flow, depending on the CPU and on whether frames have to be resized.
"""
MIN_PASS_SECONDS = 0.01
"""The time that we assume for launching the kernels of a micro-batch, however small the network is."""
A100_BANDWIDTH = 2039.0
"""Memory bandwidth of an A100 80GB SXM in GB/s. For a GPU with less, ``GPU_RANGE`` is reduced in proportion."""


@dataclass
class StageCost:
    """Estimated cost of one stage. Hours are core-hours and GPU-hours, or None if they are unknown.

    Only a training has a ``recipe``, the ``read_gigabytes`` that all its jobs read from the shards in
    ``read_requests``, and the ``sample_bytes`` of one decoded sample in each modality.
    """

    stage: str
    what: str
    jobs: int
    gigabytes: float = 0.0
    cpu_hours: float | None = 0.0
    gpu_hours: float | None = 0.0
    basis: str = ""
    rule: str = ""
    recipe: Recipe | None = None
    read_gigabytes: float = 0.0
    read_requests: float = 0.0
    sample_bytes: Mapping[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class DatasetSize:
    """The size of a dataset, and the ``basis`` on which it was counted.

    Attributes:
        keyframes: Mean number of keyframes per video, for detection.
        mean_seconds: Mean duration of a video or segment, if it is known.
        source_seconds: Total duration of the files that the segments are cut from, each up to its last segment.
    """

    videos: int
    train: int
    basis: str
    keyframes: float = 0.0
    mean_seconds: float | None = None
    source_seconds: float = 0.0


def dataset_size(plan: Plan, dataset: str) -> DatasetSize:
    """Count a dataset's videos from its manifest if that is up to date, or else from its configuration or lists."""
    synthetic = plan.configuration.datasets[dataset].synthetic
    path = plan.layout.summary(dataset)
    if path.exists() and not _is_stale(plan, path, path.stat().st_mtime_ns):
        summary = read_summary(path)
        videos = summary.status.get("accepted", 0)
        train = summary.subsets.get("subset_1", {}).get("train", {}).get("accepted", videos)
        keyframes = sum(summary.keyframes.values()) / max(1, videos)
        return DatasetSize(videos, train, "the manifest", keyframes, summary.mean_seconds)
    if synthetic is not None:
        videos = synthetic.num_train + synthetic.num_validation
        return DatasetSize(videos, synthetic.num_train, "the configuration", synthetic.num_frames / KEYFRAME_GAP)
    return _listed_size(plan, dataset)


@cache
def _is_stale(plan: Plan, summary: Path, _modification_time: int) -> bool:
    """Return whether a manifest describes other lists or videos than the configured ones, such as an earlier sample."""
    reruns = Reruns(plan, ignores_moves=True)
    try:
        decision = reruns.decide(reruns.jobs.name(summary))
    except MissingDataError:
        # The lists can be counted before their videos arrive. Without the lists, the manifest is all that we know.
        lists = annotation_paths(plan.configuration.datasets[summary.parent.name]).values()
        return bool(lists) and all(path.exists() for path in lists)
    return decision.action == "run" and bool(decision.state.description)


@cache
def _listed_size(plan: Plan, dataset: str) -> DatasetSize:
    """Count a dataset's videos from its annotations, before its manifest is built."""
    datasets = plan.configuration.datasets
    config = datasets[dataset]
    # Only the annotations are required, so that costs can be estimated before the videos are downloaded.
    without_videos = config.model_copy(update={"videos": [], "replacements": [], "probe": "none"})
    problems = missing_data(dataset, without_videos if annotation_paths(config) else config)
    if problems:
        raise UserError(f"The videos cannot be counted without their annotations. {problems[0]}")

    listing = read_listing(config)
    videos = apply_filter(listing.videos, datasets[config.subset_of].filter) if config.subset_of else listing.videos
    videos = apply_filter(videos, config.filter)

    durations = []
    ends: dict[str, float] = {}
    if config.format == "table":
        for video in videos:
            if video.start is not None and video.end is not None:
                durations.append(video.end - video.start)
                ends[video.names[0]] = max(video.end, ends.get(video.names[0], 0.0))

    return DatasetSize(
        videos=len(videos),
        train=sum(video.subsets[0] == "train" for video in videos),
        basis="the lists" if annotation_paths(config) else "the folders",
        keyframes=len(all_keyframes(listing)) / max(1, len(listing.videos)),
        mean_seconds=sum(durations) / len(durations) if durations else None,
        source_seconds=sum(ends.values()),
    )


def _stored_fps(plan: Plan, dataset: str, frame_format: str) -> float:
    config = plan.configuration.datasets[dataset]
    return plan.configuration.frame_formats[frame_format].fps or config.fps or config.format_entry.fps or FPS


def _stored_size(plan: Plan, frame_format: str) -> tuple[int, float]:
    """Return the typical (height, width) of a frame format's frames."""
    config = plan.configuration.frame_formats[frame_format]
    return config.short_side, config.short_side * (1 if config.square else ASPECT)


def _bytes_per_pixel(motion: Motion | None) -> float:
    """Return the stored size of a pixel with all its channels, for a kind of motion or else for RGB."""
    if motion is None:
        return BYTES_PER_PIXEL
    # `compress` keeps small motions that would otherwise be rounded away.
    factor = 1.8 if motion.compress else 1.0
    return factor * len(motion.channels) * MOTION_BYTES_PER_PIXEL.get(motion.method, BYTES_PER_PIXEL)


def frames_per_video(plan: Plan, dataset: str, frame_format: str) -> float:
    """Estimate the mean number of stored frames per video.

    Args:
        plan: The plan that defines the dataset and the frame format.
        dataset: A key of ``datasets``. If the durations are unknown, a typical duration for its format is assumed.
        frame_format: A key of ``frame_formats``, which sets the frame rate.
    """
    config = plan.configuration.datasets[dataset]
    if config.synthetic is not None:
        return config.synthetic.num_frames
    seconds = dataset_size(plan, dataset).mean_seconds or config.format_entry.seconds_per_video
    return min(seconds, config.max_seconds or math.inf) * _stored_fps(plan, dataset, frame_format)


def required_trainings(replicates: Iterable[Replicate]) -> list[Replicate]:
    """Return the replicates that ``replicates`` need, including themselves, in dependency order."""
    ordered: list[Replicate] = []
    for replicate in replicates:
        ordered += [*required_trainings(replicate.sources), replicate]
    return [replicate for replicate in dict.fromkeys(ordered) if isinstance(replicate.entry, Experiment)]


def workload(plan: Plan, target: str, speeds: Speeds | None = None) -> list[StageCost]:
    """Estimate the time and disk space of each stage of a target, in the order in which they run.

    Args:
        plan: The plan that defines the target.
        target: The name of the target. Training jobs that its experiments depend on are included.
        speeds: The throughput of a GPU, or None to estimate for CPUs.
    """
    return _workload(plan, plan.experiments_of(target), speeds)


def _workload(plan: Plan, names: Sequence[str], speeds: Speeds | None) -> list[StageCost]:
    replicates = required_trainings(plan.replicates(*names))
    motions: dict[tuple[str, str], set[str]] = {}
    frame_formats: dict[str, set[str]] = {}
    for replicate in replicates:
        dataset = replicate.shard_owner
        frame_format = replicate.trained.frame_format
        # A dataset with `subset_of` reuses the rows of its parent's manifest.
        frame_formats.setdefault(plan.configuration.datasets[dataset].subset_of or dataset, set()).add(frame_format)
        motion_names = motions.setdefault((dataset, frame_format), set())
        if replicate.reads_motion:
            motion_names.add(str(replicate.motion))

    stages = [_manifest(plan, dataset, formats) for dataset, formats in frame_formats.items()]
    for (dataset, frame_format), motion_names in motions.items():
        stages += _extraction(plan, dataset, frame_format, sorted(motion_names), speeds)
    detectors = (
        (replicate.shard_owner, replicate.trained.frame_format, name)
        for replicate in replicates
        for name in _detectors(replicate)
    )
    stages += [_person_detection(plan, *key, speeds) for key in dict.fromkeys(detectors)]

    # Replicates of one experiment differ only in seed and split, so they cost the same.
    counts = Counter(replicate.experiment for replicate in replicates)
    examples = {replicate.experiment: replicate for replicate in replicates}
    stages += [training_cost(plan, replicate, counts[name], speeds) for name, replicate in examples.items()]
    for name, replicate in examples.items():
        if name in names and (replicate.trained.protocols or replicate.trained.retrieval):
            stages.append(_evaluation(plan, replicate, counts[name], speeds))
    return stages


def _manifest(plan: Plan, dataset: str, frame_formats: Iterable[str]) -> StageCost:
    size = dataset_size(plan, dataset)
    # Probing decodes the whole source videos, not only the segments.
    frames = size.source_seconds * FPS or size.videos * max(frames_per_video(plan, dataset, f) for f in frame_formats)
    seconds = {"decode": frames / PROBED_PER_CORE, "headers": size.videos / OPENED_PER_CORE, "none": 0.0}
    hours = seconds[plan.configuration.datasets[dataset].probe] / 3600
    basis = f"{size.videos:,} videos by {size.basis}"
    return StageCost("manifest", dataset, 1, cpu_hours=hours, basis=basis, rule="manifest")


def _extraction(
    plan: Plan, dataset: str, frame_format: str, motions: list[str], speeds: Speeds | None
) -> list[StageCost]:
    """Estimate the cost of extracting one frame format and each motion that is computed from it."""
    size = dataset_size(plan, dataset)
    length = frames_per_video(plan, dataset, frame_format)
    shards = plan.configuration.datasets[dataset].shards
    pixels = math.prod(_stored_size(plan, frame_format))
    # The measured rates are for frames of 340×256 pixels.
    scale = pixels / (340 * 256)

    label = f"{dataset}/{frame_format}"
    frames = size.videos * length
    hours = frames * scale / FRAMES_PER_CORE / 3600
    basis = f"{frames:,.0f} frames"
    if plan.configuration.datasets[dataset].synthetic is None and not size.mean_seconds:
        basis += f", assuming {length / _stored_fps(plan, dataset, frame_format):g} s per video"
    gigabytes = frames * pixels * BYTES_PER_PIXEL / 1e9
    stages = [StageCost("frames", label, shards, gigabytes, hours, 0.0, basis, "extract_frames")]

    first_of_flow: dict[str, str] = {}
    for name in motions:
        motion = plan.configuration.motions[name]
        pairs = (size.train if motion.training_videos_only else size.videos) * length
        stage = StageCost("motion", f"{label}/{name}", shards, pairs * pixels * _bytes_per_pixel(motion) / 1e9)
        stage.basis = f"{pairs:,.0f} pairs"
        stage.rule = "extract_motion" if motion.uses_gpu else "extract_motion_on_cpu"
        core_hours = pairs * scale / min(method.pairs_per_core for method in motion.methods) / 3600
        first = name if motion.flow is None else first_of_flow.setdefault(str(motion.flow), name)
        if first != name:
            stage.basis = f"in one pass with {first}"
        elif speeds and motion.uses_gpu:
            # A GPU is assumed to speed up RAFT as much as TV-L1.
            stage.gpu_hours = core_hours * METHODS["tvl1"].pairs_per_core / speeds.gpu_pairs
        else:
            stage.cpu_hours = core_hours
        stages.append(stage)
    return stages


@cache
def _count_gmacs(model_json: str, num_frames: int, crop: int, in_channels: int, endpoint: str = "logits") -> float:
    from pipeline_lib.report.paper_tables.complexity import count

    model = ModelConfig.model_validate_json(model_json)
    return count(model.name, num_frames, crop, in_channels=in_channels, options=model.options, endpoint=endpoint).gmacs


def _gmacs(replicate: Replicate, endpoint: str = "logits") -> float:
    """Count the GMACs of one forward pass of a replicate's networks on a training clip, up to an endpoint."""
    model = replicate.model.model_dump_json()
    sampling = replicate.recipe.sampling
    image_model = replicate.objective.frame_network
    gmacs = 0.0 if image_model is None else _count_gmacs(image_model.model_dump_json(), 1, sampling.crop, 3)
    for modality in streams(replicate.trained.modality):
        num_frames = sampling.num_frames * (2 if modality == "rgb" and sampling.frame_offset else 1)
        gmacs += _count_gmacs(model, num_frames, sampling.crop, 2 if modality == "flow" else 3, endpoint)
    return gmacs


def _with_hours(stage: StageCost, gmacs: float, speeds: Speeds | None) -> StageCost:
    if speeds:
        stage.gpu_hours = 2 * gmacs / (1000 * speeds.gpu_teraflops) / 3600
    else:
        gigaflops = GIGAFLOPS_PER_CORE if stage.recipe else EVAL_GIGAFLOPS_PER_CORE
        stage.cpu_hours = (stage.cpu_hours or 0.0) + 2 * gmacs / gigaflops / 3600
    return stage


def _detectors(replicate: Replicate) -> list[str]:
    """Return the proposals of ``replicate`` that a person detector has to compute."""
    config = replicate.configuration
    names = [
        replicate.objective.learned_boxes.proposals,
        *(config.protocols[key].proposals for key in replicate.trained.protocols),
    ]
    return [name for name in names if name is not None and isinstance(config.proposals[name], PersonDetector)]


def _person_detection(plan: Plan, dataset: str, frame_format: str, name: str, speeds: Speeds | None) -> StageCost:
    detector = plan.configuration.proposals[name]
    size = dataset_size(plan, dataset)
    keyframes = size.videos * size.keyframes
    shards = plan.configuration.datasets[dataset].shards
    stage = StageCost("proposals", f"{dataset}/{frame_format}/{name}", shards, rule="propose")
    if not isinstance(detector, TorchvisionDetector):
        stage.cpu_hours = stage.gpu_hours = None
        stage.basis = f"{keyframes:,.0f} keyframes; the model's MACs are unknown"
        return stage
    from torchvision.models import get_model_weights

    # torchvision's "_ops" is in GMACs at the model's default image size.
    gmacs = get_model_weights(detector.model)["COCO_V1"].meta["_ops"]
    stage.basis = f"{keyframes:,.0f} keyframes × {gmacs:.1f} GMACs"
    return _with_hours(stage, gmacs * keyframes, speeds)


def _typical_video(plan: Plan, replicate: Replicate) -> StoredVideo:
    """Describe a video of mean length, as the shards of a replicate store it."""
    frame_format = replicate.trained.frame_format
    height, width = _stored_size(plan, frame_format)
    num_frames = max(1, round(frames_per_video(plan, replicate.dataset, frame_format)))
    return StoredVideo(0, num_frames, height, round(width), _stored_fps(plan, replicate.dataset, frame_format))


def training_cost(plan: Plan, replicate: Replicate, num_replicates: int, speeds: Speeds | None) -> StageCost:
    """Estimate the cost of training an experiment. With GPUs, the CPU hours are those of the data loader.

    Args:
        plan: The plan that defines the experiment.
        replicate: One of its replicates.
        num_replicates: How many are trained.
        speeds: The throughput of a GPU, or None to estimate for CPUs.
    """
    spec = replicate.training
    recipe = replicate.recipe
    if recipe.epochs is not None:
        recipe = recipe.in_steps(round(dataset_size(plan, replicate.dataset).train * replicate.trained.train_fraction))
    gmacs = replicate.objective.passes * _gmacs(replicate) + (_gmacs(replicate.teacher) if replicate.teacher else 0.0)
    if recipe.freeze_until is not None and not replicate.objective.is_frozen:
        # The frozen layers have no backward pass, which would cost two forward passes.
        gmacs -= 2 * _gmacs(replicate, recipe.freeze_until)
    num_samples = num_replicates * recipe.num_steps * recipe.global_batch_size

    stage = StageCost("training", replicate.experiment, num_replicates, rule=replicate.rule, recipe=recipe)
    stage.basis = f"{recipe.steps:,} steps × {recipe.global_batch_size} clips × {gmacs:.1f} GMACs"
    stage.sample_bytes = sample_bytes(spec)

    video = _typical_video(plan, replicate)
    pixels = video.height * video.width
    cpu_seconds = 0.0
    for modality in loaded_modalities(spec):
        reads = sample_reads(spec, modality, video)
        num_decoded = num_samples * reads.frames
        stage.read_requests += num_samples * reads.requests
        motion = spec.motion_kind if modality == "flow" else None
        stage.read_gigabytes += num_decoded * pixels * _bytes_per_pixel(motion) / 1e9
        if speeds:
            cpu_seconds += num_decoded * pixels / 256**2 / speeds.core_frames
        else:
            cpu_seconds += num_samples * returned_frames(spec, modality) / TRAINED_FRAMES_PER_CORE
    stage.cpu_hours = cpu_seconds / 3600

    stage = _with_hours(stage, gmacs * num_samples, speeds)
    if stage.gpu_hours:
        num_passes = num_replicates * recipe.num_steps * len(recipe.micro_batch_sizes)
        stage.gpu_hours = max(stage.gpu_hours, num_passes * MIN_PASS_SECONDS / 3600)
    return stage


def _evaluation(plan: Plan, replicate: Replicate, num_replicates: int, speeds: Speeds | None) -> StageCost:
    experiment = replicate.trained
    sampling = replicate.recipe.sampling
    size = dataset_size(plan, replicate.dataset)
    gmacs = 0.0
    basis = f"{size.videos - size.train:,} videos"
    evaluations = [(name, size.videos - size.train) for name in experiment.protocols]
    if experiment.retrieval is not None:
        evaluations.append((experiment.retrieval, size.videos))
    for name, videos in evaluations:
        protocol = replicate.protocol(name)
        area = ((protocol.crop or sampling.crop) / sampling.crop) ** 2
        if replicate.objective.needs_keyframes:
            clips = size.keyframes if protocol.num_clips == "all_frames" else min(size.keyframes, protocol.num_clips)
            basis = f"{clips * videos:,.0f} keyframes of {videos:,} videos"
            height, width = sampling.resize or ((sampling.short_side or (sampling.crop,))[0],) * 2
            area = height * width * (1.0 if sampling.resize else ASPECT) / sampling.crop**2
        elif protocol.num_clips == "all_frames":
            frames = round(frames_per_video(plan, replicate.dataset, experiment.frame_format))
            stride = float(sampling.stride)
            if sampling.fps is not None:
                stride *= _stored_fps(plan, replicate.dataset, experiment.frame_format) / sampling.fps
            clips = whole_length(protocol, sampling.num_frames, stride, frames) / sampling.num_frames
        else:
            clips = protocol.num_clips
        gmacs += _gmacs(replicate) * clips * protocol.num_crops * area * videos
    stage = StageCost(
        "evaluation", replicate.experiment, num_replicates * len(evaluations), rule="evaluate_run", basis=basis
    )
    return _with_hours(stage, num_replicates * gmacs, speeds)


def _rank_gigabytes(tensor_bytes: Sequence[int], num_workers: int) -> float:
    """Estimate the peak host memory of one training process and its loaders, given the size of a batch's tensors."""
    from pipeline_lib.loading.dataset import prefetch_factor
    from pipeline_lib.loading.eval_clips import PIXELS_PER_PASS, ProtocolClips

    def loader_gigabytes(sizes: Sequence[int], prefetch: int) -> float:
        # A prefetched batch has a buffer in its worker's shared memory, and a pinned copy. Two more copies are in use.
        num_prefetched = num_workers * prefetch
        # PyTorch's allocator of pinned memory rounds each size up to a power of two.
        pinned: int = sum(2 ** math.ceil(math.log2(size)) for size in sizes)
        return num_workers * WORKER_GIGABYTES + (num_prefetched * sum(sizes) + (num_prefetched + 2) * pinned) / 1e9

    training = loader_gigabytes(tensor_bytes, prefetch_factor(num_workers, sum(tensor_bytes)))
    # Validation starts a second loader while the first is waiting. It loads only the model's input, one pass at a time.
    pass_bytes = 3 * PIXELS_PER_PASS
    prefetch = prefetch_factor(num_workers, pass_bytes * ProtocolClips.passes_per_read)
    validation = loader_gigabytes([min(tensor_bytes[0], pass_bytes)], prefetch)
    return RANK_GIGABYTES + training + validation


_SHARE_CORES = ("manifest", "extract_frames", "extract_motion", "extract_motion_on_cpu")
"""Rules whose jobs share the machine's cores, each using at most half (``cpu_threads`` in rules/resources.smk)."""


class TrainingNeeds(NamedTuple):
    """What one training job needs. The cores include the main process, and the memory is the peak on each node."""

    cores_per_gpu: int
    host_gigabytes: float
    read_megabytes_per_second: float
    reads_per_second: float


@dataclass(frozen=True)
class Limits:
    """Resource limits for concurrent jobs.

    Attributes:
        jobs: Maximum number of concurrent jobs, or None if only the cores limit it.
        cores: Cores of the local machine, or None on a cluster.
        threads: Cores per job, for the rules that set it.
        gpus: The most that a local training may have, or the resources of a cluster's rules.
        num_gpus: GPUs of the local machine. 0 if it has none, and on a cluster.
        about: Human-readable description of the limits.
    """

    jobs: int | None
    cores: int | None
    threads: Mapping[str, int]
    gpus: GpuLimit | ClusterResources
    num_gpus: int
    about: str

    @classmethod
    def of_machine(cls, cores: int | None, hardware: Hardware) -> Self:
        """Return the limits of the local machine. If it has no GPU, estimates assume one."""
        num_cores = cores or cores_here()
        num_gpus = 0 if hardware.device == "cpu" else len(usable_gpus())
        training_rules = ("train_teacher", "train_baseline", "distill", "pretrain", "finetune")
        threads = dict.fromkeys(training_rules, hardware.num_threads)
        description = f"one machine with {counted(num_cores, 'core')}" + (
            f" and {num_gpus} GPUs" if num_gpus > 1 else ""
        )
        gpus = GpuLimit.of_machine(num_gpus, hardware)
        return cls(None, num_cores, threads, gpus, num_gpus, description)

    @classmethod
    def of_profile(cls, folder: Path) -> Self:
        """Read the limits from a Snakemake profile. Raise ``UserError`` if it is unreadable."""
        with open_profile(folder) as options:
            gpus = ClusterResources.parse(options)
            jobs = options.get("jobs")
            threads = {rule: int(value) for rule, value in (options.get("set_threads") or {}).items()}
        path = find_profile_file(folder)
        if isinstance(jobs, int):
            return cls(jobs, None, threads, gpus, 0, f"{path} ({jobs} jobs at a time)")
        return cls(None, cores_here(), threads, gpus, len(usable_gpus()), f"{path} (no job limit)")

    @property
    def has_cluster_gpus(self) -> bool:
        """Whether jobs are submitted to GPUs."""
        return self.cores is None and isinstance(self.gpus, ClusterResources) and self.gpus.has_gpus

    def placement(self, stage: StageCost) -> Placement:
        """Return the GPUs of each job of a stage, as the workflow requests them. Only a training uses several."""
        if stage.recipe is None or not stage.gpu_hours:
            return Placement(1, 1)
        limit = self.gpus if isinstance(self.gpus, GpuLimit) else self.gpus.limit(stage.rule)
        return limit.place(stage.recipe)

    def threads_per_node(self, stage: StageCost) -> int:
        """Return the cores that each job of a stage requests on each of its nodes."""
        is_shared = self.cores is not None and stage.rule in _SHARE_CORES
        threads = max(1, (self.cores or 1) // max(2, stage.jobs)) if is_shared else 1
        if isinstance(self.gpus, ClusterResources):
            threads = self.gpus.threads(stage.rule, self.placement(stage)) or threads
        return self.threads.get(stage.rule, threads)

    def _num_workers(self, stage: StageCost) -> int:
        """Return the data loader workers that a training job has for each of its GPUs."""
        cores = self.cores or self.threads_per_node(stage)
        return max(1, min(CORES_PER_GPU, cores // self.placement(stage).gpus_per_node) - 1)

    def needs(self, stage: StageCost) -> TrainingNeeds | None:
        """Estimate what one training job needs to keep its GPUs busy, or return None for any other job."""
        if stage.recipe is None or not stage.gpu_hours:
            return None
        placement = self.placement(stage)
        seconds = 3600 * stage.gpu_hours / placement.gpus
        batch_size = stage.recipe.micro_batch_sizes[0]
        if stage.recipe.sync_bn:
            batch_size = math.ceil(batch_size / placement.gpus)
        tensor_bytes = [batch_size * num_bytes for num_bytes in stage.sample_bytes.values()]

        return TrainingNeeds(
            cores_per_gpu=min(CORES_PER_GPU, 1 + math.ceil((stage.cpu_hours or 0.0) / stage.gpu_hours)),
            host_gigabytes=placement.gpus_per_node * _rank_gigabytes(tensor_bytes, self._num_workers(stage)),
            read_megabytes_per_second=1000 * stage.read_gigabytes / seconds,
            reads_per_second=stage.read_requests / seconds,
        )

    def is_starved(self, stage: StageCost) -> bool:
        """Return whether a stage is a training that more data loader workers would speed up."""
        needs = self.needs(stage)
        return needs is not None and 1 + self._num_workers(stage) < needs.cores_per_gpu

    def days(self, stage: StageCost) -> float | None:
        """Estimate the wall-clock days of a stage, or return None if its hours are unknown."""
        if stage.cpu_hours is None or stage.gpu_hours is None:
            return None
        placement = self.placement(stage)
        threads = placement.nodes * self.threads_per_node(stage)

        parallel = stage.jobs
        if self.cores is not None:
            parallel = min(parallel, max(1, self.cores // threads))
        if self.jobs is not None:
            parallel = min(parallel, self.jobs)
        gpus = placement.gpus
        gpu_jobs = parallel if self.jobs is not None else min(stage.jobs, max(1, self.num_gpus // gpus))
        cores: float = parallel * threads
        if stage.gpu_hours:
            cores = min(self.cores or math.inf, self._num_workers(stage) * gpus * gpu_jobs)
        # In GPU jobs the cores load data concurrently, so the slower of the two sets the time.
        return max(stage.cpu_hours / cores, stage.gpu_hours / (gpus * gpu_jobs)) / 24


class SpeedRange(NamedTuple):
    """An optimistic and a pessimistic throughput for ``workload``, and a sentence that says what they assume."""

    bounds: Sequence[Speeds | None]
    assumption: str


_ON_CPU = SpeedRange(
    (None, None), f"This assumes that the jobs run on CPUs, which train at {GIGAFLOPS_PER_CORE:g} GFLOP/s per core."
)


def speed_range(plan: Plan, limits: Limits) -> SpeedRange:
    """Return the throughput that ``flowdistill doctor`` has measured, or else the range that is expected."""
    gpu = gpu_status() if limits.num_gpus else GpuStatus()
    path = plan.layout.speeds()
    measured = read_checked_json(path) if path.exists() else {}
    # The output folder may have been moved, and a hosted notebook may get another GPU each time.
    rates = measured["rates"] if measured and gpu.name in ("", measured["gpu"]) else {}

    device = plan.configuration.hardware.device
    has_gpu = rates or limits.num_gpus or limits.has_cluster_gpus
    if device == "cpu" or (device == "auto" and not has_gpu):
        return _ON_CPU

    scale = min(1.0, gpu.bandwidth / A100_BANDWIDTH) or 1.0
    bounds = []
    for speeds in GPU_RANGE:
        expected = {"gpu_teraflops": scale * speeds.gpu_teraflops, "gpu_pairs": scale * speeds.gpu_pairs}
        bounds.append(replace(speeds, **expected | rates))

    if "gpu_teraflops" in rates:
        return SpeedRange(bounds, f"This uses the rates that `flowdistill doctor` measured on {measured['gpu']}.")
    assumption = "This assumes a GPU between an H100 and an A100."
    if gpu.bandwidth:
        teraflops = f"{bounds[1].gpu_teraflops:.0f} to {bounds[0].gpu_teraflops:.0f} TFLOP/s"
        assumption = f"This assumes {teraflops} for the {gpu.name}, based on its memory bandwidth."
    return SpeedRange(bounds, f"{assumption} `{suggest('doctor')}` measures your GPU.")


@dataclass(frozen=True)
class RemainingCost:
    """The cost of the jobs that an invocation has yet to run.

    Attributes:
        hours: An optimistic and a pessimistic wall-clock time.
        gigabytes: The size of the frames and flow that will be written.
        machine: Where the jobs run.
        assumption: A sentence about the throughput behind ``hours``.
        starved: The experiments whose GPUs would wait for data at either throughput.
    """

    hours: list[float]
    gigabytes: float
    machine: str
    assumption: str
    starved: list[str]

    @property
    def duration(self) -> str:
        """The time in words, as in ``about 50 min to 1.6 h``."""
        return "about " + " to ".join(dict.fromkeys(map(_format_hours, self.hours)))


def _format_hours(hours: float) -> str:
    if hours > 72:
        return f"{hours / 24:,.0f} days"
    return f"{hours:.1f} h" if hours > 1.5 else f"{max(1, round(60 * hours))} min"


_STAGE_FOLDERS = {"manifest": "manifests", "training": "experiments", "evaluation": "evaluations"}


def _wall_hours_on_cpu(stages: Iterable[tuple[StageCost, float]], limits: Limits) -> list[float]:
    """Return a range of wall-clock hours, given each stage's cost and the fraction of it that is pending.

    Independent stages run side by side. No schedule beats the longest stage or the work per core, and a greedy one
    takes about their sum at most (Graham, "Bounds for certain multiprocessing anomalies", 1966).
    """
    work = 0.0
    durations = [0.0]
    for stage, fraction in stages:
        cpu_hours = (stage.cpu_hours or 0.0) + stage.jobs * STARTUP_SECONDS / 3600
        work += fraction * cpu_hours
        durations.append(24 * fraction * (limits.days(replace(stage, cpu_hours=cpu_hours)) or 0.0))

    num_cores = limits.cores or math.inf
    shortest = max(work / num_cores, *durations)
    longest = min(sum(durations), work / num_cores + (1 - 1 / num_cores) * max(durations))
    fast, slow = CPU_TIME_RANGE
    return [fast * shortest, slow * max(shortest, longest)]


def remaining_cost(reruns: Reruns) -> RemainingCost:
    """Estimate the pending trainings and evaluations, and the pending jobs that they need, where they will run."""
    plan = reruns.plan
    flags = reruns.flags
    hardware = plan.configuration.hardware
    if flags.profile and not flags.is_local:
        limits = replace(Limits.of_profile(flags.profile), gpus=flags.resources)
    else:
        limits = Limits.of_machine(flags.cores, hardware)
    # Rates that were measured on a GPU node say nothing about jobs that run here without a GPU.
    lacks_gpu = flags.is_local and hardware.device == "auto" and not limits.num_gpus
    bounds, assumption = _ON_CPU if lacks_gpu else speed_range(plan, limits)

    pending = [name for name, rule in reruns.planned_jobs().items() if rule not in ("restore", "motion_strength")]
    experiments = sorted({name.split("/")[1] for name in pending if name.startswith(("experiments/", "evaluations/"))})

    def pending_fraction(stage: StageCost) -> float:
        folder = f"{_STAGE_FOLDERS.get(stage.stage, stage.stage)}/{stage.what}/"
        return min(1.0, sum(name.startswith(folder) for name in pending) / stage.jobs)

    workloads = [_workload(plan, experiments, speeds) for speeds in bounds]
    hours = []
    for stages in workloads:
        hours.append(24 * sum(pending_fraction(stage) * (limits.days(stage) or 0.0) for stage in stages))
    if bounds[0] is None:
        hours = _wall_hours_on_cpu([(stage, pending_fraction(stage)) for stage in workloads[0]], limits)
        assumption = "The range goes from a fast desktop CPU to a slow server CPU, if nothing else is running."
    gigabytes = sum(pending_fraction(stage) * stage.gigabytes for stage in workloads[0])
    starved = {
        stage.what for stages in workloads for stage in stages if pending_fraction(stage) and limits.is_starved(stage)
    }
    return RemainingCost(hours, gigabytes, limits.about, assumption, sorted(starved))

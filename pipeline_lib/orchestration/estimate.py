"""Cost estimates for a target: jobs, disk space, CPU hours and GPU hours per stage.

The amount of work comes from the configuration and any existing manifests. Throughput comes from the ``*.run.json``
sidecars in the output root if there are any, and from the constants below otherwise. Training time is estimated from
the model's MACs and the speed of the GPU or CPU. GPU speeds are those that ``flowdistill doctor`` has measured, or else
a range.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, NamedTuple, Self

import yaml

from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.sealing import read_sealed_json
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config.data import DatasetConfig, Filter
from pipeline_lib.config.experiments import Experiment
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.objective_base import ModelConfig
from pipeline_lib.config.registry import FORMATS, streams
from pipeline_lib.config.root import Hardware
from pipeline_lib.data.datasets.annotation_files import annotation_paths, read_listing
from pipeline_lib.data.manifest.schema import all_keyframes
from pipeline_lib.data.synthetic.videos import KEYFRAME_GAP
from pipeline_lib.orchestration.plan import Plan, listed_videos
from pipeline_lib.orchestration.run import Run, sources_first
from pipeline_lib.tasks.detection.proposals_config import PersonDetector, TorchvisionDetector
from pipeline_lib.utils.errors import UserError
from pipeline_lib.utils.gpu import CORES_PER_GPU, visible_gpus
from pipeline_lib.utils.gpu import cores as cores_here
from pipeline_lib.utils.safe_load import parse_yaml

PROBED_PER_CORE = 600.0
"""Probing throughput in 340×256 frames per second per core, measured on a server CPU."""
OPENED_PER_CORE = 250.0
"""Header-only probing throughput in videos per second per core, on the same CPU."""
FRAMES_PER_CORE = 250.0
"""Extraction throughput (decode, resize, JPEG encode) in 340×256 frames per second per core, on the same CPU."""
BYTES_PER_FRAME = 0.16
"""Bytes per pixel of an RGB JPEG at quality 75, and per pixel and channel of a flow JPEG at quality 95."""
ASPECT = 4 / 3
FPS = 25.0


@dataclass
class Speeds:
    """Hardware throughput. Without GPU speeds, everything is estimated for CPUs.

    Attributes:
        gpu_teraflops: Achieved training TFLOP/s of one GPU (1 MAC = 2 FLOPs).
        gpu_pairs: TV-L1 throughput of one GPU, in 340×256 frame pairs per second.
        core_gigaflops: Achieved training GFLOP/s of one core. The default was measured with narrow models (EgoGestAR,
            two runs on two 2.4 GHz cores).
        core_frames: RGB or flow frames that one loader worker decodes per second.
    """

    gpu_teraflops: float | None = None
    gpu_pairs: float | None = None
    core_gigaflops: float = 20.0
    core_frames: float = math.inf


GPU_RANGE = (Speeds(80.0, 1400.0, core_frames=3600.0), Speeds(30.0, 360.0, core_frames=1500.0))
"""An H100 at half and an A100 at a third of D3D's roofline, and 70% and 50% of TV-L1's. Computed, not measured.

S3D-G is bound by memory bandwidth, so these are far below the data sheets' TFLOP/s. The loader takes 35 to 85 ms per
clip of RGB and flow, depending on the CPU and on whether frames have to be resized.
"""


def gpu_speeds(plan: Plan) -> tuple[list[Speeds], dict[str, Any]]:
    """Return the fastest and slowest plausible speeds, and what ``flowdistill doctor`` has measured of them."""
    path = plan.layout.speeds()
    doctor = read_sealed_json(path) if path.exists() else {"rates": {}}
    return [replace(speeds, **doctor["rates"]) for speeds in GPU_RANGE], doctor


@dataclass
class StageCost:
    """Estimated cost of one stage. Hours are core-hours and GPU-hours."""

    stage: str
    what: str
    jobs: int
    gigabytes: float = 0.0
    cpu_hours: float | None = 0.0
    gpu_hours: float | None = 0.0
    basis: str = ""
    rule: str = ""


def _count_rows(path: Path) -> int:
    with path.open("rb") as file:
        return max(sum(block.count(b"\n") for block in iter(lambda: file.read(1 << 20), b"")) - 1, 0)


@lru_cache(maxsize=8)
def _listed(section: str, whole: str | None) -> tuple[int, int] | None:
    """Count all videos and training videos from the annotations, or return None if they are unavailable."""
    parse = DatasetConfig.model_validate_json
    videos = listed_videos(parse(section), None if whole is None else parse(whole))
    return None if videos is None else (len(videos), sum(video.subsets[0] == "train" for video in videos))


class SegmentDurations(NamedTuple):
    """Durations of the segments defined by a CSV's ``start`` and ``end`` columns.

    Attributes:
        mean_seconds: Mean segment duration.
        source_seconds: Total duration of the source videos, each up to the end of its last segment.
    """

    mean_seconds: float
    source_seconds: float


@lru_cache(maxsize=8)
def _segment_durations(section: str) -> SegmentDurations | None:
    """Return the segment durations of a ``table`` dataset, or None if it has none or is unavailable."""
    dataset = DatasetConfig.model_validate_json(section)
    videos = listed_videos(dataset) if dataset.format == "table" else None
    durations, ends = [], dict[str, float]()
    for video in videos or ():
        if video.start is not None and video.end is not None:
            durations.append(video.end - video.start)
            ends[video.names[0]] = max(video.end, ends.get(video.names[0], 0.0))
    return SegmentDurations(math.fsum(durations) / len(durations), math.fsum(ends.values())) if durations else None


def num_videos(plan: Plan, dataset: str) -> tuple[int, int, str]:
    """Return a dataset's total number of videos, its number of training videos, and the source of the counts."""
    section = plan.configuration.datasets[dataset]
    summary = plan.layout.summary(dataset)
    if summary.exists():
        content = read_summary(summary)
        accepted = content.status.get("accepted", 0)
        train = content.subsets.get("subset_1", {}).get("train", {}).get("accepted", accepted)
        return accepted, train, "the manifest"
    if section.synthetic is not None:
        synthetic = section.synthetic
        return synthetic.num_train + synthetic.num_validation, synthetic.num_train, "the configuration"
    if section.has_boxes and any(section.annotations.values()):
        # Detection annotations have one line per box, so lines cannot be counted.
        total, train, _ = _listed_keyframes(section.model_dump_json())
        return total, train, "the lists"
    parent = None if section.subset_of is None else plan.configuration.datasets[section.subset_of]
    is_filtered = any(entry is not None and entry.filter != Filter() for entry in (section, parent))
    paths = {name: path for name, path in annotation_paths(section).items() if path.is_file()}
    # Parsing Kinetics annotations takes seconds. Counting lines suffices if each subset has its own CSV.
    has_csv_per_subset = {"train", "validation"} <= paths.keys() and all(
        path.suffix == ".csv" for path in paths.values()
    )
    listed = None
    if is_filtered or not has_csv_per_subset:
        listed = _listed(section.model_dump_json(), None if parent is None else parent.model_dump_json())
    if listed is not None:
        return *listed, "the lists and the filter" if is_filtered else "the lists" if paths else "the folders"
    if not paths:
        raise UserError(
            f"datasets.{dataset}.annotations: no list to count the videos of; docs/configuration.md (section “Your own "
            "data”) says what to set."
        )
    counts = {name: _count_rows(path) for name, path in paths.items()}
    total = sum(counts.values())
    return total, counts.get("train", 0 if "validation" in counts else total), "the lists' lines"


def _stored_fps(plan: Plan, dataset: str, frame_format: str) -> float:
    """Return the frame rate of the stored frames."""
    section = plan.configuration.datasets[dataset]
    native_fps = section.fps or FORMATS[section.format].fps
    return plan.configuration.frame_formats[frame_format].fps or native_fps or FPS


def frames_per_video(plan: Plan, dataset: str, frame_format: str) -> float:
    """Estimate the mean number of stored frames per video."""
    section = plan.configuration.datasets[dataset]
    if section.synthetic is not None:
        return float(section.synthetic.num_frames)
    fps = _stored_fps(plan, dataset, frame_format)
    summary = plan.layout.summary(dataset)
    mean_seconds = read_summary(summary).mean_seconds if summary.exists() else None
    segments = None if mean_seconds else _segment_durations(section.model_dump_json())
    typical_seconds = FORMATS[section.format].seconds_per_video if segments is None else segments.mean_seconds
    return (mean_seconds or min(typical_seconds, section.max_seconds or math.inf)) * fps


@lru_cache(maxsize=8)
def _listed_keyframes(section: str) -> tuple[int, int, int]:
    """Count all videos, training videos and keyframes from the annotations of a detection dataset."""
    listing = read_listing(DatasetConfig.model_validate_json(section))
    num_train = sum(video.subsets[0] == "train" for video in listing.videos)
    return len(listing.videos), num_train, len(all_keyframes(listing))


def keyframes_per_video(plan: Plan, dataset: str) -> float:
    """Estimate the mean number of keyframes per video in a detection dataset."""
    section, summary = plan.configuration.datasets[dataset], plan.layout.summary(dataset)
    if summary.exists():
        content = read_summary(summary)
        return sum(content.keyframes.values()) / max(1, content.status.get("accepted", 0))
    if section.synthetic is not None:
        return section.synthetic.num_frames / KEYFRAME_GAP
    total, _, keyframes = _listed_keyframes(section.model_dump_json())
    return keyframes / max(1, total)


class UnitCost(NamedTuple):
    """Cost per frame or frame pair: bytes, and hours on one core or on the named GPU."""

    hours: float
    bytes: float
    gpu: str = ""

    @property
    def basis(self) -> str:
        """The source of the estimate."""
        return f"measured here on {self.gpu}" if self.gpu else "measured here"


def measured(folder: Path, unit: str) -> UnitCost | None:
    """Return the cost per ``unit`` (``frames`` or ``pairs``) of the finished shards in ``folder``, or None."""
    shards = [
        read_sidecar(path.with_name(path.name.removesuffix(".run.json")))
        for path in sorted(folder.glob("*.h5.run.json"))
    ]
    # Skip resumed shards: their time and frame count cover only the last job, but their bytes cover all jobs.
    shards = [
        sidecar
        for sidecar in shards
        if sidecar and sidecar["figures"].get(unit) and not sidecar["figures"].get("videos_resumed")
    ]
    # GPU models differ in speed, so use the shards of one model only.
    gpu = max((sidecar.get("gpu", "") for sidecar in shards), default="")
    shards = [sidecar for sidecar in shards if sidecar.get("gpu", "") == gpu]
    units = sum(sidecar["figures"][unit] for sidecar in shards)
    if not units:
        return None
    seconds = sum(sidecar["seconds"] * (1 if gpu else _num_cores(sidecar)) for sidecar in shards)
    return UnitCost(seconds / units / 3600, sum(sidecar["figures"].get("bytes", 0) for sidecar in shards) / units, gpu)


def _num_cores(sidecar: Mapping[str, Any]) -> int:
    """Return the job's core count, from the ``--threads`` argument in its sidecar."""
    command = sidecar.get("command", [])
    return int(command[command.index("--threads") + 1]) if "--threads" in command else 1


def required_trainings(runs: Iterable[Run]) -> list[Run]:
    """Return the training runs that ``runs`` need, including themselves, in dependency order."""
    return [run for run in sources_first(runs) if isinstance(run.entry, Experiment)]


@cache
def _count_gmacs(model_json: str, num_frames: int, crop: int, in_channels: int) -> float:
    from pipeline_lib.report.paper_tables.complexity import count

    model = ModelConfig.model_validate_json(model_json)
    return count(model.name, num_frames, crop, in_channels=in_channels, options=model.options).gmacs


def _gmacs(run: Run) -> float:
    specification = run.training
    sampling, image = specification.recipe.sampling, specification.objective.frame_network
    gmacs = sum(
        _count_gmacs(specification.model.model_dump_json(), sampling.num_frames, sampling.crop, 2 if is_flow else 3)
        for is_flow in (modality == "flow" for modality in streams(specification.modality))
    )
    return gmacs + (0.0 if image is None else _count_gmacs(image.model_dump_json(), 1, sampling.crop, 3))


def workload(plan: Plan, target: str, speeds: Speeds) -> list[StageCost]:
    """Estimate the cost of each stage of ``target``."""
    names = plan.experiments_of(target)
    runs = required_trainings(plan.runs(*names))
    stages: list[StageCost] = []
    motions_by_input: dict[tuple[str, str], set[str]] = {}
    for run in runs:
        motions = motions_by_input.setdefault((run.shard_owner, run.trained.frame_format), set())
        if run.motion is not None and run.reads_motion:
            motions.add(run.motion)
    datasets = plan.configuration.datasets
    # A dataset with `subset_of` reuses the rows of its parent's manifest.
    parents = {key: datasets[key[0]].subset_of or key[0] for key in motions_by_input}
    for dataset in dict.fromkeys(parents.values()):
        total, _, source = num_videos(plan, dataset)
        frames = total * max(frames_per_video(plan, *key) for key, parent in parents.items() if parent == dataset)
        # Probing decodes the whole source videos, not only the segments.
        if segments := _segment_durations(datasets[dataset].model_dump_json()):
            frames = segments.source_seconds * FPS
        seconds = {"decode": frames / PROBED_PER_CORE, "headers": total / OPENED_PER_CORE, "none": 0.0}
        hours = seconds[datasets[dataset].probe] / 3600
        basis = f"{total:,} videos by {source}"
        stages.append(StageCost("manifest", dataset, 1, cpu_hours=hours, basis=basis, rule="manifest"))
    for (dataset, frame_format), motions in motions_by_input.items():
        stages += _data_stages(plan, dataset, frame_format, sorted(motions), speeds)
    gpu = plan.configuration.hardware.device != "cpu" and speeds.gpu_teraflops is not None
    for key in dict.fromkeys(
        (run.shard_owner, run.trained.frame_format, name) for run in runs for name in _proposals(plan, run)
    ):
        stages.append(_person_detection(plan, *key, speeds, gpu))
    # Runs of one experiment differ only in seed and split, so they cost the same.
    first_runs = {run.experiment: run for run in reversed(runs)}
    for experiment, num_runs in Counter(run.experiment for run in runs).items():
        stages.append(_training(plan, first_runs[experiment], num_runs, speeds, gpu))
    for experiment, num_runs in Counter(run.experiment for run in runs if run.experiment in names).items():
        run = first_runs[experiment]
        if run.trained.protocols or run.trained.retrieval:
            stages.append(_evaluation(plan, run, num_runs, speeds, gpu))
    return stages


def _data_stages(plan: Plan, dataset: str, frame_format: str, motions: list[str], speeds: Speeds) -> list[StageCost]:
    """Estimate frame extraction and each motion extraction for one frame format."""
    shards = plan.configuration.datasets[dataset].shards
    total, train, _ = num_videos(plan, dataset)
    frames = total * frames_per_video(plan, dataset, frame_format)
    frame_settings = plan.configuration.frame_formats[frame_format]
    pixels = frame_settings.short_side**2 * (1 if frame_settings.square else ASPECT)
    scale = pixels / (340 * 256)
    folder = plan.layout.frames(dataset, frame_format, "000").parent
    observed = measured(folder, "frames")
    cost = observed or UnitCost(scale / FRAMES_PER_CORE / 3600, BYTES_PER_FRAME * pixels)
    basis = observed.basis if observed else "this program's figure"
    label = f"{dataset}/{frame_format}"
    stages = [
        StageCost("frames", label, shards, frames * cost.bytes / 1e9, frames * cost.hours, 0.0, basis, "extract_frames")
    ]
    computed: dict[str, str] = {}
    total_frames = frames
    for motion in motions:
        settings = plan.configuration.motions[motion]
        frames = total_frames * train / max(1, total) if settings.training_videos_only else total_frames
        computed_with = motion if settings.flow is None else computed.setdefault(str(settings.flow), motion)
        observed = measured(plan.layout.motion(dataset, frame_format, motion, "000").parent, "pairs")
        stored = (observed.bytes if observed else 0.0) or len(settings.channels) * BYTES_PER_FRAME * pixels
        stage = StageCost("motion", f"{label}/{motion}", shards, frames * stored / 1e9)
        stage.rule = "extract_motion" if settings.uses_gpu else "extract_motion_on_cpu"
        on_gpu = plan.configuration.hardware.device != "cpu" and speeds.gpu_pairs is not None
        pairs_per_core = min(method.pairs_per_core for method in settings.methods)
        if computed_with != motion:
            stage.cpu_hours = stage.gpu_hours = 0.0
            stage.basis = f"in one pass with {computed_with}"
        elif observed:
            hours = frames * observed.hours
            stage.cpu_hours, stage.gpu_hours = (0.0, hours) if observed.gpu else (hours, 0.0)
            stage.basis = observed.basis
        elif on_gpu and settings.uses_gpu:
            assert speeds.gpu_pairs is not None
            # RAFT is assumed to compare with TV-L1 as it does on a CPU.
            rate = speeds.gpu_pairs * pairs_per_core / METHODS["tvl1"].pairs_per_core
            stage.cpu_hours, stage.gpu_hours = 0.0, frames * scale / rate / 3600
            stage.basis = f"{frames:,.0f} pairs"
        else:
            stage.cpu_hours = frames * scale / pairs_per_core / 3600
            stage.basis = "this program's figure, on the CPU"
        stages.append(stage)
    return stages


def _compute(stage: StageCost, operations: float, speeds: Speeds, gpu: bool) -> StageCost:
    """Set the stage's CPU or GPU hours from its FLOP count ``operations``."""
    if gpu:
        assert speeds.gpu_teraflops is not None
        stage.cpu_hours, stage.gpu_hours = 0.0, operations / (speeds.gpu_teraflops * 1e12) / 3600
    else:
        stage.cpu_hours = operations / (speeds.core_gigaflops * 1e9) / 3600
        stage.basis += " over --core-gigaflops"
    return stage


def _proposals(plan: Plan, run: Run) -> list[str]:
    """Return the proposals used by ``run`` that require running a person detector."""
    protocols = plan.configuration.protocols
    names = [
        run.trained.objective.learned_boxes.proposals,
        *(protocols[protocol].proposals for protocol in run.trained.protocols),
    ]
    proposals = plan.configuration.proposals
    return [name for name in names if name is not None and isinstance(proposals[name], PersonDetector)]


def _person_detection(plan: Plan, dataset: str, frame_format: str, name: str, speeds: Speeds, gpu: bool) -> StageCost:
    settings = plan.configuration.proposals[name]
    keyframes = num_videos(plan, dataset)[0] * keyframes_per_video(plan, dataset)
    shards = plan.configuration.datasets[dataset].shards
    stage = StageCost("proposals", f"{dataset}/{frame_format}/{name}", shards, rule="propose")
    if not isinstance(settings, TorchvisionDetector):
        stage.cpu_hours = stage.gpu_hours = None
        stage.basis = f"{keyframes:,.0f} keyframes; nobody says what the model computes"
        return stage
    from torchvision.models import get_model_weights

    # torchvision's "_ops" is in GMACs at the model's default image size.
    gmacs = get_model_weights(settings.model)["COCO_V1"].meta["_ops"]
    stage.basis = f"{keyframes:,.0f} keyframes × {gmacs:.1f} GMACs"
    return _compute(stage, 2e9 * gmacs * keyframes, speeds, gpu)


def _training(plan: Plan, run: Run, num_runs: int, speeds: Speeds, gpu: bool) -> StageCost:
    specification = run.training
    recipe = specification.recipe
    if recipe.epochs is not None:
        recipe = recipe.in_steps(round(num_videos(plan, run.dataset)[1] * specification.train_fraction))
    gmacs = specification.objective.passes * _gmacs(run)
    if run.teacher is not None:
        gmacs += _gmacs(run.teacher)
    clips = num_runs * recipe.num_steps * recipe.global_batch_size
    stage = StageCost("training", run.experiment, num_runs, rule=specification.stage)
    stage.basis = f"{recipe.steps:,} steps × {recipe.global_batch_size} clips × {gmacs:.1f} GMACs"
    _compute(stage, 2e9 * gmacs * clips, speeds, gpu)
    if gpu:
        has_rgb = any("rgb" in streams(source.training.modality) for source in (run, run.teacher) if source)
        stage.cpu_hours = clips * recipe.sampling.num_frames * (has_rgb + run.reads_motion) / speeds.core_frames / 3600
    return stage


def _evaluation(plan: Plan, run: Run, num_runs: int, speeds: Speeds, gpu: bool) -> StageCost:
    from pipeline_lib.data.loading.sampling import whole_length

    specification = run.training
    total, train, _ = num_videos(plan, specification.dataset)
    sampling = specification.recipe.sampling
    operations, basis = 0.0, f"{total - train:,} videos"
    evaluations = [(name, total - train) for name in run.trained.protocols]
    if run.trained.retrieval is not None:
        evaluations.append((run.trained.retrieval, total))
    for name, count in evaluations:
        protocol = plan.configuration.protocols[name]
        area = ((protocol.crop or sampling.crop) / sampling.crop) ** 2
        if specification.objective.needs_keyframes:
            clips = keyframes_per_video(plan, specification.dataset)
            if protocol.num_clips != "all_frames":
                clips = min(clips, protocol.num_clips)
            basis = f"{clips * count:,.0f} keyframes of {count:,} videos"
            height, width = sampling.resize or ((sampling.short_side or (sampling.crop,))[0],) * 2
            area = height * width * (1.0 if sampling.resize else ASPECT) / sampling.crop**2
        elif protocol.num_clips == "all_frames":
            frames = round(frames_per_video(plan, specification.dataset, specification.frame_format))
            stride = float(sampling.stride)
            if sampling.fps is not None:
                fps = _stored_fps(plan, specification.dataset, specification.frame_format)
                stride *= fps / sampling.fps
            clips = whole_length(protocol, sampling.num_frames, stride, frames) / sampling.num_frames
        else:
            clips = float(protocol.num_clips)
        operations += 2e9 * _gmacs(run) * clips * protocol.num_crops * area * count
    stage = StageCost("evaluation", run.experiment, num_runs * len(evaluations), rule="evaluate_run", basis=basis)
    return _compute(stage, num_runs * operations, speeds, gpu)


_SHARE_CORES = frozenset(
    {"manifest", "extract_frames", "extract_motion", "extract_motion_later", "extract_motion_on_cpu"}
)
"""Rules whose jobs share the machine's cores, each using at most half (``cpu_threads`` in rules/common.smk)."""


@dataclass(frozen=True)
class Limits:
    """Resource limits for concurrent jobs.

    Attributes:
        jobs: Maximum number of concurrent jobs, or None if only the cores limit it.
        cores: Cores of the local machine, or None on a cluster.
        threads: Cores per job, for the rules that set it.
        gpus: GPUs per job, by rule.
        num_gpus: GPUs of the local machine. 0 if it has none, and on a cluster.
        about: Human-readable description of the limits.
    """

    jobs: int | None
    cores: int | None
    threads: Mapping[str, int]
    gpus: Mapping[str, int]
    num_gpus: int
    about: str

    @classmethod
    def of_machine(cls, cores: int | None, hardware: Hardware) -> Self:
        """Return the limits of the local machine. If it has no GPU, estimates assume one."""
        num_cores, num_gpus = cores or cores_here(), len(visible_gpus())
        training_rules = ("train_teacher", "train_baseline", "distill", "pretrain", "finetune")
        threads = dict.fromkeys(training_rules, hardware.num_threads)
        description = f"one machine of {num_cores} cores" + (f" and {num_gpus} GPUs" if num_gpus > 1 else "")
        gpus = dict.fromkeys(training_rules, hardware.gpus_per_training or num_gpus)
        return cls(None, num_cores, threads, gpus, num_gpus, description)

    @classmethod
    def of_profile(cls, folder: Path) -> Self:
        """Read the limits from a Snakemake profile. Raise ``UserError`` if it is unreadable."""
        path = folder / "config.yaml" if folder.is_dir() else folder
        try:
            content: dict[str, Any] = parse_yaml(path.read_text(encoding="utf-8")) or {}
            gpus = {rule: _gpus(resources) for rule, resources in (content.get("set-resources") or {}).items()}
            jobs = content.get("jobs")
            threads = {rule: int(value) for rule, value in (content.get("set-threads") or {}).items()}
        except (OSError, ValueError, TypeError, AttributeError, OverflowError, yaml.YAMLError) as error:
            raise UserError(f"--profile {folder}: {path} cannot be read as a profile ({error})") from error
        return cls(
            int(jobs) if isinstance(jobs, int) else None,
            None if isinstance(jobs, int) else cores_here(),
            threads,
            gpus,
            0 if isinstance(jobs, int) else len(visible_gpus()),
            f"{path} ({f'{jobs} jobs at a time' if jobs else 'no limit of jobs'})",
        )

    def days(self, stage: StageCost) -> float | None:
        """Estimate the wall-clock days of a stage, or return None if its hours are unknown."""
        if stage.cpu_hours is None or stage.gpu_hours is None:
            return None
        is_shared = self.cores is not None and stage.rule in _SHARE_CORES
        threads = self.threads.get(stage.rule, max(1, (self.cores or 1) // max(2, stage.jobs)) if is_shared else 1)
        parallel = stage.jobs
        if self.cores is not None:
            parallel = min(parallel, max(1, self.cores // threads))
        if self.jobs is not None:
            parallel = min(parallel, self.jobs)
        gpus = max(1, self.gpus.get(stage.rule, 1))
        gpu_jobs = parallel if self.jobs is not None else min(stage.jobs, max(1, self.num_gpus // gpus))
        cores = parallel * threads
        if stage.gpu_hours and self.cores is not None:
            cores = min(self.cores, CORES_PER_GPU * gpus * gpu_jobs)
        # In GPU jobs the cores load data concurrently, so the slower of the two sets the time.
        return max(stage.cpu_hours / cores, stage.gpu_hours / (gpus * gpu_jobs)) / 24


def _gpus(resources: Mapping[str, Any]) -> int:
    """Return the GPUs per job, from ``gpu`` or from ``gres: gpu[:TYPE][:N]`` times the number of nodes."""
    if "gpu" in resources:
        return int(resources["gpu"])
    resource, *rest = str(resources.get("gres", "")).split(":")
    # Only the last field is the count: the type can be numeric too, as in `gpu:4090:8`.
    per_node = int(rest[-1]) if rest and rest[-1].isdecimal() else 1
    return per_node * int(resources.get("nodes", 1)) if resource == "gpu" else 0

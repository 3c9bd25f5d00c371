"""What a target will cost: jobs, disk, processor and GPU hours per stage.

Work is counted from the configuration and, if they exist, from manifests. Rates come from the sidecars in this output
root (``*.run.json``: the same machine, the same videos), or else from the figures below. The hours of a training are
its multiply-adds divided by the speed of the GPU or the cores.
"""

import math
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.configuration.data import Dataset, Filter
from pipeline_lib.configuration.experiments import Experiment
from pipeline_lib.configuration.formats import FORMATS
from pipeline_lib.configuration.proposals import PersonDetector, TorchvisionDetector
from pipeline_lib.configuration.tasks import streams
from pipeline_lib.errors import UserError
from pipeline_lib.generation.keyframes import KEYFRAME_GAP
from pipeline_lib.manifests.annotation_files import annotation_lists
from pipeline_lib.manifests.importers import read_listing
from pipeline_lib.manifests.keyframes import all_keyframes
from pipeline_lib.planning.plan import Plan
from pipeline_lib.planning.run import Run, sources_first
from pipeline_lib.planning.sharding import listed_videos

PROBED_PER_CORE = 600.0
"""Frames of 340×256 per second that one core decodes while it probes a video, measured on a server processor."""
OPENED_PER_CORE = 250.0
"""Videos per second of which one core reads the header and the first frame, measured on that processor."""
FRAMES_PER_CORE = 250.0
"""Frames of 340×256 per second that one core decodes, scales and encodes as JPEG, measured on that processor."""
BYTES_PER_FRAME = 0.16
"""Bytes per pixel of a JPEG frame of quality 75, and of a gray flow frame of quality 95 over its two halves."""
ASPECT = 4 / 3
FPS = 25.0


@dataclass
class Speeds:
    """Speeds of a GPU and of a core; None if they were not measured here.

    Attributes:
        gpu_teraflops: operations per second (multiply and add are two) that a training reaches on one GPU, in 10¹².
        gpu_pairs: pairs of 340×256 per second of flow on one GPU.
        core_gigaflops: operations per second of one core in training, in 10⁹; 20 is what the narrow networks of small
            datasets reach (EgoGestAR, two trainings on two cores at 2.4 GHz).
    """

    gpu_teraflops: float | None = None
    gpu_pairs: float | None = None
    core_gigaflops: float = 20.0


@dataclass
class StageCost:
    """One line of the table; hours are of one core or one GPU."""

    stage: str
    what: str
    jobs: int
    gigabytes: float = 0.0
    cpu_hours: float | None = 0.0
    gpu_hours: float | None = 0.0
    basis: str = ""
    rule: str = ""
    days: float | None = field(default=None)


def _count_rows(path: Path) -> int:
    with path.open("rb") as file:
        return max(sum(block.count(b"\n") for block in iter(lambda: file.read(1 << 20), b"")) - 1, 0)


@lru_cache(maxsize=8)
def _listed(section: str, whole: str | None) -> tuple[int, int] | None:
    """Videos in all and on the training list of a dataset without a manifest; None if they are not known yet."""
    parse = Dataset.model_validate_json
    videos = listed_videos(parse(section), None if whole is None else parse(whole))
    return None if videos is None else (len(videos), sum(video.subsets[0] == "train" for video in videos))


class ListedParts(NamedTuple):
    """Parts of films, by the ``start`` and ``end`` of a table.

    Attributes:
        mean_seconds: of an average part.
        film_seconds: of all films together, each up to the end of its last part.
    """

    mean_seconds: float
    film_seconds: float


@lru_cache(maxsize=8)
def _listed_parts(section: str) -> ListedParts | None:
    """The parts that a table lists; None where it lists whole files, or is not known yet."""
    dataset = Dataset.model_validate_json(section)
    videos = listed_videos(dataset) if dataset.format == "table" else None
    lengths, ends = [], dict[str, float]()
    for video in videos or ():
        if video.start is not None and video.end is not None:
            lengths.append(video.end - video.start)
            ends[video.names[0]] = max(video.end, ends.get(video.names[0], 0.0))
    return ListedParts(math.fsum(lengths) / len(lengths), math.fsum(ends.values())) if lengths else None


def num_videos(plan: Plan, dataset: str) -> tuple[int, int, str]:
    """Number of videos of a dataset: on all lists, on the training list, and where the numbers are from.

    Raises:
        UserError: there is no manifest and no list to count.
    """
    section = plan.configuration.datasets[dataset]
    summary = plan.layout.summary(dataset)
    if summary.exists():
        content = read_summary(summary)
        accepted = content.status.get("accepted", 0)
        train = content.subsets.get("subset_1", {}).get("train", {}).get("accepted", accepted)
        return accepted, train, "the manifest"
    if section.generated is not None:
        generated = section.generated
        return generated.num_train + generated.num_validation, generated.num_train, "the configuration"
    if section.has_boxes and any(section.annotations.values()):
        # Their lists have a line per box.
        total, train, _ = _listed_keyframes(section.model_dump_json())
        return total, train, "the lists"
    whole = None if section.subset_of is None else plan.configuration.datasets[section.subset_of]
    is_reduced = any(one is not None and one.filter != Filter() for one in (section, whole))
    lists = {name: path for name, path in annotation_lists(section).items() if path.is_file()}
    # To read the lists of Kinetics takes seconds. To count their lines is enough if each list has a CSV of its own.
    is_apart = {"train", "validation"} <= lists.keys() and all(path.suffix == ".csv" for path in lists.values())
    listed = None
    if is_reduced or not is_apart:
        listed = _listed(section.model_dump_json(), None if whole is None else whole.model_dump_json())
    if listed is not None:
        return *listed, "the lists and the filter" if is_reduced else "the lists" if lists else "the folders"
    if not lists:
        raise UserError(
            f"datasets.{dataset}.annotations: no list to count the videos of; docs/configuration.md (section “Your own "
            "data”) says what to set."
        )
    counts = {name: _count_rows(path) for name, path in lists.items()}
    total = sum(counts.values())
    return total, counts.get("train", 0 if "validation" in counts else total), "the lists' lines"


def _stored_rate(plan: Plan, dataset: str, frame_format: str) -> float:
    """Stored frames per second."""
    section = plan.configuration.datasets[dataset]
    of_images = section.fps or FORMATS[section.format].fps
    return plan.configuration.frame_formats[frame_format].fps or of_images or FPS


def frames_per_video(plan: Plan, dataset: str, frame_format: str) -> float:
    """Frames of an average video, as stored."""
    section = plan.configuration.datasets[dataset]
    if section.generated is not None:
        return float(section.generated.num_frames)
    rate = _stored_rate(plan, dataset, frame_format)
    summary = plan.layout.summary(dataset)
    known = read_summary(summary).mean_seconds if summary.exists() else None
    parts = None if known else _listed_parts(section.model_dump_json())
    usual = FORMATS[section.format].seconds_per_video if parts is None else parts.mean_seconds
    return (known or min(usual, section.max_seconds or math.inf)) * rate


@lru_cache(maxsize=8)
def _listed_keyframes(section: str) -> tuple[int, int, int]:
    """Videos in all, on the training list, and keyframes of a detection dataset without a manifest."""
    listing = read_listing(Dataset.model_validate_json(section))
    on_training = sum(video.subsets[0] == "train" for video in listing.videos)
    return len(listing.videos), on_training, len(all_keyframes(listing))


def keyframes_per_video(plan: Plan, dataset: str) -> float:
    """Keyframes of an average video of a detection dataset."""
    section, summary = plan.configuration.datasets[dataset], plan.layout.summary(dataset)
    if summary.exists():
        content = read_summary(summary)
        return sum(content.keyframes.values()) / max(1, content.status.get("accepted", 0))
    if section.generated is not None:
        return section.generated.num_frames / KEYFRAME_GAP
    total, _, keyframes = _listed_keyframes(section.model_dump_json())
    return keyframes / max(1, total)


class UnitCost(NamedTuple):
    """What finished shards took for a frame or a pair of frames: hours of a core, or of the named GPU, and bytes."""

    hours: float
    bytes: float
    gpu: str = ""

    @property
    def basis(self) -> str:
        """Where the figures are from."""
        return f"measured here on {self.gpu}" if self.gpu else "measured here"


def measured(folder: Path, unit: str) -> UnitCost | None:
    """What the finished shards below a folder took for each ``unit`` of their sidecars' figures; None without any."""
    shards = [
        read_sidecar(path.with_name(path.name.removesuffix(".run.json")))
        for path in sorted(folder.glob("*.h5.run.json"))
    ]
    # After an interruption a sidecar has the time and the frames of the last job, and the bytes of all.
    shards = [one for one in shards if one and one["figures"].get(unit) and not one["figures"].get("videos_resumed")]
    # Those of one kind of card, if there are several: the cards differ in speed.
    gpu = max((one.get("gpu", "") for one in shards), default="")
    shards = [one for one in shards if one.get("gpu", "") == gpu]
    units = sum(one["figures"][unit] for one in shards)
    if not units:
        return None
    seconds = sum(one["seconds"] * (1 if gpu else _num_cores(one)) for one in shards)
    return UnitCost(seconds / units / 3600, sum(one["figures"].get("bytes", 0) for one in shards) / units, gpu)


def _num_cores(sidecar: Mapping[str, Any]) -> int:
    """The cores of the job that wrote a sidecar, which its rule has told it."""
    command = sidecar.get("command", [])
    return int(command[command.index("--threads") + 1]) if "--threads" in command else 1


def trainings_behind(runs: Iterable[Run]) -> list[Run]:
    """Every training that some runs need, each once, sources first."""
    return [run for run in sources_first(runs) if isinstance(run.entry, Experiment)]


def _gmacs(run: Run) -> float:
    from pipeline_lib.models.complexity import count

    specification = run.training
    sampling = specification.recipe.sampling
    model, image = specification.model, specification.objective.frame_network
    clip = (sampling.num_frames, sampling.crop)
    gmacs = sum(
        count(model.name, *clip, in_channels=2 if seen == "flow" else 3, options=model.options).gmacs
        for seen in streams(specification.modality)
    )
    return gmacs + (0.0 if image is None else count(image.name, 1, sampling.crop, options=image.options).gmacs)


def workload(plan: Plan, target: str, speeds: Speeds) -> list[StageCost]:
    """The stages of a target.

    Args:
        plan: the jobs of a configuration.
        target: a target of ``workflow/targets.yaml``.
        speeds: of a GPU and of a core.

    Raises:
        UserError: there is no such target, or no list or manifest to count a dataset's videos.
    """
    names = plan.experiments_of(target)
    runs = trainings_behind(plan.runs(*names))
    stages: list[StageCost] = []
    places: dict[tuple[str, str], set[str]] = {}
    for run in runs:
        motions = places.setdefault((run.shards_below, run.trained.frame_format), set())
        if run.motion is not None and run.reads_motion:
            motions.add(run.motion)
    datasets = plan.configuration.datasets
    # The manifest of a part takes the rows of the whole's.
    wholes = {place: datasets[place[0]].subset_of or place[0] for place in places}
    for dataset in dict.fromkeys(wholes.values()):
        total, _, source = num_videos(plan, dataset)
        frames = total * max(frames_per_video(plan, *place) for place, whole in wholes.items() if whole == dataset)
        # Whoever looks for damage decodes the films, and not their parts alone.
        if parts := _listed_parts(datasets[dataset].model_dump_json()):
            frames = parts.film_seconds * FPS
        seconds = {"decode": frames / PROBED_PER_CORE, "headers": total / OPENED_PER_CORE, "none": 0.0}
        hours = seconds[datasets[dataset].probe] / 3600
        about = f"{total:,} videos by {source}"
        stages.append(StageCost("manifest", dataset, 1, cpu_hours=hours, basis=about, rule="manifest"))
    for (dataset, frame_format), motions in places.items():
        stages += _data_stages(plan, dataset, frame_format, sorted(motions), speeds)
    gpu = plan.configuration.hardware.device != "cpu" and speeds.gpu_teraflops is not None
    for place in dict.fromkeys(
        (run.shards_below, run.trained.frame_format, name) for run in runs for name in _proposals(plan, run)
    ):
        stages.append(_person_detection(plan, *place, speeds, gpu))
    # The runs of an experiment differ in seed and split alone, and cost the same.
    first_of = {run.experiment: run for run in reversed(runs)}
    for experiment, number in Counter(run.experiment for run in runs).items():
        stages.append(_training(first_of[experiment], number, speeds, gpu))
    for experiment, number in Counter(run.experiment for run in runs if run.experiment in names).items():
        run = first_of[experiment]
        if run.trained.protocols or run.trained.retrieval:
            stages.append(_evaluation(plan, run, number, speeds, gpu))
    return stages


def _data_stages(plan: Plan, dataset: str, frame_format: str, motions: list[str], speeds: Speeds) -> list[StageCost]:
    """Frames and every motion kind of one frame format."""
    shards = plan.configuration.datasets[dataset].shards
    total, train, _ = num_videos(plan, dataset)
    frames = total * frames_per_video(plan, dataset, frame_format)
    short = plan.configuration.frame_formats[frame_format].short_side
    pixels = short * short * ASPECT
    scale = pixels / (340 * 256)
    folder = plan.layout.frames(dataset, frame_format, "000").parent
    found = measured(folder, "frames")
    cost = found or UnitCost(scale / FRAMES_PER_CORE / 3600, BYTES_PER_FRAME * pixels)
    basis = found.basis if found else "this program's figure"
    where = f"{dataset}/{frame_format}"
    stages = [
        StageCost("frames", where, shards, frames * cost.bytes / 1e9, frames * cost.hours, 0.0, basis, "extract_frames")
    ]
    computed: dict[str, str] = {}
    of_all = frames
    for motion in motions:
        kind = plan.configuration.motions[motion]
        frames = of_all * train / max(1, total) if kind.training_videos_only else of_all
        with_same_flow = motion if kind.flow is None else computed.setdefault(str(kind.flow), motion)
        found = measured(plan.layout.motion(dataset, frame_format, motion, "000").parent, "pairs")
        stored = (found.bytes if found else 0.0) or len(kind.channels) * BYTES_PER_FRAME * pixels
        stage = StageCost("motion", f"{where}/{motion}", shards, frames * stored / 1e9)
        stage.rule = "extract_motion" if kind.uses_gpu else "extract_motion_on_cpu"
        on_gpu = plan.configuration.hardware.device != "cpu" and speeds.gpu_pairs is not None
        if with_same_flow != motion:
            stage.cpu_hours = stage.gpu_hours = 0.0
            stage.basis = f"in one pass with {with_same_flow}"
        elif found:
            hours = frames * found.hours
            stage.cpu_hours, stage.gpu_hours = (0.0, hours) if found.gpu else (hours, 0.0)
            stage.basis = found.basis
        elif on_gpu and kind.uses_gpu:
            assert speeds.gpu_pairs is not None
            stage.cpu_hours, stage.gpu_hours = 0.0, frames * scale / speeds.gpu_pairs / 3600
            stage.basis = "--gpu-pairs"
        else:
            stage.cpu_hours = frames * scale / min(method.pairs_per_core for method in kind.methods) / 3600
            stage.basis = "this program's figure, on the CPU"
        stages.append(stage)
    return stages


def _compute(stage: StageCost, operations: float, speeds: Speeds, gpu: bool) -> StageCost:
    """Fill in the hours of so many operations."""
    if gpu:
        assert speeds.gpu_teraflops is not None
        stage.cpu_hours, stage.gpu_hours = 0.0, operations / (speeds.gpu_teraflops * 1e12) / 3600
        stage.basis += " over --gpu-teraflops"
    else:
        stage.cpu_hours = operations / (speeds.core_gigaflops * 1e9) / 3600
        stage.basis += " over --core-gigaflops"
    return stage


def _proposals(plan: Plan, run: Run) -> list[str]:
    """The proposals that a run learns or is judged in, and that a person detector makes."""
    protocols = plan.configuration.protocols
    names = [
        run.trained.objective.learned_boxes.proposals,
        *(protocols[one].proposals for one in run.trained.protocols),
    ]
    known = plan.configuration.proposals
    return [name for name in names if name is not None and isinstance(known[name], PersonDetector)]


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

    # torchvision counts multiply-adds, at its own size of the pictures.
    gmacs = get_model_weights(settings.model)["COCO_V1"].meta["_ops"]
    stage.basis = f"{keyframes:,.0f} keyframes × {gmacs:.1f} G multiply-adds"
    return _compute(stage, 2e9 * gmacs * keyframes, speeds, gpu)


def _training(run: Run, num_runs: int, speeds: Speeds, gpu: bool) -> StageCost:
    specification = run.training
    recipe = specification.recipe
    passes = specification.objective.passes * _gmacs(run)
    if run.teacher is not None:
        passes += _gmacs(run.teacher)
    clips = num_runs * recipe.steps * recipe.global_batch
    stage = StageCost("training", run.experiment, num_runs, rule=specification.stage)
    stage.basis = f"{recipe.steps:,} steps × {recipe.global_batch} clips × {passes:.1f} G multiply-adds"
    return _compute(stage, 2e9 * passes * clips, speeds, gpu)


def _evaluation(plan: Plan, run: Run, num_runs: int, speeds: Speeds, gpu: bool) -> StageCost:
    from pipeline_lib.clips.sampling import whole_length

    specification = run.training
    total, train, _ = num_videos(plan, specification.dataset)
    sampling = specification.recipe.sampling
    operations, basis = 0.0, f"{total - train:,} videos"
    judged = [(name, total - train) for name in run.trained.protocols]
    if run.trained.retrieval is not None:
        judged.append((run.trained.retrieval, total))
    for name, number in judged:
        protocol = plan.configuration.protocols[name]
        area = ((protocol.crop or sampling.crop) / sampling.crop) ** 2
        if specification.objective.needs_keyframes:
            clips = keyframes_per_video(plan, specification.dataset)
            if protocol.num_clips != "all_frames":
                clips = min(clips, protocol.num_clips)
            basis = f"{clips * number:,.0f} keyframes of {number:,} videos"
            height, width = sampling.resize or ((sampling.short_side or (sampling.crop,))[0],) * 2
            area = height * width * (1.0 if sampling.resize else ASPECT) / sampling.crop**2
        elif protocol.num_clips == "all_frames":
            frames = round(frames_per_video(plan, specification.dataset, specification.frame_format))
            stride = float(sampling.stride)
            if sampling.fps is not None:
                rate = _stored_rate(plan, specification.dataset, specification.frame_format)
                stride *= rate / sampling.fps
            clips = whole_length(protocol, sampling.num_frames, stride, frames) / sampling.num_frames
        else:
            clips = float(protocol.num_clips)
        operations += 2e9 * _gmacs(run) * clips * protocol.num_crops * area * number
    stage = StageCost("evaluation", run.experiment, num_runs * len(judged), rule="evaluate_run", basis=basis)
    return _compute(stage, num_runs * operations, speeds, gpu)

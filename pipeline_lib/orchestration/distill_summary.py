"""Say what a target is about to train, on which videos, and how much time and disk space that takes."""

import shutil

from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.config.root import Config
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.matching import apply_filter
from pipeline_lib.manifest.findings import sample_unit
from pipeline_lib.manifest.summarize import SPLIT, read_findings
from pipeline_lib.orchestration.estimate import remaining_cost
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.utils.errors import UserError, counted, first_few
from pipeline_lib.utils.suggestions import suggest, suggested_folder


def pending_distillations(reruns: Reruns) -> list[str]:
    """List the datasets whose target ``distill_NAME`` is requested, has its manifest, and has models to train."""
    layout = reruns.layout
    datasets = []
    for dataset in reruns.plan.configuration.distillations:
        is_requested = reruns.jobs.name(layout.report(PREFIX + dataset)) in reruns.requested
        if not is_requested or not _pending_experiments(reruns):
            continue
        if reruns.decide(reruns.jobs.name(layout.summary(dataset))).action == "done":
            datasets.append(dataset)
    return datasets


def _pending_experiments(reruns: Reruns) -> set[str]:
    names = [name for name, rule in reruns.planned_jobs().items() if rule != "restore"]
    return {name.split("/")[1] for name in names if name.startswith("experiments/")}


def describe_inputs(reruns: Reruns) -> str:
    """Describe the datasets of the requested results and the presets of their distillations."""
    config = reruns.plan.configuration
    names = reruns.closure(reruns.requested)
    lines = []
    for dataset in [name.split("/")[1] for name in names if name.startswith("manifests/")]:
        lines.append(f"Data:   {dataset}, {_describe_data(reruns, dataset)}")
    for dataset in config.distillations:
        if any(name.startswith(f"experiments/{PREFIX}{dataset}_") for name in names):
            lines.append(_describe_preset(config, dataset))
            lines += _describe_pretrained_input(reruns.plan, dataset)
    if reruns.flags.profile is not None:
        lines.append(f"Jobs:   as configured in {reruns.flags.profile}")
    return "\n".join(lines)


def _describe_data(reruns: Reruns, name: str) -> str:
    dataset = reruns.plan.configuration.datasets[name]
    if dataset.subset_of is not None:
        return f"a subset of {dataset.subset_of}"
    if dataset.synthetic is not None:
        return counted(dataset.synthetic.num_train + dataset.synthetic.num_validation, "synthetic video")

    source = first_few(list(filter(None, dataset.annotations.values())) or dataset.videos, 1, " ")
    path = reruns.layout.summary(name)
    if reruns.decide(reruns.jobs.name(path)).action == "done":
        summary = read_summary(path)
        num_usable = summary.status.get("accepted", 0)
        return f"{num_usable:,} usable {summary.unit}s of {len(summary.classes)} classes, from {source}"
    if not dataset.format_entry.is_custom:
        # Parsing the lists of Kinetics would double the time of a dry run.
        return f"from {source}"
    listed = read_listing(dataset).videos
    videos = apply_filter(listed, dataset.filter)
    classes = {label for video in videos for label in video.labels}
    return f"{len(videos):,} listed {sample_unit(listed, dataset)}s of {len(classes)} classes, from {source}"


def _describe_preset(config: Config, dataset: str) -> str:
    name = config.distillations[dataset].preset
    option = "--preset" if suggested_folder() else f"distillations.{dataset}.preset"
    return f"Preset: {name} ({config.distill_presets[name].description}). Change it with {option}."


def _describe_pretrained_input(plan: Plan, dataset: str) -> list[str]:
    """Describe the settings that can follow the record of pretrained weights, if a distillation starts from any."""
    baseline = plan.replicates(f"{PREFIX}{dataset}_baseline")[0]
    teacher = plan.replicates(f"{PREFIX}{dataset}_teacher")[0]
    if not baseline.imported_starts:
        return []

    sampling = baseline.recipe.sampling
    clips = f"{sampling.num_frames} frames of {sampling.crop} × {sampling.crop} pixels"
    fps = sampling.fps or plan.configuration.frame_formats[baseline.trained.frame_format].fps
    if fps is not None and sampling.spacing == "stride":
        clips += f" at {fps / sampling.stride:g} fps"
    teacher_weights = teacher.start_in_words.removeprefix(IMPORTED)
    return [
        f"Input:  {clips}, evaluated with the protocol {baseline.trained.protocols[0]}.",
        f"        The teacher starts from {teacher_weights} weights, and takes the flow {teacher.motion}.",
    ]


def describe_distillation(reruns: Reruns, dataset: str) -> str:
    """Describe the preset, the models, the split and the time that the remaining jobs of ``distill_NAME`` take."""
    plan = reruns.plan
    name = plan.configuration.distillations[dataset].preset
    preset = plan.configuration.distill_presets[name]
    baseline = plan.replicates(f"{PREFIX}{dataset}_baseline")[0]
    summary = read_summary(plan.layout.summary(dataset))

    counts = {subset: statuses["accepted"] for subset, statuses in summary.subsets[f"subset_{baseline.split}"].items()}
    num_training_videos = round(counts.get("train", 0) * baseline.trained.train_fraction)
    recipe = baseline.recipe.in_steps(num_training_videos)
    videos = ", ".join(f"{count:,} {subset}" for subset, count in counts.items() if subset and count)
    num_splits = len(baseline.trained.splits)
    scope = f" in the first of {num_splits} splits" if num_splits > 1 else ""
    findings = read_findings(plan.layout.manifest_folder(dataset))
    origin = [finding.found for finding in findings if finding.check == SPLIT]
    init_from = baseline.start_in_words.removeprefix(IMPORTED)

    evaluated = plan.configuration.protocols[baseline.entry.protocols[0]].subset
    comparison = f"The models are compared on the {evaluated} subset."
    if counts.get("test") and evaluated != "test":
        comparison += f" To use the test subset, set distillations.{dataset}.subset to `test`."

    lines = [
        _describe_preset(plan.configuration, dataset),
        f"Model:  {baseline.trained.model.name} from {init_from} weights, "
        f"{recipe.steps:,} steps of {recipe.global_batch_size} clips.",
        *_model_notes(baseline, plan.replicates(f"{PREFIX}{dataset}_teacher")[0]),
        *_describe_pretrained_input(plan, dataset),
        " ".join([f"Split:  {videos} clips of {len(summary.classes)} classes{scope}.", *origin]),
        f"        {comparison}",
        describe_cost(reruns),
    ]
    return "\n".join([*lines, *preset.notes])


def _model_notes(baseline: Replicate, teacher: Replicate) -> list[str]:
    """Say so if the teacher is another network than the one that the user has chosen."""
    model = baseline.trained.model
    if teacher.trained.model.name == model.name:
        return []
    reason = "" if model.parsed_options.takes_flow else f", because `{model.name}` takes only RGB"
    return [f"        The flow teacher is {teacher.trained.model.name}{reason}."]


def describe_cost(reruns: Reruns) -> str:
    """Describe the time and disk space that the pending jobs need, with a warning if the disk is too small."""
    try:
        cost = remaining_cost(reruns)
    except (UserError, RuntimeError) as error:
        # A Hub model may not be downloaded yet, and a plug-in's model may not run on the meta device.
        return f"Time:   could not be estimated ({error})"
    lines = [f"Time:   {cost.duration} on {cost.machine}.", f"        {cost.assumption}"]
    if cost.starved:
        lines.append(
            f"warning: With so few cores, the GPUs of {first_few(cost.starved, 3, ', ')} will probably wait for data. "
            f"`{suggest('estimate')}` shows how many they need. On a cluster, raise `threads_per_gpu` in the profile."
        )
    if not cost.gigabytes:
        return "\n".join(lines)

    shards = reruns.layout.root.absolute() / "frames"
    existing = next(folder for folder in (shards, *shards.parents) if folder.exists())
    free_gigabytes = shutil.disk_usage(existing).free / 1e9
    lines.append(
        f"Disk:   about {max(cost.gigabytes, 0.1):,.1f} GB for frames and flow, of {free_gigabytes:,.1f} GB free."
    )
    if cost.gigabytes > free_gigabytes:
        lines.append(
            f"warning: The frames and flow will probably not fit in {reruns.layout.root}. Free some space, or set "
            "`output` to a folder on a larger disk."
        )
    return "\n".join(lines)

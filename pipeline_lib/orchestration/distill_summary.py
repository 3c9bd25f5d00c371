"""Say what a target ``distill_NAME`` is about to train, on which videos, and for how long."""

from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.config.distillations import PREFIX
from pipeline_lib.config.experiments import IMPORTED
from pipeline_lib.manifest.summarize import SPLIT, read_findings
from pipeline_lib.orchestration.estimate import Limits, speed_range, workload
from pipeline_lib.orchestration.reruns import Reruns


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
        f"Preset: {name} ({preset.description}). Change it with distillations.{dataset}.preset.",
        f"Model:  {baseline.trained.model.name} with `init_from: {init_from}`, "
        f"{recipe.steps:,} steps of {recipe.global_batch_size} clips.",
        " ".join([f"Split:  {videos} videos of {len(summary.classes)} classes{scope}.", *origin]),
        f"        {comparison}",
        f"Time:   {_time_left(reruns, PREFIX + dataset)}.",
    ]
    return "\n".join([*lines, *preset.notes])


def _time_left(reruns: Reruns, target: str) -> str:
    plan = reruns.plan
    flags = reruns.flags
    if flags.profile and not flags.is_local:
        limits = Limits.of_profile(flags.profile)
    else:
        limits = Limits.of_machine(None, plan.configuration.hardware)

    rules = set(reruns.planned_jobs().values())
    experiments = _pending_experiments(reruns)
    estimates = []
    for speeds in speed_range(plan, limits):
        stages = [stage for stage in workload(plan, target, speeds) if stage.rule in rules]
        stages = [stage for stage in stages if stage.stage != "training" or stage.what in experiments]
        minutes = 24 * 60 * sum(limits.days(stage) or 0.0 for stage in stages)
        estimates.append(f"{minutes / 60:.1f} h" if minutes > 90 else f"{max(1, round(minutes))} min")
    return f"about {' to '.join(dict.fromkeys(estimates))} on {limits.about}"

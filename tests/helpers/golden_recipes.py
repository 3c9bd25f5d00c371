"""Render the resolved experiments of a paper as text that is easy to review and to diff."""

from collections.abc import Iterator
from typing import Any

from pipeline_lib.config.experiments import Ensemble, Experiment
from pipeline_lib.config.registry import TASKS
from pipeline_lib.orchestration.plan import Plan
from pipeline_lib.planning.replicate import Replicate, with_sources
from pipeline_lib.training.optimizers import learning_rate

PAPERS = {"D3D": "d3d", "S3D-G": "s3dg", "R(2+1)D": "r2plus1d", "MoDist": "modist", "I3D": "i3d"}


def trained_names(plan: Plan) -> list[str]:
    """Return the names of the experiments that train their own weights."""
    return [name for name, entry in plan.configuration.experiments.items() if isinstance(entry, Experiment)]


def _values(values: dict[str, Any]) -> str:
    """Format keys and values, omitting those that are None."""
    shown = {key: value for key, value in values.items() if value is not None}
    return ", ".join(f"{key} {f'{value:.4g}' if isinstance(value, float) else value}" for key, value in shown.items())


def _rates(replicate: Replicate) -> str:
    """Format the learning rate at the first and last step, and around the end of warmup and each milestone."""
    recipe = replicate.training.recipe
    schedule, steps = recipe.schedule, recipe.steps
    marks = {0, steps - 1}
    if schedule.warmup_steps:
        marks |= {schedule.warmup_steps - 1, schedule.warmup_steps}
    for step in schedule.milestones:
        marks |= {step - 1, step}
    if schedule.name == "cosine":
        marks |= {steps // 2}
    scale = 1.0 if schedule.base_batch_size is None else recipe.global_batch_size / schedule.base_batch_size
    return ", ".join(
        f"{scale * learning_rate(schedule, step, steps):.6g} at {step:,}" for step in sorted(marks) if 0 <= step < steps
    )


def lines(replicate: Replicate) -> Iterator[str]:
    """Describe one replicate, with one fact per line."""
    configuration = replicate.configuration
    entry = replicate.entry
    if isinstance(entry, Ensemble):
        yield f"members    {', '.join(entry.members)}"
    else:
        training = replicate.training
        recipe = training.recipe
        optimizer = recipe.optimizer.model_dump(exclude={"beta2"} if recipe.optimizer.name == "sgd" else set())
        yield f"data       {entry.dataset}, {entry.frame_format}, {entry.modality}" + (
            f", {training.motion}" if training.motion else ""
        )
        yield f"network    {replicate.named_model.name} {replicate.named_model.options or ''}".rstrip()
        yield f"start      {entry.init_from}" + (
            "" if training.init_from == entry.init_from else f" = {training.init_from}"
        )
        if entry.flow_init_from:
            yield f"flow from  {entry.flow_init_from}"
        if entry.teacher:
            yield f"teacher    {entry.teacher}"
        yield f"objective  {_values(entry.objective.model_dump(mode='json'))}"
        # The objective's line has only the names of its networks, which would hide a change of their layers.
        for key, network in training.objective.networks.items():
            yield f"with       {key}: {_values(network.options)}"
        yield f"clip       {_values(recipe.sampling.model_dump(mode='json'))}"
        yield f"optimizer  {_values(optimizer)}"
        yield f"batch      {recipe.global_batch_size} clips, normalized by {recipe.micro_batch_size}" + (
            ", synchronized" if recipe.sync_bn else ""
        )
        yield f"schedule   {recipe.schedule.name}, {recipe.steps:,} steps: {_rates(replicate)}"
        yield f"clips      {recipe.steps * recipe.global_batch_size:,} in all"
        more = recipe.model_dump(
            mode="json",
            include={
                "dropout",
                "precision",
                "precise_bn_batches",
                "batch_norm_momentum",
                "ema_decay",
                "final_weights",
            },
        )
        yield f"besides    {_values(more)}"
        if entry.train_fraction != 1.0:
            yield f"share      {entry.train_fraction:g} of each class"
        yield f"source     {entry.recipe}: {configuration.recipes[entry.recipe].source}"
    yield f"splits     {entry.splits if not isinstance(entry, Ensemble) else 'of its members'}"
    for name in entry.protocols:
        protocol = configuration.protocols[name]
        # Omit the settings that apply only to detectors from the other tasks.
        detection_keys = set() if TASKS[replicate.task].needs_keyframes else {"min_score", "evaluator"}
        yield f"protocol   {name}: {_values(protocol.model_dump(mode='json', exclude=detection_keys))}"


def text(plan: Plan, paper: str) -> str:
    """Describe the experiments in a paper's tables in order, including their teachers and initializations."""
    tables = {name: table for name, table in plan.configuration.tables.items() if table.paper == paper}
    locations: dict[str, list[str]] = {}
    for table in tables.values():
        for name in table.experiments:
            locations.setdefault(name, []).append(table.number)
    parts = []
    done: set[str] = set()
    for name in locations:
        for replicate in reversed(with_sources(plan.replicates(name)[:1])):
            if replicate.experiment not in done:
                done.add(replicate.experiment)
                where = "; ".join(locations.get(replicate.experiment, ["behind others"]))
                parts.append(
                    "\n".join([f"{replicate.experiment} ({where})", *(f"  {line}" for line in lines(replicate))])
                )
    return "\n\n".join(parts) + "\n"

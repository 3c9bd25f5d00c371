"""Which modules a training runs. This module imports no torch, so that a workflow can ask while it is parsed."""

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.plugin_registry import plugin_modules
from pipeline_lib.models.registry import resolve
from pipeline_lib.tasks.files import metrics_module, task_module

RUN = "pipeline_lib.training.train"


def training_modules(specification: TrainingSpec) -> list[str]:
    """The modules that a training's fingerprint covers: the trainer, its objective, its networks and its teacher's.

    The trainer imports objective and networks by name, so that an edit to one network does not retrain the others.
    """
    networks = [specification.model, *specification.objective.networks.values()]
    if specification.teacher is not None:
        networks.append(specification.teacher.model)
    modules = {RUN, specification.objective.module, *(resolve(model.name)[0] for model in networks)}
    modules.update(plugin_modules("objective", specification.objective.name))
    modules.update(plugin_modules("distance", getattr(specification.objective, "distance", "")))
    task = specification.objective.task
    if specification.recipe.val_every and task is not None:
        # What is judged on the way decides which weights are the best.
        modules |= {task_module(task), metrics_module(task)}
    return sorted(modules)

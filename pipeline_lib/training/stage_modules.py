"""List the modules in the training stage's fingerprint, without importing torch (Snakemake imports this)."""

from pipeline_lib.config.job_specs import TrainingSpec
from pipeline_lib.config.plugin_registry import plugin_modules
from pipeline_lib.models.registry import resolve
from pipeline_lib.tasks.files import metrics_module, task_module

RUN = "pipeline_lib.training.train"


def training_modules(specification: TrainingSpec) -> list[str]:
    """Return the modules of the trainer, the objective, the models and the teacher.

    The trainer imports objectives and models by name, so that editing one model does not retrain the others.
    """
    networks = [specification.model, *specification.objective.networks.values()]
    if specification.teacher is not None:
        networks.append(specification.teacher.model)
    modules = {RUN, specification.objective.module, *(resolve(model.name)[0] for model in networks)}
    modules.update(plugin_modules("objective", specification.objective.name))
    modules.update(plugin_modules("distance", getattr(specification.objective, "distance", "")))
    task = specification.objective.task
    if specification.recipe.val_every and task is not None:
        # Validation selects the best weights.
        modules |= {task_module(task), metrics_module(task)}
    return sorted(modules)

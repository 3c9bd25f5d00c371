"""List the entry modules of each stage's code identity, without importing torch (Snakemake imports this)."""

from pipeline_lib.config.data import DatasetConfig, Motion
from pipeline_lib.config.job_specs import TimingSpec, TrainingSpec
from pipeline_lib.config.model_registry import resolve
from pipeline_lib.config.motions import METHODS
from pipeline_lib.config.proposals import PersonDetector, Proposals
from pipeline_lib.config.registry import TASKS, plugin_modules, task_package

EXCLUDE_FROM_FINGERPRINT = True


def manifest_modules(dataset: DatasetConfig) -> list[str]:
    """Return the stage's module and, unless the dataset is a subset of another, its format's importer."""
    if dataset.subset_of is not None:
        return ["pipeline_lib.manifest.build"]
    return [
        "pipeline_lib.manifest.build",
        dataset.format_entry.module,
        *plugin_modules("dataset", dataset.format),
    ]


STRENGTH = ("pipeline_lib.objectives.modist.strength_stage",)
"""The modules that compute per-frame motion strength."""


def motion_modules(kind: Motion) -> list[str]:
    """Return the modules of the stage, the motion method and its underlying flow method.

    Precomputed flow has its own stage.
    """
    method = METHODS[kind.method]
    if method.reads_files:
        return [method.module]
    return ["pipeline_lib.motion.extract", *(method.module for method in kind.methods)]


def proposal_modules(settings: Proposals) -> list[str]:
    """Return the modules of a proposal job."""
    detector = ["pipeline_lib.tasks.detection.detectors"] if isinstance(settings, PersonDetector) else []
    return ["pipeline_lib.tasks.detection.proposals", *detector]


TEACHER = "pipeline_lib.training.teacher"
"""The module that loads a student's teacher."""


def training_modules(spec: TrainingSpec) -> list[str]:
    """Return the modules of the trainer, the objective, the models and the teacher.

    The trainer imports objectives and models by name, so that editing one model does not retrain the others.
    """
    networks = [spec.model, *spec.objective.networks.values()]
    if spec.teacher is not None:
        networks.append(spec.teacher.model)
    modules = {
        "pipeline_lib.training.train",
        spec.objective.module,
        *(resolve(model.name)[0] for model in networks),
    }
    if spec.teacher is not None:
        modules.add(TEACHER)
    modules.update(plugin_modules("objective", spec.objective.name))
    modules.update(plugin_modules("distance", getattr(spec.objective, "distance", "")))
    task = spec.objective.task
    if spec.recipe.val_every and task is not None:
        # Validation selects the best weights.
        modules |= {f"{task_package(task)}.task", f"{task_package(task)}.metrics"}
    return sorted(modules)


def evaluation_modules(network: str, task: str) -> list[str]:
    """Return the modules of an evaluation: the stage, the task and the registered model."""
    return [
        "pipeline_lib.evaluation.evaluate",
        f"{task_package(task)}.task",
        f"{task_package(task)}.metrics",
        resolve(network)[0],
    ]


def features_modules(network: str, task: str) -> list[str]:
    """Return the modules of a feature extraction or retrieval job."""
    return ["pipeline_lib.evaluation.features", f"{task_package(task)}.task", resolve(network)[0]]


def timing_modules(spec: TimingSpec) -> list[str]:
    """Return the modules of a timing job: the stage, and the tasks, models and flow methods that it runs."""
    modules = {"pipeline_lib.evaluation.timing"}
    for evaluation in spec.evaluations:
        modules.update(evaluation_modules(evaluation.training.model.name, evaluation.task))
        if evaluation.training.motion_kind is not None:
            modules.update(motion_modules(evaluation.training.motion_kind))
    return sorted(modules)


def ensemble_modules(task: str) -> list[str]:
    """Return the modules of an ensemble job, which loads no model."""
    return ["pipeline_lib.evaluation.ensemble", f"{task_package(task)}.predictions", f"{task_package(task)}.metrics"]


REPORT = ("pipeline_lib.report.build", *(f"pipeline_lib.report.tasks.{task}" for task in TASKS))

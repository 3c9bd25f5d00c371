"""List the modules in the evaluation stages' fingerprints, without importing torch (Snakemake imports this)."""

from pipeline_lib.models.registry import resolve
from pipeline_lib.tasks.files import combination_module, metrics_module, task_module

SHAPES_NO_ARTIFACT = True


def evaluation_modules(network: str, task: str) -> list[str]:
    """Return the modules of an evaluation: the stage, the task and the registered model."""
    return ["pipeline_lib.evaluation.evaluate", task_module(task), metrics_module(task), resolve(network)[0]]


def retrieval_modules(network: str, task: str) -> list[str]:
    """Return the modules of a retrieval job."""
    return ["pipeline_lib.evaluation.retrieval", task_module(task), resolve(network)[0]]


def features_modules(network: str, task: str) -> list[str]:
    """Return the modules of a feature extraction job."""
    return ["pipeline_lib.evaluation.features", task_module(task), resolve(network)[0]]


def gradcam_modules(network: str, task: str) -> list[str]:
    """Return the modules of the report's Grad-CAM job."""
    return ["pipeline_lib.inference.gradcam.stage", task_module(task), resolve(network)[0]]


def ensemble_modules(task: str) -> list[str]:
    """Return the modules of an ensemble job, which loads no model."""
    return ["pipeline_lib.evaluation.ensemble", combination_module(task), metrics_module(task)]

"""Registry of evaluation tasks and their requirements.

Other code never branches on a task's name; it reads these entries. Each task has a package in ``pipeline_lib/tasks``.
"""

from typing import NamedTuple


class TaskEntry(NamedTuple):
    """Registry entry of an evaluation task."""

    compares_with: tuple[str, ...] = ()
    """Modalities loaded as ground truth, in addition to the model's input."""
    averages: bool = True
    """Whether the saved predictions can be averaged by an ensemble."""
    needs_keyframes: bool = False
    """Whether the task requires a dataset with keyframes and boxes."""
    needs_render_parameters: bool = False
    """Whether the task reads a synthetic dataset's rendering parameters to derive ground-truth motion."""


TASKS: dict[str, TaskEntry] = {
    "classification": TaskEntry(),
    "detection": TaskEntry(needs_keyframes=True),
    "flow": TaskEntry(compares_with=("flow",), averages=False, needs_render_parameters=True),
}


def task_package(task: str) -> str:
    """Return the name of the package that implements a task."""
    return "pipeline_lib.tasks." + {"flow": "flow_probe"}.get(task, task)


def streams(seen: str) -> tuple[str, ...]:
    """Split a modality such as ``rgb+flow`` into its streams."""
    return tuple(seen.split("+"))


def eval_modalities(task: str, seen: str) -> tuple[str, ...]:
    """Return the modalities to load for evaluation: the model's input ``seen`` and the task's ground truth."""
    return tuple(dict.fromkeys((*streams(seen), *TASKS[task].compares_with)))

"""List the modules in the report stage's fingerprint: the page and each task's presentation."""

from pipeline_lib.config.tasks import TASKS, task_package

SHAPES_NO_ARTIFACT = True

REPORT = ("pipeline_lib.report.build", *(f"{task_package(task)}.presentation" for task in TASKS))

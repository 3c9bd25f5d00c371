"""The modules of the report stage: the page, and the presentation of each task."""

from pipeline_lib.config.tasks import TASKS, task_package

SHAPES_NO_ARTIFACT = True

REPORT = ("pipeline_lib.report.build", *(f"{task_package(task)}.presentation" for task in TASKS))

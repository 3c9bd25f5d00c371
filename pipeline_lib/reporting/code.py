"""The modules of the report stage: the page, and the presentation of each task."""

from pipeline_lib.configuration.tasks import TASKS

SHAPES_NO_ARTIFACT = True

REPORT = ("pipeline_lib.reporting.report", *(f"pipeline_lib.tasks.{task}.presentation" for task in TASKS))

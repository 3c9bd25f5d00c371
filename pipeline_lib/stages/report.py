"""Write the HTML report of a target."""

from collections.abc import Mapping
from pathlib import Path

from pydantic import Json

from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.layout import FEATURES, RETRIEVAL, SCORES, WEIGHTS, Layout
from pipeline_lib.artifacts.ledger import EVERYTHING
from pipeline_lib.config import stage_modules
from pipeline_lib.config.base import non_default
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.planning.interface import JobContext, JobPlan


def plan_job(jobs: JobContext, wildcards: Mapping[str, str]) -> JobPlan:
    """Plan a report. It shows the provenance of its inputs, so it depends on more than their content."""
    target = wildcards["target"]
    spec = jobs.plan.report(target)
    paths = jobs.plan.report_inputs(target)

    def folders_with(file: str) -> list[str]:
        return ["/".join(path.parent.relative_to(jobs.layout.root).parts[1:]) for path in paths if path.name == file]

    lookups = {
        "dataset": jobs.plan.datasets_behind(target),
        "replicate": folders_with(WEIGHTS),
        "evaluation": folders_with(SCORES),
        "retrieval": folders_with(RETRIEVAL),
        "features": folders_with(FEATURES),
        "timed": target if spec.models else None,
    }
    # A command-line argument is limited to 128 KiB, so values are hashed and defaults are omitted.
    return JobPlan(
        {key: digest(value) for key, value in non_default(spec).items()},
        {"spec": spec.model_dump_json(exclude_defaults=True)},
        lookups,
        parts={name: [EVERYTHING] for name in ("manifests", "weights", "scores", "retrieval", "features")},
        modules=stage_modules.REPORT,
    )


def run(spec: Json[ReportSpec], root: Path, output: Path | None = None) -> None:
    """Write a self-contained HTML report."""
    from pipeline_lib.report.build import write_report
    from pipeline_lib.report.results_table import results_text

    output = output or Layout(root).report(spec.name)
    print(f"{results_text(write_report(spec, root, output))}\n\n{output}")

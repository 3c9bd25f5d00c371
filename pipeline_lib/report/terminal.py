"""Format a target's results for the terminal, as a run prints them at its end."""

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.manifest.summarize import findings_text
from pipeline_lib.report.collect import collect
from pipeline_lib.report.paper_tables.build import paper_text, paper_views
from pipeline_lib.report.results_table import costs_text, differences_text, results_text
from pipeline_lib.report.training_inputs import training_inputs_text
from pipeline_lib.utils.suggestions import suggest


def results_summary(spec: ReportSpec, layout: Layout, warning: str = "") -> str:
    """Format the data checks, the results tables, the cost and the path of a target's report.

    Args:
        spec: The target's experiments and comparisons.
        layout: The output root that holds their results.
        warning: Why the results are stale, if they are.
    """
    report = collect(spec, layout.root)
    checks = [findings_text(dataset.findings, f"Data checks of {name}") for name, dataset in report.datasets.items()]
    tables = [*map(paper_text, paper_views(report)), results_text(report), differences_text(report.comparisons)]
    if warning:
        tables.insert(0, "The following results may be STALE: see the warning at the end.")

    page = layout.report(spec.name)
    location = f"Report: {page}"
    if not page.is_file():
        location += f" (not yet written; run `{suggest('run', spec.target)}`)"
    paragraphs = [*checks, training_inputs_text(report), *tables, costs_text(report), location, warning]
    return "\n\n".join(filter(None, paragraphs))

"""Format a target's results for the terminal, as a run prints them at its end."""

import re
from collections.abc import Sequence
from pathlib import Path

from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.config.distillations import DEFAULT_MODEL
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.config.registry import plugin_modules, plugin_sources
from pipeline_lib.manifest.summarize import findings_text, with_details_command
from pipeline_lib.report.collect import Report, collect
from pipeline_lib.report.distillation import SCREEN_WIDTH, DistillationSummary
from pipeline_lib.report.paper_tables.build import paper_text, paper_views
from pipeline_lib.report.results import Result
from pipeline_lib.report.results_table import costs_text, differences_text, results_text
from pipeline_lib.report.training_inputs import training_inputs_text
from pipeline_lib.tasks.files import PredictionsFile
from pipeline_lib.utils.suggestions import suggest, suggested_folder


def results_summary(spec: ReportSpec, layout: Layout, warning: str = "") -> str:
    """Format the data checks, the results tables, the cost and the path of a target's report.

    Args:
        spec: The target's experiments and comparisons.
        layout: The output root that holds their results.
        warning: Why the results are stale, if they are.
    """
    report = collect(spec, layout.root)
    checks = []
    for name, dataset in report.datasets.items():
        findings = [with_details_command(finding, layout.manifest_folder(name)) for finding in dataset.findings]
        checks.append(findings_text(findings, f"Data checks of {name}"))
    tables = [*map(paper_text, paper_views(report)), results_text(report), differences_text(report)]
    if warning:
        tables.insert(0, "The following results may be STALE: see the warning at the end.")

    page = layout.report(spec.name)
    location = f"Report: {page}"
    if not page.is_file():
        location += f" (not yet written; run `{suggest('run', spec.target)}`)"
    summary = DistillationSummary.of(report)
    paragraphs = [*checks, training_inputs_text(report), *tables, costs_text(report)]
    paragraphs += [summary.text() if summary else "", location, warning]
    return "\n\n".join(filter(None, paragraphs))


def final_summary(
    spec: ReportSpec, layout: Layout, videos: Path | None = None, more_commands: Sequence[str] = ()
) -> str:
    """Format the end of a run: one screen for a distillation, and all results for any other target.

    Args:
        spec: The target's experiments and comparisons.
        layout: The output root that holds their results.
        videos: What the suggested ``predict`` command classifies. The default is one of the evaluated videos.
        more_commands: Further commands to suggest for a distillation.
    """
    summary = DistillationSummary.of(collect(spec, layout.root)) if spec.models else None
    if summary is None:
        return results_summary(spec, layout)

    commands = [] if spec.is_trial else model_commands(summary.report, summary.recommended.result, videos)
    commands += [suggest("results", spec.target), *more_commands]
    page = layout.report(spec.name)
    folder = suggested_folder()
    if folder is not None:
        page = folder / layout.root.name / page.relative_to(layout.root)
    return "\n".join([summary.text(), "", *map(_wrap_command, commands), f"Report: {page}"])


def _wrap_command(command: str) -> str:
    """Break a long command between its arguments, so that it can still be pasted into a shell."""
    lines = [" "]
    for word in re.findall(r"""(?:'[^']*'|"[^"]*"|\S)+""", command):
        if len(f"{lines[-1]} {word} \\") > SCREEN_WIDTH:
            lines.append("   ")
        lines[-1] += f" {word}"
    return " \\\n".join(lines)


def model_commands(report: Report, result: Result, videos: Path | None = None) -> list[str]:
    """Suggest running a result's first model, by default on a video that it was evaluated on, and exporting it."""
    replicate = result.replicates[0]
    manifest = read_table(report.layout.manifest(result.dataset), ["id", "path"]).to_pandas().set_index("id")
    example = manifest.reindex(PredictionsFile(replicate.predictions).ids[:1], columns=["path"]).dropna(axis=1)
    video = example["path"].item() if "path" in example else "VIDEO"
    # Synthetic and downloaded videos can be in the output folder, whose absolute path may be that of the installation.
    root = report.layout.root
    if Path(video).is_relative_to(root.resolve()):
        video = root / Path(video).relative_to(root.resolve())
    is_segment = report.datasets[result.dataset].has_segments

    roles = {experiment: role for role, experiment in report.spec.models.items()}
    folder = suggested_folder()
    options: list[str | Path] = []
    model: str | Path
    if folder is not None and not report.spec.is_trial and result.name in roles:
        role = roles[result.name]
        model = folder if role == DEFAULT_MODEL else folder / role
    else:
        model = result.name
        if report.layout.root != Path("output"):
            options += ["--root", report.layout.root]
        if replicate.split != 1:
            options += ["--split", str(replicate.split)]
        if replicate.seed != 0:
            options += ["--seed", str(replicate.seed)]
        names = [result.name, *result.experiment.members]
        networks = [entry.model for entry in report.spec.experiments if entry.name in names and entry.model]
        for source in plugin_sources(*(module for name in networks for module in plugin_modules("model", name))):
            options += ["--plugin", source]

    commands = []
    if videos or not is_segment:
        commands.append(suggest("predict", model, str(videos or video), *options, with_config=False))
    if is_segment:
        commands.append(suggest("predict", model, video, "--timeline", *options, with_config=False))
    return [*commands, suggest("export", model, *options, with_config=False)]

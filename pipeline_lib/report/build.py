"""The report stage, which renders one self-contained HTML page from experiment artifacts.

The page is reproducible byte for byte: it contains no dates, host names or random ids. Only the commands that it
suggests depend on the options of the invocation that wrote it, and a distillation's page shows measured times.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from operator import attrgetter
from pathlib import Path

from markupsafe import Markup
from PIL import Image

from pipeline_lib import __version__
from pipeline_lib.artifacts.atomic import write_bytes
from pipeline_lib.artifacts.provenance import (
    Record,
    artifact_digest,
    distribution_versions,
    read_record,
)
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.config.registry import TASKS
from pipeline_lib.config.stage_modules import REPORT
from pipeline_lib.manifest.summarize import findings_html
from pipeline_lib.metrics.intervals import MIN_REPLICATES
from pipeline_lib.motion.color_wheel import wheel_legend
from pipeline_lib.report import classes
from pipeline_lib.report.collect import Comparison, Report, collect, primary_column
from pipeline_lib.report.distillation import DistillationSummary
from pipeline_lib.report.galleries import Gallery, MistakeGallery, galleries, mistake_galleries
from pipeline_lib.report.paper_tables.build import paper_views
from pipeline_lib.report.parts import SummaryTile, split_tile, verdict_tile
from pipeline_lib.report.plots import flow_probe as flow_plots
from pipeline_lib.report.plots import representations, sweeps, tradeoffs, training
from pipeline_lib.report.plotting import image_url, svg
from pipeline_lib.report.results import Result, group_by, load_presentation, swept_label
from pipeline_lib.report.results_table import result_tables
from pipeline_lib.report.terminal import model_commands
from pipeline_lib.report.training_inputs import TrainingInputs, training_inputs
from pipeline_lib.tasks.files import NUM_NEIGHBORS
from pipeline_lib.utils.errors import counted
from pipeline_lib.utils.suggestions import suggest, without_program_path
from pipeline_lib.utils.text import load_template

DATA_FILES = ("page.html.j2", "base.html.j2", "page.css")
"""The page template and the CSS next to this module, included in the code fingerprint."""


PLOTS = {
    plot.name: plot
    for module in (sweeps, tradeoffs, training, classes, flow_plots, representations)
    for plot in module.PLOTS
}
"""The plots by name, in page order."""


def _render_plots(report: Report) -> dict[str, list[tuple[Markup, str]]]:
    """Render all applicable plots and return section anchor → (SVG, caption) pairs."""
    by_section = defaultdict(list)
    for plot in PLOTS.values():
        for i, (figure, title, caption) in enumerate(plot.draw(report)):
            by_section[plot.section].append((svg(figure, f"{plot.name} {i}", title), caption))
    return by_section


def _score_tile(results: Sequence[Result], names_protocol: bool, unit: str) -> SummaryTile:
    """Summarize the primary metric of one result, or its range over all values of a sweep."""
    result = results[0]
    column = primary_column(result)
    name = result.family if len(results) > 1 else result.name
    detail = f"{name} on {counted(result.num_videos, unit)} of {result.dataset}"
    if names_protocol:
        detail += f", {result.protocol}"
    if len(result.replicates) > 1:
        detail += f"; mean of {len(result.replicates)} runs"
    elif len(results) == 1 and result.interval(column.name):
        detail += "; 95% CI " + " to ".join(map(column.format, result.interval(column.name)))

    means = [other.mean(column.name) for other in results]
    if len(results) > 1:
        labels = [swept_label(other.experiment.swept) for other in results]
        detail += ": " + "; ".join(
            f"{column.format(mean)} at {label}" for mean, label in zip(means, labels, strict=True)
        )
    if all(all(other.at_chance) for other in results):
        detail += ". This is not significantly above chance"
    score_range = " to ".join(dict.fromkeys(map(column.format, (min(means), max(means)))))
    score = f"{score_range} {column.unit}".replace(" %", "%")
    return SummaryTile("How good is the model?", f"{score} {column.label}", f"{detail}.")


def _sweep_differences(entries: Sequence[Comparison]) -> str:
    """List the difference and its CI for each value of a sweep."""
    first = entries[0].first
    second = entries[0].second
    names = [result.family for result in (first, second)]
    if first.family == second.family:
        names[1] = swept_label(second.experiment.swept)

    parts = []
    for entry in entries:
        assert entry.difference is not None
        mean, low, high = map(entry.column.signed, (entry.difference.mean, entry.difference.low, entry.difference.high))
        values = entry.second.experiment.swept | entry.first.experiment.swept
        parts.append(f"{mean} ({low} to {high}) at {swept_label(values)}")
    return (
        f"{' − '.join(names)}: {'; '.join(parts)}. The 95% CIs are not adjusted for {len(entries)} comparisons, and "
        "choosing a value by these results would overstate its gain."
    )


def _comparison_tile(
    entries: Sequence[Comparison], inputs: Mapping[str, TrainingInputs], names_protocol: bool, unit: str
) -> SummaryTile:
    """Summarize one comparison, or those of all values of a sweep.

    The answer is a plain yes or no only if all of them agree, and their intervals include the variance between seeds.
    """
    entry = entries[0]
    assert entry.difference is not None
    if len(entries) == 1:
        label = f"{entry.label}, {entry.first.protocol}" if names_protocol else entry.label
        detail = f"{label}: {entry.column.format_difference(entry.difference, unit)}."
    else:
        detail = _sweep_differences(entries)

    question = "Is it better?"
    first = inputs.get(entry.first.name)
    second = inputs.get(entry.second.name)
    if first and second:
        if first.is_distilled and not second.is_distilled:
            question = f"Did {first.method} help?"
        if first.num_videos != second.num_videos:
            detail += (
                f" The first model was trained on {first.num_videos:,} {unit}s, the second on {second.num_videos:,}."
            )

    directions = Counter(other.verdict.split()[0] for other in entries)
    significant = [direction for direction in ("better", "worse") if direction in directions]
    if not significant:
        return verdict_tile(question, 0, 0, detail)

    answer = significant[0]
    if len(directions) > 1:
        counts = " and ".join(f"{direction} for {directions[direction]}" for direction in significant)
        answer = f"{counts} of {len(entries)} values"
    num_seeds = min(entry.difference.num_first, entry.difference.num_second)
    if num_seeds < MIN_REPLICATES:
        answer += " with this seed" if num_seeds == 1 else " with these seeds"
    if answer not in significant:
        return SummaryTile(question, answer.capitalize(), detail)
    sign = 1 if answer == "better" else -1
    return verdict_tile(question, sign, sign, detail)


def _tiles(report: Report, inputs: Mapping[str, TrainingInputs]) -> list[SummaryTile]:
    """Build the summary tiles: the main model's score, its gain over the baseline, and the checks of the split."""
    has_protocols = len({result.protocol for result in report.results}) > 1
    tiles = [_score_tile(report.sweep_of(result), has_protocols, report.unit) for result in report.headlines[:1]]

    families = group_by(report.comparisons, attrgetter("first.family", "second.family", "first.protocol"))
    for entries in list(families.values())[:1]:
        comparable = [entry for entry in entries if entry.difference is not None]
        if comparable:
            tiles.append(_comparison_tile(comparable, inputs, has_protocols, report.unit))

    findings = [finding for dataset in report.datasets.values() for finding in dataset.findings]
    if any(finding.check == "split" for finding in findings):
        tiles.append(split_tile(findings))
    return tiles


def _commands(report: Report, summary: DistillationSummary | None) -> list[str]:
    """Suggest what to run next."""
    target = report.spec.target
    commands = [suggest("results", target)]
    if report.results:
        commands.append(suggest("results", target, "--output", "results.csv"))
    if summary is not None:
        return [*model_commands(report, summary.recommended.result), *commands]
    for result in report.headlines:
        if TASKS[result.task].has_logits:
            return [*model_commands(report, result), *commands]
    return commands


def shown_artifacts(report: Report) -> list[Path]:
    """List the artifacts behind the page, with one representative shard for each set of shards."""
    paths = list(report.inputs)
    for path in report.inputs:
        provenance = read_record(path) or {}
        for key in provenance.get("inputs", {}):
            if "*" in key:
                paths += sorted(report.layout.root.glob(key))[:1]
    return list(dict.fromkeys(paths))


@without_program_path()
def page(
    report: Report,
    motion_galleries: Sequence[Gallery] = (),
    record: Record | None = None,
    mistakes: Sequence[MistakeGallery] = (),
) -> str:
    """Render the report as one self-contained HTML page.

    Args:
        report: From ``collect``.
        motion_galleries: Examples of each motion representation.
        record: The provenance record to embed.
        mistakes: Examples of misclassified videos.
    """
    tables = result_tables(report)
    inputs = training_inputs(report)
    summary = DistillationSummary.of(report)
    sections = []
    for task, results in group_by(report.results, lambda result: result.task).items():
        sections += load_presentation(task).sections(results)

    return load_template(__package__, DATA_FILES).render(
        report=report,
        summary=summary,
        tiles=[] if summary else _tiles(report, inputs),
        training_inputs=inputs,
        commands=_commands(report, summary),
        suggest=suggest,
        papers=paper_views(report),
        tables=tables,
        legend=dict.fromkeys(column.description for table in tables for column in table.columns),
        class_tables=classes.class_tables(report),
        sections=sections,
        plots=_render_plots(report),
        num_neighbors=NUM_NEIGHBORS,
        galleries=motion_galleries,
        mistakes=mistakes,
        wheel=image_url(Image.fromarray(wheel_legend()), "png"),
        findings_html=findings_html,
        specifications=[
            (name, json.dumps(metadata.get("specification", {}), indent=2, sort_keys=True, ensure_ascii=False))
            for name, metadata in report.trainings.items()
        ],
        library=__version__,
        record=record or {},
    )


def write_report(spec: ReportSpec, root: Path, output: Path) -> Report:
    """Write the HTML report atomically unless it is up to date, and return its data.

    Args:
        spec: The experiments, comparisons and paper tables to show.
        root: The output root that holds their results.
        output: The HTML file.
    """
    with Stage("report", REPORT, output) as stage:
        report = collect(spec, root)
        motion_galleries = galleries(report)
        mistakes = mistake_galleries(report)
        inputs = {path: artifact_digest(path) for path in shown_artifacts(report)}
        versions = distribution_versions(
            ["jinja2", "matplotlib", "numpy", "pillow", "scipy", "opencv-contrib-python-headless"]
        )
        if not stage.reuse(spec.model_dump(mode="json"), inputs, versions):
            write_bytes(output, page(report, motion_galleries, stage.record, mistakes).encode())
            stage.finish({"artifacts": len(inputs)})
    return report

"""The report stage, which renders one self-contained HTML page from experiment artifacts.

The page is reproducible byte for byte: it contains no dates, host names or random ids.
"""

import json
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from markupsafe import Markup

from pipeline_lib import __version__
from pipeline_lib.artifacts.layout import Layout
from pipeline_lib.artifacts.provenance import (
    Record,
    code_label,
    content_digest,
    distribution_versions,
    read_record,
    with_placeholder,
    write_page,
)
from pipeline_lib.artifacts.stage import Stage
from pipeline_lib.config.job_specs import ReportSpec
from pipeline_lib.config.registry import TASKS
from pipeline_lib.config.stage_modules import REPORT
from pipeline_lib.data.manifest.data_checks import findings_html
from pipeline_lib.report.collect import Report, collect, primary_column
from pipeline_lib.report.galleries import Gallery, MistakeGallery, color_wheel_image, galleries, mistake_galleries
from pipeline_lib.report.paper_tables.build import paper_views
from pipeline_lib.report.parts import Tile, split_tile, verdict_tile
from pipeline_lib.report.plots import representations, tradeoffs, training
from pipeline_lib.report.results_table import result_tables
from pipeline_lib.tasks.files import NUM_NEIGHBORS
from pipeline_lib.tasks.flow_probe import visualize as predicted_flow
from pipeline_lib.tasks.plotting import Plot, svg
from pipeline_lib.tasks.results import load_presentation
from pipeline_lib.utils.text import templates

DATA_FILES = ("page.html.j2", "base.html.j2", "page.css")
"""The page template and style sheet next to this module, included in the code fingerprint."""


def _of_task(plot: Plot, task: str) -> Plot[Report]:
    """Adapt a task's plot to take the whole report as input."""
    return replace(plot, draw=lambda report: plot.draw(report.of_task(task)))


def plots() -> dict[str, Plot[Report]]:
    """Return the plots by name, in page order."""
    task_plots = [_of_task(plot, task) for task in TASKS for plot in load_presentation(task).plots]
    ordered = (*tradeoffs.PLOTS, *training.PLOTS, *task_plots, predicted_flow.PLOT, *representations.PLOTS)
    return {plot.name: plot for plot in ordered}


def _render_plots(report: Report) -> dict[str, list[tuple[Markup, str]]]:
    """Render all applicable plots and return section anchor → (SVG, caption) pairs."""
    by_section = defaultdict(list)
    for plot in plots().values():
        for i, (figure, title, caption) in enumerate(plot.draw(report)):
            by_section[plot.section].append((svg(figure, f"{plot.name} {i}", title), caption))
    return by_section


def _tiles(report: Report) -> list[Tile]:
    """Answer the first questions: how good the main model is, whether it beats its baseline, and about the split."""
    tiles = []
    has_protocols = len({result.protocol for result in report.results}) > 1
    for result in report.headlines[:1]:
        column = primary_column(result)
        metrics = result.runs[0].metrics["metrics"]
        detail = f"{result.name} on {result.num_videos} videos of {result.experiment.dataset}"
        if has_protocols:
            detail += f", {result.protocol}"
        if len(result.runs) > 1:
            detail += f"; mean of {len(result.runs)} runs"
        elif column.interval and column.interval[0] in metrics:
            detail += "; 95% CI " + " to ".join(column.shown(column.factor * metrics[key]) for key in column.interval)
        score = f"{column.shown(column.factor * result.mean(column.name))} {column.unit}".replace(" %", "%")
        tiles.append(Tile("How good is the model?", f"{score} {column.label}", f"{detail}."))
    for entry in report.comparisons[:1]:
        delta = entry.difference
        if delta is not None:
            label = f"{entry.label}, {entry.first.protocol}" if has_protocols else entry.label
            mean, low, high = map(entry.column.signed, (delta.mean, delta.low, delta.high))
            detail = f"{label}: {mean} {entry.column.unit_of_difference} (95% CI {low} to {high}, over {delta.over})."
            is_taught = entry.first.experiment.stage in ("distill", "finetune") and entry.second.experiment.is_baseline
            sign = {"better": 1, "worse": -1}.get(entry.verdict.split()[0], 0)
            tiles.append(verdict_tile("Did distillation help?" if is_taught else "Is it better?", sign, sign, detail))
    findings = [finding for dataset in report.datasets.values() for finding in dataset.findings]
    return tiles + ([split_tile(findings)] if any(finding.check == "split" for finding in findings) else [])


def _commands(report: Report) -> list[str]:
    """Suggest what to run next."""
    models = [
        result for result in report.headlines if result.task == "classification" and not result.experiment.members
    ]
    predict = [f"flowdistill predict VIDEO --experiment {result.name}" for result in models[:1]]
    return [*predict, f"flowdistill results {report.spec.name}", "flowdistill fit MY_VIDEOS -o run"]


def shown_artifacts(report: Report, shown: Sequence[Gallery], mistakes: Sequence[MistakeGallery] = ()) -> list[Path]:
    """List the artifacts behind the page, with one representative shard for each set of shards."""
    paths = [*report.inputs, *(path for gallery in shown for strip in gallery.strips for path in strip.shards)]
    paths += [shard for gallery in mistakes for shard in gallery.shards]
    for path in tuple(paths):
        provenance = read_record(path) or {}
        for pattern in (key for key in provenance.get("inputs", {}) if "*" in key):
            paths += sorted(report.layout.root.glob(pattern))[:1]
    return list(dict.fromkeys(paths))


def _provenance(layout: Layout, paths: Sequence[Path]) -> tuple[list[tuple[str, str, str]], list[dict[str, Any]]]:
    """Collect the package versions and the provenance of the artifacts."""
    versions: dict[tuple[str, str], set[str]] = defaultdict(set)
    rows = []
    for path in paths:
        provenance = read_record(path) or {}
        if "digest" not in provenance or layout.provenance_file(path) is not None:
            continue
        stage = str(provenance.get("stage", "unknown"))
        for name, version in {**provenance.get("versions", {}), "python": provenance.get("python")}.items():
            if version:
                versions[name, str(version)].add(stage)
        rows.append(
            {
                "name": layout.key(path) or path.name,
                "digest": str(provenance["digest"]),
                "code": code_label(provenance),
                "inputs": sorted((str(name), str(value)) for name, value in provenance.get("inputs", {}).items()),
            }
        )
    return [(*key, ", ".join(sorted(stages))) for key, stages in sorted(versions.items())], rows


def page(
    report: Report,
    shown: Sequence[Gallery] = (),
    record: Record | None = None,
    mistakes: Sequence[MistakeGallery] = (),
) -> str:
    """Render the report as HTML, with the motion galleries ``shown`` and the provenance ``record`` embedded."""
    versions, provenance = _provenance(report.layout, shown_artifacts(report, shown, mistakes))
    tables = result_tables(report)
    sections = []
    legends = []
    headlines = []
    for task in dict.fromkeys(result.task for result in report.results):
        presentation = load_presentation(task)
        columns = {column for table in tables if table.task == task for column in table.columns}
        legends.append(presentation.legend([column for column in presentation.columns if column in columns]))
        sections += presentation.sections(report.of_task(task).results)
        headlines.append(presentation.columns[0].label)
    template = templates(__package__, DATA_FILES).get_template("page.html.j2")
    return template.render(
        report=report,
        tiles=_tiles(report),
        commands=_commands(report),
        papers=paper_views(report),
        tables=tables,
        legends=legends,
        headline=" or ".join(headlines),
        sections=sections,
        plots=_render_plots(report),
        num_neighbors=NUM_NEIGHBORS,
        galleries=shown,
        mistakes=mistakes,
        wheel=color_wheel_image() if shown else None,
        findings_html=findings_html,
        versions=versions,
        origins=provenance,
        specifications=[
            (name, json.dumps(metadata.get("specification", {}), indent=2, sort_keys=True, ensure_ascii=False))
            for name, metadata in report.trainings.items()
        ],
        library=__version__,
        record=record or {},
    )


def write_report(spec: ReportSpec, root: Path, output: Path) -> Report:
    """Write the HTML report atomically unless it is up to date, and return its data."""
    with Stage("report", REPORT, output) as stage:
        report = collect(spec, root)
        motion_galleries = galleries(report)
        mistakes = mistake_galleries(report)
        inputs = {path: content_digest(path) for path in shown_artifacts(report, motion_galleries, mistakes)}
        versions = distribution_versions(
            ["jinja2", "matplotlib", "numpy", "pillow", "scipy", "opencv-contrib-python-headless"]
        )
        if not stage.reuse(spec.model_dump(mode="json"), inputs, versions):
            write_page(output, page(report, motion_galleries, with_placeholder(stage.record), mistakes))
            stage.finish({"artifacts": len(inputs)})
    return report

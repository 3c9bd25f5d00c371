"""Registry of all plots, shared and task-specific."""

from dataclasses import replace

from markupsafe import Markup

from pipeline_lib.config.tasks import TASKS
from pipeline_lib.inference.gradcam import plots as gradcam
from pipeline_lib.report.compare import PlotInputs
from pipeline_lib.report.plots import comparisons, representations, tradeoffs, training
from pipeline_lib.tasks.flow_probe import visualize as predicted_flow
from pipeline_lib.tasks.plotting import Plot, svg
from pipeline_lib.tasks.results import load_presentation


def _of_task(task: str) -> list[Plot[PlotInputs]]:
    """Adapt a task's plots to take the whole report as input."""

    def whole(plot: Plot) -> Plot[PlotInputs]:
        return replace(plot, draw=lambda material: plot.draw(material.of_task(task)))

    return [whole(plot) for plot in load_presentation(task).plots]


def plots() -> dict[str, Plot[PlotInputs]]:
    """Return the plots by name, in page order."""
    overview = (
        tradeoffs.COST,
        *tradeoffs.CLIP_PLOTS,
        comparisons.DIFFERENCES,
        comparisons.LEARNING_GAP,
        *training.PLOTS,
    )
    analysis = (gradcam.PLOT, representations.TSNE, representations.TEMPORAL_WEIGHTS)
    task_plots = [plot for task in TASKS for plot in _of_task(task)]
    return {plot.name: plot for plot in (*overview, *task_plots, predicted_flow.PLOT, *analysis)}


def render_plots(material: PlotInputs) -> dict[str, list[tuple[Markup, str]]]:
    """Render all applicable plots and return section anchor → (SVG, caption) pairs."""
    by_section: dict[str, list[tuple[Markup, str]]] = {}
    for plot in plots().values():
        for i, rendered in enumerate(plot.draw(material)):
            by_section.setdefault(plot.place, []).append(
                (svg(rendered.figure, f"{plot.name} {i}", rendered.title), rendered.caption)
            )
    return by_section

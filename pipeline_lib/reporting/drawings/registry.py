"""Registry of all plots, shared and task-specific."""

from dataclasses import replace

from markupsafe import Markup

from pipeline_lib.configuration.tasks import TASKS
from pipeline_lib.reporting.drawings import (
    clips,
    cost,
    differences,
    gradcam,
    leads,
    predicted_flow,
    temporal_weights,
    training,
    tsne,
)
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.drawing import Drawing, svg
from pipeline_lib.tasks.results import load_presentation


def _of_task(task: str) -> list[Drawing[Material]]:
    """Adapt a task's plots to take the whole report as input."""

    def whole(drawing: Drawing) -> Drawing[Material]:
        return replace(drawing, draw=lambda material: drawing.draw(material.of_task(task)))

    return [whole(drawing) for drawing in load_presentation(task).drawings]


def drawings() -> dict[str, Drawing[Material]]:
    """Return the plots by name, in page order."""
    overview = (cost.DRAWING, *clips.DRAWINGS, differences.DRAWING, leads.DRAWING, *training.DRAWINGS)
    analysis = (gradcam.DRAWING, tsne.DRAWING, temporal_weights.DRAWING)
    task_plots = [plot for task in TASKS for plot in _of_task(task)]
    return {plot.name: plot for plot in (*overview, *task_plots, predicted_flow.DRAWING, *analysis)}


def pictures(material: Material) -> dict[str, list[tuple[Markup, str]]]:
    """Render all applicable plots and return section anchor → (SVG, caption) pairs."""
    by_section: dict[str, list[tuple[Markup, str]]] = {}
    for plot in drawings().values():
        for i, rendered in enumerate(plot.draw(material)):
            by_section.setdefault(plot.place, []).append(
                (svg(rendered.figure, f"{plot.name} {i}", rendered.title), rendered.caption)
            )
    return by_section

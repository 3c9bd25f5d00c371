"""Report content for flow prediction: end-point errors (EPE), overall and by layer (D3D, Figure 4)."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import matplotlib as mpl
from markupsafe import Markup
from matplotlib.figure import Figure

from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.tasks.flow_probe.metrics import errors_of_runs, mean_error
from pipeline_lib.tasks.plotting import COLORS, INK, MARKERS, STYLE, Plot, RenderedPlot
from pipeline_lib.tasks.results import (
    Column,
    Files,
    Groups,
    Names,
    Presentation,
    Result,
    Section,
    TaskResults,
    by_dataset_and_protocol,
    predictions_of,
)

_INCEPTION = re.compile(r"_(\d[a-z])(_|$)")


@dataclass(frozen=True)
class Line:
    """The curve of the experiment that provides a backbone: layer → (mean EPE, ends of its 95% CI), in pixels."""

    name: str
    tuned: bool
    points: dict[str, tuple[float, float, float]]


def short_name(endpoint: str) -> str:
    """Abbreviate Inception layers as D3D does (``MaxPool_3a_3x3`` → ``3A``). Other names are unchanged."""
    match = _INCEPTION.search(endpoint)
    return match[1].upper() if match else endpoint


def _depth(endpoint: str) -> list[tuple[int, str]]:
    """Return a key that sorts layers from input to output, using the stage numbers in their names."""
    return [(int(part), "") if part.isdigit() else (-1, part) for part in re.split(r"(\d+)", short_name(endpoint))]


def layer_curves(results: Sequence[Result]) -> tuple[list[str], list[Line]]:
    """Return the layers in depth order, and one curve per model that is probed at two or more of them."""
    curves: dict[tuple[str, str, str | None], Line] = {}
    for result in results:
        objective = result.experiment.objective
        init_from = result.experiment.init_from
        if not isinstance(objective, FlowRegression) or init_from is None:
            continue
        # Probes with different decoders or flow targets belong to different curves.
        key = (init_from, objective.model_dump_json(exclude={"endpoint"}), result.experiment.motion)
        line = curves.setdefault(key, Line(init_from, not objective.is_frozen, {}))
        files = [predictions_of(result.runs_of(split)) for split in result.splits]
        line.points[objective.endpoint] = mean_error(files)
    lines = [line for line in curves.values() if len(line.points) > 1]
    return sorted(dict.fromkeys(name for line in lines for name in line.points), key=_depth), lines


def make_figure(endpoints: Sequence[str], lines: Sequence[Line], no_motion: Sequence[float]) -> Figure:
    """Plot EPE against layer depth, with dashed lines for fine-tuned backbones.

    ``no_motion`` is the EPE of the zero-flow baseline per layer. Coarser grids average more, which lowers it.
    """
    names = list(dict.fromkeys(line.name for line in lines))
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 3.8), layout="constrained")
        axes = figure.subplots()
        axes.grid(axis="y")
        axes.plot(range(len(endpoints)), no_motion, color=INK, linewidth=1.1, linestyle=":", label="no motion")
        for i, line in enumerate(lines):
            style = names.index(line.name)
            # Dodge horizontally so that error bars do not overlap.
            shift = 0.07 * (i - (len(lines) - 1) / 2)
            xs = [x for x, name in enumerate(endpoints) if name in line.points]
            values = [line.points[endpoints[x]] for x in xs]
            means = [mean for mean, _, _ in values]
            errors = [[mean - low for mean, low, _ in values], [high - mean for mean, _, high in values]]
            axes.errorbar(
                [x + shift for x in xs],
                means,
                yerr=errors,
                color=COLORS[style % len(COLORS)],
                marker=MARKERS[style % len(MARKERS)],
                markersize=5,
                markerfacecolor="none" if line.tuned else None,
                linestyle="--" if line.tuned else "-",
                linewidth=1.5,
                elinewidth=1.0,
                capsize=2.5,
                label=line.name + (", fine-tuned" if line.tuned else ", frozen"),
            )
        axes.set_xticks(range(len(endpoints)), [short_name(name) for name in endpoints])
        axes.set_xlabel("probed layer, from input to output")
        axes.set_ylabel("end-point error, pixels")
        axes.set_ylim(bottom=0)
        axes.legend(loc="center left", bbox_to_anchor=(1.0, 0.5))
    return figure


def draw(task_results: TaskResults) -> list[RenderedPlot]:
    """Plot EPE by layer for each dataset and protocol."""
    plots = []
    for (dataset, protocol), group in by_dataset_and_protocol(task_results.results).items():
        endpoints, lines = layer_curves(group)
        if lines:
            caption = (
                f"{dataset}, {protocol}: error of the flow decoded from each layer's features. The 95 % intervals are "
                "over videos and, if there are several, over training runs."
            )
            zeros = {
                result.experiment.objective.endpoint: result.mean("end_point_error_zeros")
                for result in group
                if isinstance(result.experiment.objective, FlowRegression)
            }
            figure = make_figure(endpoints, lines, [zeros[name] for name in endpoints])
            plots.append(RenderedPlot(figure, "End-point error by probed layer", caption))
    return plots


def _column(name: str, label: str, interval: tuple[str, str] | None = None, reported: bool = True) -> Column:
    return Column(name, label, interval, reported, unit="px", rising=False)


class FlowPresentation(Presentation):
    """``Presentation`` for flow prediction."""

    columns = (
        _column("end_point_error", "EPE", ("end_point_error_interval_low", "end_point_error_interval_high")),
        _column("end_point_error_unit", "EPE, unit direction", reported=False),
        _column("end_point_error_zeros", "No motion"),
        _column("end_point_error_mean_flow", "Mean flow", reported=False),
        _column("moving_end_point_error", "EPE where it moves"),
        _column("moving_end_point_error_zeros", "No motion there", reported=False),
        _column("true_end_point_error", "EPE to true flow"),
        _column("true_end_point_error_reference", "Reference to true flow"),
    )
    plots = (Plot("flow-layers", "layers", "flow probes of one network at two layers or more", draw),)

    def legend(self, columns: Sequence[Column]) -> str:
        """Explain the table columns."""
        text = (
            "In pixels of the stored frames; lower is better. EPE is the end-point error: the mean distance between "
            "predicted and stored flow on the decoder's grid. Below it is its 95 % interval over videos or, with "
            "several runs, the standard deviation over all splits and seeds. “No motion” is the error of predicting "
            "zero flow, and “mean flow” that of predicting each clip's mean flow. “Unit direction” first normalizes "
            "the predicted sine and cosine."
        )
        if any(column.name.startswith("true_") for column in columns):
            text += " The true flow is the ground truth of the synthetic videos."
        return text + " ★ marks the lowest EPE."

    def describe(self, metrics: Mapping[str, Any]) -> str:
        """Format the metrics of one evaluation as a log line."""
        values = metrics["metrics"]
        return (
            f"end-point error {values['end_point_error']:.3f} px, no motion {values['end_point_error_zeros']:.3f} px "
            f"({metrics['num_videos']} videos, {metrics['num_clips']} clips)"
        )

    def difference(self, first: Files, second: Files, names: Names, paired: bool, groups: Groups) -> Difference:
        """Compute the EPE difference in pixels."""
        ids, errors = errors_of_runs([*first, *second], names)
        return difference_of_videos(errors[: len(first)], errors[len(first) :], paired, ResampledGroups.of(ids, groups))

    def sections(self, results: Sequence[Result]) -> list[Section]:
        """Return an empty section to hold the plots."""
        return [Section("layers", "Predicted flow", Markup(""))] if results else []


PRESENTATION: Presentation = FlowPresentation()

"""Plots of flow probes: the error by layer (D3D, Figure 4), and images and videos of predicted flow (Figures 5 and 6).

All flow images in a figure share one scale and color wheel. As in the paper, they show the decoder's grid without
smoothing. The report uses the first videos and the layer with the lowest EPE.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path

import numpy as np
from matplotlib.figure import Figure

from pipeline_lib.config.objectives import FlowRegression
from pipeline_lib.motion.color_wheel import flow_to_rgb, full_scale, wheel_legend
from pipeline_lib.report.collect import Report
from pipeline_lib.report.filmstrip import NUM_COLUMNS, Filmstrip
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import INK, RenderedPlot, add_legend, natural_key, panel_figure, series_style, styled
from pipeline_lib.report.results import Result, group_by
from pipeline_lib.tasks.flow_probe.metrics import mean_error
from pipeline_lib.tasks.flow_probe.scores import FlowScores, PredictedFlow
from pipeline_lib.utils.errors import UserError

METHODS = {"tvl1": "TV-L1", "raft": "RAFT", "farneback": "Farnebäck", "dis": "DIS"}
_INCEPTION = re.compile(r"_(\d[a-z])(_|$)")


def _probe(result: Result) -> FlowRegression:
    assert isinstance(result.experiment.objective, FlowRegression)
    return result.experiment.objective


def layer_name(result: Result) -> str:
    """Name the probed layer. Inception's are abbreviated as D3D does: ``MaxPool_3a_3x3`` → ``3A``."""
    endpoint = _probe(result).endpoint
    match = _INCEPTION.search(endpoint)
    return match[1].upper() if match else endpoint


def layer_curves(results: Sequence[Result]) -> list[list[Result]]:
    """Return the probes of each model that is probed at two or more layers, from input to output."""

    def curve_of(result: Result) -> tuple[str | None, ...]:
        # Probes with different decoders or flow targets belong to different curves.
        experiment = result.experiment
        return experiment.init_from, experiment.motion, _probe(result).model_dump_json(exclude={"endpoint"})

    by_depth = sorted(results, key=lambda result: natural_key(layer_name(result)))
    return [curve for curve in group_by(by_depth, curve_of).values() if len(curve) > 1]


@styled
def _plot_curves(curves: Sequence[Sequence[Result]]) -> Figure:
    """Plot EPE against layer depth, with dashed lines for fine-tuned backbones."""
    backbones = list(dict.fromkeys(curve[0].experiment.init_from for curve in curves))
    # The error of the zero-flow baseline depends on the layer, because coarser grids average more.
    no_motion = {layer_name(result): result.mean("end_point_error_zeros") for curve in curves for result in curve}
    layers = sorted(no_motion, key=natural_key)

    figure = panel_figure((7.8, 3.6), xlabel="probed layer, from input to output", ylabel="end-point error, pixels")
    (axes,) = figure.axes
    axes.plot(layers, [no_motion[layer] for layer in layers], ":", color=INK, linewidth=1.1, label="no motion")

    for i, curve in enumerate(curves):
        backbone = curve[0].experiment.init_from
        is_frozen = _probe(curve[0]).is_frozen
        # Dodge horizontally so that error bars do not overlap.
        shift = 0.07 * (i - (len(curves) - 1) / 2)
        errors = []
        for result in curve:
            errors.append(mean_error([list(result.predictions(split).values()) for split in result.splits]))
        mean, low, high = np.array(errors).T
        axes.errorbar(
            [layers.index(layer_name(result)) + shift for result in curve],
            mean,
            [mean - low, high - mean],
            markerfacecolor=None if is_frozen else "none",
            linestyle="-" if is_frozen else "--",
            capsize=2.5,
            label=f"{backbone}, {'frozen' if is_frozen else 'fine-tuned'}",
            **series_style(backbones.index(backbone)),
        )

    axes.set_ylim(bottom=0)
    add_legend(figure)
    return figure


def draw_errors(report: Report) -> list[RenderedPlot]:
    """Plot EPE by layer for each dataset and protocol."""
    plots = []
    for results in report.groups:
        curves = layer_curves(results) if results[0].task == "flow" else []
        if curves:
            caption = (
                f"{results[0].dataset}, {results[0].protocol}: error of the flow decoded from each layer's features. "
                "The 95% CIs are over videos and, if there are several, over training runs."
            )
            plots.append(RenderedPlot(_plot_curves(curves), "End-point error by probed layer", caption))
    return plots


def filmstrip(flows: Sequence[PredictedFlow]) -> Filmstrip:
    """Arrange the frames, the reference flow and each model's prediction, at the time steps of the first model."""
    first = flows[0]
    max_magnitude = full_scale(first.reference)

    def images_at(step: int) -> list[np.ndarray]:
        images = [first.frames[step], flow_to_rgb(first.reference[step], max_magnitude)]
        for flow in flows:
            # Deeper layers have fewer time steps, so show the latest step at or before this time.
            latest = flow.seconds.searchsorted(first.seconds[step] + 1e-6) - 1
            images.append(flow_to_rgb(flow.predicted[max(0, latest)], max_magnitude))
        return images

    labels = ["frames", METHODS.get(first.method, first.method)]
    labels += [f"{flow.experiment}\nat {flow.endpoint}\nerror {flow.error:.2f} px" for flow in flows]
    legend_text = f"direction;\nfull color:\n{max_magnitude:.1f} px a frame"
    return Filmstrip(labels, first.seconds, images_at, wheel_legend(), legend_text)


def draw_flow(report: Report) -> list[RenderedPlot]:
    """Plot frames, reference flow and predictions for the first videos of each dataset."""
    plots = []
    for results in report.groups:
        # Predicting flow is trivial for models with flow input.
        probes = [result for result in results if result.task == "flow" and result.experiment.modality == "rgb"]
        if not probes:
            continue

        best = min(probes, key=lambda result: result.mean("end_point_error"))
        endpoint = _probe(best).endpoint
        by_video = defaultdict(list)
        for result in probes:
            if _probe(result).endpoint == endpoint:
                for id, sample in FlowScores(result.replicates[0].predictions).samples().items():
                    by_video[id].append(
                        PredictedFlow(result.name, endpoint, result.experiment.motion or "flow", *sample)
                    )

        for id, flows in by_video.items():
            caption = (
                f"{id} of {best.dataset}: its frames, their flow on the decoder's grid, and what each network predicts "
                f"from its features at {layer_name(best)}, the layer with the least error."
            )
            plots.append(RenderedPlot(filmstrip(flows).figure(), f"Predicted flow of {id}", caption))
    return plots


PLOTS = (
    Plot("flow-layers", "layers", "flow probes of one network at two layers or more", draw_errors),
    Plot("predicted-flow", "layers", "a flow probe of a network that sees RGB", draw_flow),
)


def write_predicted_flow(path: Path, flows: Sequence[PredictedFlow], num_columns: int = NUM_COLUMNS) -> None:
    """Write the flow predicted by one or more models for one video.

    Args:
        path: A ``.png`` or ``.svg`` for a figure, or an ``.mp4`` for a real-time video.
        flows: Each model's prediction.
        num_columns: The maximum number of time steps in a figure.

    Raises:
        UserError: If the models were trained on different flow methods.
    """
    methods = list(dict.fromkeys(flow.method for flow in flows))
    if len(methods) > 1:
        raise UserError(f"the decoders were trained on different flow ({', '.join(methods)}): plot them separately.")
    filmstrip(flows).write(path, num_columns)

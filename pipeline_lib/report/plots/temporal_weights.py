"""Distribution of convolution weights by temporal offset (S3D-G, section 4.3 and Figure 5).

The paper inflates I3D from 2D weights, identical at every offset. After training, low-level filters "essentially ignore
the temporal dimension" while higher ones spread over the offsets (caption of Figure 5). The temporal convolutions of
separable models are instead initialized to the identity, which is nonzero only at offset 0.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from safetensors.numpy import load

from pipeline_lib.artifacts.records import WEIGHTS_MAKER, read_weights_file
from pipeline_lib.artifacts.sealing import CorruptFileError, corruption_named
from pipeline_lib.config.errors import nearest
from pipeline_lib.report.plots.inputs import PlotInputs
from pipeline_lib.tasks.plotting import COLORS, INK, STYLE, Plot, RenderedPlot
from pipeline_lib.utils.errors import UserError

QUANTILES = (0.025, 0.25, 0.5, 0.75, 0.975)
"""Quantiles of the box plot, whiskers included. The paper does not specify its whiskers."""
SHOWN = 4
"""Default number of layers, as in the paper."""
COLUMNS = 4


@dataclass(frozen=True)
class LayerWeights:
    """Weight statistics of one convolution by temporal offset.

    Attributes:
        layer: name of the convolution.
        offsets: in frames relative to the output, e.g. (-1, 0, 1).
        quantiles: float64 (offsets, 5), at ``QUANTILES``.
        spread: float64 (offsets,), root mean square.
    """

    layer: str
    offsets: tuple[int, ...]
    quantiles: np.ndarray
    spread: np.ndarray


def _by_depth(name: str) -> tuple[bool, list[tuple[int, str]]]:
    """Return a natural sort key (``blocks.2`` before ``blocks.10``) that puts unnumbered stem layers first."""
    parts = re.split(r"(\d+)", name)
    return len(parts) > 1, [(int(part), "") if part.isdigit() else (-1, part) for part in parts]


def read_layers(path: Path) -> list[LayerWeights]:
    """Compute ``temporal_weights`` of a ``.safetensors`` file without importing torch, which is slow.

    Raises:
        UserError: the file is missing or has no temporal convolution.
        CorruptFileError: the file is corrupt.
    """
    content, _ = read_weights_file(path)
    with corruption_named(path, WEIGHTS_MAKER):
        tensors = load(content)
    return temporal_weights(tensors)


def temporal_weights(tensors: Mapping[str, np.ndarray]) -> list[LayerWeights]:
    """Compute statistics of every (out, in, T, H, W) kernel with T > 1 in a state dict, in depth order.

    Raises:
        UserError: there is no such kernel.
    """
    layers = []
    for name in sorted(tensors, key=_by_depth):
        tensor = tensors[name]
        if tensor.ndim != 5 or tensor.shape[2] < 2:
            continue
        length = tensor.shape[2]
        values = np.moveaxis(tensor.astype(np.float64), 2, 0).reshape(length, -1)
        layers.append(
            LayerWeights(
                layer=name.removesuffix(".weight").removesuffix(".conv").removeprefix("stages."),
                offsets=tuple(range(-((length - 1) // 2), length // 2 + 1)),
                quantiles=np.quantile(values, QUANTILES, axis=1).T,
                spread=np.sqrt((values**2).mean(axis=1)),
            )
        )
    if not layers:
        raise UserError("this network has no temporal convolution: no kernel is longer than one frame.")
    return layers


def chosen(layers: Sequence[LayerWeights], names: Sequence[str] | None) -> list[LayerWeights]:
    """Select layers by name, or evenly spaced ones by default. Raise ``UserError`` for an unknown name."""
    if names is None:
        indices = np.linspace(0, len(layers) - 1, min(SHOWN, len(layers))).round().astype(int)
        return [layers[i] for i in indices]
    if list(names) == ["all"]:
        return list(layers)
    by_name = {entry.layer: entry for entry in layers}
    for name in names:
        if name not in by_name:
            raise UserError(f"there is no temporal convolution called `{name}`. {nearest(name, by_name)}")
    return [by_name[name] for name in names]


def _panel(axes: Axes, entry: LayerWeights) -> None:
    """Plot one box per offset, with whiskers at the 2.5th and 97.5th percentiles."""
    boxes = [
        {"whislo": low, "q1": first, "med": median, "q3": third, "whishi": high}
        for low, first, median, third, high in entry.quantiles
    ]
    lines = {"color": INK, "linewidth": 0.8}
    axes.bxp(
        boxes,
        positions=entry.offsets,
        widths=0.6,
        showfliers=False,
        patch_artist=True,
        boxprops={"facecolor": COLORS[6], "edgecolor": INK, "linewidth": 0.8},
        medianprops=lines | {"linewidth": 1.6},
        whiskerprops=lines,
        capprops=lines,
    )
    axes.axhline(0, color=COLORS[7], linewidth=0.6, zorder=0)
    # Wrap long names at the middle dot.
    words = entry.layer.split(".")
    half = (len(words) + 1) // 2
    title = entry.layer if len(words) < 3 else ".".join(words[:half]) + "\n." + ".".join(words[half:])
    axes.set_title(title, fontsize=9, fontweight="normal", loc="center")
    axes.set_xticks(entry.offsets, [f"{offset:+d}".replace("-", "−") if offset else "0" for offset in entry.offsets])
    axes.tick_params(labelsize=9)


def make_figure(networks: Mapping[str, Sequence[LayerWeights]]) -> Figure:
    """Plot one panel per layer, grouped by model name."""
    columns = min(COLUMNS, max(map(len, networks.values())))
    rows = [-(-len(layers) // columns) for layers in networks.values()]
    with mpl.rc_context(STYLE):
        height = 2.4 * sum(rows) + 0.5 * len(rows)
        figure = Figure(figsize=(2.7 * columns + 0.4, height), layout="constrained")
        subfigures = figure.subfigures(len(rows), 1, height_ratios=rows, squeeze=False)[:, 0]
        for subfigure, num_rows, (name, layers) in zip(subfigures, rows, networks.items(), strict=True):
            subfigure.suptitle(name, fontsize=11)
            grid = subfigure.subplots(num_rows, columns, squeeze=False)
            for axes in grid.flat[len(layers) :]:
                axes.set_visible(False)
            for axes, entry in zip(grid.flat, layers, strict=False):
                _panel(axes, entry)
            for axes in grid[:, 0]:
                axes.set_ylabel("weight")
            for axes in grid[-1]:
                axes.set_xlabel("offset in time, frames")
    return figure


def draw(material: PlotInputs) -> list[RenderedPlot]:
    """Plot a few layers of the two models in the report's first comparison."""
    report = material.report
    first = [result.name for pair in material.pairs[:1] for result in pair]
    networks: dict[str, list[LayerWeights]] = {}
    for name in [*first, *(run.partition("/")[0] for run in report.trainings)]:
        run = next((run for run in report.trainings if run.partition("/")[0] == name), None)
        if run is None or name in networks or len(networks) == max(len(first), 1):
            continue
        try:
            layers = read_layers(report.layout.start(run))
        except CorruptFileError:
            raise
        except UserError:
            # The model has no temporal convolution.
            continue
        networks[name] = chosen(layers, None)
    if not networks:
        return []
    caption = (
        "Distribution of convolution weights by temporal offset. Boxes span the 25th to 75th percentile, whiskers "
        "the 2.5th to 97.5th."
    )
    return [RenderedPlot(make_figure(networks), "Weights by temporal offset", caption)]


PLOT = Plot("temporal-weights", "inside", "a network with a convolution over time", draw)

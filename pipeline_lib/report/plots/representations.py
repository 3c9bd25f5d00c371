"""Plots of features by t-SNE (S3D-G, Figure 7) and of weights by temporal offset (S3D-G, section 4.3, Figure 5).

S3D-G's paper inflates I3D from 2D weights, identical at every offset. After training, low-level filters "essentially
ignore the temporal dimension" while higher ones spread over the offsets (caption of Figure 5). The temporal
convolutions of separable models are instead initialized to the identity, which is nonzero only at offset 0.
"""

import re
import textwrap
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from safetensors.numpy import load

from pipeline_lib.artifacts.checksums import corruption_named
from pipeline_lib.artifacts.provenance import WEIGHTS_HINT, read_weights_file
from pipeline_lib.artifacts.tables import column_names, read_table
from pipeline_lib.report.collect import Report
from pipeline_lib.report.plots import Plot
from pipeline_lib.report.plotting import (
    COLORS,
    RenderedPlot,
    add_legend,
    natural_key,
    panel_figure,
    series_style,
    styled,
)
from pipeline_lib.tasks.files import TSNE_PREFIX
from pipeline_lib.utils.errors import UserError, nearest

MAX_GROUPS = 10
"""Maximum number of groups with their own color and marker. The paper has ten."""
OTHERS = "other classes"
MAX_COLUMNS = 4
TITLE_WIDTH = 28
QUANTILES = (0.025, 0.25, 0.5, 0.75, 0.975)
"""Quantiles of the box plot, whiskers included. The paper does not specify its whiskers."""
NUM_LAYERS = 4
"""Default number of layers, as in the paper."""
_HINT = "the command `features` and the rule of that name make it"


class Embedding(NamedTuple):
    """The t-SNE embedding of one layer of one model: coordinates (N, 2) and each video's group."""

    experiment: str
    endpoint: str
    points: np.ndarray
    groups: np.ndarray


def group_of(labels: Sequence[str], groups: Mapping[str, Sequence[str]]) -> str | None:
    """Return the first group that contains one of the labels. Class patterns may use the wildcard ``*``."""
    for name, classes in groups.items():
        for class_glob in classes:
            pattern = ".*".join(map(re.escape, class_glob.split("*")))
            if any(re.fullmatch(pattern, label) for label in labels):
                return name
    return None


def read_embeddings(report: Report) -> dict[str, list[Embedding]]:
    """Return dataset → the embeddings of its experiments, in layer order."""
    by_dataset: dict[str, list[Embedding]] = defaultdict(list)
    spec = report.spec
    layout = report.layout
    for experiment in spec.experiments:
        if experiment.features is None:
            continue

        path = layout.features(experiment.name, experiment.splits[0], experiment.seeds[0], experiment.features)
        columns = [name for name in column_names(path, _HINT) if name.startswith(TSNE_PREFIX)]
        table = read_table(path, ["labels", *columns], _HINT)
        labels = table["labels"].to_pylist()

        groups = spec.class_groups.get(experiment.dataset)
        if groups is None:
            counts = Counter(video_labels[0] for video_labels in labels if video_labels)
            groups = {name: [name] for name, _ in sorted(counts.most_common(MAX_GROUPS))}
            if len(counts) > MAX_GROUPS:
                groups[OTHERS] = ["*"]
        video_groups = np.array([group_of(video_labels, groups) for video_labels in labels], dtype=object)

        for name in columns:
            points = np.array([point or (np.nan, np.nan) for point in table[name].to_pylist()])
            by_dataset[experiment.dataset].append(
                Embedding(experiment.name, name.removeprefix(TSNE_PREFIX), points, video_groups)
            )
    return by_dataset


def _tsne_panel(axes: Axes, embedding: Embedding, groups: Sequence[str]) -> None:
    others = embedding.points[embedding.groups == OTHERS]
    if len(others):
        axes.plot(*others.T, ".", color="0.8", markersize=2, markeredgewidth=0, label=OTHERS)
    size = 5 if len(embedding.points) < 500 else 2.5
    for i, group in enumerate(groups):
        points = embedding.points[embedding.groups == group]
        axes.plot(*points.T, linestyle="none", markersize=size, markeredgewidth=0, label=group, **series_style(i))
    axes.set_title(f"{embedding.experiment}\n{embedding.endpoint}", fontsize=9, fontweight="normal")
    axes.spines[:].set_visible(True)


@styled
def draw_tsne(report: Report) -> list[RenderedPlot]:
    """Plot one figure per dataset, with a panel per experiment and layer."""
    plots = []
    for dataset, embeddings in read_embeddings(report).items():
        groups = sorted({group for embedding in embeddings for group in embedding.groups} - {None, OTHERS})
        # Fit the first experiment's layers in one row.
        num_layers = sum(embedding.experiment == embeddings[0].experiment for embedding in embeddings)
        num_columns = min(MAX_COLUMNS, max(2, num_layers))
        figure = panel_figure((2.9, 3.0), len(embeddings), num_columns, xticks=[], yticks=[])
        for axes, embedding in zip(figure.axes, embeddings, strict=True):
            _tsne_panel(axes, embedding, groups)
        add_legend(figure, 2 * num_columns)
        caption = (
            f"t-SNE of pooled features on {dataset}. Nearby videos have similar features; axes and long distances "
            "have no meaning."
        )
        plots.append(RenderedPlot(figure, f"t-SNE of features on {dataset}", caption))
    return plots


class LayerWeights(NamedTuple):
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


def read_layers(path: Path) -> list[LayerWeights]:
    """Compute ``temporal_weights`` of a ``.safetensors`` file without importing torch, which is slow."""
    content, _ = read_weights_file(path)
    with corruption_named(path, WEIGHTS_HINT):
        tensors = load(content)
    return temporal_weights(tensors)


def temporal_weights(tensors: Mapping[str, np.ndarray]) -> list[LayerWeights]:
    """Compute statistics of every (out, in, T, H, W) kernel with T > 1 in a state dict, in depth order."""
    layers = []
    # Unnumbered layers are those of the stem.
    for name in sorted(tensors, key=lambda name: (any(map(str.isdigit, name)), natural_key(name))):
        tensor = tensors[name]
        if tensor.ndim != 5 or tensor.shape[2] < 2:
            continue
        length = tensor.shape[2]
        values = np.moveaxis(tensor.astype(np.float64), 2, 0).reshape(length, -1)
        layer = name.removesuffix(".weight").removesuffix(".conv").removeprefix("stages.")
        offsets = tuple(range(-((length - 1) // 2), length // 2 + 1))
        quantiles = np.quantile(values, QUANTILES, axis=1).T
        spread = np.sqrt((values**2).mean(axis=1))
        layers.append(LayerWeights(layer, offsets, quantiles, spread))
    if not layers:
        raise UserError("this network has no temporal convolution: no kernel is longer than one frame.")
    return layers


def select_layers(layers: Sequence[LayerWeights], names: Sequence[str] | None) -> list[LayerWeights]:
    """Select layers by name, or evenly spaced ones by default. Raise ``UserError`` for an unknown name."""
    if names is None:
        indices = np.linspace(0, len(layers) - 1, min(NUM_LAYERS, len(layers))).round().astype(int)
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
    boxes = [dict(zip(("whislo", "q1", "med", "q3", "whishi"), row, strict=True)) for row in entry.quantiles]
    axes.bxp(boxes, entry.offsets, widths=0.6, showfliers=False, patch_artist=True, boxprops={"facecolor": COLORS[6]})
    axes.axhline(0, color=COLORS[7], linewidth=0.6, zorder=0)
    title = textwrap.fill(entry.layer.replace(".", ". "), TITLE_WIDTH).replace(". ", ".")
    axes.set_title(title, fontsize=9, fontweight="normal", loc="center")
    axes.set_xticks(entry.offsets, [f"{offset:+d}".replace("-", "−") if offset else "0" for offset in entry.offsets])
    axes.tick_params(labelsize=9)


@styled
def weights_figure(name: str, layers: Sequence[LayerWeights]) -> Figure:
    """Plot one panel per layer of the model ``name``."""
    figure = panel_figure((2.8, 2.7), len(layers), xlabel="offset in time, frames")
    figure.suptitle(name)
    figure.supylabel("weight", fontsize=10)
    for axes, entry in zip(figure.axes, layers, strict=True):
        _panel(axes, entry)
    return figure


PLOTS = (Plot("tsne", "inside", "an experiment that names endpoints under `features`", draw_tsne),)

"""t-SNE plots of video features, colored by class or class group (S3D-G, Figure 7)."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.artifacts.tables import column_names, read_table
from pipeline_lib.evaluation.results import MAP
from pipeline_lib.report.plots.inputs import PlotInputs
from pipeline_lib.tasks.plotting import COLORS, STYLE, Plot, RenderedPlot

MAX_GROUPS = 10
"""Maximum number of groups with their own color and marker. The paper has ten."""
OTHERS = "other classes"
MARKERS = "osD^vPX*<>"
COLUMNS = 4
_MAKER = "the command `features` and the rule of that name make it"


class Map(NamedTuple):
    """The t-SNE embedding of one layer of one model: coordinates (N, 2) and each video's group."""

    experiment: str
    endpoint: str
    places: np.ndarray
    groups: list[str | None]


def group_of(labels: Sequence[str], groups: Mapping[str, Sequence[str]]) -> str | None:
    """Return the first group that contains one of the labels. Class patterns may use the wildcard ``*``."""
    for name, classes in groups.items():
        for class_glob in classes:
            pattern = ".*".join(map(re.escape, class_glob.split("*")))
            if any(re.fullmatch(pattern, label) for label in labels):
                return name
    return None


def maps(material: PlotInputs) -> dict[str, list[Map]]:
    """Return dataset → the embeddings of its experiments, in layer order."""
    by_dataset: dict[str, list[Map]] = {}
    specification, layout = material.report.specification, material.report.layout
    for experiment in specification.experiments:
        if experiment.features is None:
            continue
        path = layout.features(
            experiment.name, str(experiment.splits[0]), str(experiment.seeds[0]), experiment.features
        )
        columns = [name for name in column_names(path, _MAKER) if name.startswith(MAP)]
        table = read_table(path, ["labels", *columns], _MAKER)
        labels = table["labels"].to_pylist()
        groups = specification.class_groups.get(experiment.dataset)
        if groups is None:
            counts = Counter(video_labels[0] for video_labels in labels if video_labels)
            groups = {name: [name] for name, _ in sorted(counts.most_common(MAX_GROUPS))}
            if len(counts) > MAX_GROUPS:
                groups[OTHERS] = ["*"]
        video_groups = [group_of(video_labels, groups) for video_labels in labels]
        for name in columns:
            points = np.array([point or (np.nan, np.nan) for point in table[name].to_pylist()])
            by_dataset.setdefault(experiment.dataset, []).append(
                Map(experiment.name, name.removeprefix(MAP), points, video_groups)
            )
    return by_dataset


def _panel(axes: Axes, one: Map, groups: Sequence[str]) -> None:
    rest = [row for row, name in enumerate(one.groups) if name == OTHERS]
    if rest:
        axes.plot(*one.places[rest].T, ".", color="0.8", markersize=2, markeredgewidth=0, label=OTHERS)
    for i, group in enumerate(groups):
        rows = [row for row, name in enumerate(one.groups) if name == group]
        axes.plot(
            *one.places[rows].T,
            MARKERS[i % len(MARKERS)],
            color=COLORS[i % len(COLORS)],
            markersize=5 if len(one.places) < 500 else 2.5,
            markeredgewidth=0,
            label=group,
        )
    axes.set_title(f"{one.experiment}\n{one.endpoint}", fontsize=9, fontweight="normal")
    # t-SNE axes have no meaning.
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_visible(True)


def draw(material: PlotInputs) -> list[RenderedPlot]:
    """Plot one figure per dataset, with a panel per experiment and layer."""
    plots = []
    for dataset, embeddings in maps(material).items():
        groups = sorted(
            {group for embedding in embeddings for group in embedding.groups if group not in (None, OTHERS)}
        )
        # Fit the first experiment's layers in one row.
        columns = min(
            COLUMNS,
            len(embeddings),
            max(2, sum(embedding.experiment == embeddings[0].experiment for embedding in embeddings)),
        )
        rows = -(-len(embeddings) // columns)
        with mpl.rc_context(STYLE):
            legend = 0.2 * -(-len(groups) // (2 * columns))
            figure = Figure(figsize=(2.9 * columns, 3.0 * rows + 0.2 + legend), layout="constrained")
            grid = figure.subplots(rows, columns, squeeze=False)
            for axes in grid.flat[len(embeddings) :]:
                axes.set_visible(False)
            for axes, embedding in zip(grid.flat, embeddings, strict=False):
                _panel(axes, embedding, groups)
            handles, labels = grid[0, 0].get_legend_handles_labels()
            figure.legend(
                handles, labels, loc="outside lower center", ncols=min(len(groups), 2 * columns), markerscale=1.5
            )
        caption = (
            f"t-SNE of pooled features on {dataset}. Nearby videos have similar features; axes and long distances "
            "have no meaning."
        )
        plots.append(RenderedPlot(figure, f"t-SNE of features on {dataset}", caption))
    return plots


PLOT = Plot("tsne", "inside", "an experiment that names endpoints under `features`", draw)

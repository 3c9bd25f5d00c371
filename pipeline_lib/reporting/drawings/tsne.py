"""Videos where t-SNE puts them by a network's features, colored by classes or groups of classes (S3D-G, Figure 7)."""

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
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn

MOST_GROUPS = 10
"""Colors and shapes that a reader can tell apart; the paper has ten groups."""
OTHERS = "other classes"
MARKERS = "osD^vPX*<>"
COLUMNS = 4
_MAKER = "the command `features` and the rule of that name make it"


class Map(NamedTuple):
    """The videos by one endpoint of one network: places (N, 2), and the group of each."""

    experiment: str
    endpoint: str
    places: np.ndarray
    groups: list[str | None]


def group_of(labels: Sequence[str], groups: Mapping[str, Sequence[str]]) -> str | None:
    """The first group that holds one of a video's classes; ``*`` in a group's names stands for any text."""
    for name, classes in groups.items():
        for wanted in classes:
            pattern = ".*".join(map(re.escape, wanted.split("*")))
            if any(re.fullmatch(pattern, label) for label in labels):
                return name
    return None


def maps(material: Material) -> dict[str, list[Map]]:
    """Dataset → the maps of its experiments, from the pixels up."""
    found: dict[str, list[Map]] = {}
    specification, layout = material.report.specification, material.report.layout
    for one in specification.experiments:
        if one.features is None:
            continue
        path = layout.features(one.name, str(one.splits[0]), str(one.seeds[0]), one.features)
        drawn = [name for name in column_names(path, _MAKER) if name.startswith(MAP)]
        table = read_table(path, ["labels", *drawn], _MAKER)
        labels = table["labels"].to_pylist()
        groups = specification.class_groups.get(one.dataset)
        if groups is None:
            counts = Counter(own[0] for own in labels if own)
            groups = {name: [name] for name, _ in sorted(counts.most_common(MOST_GROUPS))}
            if len(counts) > MOST_GROUPS:
                groups[OTHERS] = ["*"]
        named = [group_of(own, groups) for own in labels]
        for name in drawn:
            places = np.array([place or (np.nan, np.nan) for place in table[name].to_pylist()])
            found.setdefault(one.dataset, []).append(Map(one.name, name.removeprefix(MAP), places, named))
    return found


def _panel(axes: Axes, one: Map, groups: Sequence[str]) -> None:
    rest = [row for row, own in enumerate(one.groups) if own == OTHERS]
    if rest:
        axes.plot(*one.places[rest].T, ".", color="0.8", markersize=2, markeredgewidth=0, label=OTHERS)
    for number, group in enumerate(groups):
        rows = [row for row, own in enumerate(one.groups) if own == group]
        axes.plot(
            *one.places[rows].T,
            MARKERS[number % len(MARKERS)],
            color=COLORS[number % len(COLORS)],
            markersize=5 if len(one.places) < 500 else 2.5,
            markeredgewidth=0,
            label=group,
        )
    axes.set_title(f"{one.experiment}\n{one.endpoint}", fontsize=9, fontweight="normal")
    # Neither direction nor length has a meaning.
    axes.set_xticks([])
    axes.set_yticks([])
    for spine in axes.spines.values():
        spine.set_visible(True)


def draw(material: Material) -> list[Drawn]:
    """A picture for each dataset, a panel for each endpoint of each experiment."""
    drawn = []
    for dataset, found in maps(material).items():
        groups = sorted({group for one in found for group in one.groups if group not in (None, OTHERS)})
        # A line for the endpoints of the first experiment.
        columns = min(COLUMNS, len(found), max(2, sum(one.experiment == found[0].experiment for one in found)))
        rows = -(-len(found) // columns)
        with mpl.rc_context(STYLE):
            legend = 0.2 * -(-len(groups) // (2 * columns))
            figure = Figure(figsize=(2.9 * columns, 3.0 * rows + 0.2 + legend), layout="constrained")
            grid = figure.subplots(rows, columns, squeeze=False)
            for axes in grid.flat[len(found) :]:
                axes.set_visible(False)
            for axes, one in zip(grid.flat, found, strict=False):
                _panel(axes, one, groups)
            handles, labels = grid[0, 0].get_legend_handles_labels()
            figure.legend(
                handles, labels, loc="outside lower center", ncols=min(len(groups), 2 * columns), markerscale=1.5
            )
        caption = (
            f"Videos of {dataset} by the pooled features of an endpoint (t-SNE). Videos that lie together have similar "
            "features; axes and long distances have no meaning."
        )
        drawn.append(Drawn(figure, f"t-SNE of features on {dataset}", caption))
    return drawn


DRAWING = Drawing("tsne", "inside", "an experiment that names endpoints under `features`", draw)

"""Accuracy against multiply-adds, a line per family of networks (S3D-G, Figure 4; R(2+1)D, Figure 4)."""

import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import matplotlib as mpl
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.reporting.collect import Report
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.reporting.paper_tables import of_network
from pipeline_lib.reporting.tables import seen_by
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn
from pipeline_lib.tasks.results import Result, load_presentation

COLUMNS = 2
MARKERS = "osD^vPX*<>hp"
NUMBER = re.compile(r"(?<=_k)\d+$|(?<=mc)\d(?=_)")
"""What tells the networks of a family apart: K of top- and bottom-heavy ones, x of MCx and rMCx."""


class Point(NamedTuple):
    """A network: 10⁹ multiply-adds of a clip, its figure and the deviation over its runs as shown, and its number."""

    gmacs: float
    share: float
    spread: float
    number: str


class Place(NamedTuple):
    """Networks in one panel see clips of one length of one dataset, and are judged alike."""

    dataset: str
    protocol: str
    task: str
    num_frames: int


def family(name: str) -> str:
    """The family of a network in the catalog: its name with ``*`` for what varies in it."""
    return NUMBER.sub("*", name)


def _places(report: Report) -> dict[Place, list[Result]]:
    """The results of each panel; only panels with two networks that differ in more than their weights."""
    found: dict[Place, list[Result]] = defaultdict(list)
    for result in report.results:
        one = result.experiment
        if one.network is not None and one.clip is not None:
            found[Place(one.dataset, result.protocol, result.task, one.clip[0])].append(result)
    return {
        place: results
        for place, results in found.items()
        if len({result.experiment.network.model_dump_json() for result in results if result.experiment.network}) > 1
    }


def families(report: Report, results: Sequence[Result]) -> dict[str, list[Point]]:
    """The points of each family, from the cheapest network to the dearest."""
    found: dict[str, list[Point]] = defaultdict(list)
    num_classes = {dataset.name: len(dataset.classes) for dataset in report.datasets}
    for result in results:
        one = result.experiment
        assert one.network is not None
        column = load_presentation(result.task).columns[0]
        gmacs = of_network(one, num_classes[one.dataset])["gmacs"]
        number = NUMBER.search(one.network.name)
        name = family(one.network.name) + seen_by(one.modality)
        share, spread = (
            column.factor * (value or 0.0) for value in (result.mean(column.name), result.spread(column.name))
        )
        found[name].append(Point(gmacs, share, spread, number.group() if number else ""))
    return {name: sorted(points) for name, points in found.items()}


def _panel(axes: Axes, points: Mapping[str, Sequence[Point]], names: Sequence[str]) -> None:
    for name, own in points.items():
        place = names.index(name)
        axes.errorbar(
            [point.gmacs for point in own],
            [point.share for point in own],
            [point.spread for point in own] if any(point.spread for point in own) else None,
            marker=MARKERS[place % len(MARKERS)],
            linestyle="-" if any(point.number for point in own) else "none",
            color=COLORS[place % len(COLORS)],
            linewidth=1.4,
            markersize=6.5,
            label=name,
        )
        for point in own:
            if point.number:
                axes.annotate(
                    point.number,
                    (point.gmacs, point.share),
                    (0, 5),
                    textcoords="offset points",
                    ha="center",
                    fontsize=8,
                )
    axes.grid()
    axes.margins(0.08, 0.12)


def draw(material: Material) -> list[Drawn]:
    """A panel for each dataset, protocol and length of clips."""
    places = _places(material.report)
    if not places:
        return []
    points = [families(material.report, results) for results in places.values()]
    names = list(dict.fromkeys(name for own in points for name in own))
    columns = min(COLUMNS, len(places))
    rows = -(-len(places) // columns)
    with mpl.rc_context(STYLE):
        figure = Figure(
            figsize=(7.8 if columns == 1 else 11.6, 3.9 * rows + 0.2 * len(names) / 3), layout="constrained"
        )
        grid = figure.subplots(rows, columns, squeeze=False)
        for axes in grid.flat[len(places) :]:
            axes.set_visible(False)
        for axes, place, own in zip(grid.flat, places, points, strict=False):
            _panel(axes, own, names)
            axes.set_title(f"{place.dataset}, {place.protocol}, clips of {place.num_frames} frames")
            axes.set_xlabel("multiply-adds of one clip, 10⁹")
            axes.set_ylabel(load_presentation(place.task).columns[0].with_unit)
        handles = {
            label: handle
            for axes in grid.flat[: len(places)]
            for handle, label in zip(*axes.get_legend_handles_labels(), strict=True)
        }
        figure.legend([handles[name] for name in names], names, loc="outside lower center", ncols=min(4, len(names)))
    caption = (
        "A line joins the networks of a family; the number at a point takes the place of * in its name. Bars: standard "
        "deviation over training runs, where there are several."
    )
    return [Drawn(figure, "Accuracy against multiply-adds", caption)]


DRAWING = Drawing(
    "cost", "results", "two different networks that were trained on clips of one length and judged alike", draw
)

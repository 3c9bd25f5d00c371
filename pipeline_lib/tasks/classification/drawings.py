"""The best and the worst classes of a network, and those that gain and lose most (D3D, supplement, Figures 2, 3)."""

import math
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.errors import UserError
from pipeline_lib.tasks.classification.comparison import ClassDifference, per_class_differences
from pipeline_lib.tasks.classification.scores import ScoreFile
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn
from pipeline_lib.tasks.results import Result, TaskResults, runs_by_split

NUM_SHOWN = 25
"""Classes at each end, as many as in the paper's."""
NAME_WIDTH = 44
"""Characters of a line of a class's name; some names of Something-something take two."""
EQUAL = 0.001
"""A difference up to 0.1 points counts as none (caption of the supplement's Figure 3)."""
GAINED, LOST, SAME = COLORS[2], COLORS[5], COLORS[7]


def accuracies(result: Result) -> dict[str, tuple[float, int]]:
    """Per class the accuracy over the videos of all runs, in [0, 1], and the number of its videos in all splits."""
    tables: list[Mapping[str, Any]] = [
        {entry["class"]: entry for entry in run.metrics["per_class"]} for run in result.runs
    ]
    of_splits = {run.split: table for run, table in zip(result.runs, tables, strict=True)}.values()
    found = {}
    for name in tables[0]:
        own = [table[name] for table in tables if name in table]
        num_videos = sum(one["num_videos"] for one in own)
        if num_videos:
            share = sum(one["num_correct"] for one in own) / num_videos
            found[name] = (share, sum(int(table[name]["num_videos"]) for table in of_splits if name in table))
    return found


def counts(rows: Sequence[ClassDifference]) -> tuple[int, int, int]:
    """How many classes are better, equal and worse in the first of two networks."""
    better = sum(row.difference > EQUAL for row in rows)
    worse = sum(row.difference < -EQUAL for row in rows)
    return better, len(rows) - better - worse, worse


def _panels(names: Sequence[str]) -> tuple[Figure, list[tuple[Axes, slice]]]:
    """A figure with a panel for all classes, or of many one for each end, side by side; and which a panel shows."""
    num_rows = len(names)
    first, last = slice(0, min(num_rows, NUM_SHOWN)), slice(max(num_rows - NUM_SHOWN, NUM_SHOWN), num_rows)
    pieces = [piece for piece in (first, last) if piece.start < piece.stop]
    num_lines = max((len(_lines(name)) for piece in pieces for name in names[piece]), default=1)
    height = 1.0 + (0.12 + 0.15 * num_lines) * (first.stop - first.start)
    figure = Figure(figsize=(7.8 if len(pieces) == 1 else 11.6, height), layout="constrained")
    return figure, list(zip(figure.subplots(1, len(pieces), squeeze=False)[0], pieces, strict=True))


def _lines(name: str) -> list[str]:
    return textwrap.wrap(name, NAME_WIDTH)


def _name_classes(axes: Axes, names: Sequence[str]) -> None:
    """A row per class, the first on top, and the axis of accuracies below."""
    axes.grid(axis="x")
    axes.set_yticks(range(len(names)), ["\n".join(_lines(name)) for name in names])
    # Panels side by side have lines of one height, also if the second has fewer.
    axes.set_ylim(max(len(names), 1) - 0.5, -0.5)
    axes.tick_params(axis="y", length=0)
    axes.set_xlim(-3, 103)
    axes.set_xlabel("videos of the class recognized, %")


def _ends(num_rows: int, what: tuple[str, str]) -> str:
    """What the panels show of so many classes; empty if it is all."""
    if num_rows <= 2 * NUM_SHOWN:
        return ""
    return f" Of {num_rows} classes the {NUM_SHOWN} that {what[0]} most, and the {NUM_SHOWN} that {what[1]} most."


def class_accuracy(shown: TaskResults) -> list[Drawn]:
    """The classes of the first result of each dataset that the report compares, from the best to the worst."""
    chosen: dict[str, Result] = {}
    for result in [*(first for first, _ in shown.pairs), *shown.results]:
        chosen.setdefault(result.experiment.dataset, result)
    drawn = []
    for result in chosen.values():
        rows = sorted(accuracies(result).items(), key=lambda row: (-row[1][0], row[0]))
        if len(rows) < 2:
            continue
        names = [f"{name} ({count})" for name, (_, count) in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, piece in panels:
                shares = [100 * share for _, (share, _) in rows[piece]]
                axes.barh(range(len(shares)), shares, height=0.66, color=COLORS[0])
                _name_classes(axes, names[piece])
        many = len(rows) > 2 * NUM_SHOWN
        which = f", the {NUM_SHOWN} best and the {NUM_SHOWN} worst of {len(rows)}" if many else ""
        drawn.append(
            Drawn(
                figure,
                f"Accuracy per class: {result.name}",
                f"{result.name}, accuracy per class{which} (number of its videos in brackets).",
            )
        )
    return drawn


def _differences(first: Result, second: Result) -> list[ClassDifference]:
    """Accuracy per class of both, on the videos of all splits that both have; none if they did not judge the same."""
    found: dict[str, list[ClassDifference]] = {}
    for runs in runs_by_split(first, second):
        ours, theirs = ([ScoreFile(run.predictions) for run in own] for own in runs)
        try:
            paired = [run.seed for run in runs[0]] == [run.seed for run in runs[1]]
            for row in per_class_differences(ours, theirs, paired):
                found.setdefault(row.name, []).append(row)
        except UserError:
            # The table of differences says why.
            return []
    return sorted(map(_of_splits, found.values()), key=lambda row: (-row.difference, row.name))


def _of_splits(rows: Sequence[ClassDifference]) -> ClassDifference:
    """One class over the videos of some splits; no interval is drawn, and of several splits there is none."""
    if len(rows) == 1:
        return rows[0]
    num_videos = sum(row.num_videos for row in rows)
    first, second = (
        sum(share * row.num_videos for share, row in zip(shares, rows, strict=True)) / num_videos
        for shares in zip(*((row.first, row.second) for row in rows), strict=True)
    )
    return ClassDifference(rows[0].name, num_videos, first, second, math.nan, math.nan)


def class_differences(shown: TaskResults) -> list[Drawn]:
    """Accuracy of every class in both networks of a pair, joined by a line; of many the largest gains and losses."""
    drawn: dict[tuple[str, str], Drawn] = {}
    for first, second in shown.pairs:
        # Under several protocols the first one.
        if (first.name, second.name) in drawn:
            continue
        rows = _differences(first, second)
        if not any(row.difference for row in rows):
            # Two networks that recognize the same videos make a plot of dots without a line.
            continue
        names = [f"{row.name} ({row.num_videos})" for row in rows]
        with mpl.rc_context(STYLE):
            figure, panels = _panels(names)
            for axes, piece in panels:
                _draw_differences(axes, rows[piece], first.name, second.name)
                _name_classes(axes, names[piece])
            figure.legend(*panels[0][0].get_legend_handles_labels(), loc="outside upper left", ncols=2)
        better, equal, worse = counts(rows)
        several = max(len(first.runs), len(second.runs)) > 1
        drawn[first.name, second.name] = Drawn(
            figure,
            f"Accuracy per class: {first.name} − {second.name}",
            f"{first.name} − {second.name}: {better} classes better, {equal} equal (±{100 * EQUAL:.1f} points), "
            f"{worse} worse.{_ends(len(rows), ('gain', 'lose'))} In brackets the number of a class's videos"
            f"{'; accuracies are means over training runs' if several else ''}.",
        )
    return list(drawn.values())


def _draw_differences(axes: Axes, rows: Sequence[ClassDifference], first: str, second: str) -> None:
    for place, row in enumerate(rows):
        color = GAINED if row.difference > EQUAL else LOST if row.difference < -EQUAL else SAME
        axes.plot([100 * row.second, 100 * row.first], [place, place], color=color, linewidth=2)
    places = np.arange(len(rows))
    # Told apart by shape too, not by color alone.
    axes.plot([100 * row.second for row in rows], places, "s", color=SAME, label=second, markersize=5.5)
    axes.plot([100 * row.first for row in rows], places, "o", color=COLORS[0], label=first, markersize=6)


DRAWINGS = (
    Drawing("class-accuracy", "classes", "an evaluation on at least two classes", class_accuracy),
    Drawing(
        "class-differences",
        "classes",
        "two experiments that were evaluated on the same videos and do not recognize the same ones",
        class_differences,
    ),
)

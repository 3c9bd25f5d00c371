"""Accuracy over the length of clips, and over their number (R(2+1)D, Figure 5)."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from typing import TypeAlias

import matplotlib as mpl
from matplotlib.figure import Figure

from pipeline_lib.configuration.experiments import Protocol
from pipeline_lib.reporting.collect import Report
from pipeline_lib.reporting.drawings.material import Material
from pipeline_lib.reporting.tables import seen_by
from pipeline_lib.tasks.drawing import COLORS, STYLE, Drawing, Drawn
from pipeline_lib.tasks.results import Result, load_presentation

Lines: TypeAlias = Mapping[str, Mapping[int, Result]]
"""Name of a line → number on the horizontal axis → result."""
MARKERS = "osD^vPX*"
OF_CLIPS = "clip_top1"
"""The figure of single clips, drawn dashed beside that of videos."""


def _alike(protocol: Protocol, *but: str) -> str:
    """What two protocols have in common that differ in these keys alone."""
    return protocol.model_dump_json(exclude=set(but))


def _named(found: Sequence[tuple[str, dict[int, Result]]]) -> dict[str, dict[int, Result]]:
    """Lines by their names; where several have one name, what they differ in follows it, so that none is lost."""
    names = Counter(name for name, _ in found)
    lines: dict[str, dict[int, Result]] = {}
    for name, own in found:
        first = own[min(own)]
        parts = (first.experiment.dataset, first.protocol, first.experiment.start) if names[name] > 1 else ()
        label = ", ".join((name, *filter(None, parts)))
        while label in lines:
            label += "′"
        lines[label] = dict(sorted(own.items()))
    return lines


def by_number(report: Report) -> dict[str, dict[int, Result]]:
    """Results of an experiment under protocols that differ in the number of clips alone."""
    found: dict[tuple[str, str], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        protocol = report.specification.protocols.get(result.protocol)
        if protocol is not None and isinstance(protocol.num_clips, int):
            found[result.name, _alike(protocol, "num_clips")][protocol.num_clips] = result
    return _named([(name, own) for (name, _), own in found.items() if len(own) > 1])


def by_length(report: Report) -> dict[str, dict[int, Result]]:
    """Results of one network that was trained on clips of several lengths, each judged on clips of its own length."""
    found: dict[tuple[str, ...], dict[int, Result]] = defaultdict(dict)
    for result in report.results:
        one, protocol = result.experiment, report.specification.protocols.get(result.protocol)
        if protocol is None or one.network is None or one.clip is None or protocol.num_clips == "all_frames":
            continue
        if protocol.num_frames not in (None, one.clip[0]):
            continue
        # A network that takes clips of one length only has it among its options.
        options = {key: value for key, value in one.network.options.items() if key != "num_frames"}
        network = f"{one.network.name}{seen_by(one.modality)}"
        key = (network, one.dataset, one.stage, one.start or "", repr(sorted(options.items())))
        found[*key, _alike(protocol, "num_frames")].setdefault(one.clip[0], result)
    return _named([(key[0], own) for key, own in found.items() if len(own) > 1])


def _draw(lines: Lines, axis: str, title: str, logarithmic: bool) -> list[Drawn]:
    if not lines:
        return []
    ticks = sorted({place for own in lines.values() for place in own})
    labels: dict[str, str] = {}
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(7.8, 3.6), layout="constrained")
        axes = figure.subplots()
        for number, (name, own) in enumerate(lines.items()):
            columns = load_presentation(next(iter(own.values())).task).columns
            shown = [column for column in columns if column is columns[0] or column.name == OF_CLIPS]
            for dash, column in zip(("-", "--"), shown, strict=False):
                labels[column.label] = dash
                axes.errorbar(
                    list(own),
                    [column.factor * result.mean(column.name) for result in own.values()],
                    [column.factor * (result.spread(column.name) or 0) for result in own.values()]
                    if any(len(result.runs) > 1 for result in own.values())
                    else None,
                    linestyle=dash,
                    marker=MARKERS[number % len(MARKERS)],
                    color=COLORS[number % len(COLORS)],
                    linewidth=1.6,
                    label=f"{name}, {column.label}",
                )
        if logarithmic:
            axes.set_xscale("log")
        axes.set_xticks(ticks, [str(tick) for tick in ticks])
        axes.minorticks_off()
        axes.grid(axis="y")
        axes.set_xlabel(axis)
        units = dict.fromkeys(
            load_presentation(next(iter(own.values())).task).columns[0].unit for own in lines.values()
        )
        axes.set_ylabel("recognized, %" if list(units) == ["%"] else f"figure, {' or '.join(units)}")
        figure.legend(loc="outside lower center", ncols=min(3, len(lines) * len(labels)))
    return [Drawn(figure, title)]


def clip_length(material: Material) -> list[Drawn]:
    """A line per network."""
    lines = by_length(material.report)
    return _draw(lines, "frames of a clip, in training and evaluation", "Accuracy over the length of clips", False)


def num_clips(material: Material) -> list[Drawn]:
    """A line per experiment."""
    return _draw(by_number(material.report), "clips of a video", "Accuracy over the number of clips", True)


DRAWINGS: tuple[Drawing[Material], ...] = (
    Drawing(
        "clip-length",
        "results",
        "a network that was trained and evaluated on clips of two lengths or more",
        clip_length,
    ),
    Drawing(
        "num-clips",
        "results",
        "an experiment that was evaluated under two `protocols` or more that differ in `num_clips` alone",
        num_clips,
    ),
)

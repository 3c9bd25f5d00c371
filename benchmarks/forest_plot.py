"""Draw the figure at the top of docs/results.md, from the records of student.py and encoders.py.

python benchmarks/forest_plot.py [--media FOLDER]
"""

import argparse
from collections.abc import Mapping
from pathlib import Path

import encoders
import numpy as np
import student
from accuracy import DATASETS, MEDIA
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.metrics.intervals import Difference
from pipeline_lib.report.plotting import COLORS, save_figure, styled

OUTPUT = Path(__file__).resolve().parents[1] / "docs/images/distillation_gains.png"
Comparisons = Mapping[str, Mapping[str, Difference]]
"""The differences of two comparisons, by their label and then by dataset."""


def draw_panel(axes: Axes, title: str, comparisons: Comparisons) -> None:
    """Draw each difference with its interval, in one row per dataset."""
    for offset, color, (label, differences) in zip((-0.15, 0.15), COLORS, comparisons.items(), strict=False):
        means, lows, highs = 100 * np.array([(one.mean, one.low, one.high) for one in differences.values()]).T
        rows = np.arange(len(differences)) + offset
        axes.errorbar(means, rows, xerr=[means - lows, highs - means], fmt="o", color=color, label=label)
        axes.set_yticks(range(len(differences)), list(differences))
    # A dataset with two or three groups can have an interval that would flatten all others.
    axes.set_xlim(*np.clip(axes.get_xlim(), -40, 40))
    axes.axvline(0, color="gray", linewidth=1)
    axes.axhline(len(DATASETS) - 0.5, color="lightgray", linewidth=1)
    axes.set(title=title, xlabel="Difference in top-1 accuracy, in points (95% CI)")
    axes.legend(loc="upper center", bbox_to_anchor=(0.5, -0.16))


@styled
def plot(panels: Mapping[str, Comparisons]) -> Figure:
    """Draw the panels side by side, by their titles."""
    figure = Figure(figsize=(10, 5))
    for axes, (title, comparisons) in zip(figure.subplots(1, len(panels), sharey=True), panels.items(), strict=True):
        draw_panel(axes, title, comparisons)
    figure.axes[0].invert_yaxis()
    return figure


def main() -> None:
    """Read both experiments, and save the figure."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--media", type=Path, default=MEDIA, help="The folder of the eight datasets.")
    media = parser.parse_args().media.resolve()

    rows = student.table_rows(media)
    students = {}
    for other in ("two_stream", "control"):
        students[f"student − {other}"] = {name: student.student_lead(rows[name], other) for name in (*DATASETS, "mean")}

    outcomes = encoders.read_outcomes(media)
    distilled = {
        "RGB + distilled − two-stream": encoders.leads_of(outcomes, "appearance+motion", "appearance+flow"),
        "Distilled − its flow teacher": encoders.leads_of(outcomes, "motion", "flow"),
    }
    save_figure(OUTPUT, plot({"The default student of distill": students, "The distilled encoder of fit": distilled}))


if __name__ == "__main__":
    main()

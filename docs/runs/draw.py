"""Draw the figure of docs/claim.md from the runs in this folder."""

import argparse
from pathlib import Path

import matplotlib as mpl
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from pipeline_lib.tasks.plotting import COLORS, STYLE

# Dataset → the title of its panel, and its student.
PANELS = {"egogestar": ("EgoGestAR: 10 gestures", "d3d_mixed4f"), "jhmdb": ("JHMDB: 21 actions", "d3d_res4")}


def draw_panel(axes: Axes, dataset: str) -> None:
    """Video@1 over the steps, per cent: the mean of each network's runs, and a band over the middle half of them."""
    title, student = PANELS[dataset]
    runs = pd.read_json(Path(__file__).with_name(f"claim_{dataset}.jsonl.gz"), lines=True)
    for name, label, color, dash in (
        ("teacher", "teacher (flow)", COLORS[0], "-"),
        (student, "student (RGB, D3D at a middle layer)", COLORS[2], "-"),
        ("baseline", "baseline (RGB, labels alone)", COLORS[1], "-"),
        ("baseline_long", "long baseline", COLORS[1], "--"),
        (f"{student}_long", "long student", COLORS[2], "--"),
    ):
        logs = runs.curves[runs.experiment == f"{dataset}_{name}"]
        # On JHMDB more steps do not help the baseline, so no student has them.
        if logs.empty:
            continue
        curves = 100 * pd.DataFrame([log["validation_top1"] for log in logs]).rename(columns=int)
        axes.fill_between(curves.columns, *curves.quantile([0.25, 0.75]).values, color=color, alpha=0.15, linewidth=0)
        axes.plot(curves.mean(), dash, color=color, label=label, marker="o", markersize=4, markevery=[-1])
    axes.set(title=f"{title}, mean of {len(curves)} trainings", xlabel="step", ylabel="new videos recognized, %")
    axes.set(xlim=(0, None), ylim=(0, None))
    axes.grid(axis="y")


def main() -> None:
    """Write the figure to the file that the command line names."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("out", type=Path, help="a .png or .svg file")
    out = parser.parse_args().out
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(10, 3.6), layout="constrained")
        for axes, dataset in zip(figure.subplots(1, len(PANELS)), PANELS, strict=True):
            draw_panel(axes, dataset)
        figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=5)
        figure.savefig(out, dpi=130)


if __name__ == "__main__":
    main()

"""Record the results of the target ``claim_jhmdb``, and update their table and plot in docs/results.md.

    snakemake --cores all claim_jhmdb --configfile my.yaml
    python benchmarks/distillation.py --configfile my.yaml

The script trains nothing. It includes every seed for which all experiments and splits have been evaluated, so it also
gives a complete table while the workflow is still running.
"""

import argparse
from pathlib import Path
from statistics import fmean
from typing import Any

from common import machine
from matplotlib.figure import Figure

from pipeline_lib.artifacts.atomic import write_json
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.report.collect import Report, collect
from pipeline_lib.report.plotting import COLORS, save_figure, styled
from pipeline_lib.report.results import Result, signed
from pipeline_lib.report.results_table import motion_shards
from pipeline_lib.report.training_inputs import read_phases, teacher_phases
from pipeline_lib.utils.errors import counted

REPOSITORY = Path(__file__).resolve().parents[1]
TARGET = "claim_jhmdb"
BLOCKS = {"jhmdb": "All labels", "jhmdb_quarter": "A quarter of the labels"}
REFERENCES = {"baseline": "equal steps", "baseline_long": "equal compute", "control": "control"}
Record = dict[str, Any]


def finished_report(plan: Plan) -> Report:
    """Collect the results of the seeds that have been evaluated for every experiment and split."""
    replicates = plan.replicates(*plan.experiments_of(TARGET))
    unfinished = {replicate.seed for replicate in replicates if not all(path.is_file() for path in replicate.metrics)}
    seeds = sorted({replicate.seed for replicate in replicates} - unfinished)
    if not seeds:
        raise SystemExit(f"No seed of {TARGET} is complete in {plan.layout.root}.")

    spec = plan.report(TARGET)
    experiments = [experiment.model_copy(update={"seeds": seeds}) for experiment in spec.experiments]
    return collect(spec.model_copy(update={"experiments": experiments}), plan.layout.root)


def describe(report: Report, result: Result) -> Record:
    """Return an experiment's accuracy in percent, its differences from the references, and one replicate's cost."""
    layout = report.layout
    phases = read_phases(layout, layout.weights(result.name, result.replicates[0].split, result.replicates[0].seed))
    teachers = teacher_phases(layout, phases)
    training_seconds = sum(read_sidecar(phase.weights)["figures"]["cpu_seconds"] for phase in phases + teachers)
    # The shards also hold the flow of the test videos, which no training needs.
    counts = report.datasets[result.dataset].counts
    training_fraction = counts["train"]["accepted"] / sum(subset["accepted"] for subset in counts.values())
    flow_seconds = sum(read_sidecar(shard)["cpu_seconds"] for shard in motion_shards(layout, phases + teachers))

    block = "jhmdb_quarter" if phases[-1].spec["train_fraction"] < 1 else "jhmdb"
    differences = {}
    for comparison in report.comparisons:
        if comparison.first is result:
            values = {key: round(100 * getattr(comparison.difference, key), 2) for key in ("mean", "low", "high")}
            differences[comparison.second.name.removeprefix(f"{block}_")] = values

    replicate_names = [f"{replicate.split}-{replicate.seed}" for replicate in result.replicates]
    accuracies = [round(100 * value, 2) for value in result.values("video_top1")]
    return {
        "experiment": result.name,
        "description": result.experiment.description,
        "block": block,
        "steps": [phase.steps for phase in phases],
        "cpu_seconds": round(training_seconds + training_fraction * flow_seconds),
        "top1": round(fmean(accuracies), 2),
        "runs": dict(zip(replicate_names, accuracies, strict=True)),
        "differences": differences,
    }


def markdown(record: Record) -> str:
    """Format the table, and say for each amount of labels which students beat both references."""
    header = ["", "steps", "CPU s", "top-1", *(f"vs. {name}" for name in REFERENCES.values())]
    table = [header, ["---"] * len(header)]
    verdicts = []
    for block, title in BLOCKS.items():
        table.append([f"**{title}**", *[""] * (len(header) - 1)])
        winners = []
        for row in (row for row in record["rows"] if row["block"] == block):
            steps = " + ".join(map(str, row["steps"]))
            cells = [row["description"], steps, str(row["cpu_seconds"]), f"{row['top1']:.1f}"]
            for gain in map(row["differences"].get, REFERENCES):
                cells.append(
                    f"{signed(gain['mean'])} ({signed(gain['low'])} to {signed(gain['high'])})" if gain else ""
                )
            table.append(cells)
            if all(row["differences"].get(name, {"low": 0})["low"] > 0 for name in ("baseline_long", "control")):
                winners.append(row["description"])
        verdicts.append(f"- **{title}:** {'; '.join(winners) or 'no student'}.")

    return "\n\n".join(
        [
            f"Top-1 accuracy is in percent, averaged over 3 splits × {counted(len(record['seeds']), 'seed')}. "
            f"The differences have paired 95% intervals (over {record['intervals_over']}).",
            "\n".join(f"| {' | '.join(cells)} |" for cells in table),
            "![The accuracy of each run, and the gain over the baseline of equal compute](images/claim_jhmdb.png)",
            "Which flow-taught students beat the baseline of equal compute and the control, with intervals above 0?",
            "\n".join(verdicts),
        ]
    )


@styled
def plot(record: Record) -> Figure:
    """Plot the accuracy of every replicate next to the gain over the baseline of equal compute."""
    figure = Figure(figsize=(9, 5.6))
    panels = figure.subplots(len(BLOCKS), 2, sharex="col", sharey="row")
    for (block, title), (accuracy_axes, gain_axes) in zip(BLOCKS.items(), panels, strict=True):
        rows = [row for row in record["rows"] if row["block"] == block]
        for position, row in enumerate(rows):
            is_flow_student = "control" in row["differences"]
            color = COLORS[0] if is_flow_student else COLORS[-1]
            accuracy_axes.barh(position, row["top1"], height=0.6, color=color, alpha=0.6)
            accuracy_axes.plot(list(row["runs"].values()), [position] * len(row["runs"]), "k.", markersize=3)
            if gain := row["differences"].get("baseline_long"):
                gain_axes.hlines(position, gain["low"], gain["high"], color=color)
                gain_axes.plot(gain["mean"], position, "o", color=color)

        accuracy_axes.set_yticks(range(len(rows)), [row["description"] for row in rows])
        accuracy_axes.invert_yaxis()
        accuracy_axes.set_title(title)
        gain_axes.axvline(0, color="black", linewidth=0.6)
    accuracy_axes.set_xlabel("Top-1 accuracy, % (one dot per run)")
    gain_axes.set_xlabel("Gain over equal compute, points (95% CI)")
    return figure


def main() -> None:
    """Write the JSON record, the plot and the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--configfile", type=Path, nargs="+", default=[], help="The files that the workflow ran with.")
    report = finished_report(load_plan(REPOSITORY, parser.parse_args().configfile, requested=[TARGET]))
    difference = report.comparisons[0].difference
    assert difference is not None
    record = {
        "machine": machine(),
        "seeds": report.spec.experiments[0].seeds,
        "intervals_over": difference.over,
        "rows": [describe(report, result) for result in report.results],
    }

    write_json(REPOSITORY / "benchmarks/results/distillation.json", record)
    save_figure(REPOSITORY / "docs/images/claim_jhmdb.png", plot(record))
    page = REPOSITORY / "docs/results.md"
    marker = "<!-- benchmarks/distillation.py -->"
    before, _, after = page.read_text("utf-8").split(marker)
    page.write_text(f"{before}{marker}\n\n{markdown(record)}\n\n{marker}{after}", "utf-8")
    print(markdown(record))


if __name__ == "__main__":
    main()

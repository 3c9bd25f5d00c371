"""Record the results of the distillation experiments on JHMDB, and update docs/earlier-experiments.md.

The short comparison of several methods is the target ``claim_jhmdb``:

    snakemake --cores all claim_jhmdb --configfile my.yaml
    python benchmarks/distillation.py short --configfile my.yaml

The long comparison of D3D with its baseline, ``claim_jhmdb_converged``, has to choose its learning rates first:

    python benchmarks/distillation.py run-converged --configfile my.yaml
    python benchmarks/distillation.py converged --configfile my.yaml

Only ``run-converged`` trains anything. ``short`` includes every seed for which all experiments and splits have been
evaluated, so it also gives a complete table while the workflow is still running. ``converged`` needs all seeds.
"""

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import pandas as pd
from common import machine
from matplotlib.figure import Figure

from flowdistill.workflow.terminal import run_workflow
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.artifacts.tables import read_table
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.reruns import Reruns
from pipeline_lib.orchestration.status import stale_warning
from pipeline_lib.report.collect import Report, collect
from pipeline_lib.report.plotting import COLORS, save_figure, styled
from pipeline_lib.report.results import Result, signed
from pipeline_lib.report.results_table import motion_shards
from pipeline_lib.report.training_inputs import read_phases, teacher_phases
from pipeline_lib.tasks.files import read_metrics
from pipeline_lib.utils.errors import counted

REPOSITORY = Path(__file__).resolve().parents[1]
TARGET = "claim_jhmdb"
BLOCKS = {"jhmdb": "All labels", "jhmdb_quarter": "A quarter of the labels"}
REFERENCES = {"baseline": "equal steps", "baseline_long": "equal compute", "control": "control"}
CONVERGED = "jhmdb_converged"
CONVERGED_TARGET = "claim_jhmdb_converged"
CONVERGED_REFERENCES = {"baseline": "baseline", "control": "control", "two_stream": "two-stream"}
TRIALS = {"jhmdb_tuning_teachers": ("teacher", "baseline"), "jhmdb_tuning_students": ("d3d", "control")}
"""The targets that try the learning rates, in order, and the models of each."""
TEACHERS = {"d3d": "teacher", "control": "baseline"}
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
    first = result.replicates[0]
    phases = []
    for name in result.experiment.members or [result.name]:
        phases += read_phases(layout, report.weights(name, first.split, first.seed))
    teachers = teacher_phases(layout, phases)
    training_seconds = sum(read_sidecar(phase.weights)["figures"]["cpu_seconds"] for phase in phases + teachers)
    # The shards also hold the flow of the test videos, which no training needs.
    counts = report.datasets[result.dataset].counts
    training_fraction = counts["train"]["accepted"] / sum(subset["accepted"] for subset in counts.values())
    flow_seconds = sum(read_sidecar(shard)["cpu_seconds"] for shard in motion_shards(layout, phases + teachers))

    block = "jhmdb_quarter" if phases[-1].spec["train_fraction"] < 1 else "jhmdb"
    if result.name.startswith(CONVERGED):
        block = CONVERGED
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


def table_cells(row: Record, references: Sequence[str]) -> list[str]:
    """Format an experiment's name, steps, cost, accuracy and its difference from each reference."""
    cells = [row["description"], " + ".join(map(str, row["steps"])), str(row["cpu_seconds"]), f"{row['top1']:.1f}"]
    for gain in map(row["differences"].get, references):
        cells.append(f"{signed(gain['mean'])} ({signed(gain['low'])} to {signed(gain['high'])})" if gain else "")
    return cells


def markdown_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Format a table in Markdown."""
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (header, ["---"] * len(header), *rows))


def caption(record: Record) -> str:
    """Say what the accuracies and intervals of a table are."""
    return (
        f"Top-1 accuracy is in percent, averaged over 3 splits × {counted(len(record['seeds']), 'seed')}. "
        f"The differences have paired 95% intervals (over {record['intervals_over']})."
    )


def markdown(record: Record) -> str:
    """Format the table, and say for each amount of labels which students beat both references."""
    header = ["", "steps", "CPU s", "top-1", *(f"vs. {name}" for name in REFERENCES.values())]
    table = []
    verdicts = []
    for block, title in BLOCKS.items():
        table.append([f"**{title}**", *[""] * (len(header) - 1)])
        winners = []
        for row in (row for row in record["rows"] if row["block"] == block):
            table.append(table_cells(row, list(REFERENCES)))
            if all(row["differences"].get(name, {"low": 0})["low"] > 0 for name in ("baseline_long", "control")):
                winners.append(row["description"])
        verdicts.append(f"- **{title}:** {'; '.join(winners) or 'no student'}.")

    return "\n\n".join(
        [
            caption(record),
            markdown_table(header, table),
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


def write_tuning_list(plan: Plan) -> Path:
    """List the clips that are training clips in every split of JHMDB, with the source videos as their groups."""
    clips = read_table(plan.layout.manifest("jhmdb")).to_pandas()
    is_training = (clips.filter(like="subset_") == "train").all(axis=1)
    clips = clips[is_training & (clips["status"] == "accepted")]
    # Paths relative to the videos' folder give the same IDs, and so the same folds, on every machine.
    paths = ["/".join(Path(path).parts[-2:]) for path in clips["path"]]
    table = pd.DataFrame({"path": paths, "label": clips["labels"].str[0], "group": clips["group"]})

    path = plan.layout.root.absolute() / "jhmdb_tuning.csv"
    write_bytes(path, table.to_csv(index=False).encode())
    return path


def trial_results(plan: Plan, model: str) -> list[Record]:
    """Return a model's trials from best to worst, by mean top-1 accuracy. A tie goes to the lower learning rate."""
    trials = []
    for name in (f"jhmdb_tuning_{model}_low", f"jhmdb_tuning_{model}_high"):
        folds = plan.replicates(name)
        top1 = fmean(read_metrics(fold.metrics[0])["metrics"]["video_top1"] for fold in folds)
        trials.append({"experiment": name, "lr": folds[0].recipe.schedule.lr, "top1": round(100 * top1, 4)})
    return sorted(trials, key=lambda trial: (-trial["top1"], trial["lr"]))


def choices_file(plan: Plan) -> Path:
    """Return the configuration file that holds the tuning dataset and the outcome of the trials."""
    return plan.layout.root / "jhmdb_converged.yaml"


def run_converged(configfiles: Sequence[Path], options: Sequence[str]) -> None:
    """Try the learning rates, and train the target with the winners. Finished work is reused."""

    def run(target: str, files: Sequence[Path]) -> None:
        words = [*options, "--configfile", *map(str, files)] if files else options
        if run_workflow(REPOSITORY, [target], words) != 0:
            sys.exit(f"{target} did not finish. Repeat this command to resume.")

    plan = load_plan(REPOSITORY, configfiles, requested=[CONVERGED_TARGET])
    run(str(plan.layout.summary("jhmdb")), configfiles)
    dataset = {"annotations": {"all": str(write_tuning_list(plan))}, "videos": plan.dataset("jhmdb").videos}
    experiments: Record = {}
    choices = {"datasets": {"jhmdb_tuning": dataset}, "experiments": experiments}
    files = [*configfiles, choices_file(plan)]
    write_json(choices_file(plan), choices)

    for target, models in TRIALS.items():
        run(target, files)
        plan = load_plan(REPOSITORY, files, requested=[target])
        for model in models:
            winner = trial_results(plan, model)[0]
            experiments[f"{CONVERGED}_{model}"] = {"overrides": {"schedule": {"lr": winner["lr"]}}}
            for student in (student for student, teacher in TEACHERS.items() if teacher == model):
                for rate in ("low", "high"):
                    experiments[f"jhmdb_tuning_{student}_{rate}"] = {"teacher": winner["experiment"]}
        write_json(choices_file(plan), choices)
    run(CONVERGED_TARGET, files)


def total_cpu_seconds(plan: Plan, targets: Sequence[str]) -> float:
    """Sum the CPU time that the jobs of the targets have recorded, from the manifests to the evaluations."""
    reruns = Reruns(plan)
    seconds = 0.0
    for name in reruns.closure(reruns.jobs.name(path) for target in targets for path in plan.results(target)):
        sidecar = read_sidecar(plan.layout.root / name)
        # A training's own figure also covers its earlier attempts.
        seconds += max(sidecar.get("cpu_seconds", 0.0), sidecar.get("figures", {}).get("cpu_seconds", 0.0))
    return seconds


def converged_record(configfiles: Sequence[Path]) -> Record:
    """Collect the results, trials, learning curves and cost of the long comparison."""
    targets = [*TRIALS, CONVERGED_TARGET]
    choices = choices_file(load_plan(REPOSITORY, configfiles, requested=targets))
    if not choices.is_file():
        sys.exit(f"{choices} does not exist. Start the experiment with `run-converged`.")
    plan = load_plan(REPOSITORY, [*configfiles, choices], requested=targets)
    if any(stale_warning(plan, target) for target in targets):
        sys.exit("The experiment is unfinished or out of date. Repeat `run-converged` to complete it.")

    report = collect(plan.report(CONVERGED_TARGET), plan.layout.root)
    record = summarize(report)
    for row in record["rows"]:
        logs = report.logs.get(row["experiment"])
        if logs:
            curves = 100 * pd.concat([log["validation_top1"] for log in logs], axis=1)
            row["curves"] = {"steps": curves.index.tolist(), "top1": curves.T.round(2).to_numpy().tolist()}
            row["trials"] = trial_results(plan, row["experiment"].removeprefix(f"{CONVERGED}_"))
    return record | {"cpu_hours": round(total_cpu_seconds(plan, targets) / 3600, 2)}


def converged_markdown(record: Record) -> str:
    """Format the verdict, the table and the trials of the long comparison."""
    gain = next(row for row in record["rows"] if row["experiment"] == f"{CONVERGED}_d3d")["differences"]["baseline"]
    verdict = "D3D is not significantly different from the baseline of equal steps."
    if gain["low"] > 0 or gain["high"] < 0:
        verdict = f"D3D is significantly {'better' if gain['low'] > 0 else 'worse'} than the baseline of equal steps."

    header = ["", "steps", "CPU s", "top-1", *(f"vs. {name}" for name in CONVERGED_REFERENCES.values())]
    rows = [table_cells(row, list(CONVERGED_REFERENCES)) for row in record["rows"]]
    trials = []
    for row in record["rows"]:
        if "trials" in row:
            trials.append([row["description"], *(f"{trial['lr']:g}, {trial['top1']:.1f}" for trial in row["trials"])])
    return "\n\n".join(
        [
            f"**{verdict}** {caption(record)}",
            markdown_table(header, rows),
            "The CPU times are those of one run, including its teacher and the flow of the training videos. The whole "
            f"protocol took {record['cpu_hours']:.1f} CPU hours, without the start-up of its jobs.",
            f"![Test accuracy during training](images/{CONVERGED_TARGET}.png)",
            markdown_table(["trials on training clips", "chosen rate, top-1", "other rate, top-1"], trials),
        ]
    )


@styled
def plot_curves(record: Record) -> Figure:
    """Plot each model's mean test accuracy during training, with a band from its worst to its best run."""
    figure = Figure(figsize=(7, 4))
    axes = figure.subplots()
    for row, color in zip((row for row in record["rows"] if "curves" in row), COLORS, strict=False):
        steps = row["curves"]["steps"]
        curves = pd.DataFrame(row["curves"]["top1"])
        axes.plot(steps, curves.mean(), color=color, label=row["description"])
        axes.fill_between(steps, curves.min(), curves.max(), color=color, alpha=0.15, linewidth=0)
    axes.set(xlabel="Training step", ylabel="Top-1 accuracy on one clip per test video, %")
    axes.set_title("Mean and range over splits and seeds")
    axes.legend()
    return figure


def summarize(report: Report) -> Record:
    """Describe all experiments of a report."""
    difference = report.comparisons[0].difference
    assert difference is not None
    return {
        "machine": machine(),
        "seeds": report.spec.experiments[0].seeds,
        "intervals_over": difference.over,
        "rows": [describe(report, result) for result in report.results],
    }


def update_page(name: str, marker: str, text: str) -> None:
    """Replace the text between the two copies of a comment in a page of the documentation."""
    page = REPOSITORY / "docs" / name
    comment = f"<!-- {marker} -->"
    before, _, after = page.read_text("utf-8").split(comment)
    page.write_text(f"{before}{comment}\n\n{text}\n\n{comment}{after}", "utf-8")
    print(text)


def main() -> None:
    """Run the long comparison, or write a comparison's JSON record, plot and table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["short", "run-converged", "converged"])
    parser.add_argument("--configfile", type=Path, nargs="+", default=[], help="The workflow's configuration files.")
    parser.add_argument("--cores", default="all", help="The number of cores for run-converged.")
    arguments = parser.parse_args()

    if arguments.command == "run-converged":
        run_converged(arguments.configfile, ["--cores", arguments.cores])
    elif arguments.command == "converged":
        record = converged_record(arguments.configfile)
        write_json(REPOSITORY / "benchmarks/results/distillation_converged.json", record)
        save_figure(REPOSITORY / f"docs/images/{CONVERGED_TARGET}.png", plot_curves(record))
        update_page("earlier-experiments.md", "benchmarks/distillation.py converged", converged_markdown(record))
    else:
        record = summarize(finished_report(load_plan(REPOSITORY, arguments.configfile, requested=[TARGET])))
        write_json(REPOSITORY / "benchmarks/results/distillation.json", record)
        save_figure(REPOSITORY / f"docs/images/{TARGET}.png", plot(record))
        update_page("earlier-experiments.md", "benchmarks/distillation.py", markdown(record))


if __name__ == "__main__":
    main()

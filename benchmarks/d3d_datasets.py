"""Test whether distillation helps on eight datasets, with the small preset of `flowdistill distill`.

    python benchmarks/d3d_datasets.py tune      # try the learning rates on training clips of JHMDB
    python benchmarks/d3d_datasets.py power     # the expected width of the interval, from the folds alone
    python benchmarks/d3d_datasets.py run       # about 8 CPU hours
    python benchmarks/d3d_datasets.py report    # the table of docs/results.md, once every fold has finished

docs/results.md states the protocol. `run` records the outcome of each finished fold in benchmarks/results, and skips
the folds that are recorded there. You can therefore commit a part of the results, and continue on another machine.
"""

import argparse
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from accuracy import DATASETS, FLOWDISTILL, MEDIA, listings
from common import log, machine, markdown_table, read_results, update_page
from scipy.special import ndtri

from flowdistill.runs.distill_folder import FILE_NAME, TARGET
from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.report.results import signed
from pipeline_lib.tasks.classification.predictions import SOFTMAX
from pipeline_lib.tasks.classification.scores import ScoreFile

REPOSITORY = Path(__file__).resolve().parents[1]
RESULTS = REPOSITORY / "benchmarks/results/d3d_datasets.json"
MODELS = {
    "teacher": "Flow teacher",
    "baseline": "RGB baseline",
    "d3d_distill_weight_1": "D3D",
    "two_phase": "Two-phase",
    "two_stream": "Two-stream",
}
STUDENTS = ("d3d_distill_weight_1", "two_phase")
MIRRORED_CLASSES = ("egogestar", "tennis_strokes")
"""The datasets in which a flip turns one class into another, such as a forehand into a backhand."""
Record = dict[str, Any]


def fold_table(media: Path, dataset: str) -> pd.DataFrame:
    """List the path, label and group of each video, and its subset in each fold (``subset_1``, …)."""
    folds = [listing.set_index("path") for listing in listings(media, dataset)]
    table = folds[0][["label", "group"]].copy()
    for number, fold in enumerate(folds, 1):
        table[f"subset_{number}"] = fold["subset"].replace("test", "validation")
    table.index = pd.Index([Path(path).relative_to(media / dataset).as_posix() for path in table.index], name="path")
    return table.sort_index().reset_index()


def held_out_videos(table: pd.DataFrame) -> Iterator[tuple[int, pd.DataFrame]]:
    """Yield the number and the test videos of each fold."""
    for number, column in enumerate(table.filter(like="subset_"), 1):
        yield number, table[table[column] == "validation"]


def write_table(table: pd.DataFrame, folder: Path) -> Path:
    path = folder / "clips.csv"
    write_bytes(path, table.to_csv(index=False).encode())
    return path


# Running


def tune(media: Path, output: Path, options: Sequence[str]) -> None:
    """Run the trials of d3d_tuning.yaml on the clips that are training clips in all three splits of JHMDB."""
    table = fold_table(media, "jhmdb")
    is_training = (table.filter(like="subset_") == "train").all(axis=1)
    clips = table.loc[is_training, ["path", "label", "group"]]
    listing = write_table(clips.assign(path=clips["path"].str.removeprefix("videos/")), output / "tuning")

    dataset = {"annotations": {"all": str(listing)}, "videos": [str(media / "jhmdb" / "videos")]}
    paths = output / "tuning" / "paths.yaml"
    write_json(paths, {"output": str(output / "tuning" / "output"), "datasets": {"jhmdb_tuning": dataset}})
    files = [REPOSITORY / "benchmarks" / "d3d_tuning.yaml", paths]
    subprocess.run([*FLOWDISTILL, "run", "report", "--configfile", *files, *options], check=True)


def run_fold(media: Path, dataset: str, fold: int, folder: Path, options: Sequence[str]) -> Plan:
    """Run ``flowdistill distill`` on one fold, and return its plan. The folds of a dataset share frames and flow."""
    table = fold_table(media, dataset)
    settings = [f"datasets.mine.num_splits={len(table.filter(like='subset_').columns)}"]
    settings.append(f"distillations.mine.splits=[{fold}]")
    if dataset in MIRRORED_CLASSES:
        settings.append("datasets.mine.horizontal_flip=forbidden")

    command = [*FLOWDISTILL, "distill", write_table(table, folder), "--videos", media / dataset, "-o", folder]
    command += ["--preset", "small", *(f"--set={setting}" for setting in settings), *options]
    subprocess.run(command, check=True, stdout=sys.stderr)
    return load_plan(REPOSITORY, [folder / FILE_NAME], settings=settings, requested=[TARGET])


def fold_record(plan: Plan, videos: pd.DataFrame) -> Record:
    """Record which test videos each model classifies correctly, as a string of 0s and 1s, and its CPU time."""
    ids = [path.rpartition(".")[0] for path in videos["path"]]
    correct = {}
    for model in MODELS:
        replicate = plan.replicates(f"{TARGET}_{model}")[0]
        scores = ScoreFile(replicate.scores(replicate.entry.protocols[0]))
        predictions = {}
        for id, clips in zip(scores.ids, scores.clips(scores.ids), strict=True):
            probabilities = SOFTMAX.probabilities(clips.logits.astype(np.float64)).mean(axis=0)
            predictions[id] = scores.classes[probabilities.argmax()]
        assert predictions.keys() <= set(ids)
        # A video that the workflow has rejected counts as a mistake of every model.
        flags = [predictions.get(id) == label for id, label in zip(ids, videos["label"], strict=True)]
        correct[model] = "".join(str(int(flag)) for flag in flags)

    cpu_seconds = {}
    for model in ("teacher", "baseline", "stem", *STUDENTS):
        weights = plan.replicates(f"{TARGET}_{model}")[0].weights
        cpu_seconds[model] = round(read_sidecar(weights)["figures"]["cpu_seconds"])
    return {"correct": correct, "cpu_seconds": cpu_seconds, "videos": digest(ids)[:12]}


def run(media: Path, output: Path, datasets: Sequence[str], options: Sequence[str]) -> None:
    """Run the folds that have no record yet."""
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=REPOSITORY, text=True).strip()
    for dataset in datasets:
        for fold, videos in held_out_videos(fold_table(media, dataset)):
            name = f"{dataset}/{fold}"
            if name not in read_results(RESULTS):
                log(f"Running {name}")
                record = fold_record(run_fold(media, dataset, fold, output / dataset, options), videos)
                record |= {"commit": commit, "processor": machine()["processor"]}
                write_json(RESULTS, read_results(RESULTS) | {name: record})


# Statistics


def pooled_test_videos(media: Path, dataset: str) -> pd.DataFrame:
    """Concatenate the test videos of all folds. Group names are unique across datasets."""
    videos = pd.concat([videos.assign(fold=fold) for fold, videos in held_out_videos(fold_table(media, dataset))])
    return videos.assign(group=dataset + "/" + videos["group"].astype(str)).reset_index(drop=True)


def paired_difference(first: np.ndarray, second: np.ndarray, groups: pd.Series) -> Difference:
    """Return the difference in accuracy between two (N,) arrays of 0s and 1s, with an interval over the groups."""
    rows = [str(row) for row in range(len(groups))]
    resampled = ResampledGroups.of(rows, dict(zip(rows, groups, strict=True)))
    return difference_of_videos(first[None].astype(float), second[None].astype(float), resampled=resampled, limit=1.0)


def power(media: Path, disagreement: float, correlation: float) -> None:
    """Print the expected half-width of the primary interval, by simulating two equally accurate models.

    Args:
        media: The folder of the datasets. Only their groups and folds are used.
        disagreement: The fraction of videos that exactly one of the two models classifies correctly.
        correlation: The correlation of the paired differences of two videos in one group.
    """
    generator = np.random.default_rng(0)
    datasets = [pooled_test_videos(media, dataset)["group"] for dataset in DATASETS]
    probabilities = [disagreement / 2, 1 - disagreement, disagreement / 2]
    half_widths = []
    for _ in range(20):
        differences = []
        for groups in datasets:
            codes, names = pd.factorize(groups)
            of_groups = generator.choice([-1, 0, 1], len(names), p=probabilities)
            of_videos = generator.choice([-1, 0, 1], len(groups), p=probabilities)
            # Two videos are correlated if both copy the outcome of their group.
            outcomes = np.where(generator.random(len(groups)) < correlation**0.5, of_groups[codes], of_videos)
            differences.append(paired_difference(outcomes == 1, outcomes == -1, groups))
        mean = Difference.of_splits(differences)
        half_widths.append(100 * (mean.high - mean.low) / 2)

    half_width = np.median(half_widths)
    detectable = half_width * (1 + ndtri(0.8) / ndtri(0.975))
    print(f"{sum(map(len, datasets)):,} test videos in {sum(groups.nunique() for groups in datasets):,} groups")
    print(f"Expected interval: ±{half_width:.1f} points. Smallest gain with 80% power: {detectable:.1f} points.")


def outcomes_of(media: Path, dataset: str, results: Mapping[str, Record]) -> pd.DataFrame:
    """Return the pooled test videos of a dataset, with a column of 0s and 1s per model and for the majority class."""
    table = fold_table(media, dataset)
    videos = pooled_test_videos(media, dataset)
    for fold, rows in videos.groupby("fold"):
        record = results.get(f"{dataset}/{fold}")
        if record is None:
            sys.exit(f"Fold {fold} of {dataset} has not finished. Repeat `run` to complete the experiment.")
        if record["videos"] != digest([path.rpartition(".")[0] for path in rows["path"]])[:12]:
            sys.exit(f"Fold {fold} of {dataset} was recorded with other videos than those in {media}.")

        for model, flags in record["correct"].items():
            videos.loc[rows.index, model] = list(map(int, flags))
        majority = table.loc[table[f"subset_{fold}"] == "train", "label"].mode()[0]
        videos.loc[rows.index, "majority"] = (rows["label"] == majority).astype(int)
    return videos


def gains_of(outcomes: Mapping[str, pd.DataFrame], model: str) -> dict[str, Difference]:
    """Return a model's gain over the baseline on each dataset, and on average."""
    gains = {}
    for dataset, videos in outcomes.items():
        gains[dataset] = paired_difference(videos[model].to_numpy(), videos["baseline"].to_numpy(), videos["group"])
    return gains | {"mean": Difference.of_splits(list(gains.values()))}


def results_table(outcomes: Mapping[str, pd.DataFrame], gains: Mapping[str, Mapping[str, Difference]]) -> str:
    columns = {"majority": "Majority class"} | MODELS
    accuracies = pd.DataFrame({dataset: 100 * videos[list(columns)].mean() for dataset, videos in outcomes.items()})
    accuracies["mean"] = accuracies.mean(axis=1)

    rows = []
    for dataset, values in accuracies.items():
        cells = [str(dataset), *(f"{value:.1f}" for value in values)]
        for differences in gains.values():
            gain = differences[str(dataset)]
            cells.append(f"{signed(100 * gain.mean)} ({signed(100 * gain.low)} to {signed(100 * gain.high)})")
        rows.append(cells)
    return markdown_table(["", *columns.values(), *(f"{MODELS[model]} − baseline" for model in gains)], rows)


def report(media: Path) -> None:
    """Update the table and the costs in docs/results.md."""
    results = read_results(RESULTS)
    outcomes = {dataset: outcomes_of(media, dataset, results) for dataset in DATASETS}
    gains = {model: gains_of(outcomes, model) for model in STUDENTS}

    hours = pd.DataFrame([record["cpu_seconds"] for record in results.values()]).sum() / 3600
    costs = (
        f"Training took {hours['baseline']:.1f} CPU hours for the baselines, {hours['teacher']:.1f} for the teachers, "
        f"{hours[STUDENTS[0]]:.1f} for the D3D students, and {hours['stem'] + hours['two_phase']:.1f} for both phases "
        "of the two-phase students."
    )
    update_page("results.md", "benchmarks/d3d_datasets.py", "\n\n".join([results_table(outcomes, gains), costs]))


def main() -> None:
    """Run one step of the protocol."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["tune", "power", "run", "report"])
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, default=DATASETS, help="The datasets for `run`.")
    parser.add_argument("--media", type=Path, default=MEDIA, help="The folder of the eight datasets.")
    parser.add_argument("--output", type=Path, default=Path("output/d3d_datasets"), help="The folder for the runs.")
    parser.add_argument("--cores", default="all", help="The number of cores for `tune` and `run`.")
    parser.add_argument(
        "--disagreement", type=float, default=0.15, help="The fraction of discordant videos for `power`."
    )
    parser.add_argument("--correlation", type=float, default=0.1, help="The correlation within groups for `power`.")
    arguments = parser.parse_args()

    media = arguments.media.resolve()
    output = arguments.output.resolve()
    options = ["--cores", arguments.cores]
    if arguments.command == "tune":
        tune(media, output, options)
    elif arguments.command == "power":
        power(media, arguments.disagreement, arguments.correlation)
    elif arguments.command == "run":
        run(media, output, arguments.datasets, options)
    else:
        report(media)


if __name__ == "__main__":
    main()

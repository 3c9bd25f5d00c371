"""Compare the default student of `flowdistill distill` with its control and with two streams, on eight datasets.

    python benchmarks/student.py power    # the expected width of the intervals, from the folds alone
    python benchmarks/student.py run      # the preset `small`, about 6 CPU hours
    python benchmarks/student.py report   # the tables of docs/results.md

docs/results.md states the protocol. The test probabilities of each finished fold are recorded in benchmarks/results,
and recorded folds are skipped. You can therefore commit a part of the results, and continue on another machine.
"""

import argparse
import io
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from accuracy import DATASETS, FLOWDISTILL, MEDIA, listings
from common import log, markdown_table, update_page
from scipy.special import ndtri

from pipeline_lib.artifacts.atomic import write_bytes, write_json
from pipeline_lib.artifacts.checksums import digest
from pipeline_lib.artifacts.stage import read_sidecar
from pipeline_lib.config.distillations import ENSEMBLES, experiment_name
from pipeline_lib.metrics.intervals import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.planning.replicate import Replicate
from pipeline_lib.report.results import signed
from pipeline_lib.tasks.classification.predictions import SOFTMAX
from pipeline_lib.tasks.classification.scores import ScoreFile

REPOSITORY = Path(__file__).resolve().parents[1]
RESULTS = REPOSITORY / "benchmarks/results/student"
TUNED = ("jhmdb", "rodents", "grid_lips")
"""The recipe was chosen on the training clips of their first folds. The other folds would test on those clips."""
UNTUNED = tuple(dataset for dataset in DATASETS if dataset not in TUNED)
MIRRORED_CLASSES = ("egogestar", "tennis_strokes")
"""The datasets in which a flip turns one class into another, such as a forehand into a backhand."""
TRAININGS = ("baseline", "teacher", "stem", "two_phase", "encoder", "undistilled", "untrained_encoder")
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


def protocol_folds(media: Path, dataset: str) -> list[tuple[int, pd.DataFrame]]:
    """Return the number and the test videos of each fold that the protocol covers."""
    folds = list(held_out_videos(fold_table(media, dataset)))
    return folds[:1] if dataset in TUNED else folds


def record_path(dataset: str, fold: int) -> Path:
    return RESULTS / f"small_{dataset}_{fold}.npz"


# Running


def stored_probabilities(replicate: Replicate, videos: pd.DataFrame, classes: Sequence[str]) -> np.ndarray:
    """Read a network's probabilities, as float16 (videos, classes). They are NaN for a video that was rejected."""
    scores = ScoreFile(replicate.scores(replicate.entry.protocols[0]))
    rows = [SOFTMAX.probabilities(clips.logits).mean(axis=0) for clips in scores.clips(scores.ids)]
    table = pd.DataFrame(rows, list(scores.ids), list(scores.classes))

    ids = [path.rpartition(".")[0] for path in videos["path"]]
    assert set(table.index) <= set(ids) and set(table.columns) <= set(classes)
    return table.reindex(columns=classes, fill_value=0.0).reindex(ids).to_numpy(np.float16)


def run_networks(media: Path, dataset: str, roles: Sequence[str], settings: Record, folder: Path, cores: str) -> Plan:
    """Train and evaluate some networks of ``distill_mine`` with the workflow, and return its plan.

    Args:
        media: The folder of the datasets.
        dataset: The dataset that becomes ``mine``.
        roles: The networks, such as ``teacher``.
        settings: Further sections of the configuration, including ``distillations``.
        folder: The folder for the run.
        cores: The number of cores for the workflow.
    """
    table = fold_table(media, dataset)
    write_bytes(folder / "clips.csv", table.to_csv(index=False).encode())
    dataset_config = {
        "format": "table",
        "annotations": {"all": str(folder / "clips.csv")},
        "videos": [str(media / dataset)],
        "num_splits": len(dict(held_out_videos(table))),
        "num_shards": 1,
        "horizontal_flip": "forbidden" if dataset in MIRRORED_CLASSES else "auto",
    }
    experiments = [experiment_name("mine", role) for role in roles]
    config = {
        "output": str(folder / "output"),
        "datasets": {"mine": dataset_config},
        "targets": {"networks": {"description": "The networks", "experiments": experiments}},
    }
    path = folder / "fold.yaml"
    write_json(path, config | settings)

    command = [*FLOWDISTILL, "run", "networks/evaluation", "--configfile", path, "--cores", cores]
    subprocess.run(command, cwd=folder, check=True, stdout=sys.stderr)
    return load_plan(REPOSITORY, [path], requested=["networks"])


def train_fold(media: Path, dataset: str, fold: int, folder: Path, cores: str) -> Record:
    """Train the networks of ``distill_mine`` on one fold, and return their test probabilities and CPU times."""
    settings = {"distillations": {"mine": {"preset": "small", "controls": True, "splits": [fold]}}}
    plan = run_networks(media, dataset, TRAININGS, settings, folder, cores)

    table = fold_table(media, dataset)
    videos = dict(held_out_videos(table))[fold]
    record = {}
    for role in TRAININGS:
        replicate = plan.replicates(experiment_name("mine", role))[0]
        record[f"{role}_seconds"] = read_sidecar(replicate.weights)["figures"]["cpu_seconds"]
        if replicate.entry.protocols:
            record[role] = stored_probabilities(replicate, videos, sorted(set(table["label"])))
    return record


def run_folds(media: Path, dataset: str, folder: Path, cores: str) -> None:
    """Run the folds of a dataset that have no record yet. They share their frames, flow and features."""
    commit = subprocess.check_output(["git", "describe", "--always", "--dirty"], cwd=REPOSITORY, text=True).strip()
    for fold, videos in protocol_folds(media, dataset):
        path = record_path(dataset, fold)
        if path.is_file():
            continue

        log(f"Running {path.stem}")
        record = train_fold(media, dataset, fold, folder, cores)
        buffer = io.BytesIO()
        np.savez_compressed(buffer, commit=commit, videos=digest(videos["path"].tolist()), **record)
        write_bytes(path, buffer.getvalue())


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


def power(media: Path, names: Sequence[str], disagreement: float, correlation: float) -> None:
    """Print the expected half-width of a mean difference, by simulating two equally accurate models.

    Args:
        media: The folder of the datasets. Only their groups and folds are used.
        names: The datasets to average.
        disagreement: The fraction of videos that exactly one of the two models classifies correctly.
        correlation: The correlation of the paired differences of two videos in one group.
    """
    generator = np.random.default_rng(0)
    datasets = []
    for name in names:
        videos = pd.concat([videos for _, videos in protocol_folds(media, name)])
        datasets.append(name + "/" + videos["group"].astype(str))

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


def read_record(dataset: str, fold: int, videos: pd.DataFrame) -> Record:
    path = record_path(dataset, fold)
    if not path.is_file():
        sys.exit(f"{path} is missing. Run `python benchmarks/student.py run` to complete the experiment.")
    record = dict(np.load(path))
    if record["videos"] != digest(videos["path"].tolist()):
        sys.exit(f"{path} was recorded with other videos than those of {dataset}.")
    return record


def outcomes_of(media: Path, dataset: str) -> pd.DataFrame:
    """Return the test videos of a dataset, with a Boolean column for each model that says whether it is correct."""
    table = fold_table(media, dataset)
    classes = np.array(sorted(set(table["label"])))
    folds = []
    for fold, videos in protocol_folds(media, dataset):
        record = read_record(dataset, fold, videos)
        models = {name: values.astype(np.float64) for name, values in record.items() if values.ndim == 2}
        for name, members in ENSEMBLES.items():
            models[name] = np.mean([models[member] for member in members], axis=0)

        majority = table.loc[table[f"subset_{fold}"] == "train", "label"].mode()[0]
        columns = {"group": dataset + "/" + videos["group"].astype(str), "majority": videos["label"] == majority}
        for name, probabilities in models.items():
            is_rejected = np.isnan(probabilities).any(axis=1)
            columns[name] = (videos["label"] == classes[probabilities.argmax(axis=1)]) & ~is_rejected
        folds.append(pd.DataFrame(columns))
    return pd.concat(folds)


def student_lead(datasets: Sequence[pd.DataFrame], other: str) -> Difference:
    """Return the student's accuracy minus another model's, averaged over the outcomes of some datasets."""
    differences = []
    for videos in datasets:
        differences.append(paired_difference(videos["student"].to_numpy(), videos[other].to_numpy(), videos["group"]))
    return Difference.of_splits(differences)


def table_rows(media: Path) -> dict[str, list[pd.DataFrame]]:
    """Map the label of each row of the tables to the outcomes that it averages."""
    outcomes = {dataset: outcomes_of(media, dataset) for dataset in (*UNTUNED, *TUNED)}
    rows = {dataset: [videos] for dataset, videos in outcomes.items()}
    rows["mean of the first five"] = [outcomes[dataset] for dataset in UNTUNED]
    return rows | {"mean": list(outcomes.values())}


def results_tables(rows: Mapping[str, Sequence[pd.DataFrame]]) -> str:
    """Format a table of accuracies, and one of the student's leads."""
    others = ("baseline", "two_stream", "control")
    models = ["majority", "teacher", "two_phase", "encoder", *others, "student"]
    accuracies = []
    leads = []
    for label, datasets in rows.items():
        means = np.mean([videos[models].mean() for videos in datasets], axis=0)
        accuracies.append([label, *(f"{100 * mean:.1f}" for mean in means)])
        cells = [label]
        for other in others:
            lead = student_lead(datasets, other)
            interval = f"{signed(100 * lead.low)} to {signed(100 * lead.high)}"
            cells.append(f"{signed(100 * lead.mean)} ({'too few groups' if np.isinf(lead.video_margin) else interval})")
        leads.append(cells)
    return f"{markdown_table(['top-1', *models], accuracies)}\n\n{markdown_table(['student minus', *others], leads)}"


def report(media: Path) -> None:
    """Update the tables in docs/results.md, and print the CPU time of the trainings."""
    update_page("results.md", "benchmarks/student.py", results_tables(table_rows(media)))
    for role in TRAININGS:
        seconds = sum(np.load(path)[f"{role}_seconds"] for path in RESULTS.glob("*.npz"))
        log(f"{role}: {seconds / 60:.0f} CPU minutes")


def main() -> None:
    """Run one step of the protocol."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=["power", "run", "report"])
    parser.add_argument("--datasets", nargs="+", choices=DATASETS, default=DATASETS, help="The datasets to run.")
    parser.add_argument("--media", type=Path, default=MEDIA, help="The folder of the eight datasets.")
    parser.add_argument("--output", type=Path, default=Path("output/student"), help="The folder for the runs.")
    parser.add_argument("--cores", default="all", help="The number of cores for the workflow.")
    arguments = parser.parse_args()

    media = arguments.media.resolve()
    if arguments.command == "power":
        # Earlier trials on JHMDB had a disagreement of 0.14 and a correlation of 0.08.
        for datasets in (DATASETS, UNTUNED):
            power(media, datasets, disagreement=0.15, correlation=0.1)
    elif arguments.command == "report":
        report(media)
    else:
        for dataset in arguments.datasets:
            run_folds(media, dataset, arguments.output.resolve() / dataset, arguments.cores)


if __name__ == "__main__":
    main()

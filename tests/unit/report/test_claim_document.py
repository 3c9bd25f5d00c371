"""The tables of the claim follow from the runs that are published beside them."""

import gzip
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from matplotlib.image import imread

from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.report.collect import Curve
from pipeline_lib.report.plots.training import RECOGNIZED, leads
from pipeline_lib.tasks.differences import Difference, ResampledGroups, difference_of_videos
from pipeline_lib.tasks.results import signed

# Dataset → the step of its table's first column.
TABLES = {"egogestar": 200, "jhmdb": 300}
ROWS = {
    "d3d_mixed4f": "D3D at `Mixed_4f`, λ = 100",
    "d3d_res4": "D3D at `res4`, λ = 10",
    "res4_of_rgb": "the same, taught by an RGB network",
    "d3d_logits": "D3D at the logits, λ = 1",
    "mars": "MARS",
    "hinton": "Hinton's loss, temperature 4",
    "teacher": "teacher",
    "two_stream": "RGB + flow",
    "baseline_long": "long baseline",
    "d3d_mixed4f_long": "long student, D3D at `Mixed_4f`",
}
Records = list[dict[str, Any]]


def published(repository: Path, dataset: str) -> Records:
    with gzip.open(repository / "docs" / "runs" / f"claim_{dataset}.jsonl.gz") as lines:
        return [json.loads(line) for line in lines]


def curves(runs: Records) -> list[Curve]:
    logs = [(run, run["curves"].get(RECOGNIZED, {})) for run in runs]
    return [
        Curve(np.array([*map(int, log)]), {RECOGNIZED: np.array([*log.values()])}, run["split"], run["seed"])
        for run, log in logs
    ]


def difference(own: Records, other: Records) -> Difference:
    """That of Video@1, as the report has it. A record keeps how many videos of a group are right, which is enough."""
    found = []
    for split in sorted({run["split"] for run in own}):
        runs = [run for run in own + other if run["split"] == split]
        names = [name for name, counts in runs[0]["groups"].items() for _ in range(sum(counts))]
        correct = np.array([np.concatenate([np.repeat([1, 0], one) for one in run["groups"].values()]) for run in runs])
        assert correct.mean(axis=1) == pytest.approx([run["metrics"]["video_top1"] for run in runs], abs=1e-6)
        videos = {str(place): name for place, name in enumerate(names)}
        first, second = np.split(correct, 2)
        found.append(difference_of_videos(first, second, resampled=ResampledGroups.of(list(videos), videos)))
    return Difference.of_splits(found)


def with_interval(found: Difference) -> str:
    mean, low, high = (signed(100 * value) for value in (found.mean, found.low, found.high))
    return f"{mean} ({low} … {high})"


def cells(shares: list[float], found: Difference | None) -> str:
    return f"{100 * np.mean(shares):.1f} |" + ("" if found is None else f" {with_interval(found)}")


def row(label: str, own: Records, baseline: Records, step: int) -> str:
    lead = gain = None
    if own is not baseline:
        lead, gain = leads(curves(own), curves(baseline)).get(step), difference(own, baseline)
    has_halfway = own is baseline or lead is not None
    halfway = cells([curve.logged(RECOGNIZED)[step] for curve in curves(own)], lead) if has_halfway else "|"
    return f"| {label} | {halfway} | {cells([run['metrics']['video_top1'] for run in own], gain)} |"


def by_experiment(records: Records) -> dict[str, Records]:
    """The runs of each experiment, whose name is without that of its dataset."""
    runs: dict[str, Records] = {}
    for run in records:
        runs.setdefault(run["experiment"].partition("_")[2], []).append(run)
    return runs


def table(records: Records, dataset: str) -> str:
    runs = by_experiment(records)
    labels, step = {"baseline": "baseline"} | ROWS, TABLES[dataset]
    rows = [row(labels[name], runs[name], runs["baseline"], step) for name in sorted(runs, key=list(labels).index)]
    return "\n".join([f"| | step {step} | − baseline | end | − baseline |", "| --- " * 5 + "|", *rows])


@pytest.mark.slow
@pytest.mark.parametrize("dataset", [*TABLES, "egogestar_modist", "jhmdb_modist"])
def test_no_run_of_the_target_is_left_out(dataset: str, repository: Path) -> None:
    # A pre-training is evaluated only by what starts from it.
    planned = [one for one in load_plan(repository).report(f"claim_{dataset}").experiments if one.protocols]
    expected = [(one.name, split, seed) for one in planned for split in one.splits for seed in one.seeds]
    assert [(run["experiment"], run["split"], run["seed"]) for run in published(repository, dataset)] == expected


@pytest.mark.slow
@pytest.mark.parametrize("dataset", TABLES)
def test_a_table_is_what_its_runs_give(dataset: str, repository: Path) -> None:
    page = (repository / "docs" / "claim.md").read_text(encoding="utf-8")
    assert table(published(repository, dataset), dataset) in page


@pytest.mark.slow
@pytest.mark.parametrize(
    ("runs", "first", "second"),
    [
        ("egogestar", "d3d_mixed4f", "baseline_long"),
        ("egogestar", "d3d_mixed4f_long", "baseline_long"),
        ("egogestar", "teacher", "baseline_long"),
        ("egogestar", "hinton", "d3d_logits"),
        ("egogestar", "d3d_mixed4f", "d3d_logits"),
        ("jhmdb", "hinton", "d3d_logits"),
        ("jhmdb", "d3d_res4", "d3d_logits"),
        ("jhmdb", "d3d_res4", "res4_of_rgb"),
        ("jhmdb_earlier", "d3d_res4", "baseline"),
    ],
)
def test_the_intervals_of_the_causes_are_what_the_runs_give(
    runs: str, first: str, second: str, repository: Path
) -> None:
    page = (repository / "docs" / "claim_trainings.md").read_text(encoding="utf-8")
    found = by_experiment(published(repository, runs))
    assert with_interval(difference(found[first], found[second])).partition(" ")[2] in page


def test_modist_and_the_students_are_compared_with_the_same_baseline(repository: Path) -> None:
    first, second = (by_experiment(published(repository, runs))["baseline"] for runs in ("jhmdb", "jhmdb_modist"))
    assert first == second


@pytest.mark.slow
def test_a_hierarchical_bootstrap_gives_the_reports_interval(repository: Path) -> None:
    """It draws groups, the same for all splits, and the seeds of each split; it shares no code with the report."""
    runs, random = by_experiment(published(repository, "jhmdb")), np.random.default_rng(0)
    names = sorted({name for run in runs["baseline"] for name in run["groups"]})

    def drawn(size: int) -> np.ndarray:
        return random.multinomial(size, np.full(size, 1 / size), size=10_000)

    weights, gains = drawn(len(names)), []
    for split in (1, 2, 3):
        ours, theirs = (
            np.array([[run["groups"].get(name, [0, 0]) for name in names] for run in own if run["split"] == split])
            for own in (runs["d3d_res4"], runs["baseline"])
        )
        of_seeds = weights @ (ours - theirs)[..., 0].T / (weights @ ours[0].sum(axis=1))[:, None]
        gains.append((of_seeds * drawn(len(ours))).mean(axis=1))
    expected = np.quantile(np.mean(gains, axis=0), [0.025, 0.975])
    found = difference(runs["d3d_res4"], runs["baseline"])
    assert (found.low, found.high) == pytest.approx(tuple(expected), abs=0.005)


@pytest.mark.slow
def test_the_figure_is_what_the_runs_give(repository: Path, tmp_path: Path) -> None:
    subprocess.run([sys.executable, repository / "docs" / "runs" / "draw.py", tmp_path / "claim.png"], check=True)
    drawn, shown = (imread(folder / "claim.png") for folder in (tmp_path, repository / "docs" / "images"))
    # Edges may be smoothed differently elsewhere; a line that moves changes more pixels.
    assert (np.abs(drawn - shown).max(axis=2) > 0.5).mean() < 0.001


STARTS = {"modist": "MoDist", "rgb_only": "RGB-only", "random": "random weights"}


def table_of_starts(records: Records, protocol: str, step: int | None) -> str:
    """Video@1 after each pre-training and MoDist's lead: in the end and, before that, at ``step``."""
    runs, rows = by_experiment(records), []
    modist = runs[f"modist_{protocol}"]
    for name, label in STARTS.items():
        # On JHMDB the whole network from random weights is the students' baseline.
        own = runs.get(f"{name}_{protocol}") or runs["baseline"]
        gain = None if own is modist else difference(modist, own)
        columns = [cells([run["metrics"]["video_top1"] for run in own], gain)]
        if step is not None:
            lead = None if own is modist else leads(curves(modist), curves(own))[step]
            columns.insert(0, cells([curve.logged(RECOGNIZED)[step] for curve in curves(own)], lead))
        rows.append(f"| {label} | {' | '.join(columns)} |")
    return "\n".join(rows)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dataset", "protocol", "step"),
    [("egogestar", "linear", None), ("egogestar", "full", 150), ("jhmdb", "linear", None), ("jhmdb", "full", 100)],
)
def test_a_table_of_modist_is_what_its_runs_give(
    dataset: str, protocol: str, step: int | None, repository: Path
) -> None:
    page = (repository / "docs" / "claim_modist.md").read_text(encoding="utf-8")
    records = published(repository, f"{dataset}_modist")
    assert table_of_starts(records, protocol, step) in page

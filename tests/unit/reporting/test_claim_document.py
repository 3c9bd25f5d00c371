"""The first table of docs/claim.md follows from the runs that are published beside it."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from pipeline_lib.planning.plan import load_plan
from pipeline_lib.reporting.collect import Curve
from pipeline_lib.reporting.drawings.leads import RECOGNISED, leads
from pipeline_lib.tasks.differences import Difference, difference_of_videos
from pipeline_lib.tasks.results import signed

HALFWAY = 200
ROWS = {
    "d3d_mixed4f": "D3D at `Mixed_4f`, λ = 100",
    "d3d_logits": "D3D at the logits, λ = 1",
    "mars": "MARS",
    "hinton": "Hinton's loss, temperature 4",
    "teacher": "teacher",
    "two_stream": "RGB + flow",
    "baseline_long": "baseline, twice the steps",
}
Records = list[dict[str, Any]]


@pytest.fixture(scope="module")
def records(repository: Path) -> Records:
    return [json.loads(line) for line in (repository / "docs" / "claim_egogestar.jsonl").read_text().splitlines()]


def curves(runs: Records) -> list[Curve]:
    logs = [(run, run["curves"].get(RECOGNISED, {})) for run in runs]
    return [
        Curve(np.array([*map(int, log)]), {RECOGNISED: np.array([*log.values()])}, run["split"], run["seed"])
        for run, log in logs
    ]


def difference_on(split: int, both: Records) -> Difference:
    runs = [run for run in both if run["split"] == split]
    ids = sorted({id for run in runs for id in run["mistaken"]})
    correct = np.ones((len(runs), runs[0]["num_videos"]))
    correct[:, : len(ids)] = [[id not in run["mistaken"] for id in ids] for run in runs]
    return difference_of_videos(*np.split(correct, 2))


def cells(shares: list[float], found: Difference) -> str:
    mean, low, high = (signed(100 * value) for value in (found.mean, found.low, found.high))
    return f"{100 * np.mean(shares):.1f} | {mean} ({low} … {high})"


def test_no_run_of_the_target_is_left_out(records: Records, repository: Path) -> None:
    planned = load_plan(repository).report("claim_egogestar").experiments
    expected = [(one.name, split, seed) for one in planned for split in one.splits for seed in one.seeds]
    assert [(run["experiment"], run["split"], run["seed"]) for run in records] == expected


@pytest.mark.parametrize("name", ROWS)
def test_a_row_is_what_its_runs_give(name: str, records: Records, repository: Path) -> None:
    own, baseline = ([run for run in records if run["experiment"] == f"egogestar_{one}"] for one in (name, "baseline"))
    lead = leads(curves(own), curves(baseline)).get(HALFWAY)
    halfway = "|" if lead is None else cells([curve.logged(RECOGNISED)[HALFWAY] for curve in curves(own)], lead)
    difference = Difference.of_splits([difference_on(split, own + baseline) for split in (1, 2, 3, 4)])
    end = cells([run["metrics"]["video_top1"] for run in own], difference)
    assert f"| {ROWS[name]} | {halfway} | {end} |" in (repository / "docs" / "claim.md").read_text(encoding="utf-8")

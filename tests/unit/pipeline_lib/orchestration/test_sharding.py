"""Test that the number of shards depends on the number of videos, and is fixed once used."""

import os
from pathlib import Path
from typing import Any

import pytest

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.ledger import State, write_state
from pipeline_lib.orchestration.plan import shards_for
from pipeline_lib.orchestration.reruns import Reruns


def folder_of(path: Path, num_videos: int, num_bytes: int) -> Path:
    for number in range(num_videos):
        file = path / ("left", "right")[number % 2] / f"{number}.mp4"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        os.truncate(file, num_bytes)
    return path


def overlay(path: Path, num_videos: int, num_bytes: int = 5_000_000, **changes: Any) -> dict[str, Any]:
    dataset = {"format": "folder", "videos": [str(folder_of(path / "videos", num_videos, num_bytes))]} | changes
    return {"output": str(path / "output"), "datasets": {"mine": dataset}}


@pytest.mark.parametrize(
    ("num_videos", "expected"),
    # The last counts are the sizes of HMDB51, UCF101, Something-Something v2, Kinetics-400 and Kinetics-600.
    [(1, 1), (6, 1), (7, 2), (12, 2), (24, 2), (25, 4), (100, 8), (224, 8), (400, 16), (6_766, 64), (13_320, 64)]
    + [(193_690, 256), (266_440, 256), (422_623, 256)],
)
def test_shards_double_when_videos_quadruple(num_videos: int, expected: int) -> None:
    assert shards_for(num_videos) == expected


@pytest.mark.parametrize(
    ("num_videos", "num_bytes", "expected"), [(160, 50_000, 1), (160, 500_000, 4), (160, 10**8, 8), (600, 1000, 3)]
)
def test_the_number_of_shards_follows_the_work(
    planned: Any, tmp_path: Path, num_videos: int, num_bytes: int, expected: int
) -> None:
    assert planned(overlay(tmp_path, num_videos, num_bytes)).configuration.datasets["mine"].shards == expected


def test_twelve_videos_get_two_shards_by_default(planned: Any, tmp_path: Path) -> None:
    assert planned(overlay(tmp_path, 12)).configuration.datasets["mine"].shards == 2
    assert planned(overlay(tmp_path, 12, num_shards=7)).configuration.datasets["mine"].shards == 7
    filtered = overlay(tmp_path, 30, filter={"per_class": {"train": 2}, "largest_classes": 1}, validation_fraction=0.0)
    assert planned(filtered).configuration.datasets["mine"].shards == 1
    assert planned().configuration.datasets["synthetic"].shards == 2


def test_adding_videos_does_not_change_a_shard_count_in_use(planned: Any, tmp_path: Path) -> None:
    plan = planned(overlay(tmp_path, 12))
    summary = plan.layout.summary("mine")
    summary.parent.mkdir(parents=True)
    record = {"parameters": {"dataset": {"num_shards": 2}}, "inputs": {}, "code": "", "digest": ""}
    write_checked_json(summary, {"provenance": record})
    more = overlay(tmp_path, 200)
    assert planned(more).configuration.datasets["mine"].shards == 2
    # The ledger keeps the number when the manifest is deleted.
    name = plan.layout.key(summary)
    write_state(plan.layout, name, State(), {"parameters": Reruns(plan).job(name).parameters})
    summary.unlink()
    assert planned(more).configuration.datasets["mine"].shards == 2
    # Planning alone, as in a dry run, does not fix the count.
    plan.layout.token(name, "state.json").unlink()
    Reruns(plan).request([summary])
    assert planned(more).configuration.datasets["mine"].shards == 8


def test_each_selection_has_its_own_report_page(planned: Any) -> None:
    pages = []
    for select in (
        ["demo"],
        ["d3d_demo"],
        ["d3d_demo", "baseline_demo"],
        ["d3d_k400"] * 20 + ["demo"],
        ["d3d_k400"] * 21,
    ):
        plan = planned({"select": select})
        assert plan.selected in plan.report_names
        assert plan.experiments_of(plan.selected) == plan.experiments_of(*select)
        pages.append(plan.layout.report(plan.selected))
    assert len(set(pages)) == len(pages) and all(len(page.name) < 100 for page in pages)
    assert pages[0].name == "demo.html" and pages[2].name == "d3d_demo+baseline_demo.html"
    with pytest.raises(Exception, match="`select`"):
        empty = planned({"select": []})
        empty.datasets_behind(empty.selected)

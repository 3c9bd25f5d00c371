"""Test that the number of shards depends on the number of videos, and changes only if they change a lot."""

import os
import shutil
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from ledger_entries import decide, update
from tiny_lab import Lab

from pipeline_lib.orchestration.estimate import dataset_size
from pipeline_lib.orchestration.garbage import Inventory
from pipeline_lib.orchestration.plan import Plan, load_plan
from pipeline_lib.orchestration.runtime.snapshot import load_snapshot_plan, take_snapshot
from pipeline_lib.orchestration.sharding import shards_for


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


def kinetics_lists(folder: Path, num_videos: int, **changes: Any) -> dict[str, Any]:
    """Configure Kinetics with lists of this many videos, whose manifest needs no files."""
    folder.mkdir(exist_ok=True)
    annotations = {}
    for subset, count in (("train", num_videos - 2), ("validation", 2)):
        rows = [f"{'ab'[index % 2]},{subset[0]}{index:010d},0,10,{subset}\n" for index in range(count)]
        annotations[subset] = str(folder / f"{subset}.csv")
        Path(annotations[subset]).write_text("".join(["label,youtube_id,time_start,time_end,split\n", *rows]))
    dataset = {"annotations": annotations, "videos": [], "probe": "none"} | changes
    return {"output": str(folder / "output"), "datasets": {"kinetics400": dataset}}


def plan_of(changes: dict[str, Any]) -> Plan:
    return load_plan(None, changes=changes, requested=["baseline_k400"])


def built(changes: dict[str, Any]) -> Plan:
    plan = plan_of(changes)
    update(plan, plan.layout.summary("kinetics400"))
    return plan


def shards(plan: Plan) -> int:
    return plan.configuration.datasets["kinetics400"].shards


@pytest.mark.slow
@settings(max_examples=6, deadline=None)
@given(sizes=st.lists(st.integers(4, 2000), min_size=2, max_size=4))
@example(sizes=[20, 38, 70, 130, 250, 480])
@example(sizes=[399, 400, 401, 399])
@example(sizes=[1700, 12, 1700])
def test_the_number_of_shards_follows_any_sequence_of_lists(
    tmp_path_factory: pytest.TempPathFactory, sizes: list[int]
) -> None:
    folder = tmp_path_factory.mktemp("lab")
    num_shards = shards(built(kinetics_lists(folder, sizes[0])))
    for before, size in zip(sizes, sizes[1:], strict=False):
        changes = kinetics_lists(folder, size)
        plan = built(changes)
        fresh = shards_for(size)
        if abs(size - before) < num_shards:
            assert shards(plan) == num_shards
        elif max(size / before, before / size) >= 2:
            assert shards(plan) == fresh
        else:
            assert fresh / 2 <= shards(plan) <= 2 * fresh

        num_shards = shards(plan)
        assert len(list(plan.layout.shard_list("kinetics400", "000").parent.iterdir())) == num_shards
        assert decide(plan_of(changes), plan.layout.summary("kinetics400")).action == "done"


def test_the_full_lists_get_the_shards_and_the_estimate_of_a_new_folder(tmp_path: Path) -> None:
    sample = built(kinetics_lists(tmp_path, 12))
    assert (shards(sample), dataset_size(sample, "kinetics400").basis) == (2, "the manifest")

    plan = plan_of(kinetics_lists(tmp_path, 2000))
    assert (shards(plan), dataset_size(plan, "kinetics400").videos) == (32, 2000)
    assert shards(plan_of(kinetics_lists(tmp_path, 110_000))) == 256
    assert shards(plan_of(kinetics_lists(tmp_path, 2000, num_shards=2))) == 2


def test_a_few_more_videos_keep_the_number_of_shards_even_if_the_manifest_is_deleted(tmp_path: Path) -> None:
    plan = built(kinetics_lists(tmp_path, 99))
    more = kinetics_lists(tmp_path, 110)
    assert (shards_for(110), shards(plan_of(more))) == (8, 4)
    shutil.rmtree(plan.layout.manifest_folder("kinetics400"))
    assert shards(plan_of(more)) == 4


def test_a_shared_store_sets_the_number_of_shards_only_if_it_has_about_the_same_videos(tmp_path: Path) -> None:
    store = built(kinetics_lists(tmp_path / "alice", 400, num_shards=3))
    shared = {"shared_store": str(store.layout.root)}
    assert shards(plan_of(kinetics_lists(tmp_path / "bob", 400) | shared)) == 3
    assert shards(plan_of(kinetics_lists(tmp_path / "bob", 2000) | shared)) == 32


def test_a_number_of_shards_that_was_set_for_a_few_downloaded_videos_is_not_kept(tmp_path: Path) -> None:
    (tmp_path / "videos").mkdir()
    for name in ("t0000000000", "t0000000001", "v0000000000"):
        (tmp_path / "videos" / f"{name}_000000_000010.mp4").touch()
    partial = {"videos": [str(tmp_path / "videos")], "max_reject_fraction": 1.0}
    built(kinetics_lists(tmp_path, 400, num_shards=2, **partial))
    assert shards(plan_of(kinetics_lists(tmp_path, 400, **partial))) == 16


def test_cluster_jobs_keep_the_number_of_shards_of_their_run(repository: Path, tmp_path: Path) -> None:
    snapshot = take_snapshot(built(kinetics_lists(tmp_path, 12)), repository, "test")
    kinetics_lists(tmp_path, 2000)
    assert shards(load_snapshot_plan(snapshot)) == 2


def test_only_shards_that_the_manifest_no_longer_has_are_garbage(repository: Path, tmp_path: Path) -> None:
    lab = Lab(repository, tmp_path)
    many, few = (lab.plan({"datasets": {"mine": {"num_shards": number}}}) for number in (3, 2))
    frames = many.replicate("teacher_demo").training_shards[:3]
    update(many, *frames)
    assert not Inventory([few]).unused_shards()

    update(few, *frames[:2])
    garbage = {shard.path for shard in Inventory([few]).unused_shards()}
    assert garbage & set(frames) == {frames[2]}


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

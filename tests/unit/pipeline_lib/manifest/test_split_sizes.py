"""Test that a split is close to the request, or is refused."""

from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.datasets.annotation_files import read_listing
from pipeline_lib.datasets.schema import ListedVideo
from pipeline_lib.datasets.split import assign_folds, fold_subsets, split_videos
from pipeline_lib.manifest.build import build_manifest
from pipeline_lib.manifest.findings import uneven_split_findings
from pipeline_lib.utils.errors import UserError


def split(group_sizes: list[int], num_labels: int, num_folds: int, seed: int) -> tuple[np.ndarray, bool]:
    """Split videos with random labels. Return each held-out size relative to the request, and whether it is refused."""
    random = np.random.default_rng(seed)
    videos = []
    for index, group in enumerate(np.repeat(np.arange(len(group_sizes)), group_sizes)):
        labels = tuple(random.choice(list("abcdefgh"), num_labels, replace=False))
        videos.append(ListedVideo(str(index), labels, (), (), group=f"group{group}"))

    folds = assign_folds(videos, num_folds, 0.2)
    assert len({(video.group, folds[video.id]) for video in videos}) == len(group_sizes)

    videos = [video._replace(subsets=fold_subsets(folds[video.id], num_folds)) for video in videos]
    findings = uneven_split_findings(videos, DatasetConfig(format="folder", num_splits=num_folds), "video")
    sizes = np.bincount(list(folds.values()), minlength=num_folds)[:num_folds]
    return sizes * (num_folds if num_folds > 1 else 5) / len(videos), bool(findings)


REQUESTS = {"num_labels": st.integers(1, 4), "num_folds": st.integers(1, 5), "seed": st.integers(0, 100)}


@given(group_sizes=st.lists(st.integers(1, 40), max_size=12), **REQUESTS)
def test_a_split_is_refused_exactly_if_it_is_far_from_the_request(group_sizes, num_labels, num_folds, seed) -> None:
    ratios, is_refused = split([20, *group_sizes], num_labels, num_folds, seed)
    assert is_refused == (ratios.min() < 0.5 or ratios.max() > 2)


@given(group_sizes=st.lists(st.integers(1, 3), min_size=80, max_size=120), **REQUESTS)
def test_small_groups_give_the_requested_split(group_sizes, num_labels, num_folds, seed) -> None:
    ratios, is_refused = split(group_sizes, num_labels, num_folds, seed)
    assert not is_refused
    np.testing.assert_allclose(ratios, 1, atol=0.35)


def table(folder: Path, rows: list[str], num_splits: int = 1) -> DatasetConfig:
    path = folder / "labels.csv"
    path.write_text("\n".join(rows))
    annotations = {"all": str(path)}
    return DatasetConfig(format="table", annotations=annotations, probe="none", num_splits=num_splits, num_shards=1)


def test_the_stated_fraction_is_the_real_one(tmp_path: Path) -> None:
    rows = [f"{index}.mp4,{'ab'[index % 2]},group{index // 4}" for index in range(12)]
    dataset = table(tmp_path, ["path,label,group", *rows])
    summary = build_manifest(ManifestSpec(name="mine", dataset=dataset), tmp_path / "manifest", 1)
    assert any("33%" in finding["found"] for finding in summary["findings"])


@pytest.mark.parametrize("held_out", [["val"], ["test"], ["val", "test"]])
def test_folders_of_one_split_cannot_be_several_folds(tmp_path: Path, held_out: list[str]) -> None:
    for subset in ("train", *held_out):
        (tmp_path / subset / "walk").mkdir(parents=True)
        (tmp_path / subset / "walk/video.mp4").touch()
    with pytest.raises(UserError, match="num_splits"):
        read_listing(DatasetConfig(format="folder", videos=[str(tmp_path)], num_splits=3))
    read_listing(DatasetConfig(format="folder", videos=[str(tmp_path)]))


def test_listed_splits_must_differ(tmp_path: Path) -> None:
    rows = ["path,label,subset_1,subset_2,subset_3", "a.mp4,a,train,val,train", "b.mp4,a,val,train,val"]
    with pytest.raises(UserError, match="1 and 3"):
        read_listing(table(tmp_path, rows, num_splits=3))


def test_undoing_a_change_of_the_folds_restores_a_split_that_has_grown(tmp_path: Path) -> None:
    def subsets(num_videos: int, num_splits: int, folder: Path) -> list[tuple[str, ...]]:
        videos = [ListedVideo(str(index), ("ab"[index % 2],), (), ()) for index in range(num_videos)]
        contents = {video.id: video.id for video in videos}
        dataset = DatasetConfig(format="folder", num_splits=num_splits)
        videos = split_videos(videos, set(contents), dict.fromkeys(contents, ""), contents, dataset, folder)
        return [video.subsets for video in videos]

    subsets(20, 1, tmp_path)
    grown = subsets(60, 1, tmp_path)
    assert grown != subsets(60, 1, tmp_path / "fresh")
    subsets(60, 5, tmp_path)
    subsets(60, 3, tmp_path)
    assert subsets(60, 1, tmp_path) == grown

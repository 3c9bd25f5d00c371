"""Test dataset subsets, which have their own filtered manifest but reuse the parent dataset's shards."""

from pathlib import Path
from typing import Any

import numpy as np
import pyarrow.compute as pc
import pyarrow.parquet as pq
import pytest
from packed_set import make_packed_set

from pipeline_lib.artifacts.checksums import write_checked_json
from pipeline_lib.artifacts.manifest_summary import read_summary
from pipeline_lib.artifacts.tables import read_table, write_table
from pipeline_lib.config.data import DatasetConfig
from pipeline_lib.config.job_specs import ManifestSpec
from pipeline_lib.loading.index import build_index
from pipeline_lib.manifest.build import build_manifest, build_subset
from pipeline_lib.utils.errors import UserError
from pipeline_lib.video.content import read_shard_list

FILTERS: list[dict[str, Any]] = [
    {"total": {"train": 5}},
    {"largest_classes": 1, "per_class": {"train": 2, "validation": 1}, "seed": 3},
]


@pytest.mark.media
@pytest.mark.parametrize("filter", FILTERS)
def test_a_subset_has_the_same_manifest_as_a_separately_filtered_dataset(
    media: Path, tmp_path: Path, filter: dict[str, Any]
) -> None:
    sample = media / "kinetics_sample"
    settings: dict[str, Any] = {
        "format": "kinetics",
        "annotations": {"train": str(sample / "train.csv"), "validation": str(sample / "val.csv")},
        "videos": [str(sample / "videos")],
        "num_shards": 3,
        "probe": "headers",
    }
    build_manifest(ManifestSpec(name="whole", dataset=DatasetConfig(**settings)), tmp_path / "whole", 2)
    filtered = DatasetConfig(**settings, filter=filter)
    build_manifest(ManifestSpec(name="own", dataset=filtered), tmp_path / "own", 2)
    part = DatasetConfig(subset_of="whole", num_shards=3, filter=filter)
    summary = build_subset(ManifestSpec(name="part", dataset=part), tmp_path / "part")
    expected = read_summary(tmp_path / "own" / "summary.json")
    assert pq.read_table(tmp_path / "part/manifest.parquet").equals(pq.read_table(tmp_path / "own/manifest.parquet"))
    for key in ("digest", "classes", "status", "subsets", "reasons"):
        assert summary[key] == getattr(expected, key), key
    assert (summary["shard_owner"], expected.shard_owner) == ("whole", None)
    for shard in ("000", "001", "002"):
        lists = [read_shard_list(tmp_path / name / "shards" / f"{shard}.json") for name in ("part", "own")]
        assert lists[0] == lists[1]


def test_a_subset_reads_clips_from_the_parents_shards(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path)
    layout = packed.layout
    whole = build_index(layout, packed.name, "short36", "exact", packed.num_shards, 1, "train")
    wanted = list(whole.ids)[3:9]
    table = read_table(layout.manifest(packed.name))
    write_table(layout.manifest("part"), table.filter(pc.field("id").isin(wanted)))
    write_checked_json(
        layout.summary("part"), {"classes": list(whole.classes), "digest": "x", "shard_owner": "squares"}
    )
    part = build_index(layout, "part", "short36", "exact", packed.num_shards, 1, "train")
    assert list(part.ids) == wanted
    assert (part.frames_paths, part.motion_paths) == (whole.frames_paths, whole.motion_paths)
    assert np.array_equal(part.frames_first, whole.frames_first[3:9])


PROBLEMS: list[tuple[dict[str, Any], str]] = [
    ({"subset_of": "kinetics40"}, "`kinetics40`.*`kinetics400`"),
    ({"subset_of": "mini_kinetics200"}, "subset_of.*`mini_kinetics200`"),
    ({"subset_of": "kinetics400", "videos": ["a"]}, "mine.videos: .*kinetics400"),
    ({"format": "kinetics", "own_shards": True}, "mine.own_shards: .*`subset_of`"),
    ({"videos": ["a"]}, "mine.format: "),
]


@pytest.mark.parametrize(("section", "words"), PROBLEMS)
def test_invalid_subsets_are_refused(planned: Any, section: dict[str, Any], words: str) -> None:
    with pytest.raises(UserError, match=words):
        planned({"datasets": {"mine": section}})


def test_a_subset_uses_either_the_parents_frames_or_its_own(planned: Any) -> None:
    def folders(**section: Any) -> set[str]:
        plan = planned({"datasets": {"mini_kinetics200": section}})
        assert {plan.configuration.datasets[name].shards for name in ("kinetics400", "mini_kinetics200")} == {256}
        return {path.parent.parent.name for path in plan.replicate("i3d_mini").training_shards}

    assert folders() == {"kinetics400"}
    assert folders(own_shards=True) == {"mini_kinetics200"}

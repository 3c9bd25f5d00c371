"""Test how differences from a paper's experiment are found key by key and inherited by dependent experiments."""

import re
from typing import Any

import pytest

from pipeline_lib.orchestration.fidelity import as_published, differences


def found(plan: Any, published: Any, name: str) -> list[str]:
    return differences(plan.replicates(name)[0], as_published(published.configuration))


def test_an_unmodified_experiment_has_no_differences(planned: Any) -> None:
    plan = planned()
    for name in {one for table in plan.configuration.tables.values() for one in table.experiments}:
        assert found(plan, plan, name) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overlay", "name", "expected"),
    [
        ({"debug_scale": 0.01}, "d3d_ucf101", [r"\b0\.01\b"]),
        ({"init_from": "random"}, "baseline_k400", ["random.*ImageNet"]),
        ({"recipes": {"d3d": {"sampling": {"crop": 112}}}}, "baseline_k400", ["sampling.crop 112.*224"]),
        ({"recipes": {"d3d": {"global_batch_size": 48}}}, "teacher_k400", ["global_batch_size 48.*384"]),
        (
            {"protocols": {"all_frames_250": {"crop": 112}}},
            "baseline_k400",
            ["protocols.all_frames_250.crop 112.*None"],
        ),
        (
            {"datasets": {"kinetics400": {"filter": {"total": {"train": 100}}}}},
            "baseline_k400",
            ["datasets.kinetics400.filter.total.train 100.*None"],
        ),
        (
            {"experiments": {"r2plus1d_34_rgb_sports1m_ucf101": {"splits": [1]}}},
            "r2plus1d_34_rgb_sports1m_ucf101",
            [r"splits \[1\].*\[1, 2, 3\]"],
        ),
        (
            {"experiments": {"two_stream_k400": {"average": "logits"}}},
            "two_stream_k400",
            ["average logits.*scores"],
        ),
    ],
)  # fmt: skip
def test_each_kind_of_change_is_reported(planned: Any, overlay: dict[str, Any], name: str, expected: list[str]) -> None:
    for pattern in expected:
        assert any(re.search(pattern, difference) for difference in found(planned(overlay), planned(), name))


def test_the_data_location_is_not_a_difference(planned: Any) -> None:
    overlay = {
        "output": "elsewhere",
        "hardware": {"device": "cpu"},
        "datasets": {
            "kinetics400": {"videos": ["a"], "annotations": {"train": "b", "validation": "c"}, "num_shards": 2}
        },
        "recipes": {"d3d": {"log_every": 1, "save_every": 7, "source": "me"}},
    }
    assert found(planned(overlay), planned(), "d3d_k400") == []


COCO_BOXES = {"protocols": {"ava_boxes_slowfast": {"proposals": "persons"}}}


def ava(version: str, **proposals: dict[str, str]) -> dict[str, Any]:
    """Return the settings of a user who has AVA and PySlowFast's boxes in a folder of their own."""
    annotations = {"train": f"/data/ava_train{version}.csv", "validation": f"/data/ava_val{version}.csv"}
    published = {
        "ava_train": {"path": "/data/ava_train_predicted_boxes.csv"},
        "ava_validation": {"path": "/data/ava_val_predicted_boxes.csv"},
    }
    return {"datasets": {"ava": {"annotations": annotations}}, "proposals": published | proposals}


@pytest.mark.parametrize(
    ("overlay", "name", "pattern"),
    [
        (ava("_v2.1"), "modist_ava", ""),
        (ava("_v2.1") | COCO_BOXES, "d3d_ava", ""),
        (ava("_v2.2"), "d3d_ava", r".*v2\.2.*v2\.1"),
        (ava(""), "d3d_ava", r".*unknown.*v2\.1"),
        (ava("_v2.1") | COCO_BOXES, "modist_ava", r"(?s).*torchvision.*ava_val_predicted.*"),
        (ava("_v2.1", ava_train={"path": "/data/mine.csv"}), "scratch_ava", r".*mine\.csv.*ava_train_predicted.*"),
    ],
)
def test_other_boxes_and_annotations_of_ava_are_reported(
    planned: Any, overlay: dict[str, Any], name: str, pattern: str
) -> None:
    assert re.fullmatch(pattern, "\n".join(found(planned(overlay), planned(), name)))


def test_differences_are_inherited_from_initial_weights_teachers_and_members(planned: Any) -> None:
    overlay = {"experiments": {"teacher_k400": {"overrides": {"steps": 130_000}}}}
    plan = planned(overlay)
    (difference,) = found(plan, planned(), "teacher_k400")
    assert re.search(r"steps 130,000.*140,000", difference)
    for name in ("d3d_k400", "d3d_ucf101", "two_stream_k400", "d3d_d3d_ucf101"):
        assert found(plan, planned(), name) == [f"{difference} (in teacher_k400)"], name
    assert found(plan, planned(), "baseline_k400") == []
    # A difference that all members have is reported once.
    random = planned({"init_from": "random"})
    (inherited,) = found(random, planned(), "d3d_d3d_ucf101")
    assert "random" in inherited
    assert {"d3d_k400", "d3d_k600", "teacher_k400", "teacher_k600"} == set(
        inherited[:-1].partition("(in ")[2].split(", ")
    )


def test_many_differing_keys_are_counted(planned: Any) -> None:
    changes = {
        "crop": 32,
        "num_frames": 8,
        "stride": 2,
        "resize": [40, 40],
        "augmentation": "none",
        "pad_mode": "clamp",
    }
    plan = planned({"recipes": {"d3d": {"sampling": changes, "global_batch_size": 6, "steps": 130_000}}})
    texts = found(plan, planned(), "baseline_k400")
    assert len(texts) == 7
    assert texts[-1].endswith("more keys")


def test_a_custom_experiment_has_no_paper(planned: Any) -> None:
    experiment = {
        "description": "own",
        "stage": "train_baseline",
        "dataset": "kinetics400",
        "frame_format": "short256_25fps",
    }
    plan = planned({"experiments": {"mine": experiment | {"model": {"name": "i3d"}, "recipe": "d3d"}}})
    assert found(plan, planned(), "mine") == []

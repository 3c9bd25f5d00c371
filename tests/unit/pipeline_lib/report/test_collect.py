"""Test the dataset counts in a report."""

from pathlib import Path

from packed_set import make_packed_set

from pipeline_lib.report.collect import read_dataset


def test_videos_that_a_later_stage_rejects_are_not_counted_as_accepted(tmp_path: Path) -> None:
    packed = make_packed_set(tmp_path, without_motion=("v003", "v030"))
    arguments = (packed.layout, packed.name)
    listed = read_dataset(*arguments)
    assert listed.counts["train"] == {"accepted": 24, "rejected": 0, "missing": 1}
    dataset = read_dataset(*arguments, [("short36", None), ("short36", "exact")])
    assert dataset.counts["train"] == {"accepted": 23, "rejected": 1, "missing": 1}
    assert dataset.counts["validation"] == {"accepted": 7, "rejected": 1, "missing": 0}
    assert ("rejected", "no motion in this test", 2) in dataset.reasons
    assert ("v003", "train", "rejected", "no motion in this test") in dataset.rejects

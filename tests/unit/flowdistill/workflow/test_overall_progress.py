"""Compare the time estimate of a whole run with schedules that are worked out by hand."""

import re

from flowdistill.workflow.terminal import JobTime, overall_progress

RULES = {f"shard{index}": "embed" for index in range(6)} | {"model": "fuse"}


def test_waiting_jobs_are_estimated_from_measured_jobs_of_the_same_rule() -> None:
    times = {"shard0": JobTime(60, 0, is_finished=True), "shard1": JobTime(20, 40), "shard2": JobTime(40, 20)}
    # 40 + 20 + 3 × 60 seconds on two cores.
    assert re.search(r"1/7.*0:02:00.*fuse", overall_progress(RULES, times, num_parallel=2))


def test_the_last_job_does_not_get_faster_on_more_cores() -> None:
    times = dict.fromkeys(RULES, JobTime(60, 0, is_finished=True)) | {"model": JobTime(5, 30)}
    assert re.findall(r"\d[\d/:]+", overall_progress(RULES, times, num_parallel=8)) == ["6/7", "0:00:30"]


def test_there_is_no_estimate_without_a_measurement() -> None:
    assert overall_progress(RULES, {"shard0": JobTime(3, None)}, num_parallel=2) == "0/7 jobs"

"""Test the error for missing data, which lists every key, the paths that were searched, and the documentation."""

import subprocess
from pathlib import Path
from typing import Any

import forkserver
import pytest

from pipeline_lib.config.data import DOCUMENT, check_data, missing_data
from pipeline_lib.orchestration.rule_files import rule_names
from pipeline_lib.utils.errors import UserError


def message(plan: Any, target: str) -> str:
    with pytest.raises(UserError) as problem:
        check_data(f"The target {target}", plan.datasets_behind(target), plan.configuration.datasets)
    return str(problem.value)


def test_without_configuration_every_key_is_named(planned: Any) -> None:
    text = message(planned(), "distill_k400")
    assert "distill_k400" in text.splitlines()[0]
    for key in (
        "datasets.kinetics400.annotations.train",
        "datasets.kinetics400.annotations.validation",
        "datasets.kinetics400.videos",
    ):
        assert f"  {key} is " in text
    assert DOCUMENT in text
    assert "--configfile" in text
    assert "kinetics600" not in text


def test_missing_paths_are_shown_as_they_were_resolved(planned: Any, tmp_path: Path) -> None:
    train = tmp_path / "train.csv"
    train.write_text("label,youtube_id,time_start,time_end,split\n")
    lists = {"train": str(train), "validation": "lists/gone.csv"}
    overlay = {"datasets": {"kinetics400": {"annotations": lists, "videos": ["no/such/folder"]}}}
    text = message(planned(overlay), "distill_k400")
    assert "annotations.train" not in text
    assert str(Path.cwd() / "lists/gone.csv") in text
    assert str(Path.cwd() / "no/such/folder") in text


def test_fine_tuning_requires_both_datasets(planned: Any) -> None:
    text = message(planned(), "finetune_hmdb51")
    assert "datasets.hmdb51.annotations.splits" in text
    assert "datasets.kinetics400.videos" in text


def test_a_filter_list_must_exist(planned: Any) -> None:
    overlay = {
        "targets": {"mine": {"description": "", "experiments": ["i3d_mini"]}},
        "datasets": {"mini_kinetics200": {"filter": {"ids": "published.txt"}}},
    }
    text = message(planned(overlay), "mine")
    assert "datasets.mini_kinetics200.filter.ids" in text and str(Path.cwd() / "published.txt") in text


def test_mini_kinetics_needs_no_id_list_but_october_2018_does(planned: Any) -> None:
    datasets = planned().configuration.datasets
    assert not [problem for problem in missing_data("m", datasets["mini_kinetics200"]) if "filter" in problem]
    (problem,) = [p for p in missing_data("o", datasets["kinetics400_october2018"]) if "filter" in p]
    assert "datasets.o.filter.ids" in problem and "kinetics400_october2018.txt" in problem
    # A target that does not use this dataset does not require its list.
    assert "october" not in message(planned(), "distill_k400")


def test_synthetic_data_is_never_missing(planned: Any) -> None:
    plan = planned()
    check_data("The target demo", plan.datasets_behind("demo"), plan.configuration.datasets)


def test_the_documentation_section_in_the_message_exists(repository: Path) -> None:
    path, _, section = DOCUMENT.partition(" (section “")
    headings = [line.lstrip("# ") for line in (repository / path).read_text().splitlines() if line.startswith("#")]
    assert section.removesuffix("”)") in headings


@pytest.mark.slow
def test_snakemake_reports_missing_data_without_a_traceback(repository: Path) -> None:
    outcome = subprocess.run(
        [forkserver.python(), "-m", "snakemake", "--cores", "1", "--dry-run", "distill_k400"],
        cwd=repository,
        capture_output=True,
        text=True,
        check=False,
    )
    text = outcome.stdout + outcome.stderr
    assert outcome.returncode != 0
    assert "datasets.kinetics400.annotations.train" in text
    assert DOCUMENT in text and "use_released" in text
    assert "Traceback" not in text


def test_each_format_names_its_own_lists(planned: Any) -> None:
    for format, keys in (("ava", ("train", "validation", "actions")), ("jhmdb", ("boxes",)), ("sports1m", ("train",))):
        plan = planned({"datasets": {"kinetics400": {"format": format, "annotations": {}}}})
        text = message(plan, "distill_k400")
        assert all(f"datasets.kinetics400.annotations.{key}" in text for key in keys)


def test_a_trusted_list_needs_no_videos(planned: Any, tmp_path: Path) -> None:
    lists = {name: str(tmp_path / f"{name}.csv") for name in ("train", "validation")}
    for path in lists.values():
        Path(path).touch()
    plan = planned({"datasets": {"kinetics400": {"annotations": lists, "videos": [], "probe": "none"}}})
    check_data("The target distill_k400", ["kinetics400"], plan.configuration.datasets)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wanted", "message"),
    [
        ("output/experiments/d3d_demo/4-0/weights.safetensors", "d3d_demo/4-0"),
        ("output/evaluations/rgb_rgb_demo/1-7/two_clips/metrics.json", "rgb_rgb_demo/1-7"),
        ("download", "`downloads`"),
    ],
)
def test_an_error_in_an_input_function_is_reported_once(repository: Path, wanted: str, message: str) -> None:
    outcome = subprocess.run(
        [forkserver.python(), "-m", "snakemake", "--cores", "1", "--dry-run", wanted],
        cwd=repository,
        capture_output=True,
        text=True,
        check=False,
    )
    assert outcome.returncode == 1
    assert (last := outcome.stderr.splitlines()[-1]).startswith("error: ") and message in last
    assert "Traceback" not in outcome.stderr and "Exception" not in outcome.stderr


@pytest.mark.slow
def test_a_misspelled_target_gets_a_suggestion(repository: Path) -> None:
    command = [forkserver.python(), "-m", "snakemake", "--cores", "1", "--dry-run", "distil_k400", "demo"]
    outcome = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=False)
    suggestions = [line for line in outcome.stderr.splitlines() if "Did you mean" in line]
    assert len(suggestions) == 1 and "distil_k400" in suggestions[0] and "`distill_k400`" in suggestions[0]


@pytest.mark.slow
def test_targets_tables_and_experiments_are_rules_and_other_rule_names_are_reserved(
    repository: Path, planned: Any
) -> None:
    command = [forkserver.python(), "-m", "snakemake", "--list-rules"]
    text = subprocess.run(command, cwd=repository, capture_output=True, text=True, check=True).stdout
    rules = {name for line in text.splitlines() if (name := line.partition(" (")[0]).isidentifier()}
    plan = planned()
    named = rule_names(repository)
    assert rules == {*named, *plan.targets, *plan.configuration.tables, *plan.configuration.experiments}

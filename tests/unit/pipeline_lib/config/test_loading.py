"""Test how overlays are merged, and how their numbers and paths are parsed."""

from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from pipeline_lib.config.merge import read_yaml
from pipeline_lib.config.training import merged
from pipeline_lib.orchestration.plan import load_plan
from pipeline_lib.utils.errors import UserError


def test_later_overlays_override_keys_and_replace_lists(repository: Path, tmp_path: Path) -> None:
    first, second = tmp_path / "first.yaml", tmp_path / "second.yaml"
    first.write_text("datasets: {kinetics400: {videos: [/a, /b], num_shards: 8}}\ndebug_scale: 0.5\n")
    second.write_text("datasets: {kinetics400: {videos: [/c]}}\n")
    configuration = load_plan(repository, [first, second], {"debug_scale": 0.25}).configuration
    kinetics = configuration.datasets["kinetics400"]
    assert kinetics.videos == ["/c"]
    assert kinetics.num_shards == 8
    assert kinetics.format == "kinetics"  # from the presets
    assert "hmdb51" in configuration.datasets
    assert configuration.debug_scale == 0.25


def test_mutating_a_loaded_yaml_file_does_not_affect_later_reads(tmp_path: Path) -> None:
    path = tmp_path / "my.yaml"
    path.write_text("datasets: {mine: {videos: [/a], filter: {400: 1}}}\n")
    mine = read_yaml(path)["datasets"]["mine"]
    mine["videos"].append("/b")
    mine["filter"]["400"] = 2
    assert read_yaml(path) == {"datasets": {"mine": {"videos": ["/a"], "filter": {"400": 1}}}}


plain = st.recursive(
    st.none() | st.integers() | st.text(max_size=3),
    lambda values: st.dictionaries(st.sampled_from("abc"), values, max_size=3),
    max_leaves=8,
)


@pytest.mark.slow
@settings(max_examples=100, deadline=None)
@given(plain, plain)
def test_merging_keeps_unspecified_keys(base: Any, changes: Any) -> None:
    result = merged(base, changes)
    assert merged(result, changes) == result
    if isinstance(base, dict) and isinstance(changes, dict):
        assert set(result) == set(base) | set(changes)
        assert all(result[key] == base[key] for key in set(base) - set(changes))
    else:
        assert result == changes


def test_numbers_and_paths_are_parsed_in_their_common_forms(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "my.yaml").write_text(
        "output: ~/results\ndatasets:\n  mine: {format: folder, videos: [~/videos]}\n"
        "recipes:\n  demo_rgb: {schedule: {lr: 1e-3}, optimizer: {weight_decay: 1E2}}\n"
    )
    plan = load_plan(repository, [tmp_path / "my.yaml"])
    assert plan.layout.root == tmp_path / "results"
    assert plan.configuration.datasets["mine"].videos == [str(tmp_path / "videos")]
    recipe = plan.configuration.recipes["demo_rgb"]
    assert (recipe.schedule.lr, recipe.optimizer.weight_decay) == (0.001, 100.0)


def test_bundled_lists_are_found_from_any_working_directory(
    repository: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "my.yaml").write_text("datasets: {mine: {format: table, annotations: {all: mine.csv}, videos: [.]}}\n")
    monkeypatch.chdir(tmp_path)
    datasets = load_plan(repository, [Path("my.yaml")]).configuration.datasets
    brought = datasets["egogestar"].annotations["all"]
    assert brought is not None and Path(brought).samefile(repository / "workflow" / "lists" / "egogestar.csv")
    assert datasets["mine"].annotations == {"all": "mine.csv"}  # the user's file, relative to the working directory


@pytest.mark.parametrize("probe", ["decode", "headers", "none"])
def test_max_failed_fraction_is_small_for_every_dataset(repository: Path, probe: str) -> None:
    mine = {"format": "folder", "videos": ["videos"], "probe": probe}
    datasets = load_plan(repository, [], {"datasets": {"mine": mine}}).configuration.datasets
    assert datasets["mine"].max_failed_fraction == 0.05
    assert max(dataset.max_failed_fraction for dataset in datasets.values()) <= 0.1


@pytest.mark.parametrize("name", ["demo", "fit", "output/experiments/baseline_demo/1-0/weights.safetensors"])
def test_a_custom_run_loads_no_paper_experiments(repository: Path, name: str) -> None:
    configuration = load_plan(repository, requested=[name]).configuration
    assert not configuration.tables
    assert {getattr(entry, "dataset", "shapes") for entry in configuration.experiments.values()} <= {
        "synthetic",
        "shapes",
    }


@pytest.mark.parametrize("name", ["demo_d3d", "distill_k400", "modist_table3", "d3d_hmdb51"])
def test_a_target_does_not_depend_on_what_else_is_loaded(repository: Path, name: str) -> None:
    assert load_plan(repository, requested=[name]).report(name) == load_plan(repository).report(name)


def test_experiments_named_in_the_configuration_are_loaded(repository: Path) -> None:
    mine = {"extends": "d3d_k400", "teacher": "teacher_k600"}
    plan = load_plan(repository, changes={"experiments": {"mine": mine}}, requested=())
    assert plan.replicate("mine").training.teacher.experiment == "teacher_k600"
    with pytest.raises(UserError, match="Did you mean `d3d_k400`"):
        load_plan(repository, changes={"experiments": {"mine": {"extends": "d3d_k40"}}}, requested=())

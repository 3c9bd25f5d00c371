"""Check that the example settings in docs/manifests.md are valid, complete and consistent with their comments."""

import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from pipeline_lib.config.data import missing_data
from pipeline_lib.config.registry import FORMATS
from pipeline_lib.datasets import annotation_files


@pytest.fixture
def settings(repository: Path) -> dict[str, Any]:
    text = (repository / "docs" / "manifests.md").read_text(encoding="utf-8")
    section = text.split("### Settings to copy")[1]
    example: dict[str, Any] = yaml.safe_load(re.findall(r"```yaml\n(.*?)```", section, re.DOTALL)[0])
    return example


def test_the_examples_load_and_lack_only_the_data_files(settings: dict[str, Any], planned: Any) -> None:
    plan = planned(settings)
    for name in settings["datasets"]:
        problems = missing_data(name, plan.configuration.datasets[name])
        assert problems, name
        assert all("does not exist" in problem for problem in problems), problems


def test_every_format_has_an_example_or_a_builtin_dataset(settings: dict[str, Any], planned: Any) -> None:
    shown = {dataset.format for dataset in planned(settings).configuration.datasets.values()}
    assert shown == set(FORMATS)


def test_every_example_annotation_is_read_by_its_importer(settings: dict[str, Any], repository: Path) -> None:
    modules = {entry.module for entry in FORMATS.values() if entry.importer} | {annotation_files.__name__}
    importers = "".join((repository / f"{module.replace('.', '/')}.py").read_text() for module in modules)
    for name, dataset in settings["datasets"].items():
        for key in dataset.get("annotations", {}):
            if dataset.get("format") != "table" and key not in ("train", "validation"):
                stem = key.removesuffix("_train").removesuffix("_validation")
                assert re.search(rf"[\"']{key}[\"']|[\"']{stem}_", importers), (name, key)


def test_the_reduced_datasets_have_the_published_sizes(planned: Any) -> None:
    datasets = planned().configuration.datasets
    mini = datasets["mini_kinetics200"].filter
    assert mini.largest_classes == 200
    assert (200 * mini.per_class["train"], 200 * mini.per_class["validation"]) == (80_000, 5_000)
    assert datasets["kinetics400_mini"].filter.total == {"train": 60_000}

"""docs/configuration.md explains every key, and its examples are valid."""

import re
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

import pytest
from documents import settings
from pydantic import BaseModel

from pipeline_lib.config import data, experiments, root, training
from pipeline_lib.data.download import config as download
from pipeline_lib.tasks.detection import config as detectors
from pipeline_lib.tasks.detection import proposals_config as proposals

MODELS = {
    model
    for module in (data, detectors, download, experiments, proposals, root, training)
    for model in vars(module).values()
    if isinstance(model, type) and issubclass(model, BaseModel) and model.__module__ == module.__name__
} - {experiments.ModelConfig}


def document(repository: Path) -> str:
    return (repository / "docs" / "configuration.md").read_text(encoding="utf-8")


@pytest.mark.parametrize("model", sorted(MODELS, key=lambda model: model.__name__))
def test_every_key_has_a_row(repository: Path, model: type[BaseModel]) -> None:
    tables = re.findall(r"(?:^\|.*\|\n)+", document(repository), re.MULTILINE)
    rows = [
        set(re.findall(r"`(\w+)`", " ".join(re.findall(r"^\| (`[^|]*) \|", table, re.MULTILINE)))) for table in tables
    ]
    # A document names the keys that a section shares with another one only there.
    inherited = {name for base in model.__bases__ if issubclass(base, BaseModel) for name in base.model_fields}
    own = set(model.model_fields) - inherited
    assert any(own <= keys for keys in rows), own


def literals(annotation: Any) -> set[str]:
    """The texts that a key may have, if it may only have some."""
    if get_origin(annotation) is Literal:
        return {str(value) for value in get_args(annotation)}
    return set() if get_origin(annotation) is dict else {one for part in get_args(annotation) for one in literals(part)}


@pytest.mark.parametrize(
    "model", [data.SyntheticConfig, data.DatasetConfig, experiments.Experiment, experiments.Ensemble]
)
def test_a_table_has_no_other_keys_and_all_their_values(repository: Path, model: type[BaseModel]) -> None:
    tables = re.findall(r"(?:^\|.*\|\n)+", document(repository).replace("\\|", "/"), re.MULTILINE)
    rows = [dict(re.findall(r"^\| `(\w+)` \| (.*?) \|", table, re.MULTILINE)) for table in tables]
    (shown,) = (one for one in rows if set(one) == set(model.model_fields))
    for key, field in model.model_fields.items():
        assert literals(field.annotation) <= set(re.findall(r"`([^`]*)`", shown[key])), key


def test_the_examples_together_are_what_the_text_says(repository: Path, planned: Any) -> None:
    shown = settings(repository / "docs" / "configuration.md")
    plan = planned(shown)
    (run,) = plan.runs("d3d_mine")
    specification = run.training
    assert specification.recipe.steps == 5000
    assert specification.teacher.experiment == "teacher_mine"
    assert str(plan.layout.root) == shown["output"]

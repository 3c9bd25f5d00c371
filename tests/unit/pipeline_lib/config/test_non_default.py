"""Test that a job's parameters include only the values that differ from their defaults."""

from typing import Literal

from pydantic import Field

from pipeline_lib.config.base import Section, non_default


class Loss(Section):
    name: Literal["mse"] = "mse"
    reduction: Literal["mean", "sum"] = "mean"


class Training(Section):
    steps: int
    loss: Loss | None = None
    crop: tuple[int, int] = (8, 8)
    workers: int = Field(default=1, exclude=True)


class UpdatedTraining(Training):
    dropout: float = 0.0


def test_defaults_and_excluded_fields_are_left_out() -> None:
    assert non_default(Training(steps=1, crop=(8, 8), workers=4)) == {"steps": 1}
    assert non_default(Training(steps=1, crop=(4, 4)), {"steps"}) == {"crop": [4, 4]}


def test_nested_sections_keep_their_tags() -> None:
    assert non_default(Training(steps=1, loss=Loss()))["loss"] == {"name": "mse"}
    assert non_default(Training(steps=1, loss=Loss(reduction="sum")))["loss"] == {"name": "mse", "reduction": "sum"}


def test_a_new_key_is_included_only_when_it_is_set() -> None:
    assert non_default(UpdatedTraining(steps=1)) == non_default(Training(steps=1))
    assert non_default(UpdatedTraining(steps=1, dropout=0.5)) == {"steps": 1, "dropout": 0.5}

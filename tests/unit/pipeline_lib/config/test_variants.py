"""Test experiments that use ``extends`` and ``sweep``."""

from typing import Any

import pytest

from pipeline_lib.utils.errors import UserError


def test_extends_merges_deeply_without_changing_the_parent(planned: Any) -> None:
    experiments = {
        "grandchild": {"extends": "child", "model": {"options": {"depth_multiplier": 0.5}}},
        "child": {"extends": "d3d_demo", "objective": {"distill_weight": 3}},
        "other": {"extends": "child", "objective": {"name": "classification"}, "teacher": None},
    }
    plan = planned({"experiments": experiments}, {"set": "experiments.d3d_demo.seeds=[7]"})
    parent, grandchild, other = (plan.configuration.experiments[name] for name in ("d3d_demo", "grandchild", "other"))
    assert grandchild.objective == parent.objective.model_copy(update={"distill_weight": 3.0}) != parent.objective
    assert grandchild.model.options == parent.model.options | {"depth_multiplier": 0.5} != parent.model.options
    assert grandchild.seeds == [7]
    assert other.objective.name == "classification"
    assert parent.description not in grandchild.description and "child" in grandchild.description


def test_a_sweep_creates_experiments_and_a_target_that_compares_them(planned: Any) -> None:
    experiments = {
        "lam": {"extends": "d3d_demo", "sweep": {"objective.distill_weight": [0.5, 10, 100.0]}},
        "single": {"extends": "lam"},
        "grid": {"extends": "lam", "sweep": {"objective.pooled": [True], "overrides.schedule.lr": [1e-5, 0.1]}},
    }
    plan = planned({"experiments": experiments})
    names = ["lam_distill_weight_0p5", "lam_distill_weight_10", "lam_distill_weight_100"]
    assert plan.experiments_of("lam") == names
    assert [plan.replicate(name).training.objective.distill_weight for name in names] == [0.5, 10, 100]
    assert plan.report("lam").pairs == [(names[1], names[0]), (names[2], names[0])]
    assert plan.experiments_of("single") == ["single"]
    assert plan.experiments_of("grid") == ["grid_pooled_True_lr_1em05", "grid_pooled_True_lr_0p1"]
    assert plan.replicate("grid_pooled_True_lr_0p1").recipe.schedule.lr == 0.1


def test_a_target_can_name_a_sweep(planned: Any) -> None:
    experiments = {"lam": {"extends": "d3d_demo", "sweep": {"objective.distill_weight": [1, 10]}}}
    implicit = {"description": "x", "experiments": ["baseline_demo", "lam"]}
    targets = {"implicit": implicit, "explicit": implicit | {"compare": [["lam", "baseline_demo"]]}}
    plan = planned({"experiments": experiments, "targets": targets})
    for report in map(plan.report, targets):
        assert report.pairs == [("lam_distill_weight_1", "baseline_demo"), ("lam_distill_weight_10", "baseline_demo")]
        assert [(entry.sweep, entry.swept) for entry in report.experiments] == [
            (None, {}),
            ("lam", {"objective.distill_weight": 1}),
            ("lam", {"objective.distill_weight": 10}),
        ]


@pytest.mark.parametrize(
    ("experiments", "key"),
    [
        ({"a": {"extends": "d3d_dmeo"}}, "a.extends"),
        ({"a": {"extends": ["d3d_demo"]}}, "a.extends"),
        ({"a": {"extends": "b"}, "b": {"extends": "a"}}, "b.extends"),
        ({"a": {"extends": "d3d_demo", "sweep": {"objective.distill_weight": 1}}}, "a.sweep"),
        ({"a": {"extends": "d3d_demo", "sweep": {"objective.distill_weight": [1, 1.0]}}}, "a.sweep"),
        ({"a": {"extends": "d3d_demo", "sweep": {"objective.wieght": [1]}}}, "a_wieght_1.objective.wieght"),
        ({"demo": {"extends": "d3d_demo", "sweep": {"objective.distill_weight": [1]}}}, "demo.sweep"),
    ],
)
def test_an_invalid_variant_names_its_key(planned: Any, experiments: dict[str, Any], key: str) -> None:
    with pytest.raises(UserError, match=rf"my\.yaml: experiments\.{key}: [^\n]*$"):
        planned({"experiments": experiments})
